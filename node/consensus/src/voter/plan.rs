//! The choice of voters. No I/O.

use crate::{Member, NodeId};

/// The claim of a node to a vote, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    Leader,
    Voter,
    /// A voter that has been silent for no longer than a reboot takes.
    Absent,
    Learner,
    /// A live node without a log.
    Spare,
    /// A voter that has been silent for long. It stays only if nobody can replace it.
    Lost,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: NodeId,
    pub(crate) site: &'a str,
    pub(crate) fitness: Fitness,
}

impl<'a> Candidate<'a> {
    pub(crate) fn of(member: &'a Member, fitness: Fitness) -> Self {
        Self { id: member.id, site: &member.site, fitness }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Each prefix is spread over the sites too.
    pub(crate) voters: Vec<NodeId>,
    /// A node that keeps a copy for the recovery from the loss of an only voter.
    pub(crate) spare: Option<NodeId>,
}

/// Chooses 1, 3 or 5 voters, spread over the sites. Of equal candidates it takes the earlier.
pub(crate) fn choose(candidates: &[Candidate<'_>]) -> Plan {
    let usable = candidates.iter().filter(|candidate| candidate.fitness != Fitness::Lost).count();
    let size = match (usable, candidates.len()) {
        (5.., _) => 5,
        (_, 3..) => 3,
        _ => 1,
    };
    let mut chosen: Vec<&Candidate<'_>> = Vec::new();
    for _ in 0..size.max(2) {
        let open = candidates.iter().filter(|candidate| chosen.iter().all(|other| other.id != candidate.id));
        let best = open.min_by_key(|candidate| {
            let neighbours = chosen.iter().filter(|other| other.site == candidate.site).count();
            (candidate.fitness == Fitness::Lost, neighbours, candidate.fitness)
        });
        chosen.extend(best);
    }
    let voters = chosen.iter().take(size).map(|candidate| candidate.id).collect();
    Plan { voters, spare: chosen.get(size).map(|candidate| candidate.id) }
}

#[cfg(test)]
mod tests {
    use super::Fitness::*;
    use super::*;

    fn plan(nodes: &[(&str, Fitness)]) -> (Vec<u64>, Option<u64>) {
        let candidates: Vec<_> = (0..)
            .zip(nodes)
            .map(|(id, (site, fitness))| Candidate { id: NodeId(id), site, fitness: *fitness })
            .collect();
        let Plan { mut voters, spare } = choose(&candidates);
        voters.sort();
        (voters.iter().map(|node| node.0).collect(), spare.map(|node| node.0))
    }

    #[test]
    fn the_group_has_one_three_or_five_voters() {
        let sizes: Vec<_> = (1..=7).map(|count| plan(&vec![("a", Spare); count]).0.len()).collect();
        assert_eq!(sizes, [1, 1, 3, 3, 5, 5, 5]);
        assert_eq!(plan(&[("a", Spare), ("a", Leader)]), (vec![1], Some(0)));
    }

    #[test]
    fn only_a_lost_voter_is_replaced_and_only_if_there_is_a_spare() {
        assert_eq!(plan(&[("a", Spare), ("a", Leader), ("a", Voter), ("a", Absent)]).0, [1, 2, 3]);
        assert_eq!(plan(&[("a", Spare), ("a", Leader), ("a", Voter), ("b", Lost)]).0, [0, 1, 2]);
        assert_eq!(plan(&[("a", Leader), ("a", Voter), ("a", Lost)]).0, [0, 1, 2]);
        assert_eq!(plan(&[("a", Lost), ("a", Lost), ("a", Leader), ("a", Voter), ("a", Voter)]).0, [2, 3, 4]);
    }

    #[test]
    fn no_site_gets_a_majority_if_there_are_three() {
        let nodes = [("a", Leader), ("a", Voter), ("a", Voter), ("b", Voter), ("b", Voter), ("c", Spare), ("a", Spare)];
        assert_eq!(plan(&nodes).0, [0, 1, 3, 4, 5]);
    }
}

//! Chooses the node that acts on a subject, such as the steward that schedules a service.
//!
//! Every node ranks the candidates by rendezvous hashing. The first acts at once. The others wait
//! in proportion to their [`Rank`], and act only if the work remains.
//!
//! The ranking only avoids duplicate work and is not a leader election. Nodes may disagree about
//! it, so the work must be safe on two nodes at once. For example, a node that is asked to run an
//! instance checks the request itself.

use service::random::mix;
use service::{Ms, NodeId};
use std::cmp::Reverse;

/// Time that each node in a service's failover order gives the previous node to schedule a missing
/// instance, before it does so itself. It is long enough for the previous node's request to be made
/// and for the result to be replicated over a link with 300 ms latency.
pub const PATIENCE_MS: u64 = 1_500;

/// The number of nodes that may act on a subject before this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub usize);

impl Rank {
    /// The rank of the node that acts at once.
    pub const FIRST: Self = Self(0);

    /// Returns the time at which this node acts on work that is due `since`, if it gives each node
    /// before it `patience_ms`.
    #[must_use]
    pub fn turn_at(self, since: Ms, patience_ms: Ms) -> Ms {
        since.saturating_add(patience_ms.saturating_mul(self.0 as u64))
    }

    /// Returns the rank of `me` if the node `preferred` goes before all others.
    #[must_use]
    pub fn preferring(self, preferred: Option<&NodeId>, me: &NodeId) -> Self {
        match preferred {
            Some(node) if node == me => Self::FIRST,
            Some(_) => Self(self.0.saturating_add(1)),
            None => self,
        }
    }
}

/// Returns the key that orders nodes for `subject`. The node with the lowest key is the first. A
/// caller that prefers some nodes sorts by its own criteria, and then by this key.
#[must_use]
pub fn sort_key<'a>(subject: &str, node: &'a NodeId) -> Reverse<(u64, &'a NodeId)> {
    Reverse((mix(subject, node), node))
}

/// Returns the rank of `me` among `nodes` for `subject`, such as a service id. Returns `None` if
/// `me` is not in `nodes`.
pub fn rank<'a>(subject: &str, me: &NodeId, nodes: impl Iterator<Item = &'a NodeId>) -> Option<Rank> {
    let mine = sort_key(subject, me);
    let mut seen = false;
    let mut before = 0;
    for node in nodes {
        if node == me {
            seen = true;
        } else if sort_key(subject, node) < mine {
            before += 1;
        }
    }
    seen.then_some(Rank(before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_a_distinct_rank() {
        let nodes: Vec<NodeId> = (0..7).map(|n| format!("node{n}").into()).collect();
        let mut places: Vec<usize> = nodes.iter().map(|me| rank("web", me, nodes.iter()).unwrap().0).collect();
        places.sort_unstable();
        assert_eq!(places, (0..7).collect::<Vec<_>>());
        assert_eq!(rank("web", &"stranger".into(), nodes.iter()), None);
    }

    #[test]
    fn a_node_waits_for_each_node_before_it() {
        let [me, other] = ["a", "b"].map(NodeId::from);
        let turns = [None, Some(&me), Some(&other)].map(|node| Rank(2).preferring(node, &me).turn_at(100, 10));
        assert_eq!(turns, [120, 100, 130]);
        assert_eq!(Rank(usize::MAX).turn_at(1, Ms::MAX), Ms::MAX);
    }

    #[test]
    fn stewards_of_many_services_are_spread() {
        let nodes: Vec<NodeId> = (0..5).map(|n| format!("node{n}").into()).collect();
        let mut first = [0usize; 5];
        for service in 0..1000 {
            let name = format!("s{service}");
            let winner = nodes.iter().position(|me| rank(&name, me, nodes.iter()) == Some(Rank::FIRST)).unwrap();
            first[winner] += 1;
        }
        assert!(first.iter().all(|&n| n > 120), "{first:?}");
    }
}

//! Chooses the instances that free capacity on one node for a replica of a higher priority.
//!
//! The highest priority among the victims is as low as possible. Below that ceiling, the choice
//! takes few victims, and none without which the replica would still fit. Only CPU, memory and
//! devices are taken from a victim: its host ports are no reason to stop it.

use crate::fairness::add;
use crate::place::{Used, admit, choose_devices, score};
use container::Amount;
use service::{InstanceRow, Node, Priority, Service};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// An instance whose resources the replica may take.
#[derive(Debug, Clone, Copy)]
pub struct Occupant<'a> {
    pub row: &'a InstanceRow,
    /// `None` if the instance is already stopping, so that taking its resources harms nobody.
    pub priority: Option<Priority>,
}

/// Returns the `occupants` that must end before `node` can run one more instance of `service`, or
/// `None` if the end of all of them would not be enough. `used` includes the occupants.
#[must_use]
pub fn choose_victims<'a>(
    service: &Service,
    service_id: &str,
    node: &Node,
    used: &Used,
    mut occupants: Vec<Occupant<'a>>,
) -> Option<Vec<Occupant<'a>>> {
    let emptied = Used { amount: Amount::default(), devices: BTreeSet::new(), ..used.clone() };
    admit(service, service_id, node, &emptied).ok()?;
    let lacks = |ended: &[Occupant<'_>]| Shortage::after(service, node, used, ended);
    // Among equals, a small instance goes first, then one that does not serve, then the youngest.
    occupants.sort_by_key(|&Occupant { row, priority }| {
        (priority, row.reserved.memory_bytes, row.reserved.cpu_nanos, row.works(), Reverse(&row.id))
    });
    let enough = (0..=occupants.len()).find(|count| lacks(&occupants[..*count]).is_none())?;
    let ceiling = occupants[..enough].last().and_then(|occupant| occupant.priority);
    occupants.retain(|occupant| occupant.priority <= ceiling);

    let (mut chosen, mut rest): (Vec<_>, Vec<_>) =
        occupants.into_iter().partition(|occupant| occupant.priority.is_none());
    while let Some(shortage) = lacks(&chosen) {
        let left_by =
            |index: &usize| lacks(&[&chosen[..], &[rest[*index]]].concat()).map(|left| left.relative_to(&shortage));
        let best = (0..rest.len()).min_by_key(left_by)?;
        chosen.push(rest.remove(best));
    }
    // A later choice can make an earlier one needless. The highest priorities are spared first.
    chosen.sort_by_key(|occupant| occupant.priority);
    for index in (0..chosen.len()).rev() {
        let spared = chosen.remove(index);
        if lacks(&chosen).is_some() {
            chosen.insert(index, spared);
        }
    }
    Some(chosen)
}

/// The resources that a node lacks for one more instance.
#[derive(Debug, Default, PartialEq, Eq)]
struct Shortage {
    cpu_nanos: u64,
    memory_bytes: u64,
    lacks_devices: bool,
}

impl Shortage {
    /// Returns the shortage that remains after the instances `ended` have ended, if any.
    fn after(service: &Service, node: &Node, used: &Used, ended: &[Occupant<'_>]) -> Option<Self> {
        let requested = service.spec.template.container.resources.reservations;
        let mut total = ended.iter().fold(used.amount, |left, occupant| score::free(&left, &occupant.row.reserved));
        add(&mut total, requested);
        let Amount { cpu_nanos, memory_bytes, pids: _ } = score::free(&total, &node.facts.capacity);
        let stays = |device: &&String| !ended.iter().any(|occupant| occupant.row.devices.contains(device));
        let devices = used.devices.iter().filter(stays).cloned().collect();
        let shortage = Self {
            cpu_nanos: if requested.cpu_nanos == 0 { 0 } else { cpu_nanos },
            memory_bytes: if requested.memory_bytes == 0 { 0 } else { memory_bytes },
            lacks_devices: choose_devices(service, node, &devices).is_err(),
        };
        (shortage != Self::default()).then_some(shortage)
    }

    /// Sums up the fractions of `whole` that this shortage has of each resource.
    fn relative_to(&self, whole: &Self) -> u128 {
        let fraction = |part: u64, whole: u64| (u128::from(part) << 32) / u128::from(whole.max(1));
        fraction(self.cpu_nanos, whole.cpu_nanos)
            + fraction(self.memory_bytes, whole.memory_bytes)
            + fraction(self.lacks_devices.into(), 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::row;
    use service::{NodeLiveness, Phase, ServiceSpec};

    /// Returns the indexes of the victims on a node that `present` fills. Each entry has a
    /// priority, or none if it is stopping, then CPUs and memory.
    fn victims(present: &[(Option<u8>, u64, u64)], cpu_nanos: u64, memory_bytes: u64) -> Option<Vec<usize>> {
        let instance = |(index, &(_, cpu_nanos, memory_bytes)): (usize, &(_, u64, u64))| InstanceRow {
            reserved: Amount { cpu_nanos, memory_bytes, pids: 0 },
            ..row(&index.to_string(), "a", Phase::Running)
        };
        let rows: Vec<_> = present.iter().enumerate().map(instance).collect();
        let mut used = Used::default();
        rows.iter().for_each(|row| used.add(row));
        let mut node = Node { liveness: NodeLiveness::Alive, ..Node::default() };
        (node.facts.v, node.facts.capacity) = (1, used.amount);
        let mut spec = ServiceSpec::new("urgent", "a");
        spec.template.container.resources.reservations = Amount { cpu_nanos, memory_bytes, pids: 0 };
        let priorities = present.iter().map(|entry| entry.0.map(|number| number.try_into().unwrap()));
        let occupants = rows.iter().zip(priorities).map(|(row, priority)| Occupant { row, priority }).collect();
        let chosen = choose_victims(&spec.accept().unwrap(), "urgent", &node, &used, occupants)?;
        let mut indexes: Vec<usize> = chosen.iter().map(|victim| victim.row.id.parse().unwrap()).collect();
        indexes.sort_unstable();
        Some(indexes)
    }

    #[test]
    fn low_priorities_go_first_even_if_that_takes_more_victims() {
        assert_eq!(victims(&[(Some(40), 0, 2), (Some(10), 0, 1), (Some(10), 0, 1)], 0, 2), Some(vec![1, 2]));
    }

    #[test]
    fn one_victim_that_is_just_large_enough_replaces_several() {
        let present = [(Some(10), 0, 1), (Some(10), 0, 1), (Some(10), 0, 2), (Some(10), 0, 8)];
        assert_eq!(victims(&present, 0, 2), Some(vec![2]));
    }

    #[test]
    fn an_instance_whose_end_does_not_help_is_spared() {
        assert_eq!(victims(&[(Some(0), 0, 1), (Some(0), 5, 0), (Some(40), 0, 4)], 0, 3), Some(vec![2]));
        assert_eq!(victims(&[(Some(0), 3, 3), (Some(0), 4, 1), (Some(0), 0, 4)], 4, 5), Some(vec![1, 2]));
    }

    #[test]
    fn stopping_instances_save_victims_and_are_awaited_only_if_needed() {
        let present = [(None, 0, 1), (None, 0, 2), (Some(0), 0, 4), (Some(0), 0, 1)];
        assert_eq!(victims(&present, 0, 1), Some(vec![0]));
        assert_eq!(victims(&present, 0, 4), Some(vec![0, 1, 3]));
    }

    #[test]
    fn nobody_is_stopped_for_a_replica_that_would_not_fit_anyway() {
        assert_eq!(victims(&[(Some(0), 1, 1)], 1, 2), None);
    }
}

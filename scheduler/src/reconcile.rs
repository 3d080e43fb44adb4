//! Compares the desired and actual state of each replica of a service, and classifies its instances
//! as current, outdated or due to move to another node. The module keeps no state of its own.

use crate::place::{allowed, filter::Obstacle};
use service::{AbsenceKind, Availability, InstanceRow, Ms, Node, NodeLiveness, Phase, Service, ServiceRow, Slot};
use std::collections::BTreeMap;

/// The effect of a node's state on the instances that it runs, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeEffect {
    /// The instances can stay on the node and need no replacement.
    Good,
    /// The instances still run but must move, because of a drain, a reboot, a failed disk or a
    /// violated constraint.
    Leaving,
    /// The instances are considered dead and are replaced.
    Lost,
}

/// Classifies a service's instances on `node` as good, leaving or lost at time `now`.
#[must_use]
pub fn standing(service: &Service, node: &Node, now: Ms) -> NodeEffect {
    // Without its node process, nothing renews the lease of a `single` instance.
    let runs_on = node.away && !service.spec.is_single();
    let lost_at = node.silent_since_ms.saturating_add(service.spec.replace_after_ms());
    match node.liveness {
        NodeLiveness::Left => return NodeEffect::Lost,
        NodeLiveness::Down if !runs_on && now >= lost_at => return NodeEffect::Lost,
        // A restarted node reports its containers within seconds, and `hold` waits for that.
        _ if node.has_stale_instances && service.spec.partition.hold_for().is_none() => return NodeEffect::Lost,
        _ => {}
    }
    let moved = node.policy.availability == Availability::Drain
        || node.announces(AbsenceKind::Reboot)
        || (node.facts.v != 0
            && !node.policy.is_unreadable
            && matches!(allowed(service, node), Err(Obstacle::Constraint(_) | Obstacle::Worker(_))));
    if moved { NodeEffect::Leaving } else { NodeEffect::Good }
}

/// The instances of one replica slot of a service, grouped by state.
#[derive(Debug, Clone, Default)]
pub struct SlotView<'a> {
    /// Active instances that run the service's current revision and can stay on their node. If
    /// there are several, the one to keep comes first.
    pub current: Vec<&'a InstanceRow>,
    /// Active instances that run an outdated revision of the service, on nodes that are neither
    /// lost nor draining.
    pub outdated: Vec<&'a InstanceRow>,
    /// Active instances that must move off their node.
    pub leaving: Vec<&'a InstanceRow>,
    /// Instances that were told to stop and have not ended.
    pub stopping: Vec<&'a InstanceRow>,
    /// The most recently ended instance of the current revision.
    pub ended: Option<&'a InstanceRow>,
    /// True if an instance of this replica was running on a node that is now considered dead.
    pub lost: bool,
    /// True if the replica's newest failure was the loss of its node, rather than a container exit.
    pub lost_last: bool,
}

impl SlotView<'_> {
    /// Returns true if any instance of this replica is running and healthy, regardless of its
    /// revision.
    #[must_use]
    pub fn works(&self) -> bool {
        self.current.iter().chain(&self.outdated).chain(&self.leaving).any(|row| row.works())
    }

    /// Returns true if an instance of the current revision is ready and can stay on its node.
    pub(crate) fn is_updated(&self) -> bool {
        self.current.iter().any(|row| row.works())
    }

    /// Returns true if the replica needs no update, but serves from a node that it has to leave.
    pub(crate) fn is_moving(&self, service: &Service) -> bool {
        self.outdated.is_empty() && self.leaving.iter().any(|row| row.revision == service.revision && row.works())
    }
}

/// Returns the replicas that a service should run: one per replica number, or one per eligible node
/// for a global service. A scheduled job has none, because its slots come and go with its runs.
#[must_use]
pub fn wanted<'a>(service: &Service, nodes: impl Iterator<Item = &'a Node>) -> Vec<Slot> {
    match service.spec.replicas() {
        _ if service.spec.schedule.is_some() => Vec::new(),
        Some(replicas) => (0..replicas).map(Slot::Number).collect(),
        None => nodes
            .filter(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
            .filter(|node| node.policy.availability != Availability::Drain && node.facts.v != 0)
            .filter(|node| !node.announces(AbsenceKind::Reboot))
            .filter(|node| allowed(service, node).is_ok())
            .map(|node| Slot::Node(node.id.clone()))
            .collect(),
    }
}

/// Returns the length of [`wanted`], without listing numbered slots.
#[must_use]
pub fn wanted_count<'a>(service: &Service, nodes: impl Iterator<Item = &'a Node>) -> usize {
    match service.spec.replicas() {
        Some(replicas) if service.spec.schedule.is_none() => replicas as usize,
        _ => wanted(service, nodes).len(),
    }
}

/// Groups a service's instances by replica slot. The result has an entry for every slot that is in
/// `wanted` or has an instance.
///
/// The callback `stands` tells whether an instance can stay on its node, must move or is lost.
///
/// The callback `ended_at` returns the local time at which an instance was seen to exit. It is used
/// to find each slot's latest exit. The timestamps in instance ids cannot be used for that, because
/// they come from the clocks of different nodes.
pub fn slots<'a>(
    row: &ServiceRow,
    service: &Service,
    wanted: &[Slot],
    instances: impl Iterator<Item = &'a InstanceRow>,
    stands: impl Fn(&InstanceRow) -> NodeEffect,
    ended_at: impl Fn(&InstanceRow) -> Ms,
) -> BTreeMap<Slot, SlotView<'a>> {
    let mut out: BTreeMap<Slot, SlotView<'a>> = wanted.iter().map(|slot| (slot.clone(), SlotView::default())).collect();
    let mut lost: BTreeMap<&Slot, &str> = BTreeMap::new();
    for instance in instances.filter(|instance| instance.service_id == row.id) {
        let view = out.entry(instance.slot.clone()).or_default();
        let newest = lost.entry(&instance.slot).or_default();
        let is_current = instance.revision == service.revision;
        if instance.phase.ended() {
            let order = |row: &'a InstanceRow| (ended_at(row), &row.id);
            if is_current && view.ended.is_none_or(|last| order(last) < order(instance)) {
                view.ended = Some(instance);
            }
            continue;
        }
        match (stands(instance), instance.phase) {
            (NodeEffect::Lost, _) => {
                view.lost = true;
                *newest = (*newest).max(instance.id.as_str());
            }
            (_, Phase::Stopping) => view.stopping.push(instance),
            (NodeEffect::Leaving, _) => view.leaving.push(instance),
            (NodeEffect::Good, _) if is_current => view.current.push(instance),
            (NodeEffect::Good, _) => view.outdated.push(instance),
        }
    }
    for (slot, view) in &mut out {
        let newest = lost.get(slot).copied().unwrap_or_default();
        view.lost_last = view.lost && view.ended.is_none_or(|ended| ended.id.as_str() < newest);
        view.current.sort_by(|a, b| if a.beats(b) { std::cmp::Ordering::Less } else { std::cmp::Ordering::Greater });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::row;
    use service::ServiceSpec;

    fn service_row(spec: ServiceSpec) -> ServiceRow {
        ServiceRow {
            v: 1,
            level: service::Level::FIRST,
            id: "sid".to_owned(),
            generation: 1,
            spec,
            previous: None,
            history: Default::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms: 0,
            updated_ms: 0,
            seen_alive: 0,
            settled: std::collections::BTreeSet::new(),
            extra: BTreeMap::new(),
        }
    }

    #[test]
    fn instances_fall_into_their_slots() {
        let spec = ServiceSpec::new("web", "a");
        let service = spec.clone().accept().unwrap();
        let mut good = row("1", "a", Phase::Running);
        good.revision.clone_from(&service.revision);
        let old = row("2", "a", Phase::Running);
        let mut dead = row("3", "lost", Phase::Running);
        dead.slot = Slot::Number(1);
        let all = [good, old, dead];
        let stands = |row: &InstanceRow| if row.node == "lost" { NodeEffect::Lost } else { NodeEffect::Good };
        let slots = slots(&service_row(spec), &service, &[Slot::Number(0), Slot::Number(1)], all.iter(), stands, |_| 0);
        assert_eq!(slots[&Slot::Number(0)].current.len(), 1);
        assert_eq!(slots[&Slot::Number(0)].outdated.len(), 1);
        assert!(slots[&Slot::Number(1)].lost && slots[&Slot::Number(1)].current.is_empty());
    }

    #[test]
    fn lost_instance_is_distinguished_from_an_exited_one() {
        let spec = ServiceSpec::new("web", "a");
        let service = spec.clone().accept().unwrap();
        let stands = |row: &InstanceRow| if row.node == "lost" { NodeEffect::Lost } else { NodeEffect::Good };
        let last = |ended: &str, lost: &str| {
            let mut failed = row(ended, "a", Phase::Failed);
            failed.revision.clone_from(&service.revision);
            let all = [failed, row(lost, "lost", Phase::Running)];
            let wanted = [Slot::Number(0)];
            slots(&service_row(spec.clone()), &service, &wanted, all.iter(), stands, |_| 0)[&wanted[0]].lost_last
        };
        assert!(last("1", "2"));
        assert!(!last("2", "1"), "its successor ended by itself");
    }

    #[test]
    fn last_exit_is_chosen_by_local_time_not_by_id() {
        let spec = ServiceSpec::new("web", "a");
        let service = spec.clone().accept().unwrap();
        let mut ahead = row("f-of-a-clock-that-is-ahead", "a", Phase::Failed);
        let mut behind = row("0-of-a-clock-that-is-behind", "b", Phase::Failed);
        for row in [&mut ahead, &mut behind] {
            row.revision.clone_from(&service.revision);
        }
        let all = [ahead, behind];
        let seen = |row: &InstanceRow| if row.node == "b" { 2 } else { 1 };
        let slots = slots(&service_row(spec), &service, &[], all.iter(), |_| NodeEffect::Good, seen);
        assert_eq!(slots[&Slot::Number(0)].ended.unwrap().node, "b");
    }

    #[test]
    fn the_working_then_the_older_instance_survives() {
        let working = row("9", "a", Phase::Running);
        let starting = row("1", "b", Phase::Starting);
        assert!(working.beats(&starting) && !starting.beats(&working));
        let older = row("1", "a", Phase::Running);
        let newer = row("2", "b", Phase::Running);
        assert!(older.beats(&newer) && !newer.beats(&older));
    }
}

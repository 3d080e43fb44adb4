//! Frees capacity for a replica that fits nowhere, by stopping replicas of a lower priority.
//!
//! 1. The steward finds the node with the cheapest victims, and sends it a reservation that allows
//!    preemption.
//! 2. That node chooses the victims again from its own state. It marks them as stopping and writes
//!    the new instance's row in the same step, so nobody else can take the capacity.
//! 3. The node starts the new instance when the victims have ended.

use super::homes::Affinity;
use super::sharing::reserves;
use super::stewardship::Wake;
use super::{AVOID_MS, Cluster, Core, Known};
use crate::place::Used;
use crate::preempt::{Occupant, choose_victims};
use service::random::mix;
use service::{InstanceRow, Ms, Node, NodeId, Phase, Priority, Service, ServiceSpec, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// The time for which a service preempts nothing after a node has refused it. A refusal shows that
/// this node's rows are behind, and another steward may already have filled the slot.
const AFTER_REFUSAL_MS: Ms = 1_000;

/// The number of services of each priority, among those that reserve resources.
#[derive(Debug, Default)]
pub(super) struct Priorities(BTreeMap<Priority, usize>);

impl Priorities {
    pub(super) fn replace_service(&mut self, old: Option<&ServiceSpec>, new: Option<&ServiceSpec>) {
        if let Some(old) = old.filter(|spec| reserves(spec)) {
            self.0.entry(old.priority).and_modify(|count| *count -= 1);
            self.0.retain(|_, count| *count > 0);
        }
        if let Some(new) = new.filter(|spec| reserves(spec)) {
            *self.0.entry(new.priority).or_default() += 1;
        }
    }
}

impl Cluster {
    /// Returns true if an instance cannot start yet, because its victims have not ended.
    pub(super) fn awaits_victims(&self, row: &InstanceRow) -> bool {
        row.phase == Phase::Reserved
            && row.awaits.iter().filter_map(|id| self.instance(id)).any(|row| !row.phase.ended())
    }

    /// Returns true if a replica of `spec` reserves resources, and so does a lower priority.
    pub(super) fn may_preempt(&self, spec: &ServiceSpec) -> bool {
        reserves(spec) && self.priorities.0.range(..spec.priority).next().is_some()
    }

    /// Returns an instance as an occupant, if a replica of `spec` may take its resources.
    pub(super) fn occupant<'a>(&self, row: &'a InstanceRow, spec: &ServiceSpec) -> Option<Occupant<'a>> {
        if row.phase >= Phase::Stopping {
            return (row.phase == Phase::Stopping).then_some(Occupant { row, priority: None });
        }
        let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id)?;
        let own = known.service.spec.priority;
        // Only an operator can give a project's service more than the default priority.
        let is_unprivileged = spec.project().is_some() && spec.priority <= Priority::default();
        if is_unprivileged && known.service.spec.project().is_none() {
            return None;
        }
        (own < spec.priority && !self.unreadable.contains(&row.service))
            .then_some(Occupant { row, priority: Some(own) })
    }
}

impl Core {
    /// Returns the first of `due` for which a node can free capacity, with that node. A service has
    /// only one such request at a time, so that each choice sees the victims of the previous one.
    pub(super) fn preemption(
        &self,
        known: &Known,
        due: &[(Slot, u32)],
        is_successor: bool,
        used: &BTreeMap<NodeId, Used>,
        wake: &mut Wake,
    ) -> Option<(Slot, u32, NodeId)> {
        let spec = &known.service.spec;
        if !self.may_preempt(spec) || self.usage.pending.values().any(|pending| pending.service_id == known.row.id) {
            return None;
        }
        let avoid = &self.steward.watches.get(&spec.name)?.avoid;
        let resumes_at = avoid.values().max().map_or(0, |until| until - AVOID_MS + AFTER_REFUSAL_MS);
        if resumes_at > self.now {
            wake.at(resumes_at);
            return None;
        }
        let own = || self.instances_of(&known.row.id).filter(|row| !row.phase.ended());
        // A move that only evens out the load is not worth a victim.
        let moving: BTreeSet<&Slot> = own().filter(|row| row.rebalancing).map(|row| &row.slot).collect();
        let mut occupants: BTreeMap<&NodeId, Vec<Occupant<'_>>> = BTreeMap::new();
        for occupant in self.instances().filter_map(|row| self.occupant(row, spec)) {
            occupants.entry(&occupant.row.node).or_default().push(occupant);
        }
        let nothing = Used::default();
        for (slot, attempt) in due.iter().filter(|(slot, _)| !moving.contains(slot)) {
            let affinity = self.affinity(known, slot);
            let cost = |node: &Node| {
                let used = used.get(&node.id).unwrap_or(&nothing);
                let mut present = occupants.get(&node.id)?.clone();
                // `used` already leaves out the predecessors of a successor.
                present.retain(|each| !(is_successor && each.row.service_id == known.row.id && each.row.slot == *slot));
                let ending = choose_victims(&known.service, &known.row.id, node, used, present)?;
                let priorities: Vec<Priority> = ending.iter().rev().filter_map(|each| each.priority).collect();
                let replicas = used.per_service.get(&known.row.id).copied();
                Some((
                    priorities.first().copied(),
                    priorities.len(),
                    priorities,
                    replicas,
                    mix(&known.row.id, &node.id),
                ))
            };
            let nodes = self.nodes().filter(|node| !avoid.contains_key(&node.id) && allows(&affinity, slot, node));
            match nodes.filter_map(|node| Some((cost(node)?, &node.id))).min() {
                Some(((Some(_), ..), node)) => return Some((slot.clone(), *attempt, node.clone())),
                // The slot needs no victim, because stopping instances free enough, or no victim
                // helps. The same holds for the other slots, unless this one is tied to a node.
                _ if matches!((&affinity, slot), (Affinity::Free(_), Slot::Number(_) | Slot::Run(_))) => return None,
                _ => {}
            }
        }
        None
    }

    /// Returns the ids of the local instances that must end before one more instance of `service`
    /// fits. Returns none if it fits already, or if no choice of victims is enough.
    pub(super) fn local_victims(
        &self,
        service: &Service,
        service_id: &str,
        ends_first: impl Fn(&InstanceRow) -> bool,
    ) -> Vec<String> {
        let Some(node) = self.nodes.get(&self.me) else { return Vec::new() };
        let present = self.duties.active_local_instances(&self.cluster).filter(|row| !ends_first(row));
        // The request can arrive before the change of the service that raised its priority.
        let others = present.filter(|row| row.service_id != service_id || row.phase == Phase::Stopping);
        let occupants = others.filter_map(|row| self.occupant(row, &service.spec)).collect();
        let ending = choose_victims(service, service_id, node, &self.used_locally(&ends_first), occupants);
        ending.into_iter().flatten().map(|occupant| occupant.row.id.clone()).collect()
    }

    /// Stops the instances whose resources a new instance of `spec` takes over.
    pub(super) fn stop_victims(&mut self, ids: &[String], spec: &ServiceSpec) {
        // Other texts quote this one, so only `preempted_by` has the name.
        let reason = format!("preempted by a service with priority {}", spec.priority);
        for id in ids {
            let Some(row) = self.cluster.instances.get_mut(id).filter(|row| row.phase < Phase::Stopping) else {
                continue;
            };
            row.preempted_by = Some(spec.name.clone());
            let service = row.service.clone();
            let message = format!("{} is {reason}", row.slot.task_name(&service));
            self.note("preempted", &service, message);
            self.stop(id, &reason);
        }
    }
}

/// Returns true if a slot's kind and volumes allow it to run on `node`.
fn allows(affinity: &Affinity, slot: &Slot, node: &Node) -> bool {
    match (affinity, slot) {
        (Affinity::Nowhere(_), _) => false,
        (Affinity::At(only, _), _) | (Affinity::Free(_), Slot::Node(only)) => *only == node.id,
        (Affinity::Free(but), Slot::Number(_) | Slot::Run(_)) => !but.contains_key(&node.id),
    }
}

//! Hands replicas over to the nodes that start late after the whole mesh was off.
//!
//! The first node cannot know whether the others will return, so it starts every replica that it
//! can. When another node arrives, it marks one instance at a time as `rebalancing`. The steward
//! replaces that instance as in a drain.

use super::homes::Affinity;
use super::{Core, Known};
use crate::place::{Placer, Used};
use service::{InstanceRow, Ms, NodeId, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The time after this node's start in which it hands replicas over. A later restart of a healthy
/// replica would surprise the operator.
const WINDOW_MS: Ms = 30 * 60_000;
/// The pause after a node's arrival, in which its own replicas start and further nodes arrive.
const ARRIVAL_MS: Ms = 10_000;
/// The time after which an instance stays, because no replacement works.
const MOVE_MS_MAX: Ms = 5 * 60_000;

/// The progress of the handover. It is not stored.
#[derive(Debug, Default)]
pub(super) struct Rebalance {
    /// The members of which no running node had heard when this node began to schedule.
    late: BTreeSet<NodeId>,
    /// The local instances that may still move.
    candidates: BTreeSet<String>,
    begins_at: Ms,
    /// The deadline of the current move.
    move_until: Ms,
    /// The time of the next step.
    pub(super) wake: Option<Ms>,
}

impl Core {
    /// Records the members without facts. No node stores the facts of another on its disk, so they
    /// are missing only if all reachable nodes have restarted since that member last ran.
    pub(super) fn await_late_nodes(&mut self) {
        let late = self.placeable().filter(|node| node.id != self.me && node.facts.v == 0);
        self.rebalance.late = late.map(|node| node.id.clone()).collect();
    }

    /// Returns true if a late node has arrived, or if the time for the next step has come.
    pub(super) fn is_rebalance_due(&self) -> bool {
        let has_arrived = |id| self.nodes.get(id).is_some_and(|node| node.facts.v != 0);
        self.rebalance.wake.is_some_and(|at| at <= self.now) || self.rebalance.late.iter().any(has_arrived)
    }

    /// Starts the next move, or gives up the current one.
    pub(super) fn rebalance(&mut self) {
        self.notice_arrivals();
        let moving = self.active_local_instances().find(|row| row.rebalancing).cloned();
        match moving {
            Some(_) if self.now < self.rebalance.move_until => self.wake_own(self.rebalance.move_until),
            Some(row) => self.put_if_changed(InstanceRow { rebalancing: false, ..row }),
            None if self.rebalance.candidates.is_empty() || self.now >= self.begun + WINDOW_MS => {}
            None if self.now < self.rebalance.begins_at => self.wake_own(self.rebalance.begins_at),
            None => self.begin_move(),
        }
    }

    pub(super) fn active_local_instances(&self) -> impl Iterator<Item = &InstanceRow> {
        self.own.keys().filter_map(|id| self.instance(id)).filter(|row| !row.phase.ended())
    }

    fn notice_arrivals(&mut self) {
        let awaited = self.rebalance.late.len();
        self.rebalance.late.retain(|id| self.nodes.get(id).is_none_or(|node| node.facts.v == 0));
        if self.rebalance.late.len() < awaited {
            let new = self.active_local_instances().filter(|row| row.created_ms >= self.begun);
            self.rebalance.candidates = new.map(|row| row.id.clone()).collect();
            self.rebalance.begins_at = self.now + ARRIVAL_MS;
        }
    }

    fn begin_move(&mut self) {
        let used = &self.used;
        let candidates = self.active_local_instances().filter(|row| self.rebalance.candidates.contains(&row.id));
        let movable: Vec<&InstanceRow> = candidates.filter(|row| self.has_better_node(row, used)).collect();
        let next = movable.iter().filter(|row| row.works()).max_by_key(|row| counts(used, &self.me, row));
        if let Some(row) = next.map(|row| InstanceRow::clone(row)) {
            self.rebalance.candidates.remove(&row.id);
            self.rebalance.move_until = self.now + MOVE_MS_MAX;
            let task = row.slot.task_name(&row.service);
            self.note("rebalance", &row.service, format!("{task} moves to a node that started later"));
            self.put_if_changed(InstanceRow { rebalancing: true, ..row });
        } else if movable.is_empty() {
            self.rebalance.candidates.clear();
        }
    }

    /// Returns true if the instance can move without a gap, and the move evens out the spread.
    fn has_better_node(&self, row: &InstanceRow, used: &BTreeMap<NodeId, Used>) -> bool {
        let is_current = |known: &&Arc<Known>| known.row.id == row.service_id && known.service.revision == row.revision;
        let Some(known) = self.services.get(&row.service).filter(is_current) else { return false };
        let Affinity::Free(but) = self.affinity(known, &row.slot) else { return false };
        let spec = &known.service.spec;
        if matches!(row.slot, Slot::Node(_)) || spec.mode.is_job() || spec.excludes_overlap() {
            return false;
        }
        let mut placer = Placer::new(&known.service, &row.service_id, self.placeable(), used, &BTreeSet::new());
        placer.place_but(&but).is_ok_and(|target| {
            let (of_service, of_all) = counts(used, &target, row);
            (of_service + 1, of_all + 1) < counts(used, &self.me, row)
        })
    }
}

/// Returns the number of instances on `node`: of the service of `row`, and of all services.
fn counts(used: &BTreeMap<NodeId, Used>, node: &NodeId, row: &InstanceRow) -> (u32, u32) {
    used.get(node)
        .map_or((0, 0), |used| (used.per_service.get(&row.service_id).copied().unwrap_or(0), used.instances()))
}

//! Moves stateless replicas to less loaded nodes: on request, and after an outage.
//!
//! Every node that takes part computes the next move from the rows. The node that runs the chosen
//! instance marks it as `rebalancing` and names the target. The steward starts a replacement there,
//! and the marked instance stops once the replacement works. No move begins while another one is
//! under way. A worker could send its replica to any node, so a member marks its assignment.
//!
//! An instance records the nodes that were out when it was placed. Without a request it moves only
//! to one of those, so a node that merely joins gets nothing.

mod layout;
mod plan;

pub use plan::{MoveState, RebalanceMove, RebalancePlan, Stay};

use super::causes::reason;
use super::{Action, Cluster, Core, Duties, Known};
use crate::condition::one_line;
use crate::place::{allowed, eligible};
use crate::presence::Presence;
use crate::reconcile::{NodeEffect, standing};
use crate::steward::PATIENCE_MS;
use layout::{Layout, Step};
use service::random::mix;
use service::{
    AbsenceKind, Availability, Handover, InstanceRow, Ms, Node, NodeId, NodeLiveness, Phase, RebalanceRow,
    RebalanceState, Slot,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The status message of an instance that has been handed over.
pub(super) const MOVED: &str = "moved to a less loaded node";
/// The interval at which a node that takes part examines the mesh.
const POLL_MS: Ms = 1_000;
/// The pause after a move, in which its rows reach all nodes.
const QUIET_MS: Ms = 2_000;
/// The pause after a move that was given up, so that an unsteady target causes few starts.
const RETRY_MS: Ms = 60_000;
/// The time limit of a move, if the service has no deadline for updates.
const MOVE_MS_MAX: Ms = 5 * 60_000;
/// The time after which a request ends, even if moves are left.
const REQUEST_MS_MAX: Ms = 24 * 3_600_000;
/// Maximum number of absent nodes that one instance records. Each instance picks other ones.
const ABSENT_MAX: usize = 8;
/// Maximum length of the reason why a move failed.
const FAILURE_CHARS_MAX: usize = 300;

/// The mesh's latest request, and this node's timers.
#[derive(Debug, Default)]
pub(super) struct Rebalance {
    request: Option<RebalanceRow>,
    /// True if the request or a local instance has changed since the last step.
    pub(super) has_changed: bool,
    /// The time before which this node does not examine the mesh again.
    next_poll: Ms,
    /// The time before which this node begins no move.
    not_before: Ms,
    /// The directed instance that is moving, and the time at which this node first saw that.
    moving: Option<(String, Ms)>,
    /// The time since which the running request has had no move left.
    idle_since: Option<Ms>,
    pub(super) wake: Option<Ms>,
}

impl Cluster {
    /// Returns the node that must get the replacement of each moving replica of a service.
    pub(super) fn handover_targets(&self, known: &Known) -> BTreeMap<&Slot, &NodeId> {
        let may_stay = |row: &&InstanceRow| {
            self.nodes.get(&row.node).is_some_and(|node| standing(&known.service, node, self.now) == NodeEffect::Good)
        };
        let moving = self.instances_of(&known.row.id).filter(|row| row.rebalancing && row.works()).filter(may_stay);
        let current = moving.filter(|row| row.revision == known.service.revision);
        current.filter_map(|row| Some((&row.slot, target(row)?))).collect()
    }

    fn move_failure(&self, known: &Known, row: &InstanceRow, began: Ms) -> Option<String> {
        let is_successor = |last: &&InstanceRow| last.phase != Phase::Shutdown && self.ended_at(last) > began;
        if let Some(last) = self.last_end(known, &row.slot).filter(is_successor) {
            return Some(one_line(&format!("its replacement failed: {}", reason(last)), FAILURE_CHARS_MAX));
        }
        let limit_ms = known.service.spec.update_deadline().unwrap_or(MOVE_MS_MAX);
        (self.now >= began.saturating_add(limit_ms)).then(|| "its replacement was not ready in time".to_owned())
    }

    /// Returns true if a live node is handing a replica over, or still stops the old instance.
    fn is_any_moving(&self) -> bool {
        let is_under_way = |row: &&InstanceRow| match row.phase {
            Phase::Running => true,
            Phase::Stopping => self.now < row.changed_ms.saturating_add(MOVE_MS_MAX),
            _ => false,
        };
        self.instances().filter(|row| row.rebalancing).filter(is_under_way).any(|row| self.is_on_live_node(row))
    }

    /// Returns the time from which a node has been back for long enough, or `None` while it is out.
    fn end_of_wait(&self, row: &InstanceRow, node: &NodeId) -> Option<Ms> {
        let Some(node) = self.nodes.get(node).filter(|node| !self.is_gone(&node.id)) else { return Some(0) };
        let after_ms = self.service_of(row)?.service.spec.rebalance.after_ms;
        let is_back = !is_out(node) && node.facts.absence.is_none();
        is_back.then(|| node.since_ms.saturating_add(after_ms))
    }

    fn service_of(&self, row: &InstanceRow) -> Option<&Arc<Known>> {
        self.services.get(&row.service).filter(|known| known.row.id == row.service_id)
    }

    fn is_on_live_node(&self, row: &InstanceRow) -> bool {
        self.nodes.get(&row.node).is_some_and(|node| Presence::of(node) == Presence::Ready)
    }
}

impl Duties {
    pub(super) fn active_local_instances<'a>(&'a self, cluster: &'a Cluster) -> impl Iterator<Item = &'a InstanceRow> {
        self.own.keys().filter_map(|id| cluster.instance(id)).filter(|row| !row.phase.ended())
    }
}

impl Rebalance {
    /// Returns true if all replicas of the service have worked for the pause between two moves.
    fn may_begin(&self, cluster: &Cluster, row: &InstanceRow) -> bool {
        let Some(known) = cluster.service_of(row) else { return false };
        let pause_ms = 60_000 / Ms::from(known.service.spec.rebalance.max_moves_per_min.max(1));
        let mut ready_since = cluster.instances_of(&row.service_id).filter_map(|other| cluster.stable_at(other, 0));
        self.not_before <= cluster.now && ready_since.all(|at| at.saturating_add(pause_ms) <= cluster.now)
    }

    fn is_requested(&self) -> bool {
        self.request.is_some_and(|request| request.state == RebalanceState::Running)
    }

    fn request_ms(&self) -> Ms {
        self.request.map_or(0, |request| request.started_ms)
    }

    /// Returns the nodes to which an instance may move without a request.
    fn awaited<'a>(&self, cluster: &Cluster, row: &'a InstanceRow) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let stops =
            |request: RebalanceRow| request.state == RebalanceState::Stopped && row.created_ms <= request.changed_ms;
        let handover = row.handover.as_ref().filter(|_| {
            let is_automatic = cluster.service_of(row).is_some_and(|known| known.service.spec.rebalance.auto);
            is_automatic && !self.request.is_some_and(stops)
        });
        handover.into_iter().flat_map(|handover| &handover.absent).take(ABSENT_MAX)
    }
}

impl Core {
    /// Returns the latest request to rebalance the mesh.
    #[must_use]
    pub fn rebalance_request(&self) -> Option<RebalanceRow> {
        self.rebalance.request
    }

    pub(super) fn rebalance_requested(&mut self, request: Option<RebalanceRow>) {
        self.cluster.version += 1;
        self.rebalance.request = request;
        self.rebalance.has_changed = true;
        self.rebalance.idle_since = None;
    }

    /// Returns the `handover` of a new instance on `host`, if an outage has affected its place.
    pub(super) fn handover_of_new(&self, known: &Known, slot: &Slot, id: &str, host: &NodeId) -> Option<Box<Handover>> {
        if !known.service.spec.rebalance.auto || layout::pinned(&known.service.spec).is_some() {
            return None;
        }
        let is_usable = |node: &&Node| {
            let is_allowed = node.facts.v == 0 || allowed(&known.service, node).is_ok();
            is_allowed && node.policy.availability == Availability::Active
        };
        let out = self.nodes().filter(|node| is_out(node)).filter(is_usable).map(|node| &node.id);
        // A replica that moves to the first node that is back may still move on to the next one.
        let former = self.instances_of(&known.row.id).filter(|row| row.rebalancing && row.slot == *slot);
        let inherited = former.filter(|row| row.works()).flat_map(|row| self.rebalance.awaited(&self.cluster, row));
        let mut nodes: Vec<&NodeId> = out.chain(inherited).filter(|node| *node != host).collect();
        nodes.sort_by_cached_key(|node| mix(id, node));
        nodes.dedup();
        let absent: BTreeSet<NodeId> = nodes.into_iter().take(ABSENT_MAX).cloned().collect();
        (!absent.is_empty()).then(|| Box::new(Handover { absent, ..Handover::default() }))
    }

    /// Returns the reason why an instance failed to move, unless a later request allows a retry.
    pub(super) fn handover_failure<'a>(&self, row: &'a InstanceRow) -> Option<&'a str> {
        let handover = row.handover.as_ref().filter(|handover| handover.request_ms == self.rebalance.request_ms())?;
        handover.failure.as_deref().filter(|_| row.phase == Phase::Running)
    }

    /// Returns the instances whose moves this node watches.
    fn directed(&self) -> impl Iterator<Item = &InstanceRow> {
        self.duties.active_local_instances(&self.cluster).chain(self.directed_on_workers())
    }

    /// Takes this node's next step, if one is due.
    pub(super) fn rebalance(&mut self) {
        let is_due = self.rebalance.has_changed || self.rebalance.wake.is_some_and(|at| at <= self.now);
        if !is_due || !self.settled() || self.is_worker(&self.me) {
            return;
        }
        self.rebalance.has_changed = false;
        let moving = self.directed().find(|row| row.rebalancing && row.phase == Phase::Running);
        match moving.cloned() {
            Some(row) => self.watch_move(row),
            None => {
                self.rebalance.moving = None;
                self.look_for_move();
            }
        }
        self.rebalance.wake = self.duties.wake.take();
    }

    /// Gives up the move of an instance if it is no longer wanted or cannot succeed.
    fn watch_move(&mut self, mut row: InstanceRow) {
        let now = self.now;
        self.rebalance.moving.take_if(|(id, _)| *id != row.id);
        let began = self.rebalance.moving.get_or_insert_with(|| (row.id.clone(), now)).1;
        self.duties.wake_own(now + POLL_MS);
        let Some(known) = self.service_of(&row).cloned() else { return };
        let failure = self.move_failure(&known, &row, began);
        if failure.is_none() && self.can_go_on(&known, &row) {
            return;
        }
        let why = failure.as_deref().unwrap_or("its move was cancelled");
        self.note("rebalance", &row.service, format!("{} stays: {why}", row.slot.task_name(&row.service)));
        self.rebalance.moving = None;
        // A target must be back for `after_ms` before an automatic move, so a short pause suffices.
        let is_target_out = target(&row).and_then(|to| self.cluster.nodes.get(to)).is_some_and(is_out);
        let waits_for_target = failure.is_none() && is_target_out && !self.rebalance.is_requested();
        self.rebalance.not_before = now + if waits_for_target { QUIET_MS } else { RETRY_MS };
        row.rebalancing = false;
        row.handover.get_or_insert_default().failure = failure;
        self.put_move(row);
    }

    fn can_go_on(&self, known: &Known, row: &InstanceRow) -> bool {
        let Some(to) = target(row).and_then(|to| self.nodes.get(to)) else { return false };
        let is_wanted =
            self.rebalance.is_requested() || self.rebalance.awaited(&self.cluster, row).any(|node| *node == to.id);
        let is_reserved = self.others(row, known).iter().any(|other| other.revision == row.revision)
            || self
                .usage
                .pending
                .values()
                .any(|pending| pending.service_id == row.service_id && pending.slot == row.slot);
        let fits = match is_reserved {
            true => eligible(&known.service, to).is_ok(),
            false => {
                let shared = self.used_with_grants(known, &self.usage.used);
                self.obstacle(known, &to.id, shared.as_ref().unwrap_or(&self.usage.used), &BTreeSet::new()).is_none()
            }
        };
        is_wanted && fits && row.revision == known.service.revision && layout::pinned(&known.service.spec).is_none()
    }

    /// Begins the mesh's next move if this node directs it, and cleans up after the last one.
    fn look_for_move(&mut self) {
        let now = self.now;
        let returns: Vec<Ms> = self.directed().flat_map(|row| self.ends_of_waits(row)).collect();
        returns.iter().filter(|at| **at > now).for_each(|at| self.duties.wake_own(*at));
        if !self.rebalance.is_requested() && returns.iter().all(|at| *at > now) {
            return;
        }
        if now < self.rebalance.next_poll {
            return self.duties.wake_own(self.rebalance.next_poll);
        }
        self.rebalance.next_poll = now + POLL_MS;
        if self.is_any_moving() {
            self.rebalance.not_before = self.rebalance.not_before.max(now + QUIET_MS);
            self.rebalance.idle_since = None;
            return self.duties.wake_own(now + POLL_MS);
        }
        let is_overdue = |request: RebalanceRow| now >= request.started_ms.saturating_add(REQUEST_MS_MAX);
        let is_requested = self.rebalance.is_requested() && !self.rebalance.request.is_some_and(is_overdue);
        let mut layout = Layout::of(self);
        let next = layout.step(|row, node| is_requested || self.may_return(row, node));
        let Some(Step { row, to, .. }) = next else {
            let unsettled = layout.unsettled();
            self.forget_returned_nodes(&unsettled);
            return self.complete_request();
        };
        let is_directed = row.node == self.me || (self.assignment_of(row).is_some() && self.reviews_workers());
        let own = (is_directed && self.rebalance.may_begin(&self.cluster, row)).then(|| (row.clone(), to.clone()));
        self.rebalance.idle_since = None;
        self.duties.wake_own(now + POLL_MS);
        if let Some((row, to)) = own {
            self.begin_move(row, to);
        }
    }

    fn begin_move(&mut self, mut row: InstanceRow, to: NodeId) {
        let message = format!("{} moves to {}", row.slot.task_name(&row.service), self.name_of(&to));
        self.note("rebalance", &row.service, message);
        self.rebalance.moving = Some((row.id.clone(), self.now));
        let absent = self.rebalance.awaited(&self.cluster, &row).cloned().collect();
        row.handover =
            Some(Box::new(Handover { absent, to: Some(to), request_ms: self.rebalance.request_ms(), failure: None }));
        row.rebalancing = true;
        self.put_move(row);
    }

    /// Ends the instances' waits for nodes that are back, so that no later change of the load
    /// moves them. The instances of `unsettled` services wait on until those are healthy.
    fn forget_returned_nodes(&mut self, unsettled: &BTreeSet<String>) {
        let waiting = self.directed().filter(|row| row.handover.is_some() && !unsettled.contains(&row.service));
        for mut row in waiting.cloned().collect::<Vec<_>>() {
            let is_open = |node: &&NodeId| self.end_of_wait(&row, node).is_none_or(|at| at > self.now);
            let absent = self.rebalance.awaited(&self.cluster, &row).filter(is_open).cloned().collect();
            row.handover.get_or_insert_default().absent = absent;
            row.handover.take_if(|handover| **handover == Handover::default());
            self.put_move(row);
        }
    }

    /// Marks the running request as completed, once it is this node's turn.
    fn complete_request(&mut self) {
        let now = self.now;
        let Some(request) = self.rebalance.request.filter(|_| self.rebalance.is_requested()) else { return };
        let Some(rank) = self.rank_for("rebalance") else { return };
        let turn_at = rank.turn_at(*self.rebalance.idle_since.get_or_insert(now) + QUIET_MS, PATIENCE_MS);
        if now < turn_at {
            return self.duties.wake_own(now + POLL_MS);
        }
        let completed = RebalanceRow { state: RebalanceState::Completed, changed_ms: now, ..request };
        self.rebalance_requested(Some(completed));
        self.actions.push_back(Action::PutRebalance(completed));
        self.note("rebalance", "mesh", "completed".to_owned());
    }

    /// Returns the time at which each of an instance's waits ends, if that is known.
    fn ends_of_waits<'a>(&'a self, row: &'a InstanceRow) -> impl Iterator<Item = Ms> {
        let recorded = row.handover.iter().flat_map(|handover| &handover.absent);
        recorded.filter_map(|node| match self.rebalance.awaited(&self.cluster, row).any(|awaited| awaited == node) {
            true => self.end_of_wait(row, node),
            false => Some(0),
        })
    }

    fn may_return(&self, row: &InstanceRow, node: &NodeId) -> bool {
        self.rebalance.awaited(&self.cluster, row).any(|awaited| awaited == node)
            && self.end_of_wait(row, node).is_some_and(|at| at <= self.now)
    }
}

/// Returns true if no rebalance ever moves the replicas of `spec`.
pub(super) fn is_pinned(spec: &service::ServiceSpec) -> bool {
    layout::pinned(spec).is_some()
}

/// Returns true if a node is silent or about to reboot. A node without current facts is out too:
/// it has not run since all reachable nodes restarted.
fn is_out(node: &Node) -> bool {
    match node.liveness {
        NodeLiveness::Alive => node.facts.v == 0 || node.is_remembered || node.announces(AbsenceKind::Reboot),
        NodeLiveness::Suspect | NodeLiveness::Down => true,
        NodeLiveness::Left => false,
    }
}

/// Returns the target of an instance's latest move.
pub(super) fn target(row: &InstanceRow) -> Option<&NodeId> {
    row.handover.as_ref()?.to.as_ref()
}

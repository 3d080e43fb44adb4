//! Reconciles services: schedules missing instances onto nodes and advances rolling updates.
//!
//! Every node runs this code, and the nodes are ranked for each service. The first-ranked node,
//! called the steward, acts immediately. The others are fallbacks and wait in proportion to their
//! rank.

use super::homes::Affinity;
use super::{AVOID_MS, Action, Core, Known, PENDING_MAX, Pending, RESERVE_MS_MAX};
use crate::health::{Next, after_end};
use crate::place::{
    Placer, Used, check_resources, eligible,
    filter::{NoFit, Obstacle},
};
use crate::reconcile::{NodeEffect, SlotView, slots, wanted};
use crate::rollout;
use crate::steward::{PATIENCE_MS, rank};
use service::history::RevisionOutcome;
use service::{
    Answer, InstanceRow, Ms, Node, NodeId, NodeLiveness, Phase, Reserve, RolloutFailure, RolloutRow, RolloutState,
    Slot, UpdateOrder,
};
use std::collections::{BTreeMap, BTreeSet};

/// How long a rollout must be stalled before the next node in the service's failover order takes it
/// over. The n-th fallback node waits n times as long.
const ROLLOUT_PATIENCE_MS: u64 = 15_000;
/// After a service changes, wait this long for the matching rollout record to be replicated here.
/// If none arrives, this node starts the rollout itself.
const ROLLOUT_ROW_MS: u64 = 1_000;
/// When a rollout record refers to a service update that this node has not seen, wait this long for
/// the update to be replicated. After that, assume that the update was never written.
const ROLLOUT_AHEAD_MS: u64 = 10_000;
/// Time for which a new rollout waits for nodes that seem to be down. When a partition heals, a
/// changed service can arrive before the news that the nodes of the other side are alive.
const RETURN_MS: u64 = 3_000;
/// Delay before retrying to schedule instances when this node has too many outstanding requests to
/// other nodes.
const CROWDED_MS: u64 = 100;
/// Delay before retrying when no node can run an instance. A change to any node or to the service's
/// instances triggers an earlier retry.
const NO_FIT_RETRY_MS: u64 = 5_000;

/// Base time for which placement avoids a node that failed to pull the image. It doubles with each
/// recorded failure.
const NO_IMAGE_MS: u64 = 5_000;
/// Maximum number of doublings of [`NO_IMAGE_MS`], which caps the backoff at 80 seconds.
const NO_IMAGE_DOUBLINGS: u32 = 4;
/// If no node can run a replica for this long, a rolling update stops waiting for that replica and
/// continues with the others.
const HOPELESS_MS: u64 = 2_000;

/// The earliest of several requested wake-up times.
#[derive(Debug, Default)]
pub(super) struct Wake(Option<Ms>);

impl Wake {
    pub(super) fn at(&mut self, at: Ms) {
        self.0 = Some(self.0.map_or(at, |before| before.min(at)));
    }
}

impl Core {
    /// Reconciles one service: schedules its missing instances and advances its rollout. If another
    /// node is the service's coordinator (steward), this node acts only after a delay, as a
    /// fallback.
    pub(super) fn steward(&mut self, name: &str, used: &mut BTreeMap<NodeId, Used>) {
        if self.retired {
            return;
        }
        let Some(known) = self.services.get(name).filter(|_| !self.unreadable.contains(name)).cloned() else { return };
        let now = self.now;
        let places = |node: &&Node| node.liveness == NodeLiveness::Alive && !self.readers.contains(&node.id);
        let alive = self.nodes.values().filter(places).map(|node| &node.id);
        let Some(rank) = rank(&known.row.id, &self.me, alive) else { return };
        let rank = u64::try_from(rank).unwrap_or(u64::MAX);
        let wanted = self.open_slots(&known);
        let rows: Vec<_> = self.instances_of(&known.row.id).cloned().collect();
        let ended_at = |row: &InstanceRow| self.ended_seen.get(&row.id).copied().unwrap_or(now);
        let stands = |row: &InstanceRow| self.standing_of(&known.service, row);
        let slots = slots(&known.row, &known.service, &wanted, rows.iter(), stands, ended_at);
        let mut wake = Wake::default();
        self.wake_for_lost(&known, &mut wake);
        self.track_progress(&known, &slots);

        let pending: BTreeSet<Slot> = self
            .pending
            .values()
            .filter(|pending| pending.service_id == known.row.id)
            .map(|pending| pending.slot.clone())
            .collect();
        let rollout = self.rollouts.get(name).filter(|row| row.service_id == known.row.id).cloned();
        let order = rollout::order(&known.service, rollout.as_ref());
        let mut missing = BTreeMap::new();
        let done = self.done(&known).cloned().unwrap_or_default();
        let (fallback, mut falls_back) = (self.fallback(&known), BTreeSet::new());
        for slot in wanted.iter().filter(|slot| !done.contains(slot)) {
            let view = &slots[slot];
            let attempt = if let Some(fallback) = &fallback
                && let Some(last) = self.lost_fallback(&known, fallback, slot, view)
            {
                falls_back.insert(slot.clone());
                let old = SlotView { ended: Some(last).filter(|row| row.phase.ended()), ..SlotView::default() };
                self.again(fallback, &old, &mut wake).filter(|_| view.stopping.is_empty() && !pending.contains(slot))
            } else {
                self.missing(&known, slot, view, &pending, order, &mut wake)
            };
            missing.extend(attempt.map(|attempt| (slot.clone(), attempt)));
        }
        let contest = self.settle_conflict(&known, rank);
        let progress_at = self.watches.get(name).map_or(now, |watch| watch.progress_at);
        let turn_at = progress_at.saturating_add(rank.saturating_mul(ROLLOUT_PATIENCE_MS));
        let turn_at = turn_at.max(contest.unwrap_or_default());
        let starts = if known.service.spec.mode.is_job() {
            self.hold_back_tasks(&known, &slots, &pending, &mut missing, &mut wake);
            self.record_results(&known, rank, &mut wake);
            Vec::new()
        } else if now >= turn_at {
            let ended = newly_done(&known, &slots, &wanted, &pending);
            let starts = self.advance(&known, rollout.as_ref(), &slots, &wanted, &pending, &mut wake);
            self.hand_over(&known, &slots, &mut wake);
            self.remember_done(&known, ended);
            starts
        } else {
            wake.at(turn_at);
            Vec::new()
        };
        self.forget_found(name, &missing);
        let due = self.due(name, &missing, &slots, rank, &mut wake);
        let (old, due): (Vec<_>, Vec<_>) = due.into_iter().partition(|(slot, _)| falls_back.contains(slot));
        if let Some(fallback) = &fallback {
            self.place(fallback, old, false, used, &mut wake);
        }
        let beside = starts.iter().cloned().map(|slot| {
            let attempt = self.again(&known, &slots[&slot], &mut wake).unwrap_or_default();
            (slot, attempt)
        });
        let stops_first = |(slot, _): &(Slot, u32)| {
            let view = &slots[slot];
            let shares_data = !view.leaving.is_empty() && known.service.spec.has_exclusive_mount();
            shares_data || (order == UpdateOrder::StopFirst && !view.outdated.is_empty())
        };
        let (successors, due): (Vec<_>, Vec<_>) = due.into_iter().chain(beside).partition(stops_first);
        let mut placed = BTreeSet::new();
        for (slot, attempt) in successors.into_iter().take(PENDING_MAX) {
            let mut used_after = self.used_after(&known, &slot);
            placed.extend(self.place(&known, vec![(slot, attempt)], true, &mut used_after, &mut wake));
            *used = self.used();
        }
        placed.extend(self.place(&known, due, false, used, &mut wake));
        self.track_unplaced(&known, starts.into_iter().filter(|slot| !placed.contains(slot)), &mut wake);
        self.watches.entry(name.to_owned()).or_default().wake = wake.0;
    }

    /// Returns the reason why a replica of the service cannot be scheduled, or `None` if all can
    /// be. The result is computed locally, so it is available on any node.
    #[must_use]
    pub fn no_fit(&self, name: &str) -> Option<String> {
        let known = self.services.get(name)?;
        let wanted = self.open_slots(known);
        let used = self.used();
        let avoid = BTreeSet::new();
        let has_one = |slot: &Slot| {
            let counts = |row: &InstanceRow| self.standing_of(&known.service, row) != NodeEffect::Lost;
            self.instances_of(&known.row.id).any(|row| row.slot == *slot && !row.phase.ended() && counts(row))
        };
        let waits = |slot: &Slot| {
            // If the restart policy forbids restarting this replica, it needs no node and must not
            // be reported as unschedulable.
            let last = self.last_end(known, slot);
            last.is_some_and(|last| after_end(&known.service.spec.restart_policy(), last) == Next::Never)
        };
        let done = self.done(known);
        let ended = |slot: &Slot| done.is_some_and(|done| done.contains(slot));
        // Check first for a replica that cannot start because of where its volumes are, for example
        // on a node that is down. Report such a replica whatever its restart policy is.
        let mut empty = wanted.iter().filter(|slot| !has_one(slot) && !ended(slot));
        if let Some(why) = empty.find_map(|slot| self.barred(known, slot, &used, &avoid)) {
            return Some(why);
        }
        if let Some(missing) = wanted.iter().find(|slot| !has_one(slot) && !waits(slot) && !ended(slot)) {
            return self.no_fit_for(known, missing, &used, None);
        }
        // An update keeps each old instance until a node has taken the new one, so also check the
        // replicas that still have their old instance.
        self.current_rollout(known).filter(|row| row.state.is_running() || row.state.is_paused())?;
        if self.instances_of(&known.row.id).any(|row| row.standby.is_some() && !row.phase.ended()) {
            // A standby instance holds resources a second time, but only briefly.
            return None;
        }
        let outdated = |slot: &Slot| {
            let current = |row: &InstanceRow| row.slot == *slot && row.revision == known.service.revision;
            !self.instances_of(&known.row.id).any(|row| current(row) && !row.phase.ended())
        };
        self.no_fit_for_successor(known, wanted.iter().find(|slot| outdated(slot) && !waits(slot) && !ended(slot))?)
    }

    /// Returns the reason why no node can take the instance that a rollout needs for `slot`.
    pub(super) fn no_fit_for_successor(&self, known: &Known, slot: &Slot) -> Option<String> {
        let used = match rollout::order(&known.service, self.current_rollout(known)) {
            UpdateOrder::StopFirst => self.used_after(known, slot),
            UpdateOrder::StartFirst => self.used(),
        };
        self.no_fit_for(known, slot, &used, None)
    }

    /// Returns the reason why no node, apart from `drained`, can take a new instance of `slot`.
    pub(super) fn no_fit_for(
        &self,
        known: &Known,
        slot: &Slot,
        used: &BTreeMap<NodeId, Used>,
        drained: Option<&NodeId>,
    ) -> Option<String> {
        let avoid = BTreeSet::new();
        match (self.affinity(known, slot), slot) {
            (Affinity::Free(_), Slot::Node(node)) => {
                self.fits(known, node, used, &avoid).err().map(|why| why.to_string())
            }
            (Affinity::Free(mut but), Slot::Number(_)) => {
                but.extend(drained.map(|node| (node.clone(), Obstacle::Draining)));
                let placer = Placer::new(&known.service, &known.row.id, self.placeable(), used, &avoid);
                (placer.open(&but) == 0).then(|| placer.why(&but).to_string())
            }
            (Affinity::At(..) | Affinity::Nowhere(_), _) => self.barred(known, slot, used, &avoid),
        }
    }

    /// Returns the replica slots that have exited and must not be restarted, as stored in the
    /// service's rollout record.
    fn done(&self, known: &Known) -> Option<&BTreeSet<Slot>> {
        let row = self.rollouts.get(&known.row.spec.name)?;
        (row.service_id == known.row.id && row.revision == known.service.revision).then_some(&row.done)
    }

    /// Records in the service's rollout record that the replica slots in `ended` have finished and
    /// must not be restarted.
    ///
    /// The instance records also show this, but they are deleted when their node leaves the mesh.
    /// Without this separate record, a finished task would then run again.
    fn remember_done(&mut self, known: &Known, ended: BTreeSet<Slot>) {
        let name = &known.row.spec.name;
        let mut row = match self.rollouts.get(name).filter(|row| row.service_id == known.row.id) {
            Some(row) if row.revision == known.service.revision => row.clone(),
            // The stored rollout is for another revision of the service. Do not update it, because
            // a new rollout is about to overwrite it.
            Some(_) => return,
            None => RolloutRow {
                v: 1,
                service_id: known.row.id.clone(),
                revision: known.service.revision.clone(),
                generation: known.row.generation,
                state: RolloutState::Completed,
                message: String::new(),
                failure: None,
                started_ms: self.now,
                changed_ms: self.now,
                done: BTreeSet::new(),
                failed: BTreeSet::new(),
            },
        };
        if ended.is_subset(&row.done) {
            return;
        }
        row.done.extend(ended);
        self.rollouts.insert(name.clone(), row.clone());
        self.actions.push_back(Action::PutRollout(name.clone(), row));
    }

    /// Returns the slots whose tasks have completed and will not be restarted.
    #[must_use]
    pub fn finished(&self, name: &str) -> BTreeSet<Slot> {
        let Some(known) = self.services.get(name) else { return BTreeSet::new() };
        if known.service.spec.mode.is_job() {
            let mut completed = self.completed_tasks(known);
            completed.retain(|slot| slot.belongs_to(known.service.spec.mode));
            return completed;
        }
        let mut finished = self.done(known).cloned().unwrap_or_default();
        let restart = &known.service.spec.restart_policy();
        let last = |row: &&InstanceRow| row.revision == known.service.revision && row.phase.ended();
        for row in self.instances_of(&known.row.id).filter(last).filter(|row| after_end(restart, row) == Next::Never) {
            match row.phase {
                Phase::Complete => drop(finished.insert(row.slot.clone())),
                // A replica that failed and will not be retried has not completed, so it does not
                // count as finished.
                _ => drop(finished.remove(&row.slot)),
            }
        }
        let wanted = wanted(&known.service, self.placeable());
        finished.retain(|slot| wanted.contains(slot));
        finished
    }

    /// Returns the nodes on which instances may be scheduled: all nodes except those with the
    /// read-only role.
    pub fn placeable(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !self.readers.contains(&node.id))
    }

    /// Schedules a wake-up for the time at which the instances of a down node count as lost.
    fn wake_for_lost(&self, known: &Known, wake: &mut Wake) {
        for node in self.nodes.values().filter(|node| node.liveness == NodeLiveness::Down) {
            let at = node.silent_since_ms.saturating_add(known.service.spec.lost_after_ms);
            if at > self.now {
                wake.at(at);
            }
        }
    }

    /// Checks whether a replica slot needs a new instance now. If so, returns the slot's number of
    /// previous failures, and otherwise `None`.
    fn missing(
        &self,
        known: &Known,
        slot: &Slot,
        view: &SlotView<'_>,
        pending: &BTreeSet<Slot>,
        order: UpdateOrder,
        wake: &mut Wake,
    ) -> Option<u32> {
        if !view.current.is_empty() || !view.outdated.is_empty() || pending.contains(slot) {
            return None;
        }
        // If the replica uses a local volume, wait until its old instance has exited, so that two
        // containers never write to the volume at once.
        let is_pinned = || matches!(self.affinity(known, slot), Affinity::At(..));
        let is_alone = || known.service.spec.excludes_overlap() || is_pinned();
        // Other instances that have to leave their node keep running until they have a successor.
        let leaves_first = !view.leaving.is_empty() && (known.service.spec.mode.is_job() || is_pinned());
        if order == UpdateOrder::StopFirst && (leaves_first || (!view.stopping.is_empty() && is_alone())) {
            return None;
        }
        // With `stop-first`, the old instance must exit before its replacement starts.
        let is_outdated = |row: &&InstanceRow| row.revision != known.service.revision;
        if order == UpdateOrder::StopFirst && view.stopping.iter().any(is_outdated) {
            return None;
        }
        self.again(known, view, wake)
    }

    /// Checks whether the restart policy allows a new instance of this replica now. If so, returns
    /// the number of previous failures. Returns `None` during the restart delay, or if the replica
    /// must not be restarted.
    fn again(&self, known: &Known, view: &SlotView<'_>, wake: &mut Wake) -> Option<u32> {
        let Some(last) = view.ended else { return Some(0) };
        match after_end(&known.service.spec.restart_policy(), last) {
            Next::Never => None,
            Next::After { wait_ms, attempt } => {
                // If the last instance was lost because its node went down, the application did not
                // crash, so reset the restart backoff.
                let first = (wait_ms.min(known.service.spec.template.restart.delay_ms), 0);
                let (wait_ms, attempt) = if view.lost_last { first } else { (wait_ms, attempt) };
                let seen = self.ended_seen.get(&last.id).copied().unwrap_or(self.now);
                if seen.saturating_add(wait_ms) <= self.now {
                    return Some(attempt);
                }
                wake.at(seen.saturating_add(wait_ms));
                None
            }
        }
    }

    fn forget_found(&mut self, name: &str, missing: &BTreeMap<Slot, u32>) {
        let now = self.now;
        let watch = self.watches.entry(name.to_owned()).or_default();
        watch.missing_since.retain(|slot, _| missing.contains_key(slot));
        for slot in missing.keys() {
            watch.missing_since.entry(slot.clone()).or_insert(now);
        }
        if missing.is_empty() && watch.progress.as_ref().is_none_or(|progress| progress.unplaced.is_empty()) {
            watch.no_fit = None;
        }
        watch.avoid.retain(|_, until| *until > now);
    }

    /// Returns the replica slots among `missing` for which this node may schedule an instance now.
    ///
    /// `rank` is this node's position in the service's failover order. The node with rank 0 acts at
    /// once, and the others wait in proportion to their rank. After many nodes have failed at once,
    /// replacements are also rate-limited.
    fn due(
        &mut self,
        name: &str,
        missing: &BTreeMap<Slot, u32>,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        rank: u64,
        wake: &mut Wake,
    ) -> Vec<(Slot, u32)> {
        let now = self.now;
        let mut due = Vec::new();
        for (slot, attempt) in missing {
            let since = self.watches.get(name).and_then(|watch| watch.missing_since.get(slot)).copied().unwrap_or(now);
            let turn_at = since.saturating_add(rank.saturating_mul(PATIENCE_MS));
            if turn_at > now {
                wake.at(turn_at);
                continue;
            }
            if slots[slot].lost
                && let Err(at) = self.brake.take_turn(now)
            {
                wake.at(at);
                continue;
            }
            due.push((slot.clone(), *attempt));
        }
        due
    }

    /// Chooses a node for each replica slot in `due`, and asks that node to run an instance. With
    /// `standby`, the instance waits until its predecessors have ended. Returns the slots for which
    /// a node was found.
    fn place(
        &mut self,
        known: &Known,
        due: Vec<(Slot, u32)>,
        standby: bool,
        used: &mut BTreeMap<NodeId, Used>,
        wake: &mut Wake,
    ) -> Vec<Slot> {
        if due.is_empty() {
            return Vec::new();
        }
        let name = known.row.spec.name.clone();
        let avoid: BTreeSet<NodeId> =
            self.watches.get(&name).map(|watch| watch.avoid.keys().cloned().collect()).unwrap_or_default();
        let mut chosen: Vec<(Slot, u32, NodeId)> = Vec::new();
        let mut why: Option<String> = None;
        let amount = known.service.spec.template.container.resources.reservations;
        {
            let failing = &self.without_image(known, wake) | &self.without_source(known);
            let mut placer = Placer::new(&known.service, &known.row.id, self.placeable(), used, &avoid)
                .without(failing)
                .after_failures(&self.repeated_failures(known))
                .expecting(&self.expected_before(known));
            let capacity = PENDING_MAX.saturating_sub(self.pending.len());
            if due.len() > capacity {
                // This node has too many unanswered requests to other nodes, so some replicas must
                // wait. Set a timer to retry them. We cannot rely on the answers to trigger the
                // retry, because an answer only triggers a new evaluation of the service that it
                // belongs to.
                wake.at(self.now + CROWDED_MS);
            }
            for (slot, attempt) in due.into_iter().take(capacity) {
                let affinity = self.affinity(known, &slot);
                // `of_all` is true if no volume or slot ties this replica to particular nodes. If
                // such an unrestricted replica fits on no node, the remaining replicas will not fit
                // either, so the loop can stop early.
                let of_all = matches!((&affinity, &slot), (Affinity::Free(but), Slot::Number(_)) if but.is_empty());
                let node = match (affinity, &slot) {
                    (Affinity::At(node, volume), _) => match self.obstacle_at_home(known, &node, used, &avoid) {
                        None => {
                            placer.count(&node);
                            Ok(node)
                        }
                        Some(obstacle) => Err(self.waits_for(known, &slot, &node, &volume, &obstacle)),
                    },
                    (Affinity::Nowhere(why), _) => Err(why.to_string()),
                    (Affinity::Free(_), Slot::Node(node)) => {
                        self.fits(known, node, used, &avoid).map_err(|why| why.to_string())
                    }
                    (Affinity::Free(but), Slot::Number(_)) => placer.place_but(&but).map_err(|why| why.to_string()),
                };
                match node {
                    Ok(node) => {
                        if let Some(target) = self.nodes.get(&node) {
                            used.entry(node.clone()).or_default().add_planned(&known.service, &known.row.id, target);
                        }
                        chosen.push((slot, attempt, node));
                    }
                    Err(no_fit) => {
                        why.get_or_insert(no_fit);
                        if of_all {
                            break;
                        }
                    }
                }
            }
        }
        self.report_no_fit(&name, why, wake);
        let placed = chosen.iter().map(|(slot, ..)| slot.clone()).collect();
        for (slot, attempt, node) in chosen {
            if standby && !self.supports_standby(&node) {
                self.release_predecessors(known, &slot, wake);
                continue;
            }
            let id = self.rng.id(self.now);
            self.pending.insert(
                id.clone(),
                Pending {
                    service: name.clone(),
                    service_id: known.row.id.clone(),
                    slot: slot.clone(),
                    node: node.clone(),
                    amount,
                    deadline: self.now + RESERVE_MS_MAX,
                },
            );
            let mut service = known.row.clone();
            service.history.omit_past();
            self.actions.push_back(Action::Reserve(node, Box::new(Reserve { id, slot, attempt, standby, service })));
        }
        placed
    }

    /// Returns the nodes to avoid because they recently failed to pull the service's image. The
    /// time for which a node is avoided doubles with each failure.
    fn without_image(&self, known: &Known, wake: &mut Wake) -> BTreeSet<NodeId> {
        let failed = |row: &&InstanceRow| row.no_image && row.image == known.service.spec.template.container.image;
        let mut nodes: BTreeMap<&NodeId, (Ms, u32)> = BTreeMap::new();
        for row in self.instances_of(&known.row.id).filter(failed) {
            let seen = self.ended_seen.get(&row.id).copied().unwrap_or(self.now);
            let entry = nodes.entry(&row.node).or_default();
            *entry = (entry.0.max(seen), entry.1 + 1);
        }
        let mut out = BTreeSet::new();
        for (node, (last, times)) in nodes {
            let until = last + NO_IMAGE_MS.saturating_mul(1 << times.min(NO_IMAGE_DOUBLINGS));
            if until > self.now {
                wake.at(until);
                out.insert(node.clone());
            }
        }
        out
    }

    /// Checks that a global service can run on the given node.
    fn fits(
        &self,
        known: &Known,
        node: &NodeId,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Result<NodeId, NoFit> {
        match self.obstacle(known, node, used, avoid) {
            None => Ok(node.clone()),
            Some(obstacle) => {
                let mut no_fit = NoFit::new(&known.row.spec.name);
                no_fit.total = 1;
                no_fit.count(obstacle);
                Err(no_fit)
            }
        }
    }

    /// Returns the reason, if any, why the service cannot run on a node.
    pub(super) fn obstacle(
        &self,
        known: &Known,
        node: &NodeId,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<Obstacle> {
        let Some(view) = self.nodes.get(node) else { return Some(Obstacle::Down) };
        let nothing = Used::default();
        let used = used.get(node).unwrap_or(&nothing);
        eligible(&known.service, view)
            .err()
            .or_else(|| check_resources(&known.service, &known.row.id, view, used).err())
            .or_else(|| avoid.contains(node).then_some(Obstacle::Refused))
    }

    fn report_no_fit(&mut self, name: &str, text: Option<String>, wake: &mut Wake) {
        let watch = self.watches.entry(name.to_owned()).or_default();
        if text.is_some() {
            // A node that refused an instance is not asked again for a while. Retry when the first
            // such pause ends, or after the normal retry delay if that is sooner.
            let again = watch.avoid.values().copied().min().unwrap_or(Ms::MAX);
            wake.at(again.min(self.now + NO_FIT_RETRY_MS));
        }
        if watch.no_fit == text {
            return;
        }
        watch.no_fit.clone_from(&text);
        if let Some(text) = text {
            self.note("no-fit", name, text);
        }
    }

    /// Handles a node's answer to a request to run the instance `id`.
    pub(super) fn reserve_answered(&mut self, id: &str, answer: Answer) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        match answer {
            // Keep the request pending until the instance appears in the replicated table.
            // Otherwise the replica would look missing and be scheduled twice.
            Answer::Accepted => pending.deadline = self.now + RESERVE_MS_MAX,
            Answer::Refused(reason) => {
                let pending = self.pending.remove(id).expect("the entry was found above");
                let until = self.now + AVOID_MS;
                let watch = self.watches.entry(pending.service.clone()).or_default();
                watch.avoid.insert(pending.node.clone(), until);
                let slot = pending.slot.task_name(&pending.service);
                self.note("refused", &pending.service, format!("{} refused {slot}: {reason}", pending.node));
                self.dirty.insert(pending.service);
            }
        }
    }

    /// Advances a rolling update by one step. Returns the replica slots for which the caller must
    /// place a new instance.
    fn advance(
        &mut self,
        known: &Known,
        rollout: Option<&RolloutRow>,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        wanted: &[Slot],
        pending: &BTreeSet<Slot>,
        wake: &mut Wake,
    ) -> Vec<Slot> {
        let now = self.now;
        let config = *rollout::config(&known.service, rollout);
        let since = |row: &&InstanceRow| self.works_since.get(&row.id).copied();
        let current: Vec<Option<Ms>> = slots.values().flat_map(|view| &view.current).map(since).collect();
        let settle_ms = rollout::settle_ms(&known.service, &config);
        let settled: BTreeSet<String> = slots
            .values()
            .flat_map(|view| &view.current)
            .filter(|row| self.stable_at(row, settle_ms).is_some_and(|at| now >= at))
            .map(|row| row.id.clone())
            .collect();
        let last = current.iter().flatten().max().copied();
        let monitored_at = last.map_or(0, |at| at.saturating_add(config.monitor_ms));
        let delay_at = last.map_or(0, |at| at.saturating_add(config.delay_ms));
        let changed_at = self.watches.get(&known.row.spec.name).map_or(now, |watch| watch.changed_at);
        let misses_nodes =
            self.placeable().any(|node| matches!(node.liveness, NodeLiveness::Suspect | NodeLiveness::Down));
        let delay_at = if misses_nodes { delay_at.max(changed_at + RETURN_MS) } else { delay_at };
        let hopeless = self.hopeless(known, slots, wanted, pending, wake);
        self.check_deadline(known, slots, wanted.iter().filter(|slot| !hopeless.contains(slot)), wake);
        let failures = self.failures(known, slots);
        let live = || slots.values().flat_map(|view| view.current.iter().chain(&view.outdated).chain(&view.leaving));
        let is_serving = |row: &InstanceRow| self.stable_at(row, settle_ms).is_some_and(|at| now >= at);
        let serving = live().filter(|row| is_serving(row)).map(|row| row.slot.clone()).collect();
        let progress = self.watches.get(&known.row.spec.name).and_then(|watch| watch.progress.as_ref());
        let unplaced = progress.map(|progress| progress.unplaced.clone()).unwrap_or_default();
        // Find the replicas whose new instance failed while the old one is still running. The
        // rollout must wait for their restart delay before it tries them again.
        let rests =
            |slot: &&Slot| !slots[*slot].outdated.is_empty() && self.again(known, &slots[*slot], wake).is_none();
        let resting: BTreeSet<Slot> = wanted.iter().filter(rests).cloned().collect();
        let step = rollout::step(&rollout::Facts {
            service: &known.service,
            rollout,
            slots,
            wanted,
            pending,
            settled: &settled,
            hopeless: &hopeless,
            failed: &failures.slots,
            cause: &failures.cause,
            serving: &serving,
            unplaced: &unplaced,
            resting: &resting,
            delay_over: now >= delay_at,
            monitored: current.iter().all(Option::is_some) && now >= monitored_at,
            can_roll_back: failures.kind.is_some() && known.row.rollback_target(None).is_ok(),
            rolled_back: known.row.rolled_back,
        });
        let unseen = rollout.is_none_or(|row| row.revision != known.service.revision);
        if unseen && step.state.is_some() {
            // The service's current revision has no rollout record yet. The node that updated the
            // service writes one too, and it may still be in transit. Wait for it before creating a
            // record here.
            //
            // If the rollout record is newer than our copy of the service, this node has missed a
            // service update. Wait longer in that case, because a network partition may be delaying
            // the update.
            let is_later = rollout.is_some_and(|row| row.generation > known.row.generation);
            let begins_at = changed_at + if is_later { ROLLOUT_AHEAD_MS } else { ROLLOUT_ROW_MS };
            if now < begins_at {
                wake.at(begins_at);
                return Vec::new();
            }
        }
        if progress.is_some() {
            let settled_at = live().filter_map(|row| self.stable_at(row, settle_ms));
            for at in settled_at.chain([monitored_at, delay_at]).filter(|at| *at > now) {
                wake.at(at);
            }
        }
        self.apply(known, rollout, step, failures.kind)
    }

    /// Returns the replica slots without an instance that a rolling update should skip, either
    /// because they must not be restarted or because no node can run them.
    fn hopeless(
        &self,
        known: &Known,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        wanted: &[Slot],
        pending: &BTreeSet<Slot>,
        wake: &mut Wake,
    ) -> BTreeSet<Slot> {
        let watch = self.watches.get(&known.row.spec.name);
        let nowhere = watch.is_some_and(|watch| watch.no_fit.is_some());
        let mut waits_in_vain = |slot: &Slot| {
            let Some(since) = watch.and_then(|watch| watch.missing_since.get(slot)).filter(|_| nowhere) else {
                return false;
            };
            let at = since + HOPELESS_MS;
            if at > self.now {
                wake.at(at);
            }
            at <= self.now
        };
        let is_hopeless = |slot: &&Slot| {
            let view = &slots[*slot];
            let empty = view.current.is_empty() && view.outdated.is_empty() && view.leaving.is_empty();
            if !empty || !view.stopping.is_empty() || pending.contains(*slot) {
                return false;
            }
            let ended = |last| matches!(after_end(&known.service.spec.restart_policy(), last), Next::Never);
            let done = self.done(known).is_some_and(|done| done.contains(*slot));
            done || view.ended.is_some_and(ended) || waits_in_vain(slot)
        };
        wanted.iter().filter(is_hopeless).cloned().collect()
    }

    fn apply(
        &mut self,
        known: &Known,
        rollout: Option<&RolloutRow>,
        step: rollout::Step,
        failure: Option<RolloutFailure>,
    ) -> Vec<Slot> {
        let name = known.row.spec.name.clone();
        if let Some((state, message)) = step.state {
            let mut service = known.row.clone();
            if step.roll_back
                && let Ok(target) = known.row.rollback_target(None)
            {
                service = known.row.restored(target, RevisionOutcome::Failed, self.now);
                self.sign(&mut service);
            }
            let revision = service.spec.clone().accept().map_or_else(|_| String::new(), |accepted| accepted.revision);
            // If the stored record belongs to an earlier rollout, ignore it, so that the new record
            // does not inherit its start time and generation.
            let rollout = rollout.filter(|row| step.roll_back || row.revision == revision);
            let done = rollout.filter(|row| row.revision == revision).map(|row| row.done.clone()).unwrap_or_default();
            let row = RolloutRow {
                v: 1,
                service_id: service.id.clone(),
                revision,
                generation: if step.roll_back || rollout.is_none() {
                    service.generation
                } else {
                    rollout.map_or(0, |row| row.generation)
                },
                state,
                message: message.clone(),
                failure: match state {
                    RolloutState::Updating | RolloutState::Completed => None,
                    RolloutState::RollbackCompleted => rollout.and_then(|row| row.failure),
                    RolloutState::Paused | RolloutState::RollbackStarted | RolloutState::RollbackPaused => failure,
                },
                started_ms: rollout.map_or(self.now, |row| row.started_ms),
                changed_ms: self.now,
                done,
                failed: BTreeSet::new(),
            };
            self.note("rollout", &name, format!("{state:?} {message}").trim_end().to_owned());
            self.rollouts.insert(name.clone(), row.clone());
            self.actions.push_back(Action::PutRollout(name.clone(), row));
            if step.roll_back {
                self.actions.push_back(Action::PutService(Box::new(service.clone())));
                self.service_changed(service);
            }
            self.dirty.insert(name);
            return Vec::new();
        }
        step.replace
    }
}

/// Returns the replica slots whose last instance has exited and must not be restarted. The caller
/// records them, so that they stay finished if their node leaves the mesh. Global services need no
/// such record, because each of their slots disappears with its node.
fn newly_done(
    known: &Known,
    slots: &BTreeMap<Slot, SlotView<'_>>,
    wanted: &[Slot],
    pending: &BTreeSet<Slot>,
) -> BTreeSet<Slot> {
    let restart = &known.service.spec.restart_policy();
    let ended = |slot: &&Slot| {
        let view = &slots[*slot];
        let empty = [&view.current, &view.outdated, &view.leaving, &view.stopping].into_iter().all(Vec::is_empty);
        let never = |last| after_end(restart, last) == Next::Never;
        empty && !pending.contains(*slot) && view.ended.is_some_and(never)
    };
    wanted.iter().filter(|slot| matches!(slot, Slot::Number(_))).filter(ended).cloned().collect()
}

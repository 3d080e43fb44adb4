//! Reconciles services: schedules missing instances onto nodes and advances rolling updates.
//!
//! Every node runs this code, and the nodes are ranked for each service. The first-ranked node,
//! called the steward, acts immediately. The others are fallbacks and wait in proportion to their
//! rank.

mod runs;
mod update;

use super::homes::Affinity;
use super::spread::Forecast;
use super::{
    AVOID_MS, Action, Cluster, Core, Known, LISTEN_FIRST_MS, PENDING_FAILOVER_MAX, PENDING_MAX, PENDING_RESERVED,
    Pending, RESERVE_MS_MAX, Steward, Usage,
};
use crate::condition::one_line;
use crate::health::{Next, after_end};
use crate::place::{
    Placer, Used, admit,
    filter::{NoFit, Obstacle},
};
use crate::reconcile::{NodeEffect, SlotView, slots};
use crate::rollout;
use crate::steward::{PATIENCE_MS, Rank};
use crate::trial::has_candidate;
use service::{
    Answer, InstanceRow, Ms, NodeId, NodeLiveness, Phase, Reserve, RolloutRow, RolloutState, Slot, UpdateOrder,
};
use std::collections::{BTreeMap, BTreeSet};

/// Delay before retrying to schedule instances when this node has too many outstanding requests to
/// other nodes.
const CROWDED_MS: u64 = 100;
/// Delay before retrying when no node can run an instance. A change to any node or to the service's
/// instances triggers an earlier retry.
const NO_FIT_RETRY_MS: u64 = 5_000;
/// Maximum length of the reason for a refusal, which may come from a worker.
const REASON_CHARS_MAX: usize = 200;

/// Base time for which placement avoids a node that failed to pull the image. It doubles with each
/// recorded failure.
const NO_IMAGE_MS: u64 = 5_000;
/// Maximum number of doublings of [`NO_IMAGE_MS`], which caps the backoff at 80 seconds.
const NO_IMAGE_DOUBLINGS: u32 = 4;

/// The earliest of several requested wake-up times.
#[derive(Debug, Default)]
pub(super) struct Wake(Option<Ms>);

impl Wake {
    pub(super) fn at(&mut self, at: Ms) {
        self.0 = Some(self.0.map_or(at, |before| before.min(at)));
    }
}

/// The state of one service at the start of a reconciliation.
struct Snapshot<'a> {
    known: &'a Known,
    /// This node's position in the service's failover order. The steward has rank 0.
    rank: Rank,
    /// The examined slots that should have an instance.
    wanted: Vec<Slot>,
    slots: BTreeMap<Slot, SlotView<'a>>,
    /// The slots for which this node has requested an instance that is not in the table yet.
    pending: BTreeSet<Slot>,
    rollout: Option<RolloutRow>,
    order: UpdateOrder,
    /// The revision that replaces lost instances while a rollout is paused or not yet promoted.
    fallback: Option<Known>,
}

impl Snapshot<'_> {
    /// Returns true if the slot's old instance must end before its successor starts.
    fn stops_first(&self, slot: &Slot) -> bool {
        let view = &self.slots[slot];
        let shares_data = !view.leaving.is_empty() && self.known.service.spec.stops_before_moving();
        shares_data || (self.order == UpdateOrder::StopFirst && !view.outdated.is_empty())
    }

    /// Returns true if the slot has no live instance and none is on its way.
    fn is_vacant(&self, slot: &Slot) -> bool {
        let view = &self.slots[slot];
        [&view.current, &view.outdated, &view.leaving, &view.stopping].into_iter().all(Vec::is_empty)
            && !self.pending.contains(slot)
    }

    /// Returns true if the restart policy forbids a successor to the slot's last instance.
    fn never_restarts(&self, slot: &Slot) -> bool {
        let policy = self.known.service.spec.restart_policy();
        self.slots[slot].ended.is_some_and(|last| after_end(&policy, last) == Next::Never)
    }

    /// Returns the slots that have finished for good. The caller records them, so that they stay
    /// finished if their node leaves the mesh. A slot of a global service disappears with its node.
    fn finished_slots(&self) -> BTreeSet<Slot> {
        let numbered = self.wanted.iter().filter(|slot| matches!(slot, Slot::Number(_)));
        numbered.filter(|slot| self.is_vacant(slot) && self.never_restarts(slot)).cloned().collect()
    }
}

/// The slots that need a new instance.
#[derive(Default)]
struct Missing {
    /// The number of previous failures of each slot.
    attempts: BTreeMap<Slot, u32>,
    /// The slots that get an instance of [`Snapshot::fallback`].
    falling_back: BTreeSet<Slot>,
}

impl Known {
    /// Returns true if the service's replicas depend only on the nodes on which they run: it has a
    /// fixed number of them, and no volume, schedule or class for partitions.
    pub(super) fn is_anywhere(&self) -> bool {
        let spec = &self.service.spec;
        matches!(spec.mode, service::Mode::Replicated { .. })
            && spec.schedule.is_none()
            && spec.partition.is_default()
            && spec.template.container.mounts.is_empty()
    }
}

impl Cluster {
    /// Returns the local time at which this node learned that an instance has ended.
    pub(super) fn ended_at(&self, row: &InstanceRow) -> Ms {
        self.ended_seen.get(&row.id).copied().unwrap_or(self.now)
    }

    fn missing_slots(&self, snapshot: &Snapshot<'_>, wake: &mut Wake) -> Missing {
        let mut missing = Missing::default();
        for slot in snapshot.wanted.iter().filter(|slot| !self.is_done(snapshot.known, slot)) {
            let view = &snapshot.slots[slot];
            let attempt = if let Some(trial) = snapshot.known.row.open_trial() {
                // The rollout places the candidates.
                missing.falling_back.insert(slot.clone());
                let fallback = snapshot.fallback.as_ref().filter(|old| self.may_fall_back(snapshot.known, old, slot));
                fallback.filter(|_| !snapshot.pending.contains(slot)).and_then(|fallback| {
                    self.next_attempt(fallback, &self.lacks_old_instance(fallback, trial, slot, view)?, wake)
                })
            } else if let Some(fallback) = &snapshot.fallback
                && let Some(last) = self.lost_fallback(snapshot.known, fallback, slot, view)
            {
                missing.falling_back.insert(slot.clone());
                let old = SlotView { ended: Some(last).filter(|row| row.phase.ended()), ..SlotView::default() };
                let is_free = view.stopping.is_empty() && !snapshot.pending.contains(slot);
                self.next_attempt(fallback, &old, wake).filter(|_| is_free)
            } else {
                self.needed_attempt(snapshot, slot, wake)
            };
            missing.attempts.extend(attempt.map(|attempt| (slot.clone(), attempt)));
        }
        missing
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
            (Affinity::Free(mut but), Slot::Number(_) | Slot::Run(_)) => {
                but.extend(drained.map(|node| (node.clone(), Obstacle::Draining)));
                let placer = Placer::new(&known.service, &known.row.id, self.nodes(), used, &avoid);
                (placer.open(&but) == 0).then(|| placer.why(&but).to_string())
            }
            (Affinity::At(..) | Affinity::Nowhere(_), _) => self.barred(known, slot, used, &avoid),
        }
    }

    /// Returns the replica slots that have exited and must not be restarted, as stored in the
    /// service's rollout record.
    pub(super) fn done(&self, known: &Known) -> Option<&BTreeSet<Slot>> {
        let row = self.rollouts.get(&known.row.spec.name)?;
        (row.service_id == known.row.id && row.revision == known.service.revision).then_some(&row.done)
    }

    pub(super) fn is_done(&self, known: &Known, slot: &Slot) -> bool {
        self.done(known).is_some_and(|done| done.contains(slot))
    }

    /// Schedules a wake-up for the time at which the instances of a down or unknown node are lost.
    fn wake_for_lost(&self, known: &Known, wake: &mut Wake) {
        let unknown_at = self.begun + LISTEN_FIRST_MS;
        if unknown_at > self.now && self.instances_of(&known.row.id).any(|row| !self.nodes.contains_key(&row.node)) {
            wake.at(unknown_at);
        }
        let nodes: Vec<_> = match known.is_anywhere() {
            true => self.instances_of(&known.row.id).filter_map(|row| self.nodes.get(&row.node)).collect(),
            false => self.nodes.values().collect(),
        };
        for node in nodes.into_iter().filter(|node| node.liveness == NodeLiveness::Down) {
            let at = node.silent_since_ms.saturating_add(known.service.spec.replace_after_ms());
            if at > self.now {
                wake.at(at);
            }
        }
    }

    /// Checks whether a replica slot needs a new instance now. If so, returns the slot's number of
    /// previous failures, and otherwise `None`.
    fn needed_attempt(&self, snapshot: &Snapshot<'_>, slot: &Slot, wake: &mut Wake) -> Option<u32> {
        let Snapshot { known, order, .. } = *snapshot;
        let view = &snapshot.slots[slot];
        if !view.current.is_empty() || !view.outdated.is_empty() || snapshot.pending.contains(slot) {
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
        self.next_attempt(known, view, wake)
    }

    /// Checks whether the restart policy allows a new instance of this replica now. If so, returns
    /// the number of previous failures. Returns `None` during the restart delay, or if the replica
    /// must not be restarted.
    fn next_attempt(&self, known: &Known, view: &SlotView<'_>, wake: &mut Wake) -> Option<u32> {
        let Some(last) = view.ended else { return Some(0) };
        match after_end(&known.service.spec.restart_policy(), last) {
            Next::Never => None,
            Next::After { wait_ms, attempt } => {
                // If the last instance was lost because its node went down, the application did not
                // crash, so reset the restart backoff.
                let first = (wait_ms.min(known.service.spec.template.restart.delay_ms), 0);
                let (wait_ms, attempt) = if view.lost_last { first } else { (wait_ms, attempt) };
                let seen = self.ended_at(last);
                if seen.saturating_add(wait_ms) <= self.now {
                    return Some(attempt);
                }
                wake.at(seen.saturating_add(wait_ms));
                None
            }
        }
    }

    /// Returns the slots that fit, each with its node, and the reason for the first that does not.
    fn choose(
        &self,
        known: &Known,
        due: Vec<(Slot, u32)>,
        mut placer: Placer<'_>,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> (Vec<(Slot, u32, NodeId)>, Option<String>) {
        let mut chosen: Vec<(Slot, u32, NodeId)> = Vec::new();
        let mut why = None;
        let targets = self.handover_targets(known);
        for (slot, attempt) in due {
            if let Some(target) = targets.get(&slot) {
                match self.fits(known, target, used, avoid) {
                    Ok(node) => {
                        placer.count(&node);
                        chosen.push((slot, attempt, node));
                    }
                    Err(no_fit) => drop(why.get_or_insert_with(|| no_fit.to_string())),
                }
                continue;
            }
            let affinity = self.affinity(known, &slot);
            // If a replica that no volume or slot ties to particular nodes fits nowhere, the
            // remaining replicas will not fit either, so the loop can stop early.
            let is_unrestricted =
                matches!((&affinity, &slot), (Affinity::Free(but), Slot::Number(_) | Slot::Run(_)) if but.is_empty());
            let node = match (affinity, &slot) {
                (Affinity::At(node, volume), _) => {
                    let mut at_home: BTreeMap<_, _> =
                        used.get(&node).map(|used| (node.clone(), used.clone())).into_iter().collect();
                    for (.., earlier) in chosen.iter().filter(|(.., earlier)| *earlier == node) {
                        self.plan_instance(known, earlier, &mut at_home);
                    }
                    match self.obstacle_at_home(known, &slot, &node, &at_home, avoid) {
                        None => {
                            placer.count(&node);
                            Ok(node)
                        }
                        Some(obstacle) => Err(self.waits_for(known, &slot, &node, &volume, &obstacle)),
                    }
                }
                (Affinity::Nowhere(why), _) => Err(why.to_string()),
                (Affinity::Free(_), Slot::Node(node)) => {
                    self.fits(known, node, used, avoid).map_err(|why| why.to_string())
                }
                (Affinity::Free(but), Slot::Number(_) | Slot::Run(_)) => {
                    placer.place_but(&but).map_err(|why| why.to_string())
                }
            };
            match node {
                Ok(node) => chosen.push((slot, attempt, node)),
                Err(no_fit) => {
                    why.get_or_insert(no_fit);
                    if is_unrestricted {
                        break;
                    }
                }
            }
        }
        (chosen, why)
    }

    /// Returns the nodes to avoid because they recently failed to pull the service's image. The
    /// time for which a node is avoided doubles with each failure.
    fn without_image(&self, known: &Known, wake: &mut Wake) -> BTreeSet<NodeId> {
        let failed = |row: &&InstanceRow| row.no_image && row.image == known.service.spec.template.container.image;
        let mut nodes: BTreeMap<&NodeId, (Ms, u32)> = BTreeMap::new();
        for row in self.instances_of(&known.row.id).filter(failed) {
            let seen = self.ended_at(row);
            let entry = nodes.entry(&row.node).or_default();
            *entry = (entry.0.max(seen), entry.1 + 1);
        }
        let mut out = BTreeSet::new();
        for (node, (last, times)) in nodes {
            let until = last + text::backoff::doubled(NO_IMAGE_MS, times, NO_IMAGE_MS << NO_IMAGE_DOUBLINGS);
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
        admit(&known.service, &known.row.id, view, used)
            .err()
            .or_else(|| avoid.contains(node).then_some(Obstacle::Refused))
    }
}

impl Usage {
    /// Returns the reason why no node can take the instance that a rollout needs for `slot`.
    pub(super) fn no_fit_for_successor(&self, cluster: &Cluster, known: &Known, slot: &Slot) -> Option<String> {
        let used = match rollout::order(&known.service, cluster.current_rollout(known)) {
            UpdateOrder::StopFirst => &self.used_after(cluster, known, slot),
            UpdateOrder::StartFirst => &self.used,
        };
        cluster.no_fit_for(known, slot, used, None)
    }

    /// Drops the slots that must wait because this node has too many unanswered requests. A project
    /// gets another request only while it has fewer than remain unreserved.
    fn limit_requests(&self, cluster: &Cluster, known: &Known, due: &mut Vec<(Slot, u32)>) {
        if 2 * (self.pending.len() + due.len()) <= PENDING_MAX - PENDING_RESERVED {
            return;
        }
        let is_lost =
            |row: &&InstanceRow| !row.phase.ended() && cluster.standing_of(&known.service, row) == NodeEffect::Lost;
        let lost: BTreeSet<&Slot> = cluster.instances_of(&known.row.id).filter(is_lost).map(|row| &row.slot).collect();
        let mut requests = self.pending.len();
        let project = known.service.spec.project();
        let mut own = self.pending.values().filter(|pending| pending.project.as_deref() == project).count();
        due.retain(|(slot, _)| {
            let limit = if lost.contains(slot) { PENDING_FAILOVER_MAX } else { PENDING_MAX };
            let is_allowed = requests + project.map_or(0, |_| own + PENDING_RESERVED) < limit;
            if is_allowed {
                requests += 1;
                own += 1;
            }
            is_allowed
        });
    }
}

impl Steward {
    fn track_missing(&mut self, cluster: &Cluster, name: &str, missing: &BTreeMap<Slot, u32>) {
        let now = cluster.now;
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
        cluster: &Cluster,
        name: &str,
        missing: &BTreeMap<Slot, u32>,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        rank: Rank,
        wake: &mut Wake,
    ) -> Vec<(Slot, u32)> {
        let now = cluster.now;
        let mut due = Vec::new();
        for (slot, attempt) in missing {
            let since = self.watches.get(name).and_then(|watch| watch.missing_since.get(slot)).copied().unwrap_or(now);
            let turn_at = rank.turn_at(since, PATIENCE_MS);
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
}

impl Core {
    /// Reconciles one service: schedules its missing instances and advances its rollout. If another
    /// node is the service's coordinator (steward), this node acts only after a delay, as a
    /// fallback.
    pub(super) fn steward(&mut self, known: &Known, forecast: &mut Option<Forecast>) {
        let name = &known.row.spec.name;
        if self.retired || self.cluster.unreadable.contains(name) || self.startup.waits_for_table(&self.cluster, known)
        {
            return;
        }
        if self.side.must_not_update(known) {
            // The deadline of an update begins again when the majority is back.
            self.steward.watches.entry(name.clone()).or_default().progress = None;
        }
        if self.side.must_not_start(known) {
            return;
        }
        if let Some(schedule) = &known.service.spec.schedule {
            return self.steward_runs(known, schedule, forecast);
        }
        let rows: Vec<_> = self.instances_of(&known.row.id).cloned().collect();
        let Some(snapshot) = self.snapshot(known, &rows) else { return };
        let mut wake = Wake::default();
        self.wake_for_lost(known, &mut wake);
        self.track_progress(known, &snapshot.slots);

        let mut missing = self.missing_slots(&snapshot, &mut wake);
        let conflict_until = self.settle_conflict(known, snapshot.rank);
        conflict_until.into_iter().for_each(|at| wake.at(at));
        let replacements = if known.service.spec.mode.is_job() {
            self.hold_back_tasks(known, &snapshot.slots, &snapshot.pending, &mut missing.attempts, &mut wake);
            self.record_results(known, snapshot.rank, &mut wake);
            Vec::new()
        } else if self.side.must_not_update(known) {
            Vec::new()
        } else {
            self.drive_rollout(&snapshot, conflict_until, &mut wake)
        };
        self.steward.track_missing(&self.cluster, name, &missing.attempts);

        let rank = self.rank_after_waker(known, snapshot.rank);
        let mut due = self.steward.due(&self.cluster, name, &missing.attempts, &snapshot.slots, rank, &mut wake);
        if let Some(fallback) = &snapshot.fallback {
            let old = due.extract_if(.., |(slot, _)| missing.falling_back.contains(slot)).collect();
            self.place(fallback, old, None, forecast, &mut wake);
        }
        for slot in &replacements {
            let attempt = self.next_attempt(known, &snapshot.slots[slot], &mut wake);
            due.push((slot.clone(), attempt.unwrap_or_default()));
        }
        let placed = self.place_current(&snapshot, due, forecast, &mut wake);
        self.steward.track_unplaced(
            &self.cluster,
            known,
            replacements.into_iter().filter(|slot| !placed.contains(slot)),
            &mut wake,
        );
        self.steward.wakes.set(name, wake.0);
    }

    /// Classifies a service's instances. Returns `None` if this node may not schedule.
    fn snapshot<'a>(&self, known: &'a Known, rows: &'a [InstanceRow]) -> Option<Snapshot<'a>> {
        let rank = self.rank_for(&known.row.id)?;
        let wanted = self.open_slots(known);
        let slots = slots(
            &known.row,
            &known.service,
            &wanted,
            rows.iter(),
            |row| self.standing_of(&known.service, row),
            |row| self.ended_at(row),
        );
        let pending = self.usage.pending.values().filter(|pending| pending.service_id == known.row.id);
        let rollout = self.rollouts.get(&known.row.spec.name).filter(|row| row.service_id == known.row.id);
        Some(Snapshot {
            known,
            rank,
            wanted,
            slots,
            pending: pending.map(|pending| pending.slot.clone()).collect(),
            rollout: rollout.cloned(),
            order: rollout::order(&known.service, rollout),
            fallback: self.fallback(known),
        })
    }

    /// Places instances of the current revision. Returns the slots for which a node was found.
    fn place_current(
        &mut self,
        snapshot: &Snapshot<'_>,
        due: Vec<(Slot, u32)>,
        forecast: &mut Option<Forecast>,
        wake: &mut Wake,
    ) -> BTreeSet<Slot> {
        let (successors, others): (Vec<_>, Vec<_>) = due.into_iter().partition(|(slot, _)| snapshot.stops_first(slot));
        let mut placed = BTreeSet::new();
        for (slot, attempt) in successors.into_iter().take(PENDING_MAX) {
            // A successor may use the resources that its predecessor will release.
            let used_after = self.usage.used_after(&self.cluster, snapshot.known, &slot);
            placed.extend(self.place(snapshot.known, vec![(slot, attempt)], Some(used_after), forecast, wake));
        }
        placed.extend(self.place(snapshot.known, others, None, forecast, wake));
        placed
    }

    /// Returns the reason why a replica of the service cannot be scheduled, or `None` if all can
    /// be. The result is computed locally, so it is available on any node.
    #[must_use]
    pub fn no_fit(&self, name: &str) -> Option<String> {
        let known = self.services.get(name)?;
        let mut wanted = self.open_slots(known);
        wanted.retain(|slot| !self.is_done(known, slot));
        let used = &self.usage.used;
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

        // Check first for a replica that cannot start because of where its volumes are, for example
        // on a node that is down. Report such a replica whatever its restart policy is.
        let mut empty = wanted.iter().filter(|slot| !has_one(slot));
        if let Some(why) = empty.find_map(|slot| self.barred(known, slot, used, &avoid)) {
            return Some(why);
        }
        if let Some(missing) = wanted.iter().find(|slot| !has_one(slot) && !waits(slot)) {
            let cause = self.quota_wait(known).or_else(|| self.no_fit_for(known, missing, used, None));
            return cause.or_else(|| self.held_back(known, missing));
        }
        // An update keeps each old instance until a node has taken the new one, so also check the
        // replicas that still have their old instance.
        self.current_rollout(known).filter(|row| row.state.is_running() || row.state.is_paused())?;
        if self.instances_of(&known.row.id).any(|row| row.succession.is_some() && !row.phase.ended()) {
            // A successor holds resources a second time, but only briefly.
            return None;
        }
        let outdated = |slot: &Slot| {
            let current = |row: &InstanceRow| row.slot == *slot && row.revision == known.service.revision;
            !self.instances_of(&known.row.id).any(|row| current(row) && !row.phase.ended())
        };
        let outdated =
            |slot: &Slot| outdated(slot) && (known.row.open_trial().is_none() || has_candidate(&known.service, slot));
        let slot = wanted.iter().find(|slot| outdated(slot) && !waits(slot))?;
        self.quota_wait(known).or_else(|| self.usage.no_fit_for_successor(&self.cluster, known, slot))
    }

    /// Records in the service's rollout record that the replica slots in `ended` have finished and
    /// must not be restarted.
    ///
    /// The instance records also show this, but they are deleted when their node leaves the mesh.
    /// Without this separate record, a finished task would then run again.
    fn remember_done(&mut self, known: &Known, ended: BTreeSet<Slot>) {
        let name = &known.row.spec.name;
        let mut row = match self.cluster.rollouts.get(name).filter(|row| row.service_id == known.row.id) {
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
                runs: None,
            },
        };
        if ended.is_subset(&row.done) {
            return;
        }
        row.done.extend(ended);
        self.cluster.rollouts.insert(name.clone(), row.clone());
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
        let wanted = self.examined_slots(known);
        finished.retain(|slot| wanted.contains(slot));
        finished
    }

    /// Chooses a node for each replica slot in `due`, and asks that node to run an instance.
    /// Returns the slots for which a node was found.
    ///
    /// With `used_after`, the instance waits until its predecessors have ended. The
    /// value holds the reservations without those predecessors.
    fn place(
        &mut self,
        known: &Known,
        mut due: Vec<(Slot, u32)>,
        used_after: Option<BTreeMap<NodeId, Used>>,
        forecast: &mut Option<Forecast>,
        wake: &mut Wake,
    ) -> Vec<Slot> {
        let allowed = if due.is_empty() { 0 } else { self.instances_within_quota(&known.service.spec, true) };
        if due.len() > allowed {
            due.truncate(allowed);
            wake.at(self.now + NO_FIT_RETRY_MS);
        }
        let wanted_count = due.len();
        self.usage.limit_requests(&self.cluster, known, &mut due);
        // An answer triggers an evaluation only of its own service, so the rest needs a timer.
        let rest_at = (due.len() < wanted_count).then_some(self.now + CROWDED_MS);
        if due.is_empty() {
            rest_at.into_iter().for_each(|at| wake.at(at));
            return Vec::new();
        }
        let is_successor = used_after.is_some();
        // For a successor, `used_after` already leaves out the instances that are replaced.
        let outgoing = if is_successor { Vec::new() } else { self.usage.outgoing(&self.cluster, known, &due) };
        let used = used_after.as_ref().unwrap_or(&self.usage.used);
        let shared = self.used_with_grants(known, used);
        let used = shared.as_ref().unwrap_or(used);
        let name = &known.row.spec.name;
        let avoid: BTreeSet<NodeId> =
            self.steward.watches.get(name).map(|watch| watch.avoid.keys().cloned().collect()).unwrap_or_default();
        let placer = Placer::new(&known.service, &known.row.id, self.nodes(), used, &avoid)
            .replacing(outgoing.into_iter())
            .without(&self.without_image(known, wake) | &self.without_source(known))
            .near(self.waker(known).cloned())
            .after_failures(&self.repeated_failures(known))
            .expecting(self.expected_before(known, forecast));
        let (mut chosen, why) = self.choose(known, due.clone(), placer, used, &avoid);
        let preemption = if chosen.is_empty() { self.preemption(known, &due, is_successor, used, wake) } else { None };
        let preempt = preemption.is_some();
        chosen.extend(preemption);
        // If no slot fits, an early retry would only examine the same slots again.
        rest_at.filter(|_| !chosen.is_empty()).into_iter().for_each(|at| wake.at(at));
        let placed: Vec<Slot> = chosen.iter().map(|(slot, ..)| slot.clone()).collect();
        self.sharing.track_claim(&self.cluster, known, &placed, why.is_some());
        self.report_no_fit(name, why.filter(|_| !preempt), wake);
        for (slot, attempt, node) in chosen {
            let id = self.steward.rng.id(self.now);
            let pending = Pending {
                service: name.clone(),
                project: known.service.spec.project().map(str::to_owned),
                service_id: known.row.id.clone(),
                slot: slot.clone(),
                node: node.clone(),
                amount: known.service.spec.template.container.resources.reservations,
                deadline: self.now + RESERVE_MS_MAX,
            };
            self.usage.add_pending(&self.cluster, id.clone(), pending, &known.service);
            let mut service = known.row.clone();
            service.history.omit_past();
            let mut reserve = Box::new(Reserve { id, slot, attempt, is_successor, preempt, service });
            self.assign(&node, known, &mut reserve);
            self.actions.push_back(Action::Reserve(node, reserve));
        }
        placed
    }

    fn report_no_fit(&mut self, name: &str, text: Option<String>, wake: &mut Wake) {
        let watch = self.steward.watches.entry(name.to_owned()).or_default();
        if text.is_some() {
            // A node that refused an instance is not asked again for a while. Retry when the first
            // such pause ends, or after the normal retry delay if that is sooner.
            let retry_at = watch.avoid.values().copied().min().unwrap_or(Ms::MAX);
            wake.at(retry_at.min(self.cluster.now + NO_FIT_RETRY_MS));
        }
        if watch.no_fit == text {
            return;
        }
        watch.no_fit.clone_from(&text);
        if let Some(text) = text {
            self.note("no-fit", name, text);
        }
    }

    /// Returns the reason why this node has not placed a replica that fits on a node.
    pub(super) fn placement_wait(&self, known: &Known) -> Option<String> {
        let own_wait = match self.repair.paused_until {
            _ if !self.ready() => Some("has yet to read its table or to list its containers"),
            Some(_) => Some("is repairing its table"),
            None => (!self.settled()).then_some("has just started, and waits for the other members"),
        };
        if let Some(wait) = own_wait {
            return Some(format!("{} {wait}", self.name_of(&self.me)));
        }
        // A refusal counts until the next request has had its time.
        let refusal = self.steward.watches.get(&known.row.spec.name)?.refusal.as_ref();
        let refusal = refusal.filter(|(at, _)| self.now <= at + AVOID_MS + RESERVE_MS_MAX);
        refusal.map(|(_, text)| text.clone()).or_else(|| {
            let pending = self.usage.pending.values().find(|pending| pending.service_id == known.row.id)?;
            Some(format!("{} has yet to take it", self.name_of(&pending.node)))
        })
    }

    /// Handles a node's answer to a request to run the instance `id`.
    pub(super) fn reserve_answered(&mut self, id: &str, answer: Answer) {
        let Some(pending) = self.usage.pending.get_mut(id) else { return };
        match answer {
            // Keep the request pending until the instance appears in the replicated table.
            // Otherwise the replica would look missing and be scheduled twice.
            Answer::Accepted => pending.deadline = self.cluster.now + RESERVE_MS_MAX,
            Answer::Refused(reason) => {
                let pending = self.usage.remove_pending(&self.cluster, id).expect("the entry was found above");
                let refusal =
                    format!("{} refused it: {}", self.name_of(&pending.node), one_line(&reason, REASON_CHARS_MAX));
                if let Some(watch) = self.steward.watches.get_mut(&pending.service) {
                    watch.avoid.insert(pending.node.clone(), self.cluster.now + AVOID_MS);
                    watch.refusal = Some((self.cluster.now, refusal));
                }
                let slot = pending.slot.task_name(&pending.service);
                self.note("refused", &pending.service, format!("{} refused {slot}: {reason}", pending.node));
                self.steward.dirty.insert(pending.service);
            }
        }
    }
}

//! Detects a rollout that makes no progress, and names the cause of a failed one.
//!
//! Each node measures the deadline with its own clock, from the last progress that it saw.

use super::causes::reason;
use super::homes::Affinity;
use super::stewardship::Wake;
use super::{Cluster, Core, Known, Steward};
use crate::condition::LAST_LOG;
use crate::reconcile::{NodeEffect, SlotView};
use crate::rollout;
use crate::volume_wait::VolumeCause;
use service::{FailureKind, InstanceRow, Ms, Phase, RolloutFailure, RolloutState, Slot, Succession};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use text::quantity::show_duration;

/// Delay before a rollout tries another replica after one that no node can run.
const NEXT_SLOT_MS: Ms = 100;
/// Time after which a rollout fails at a replica whose data is missing. The record that
/// `--force-new-volume` writes before its update reaches the other nodes in this time.
const MISSING_DATA_MS: Ms = 5_000;
/// Maximum length of a cause in a rollout's message, which quotes text from other nodes.
const CAUSE_CHARS_MAX: usize = 1_000;

/// The progress of a running rollout, as this node has seen it.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The service generation that started the rollout.
    generation: u64,
    /// The highest number of finished steps. Each replica has two: its old instance ends, and its
    /// new one becomes ready.
    steps: usize,
    /// The time from which the deadline counts.
    since: Ms,
    /// Replicas that missed the deadline and are still not ready.
    overdue: BTreeSet<Slot>,
    /// Replicas for whose new instance no node was found, with the time of the last attempt.
    pub(super) unplaced: BTreeMap<Slot, Ms>,
    /// The time from which the rollout has awaited its promotion.
    pub(super) awaiting_since: Option<Ms>,
    /// True if the rollout [waited for a place](Core::waits_for_place) at the last reconciliation.
    lacked_place: bool,
}

/// The replicas that failed during a rollout.
#[derive(Debug, Default)]
pub(super) struct Failures {
    pub(super) slots: BTreeSet<Slot>,
    /// The kind of the first failure.
    pub(super) kind: Option<RolloutFailure>,
    /// A description of the first failure.
    pub(super) cause: String,
}

impl Steward {
    /// Records the replicas for whose new instance a rollout has just found no node.
    pub(super) fn track_unplaced(
        &mut self,
        cluster: &Cluster,
        known: &Known,
        slots: impl Iterator<Item = Slot>,
        wake: &mut Wake,
    ) {
        let watch = self.watches.get_mut(&known.row.spec.name);
        let Some(progress) = watch.and_then(|watch| watch.progress.as_mut()) else { return };
        for slot in slots {
            if progress.unplaced.insert(slot, cluster.now).is_none() {
                wake.at(cluster.now + NEXT_SLOT_MS);
            }
            let fails_at = progress.since.saturating_add(MISSING_DATA_MS);
            if fails_at > cluster.now {
                wake.at(fails_at);
            }
        }
    }

    /// Marks the replicas that the rollout waits for as overdue, if its deadline has passed.
    pub(super) fn check_deadline<'a>(
        &mut self,
        cluster: &Cluster,
        known: &Known,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        expected: impl Iterator<Item = &'a Slot>,
        wake: &mut Wake,
    ) {
        let spec = &known.service.spec;
        let Some(deadline_ms) = spec.update_deadline() else { return };
        let Some(progress) = self.watches.get_mut(&spec.name).and_then(|watch| watch.progress.as_mut()) else {
            return;
        };
        let is_stopping = slots.values().any(|view| !view.stopping.is_empty());
        let grace_ms = known.row.specs().filter_map(|spec| spec.template.container.stop_grace_ms).max();
        let grace_ms = grace_ms.filter(|_| is_stopping).unwrap_or_default();
        let due_at = progress.since.saturating_add(deadline_ms).saturating_add(grace_ms);
        if due_at > cluster.now {
            return wake.at(due_at);
        }
        for slot in expected {
            let view = &slots[slot];
            let was_tried = progress.unplaced.contains_key(slot)
                || view.ended.is_some_and(|row| row.generation >= progress.generation);
            let is_queued = view.current.is_empty() && !view.outdated.is_empty() && !was_tried;
            if !is_queued
                && !view.is_updated()
                && !view.is_moving(&known.service)
                && progress.overdue.insert(slot.clone())
            {
                progress.since = cluster.now;
                wake.at(cluster.now.saturating_add(deadline_ms));
            }
        }
    }
}

impl Core {
    /// Returns true if the service has no instance, and no node can or will take one.
    pub(super) fn waits_for_place(&self, known: &Known) -> bool {
        let is_live =
            |row: &InstanceRow| !row.phase.ended() && self.standing_of(&known.service, row) != NodeEffect::Lost;
        let name = &known.row.spec.name;
        let was_refused = self.steward.watches.get(name).is_some_and(|watch| watch.no_fit.is_some());
        !self.instances_of(&known.row.id).any(is_live) && (was_refused || self.no_fit(name).is_some())
    }

    /// Restarts the deadline if the service's rollout has made progress.
    pub(super) fn track_progress(&mut self, known: &Known, slots: &BTreeMap<Slot, SlotView<'_>>) {
        let now = self.now;
        let rollout = self.current_rollout(known).filter(|rollout| rollout.state.is_running());
        let config = rollout::config(&known.service, rollout);
        let generation = rollout.map(|rollout| rollout.generation);
        let is_awaiting = rollout.is_some_and(|rollout| rollout.state == RolloutState::AwaitingPromotion);
        let lacks_place = rollout.is_some() && known.row.open_trial().is_none() && self.waits_for_place(known);
        let watch = self.steward.watches.entry(known.row.spec.name.clone()).or_default();
        watch.progress.take_if(|progress| Some(progress.generation) != generation);
        let Some(generation) = generation else { return };
        let progress = watch.progress.get_or_insert_with(|| Progress { generation, since: now, ..Progress::default() });
        let ready = slots.values().filter(|view| view.is_updated()).count();
        let vacated = slots.values().filter(|view| view.outdated.is_empty() && view.stopping.is_empty()).count();
        let steps = ready + vacated;
        // The waits for a promotion and for a first place do not count towards the deadline.
        if is_awaiting || progress.awaiting_since.is_some() || lacks_place || progress.lacked_place {
            progress.since = now;
            progress.steps = steps;
        }
        progress.lacked_place = lacks_place;
        progress.awaiting_since = is_awaiting.then(|| progress.awaiting_since.unwrap_or(now));
        if steps > progress.steps {
            progress.since = now.saturating_add(if ready == 0 { 0 } else { config.delay_ms });
        }
        // Scaling down lowers the number of steps that are left.
        progress.steps = if watch.changed_at == now { steps } else { steps.max(progress.steps) };
        progress.overdue.retain(|slot| slots.get(slot).is_some_and(|view| !view.is_updated()));
        progress.unplaced.retain(|slot, _| slots.get(slot).is_some_and(|view| view.current.is_empty()));
    }

    /// Returns the replicas whose new instance failed or missed the deadline of a running rollout.
    pub(super) fn failures(&self, known: &Known, slots: &BTreeMap<Slot, SlotView<'_>>) -> Failures {
        let name = &known.row.spec.name;
        let Some(progress) = self.steward.watches.get(name).and_then(|watch| watch.progress.as_ref()) else {
            return Failures::default();
        };
        let failed: Vec<&InstanceRow> = self
            .instances_of(&known.row.id)
            .filter(|row| row.phase == Phase::Failed && row.revision == known.service.revision)
            .filter(|row| row.generation >= progress.generation && !row.has_vanished())
            .filter(|row| {
                row.failure != Some(FailureKind::MissingSource) || self.lacks_source_everywhere(known, &row.slot)
            })
            .collect();
        // Waiting for the deadline cannot help if no node may ever take the additional instance.
        let has_deadline = known.service.spec.update_deadline().is_some();
        let rollout = self.current_rollout(known).filter(|_| has_deadline && !progress.unplaced.is_empty());
        let no_place = rollout.and_then(|rollout| self.lacks_spare_place(&known.row, &known.service, rollout.state));
        // The new instance would also fail if its node had not noticed the loss yet.
        let missing_data = |slot: &Slot| match self.affinity(known, slot) {
            Affinity::Nowhere(wait) if matches!(wait.cause, VolumeCause::DataMissing { .. }) => Some(wait.to_string()),
            _ => None,
        };
        let is_due = self.now >= progress.since.saturating_add(MISSING_DATA_MS);
        let cause_of = |slot: &Slot| no_place.clone().or_else(|| is_due.then(|| missing_data(slot)).flatten());
        let unplaced: BTreeMap<&Slot, String> =
            progress.unplaced.keys().filter_map(|slot| Some((slot, cause_of(slot)?))).collect();
        let (kind, cause) = if let Some(row) = failed.first() {
            let cause = format!("{} failed on {}: {}", row.slot.task_name(name), self.name_of(&row.node), reason(row));
            let log = row.last_log.as_ref().map_or_else(String::new, |line| format!("{LAST_LOG}{line}"));
            (RolloutFailure::InstanceFailed, cause + &log)
        } else if let Some(cause) = unplaced.values().next() {
            (RolloutFailure::NoFit, cause.clone())
        } else if let Some(slot) = progress.overdue.first() {
            let deadline =
                show_duration(Duration::from_millis(known.service.spec.update_deadline().unwrap_or_default()));
            let (kind, cause) = self.delay_cause(known, slot, &slots[slot]);
            (kind, format!("{} was not ready within {deadline}: {cause}", slot.task_name(name)))
        } else {
            return Failures::default();
        };
        Failures {
            slots: failed
                .iter()
                .map(|row| &row.slot)
                .chain(&progress.overdue)
                .chain(unplaced.into_keys())
                .cloned()
                .collect(),
            kind: Some(kind),
            cause: cause.chars().take(CAUSE_CHARS_MAX).collect(),
        }
    }

    fn delay_cause(&self, known: &Known, slot: &Slot, view: &SlotView<'_>) -> (RolloutFailure, String) {
        let Some(row) = view.current.first() else {
            return match (self.usage.no_fit_for_successor(&self.cluster, known, slot), view.ended) {
                (Some(cause), _) => (RolloutFailure::NoFit, cause),
                (None, Some(last)) => (RolloutFailure::InstanceFailed, reason(last)),
                (None, None) => (RolloutFailure::NoFit, "no node accepted it".to_owned()),
            };
        };
        let cause = match (row.phase, row.succession) {
            (_, Some(Succession::Prepared)) => "the old instance has not stopped",
            (_, None) if row.lease.as_ref().is_some_and(|lease| lease.waits_for.is_some()) => "it waits for its lease",
            (Phase::Preparing, _) => "the image is still being fetched",
            (Phase::Running, _) if row.unready.is_none() && row.refuses_connections(&known.service.spec) => {
                "it listens on none of its ports"
            }
            (Phase::Running, _) => row.unready.as_deref().unwrap_or("its health check has not passed"),
            _ => "its container has not started",
        };
        (RolloutFailure::NotReady, format!("{cause} (on {})", self.name_of(&row.node)))
    }
}

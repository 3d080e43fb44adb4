//! Keeps the old instances of a canary or blue-green update, and collects the canaries' counters.
//!
//! [`crate::trial`] decides the steps of the update.

use super::leaving::MUST_LEAVE;
use super::stewardship::Wake;
use super::{Cluster, Core, Known, Steward};
use crate::reconcile::{NodeEffect, SlotView};
use crate::trial::has_candidate;
use crate::trial::meter::{Canary, Meter, Readings, Verdict};
use service::{InstanceRow, Ms, Phase, RolloutState, RolloutStrategy, Slot, Trial, TrialStage};

/// The time for which old instances keep running after a blue-green promotion. A node that saw them
/// stop before it saw the promotion would have no instance to send traffic to.
const SWITCH_MS: Ms = 3_000;

/// The counters of one revision's canaries.
#[derive(Debug, Clone, Default)]
pub(super) struct Metering {
    /// The trial's first generation, and the revision.
    subject: (u64, String),
    meter: Meter,
}

impl Cluster {
    /// Returns true if the candidates of the service's update are ready and not yet promoted.
    #[must_use]
    pub fn awaits_promotion(&self, name: &str) -> bool {
        let known = self.services.get(name).filter(|known| known.row.open_trial().is_some());
        let rollout = known.and_then(|known| self.current_rollout(known));
        rollout.is_some_and(|rollout| rollout.state == RolloutState::AwaitingPromotion)
    }

    /// Returns true if the service has canaries that are judged by the counters of the proxies.
    #[must_use]
    pub fn has_metered_canaries(&self, name: &str) -> bool {
        self.service(name)
            .is_some_and(|(row, _)| row.open_trial().is_some() && row.spec.rollout.error_limit().is_some())
    }

    /// Returns the state of `slot` for the restart policy, if the slot needs an old instance now.
    pub(super) fn lacks_old_instance<'a>(
        &'a self,
        fallback: &Known,
        trial: &Trial,
        slot: &Slot,
        view: &SlotView<'_>,
    ) -> Option<SlotView<'a>> {
        let is_old = |row: &&InstanceRow| !trial.is_candidate(row);
        let has_old = |rows: &[&InstanceRow]| rows.iter().any(is_old);
        let must_wait = fallback.service.spec.excludes_overlap() && (has_old(&view.leaving) || has_old(&view.stopping));
        if has_old(&view.current) || has_old(&view.outdated) || must_wait {
            return None;
        }
        let ended = self.instances_of(&fallback.row.id).filter(|row| row.slot == *slot && row.phase.ended());
        let last = ended.filter(|row| row.revision == trial.stable).max_by_key(|row| (self.ended_at(row), &row.id));
        Some(SlotView { ended: last, ..SlotView::default() })
    }
}

impl Steward {
    pub(super) fn proxies_read(&mut self, cluster: &Cluster, name: &str, readings: &Readings) {
        let Some(known) = cluster.services.get(name) else { return };
        let Some((trial, limit)) = known.row.open_trial().zip(known.row.spec.rollout.error_limit()) else { return };
        let subject = (trial.first_generation, known.service.revision.clone());
        let Some(watch) = self.watches.get_mut(name) else { return };
        let mut meter = watch.metering.take().filter(|own| own.subject == subject).unwrap_or_default().meter;
        let canaries: Vec<Canary<'_>> = cluster
            .instances_of(&known.row.id)
            .filter(|row| row.revision == known.service.revision && row.phase == Phase::Running)
            .filter_map(|row| Some(Canary { node: cluster.nodes.get(&row.node)?.name(), addresses: &row.addresses }))
            .collect();
        meter.record(cluster.now, readings, &canaries, limit);
        self.watches.entry(name.to_owned()).or_default().metering = Some(Metering { subject, meter });
        self.dirty.insert(name.to_owned());
    }

    /// Judges the canaries of an open trial.
    pub(super) fn verdict(&self, cluster: &Cluster, known: &Known, trial: &Trial) -> Verdict {
        let Some(limit) = known.row.spec.rollout.error_limit() else { return Verdict::Passing };
        let subject = (trial.first_generation, known.service.revision.clone());
        let metering = self.watches.get(&known.row.spec.name).and_then(|watch| watch.metering.as_ref());
        let unread = Meter::default();
        metering.filter(|own| own.subject == subject).map_or(&unread, |own| &own.meter).verdict(cluster.now, limit)
    }

    /// Returns the time for which this node has seen the update await its promotion.
    pub(super) fn waited_ms(&self, cluster: &Cluster, known: &Known, wake: &mut Wake) -> Ms {
        let progress = self.watches.get(&known.row.spec.name).and_then(|watch| watch.progress.as_ref());
        let Some(since) = progress.and_then(|progress| progress.awaiting_since) else { return 0 };
        let due_at = since.saturating_add(known.row.spec.rollout.auto_promote_ms.unwrap_or_default());
        if due_at > cluster.now {
            wake.at(due_at);
        }
        cluster.now - since
    }
}

impl Core {
    /// Returns the reason to stop a local instance while the trial is open. A candidate never
    /// replaces an old instance. `others` are the other instances of its replica.
    pub(super) fn superfluous_in_trial(
        &mut self,
        row: &InstanceRow,
        known: &Known,
        trial: &Trial,
        mut others: Vec<InstanceRow>,
    ) -> Option<String> {
        let is_candidate = trial.is_candidate(row);
        others.retain(|other| trial.is_candidate(other) == is_candidate);
        if is_candidate && row.revision != known.service.revision && row.generation <= known.row.generation {
            return Some("its update was abandoned".to_owned());
        }
        if is_candidate && !has_candidate(&known.service, &row.slot) {
            return Some("the update needs fewer canaries".to_owned());
        }
        let is_newer = |other: &InstanceRow| other.revision != row.revision && other.generation > row.generation;
        if others.iter().any(|other| is_newer(other) && other.works()) {
            return Some("another instance of its slot works".to_owned());
        }
        // The successor of an old instance with a volume or a host port cannot start beside it.
        let must_end_first = !is_candidate
            && self.standing_of(&known.service, row) == NodeEffect::Leaving
            && self.fallback(known).is_some_and(|old| old.service.spec.excludes_overlap());
        if must_end_first {
            return Some(MUST_LEAVE.to_owned());
        }
        let replaced = self.has_stable_successor(known, others.iter());
        self.duties.leaving(&self.cluster, row, known, replaced).or_else(|| self.duplicate(row, &others))
    }

    /// Returns true if the instance is a candidate of an aborted trial.
    pub(super) fn is_aborted(known: &Known, row: &InstanceRow) -> bool {
        let trial = known.row.history.trial.as_ref();
        trial.is_some_and(|trial| trial.stage == TrialStage::Aborted && trial.is_candidate(row))
    }

    /// Returns true while other nodes may not have heard of a blue-green promotion.
    pub(super) fn is_switching(&mut self, known: &Known) -> bool {
        let is_promoted = known.row.history.trial.as_ref().is_some_and(|trial| trial.stage == TrialStage::Promoted);
        if !is_promoted || known.row.spec.rollout.strategy != RolloutStrategy::BlueGreen {
            return false;
        }
        let until = self.steward.watches.get(&known.row.spec.name).map_or(0, |watch| watch.changed_at + SWITCH_MS);
        if until > self.now {
            self.duties.wake_own(until);
        }
        until > self.now
    }
}

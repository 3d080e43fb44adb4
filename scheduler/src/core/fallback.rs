//! Keeps the replicas that a paused update has not replaced on the last healthy revision.
//!
//! Otherwise each crash or host failure would spread the failed revision to one more replica.

use super::leaving::MUST_LEAVE;
use super::{Cluster, Known};
use crate::reconcile::SlotView;
use service::{InstanceRow, Phase, RolloutState, ServiceRow, ServiceSpec, Slot, UpdateOrder};

impl Cluster {
    /// Returns the service with its last healthy spec, if its update is paused or not yet promoted.
    pub(super) fn fallback(&self, known: &Known) -> Option<Known> {
        let is_on_trial = known.row.open_trial().is_some();
        if !is_on_trial {
            self.current_rollout(known).filter(|rollout| rollout.state == RolloutState::Paused)?;
        }
        // Nodes start only stored revisions, so this one cannot take the present project.
        let target =
            known.row.rollback_target(None).ok().filter(|it| confinement::may_return(&known.row.spec, &it.spec))?;
        let mut spec = ServiceSpec { mode: known.row.spec.mode, ..target.spec };
        // Victims are chosen by the current priority. With another one here, two replicas could
        // preempt each other forever.
        spec.priority = known.row.spec.priority;
        // An instance without a lease must never stand in for one with a lease, nor the reverse.
        if spec.is_single() != known.row.spec.is_single() {
            return None;
        }
        if !spec.is_single() {
            spec.partition = known.row.spec.partition;
        }
        if is_on_trial {
            // The current constraints decide which nodes the old instances have to leave.
            spec.placement.clone_from(&known.row.spec.placement);
        }
        let mut row = ServiceRow { spec, ..known.row.clone() };
        row.set_version();
        let service = row.accept().ok().filter(|service| service.revision != known.service.revision)?;
        Some(Known { row, service })
    }

    /// Returns the last instance of `fallback` in `slot`, if the slot lost it for another reason
    /// than the update.
    pub(super) fn lost_fallback(
        &self,
        known: &Known,
        fallback: &Known,
        slot: &Slot,
        view: &SlotView<'_>,
    ) -> Option<&InstanceRow> {
        let spec = &known.service.spec;
        let is_taken = match spec.order(&spec.update) {
            UpdateOrder::StopFirst => !view.current.is_empty(),
            UpdateOrder::StartFirst => view.is_updated(),
        };
        if is_taken || !view.outdated.is_empty() || !view.leaving.is_empty() {
            return None;
        }
        let rows = self.instances_of(&known.row.id).filter(|row| row.slot == *slot);
        let (old, other): (Vec<_>, Vec<_>) = rows.partition(|row| row.revision == fallback.service.revision);
        let last = old.into_iter().max_by_key(|row| (row.generation, row.id.clone()))?;
        // Only an operator may start the old program on data that a newer one has opened.
        let has_newer_data = spec.has_exclusive_mount()
            && other.iter().any(|row| row.generation > last.generation && row.container.is_some());
        (!has_newer_data && !was_retired(last)).then_some(last)
    }

    /// Returns true if `slot` may get an instance of `fallback`. Without the present owner's
    /// labels, that revision lacks the project's safeguards, so it only keeps its slots.
    pub(super) fn may_fall_back(&self, known: &Known, fallback: &Known, slot: &Slot) -> bool {
        let new = &known.row.spec;
        let old = &fallback.row.spec;
        if new.project().is_none() || (old.project(), old.project_id()) == (new.project(), new.project_id()) {
            return true;
        }
        let is_old = |row: &&InstanceRow| row.slot == *slot && row.revision == fallback.service.revision;
        let last = self.instances_of(&known.row.id).filter(is_old).max_by_key(|row| (row.generation, row.id.clone()));
        last.is_some_and(|row| !was_retired(row))
    }

    /// Returns true if an instance was reserved after the current rollout began. If it has an
    /// earlier revision, the steward chose that on purpose.
    pub(super) fn is_reserved_during_rollout(&self, row: &InstanceRow) -> bool {
        let rollout = self.services.get(&row.service).and_then(|known| self.current_rollout(known));
        rollout.is_some_and(|rollout| row.generation >= rollout.generation)
    }
}

/// Returns true if an update or a lower count has stopped the instance.
fn was_retired(row: &InstanceRow) -> bool {
    row.phase == Phase::Shutdown && row.message != MUST_LEAVE
}

//! Judges the current revision of a service, and predicts whether a change will interrupt it.

use super::homes::Affinity;
use super::{Cluster, Core, Known};
use crate::health::FORGET_AFTER_MS;
use crate::place::allowed;
use crate::reconcile::{NodeEffect, wanted_count};
use container::HealthStatus;
use service::history::{Revision, RevisionOutcome, RollbackError};
use service::{
    FailureAction, InstanceRow, Mode, Ms, Phase, RolloutRow, RolloutState, Service, ServiceRow, Slot, UpdateOrder,
};
use std::collections::BTreeSet;

/// An instance that fails after running this long does not count against its revision.
const LONG_RUN_MS: Ms = 60_000;

/// Returns true if SIGKILL or SIGTERM has ended the instance. A failed health check and a lack of
/// memory leave a message, and do not count.
fn was_killed(row: &InstanceRow) -> bool {
    matches!(row.exit_code, Some(137 | 143)) && row.message.is_empty()
}

impl Cluster {
    /// Returns the revision that an operator's rollback restores. Unlike an automatic rollback, it
    /// may repeat a rollback that is paused.
    pub fn rollback_target(&self, row: &ServiceRow, number: Option<u64>) -> Result<Revision, RollbackError> {
        match row.rollback_target(number) {
            Err(RollbackError::AlreadyRestored { number }) if self.is_paused(&row.spec.name) => {
                row.rollback_target(Some(number))
            }
            target => target,
        }
    }

    /// Returns true if the rollout of the service's current revision has failed and is paused.
    #[must_use]
    pub fn is_paused(&self, name: &str) -> bool {
        let rollout = self.services.get(name).and_then(|known| self.current_rollout(known));
        rollout.is_some_and(|rollout| rollout.state.is_paused())
    }

    /// Returns the rollout of the service's current revision.
    pub(super) fn current_rollout(&self, known: &Known) -> Option<&RolloutRow> {
        let rollout = self.rollouts.get(&known.row.spec.name);
        rollout.filter(|row| row.service_id == known.row.id && row.revision == known.service.revision)
    }

    /// Returns the time from which a ready instance may take the place of another one: after
    /// `settle_ms`, or later if it follows a failure, because a crash loop looks ready at times.
    pub(super) fn stable_at(&self, row: &InstanceRow, settle_ms: Ms) -> Option<Ms> {
        let wait_ms = if row.attempt == 0 { settle_ms } else { FORGET_AFTER_MS };
        self.works_since.get(&row.id).map(|since| since.saturating_add(wait_ms))
    }

    /// Returns true if the instance is ready and not in a crash loop.
    pub(super) fn is_stable(&self, row: &InstanceRow) -> bool {
        self.stable_at(row, 0).is_some_and(|at| at <= self.now)
    }

    fn is_allowed(&self, service: &Service, row: &InstanceRow) -> bool {
        self.nodes.get(&row.node).is_none_or(|node| allowed(service, node).is_ok())
    }
}

impl Core {
    /// Returns the result so far of the service's current revision.
    #[must_use]
    pub fn outcome(&self, name: &str) -> RevisionOutcome {
        let Some(known) = self.services.get(name) else { return RevisionOutcome::Unknown };
        let state = self.current_rollout(known).map(|rollout| rollout.state);
        // An older instance on a node that new constraints exclude says nothing about them.
        let changed = known.row.history.current.map_or(0, |origin| origin.number);
        let rows: Vec<&InstanceRow> = self
            .instances_of(&known.row.id)
            .filter(|row| row.revision == known.service.revision)
            .filter(|row| row.generation >= changed || self.is_allowed(&known.service, row))
            .collect();
        // A node that has just started has not watched any instance for long, so the instance's own
        // start time counts too.
        let is_proven = |row: &InstanceRow| {
            self.is_stable(row) || (row.works() && row.changed_ms.saturating_add(FORGET_AFTER_MS) <= self.now)
        };
        let stable: BTreeSet<&Slot> = rows.iter().filter(|row| is_proven(row)).map(|row| &row.slot).collect();
        let slots = self.examined_slots(known);
        let all_serve = !slots.is_empty() && slots.iter().all(|slot| stable.contains(slot));
        // A program can end with the code of a kill by itself, but then it does so again.
        let has_repeated = rows.iter().any(|row| row.phase == Phase::Failed && row.attempt > 0 && !row.has_vanished());
        let is_excused = |row: &InstanceRow| row.has_vanished() || (was_killed(row) && !has_repeated);
        let was_ready = |row: &&InstanceRow| {
            let passed = row.container.is_some() && matches!(row.health, HealthStatus::None | HealthStatus::Healthy);
            match row.phase {
                Phase::Reserved | Phase::Preparing | Phase::Starting => false,
                // A rollout only completes with ready instances, even if they are not ready now.
                Phase::Running => is_proven(row) || (state.is_some() && row.attempt == 0),
                Phase::Stopping | Phase::Shutdown => passed,
                Phase::Complete => self.finished(name).contains(&row.slot),
                Phase::Failed => passed && (row.ran_ms >= LONG_RUN_MS || (row.attempt == 0 && is_excused(row))),
            }
        };
        match state {
            _ if known.row.open_trial().is_some() && !self.is_paused(name) => RevisionOutcome::Unfinished,
            Some(state) if state.is_paused() && !all_serve => RevisionOutcome::Failed,
            _ if known.service.spec.replicas() == Some(0) => RevisionOutcome::Unknown,
            Some(state) if state.is_running() => RevisionOutcome::Unfinished,
            _ if rows.iter().any(was_ready) => RevisionOutcome::Healthy,
            // The rows that showed the success may be missing, as on a node that has started alone.
            // A rollback must not pass over the revision for that.
            Some(_) if !rows.iter().any(|row| row.phase == Phase::Failed && !row.has_vanished()) => {
                RevisionOutcome::Unknown
            }
            _ if rows.iter().any(|row| row.phase == Phase::Failed) => RevisionOutcome::Failed,
            _ => RevisionOutcome::Unfinished,
        }
    }

    /// Returns a warning if a change to `next` stops the last serving replica before a replacement
    /// is ready. `state` is the first state of the change's rollout, if it starts one.
    #[must_use]
    pub fn downtime_warning(&self, next: &Service, state: Option<RolloutState>) -> Option<String> {
        let spec = &next.spec;
        let name = &spec.name;
        let known = self.services.get(name).filter(|_| !spec.mode.is_job() && spec.replicas() != Some(0))?;
        let serving: Vec<&InstanceRow> = self
            .instances_of(&known.row.id)
            .filter(|row| row.works() && self.standing_of(&known.service, row) != NodeEffect::Lost)
            .collect();
        let must_move = |row: &&InstanceRow| !self.is_allowed(next, row);
        let is_replaced = |row: &&InstanceRow| must_move(row) || (state.is_some() && row.revision != next.revision);
        if serving.is_empty() || !serving.iter().all(is_replaced) {
            return None;
        }
        let (config, kind) = match state {
            Some(RolloutState::RollbackStarted) => (&spec.rollback, "rollback"),
            _ => (&spec.update, "update"),
        };
        // Replicas that do not serve are replaced first, unless no node can run them.
        let replicas = if self.no_fit(name).is_some() { serving.len() } else { wanted_count(next, self.nodes()) };
        let is_one_batch = config.parallelism == 0 || replicas <= config.parallelism as usize;
        let stops_first = "until its new version is ready, because the old one stops first";
        let can_move = || {
            let next = Known { row: ServiceRow { spec: spec.clone(), ..known.row.clone() }, service: next.clone() };
            serving.iter().all(|row| matches!(self.affinity(&next, &row.slot), Affinity::Free(_)))
        };
        // A replica that cannot leave its data is updated there, once its node is allowed again.
        let is_updated = state.is_some() && serving.iter().all(|row| row.revision != next.revision);
        let all_must_move = serving.iter().all(must_move);
        let waits = all_must_move && is_updated && spec.mode != Mode::Global && !can_move();
        let detail = if all_must_move && !waits {
            (spec.mode == Mode::Global || (can_move() && spec.stops_before_moving()))
                .then(|| "while it moves to other nodes".to_owned())?
        } else if spec.order(config) == UpdateOrder::StartFirst {
            return None;
        } else if spec.is_single() {
            format!("{stops_first}: the class single runs one instance")
        } else if is_one_batch && spec.excludes_overlap() {
            format!("{stops_first}: they cannot share a host port, an address or a writable mount")
        } else if is_one_batch {
            format!("{stops_first}; `--{kind}-order start-first` avoids that (compose: `{kind}_config.order`)")
        } else if config.failure_action == FailureAction::Continue || config.max_failure_ratio >= 1.0 {
            "if its new version fails, because the rollout continues after failures".to_owned()
        } else {
            return None;
        };
        let wait =
            if waits { " keeps its version until the node with its data meets its constraints, and then" } else { "" };
        Some(format!("service {name}{wait} will be unavailable {detail}"))
    }
}

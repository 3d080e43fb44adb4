//! Gathers the facts for the next step of a rolling update, and records that step.

use super::{Snapshot, Wake};
use crate::core::{Action, Cluster, Core, Known, Steward};
use crate::release::Majority;
use crate::rollout::{self, Step};
use crate::steward::Rank;
use crate::trial::{self, Review, meter::Verdict};
use service::history::RevisionOutcome;
use service::{InstanceRow, Ms, NodeLiveness, RolloutFailure, RolloutRow, RolloutState, Slot};
use std::collections::BTreeSet;

/// Time after which the next node in the service's failover order takes a stalled rollout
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
/// If no node can run a replica for this long, a rolling update stops waiting for that replica and
/// continues with the others.
const HOPELESS_MS: u64 = 2_000;
/// Delay before a failure is judged again, while this node cannot tell whether it has a majority.
const UNSURE_MS: u64 = 500;

impl Cluster {
    /// Returns true if the slot must not get another instance.
    fn is_over(&self, snapshot: &Snapshot<'_>, slot: &Slot) -> bool {
        self.is_done(snapshot.known, slot) || snapshot.never_restarts(slot)
    }
}

impl Steward {
    /// Returns true if a rolling update should skip a slot without an instance, either because it
    /// must not be restarted or because no node can run it.
    fn should_skip(&self, cluster: &Cluster, snapshot: &Snapshot<'_>, slot: &Slot, wake: &mut Wake) -> bool {
        if !snapshot.is_vacant(slot) {
            return false;
        }
        if cluster.is_over(snapshot, slot) {
            return true;
        }
        let watch = self.watches.get(&snapshot.known.row.spec.name).filter(|watch| watch.no_fit.is_some());
        let Some(since) = watch.and_then(|watch| watch.missing_since.get(slot)) else { return false };
        let at = since + HOPELESS_MS;
        if at > cluster.now {
            wake.at(at);
        }
        at <= cluster.now
    }
}

impl Core {
    /// Advances the service's rollout if it is this node's turn, but not before `conflict_until`.
    /// Returns the slots whose instances must be replaced.
    pub(super) fn drive_rollout(
        &mut self,
        snapshot: &Snapshot<'_>,
        conflict_until: Option<Ms>,
        wake: &mut Wake,
    ) -> Vec<Slot> {
        let known = snapshot.known;
        let progress_at = self.steward.watches.get(&known.row.spec.name).map_or(self.now, |watch| watch.progress_at);
        let turn_at = snapshot.rank.turn_at(progress_at, ROLLOUT_PATIENCE_MS);
        let turn_at = turn_at.max(conflict_until.unwrap_or_default());
        if self.now < turn_at {
            wake.at(turn_at);
            return Vec::new();
        }
        let replacements = self.advance(snapshot, wake);
        self.hand_over(known, &snapshot.slots, wake);
        self.remember_done(known, snapshot.finished_slots());
        replacements
    }

    /// Advances a rolling update by one step. Returns the replica slots for which the caller must
    /// place a new instance.
    fn advance(&mut self, snapshot: &Snapshot<'_>, wake: &mut Wake) -> Vec<Slot> {
        let Snapshot { known, slots, wanted, pending, .. } = snapshot;
        let open_trial = known.row.open_trial();
        let is_updated_now = |slot: &&Slot| open_trial.is_none() || trial::has_candidate(&known.service, slot);
        let wanted: &Vec<Slot> = &wanted.iter().filter(is_updated_now).cloned().collect();
        let rollout = snapshot.rollout.as_ref();
        let now = self.now;
        let config = *rollout::config(&known.service, rollout);
        let since = |row: &&InstanceRow| self.cluster.works_since.get(&row.id).copied();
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
        let changed_at = self.steward.watches.get(&known.row.spec.name).map_or(now, |watch| watch.changed_at);
        let misses_nodes = self.nodes().any(|node| matches!(node.liveness, NodeLiveness::Suspect | NodeLiveness::Down));
        let delay_at = if misses_nodes { delay_at.max(changed_at + RETURN_MS) } else { delay_at };
        let hopeless = wanted
            .iter()
            .filter(|slot| self.steward.should_skip(&self.cluster, snapshot, slot, wake))
            .cloned()
            .collect::<BTreeSet<_>>();
        self.steward.check_deadline(
            &self.cluster,
            known,
            slots,
            wanted.iter().filter(|slot| !hopeless.contains(slot)),
            wake,
        );
        let failures = self.failures(known, slots);
        let live = || slots.values().flat_map(|view| view.current.iter().chain(&view.outdated).chain(&view.leaving));
        let is_serving = |row: &InstanceRow| self.stable_at(row, settle_ms).is_some_and(|at| now >= at);
        let serving = live().filter(|row| is_serving(row)).map(|row| row.slot.clone()).collect();
        let progress = self.steward.watches.get(&known.row.spec.name).and_then(|watch| watch.progress.as_ref());
        let unplaced = progress.map(|progress| progress.unplaced.clone()).unwrap_or_default();
        // Find the replicas whose new instance failed while the old one is still running. The
        // rollout must wait for their restart delay before it tries them again.
        let rests = |slot: &&Slot| {
            (open_trial.is_some() || !slots[*slot].outdated.is_empty())
                && self.next_attempt(known, &slots[*slot], wake).is_none()
        };
        let resting: BTreeSet<Slot> = wanted.iter().filter(rests).cloned().collect();
        let spec = &known.service.spec;
        let replicas = spec.replicas().map(|all| if open_trial.is_some() { spec.trial_replicas(all) } else { all });
        let facts = rollout::Facts {
            service: &known.service,
            rollout,
            slots,
            wanted,
            replicas: replicas.map_or(wanted.len(), |count| count as usize),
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
            can_roll_back: failures.kind.is_some(),
            rolled_back: known.row.rolled_back,
        };
        let verdict = open_trial
            .filter(|_| snapshot.rank == Rank::FIRST)
            .map(|trial| self.steward.verdict(&self.cluster, known, trial));
        let review = verdict
            .as_ref()
            .map(|verdict| Review { verdict, waited_ms: self.steward.waited_ms(&self.cluster, known, wake) });
        let mut step = match open_trial {
            Some(_) => trial::step(&known.row, &facts, review.as_ref()),
            None => rollout::step(&facts),
        };
        // Only an instance can show that the revision works, so a rollout that has skipped all
        // replicas waits for the first one.
        if settled.is_empty() && hopeless.iter().any(|slot| !self.is_over(snapshot, slot)) {
            step.state.take_if(|(state, _)| matches!(state, RolloutState::Completed | RolloutState::RollbackCompleted));
        }
        let is_reverted = matches!(verdict, Some(Verdict::Failing(_)));
        let failure = if is_reverted { Some(RolloutFailure::ErrorRatio) } else { failures.kind };
        let is_settled = |slot: &Slot| slots[slot].current.iter().any(|row| settled.contains(&row.id));
        let is_updated = open_trial.is_none() && wanted.iter().all(|slot| hopeless.contains(slot) || is_settled(slot));
        let step = self.permitted(known, step, is_updated && !settled.is_empty(), wake);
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
        if progress.is_some() || rollout.is_some_and(|row| row.failure == Some(RolloutFailure::NoMajority)) {
            let settled_at = live().filter_map(|row| self.stable_at(row, settle_ms));
            for at in settled_at.chain([monitored_at, delay_at]).filter(|at| *at > now) {
                wake.at(at);
            }
        }
        self.apply(known, rollout, step, failure)
    }

    /// Returns the part of `step` that this side of the mesh may decide. `is_updated` is true if
    /// all replicas run the new revision.
    fn permitted(&self, known: &Known, step: Step, is_updated: bool, wake: &mut Wake) -> Step {
        let enter = |state, message: String| Step { state: Some((state, message)), ..Step::default() };
        let rollout = self.current_rollout(known);
        let paused = rollout.filter(|row| row.state == RolloutState::Paused);
        if is_updated && paused.is_some_and(|row| row.failure == Some(RolloutFailure::NoMajority)) {
            return enter(RolloutState::Completed, String::new());
        }
        let Some((state, message)) = step.state.clone() else { return step };
        if state == RolloutState::Completed && self.side.may_be_overruled(known) {
            return Step::default();
        }
        if (step.roll_back || state == RolloutState::Paused) && self.majority(self.now) == Majority::Unsure {
            wake.at(self.now + UNSURE_MS);
            return Step::default();
        }
        match step.roll_back.then(|| self.rollback_obstacle(known)).flatten() {
            None => step,
            Some(_) if paused.is_some() => Step::default(),
            Some(obstacle) => enter(RolloutState::Paused, format!("not rolled back, because {obstacle}: {message}")),
        }
    }

    /// Returns the reason why a failed update must not be rolled back without an operator.
    fn rollback_obstacle(&self, known: &Known) -> Option<String> {
        if let Err(error) = known.row.rollback_target(None) {
            return Some(error.to_string());
        }
        if self.majority(self.now) != Majority::Present {
            return Some("this side of the mesh has no majority".to_owned());
        }
        if self.current_rollout(known).is_some_and(|row| row.message == rollout::CATCHING_UP) {
            return Some("it has succeeded on the other replicas".to_owned());
        }
        let relaxed = known.row.spec.project_id().and_then(|id| self.quotas.relaxed.get(id));
        if let Some(obstacle) = rollout::project_obstacle(&known.row, relaxed.cloned().unwrap_or_default()) {
            return Some(obstacle);
        }
        let mut spec = known.row.restored(rollout::automatic_target(&known.row)?, RevisionOutcome::Failed, 0).spec;
        spec.keep_scale(&known.service.spec);
        if let Some(node) = self.unreachable_node().filter(|_| spec.is_single() && !known.row.spec.is_single()) {
            return Some(format!("it cannot become single while {node} is unreachable"));
        }
        let earlier = [spec.accept().ok()?];
        let spec = &earlier[0].spec;
        let of_stack = spec.stack().and_then(|stack| self.check_quota(stack, &earlier, &[], None).err());
        let of_project = self
            .project_quota(&spec.name)
            .and_then(|(project, limits)| self.check_project_quota((project.as_str(), limits), &earlier, &[]).err());
        of_stack.or(of_project).map(|error| error.reason)
    }

    fn apply(
        &mut self,
        known: &Known,
        rollout: Option<&RolloutRow>,
        step: Step,
        failure: Option<RolloutFailure>,
    ) -> Vec<Slot> {
        let name = known.row.spec.name.clone();
        if let Some((state, message)) = step.state {
            let mut service = known.row.clone();
            if step.roll_back
                && let Some(target) = rollout::automatic_target(&known.row)
            {
                service = known.row.restored(target, RevisionOutcome::Failed, self.now);
                service.spec.keep_scale(&known.service.spec);
                self.sign(&mut service);
            }
            if step.promote
                && let Some(promoted) = known.row.promoted(self.now)
            {
                service = promoted;
                self.sign(&mut service);
                self.note("rollout", &name, "the update was promoted automatically".to_owned());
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
                generation: rollout.filter(|_| !step.roll_back).map_or(service.generation, |row| row.generation),
                state,
                message: message.clone(),
                failure: match state {
                    RolloutState::Updating | RolloutState::AwaitingPromotion | RolloutState::Completed => None,
                    RolloutState::RollbackCompleted => rollout.and_then(|row| row.failure),
                    RolloutState::Paused if self.side.minority_since.is_some() => Some(RolloutFailure::NoMajority),
                    RolloutState::Paused | RolloutState::RollbackStarted | RolloutState::RollbackPaused => failure,
                },
                started_ms: rollout.map_or(self.now, |row| row.started_ms),
                changed_ms: rollout.filter(|row| row.state == state).map_or(self.now, |row| row.changed_ms),
                done,
                failed: BTreeSet::new(),
                runs: None,
            };
            self.note("rollout", &name, format!("{state:?} {message}").trim_end().to_owned());
            self.cluster.rollouts.insert(name.clone(), row.clone());
            self.actions.push_back(Action::PutRollout(name.clone(), row));
            if step.roll_back || step.promote {
                self.actions.push_back(Action::PutService(Box::new(service.clone())));
                self.service_changed(service);
            }
            self.rescale_for_rollout(&name);
            self.touch(&name);
            return Vec::new();
        }
        step.replace
    }
}

//! Computes the next step of a rolling update. The module keeps no state of its own, so any node
//! can continue an update if the coordinating node dies.

use crate::reconcile::SlotView;
use service::history::Revision;
use service::{FailureAction, Ms, RolloutRow, RolloutState, Service, ServiceRow, Slot, UpdateConfig, UpdateOrder};
use std::collections::{BTreeMap, BTreeSet};

/// Time that a new instance without a health check must run before a rolling update moves on to the
/// next replica. If the new version crashes on startup, this wait keeps it from taking down a
/// second replica. The update's `monitor` setting is used instead if it is shorter.
pub const SETTLE_MS: Ms = 1_000;
/// The message of a rollout that runs again after it has completed. Its success is final, so it is
/// never rolled back automatically.
pub(crate) const CATCHING_UP: &str = "replacing the replicas that missed the update";

/// The next actions of a rolling update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    /// The replicas to update in this step.
    pub replace: Vec<Slot>,
    /// The rollout's new state and status message, if the state changes.
    pub state: Option<(RolloutState, String)>,
    /// True if the last healthy revision should be restored.
    pub roll_back: bool,
    /// True if the candidates of a canary or blue-green update should be promoted.
    pub promote: bool,
}

/// The inputs of [`step`].
#[derive(Debug)]
pub struct Facts<'a> {
    pub service: &'a Service,
    /// The stored state of the rollout, or `None` if this node has none.
    pub rollout: Option<&'a RolloutRow>,
    pub slots: &'a BTreeMap<Slot, SlotView<'a>>,
    /// The replicas that the service should run.
    pub wanted: &'a [Slot],
    /// Their number. `wanted` may leave out replicas that have never had an instance.
    pub replicas: usize,
    /// Replicas for which a node has been asked to start an instance that has not appeared yet.
    pub pending: &'a BTreeSet<Slot>,
    /// Ids of new instances that have been healthy long enough for the update to move on to the
    /// next replica.
    pub settled: &'a BTreeSet<String>,
    /// Replicas that have no instance and cannot get one at present. The update does not wait for
    /// them.
    pub hopeless: &'a BTreeSet<Slot>,
    /// Replicas whose new instance failed or missed the deadline during this update.
    pub failed: &'a BTreeSet<Slot>,
    /// A description of the first failure.
    pub cause: &'a str,
    /// Replicas with an instance of any revision that is ready and not in a crash loop.
    pub serving: &'a BTreeSet<Slot>,
    /// Replicas for whose new instance no node was found, with the time of the last attempt.
    pub unplaced: &'a BTreeMap<Slot, Ms>,
    /// Replicas whose new instance failed and is waiting out its restart delay, while the old
    /// instance still runs.
    pub resting: &'a BTreeSet<Slot>,
    /// True once the delay between two batches has passed.
    pub delay_over: bool,
    /// True once every updated instance has been healthy for the update's `monitor` period.
    pub monitored: bool,
    /// True if the kind of the failure allows a rollback.
    pub can_roll_back: bool,
    /// True if the service's last change was a rollback.
    pub rolled_back: bool,
}

/// Returns the revision to which a failed update goes back without a user's request, with the
/// present project of the service. [`project_obstacle`] may forbid that return.
pub(crate) fn automatic_target(row: &ServiceRow) -> Option<Revision> {
    let mut target = row.rollback_target(None).ok()?;
    target.spec.take_project(&row.spec);
    Some(target)
}

/// Returns the reason why the project of a service rules out its [`automatic_target`].
pub(crate) fn project_obstacle(row: &ServiceRow, relaxed: Vec<String>) -> Option<String> {
    let project = row.spec.project()?;
    let target = automatic_target(row)?;
    let number = target.origin.number;
    let policy = access::directory::policy::ContainerPolicy { relaxed, ..Default::default() };
    let hardened = confinement::harden(project, &policy, &mut target.spec.template.container.clone());
    if let Err(refusal) = confinement::check_owned(&target.spec).and(hardened) {
        return Some(format!("revision {number} breaks the rules of project {project} ({refusal})"));
    }
    let failed = row.spec.revision();
    let is_futile = target.spec.revision() == failed && row.rollback_target(None).ok()?.spec.revision() != failed;
    is_futile.then(|| format!("the container of revision {number} differs only in the project's labels, which stay"))
}

/// Returns the rollback settings during a rollback, and the update settings otherwise.
#[must_use]
pub fn config<'a>(service: &'a Service, rollout: Option<&RolloutRow>) -> &'a UpdateConfig {
    let back = rollout.is_some_and(|row| {
        row.revision == service.revision
            && matches!(row.state, RolloutState::RollbackStarted | RolloutState::RollbackPaused)
    });
    if back { &service.spec.rollback } else { &service.spec.update }
}

/// Returns how long a new instance must be running before it may replace the old one. Returns 0 if
/// the service has a health check, because passing the check already shows that the instance is
/// ready.
#[must_use]
pub fn settle_ms(service: &Service, config: &UpdateConfig) -> Ms {
    let check = service.spec.template.container.healthcheck.as_ref();
    if check.is_some_and(|check| check.argv(&[]).is_some()) { 0 } else { config.monitor_ms.min(SETTLE_MS) }
}

/// Decides the next step of a rolling update.
#[must_use]
pub fn step(facts: &Facts<'_>) -> Step {
    let rollout = facts.rollout.filter(|row| row.revision == facts.service.revision);
    let state = rollout.map_or(RolloutState::Completed, |row| row.state);
    let outdated: Vec<&Slot> = facts.wanted.iter().filter(|slot| is_outdated(facts, slot)).collect();
    let running = state.is_running();
    let done = matches!(state, RolloutState::Completed | RolloutState::RollbackCompleted);
    // `lost` is true if the stored rollout record belongs to another revision of the service, for
    // example because a concurrent write overwrote the correct record. A new rollout is then
    // started even if no instance is outdated. Otherwise the wrong record's status would be shown
    // forever.
    //
    // The correct record may also just be in transit, so the caller waits before it acts on this.
    let lost = match facts.rollout {
        Some(row) => row.revision != facts.service.revision,
        None => facts.slots.values().flat_map(|view| &view.leaving).any(|row| row.revision != facts.service.revision),
    };
    if !running && ((outdated.is_empty() && !lost) || !done) {
        return Step::default();
    }
    if !running {
        // No rollout is running, but some instances are outdated or the stored rollout is for
        // another revision. Start a new rollout.
        let has_succeeded = !facts.rolled_back && rollout.is_some_and(|row| row.state == RolloutState::Completed);
        let message = if has_succeeded { CATCHING_UP.to_owned() } else { String::new() };
        let state = if facts.rolled_back { RolloutState::RollbackStarted } else { RolloutState::Updating };
        return Step { state: Some((state, message)), ..Step::default() };
    }
    if state == RolloutState::AwaitingPromotion {
        // `crate::trial` decides the steps before the promotion, so the update has been promoted.
        return Step { state: Some((RolloutState::Updating, String::new())), ..Step::default() };
    }
    if let Some(step) = failure(facts, state) {
        return step;
    }
    // `failure` found that any failures so far are within the limits that the update's settings
    // allow. Do not count the failed replicas as still being updated. They would otherwise use up
    // the update's `parallelism` limit and block it.
    let counts = |slot: &&Slot| !facts.hopeless.contains(slot) && !facts.failed.contains(slot);
    let busy: Vec<&Slot> = facts.wanted.iter().filter(counts).filter(|slot| is_busy(facts, slot)).collect();
    if outdated.is_empty() && busy.is_empty() && facts.monitored {
        let state = match state {
            // Keep the status message, because it explains why the update was rolled back.
            RolloutState::RollbackStarted => {
                (RolloutState::RollbackCompleted, rollout.map(|row| row.message.clone()).unwrap_or_default())
            }
            _ => (RolloutState::Completed, String::new()),
        };
        return Step { state: Some(state), ..Step::default() };
    }
    if !facts.delay_over {
        return Step::default();
    }
    let config = config(facts.service, rollout);
    // A replica that waits for a node to move to still serves, and does not hold up the others.
    let waits_for_node = |slot: &Slot| {
        let view = &facts.slots[slot];
        view.current.is_empty() && !facts.pending.contains(slot) && view.leaving.iter().any(|row| row.works())
    };
    let active = busy.iter().filter(|slot| !waits_for_node(slot)).count();
    let budget = match config.parallelism {
        0 => usize::MAX,
        parallelism => usize::try_from(parallelism).unwrap_or(usize::MAX).saturating_sub(active),
    };
    let mut next = outdated;
    next.retain(|slot| !facts.resting.contains(slot));
    // If replicas are down, the new revision must work in one of them before a serving one stops.
    let is_degraded = facts.wanted.iter().filter(counts).any(|slot| !facts.serving.contains(slot));
    if is_degraded && facts.settled.is_empty() && order(facts.service, rollout) == UpdateOrder::StopFirst {
        next.retain(|slot| !facts.serving.contains(slot));
    }
    next.sort_by_key(|slot| (facts.unplaced.get(*slot).copied(), facts.serving.contains(slot)));
    Step { replace: next.into_iter().take(budget).cloned().collect(), ..Step::default() }
}

/// Returns the effective order (`start-first` or `stop-first`) of the current update or rollback.
#[must_use]
pub fn order(service: &Service, rollout: Option<&RolloutRow>) -> UpdateOrder {
    service.spec.order(config(service, rollout))
}

/// Returns the step that `failure_action` demands, if too many new instances have failed.
pub(crate) fn failure(facts: &Facts<'_>, state: RolloutState) -> Option<Step> {
    let config = config(facts.service, facts.rollout);
    let slots = facts.replicas.max(1);
    #[expect(clippy::cast_precision_loss, reason = "slots are at most 10,000")]
    let ratio = facts.failed.len() as f32 / slots as f32;
    if facts.failed.is_empty() || ratio <= config.max_failure_ratio || config.failure_action == FailureAction::Continue
    {
        return None;
    }
    let message = match facts.failed.len() {
        1 => facts.cause.to_owned(),
        count => format!("{}; {count} of {slots} replicas failed", facts.cause),
    };
    if state == RolloutState::RollbackStarted {
        return Some(Step { state: Some((RolloutState::RollbackPaused, message)), ..Step::default() });
    }
    if config.failure_action == FailureAction::Rollback && facts.can_roll_back {
        return Some(Step {
            roll_back: true,
            state: Some((RolloutState::RollbackStarted, message)),
            ..Step::default()
        });
    }
    Some(Step { state: Some((RolloutState::Paused, message)), ..Step::default() })
}

fn is_outdated(facts: &Facts<'_>, slot: &Slot) -> bool {
    let view = &facts.slots[slot];
    view.current.is_empty() && !view.outdated.is_empty() && !facts.pending.contains(slot)
}

/// Returns true while this replica is in the middle of being updated.
fn is_busy(facts: &Facts<'_>, slot: &Slot) -> bool {
    let view = &facts.slots[slot];
    let replaced = view.current.iter().any(|row| facts.settled.contains(&row.id));
    if is_outdated(facts, slot) || view.is_moving(facts.service) {
        return false;
    }
    // The update of a replica is unfinished until its new instance is ready. With `start-first`,
    // the old instance must also have begun to stop.
    !replaced || !view.outdated.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::row;
    use service::{InstanceRow, Phase, ServiceSpec};

    struct Case {
        service: Service,
        rows: Vec<InstanceRow>,
        state: RolloutState,
        failed: BTreeSet<Slot>,
        resting: BTreeSet<Slot>,
        rolled_back: bool,
        hopeless: BTreeSet<Slot>,
    }

    impl Case {
        fn new(old: u32, new: u32) -> Self {
            let service = ServiceSpec::new("web", "a").accept().unwrap();
            let mut rows = Vec::new();
            for slot in 0..old + new {
                let mut instance = row(&format!("{slot}"), "n", Phase::Running);
                instance.slot = Slot::Number(slot);
                if slot >= old {
                    instance.revision.clone_from(&service.revision);
                }
                rows.push(instance);
            }
            let state = RolloutState::Updating;
            let hopeless = BTreeSet::new();
            let failed = BTreeSet::new();
            let resting = BTreeSet::new();
            Self { service, rows, state, failed, resting, rolled_back: false, hopeless }
        }

        fn step(&self) -> Step {
            let wanted: Vec<Slot> =
                self.rows.iter().map(|row| row.slot.clone()).chain(self.hopeless.iter().cloned()).collect();
            let mut slots: BTreeMap<Slot, SlotView<'_>> = BTreeMap::new();
            for slot in &self.hopeless {
                slots.entry(slot.clone()).or_default();
            }
            for row in &self.rows {
                let view = slots.entry(row.slot.clone()).or_default();
                match row.revision == self.service.revision {
                    true => view.current.push(row),
                    false => view.outdated.push(row),
                }
            }
            let rollout = RolloutRow {
                v: 1,
                service_id: "sid".to_owned(),
                revision: self.service.revision.clone(),
                generation: 1,
                state: self.state,
                message: String::new(),
                failure: None,
                started_ms: 0,
                changed_ms: 0,
                done: BTreeSet::new(),
                failed: BTreeSet::new(),
                runs: None,
            };
            step(&Facts {
                service: &self.service,
                rollout: Some(&rollout),
                slots: &slots,
                wanted: &wanted,
                replicas: wanted.len(),
                pending: &BTreeSet::new(),
                hopeless: &self.hopeless,
                settled: &self.rows.iter().filter(|row| row.works()).map(|row| row.id.clone()).collect(),
                failed: &self.failed,
                cause: "",
                serving: &self.rows.iter().filter(|row| row.works()).map(|row| row.slot.clone()).collect(),
                unplaced: &BTreeMap::new(),
                resting: &self.resting,
                delay_over: true,
                monitored: true,
                can_roll_back: true,
                rolled_back: self.rolled_back,
            })
        }
    }

    #[test]
    fn one_slot_at_a_time_and_the_next_only_when_the_first_works() {
        let mut case = Case::new(3, 1);
        assert_eq!(case.step().replace, [Slot::Number(0)]);
        case.rows[3].phase = Phase::Starting;
        assert!(case.step().replace.is_empty());
        case.service.spec.update.parallelism = 0;
        assert_eq!(case.step().replace.len(), 3);
    }

    #[test]
    fn replicas_that_do_not_serve_are_replaced_first() {
        let mut case = Case::new(3, 0);
        case.rows[2].phase = Phase::Starting;
        assert_eq!(case.step().replace, [Slot::Number(2)]);
    }

    #[test]
    fn unfillable_slot_does_not_block_the_update() {
        let mut case = Case::new(2, 0);
        case.hopeless = BTreeSet::from([Slot::Number(7)]);
        assert_eq!(case.step().replace, [Slot::Number(0)]);
        let mut case = Case::new(0, 2);
        case.hopeless = BTreeSet::from([Slot::Number(7)]);
        assert_eq!(case.step().state, Some((RolloutState::Completed, String::new())));
    }

    #[test]
    fn completion_is_recorded() {
        assert_eq!(Case::new(0, 3).step().state, Some((RolloutState::Completed, String::new())));
    }

    #[test]
    fn failures_pause_continue_or_roll_back() {
        let mut case = Case::new(3, 1);
        case.failed = BTreeSet::from([Slot::Number(3)]);
        assert_eq!(case.step().state.unwrap().0, RolloutState::Paused);
        case.service.spec.update.failure_action = FailureAction::Rollback;
        assert!(case.step().roll_back);
        case.service.spec.update.failure_action = FailureAction::Continue;
        assert_eq!(case.step().replace.len(), 1);
        case.service.spec.update.failure_action = FailureAction::Pause;
        case.service.spec.update.max_failure_ratio = 0.5;
        assert_eq!(case.step().replace.len(), 1);
    }

    #[test]
    fn tolerated_failure_does_not_block_other_slots() {
        let mut case = Case::new(3, 1);
        case.service.spec.update.failure_action = FailureAction::Continue;
        case.failed = BTreeSet::from([Slot::Number(0), Slot::Number(3)]);
        case.rows[3].phase = Phase::Starting;
        assert_eq!(case.step().replace, [Slot::Number(0)]);
        case.resting = BTreeSet::from([Slot::Number(0)]);
        assert_eq!(case.step().replace, [Slot::Number(1)]);
    }

    #[test]
    fn outdated_instances_are_replaced_after_a_rollback() {
        let mut case = Case::new(1, 2);
        case.state = RolloutState::RollbackCompleted;
        assert_eq!(case.step().state, Some((RolloutState::Updating, String::new())));
        case.rolled_back = true;
        assert_eq!(case.step().state, Some((RolloutState::RollbackStarted, String::new())));
    }

    #[test]
    fn an_update_that_runs_again_after_its_success_is_marked() {
        let mut case = Case::new(1, 2);
        case.state = RolloutState::Completed;
        assert_eq!(case.step().state, Some((RolloutState::Updating, CATCHING_UP.to_owned())));
    }

    #[test]
    fn a_paused_update_does_nothing() {
        let mut case = Case::new(3, 1);
        case.state = RolloutState::Paused;
        assert_eq!(case.step(), Step::default());
    }
}

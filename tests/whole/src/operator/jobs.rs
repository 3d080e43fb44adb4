//! Scheduled jobs beside the shop, and the promises of `docs/reference/jobs.md`.

use super::checks::FOLLOW_WITHIN;
use super::classes::SINGLE;
use super::{Failure, Operator};
use crate::machine::Container;
use crate::mesh::IMAGE;
use crate::plan::{Action, Feature, Step};
use kernel::sync::locked;
use kernel::time::{now_ms, since_boot};
use service::{Ms, Slot};
use std::collections::BTreeSet;

/// A job that must run for each of its times, and one that runs after it.
pub(super) const FIRST: &str = "extra-first";
pub(super) const SECOND: &str = "extra-second";
pub(super) const SINGLE_JOB: &str = "extra-single-job";
/// A start on a disk that has just become full counts as a failed attempt.
const RETRIES: &str = "--retries 5";
const EVERY_MS: Ms = 20_000;
/// The age at which a time must have its runs. One that waits for a silent node repeats after 30 s.
const DONE_AFTER_MS: Ms = 60_000;
/// The interval at which a scheduler reads the clock of its host.
const CLOCK_READ_MS: Ms = 5_000;
/// The longest restart of a node process that keeps its runs, in seconds.
const RESTART_S: u64 = 20;
/// The most containers that a job with a history of five runs may keep.
const CONTAINERS_MAX: usize = 30;

/// Returns true if the documents allow a run to repeat in this step.
pub(super) fn may_repeat(step: &Step) -> bool {
    step.actions.iter().any(|(action, _)| match action {
        Action::KilledNode => step.hold_s > RESTART_S,
        Action::LostCopies => false,
        Action::Drain(_) | Action::Restore => true,
        action => action.may_harm() || action.stops_node(),
    })
}

fn planned_time(container: &Container) -> Option<Ms> {
    if let Slot::Run(run) = container.slot { Some(run.time()) } else { None }
}

impl Operator {
    pub(super) fn create_jobs(&self) -> Result<(), Failure> {
        let schedule = format!("--schedule R//PT{}S", EVERY_MS / 1_000);
        let has_schedules = self.setup.has(Feature::Schedule);
        let all = [
            (has_schedules, format!("{FIRST} {schedule} --overlap queue --catch-up all {RETRIES}")),
            (has_schedules, format!("{SECOND} --after {FIRST} --overlap queue {RETRIES}")),
            (self.setup.has(Feature::Classes), format!("{SINGLE_JOB} {schedule} {SINGLE}")),
        ];
        let create = |flags| self.must(&format!("job create --history 5 --name {flags} {IMAGE}")).map(drop);
        all.iter().filter(|(is_wanted, _)| *is_wanted).try_for_each(|(_, flags)| create(flags))
    }

    /// Returns true if this step has a wrong clock that no majority corrects.
    fn follows_wrong_clock(&self) -> bool {
        let has_majority_clock = self.setup.members() > 2 && self.actions.len() == 1;
        !has_majority_clock && self.actions.iter().any(|(action, _)| matches!(action, Action::ClockJump(_)))
    }

    /// Allows the runs that the wrong clock has already planned. They may start in a later step.
    pub(super) fn allow_early_runs(&mut self) {
        for (action, _) in &self.actions {
            if let (Action::ClockJump(ms @ 1..), true) = (action, self.follows_wrong_clock()) {
                self.promises.reached_ms = now_ms() + ms.unsigned_abs() + CLOCK_READ_MS;
            }
        }
    }

    /// Checks a container that has just started, after the `earlier` ones of its service.
    pub(super) fn check_run(&self, new: &Container, earlier: &[(usize, Container)]) -> Result<(), Failure> {
        let Some(planned) = planned_time(new) else { return Ok(()) };
        let started = u128::from(now_ms()) - (since_boot() - new.started).as_millis();
        let twin = earlier.iter().map(|(_, other)| other).rfind(|other| other.slot == new.slot);
        let is_before = |other: &Container| other.slot == new.slot && other.started < new.started;
        let has_succeeded = |job| locked(&self.mesh.records).succeeded(job).any(is_before);
        let may_forget = self.actions.iter().any(|(action, _)| action.destroys() || *action == Action::Restore);
        if started + 1_000 < u128::from(planned) && !self.follows_wrong_clock() && planned > self.promises.reached_ms {
            Err(format!("run early: it starts {} ms before its time", u128::from(planned) - started))
        } else if twin.is_some_and(|twin| twin.started > self.promises.calm_since) {
            Err("run repeated: no fault explains its second start".to_owned())
        } else if new.service == SINGLE_JOB && has_succeeded(SINGLE_JOB) && !may_forget {
            Err("run repeated: a `single` job starts again after its success".to_owned())
        } else if new.service == SECOND && !has_succeeded(FIRST) {
            Err("out of order: the job before it has not succeeded".to_owned())
        } else {
            Ok(())
        }
    }

    /// Checks that the jobs have made up for all their times, and keep only their history.
    pub(super) fn check_runs(&mut self) -> Result<(), Failure> {
        let until = now_ms() - DONE_AFTER_MS;
        self.within(2 * FOLLOW_WITHIN, |operator| {
            let times =
                |job| BTreeSet::from_iter(locked(&operator.mesh.records).succeeded(job).filter_map(planned_time));
            let [first, second, single] = [FIRST, SECOND, SINGLE_JOB].map(times);
            let planned = std::iter::successors(first.first().copied(), |time| Some(time + EVERY_MS));
            // The first time may precede the creation of the second job.
            let mut due = planned.skip(1).take_while(|time| *time < until);
            let has = |feature| operator.setup.has(feature);
            let jobs = [(has(Feature::Schedule), FIRST, &first), (has(Feature::Classes), SINGLE_JOB, &single)];
            let is_idle = |done: &BTreeSet<Ms>| done.last().unwrap_or(&operator.created_ms) < &until;
            let all = operator.mesh.hosts.iter().flat_map(|host| host.machine.containers().into_values());
            if let Some(time) = due.find(|time| !first.contains(time) || !second.contains(time)) {
                let job = if first.contains(&time) { SECOND } else { FIRST };
                Err(format!("run lost: {job} has not run for {}", text::time::rfc3339(time * 1_000_000)))
            } else if let Some((_, job, _)) = jobs.iter().find(|(exists, _, done)| *exists && is_idle(done)) {
                Err(format!("run lost: {job} does not run"))
            } else if all.filter(|container| container.service == FIRST).count() > CONTAINERS_MAX {
                Err(format!("leftover: the containers of {FIRST} pile up"))
            } else {
                Ok(())
            }
        })
    }
}

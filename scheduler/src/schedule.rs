//! Decides which runs of a scheduled job are due, queued, active or over.
//!
//! [`Step::advance`] computes the next version of a job's [`RunLog`].
//! A run's id follows from its planned time, so nodes that plan at once plan the same run.
//! `core/runs.rs` stores the log and turns active runs into instances.

mod clock;

pub use clock::MeshClock;

use service::{CatchUp, Ms, NodeId, Overlap, Run, RunId, RunLog, RunState, Schedule, Timetable};

/// A time that is noticed later than this falls under the catch-up policy. A takeover from a dead
/// node takes a few seconds, and must not count as an outage.
pub const ON_TIME_MS: Ms = 60_000;
/// Maximum number of queued and active runs of one job. They share one row.
pub const OPEN_MAX: usize = 100;

/// One instance of a run.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    pub run: RunId,
    /// Number of attempts of the run that had failed before this one.
    pub number: u32,
    pub node: &'a NodeId,
    pub outcome: Outcome,
}

/// The effect of an attempt on its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The attempt has not ended, or its end says nothing about the program.
    Undecided,
    Succeeded,
    Failed {
        exit_code: Option<i32>,
    },
}

/// The inputs for advancing the log of one job.
#[derive(Debug)]
pub struct Step<'a> {
    pub schedule: &'a Schedule,
    pub timetable: &'a Timetable,
    /// The first time of the timetable after the log's cursor.
    pub next_ms: Option<Ms>,
    /// The logs of the jobs in `schedule.after`. Empty if one of those jobs is missing.
    pub predecessors: &'a [&'a RunLog],
    pub attempts: &'a [Attempt<'a>],
    /// Maximum number of active runs, if the job allows overlap.
    pub active_max: usize,
    /// The time of the mesh, in ms since 1970.
    pub now: Ms,
}

impl Step<'_> {
    /// Records results, ends late runs, plans the runs that are due and activates those that may
    /// start. A second call with the same inputs changes nothing.
    pub fn advance(&self, log: &mut RunLog) {
        self.attempts.iter().for_each(|attempt| self.observe(log, attempt));
        for run in log.runs.values_mut() {
            if deadline(self.schedule, run).is_some_and(|at| at <= self.now) {
                self.end(run, RunState::TimedOut);
            }
        }
        if !log.cursor.paused {
            self.plan(log);
        }
        self.activate(log);
        log.trim(self.schedule.history as usize);
    }

    fn observe(&self, log: &mut RunLog, attempt: &Attempt<'_>) {
        if log.has_forgotten(attempt.run) {
            return;
        }
        // The log lacks the run if its planner died before the row had spread.
        let is_full = log.open() >= OPEN_MAX;
        if is_full && !log.runs.contains_key(&attempt.run) {
            return;
        }
        let run = log.runs.entry(attempt.run).or_default();
        if run.state < RunState::Active {
            *run = self.active();
        }
        match attempt.outcome {
            Outcome::Succeeded if run.state != RunState::Succeeded => {
                run.exit_code = Some(0);
                run.node = Some(attempt.node.clone());
                self.end(run, RunState::Succeeded);
            }
            Outcome::Failed { exit_code } if run.state == RunState::Active && attempt.number >= run.failures => {
                run.failures = attempt.number.saturating_add(1);
                run.exit_code = exit_code;
                run.node = Some(attempt.node.clone());
            }
            _ => {}
        }
        if run.state == RunState::Active && run.failures > self.schedule.retries {
            self.end(run, RunState::Failed);
        }
    }

    /// Adds the runs that have become due. Runs that are noticed together do not overlap each
    /// other, but start one after the other.
    fn plan(&self, log: &mut RunLog) {
        let due = if self.schedule.after.is_empty() { self.due_by_time(log) } else { self.due_after_others(log) };
        let Some(first) = due.first().copied().map(RunId::at) else { return };
        let is_busy =
            log.runs.iter().any(|(id, run)| run.state.is_open() && !(*id >= first && due.contains(&id.time())));
        for id in due.into_iter().map(RunId::at) {
            log.cursor.planned_ms = log.cursor.planned_ms.max(id.time());
            let is_skipped = (is_busy && self.schedule.overlap == Overlap::Forbid) || log.open() >= OPEN_MAX;
            if !log.has_forgotten(id) {
                let skipped = Run { state: RunState::Skipped, ended_ms: Some(self.now), ..Run::default() };
                log.runs.entry(id).or_insert_with(|| if is_skipped { skipped } else { Run::default() });
            }
        }
    }

    /// Returns the times that need a run, and records those that the catch-up policy drops.
    fn due_by_time(&self, log: &mut RunLog) -> Vec<Ms> {
        let after = log.cursor.planned_ms;
        let Some(first) = self.next_ms.filter(|next| *next <= self.now) else { return Vec::new() };
        let late_until = self.now.saturating_sub(ON_TIME_MS).max(after);
        let mut due: Vec<Ms> = self.timetable.times(late_until).take_while(|time| *time <= self.now).collect();
        let kept = match self.schedule.catch_up {
            CatchUp::None => 0,
            CatchUp::Last => usize::from(due.is_empty()),
            CatchUp::All => OPEN_MAX.saturating_sub(due.len() + log.open()),
        };
        let previous = |until: Ms| self.timetable.last(after, until);
        let mut late = std::iter::successors(previous(late_until), |time| previous(time - 1));
        due.extend(late.by_ref().take(kept));
        if let Some(last) = late.next() {
            log.cursor.planned_ms = last;
            let missed = Run {
                state: RunState::Missed,
                ended_ms: Some(self.now),
                missed_until_ms: Some(last),
                ..Run::default()
            };
            if !log.has_forgotten(RunId::at(first)) {
                log.runs.entry(RunId::at(first)).or_insert(missed);
            }
        }
        due.sort_unstable();
        due
    }

    /// Returns one time for each round in which all predecessors have succeeded: the planned time
    /// of the last of those runs.
    fn due_after_others(&self, log: &RunLog) -> Vec<Ms> {
        let next = |after: &Ms| {
            let successes = self.predecessors.iter().map(|other| next_success(other, *after));
            successes.collect::<Option<Vec<Ms>>>()?.into_iter().max()
        };
        std::iter::successors(next(&log.cursor.planned_ms), next).collect()
    }

    fn activate(&self, log: &mut RunLog) {
        let mut open: Vec<&mut Run> = log.runs.values_mut().filter(|run| run.state.is_open()).collect();
        match self.schedule.overlap {
            Overlap::Allow => {
                open.sort_by_key(|run| run.state != RunState::Active);
                open.truncate(self.active_max);
            }
            Overlap::Replace => {
                let newest = open.pop();
                open.drain(..).for_each(|run| self.end(run, RunState::Replaced));
                open.extend(newest);
            }
            Overlap::Forbid | Overlap::Queue if open.iter().any(|run| run.state == RunState::Active) => open.clear(),
            Overlap::Forbid | Overlap::Queue => open.truncate(1),
        }
        open.into_iter().filter(|run| run.state == RunState::Queued).for_each(|run| *run = self.active());
    }

    fn active(&self) -> Run {
        Run { state: RunState::Active, started_ms: Some(self.now), ..Run::default() }
    }

    fn end(&self, run: &mut Run, state: RunState) {
        run.state = state;
        run.ended_ms = Some(self.now);
    }
}

/// Returns the time at which an active run times out.
#[must_use]
pub fn deadline(schedule: &Schedule, run: &Run) -> Option<Ms> {
    let started = run.started_ms.filter(|_| run.state == RunState::Active && schedule.deadline_ms > 0)?;
    Some(started.saturating_add(schedule.deadline_ms))
}

/// Returns the planned time of the first run after `after` that has succeeded. An open run hides
/// the later ones, so that the result does not depend on the order in which runs end.
#[must_use]
pub fn next_success(log: &RunLog, after: Ms) -> Option<Ms> {
    let mut later = log.runs.iter().filter(|(id, _)| id.time() > after);
    let (id, run) = later.find(|(_, run)| run.state.is_open() || run.state == RunState::Succeeded)?;
    (run.state == RunState::Succeeded).then(|| id.time())
}

/// The reason why a job takes no further run on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Busy {
    #[error("an earlier run has not ended, and the job forbids overlap")]
    Forbidden,
    #[error("{OPEN_MAX} runs are queued or active")]
    Full,
}

/// Queues a run that a user has asked for, also while the job is paused.
pub fn request_run(schedule: &Schedule, log: &mut RunLog, now: Ms) -> Result<RunId, Busy> {
    match log.open() {
        1.. if schedule.overlap == Overlap::Forbid => return Err(Busy::Forbidden),
        OPEN_MAX.. => return Err(Busy::Full),
        _ => {}
    }
    let from = now.max(log.forgotten_ms.saturating_add(1));
    // Whole seconds belong to the timetable.
    let times = (from..from.saturating_add(1_000)).filter(|time| !time.is_multiple_of(1_000));
    let id = times.map(RunId::at).find(|id| !log.runs.contains_key(id)).ok_or(Busy::Full)?;
    log.runs.insert(id, Run::default());
    Ok(id)
}

/// Pauses or resumes a job. The times of a pause are not caught up. Resuming also takes back a
/// cursor that a wrong clock has moved into the future.
///
/// `log` may be outdated. So the cursor changes even if it seems to be in that state already, and
/// its epoch is the time, which exceeds the epochs of the changes that this node has missed.
pub fn set_paused(log: &mut RunLog, paused: bool, now: Ms) {
    let cursor = &mut log.cursor;
    let planned_ms = if paused || cursor.paused { now } else { cursor.planned_ms.min(now) };
    *cursor = service::RunCursor { epoch: cursor.epoch.saturating_add(1).max(now), paused, planned_ms };
}

#[cfg(test)]
mod tests;

//! Describes a scheduled job: its next times, and the reason for the state of each run.

use super::{Cluster, Core, Job, Known};
use crate::condition::{LAST_LOG, TEXT_CHARS_MAX, one_line};
use crate::core::causes::reason;
use crate::schedule::{ON_TIME_MS, OPEN_MAX, next_success};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{InstanceRow, Ms, NodeLiveness, Overlap, Phase, Run, RunId, RunState, Schedule, Slot};
use std::time::Duration;
use text::quantity::show_duration;

/// Number of future times in a status.
const NEXT_TIMES: usize = 3;

/// The state of a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ScheduleStatus {
    /// The job's expressions, or the jobs that it runs after.
    pub summary: String,
    /// True if the job's triggers start no runs.
    pub paused: bool,
    /// The next three times in the job's time zone. Empty while the job is paused.
    pub next: Vec<String>,
    /// The reason why the job has no next time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// The open runs and the latest ended ones, oldest first.
    pub runs: Vec<RunView>,
}

/// A run with the reason for its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RunView {
    pub id: RunId,
    /// The planned time in the job's time zone.
    pub planned: String,
    pub run: Run,
    /// The name of the node of the latest attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// One line that explains the state. Empty for a run that has succeeded.
    pub reason: String,
}

impl Cluster {
    fn attempt_progress(&self, row: &InstanceRow) -> String {
        let is_silent = self.nodes.get(&row.node).is_none_or(|node| node.liveness != NodeLiveness::Alive);
        let text = match row.phase {
            _ if is_silent => "its node is silent; the run starts elsewhere unless that node returns",
            Phase::Running => "running",
            Phase::Stopping => return format!("stopping: {}", row.message),
            _ => "starting",
        };
        text.to_owned()
    }
}

impl Core {
    /// Returns the state of a scheduled job, or `None` for any other service.
    #[must_use]
    pub fn schedule_status(&self, name: &str, now: Ms) -> Option<ScheduleStatus> {
        let known = self.services.get(name)?;
        let schedule = known.service.spec.schedule.as_ref()?;
        let job = self.schedules.jobs.get(name)?;
        let cursor = job.log.cursor;
        let count = if cursor.paused { 0 } else { NEXT_TIMES };
        let times = job.timetable.times(cursor.planned_ms.max(self.mesh_time(now))).take(count);
        let next: Vec<String> = times.map(|time| job.timetable.show(time)).collect();
        let awaited = || {
            let is_awaited =
                |other: &&String| self.run_log(other).is_none_or(|log| next_success(log, cursor.planned_ms).is_none());
            let names: Vec<&str> = schedule.after.iter().filter(is_awaited).map(String::as_str).collect();
            (!names.is_empty()).then(|| format!("waits for {} to succeed", names.join(" and ")))
        };
        let waiting = match () {
            () if cursor.paused => Some("paused".to_owned()),
            () if schedule.cron.is_empty() => awaited(),
            () => next.is_empty().then(|| "no time is left".to_owned()),
        };
        let runs = job.log.runs.keys().filter_map(|id| self.run_view(name, *id)).collect();
        Some(ScheduleStatus { summary: schedule.summary(), paused: cursor.paused, next, waiting, runs })
    }

    /// Returns one run of a scheduled job.
    #[must_use]
    pub fn run_view(&self, name: &str, id: RunId) -> Option<RunView> {
        let known = self.services.get(name)?;
        let schedule = known.service.spec.schedule.as_ref()?;
        let job = self.schedules.jobs.get(name)?;
        let run = job.log.runs.get(&id)?;
        let rows = self.instances_of(&known.row.id).filter(|row| row.slot == Slot::Run(id));
        let last = rows.max_by_key(|&row| (!row.phase.ended(), row.phase != Phase::Shutdown, row.attempt, &row.id));
        let node = run.node.as_ref().filter(|_| !run.state.is_open()).or_else(|| Some(&last?.node));
        Some(RunView {
            id,
            planned: job.timetable.show(id.time()),
            run: run.clone(),
            node_name: node.map(|node| one_line(&self.name_of(node), TEXT_CHARS_MAX)),
            reason: one_line(&self.run_reason(known, schedule, job, run, last), TEXT_CHARS_MAX),
        })
    }

    /// Returns the time up to which a job is planned if that lies in the future, as after a wrong
    /// clock, and whether resuming the job takes it back.
    pub(in crate::core) fn planned_ahead(&self, name: &str, now: Ms) -> Option<(String, bool)> {
        let job = self.schedules.jobs.get(name)?;
        let limit = self.mesh_time(now).saturating_add(ON_TIME_MS);
        let planned_ms = job.log.cursor.planned_ms.max(job.log.forgotten_ms);
        (planned_ms > limit).then(|| (job.timetable.show(planned_ms), job.log.forgotten_ms <= limit))
    }

    fn run_reason(
        &self,
        known: &Known,
        schedule: &Schedule,
        job: &Job,
        run: &Run,
        last: Option<&InstanceRow>,
    ) -> String {
        let failure = || match (last.filter(|row| row.phase == Phase::Failed), run.exit_code) {
            (Some(row @ InstanceRow { last_log: Some(line), .. }), _) => {
                format!("{}{LAST_LOG}{line}", reason(row))
            }
            (Some(row), _) => reason(row),
            (None, Some(code)) => format!("exit code {code}"),
            (None, None) => "its container did not start".to_owned(),
        };
        match run.state {
            RunState::Missed => {
                let until = job.timetable.show(run.missed_until_ms.unwrap_or_default());
                format!(
                    "no node planned the times up to {until} within a minute, and catch-up is {}",
                    schedule.catch_up
                )
            }
            RunState::Skipped if schedule.overlap == Overlap::Forbid => {
                "an earlier run had not ended, and overlap is forbid".to_owned()
            }
            RunState::Skipped => format!("{OPEN_MAX} earlier runs had not ended"),
            RunState::Queued
                if schedule.overlap == Overlap::Allow
                    && job.log.open() > self.runs_within_quotas(&known.service.spec) =>
            {
                "waits for its turn, because another run would exceed the quota".to_owned()
            }
            RunState::Queued => "waits for its turn".to_owned(),
            RunState::Active => match last {
                Some(row) if !row.phase.ended() => self.attempt_progress(row),
                _ => match self.no_fit(&known.row.spec.name) {
                    Some(why) => why,
                    None if run.failures > 0 => format!("waits for a retry after: {}", failure()),
                    None => "waits for a node to take it".to_owned(),
                },
            },
            RunState::Replaced => "a later run became due, and overlap is replace".to_owned(),
            RunState::TimedOut => {
                let limit = show_duration(Duration::from_millis(schedule.deadline_ms));
                let verb = if last.is_some() { "ended" } else { "found a node" };
                format!("it had not {verb} within its deadline of {limit}")
            }
            RunState::Failed => failure(),
            RunState::Succeeded => String::new(),
        }
    }
}

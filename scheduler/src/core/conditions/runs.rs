//! The conditions of a scheduled job.

use super::Diagnosis;
use super::services::about;
use crate::condition::{Condition, Kind, Severity};
use crate::core::Known;
use access::Message;
use service::{RunState, Schedule};

impl Diagnosis<'_> {
    pub(super) fn of_runs(&self, known: &Known, schedule: &Schedule) -> Vec<Condition> {
        let name = &known.row.spec.name;
        let Some(log) = self.core.run_log(name) else { return Vec::new() };
        let mut found = Vec::from_iter(self.blocked(known, schedule));
        if log.cursor.paused {
            let paused = about(known, Kind::SchedulePaused, "its schedule is paused").severity(Severity::Info);
            found.push(paused.remedy(&format!("resume it: shoal job resume {name}")));
        }
        let waits = self.core.volume_waits(name);
        found.extend(waits.first().map(|wait| self.volume(wait)));
        if let Some(why) = self.core.no_fit(name).filter(|_| waits.is_empty()) {
            let remedy = "add or activate a node, free resources, or loosen the constraints";
            found.push(about(known, Kind::Unschedulable, &why).remedy(remedy));
        }
        let decided = log.runs.iter().rfind(|(_, run)| run.state >= RunState::TimedOut);
        let failed = decided.filter(|(_, run)| run.state != RunState::Succeeded);
        if let Some(view) = failed.and_then(|(id, _)| self.core.run_view(name, *id)) {
            let id = view.id;
            let remedy =
                format!("read its output: shoal job logs --run {id} {name}; run it again: shoal job run {name}");
            found.push(about(known, Kind::JobFailed, &format!("run {id} failed: {}", view.reason)).remedy(&remedy));
        }
        let dropped = log.runs.last_key_value().filter(|(_, run)| run.state <= RunState::Skipped);
        if let Some(view) = dropped.and_then(|(id, _)| self.core.run_view(name, *id)) {
            let cause = format!("run {} did not start: {}", view.id, view.reason);
            let remedy = format!("list its runs: shoal job history {name}; run it now: shoal job run {name}");
            found.push(about(known, Kind::RunSkipped, &cause).remedy(&remedy));
        }
        found
    }

    /// Reports a job whose triggers cannot fire.
    fn blocked(&self, known: &Known, schedule: &Schedule) -> Option<Condition> {
        let name = &known.row.spec.name;
        let schedule_of = |other: &str| self.core.service(other)?.0.spec.schedule.as_ref();
        let change = format!("shoal job update --after JOB {name}");
        let (cause, remedy) = if let Some(other) = schedule.after.iter().find(|other| schedule_of(other).is_none()) {
            (format!("it runs after {other}, which is not a scheduled job"), format!("create that job, or: {change}"))
        } else if let Some(cycle) = schedule.cycle(name, schedule_of) {
            let names = Message::about(&cycle, format!(": {}", cycle.join(" after ")), "");
            let cause = Message::from("the jobs wait for each other").and(names);
            let remedy = format!("break the cycle: {change}");
            return Some(about(known, Kind::ScheduleBlocked, "").naming(cause).remedy(&remedy));
        } else {
            let (time, can_resume) = self.core.planned_ahead(name, self.now)?;
            let step = if can_resume { format!("shoal job resume {name}") } else { "create the job again".to_owned() };
            (
                format!("its runs up to {time} were planned by a wrong clock"),
                format!("correct the clocks, then: {step}"),
            )
        };
        Some(about(known, Kind::ScheduleBlocked, &cause).remedy(&remedy))
    }
}

//! The schedule of a job: when its runs start, and what happens if they overlap, fail or are late.

use super::{Mode, RestartCondition, ServiceSpec, check_name};
use crate::time::Ms;
use crate::timetable::{Timetable, TimetableError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use strum_macros::{Display, EnumString};

/// Maximum number of expressions of one job, and of the jobs that it runs after.
const TRIGGERS_MAX: usize = 32;
/// The permitted numbers of ended runs that a job remembers. The jobs that run after it read them,
/// and all of them share one row.
const HISTORY: RangeInclusive<u32> = 5..=200;

/// The rules by which a job runs repeatedly. Each run is one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct Schedule {
    /// Cron expressions, `@every DURATION` or ISO 8601 repetitions. The job runs at the times of
    /// all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cron: Vec<String>,
    /// The IANA name of the time zone of the expressions.
    pub time_zone: String,
    /// The names of scheduled jobs. This job runs when each of them has succeeded again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    pub overlap: Overlap,
    pub catch_up: CatchUp,
    /// Milliseconds after which a run fails, with its retries and its wait for a node; 0 for no
    /// limit.
    pub deadline_ms: Ms,
    /// Number of further attempts after a run has failed.
    pub retries: u32,
    /// Number of ended runs whose results and logs are kept.
    pub history: u32,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            cron: Vec::new(),
            time_zone: "UTC".to_owned(),
            after: Vec::new(),
            overlap: Overlap::default(),
            catch_up: CatchUp::default(),
            deadline_ms: 0,
            retries: 0,
            history: 20,
        }
    }
}

/// The treatment of a run that becomes due before an earlier run has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    /// Skip the new run.
    #[default]
    Forbid,
    /// Start the new run when the earlier ones have ended.
    Queue,
    /// Start the new run beside the earlier ones.
    Allow,
    /// Stop the earlier run, and then start the new one.
    Replace,
}

/// The treatment of times that passed over a minute ago while no node could plan a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum CatchUp {
    /// Run none of them.
    None,
    /// Run the last of them.
    #[default]
    Last,
    /// Run all of them, up to a limit.
    All,
}

impl Schedule {
    /// The mode of every scheduled job.
    pub const MODE: Mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };

    /// Parses the expressions. A repetition without a start begins just after `created_ms`.
    pub fn timetable(&self, created_ms: Ms) -> Result<Timetable, TimetableError> {
        Timetable::new(&self.cron, &self.time_zone, created_ms)
    }

    /// Returns true if both schedules have equal expressions, zones and predecessors.
    #[must_use]
    pub fn has_triggers_of(&self, other: &Self) -> bool {
        self.cron == other.cron && self.time_zone == other.time_zone && self.after == other.after
    }

    /// Describes the triggers, such as `0 3 * * * (Asia/Shanghai)` or `after extract`.
    #[must_use]
    pub fn summary(&self) -> String {
        match self.time_zone.as_str() {
            _ if self.cron.is_empty() => format!("after {}", self.after.join(", ")),
            "UTC" => self.cron.join("; "),
            zone => format!("{} ({zone})", self.cron.join("; ")),
        }
    }

    /// Returns the name of the first invalid field, with the reason.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        if self.cron.is_empty() == self.after.is_empty() {
            let reason = "a job needs either times or jobs to run after, and cannot have both";
            return Err(("schedule.cron", reason.to_owned()));
        }
        for (field, list) in [("schedule.cron", &self.cron), ("schedule.after", &self.after)] {
            if list.len() > TRIGGERS_MAX {
                return Err((field, format!("{} entries exceed the limit of {TRIGGERS_MAX}", list.len())));
            }
        }
        self.after
            .iter()
            .try_for_each(|name| check_name(name))
            .map_err(|error| ("schedule.after", error.to_string()))?;
        if !HISTORY.contains(&self.history) {
            let reason = format!("{} is not between {} and {}", self.history, HISTORY.start(), HISTORY.end());
            return Err(("schedule.history", reason));
        }
        // The search for a time that does not exist takes long, so no row may hold such an
        // expression. Only a node knows whether the last time has passed.
        let fires = self.timetable(0).and_then(|timetable| timetable.check_fires(0));
        fires.map_err(|error| (error.field(), error.to_string()))
    }

    /// Returns the names along a cycle from the job `name` back to itself, if this schedule closes
    /// one. `others` looks up the schedule of another job.
    pub fn cycle<'a>(&'a self, name: &'a str, others: impl Fn(&str) -> Option<&'a Self>) -> Option<Vec<&'a str>> {
        let mut seen = BTreeSet::new();
        let mut path = vec![(name, self.after.iter())];
        while let Some((_, rest)) = path.last_mut() {
            match rest.next() {
                None => drop(path.pop()),
                Some(next) if next == name => return Some(path.iter().map(|(job, _)| *job).chain([name]).collect()),
                Some(next) if seen.insert(next) => {
                    path.extend(others(next).map(|schedule| (next.as_str(), schedule.after.iter())));
                }
                Some(_) => {}
            }
        }
        None
    }
}

impl ServiceSpec {
    pub(super) fn check_schedule(&self) -> Result<(), (&'static str, String)> {
        let Some(schedule) = &self.schedule else { return Ok(()) };
        if !matches!(self.mode, Mode::ReplicatedJob { completions: 1, max_concurrent: _ }) {
            return Err(("replicas", "a scheduled job is a replicated job with one task".to_owned()));
        }
        let restart = &self.template.restart;
        let forbids_retries = restart.condition == RestartCondition::None && schedule.retries > 0;
        if restart.max_attempts != 0 || restart.window_ms != 0 || forbids_retries {
            let reason = "the retries of a scheduled job replace all of its restart policy except the delay";
            return Err(("schedule.retries", reason.to_owned()));
        }
        if schedule.overlap == Overlap::Allow && self.fixed_addresses().next().is_some() {
            return Err(("schedule.overlap", "runs that overlap cannot share a fixed address".to_owned()));
        }
        schedule.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(names: &[&str]) -> Schedule {
        Schedule { after: names.iter().map(ToString::to_string).collect(), ..Schedule::default() }
    }

    #[test]
    fn a_cycle_is_named_and_a_diamond_is_none() {
        let jobs = [("a", after(&["root"])), ("b", after(&["root"])), ("c", after(&["a", "b"]))];
        let find = |name: &str| jobs.iter().find(|(job, _)| *job == name).map(|(_, schedule)| schedule);
        assert_eq!(after(&["c", "a"]).cycle("d", |name| find(name)), None);
        assert_eq!(after(&["c"]).cycle("root", |name| find(name)).unwrap(), ["root", "c", "a", "root"]);
        assert_eq!(after(&["x"]).cycle("x", |name| find(name)).unwrap(), ["x", "x"]);
    }

    #[test]
    fn a_bad_schedule_names_its_field_and_a_good_one_keeps_the_revision() {
        let plain = ServiceSpec { mode: Schedule::MODE, ..ServiceSpec::new("job", "a") };
        let accept = |schedule| ServiceSpec { schedule: Some(schedule), ..plain.clone() }.accept();
        let field = |schedule| accept(schedule).unwrap_err().field;
        assert_eq!(accept(after(&["a"])).unwrap().revision, plain.revision());
        assert_eq!(field(after(&[])), "schedule.cron");
        assert_eq!(field(Schedule { cron: vec!["@daily".to_owned()], ..after(&["a"]) }), "schedule.cron");
        assert_eq!(field(Schedule { time_zone: "Mars/Olympus".to_owned(), ..after(&["a"]) }), "schedule.time_zone");
        assert_eq!(field(Schedule { cron: vec!["0 0 30 2 *".to_owned()], ..after(&[]) }), "schedule.cron");
        assert_eq!(field(Schedule { history: 0, ..after(&["a"]) }), "schedule.history");
    }
}

//! The runs of a scheduled job, which the job's row in the table `rollout` stores.
//!
//! Any node may write that row, and a concurrent write replaces it. Each node therefore merges the
//! versions that it sees. The merge gives one result in any order, and never reopens a run.

use crate::node_id::NodeId;
use crate::time::Ms;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use strum_macros::Display;
use thiserror::Error;

/// Maximum number of runs in a log, whatever a peer sends. It exceeds the longest history plus the
/// open runs.
const RUNS_MAX: usize = 512;
/// The end of the year 9998, the latest time that an id can express.
const TIME_MAX: Ms = 253_370_764_799_000;

/// Identifies a run within its job by its planned time, such as `20270101T030000Z`.
///
/// Schedules fire at whole seconds. A run that a user has asked for has milliseconds, as in
/// `20270101T031512-042Z`. A run that follows another job takes over the id of that job's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(Ms);

/// An error from parsing a [`RunId`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{text:?} is not the id of a run, such as 20270101T030000Z")]
pub struct RunIdError {
    pub text: String,
}

impl RunId {
    /// Returns the id of the run that is planned for `time`, in ms since 1970.
    #[must_use]
    pub fn at(time: Ms) -> Self {
        Self(time.min(TIME_MAX))
    }

    /// Returns the planned time, in ms since 1970.
    #[must_use]
    pub fn time(self) -> Ms {
        self.0
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = jiff::Timestamp::from_millisecond(self.0.cast_signed()).map_err(|_| fmt::Error)?;
        let civil = Offset::UTC.to_datetime(time);
        write!(f, "{:04}{:02}{:02}", civil.year(), civil.month(), civil.day())?;
        write!(f, "T{:02}{:02}{:02}", civil.hour(), civil.minute(), civil.second())?;
        match self.0 % 1_000 {
            0 => f.write_str("Z"),
            millis => write!(f, "-{millis:03}Z"),
        }
    }
}

impl FromStr for RunId {
    type Err = RunIdError;
    fn from_str(text: &str) -> Result<Self, RunIdError> {
        let parse = || {
            let civil: DateTime = text.strip_suffix('Z')?.replace('-', ".").parse().ok()?;
            let time = Ms::try_from(Offset::UTC.to_timestamp(civil).ok()?.as_millisecond()).ok()?;
            Some(Self::at(time)).filter(|id| id.to_string() == text)
        };
        parse().ok_or_else(|| RunIdError { text: text.to_owned() })
    }
}

impl JsonSchema for RunId {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "RunId".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let description = "The planned time of a run, such as `20270101T030000Z`";
        schemars::json_schema!({"type": "string", "x-public": true, "description": description})
    }
}

impl Serialize for RunId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RunId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The state of a run. If two nodes disagree, the later variant wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum RunState {
    /// No node planned the run in time, and the catch-up policy dropped it.
    Missed,
    /// The run did not start, because earlier runs had not ended.
    Skipped,
    /// The run waits for earlier runs to end.
    #[default]
    Queued,
    /// The run needs a node, is running, or waits for a retry.
    Active,
    /// A later run stopped this one.
    Replaced,
    /// The run had not ended at its deadline.
    TimedOut,
    /// The last attempt failed.
    Failed,
    /// An attempt exited with code 0.
    Succeeded,
}

impl RunState {
    /// Returns true if the run has yet to start or to end.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Queued | Self::Active)
    }
}

/// One run of a job. Times are in ms since 1970. Of two versions, the greater one wins.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Run {
    pub state: RunState,
    /// Number of attempts that have failed.
    #[serde(default)]
    pub failures: u32,
    /// Time at which the run became active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<Ms>,
    /// Time at which the run ended or was dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<Ms>,
    /// The exit code of the last attempt that ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// The node of the last attempt that ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// For a missed run, the last of the consecutive times that were missed with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed_until_ms: Option<Ms>,
}

/// The point up to which a job's triggers are used up. Of two versions, the greater one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct RunCursor {
    /// Raised to the time, in ms since 1970, whenever a user pauses or resumes the job.
    pub epoch: u64,
    /// True if the job's triggers start no runs.
    pub paused: bool,
    /// No run is planned for this time or an earlier one any more, in ms since 1970.
    pub planned_ms: Ms,
}

/// The open and the latest ended runs of a scheduled job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RunLog {
    pub cursor: RunCursor,
    /// A run up to this planned time that `runs` lacks has ended, and never starts again.
    pub forgotten_ms: Ms,
    #[schemars(with = "BTreeMap<String, Run>")]
    pub runs: BTreeMap<RunId, Run>,
}

impl RunLog {
    /// Returns the log of a job that was created at `created_ms`.
    #[must_use]
    pub fn new(created_ms: Ms) -> Self {
        Self { cursor: RunCursor { planned_ms: created_ms, ..RunCursor::default() }, ..Self::default() }
    }

    /// Returns true if the run has left the history.
    #[must_use]
    pub fn has_forgotten(&self, id: RunId) -> bool {
        id.time() <= self.forgotten_ms && !self.runs.contains_key(&id)
    }

    /// Returns true if the run must not start again.
    #[must_use]
    pub fn has_ended(&self, id: RunId) -> bool {
        self.has_forgotten(id) || self.runs.get(&id).is_some_and(|run| run.state > RunState::Active)
    }

    /// Returns the ids of the runs in `state`, oldest first.
    pub fn in_state(&self, state: RunState) -> impl DoubleEndedIterator<Item = RunId> {
        self.runs.iter().filter(move |(_, run)| run.state == state).map(|(id, _)| *id)
    }

    /// Returns the number of runs that are queued or active.
    #[must_use]
    pub fn open(&self) -> usize {
        self.runs.values().filter(|run| run.state.is_open()).count()
    }

    /// Adds the knowledge of another version of the log.
    pub fn merge(&mut self, other: &Self) {
        self.runs.retain(|id, _| !other.has_forgotten(*id));
        for (id, run) in &other.runs {
            match self.runs.get_mut(id) {
                Some(own) if *own < *run => own.clone_from(run),
                None if id.time() > self.forgotten_ms => drop(self.runs.insert(*id, run.clone())),
                _ => {}
            }
        }
        self.cursor = self.cursor.max(other.cursor);
        self.forgotten_ms = self.forgotten_ms.max(other.forgotten_ms);
        while self.runs.len() > RUNS_MAX
            && let Some((id, _)) = self.runs.pop_first()
        {
            self.forgotten_ms = self.forgotten_ms.max(id.time());
        }
    }

    /// Forgets all ended runs but the `history` that ended last.
    pub fn trim(&mut self, history: usize) {
        let ended = self.runs.iter().filter(|(_, run)| !run.state.is_open());
        let mut ended: Vec<_> = ended.map(|(id, run)| (run.ended_ms, *id)).collect();
        ended.sort_unstable();
        for (_, id) in ended.into_iter().rev().skip(history) {
            self.runs.remove(&id);
            self.forgotten_ms = self.forgotten_ms.max(id.time());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Rng;

    #[test]
    fn ids_round_trip_through_text() {
        for (time, text) in [(1_798_772_400_000, "20270101T030000Z"), (1_798_772_400_042, "20270101T030000-042Z")] {
            assert_eq!(RunId::at(time).to_string(), text);
            assert_eq!(text.parse(), Ok(RunId::at(time)));
        }
        assert_eq!(RunId::at(Ms::MAX).to_string().parse(), Ok(RunId::at(Ms::MAX)));
        assert!(["", "7", "20270101Z", "19600101T000000Z"].iter().all(|text| text.parse::<RunId>().is_err()));
    }

    #[test]
    fn the_order_of_merges_does_not_matter_and_no_run_reopens() {
        let mut rng = Rng::new(1);
        let mut random = || {
            let states = [RunState::Skipped, RunState::Queued, RunState::Active, RunState::Succeeded];
            let mut log = RunLog { forgotten_ms: rng.next_u64() % 6, ..RunLog::new(rng.next_u64() % 6) };
            for state in states {
                log.runs.insert(RunId::at(rng.next_u64() % 8), Run { state, ..Run::default() });
            }
            log
        };
        let merged = |first: &RunLog, second: &RunLog| {
            let mut log = first.clone();
            log.merge(second);
            log
        };
        for _ in 0..500 {
            let [a, b, c] = [random(), random(), random()];
            let all = merged(&merged(&a, &b), &c);
            assert_eq!(all, merged(&merged(&c, &b), &a));
            assert_eq!(all, merged(&all, &b));
            assert!((0..8).map(RunId::at).all(|id| !a.has_ended(id) || all.has_ended(id)));
        }
    }
}

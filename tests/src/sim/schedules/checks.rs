//! The promises of scheduled jobs, checked against what the containers did.
//!
//! - Every planned time has a container that succeeded, unless the job's policy dropped it openly.
//! - No container starts for a time that was not planned, or before that time.
//! - An attempt starts twice only across a partition, or after the power of its host failed.
//! - The rows of a job stay bounded.

use super::BEGIN;
use scheduler::core::Core;
use service::{CatchUp, InstanceRow, Ms, Overlap, RolloutRow, RunId, RunState, ServiceRow, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// The largest error of a clock that counts as right.
const SKEW_MS: Ms = 2_000;
/// The time after a run's start in which a power failure can lose it: the longest run, and the
/// spread of its result.
const EXPOSED_MS: Ms = 121_000;

/// The counts of one history.
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    pub faults: usize,
    /// The planned times of all jobs.
    pub planned: usize,
    /// The times that a policy dropped.
    pub dropped: usize,
    pub repeated_by_partition: usize,
    pub repeated_by_power: usize,
}

#[derive(Debug)]
struct Start {
    job: String,
    run: RunId,
    attempt: u32,
    at: Ms,
    has_succeeded: bool,
    has_lost_power: bool,
}

#[derive(Debug, Default)]
pub(super) struct Record {
    /// The started containers, by instance id.
    starts: BTreeMap<String, Start>,
    /// The times that a job's row has listed as skipped or missed, by job and first time.
    dropped: BTreeMap<(String, Ms), Ms>,
    pub(super) partitions: Vec<Range<Ms>>,
    pub(super) totals: Totals,
}

impl Record {
    pub(super) fn started(&mut self, row: &InstanceRow, at: Ms) {
        let Slot::Run(run) = row.slot else { panic!("{} is not a run", row.slot) };
        let job = row.service.clone();
        let start = Start { job, run, attempt: row.attempt, at, has_succeeded: false, has_lost_power: false };
        // After a power failure, an instance that had not reported its container starts again.
        if let Some(earlier) = self.starts.insert(row.id.clone(), start) {
            self.starts.insert(format!("{}-{}", row.id, earlier.at), earlier);
        }
    }

    pub(super) fn succeeded(&mut self, id: &str) {
        self.starts.get_mut(id).into_iter().for_each(|start| start.has_succeeded = true);
    }

    pub(super) fn lost_power(&mut self, id: &str, now: Ms) {
        self.starts.get_mut(id).into_iter().for_each(|start| start.has_lost_power |= now < start.at + EXPOSED_MS);
    }

    pub(super) fn written(&mut self, job: &str, row: &RolloutRow) {
        for (id, run) in row.runs.iter().flat_map(|log| &log.runs).filter(|(_, run)| run.state <= RunState::Skipped) {
            self.dropped.insert((job.to_owned(), id.time()), run.missed_until_ms.unwrap_or_else(|| id.time()));
        }
    }

    /// Checks all times before `end`.
    pub(super) fn check<'a>(
        &self,
        jobs: &[ServiceRow],
        cores: impl Iterator<Item = &'a Core>,
        end: Ms,
    ) -> Result<Totals, String> {
        let mut totals = self.totals;
        let mut by_run: BTreeMap<(&str, RunId), Vec<&Start>> = BTreeMap::new();
        for start in self.starts.values().filter(|start| start.run.time() < end || start.at < end - SKEW_MS) {
            by_run.entry((&start.job, start.run)).or_default().push(start);
        }
        let mut times: BTreeMap<&str, BTreeSet<Ms>> = BTreeMap::new();
        for row in jobs {
            let name = row.spec.name.as_str();
            let schedule = row.spec.schedule.as_ref().ok_or("a job has no schedule")?;
            let timetable = schedule.timetable(BEGIN).map_err(|error| error.to_string())?;
            let own = || timetable.times(BEGIN).take_while(|time| *time < end).collect();
            let planned: BTreeSet<Ms> = schedule.after.first().map_or_else(own, |other| times[other.as_str()].clone());
            let may_drop = schedule.overlap == Overlap::Forbid || schedule.catch_up != CatchUp::All;
            for id in planned.iter().copied().map(RunId::at) {
                let mut starts = by_run.remove(&(name, id)).unwrap_or_default();
                starts.sort_by_key(|start| start.at);
                totals.planned += 1;
                if starts.is_empty() && may_drop && self.dropped_by(name).any(|range| range.contains(&id.time())) {
                    totals.dropped += 1;
                    continue;
                }
                self.check_run(&starts, &mut totals).map_err(|why| format!("run {id} of {name} {why}: {starts:?}"))?;
            }
            times.insert(name, planned);
        }
        if let Some((name, id)) = by_run.keys().next() {
            return Err(format!("run {id} of {name} was never planned"));
        }
        for core in cores {
            // A history of five runs, each with a few attempts.
            if let Some(row) = jobs.iter().find(|row| core.instances_of(&row.id).count() > 30) {
                return Err(format!("the instances of {} pile up", row.spec.name));
            }
        }
        Ok(totals)
    }

    fn dropped_by(&self, job: &str) -> impl Iterator<Item = RangeInclusive<Ms>> {
        let entries = self.dropped.range((job.to_owned(), 0)..=(job.to_owned(), Ms::MAX));
        entries.map(|((_, first), last)| *first..=*last)
    }

    fn check_run(&self, starts: &[&Start], totals: &mut Totals) -> Result<(), &'static str> {
        if !starts.iter().any(|start| start.has_succeeded) {
            return Err("was lost");
        }
        for (position, start) in starts.iter().enumerate() {
            if start.at + SKEW_MS < start.run.time() {
                return Err("started early");
            }
            let mut twins = starts[..position].iter().filter(|old| old.attempt == start.attempt || old.has_succeeded);
            let Some(twin) = twins.next_back() else { continue };
            if self.partitions.iter().any(|cut| cut.start <= start.at && twin.at <= cut.end) {
                totals.repeated_by_partition += 1;
            } else if twin.has_lost_power {
                totals.repeated_by_power += 1;
            } else {
                return Err("started twice");
            }
        }
        Ok(())
    }
}

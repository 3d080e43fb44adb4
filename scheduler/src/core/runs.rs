//! Keeps the logs of scheduled jobs, and decides whether a local instance of a run may start.
//!
//! Each run is a slot of its job. Three rules keep a connected mesh from starting a run twice:
//!
//! - A node that has just started waits for the logs of its peers before it acts.
//! - A node announces an instance a moment before it starts it, and yields to a rival.
//! - An instance on a silent node keeps its run for a while, because a node process can restart
//!   without harm to its containers.

mod status;

pub use status::{RunView, ScheduleStatus};

use super::stewardship::Wake;
use super::{Action, Cluster, Core, Known};
use crate::reconcile::NodeEffect;
use crate::schedule::{Attempt, MeshClock, Outcome, Step, deadline};
use crate::steward::{PATIENCE_MS, Rank};
use service::{
    FailureKind, InstanceRow, Ms, NodeLiveness, Overlap, Phase, RolloutRow, RolloutState, RunId, RunLog, RunState,
    Schedule, Slot, Timetable,
};
use std::collections::{BTreeMap, BTreeSet};

/// Time between accepting a run and starting it. Two nodes that accept one run find each other if
/// rows take less than half of it.
pub const ANNOUNCE_MS: Ms = 500;
/// Shortest silence of a node after which its runs start again elsewhere.
pub const SILENCE_MS: Ms = 30_000;
/// Time after its start in which a node fetches the logs, and measures the clocks of its peers.
pub const START_WAIT_MS: Ms = 6_000;
/// Interval at which waiting runs check whether other services have freed a part of the quota.
const QUOTA_RETRY_MS: Ms = 5_000;

/// The state of all scheduled jobs on this node.
#[derive(Debug, Default)]
pub(super) struct Schedules {
    clock: MeshClock,
    jobs: BTreeMap<String, Job>,
    /// The name of a job, and the name of a job that runs after it.
    followers: BTreeSet<(String, String)>,
}

#[derive(Debug)]
struct Job {
    service_id: String,
    /// The merge of all versions that this node has seen or written.
    log: RunLog,
    timetable: Timetable,
    /// A cursor, and the first time after it.
    next: Option<(Ms, Option<Ms>)>,
    /// Time since which the stored row lacks something.
    outdated_since: Option<Ms>,
}

impl Cluster {
    /// Returns the number of a job's runs that have an instance, which may still be stopping.
    pub(super) fn occupied_runs(&self, known: &Known) -> usize {
        let holders = self.instances_of(&known.row.id).filter(|row| self.holds_run_until(known, row).is_some());
        holders.map(|row| &row.slot).collect::<BTreeSet<_>>().len()
    }

    /// Returns the time until which an instance keeps others from taking its run, if it still does.
    fn holds_run_until(&self, known: &Known, row: &InstanceRow) -> Option<Ms> {
        if row.phase.ended() {
            return None;
        }
        let until = match self.nodes.get(&row.node) {
            Some(node) if node.away && row.lease.is_none() => Ms::MAX,
            Some(node) if node.liveness == NodeLiveness::Down => {
                node.silent_since_ms.saturating_add(known.service.spec.replace_after_ms().max(SILENCE_MS))
            }
            Some(node) if self.effect_of_failure(&known.service, node, row) == Some(NodeEffect::Lost) => 0,
            Some(node) if node.liveness != NodeLiveness::Left => Ms::MAX,
            _ if self.standing_of(&known.service, row) == NodeEffect::Lost => 0,
            _ => self.begun + super::LISTEN_FIRST_MS,
        };
        (until > self.now).then_some(until)
    }

    /// Returns the end of the delay after a run's last instance. It doubles with each failure.
    fn retry_at(&self, known: &Known, slot: &Slot, failures: u32) -> Option<Ms> {
        let ended = self.instances_of(&known.row.id).filter(|row| row.slot == *slot && row.phase.ended());
        let delay_ms = known.service.spec.template.restart.delay_ms;
        let max_ms = crate::health::BACKOFF_MS_MAX.max(delay_ms);
        let wait_ms = text::backoff::doubled(delay_ms, failures.saturating_sub(1).min(16), max_ms);
        Some(ended.map(|row| self.ended_at(row)).max()?.saturating_add(wait_ms))
    }
}

impl Core {
    /// Returns the time by which runs are planned, in ms since 1970.
    #[must_use]
    pub fn mesh_time(&self, now: Ms) -> Ms {
        self.schedules.clock.unix_ms(now)
    }

    /// Returns the log of a scheduled job.
    #[must_use]
    pub fn run_log(&self, name: &str) -> Option<&RunLog> {
        self.schedules.jobs.get(name).map(|job| &job.log)
    }

    /// Returns the row that stores `log` for the job `name`.
    #[must_use]
    pub fn run_row(&self, name: &str, log: RunLog) -> Option<RolloutRow> {
        let known = self.services.get(name)?;
        Some(RolloutRow {
            v: 1,
            service_id: known.row.id.clone(),
            revision: known.service.revision.clone(),
            generation: known.row.generation,
            state: RolloutState::Completed,
            message: String::new(),
            failure: None,
            started_ms: known.row.created_ms,
            changed_ms: self.mesh_time(self.now),
            done: BTreeSet::new(),
            failed: BTreeSet::new(),
            runs: Some(log),
        })
    }

    pub(super) fn clocks_read(&mut self, unix_ms: Ms, peers: Vec<i64>) {
        if self.schedules.clock.read(self.now, unix_ms, peers) {
            self.steward.dirty.extend(self.schedules.jobs.keys().cloned());
        }
    }

    /// Updates the state of a job after its service row has changed or gone.
    pub(super) fn schedule_changed(&mut self, name: &str) {
        let before = self.schedules.jobs.remove(name);
        if before.is_some() {
            self.schedules.followers.retain(|(_, follower)| follower != name);
            self.wake_followers(name);
        }
        let Some(row) = self.cluster.services.get(name).map(|known| &known.row) else { return };
        let Some(schedule) = &row.spec.schedule else { return };
        let Ok(timetable) = schedule.timetable(row.created_ms) else { return };
        let kept = before.filter(|job| job.service_id == row.id);
        let mut log = kept.map_or_else(|| RunLog::new(row.created_ms), |job| job.log);
        let stored = self.cluster.rollouts.get(name).filter(|stored| stored.service_id == row.id);
        stored.iter().flat_map(|stored| &stored.runs).for_each(|stored| log.merge(stored));
        // New triggers apply from the time of the change, so their earlier times are not missed.
        let previous = row.previous.as_ref().and_then(|spec| spec.schedule.as_ref());
        if previous.is_some_and(|previous| !previous.has_triggers_of(schedule)) {
            log.cursor.planned_ms = log.cursor.planned_ms.max(row.updated_ms);
        }
        self.schedules.followers.extend(schedule.after.iter().map(|other| (other.clone(), name.to_owned())));
        let job = Job { service_id: row.id.clone(), log, timetable, next: None, outdated_since: None };
        self.schedules.jobs.insert(name.to_owned(), job);
        self.wake_followers(name);
    }

    /// Merges a version of a job's row.
    pub(super) fn runs_seen(&mut self, name: &str, row: &RolloutRow) {
        let job = self.schedules.jobs.get_mut(name).filter(|job| job.service_id == row.service_id);
        if let Some((job, log)) = job.zip(row.runs.as_ref()) {
            job.log.merge(log);
            self.wake_followers(name);
        }
    }

    fn wake_followers(&mut self, name: &str) {
        let pairs = self.schedules.followers.range((name.to_owned(), String::new())..);
        self.steward.dirty.extend(pairs.take_while(|(other, _)| other == name).map(|(_, follower)| follower.clone()));
    }

    /// Returns the time until which this node's log of a job may lack runs, if that lies ahead.
    pub(super) fn runs_unsure_until(&self, known: &Known) -> Option<Ms> {
        let started = self.startup.settled_since().unwrap_or(self.now) + START_WAIT_MS;
        let until = self.caught_up_at(known).unwrap_or(0).max(started);
        (self.nodes.len() > 1 && until > self.now).then_some(until)
    }

    /// Computes the next version of a job's log, and stores it when it is this node's turn.
    pub(super) fn advance_runs(&mut self, known: &Known, schedule: &Schedule, rank: Rank, wake: &mut Wake) {
        let name = &known.row.spec.name;
        let Some(log) = self.next_log(known, schedule, wake) else { return };
        let stored = self.cluster.rollouts.get(name).filter(|row| row.service_id == known.row.id);
        let is_stored = match stored.and_then(|row| row.runs.as_ref()) {
            Some(stored) => *stored == log,
            None => log == RunLog::new(known.row.created_ms),
        };
        let Some(job) = self.schedules.jobs.get_mut(name) else { return };
        if is_stored {
            job.outdated_since = None;
            return;
        }
        let turn_at = rank.turn_at(*job.outdated_since.get_or_insert(self.cluster.now), PATIENCE_MS);
        if self.cluster.now < turn_at {
            return wake.at(turn_at);
        }
        job.outdated_since = None;
        let before = std::mem::replace(&mut job.log, log.clone());
        for (id, run) in &log.runs {
            let is_news = before.runs.get(id).is_none_or(|old| old.state != run.state);
            if is_news && !run.state.is_open() && run.state != RunState::Succeeded {
                self.note("run", name, format!("run {id}: {}", run.state));
            }
        }
        let Some(row) = self.run_row(name, log) else { return };
        self.cluster.rollouts.insert(name.clone(), row.clone());
        self.actions.push_back(Action::PutRollout(name.clone(), row));
        self.wake_followers(name);
        self.touch(name);
    }

    fn next_log(&mut self, known: &Known, schedule: &Schedule, wake: &mut Wake) -> Option<RunLog> {
        let name = &known.row.spec.name;
        let job = self.schedules.jobs.get_mut(name)?;
        let cursor = job.log.cursor;
        let cached = job.next.filter(|(after, _)| *after == cursor.planned_ms);
        let next_ms = cached.map_or_else(|| job.timetable.next(cursor.planned_ms), |(_, next)| next);
        job.next = Some((cursor.planned_ms, next_ms));

        let job = self.schedules.jobs.get(name)?;
        let now = self.mesh_time(self.now);
        let deadlines = job.log.runs.values().filter_map(|run| deadline(schedule, run));
        for at in deadlines.chain(next_ms.filter(|_| !cursor.paused)).filter(|at| *at > now) {
            wake.at(self.schedules.clock.monotonic(at));
        }
        let predecessors: Option<Vec<&RunLog>> = schedule.after.iter().map(|other| self.run_log(other)).collect();
        let predecessors = &predecessors.unwrap_or_default();
        let attempts: Vec<_> = self.instances_of(&known.row.id).filter_map(|row| self.attempt(known, row)).collect();
        let mut log = job.log.clone();
        let active_max = self.runs_within_quotas(&known.service.spec);
        Step { schedule, timetable: &job.timetable, next_ms, predecessors, attempts: &attempts, active_max, now }
            .advance(&mut log);
        if schedule.overlap == Overlap::Allow && log.open() > active_max {
            wake.at(self.now + QUOTA_RETRY_MS);
        }
        Some(log)
    }

    fn attempt<'a>(&self, known: &Known, row: &'a InstanceRow) -> Option<Attempt<'a>> {
        let Slot::Run(run) = row.slot else { return None };
        let may_fit_elsewhere =
            || row.failure == Some(FailureKind::MissingSource) && !self.lacks_source_everywhere(known, &row.slot);
        let outcome = match row.phase {
            Phase::Complete => Outcome::Succeeded,
            Phase::Failed if !row.has_vanished() && !may_fit_elsewhere() => {
                Outcome::Failed { exit_code: row.exit_code }
            }
            _ => Outcome::Undecided,
        };
        Some(Attempt { run, number: row.attempt, node: &row.node, outcome })
    }

    /// Returns the slots of a job's active runs.
    pub(super) fn active_runs(&self, known: &Known) -> Vec<Slot> {
        let log = self.run_log(&known.row.spec.name);
        log.into_iter().flat_map(|log| log.in_state(RunState::Active)).map(Slot::Run).collect()
    }

    /// Returns the active runs that need an instance now, each with its number of failures.
    pub(super) fn vacant_runs(&self, known: &Known, wake: &mut Wake) -> BTreeMap<Slot, u32> {
        let mut vacant = BTreeMap::new();
        let Some(log) = self.run_log(&known.row.spec.name) else { return vacant };
        let mut taken: BTreeSet<&Slot> = BTreeSet::new();
        for row in self.instances_of(&known.row.id) {
            if let Some(until) = self.holds_run_until(known, row) {
                taken.insert(&row.slot);
                Some(until).filter(|until| *until < Ms::MAX).into_iter().for_each(|until| wake.at(until));
            }
        }
        taken.extend(self.usage.pending.values().filter(|each| each.service_id == known.row.id).map(|each| &each.slot));
        // The instance of a run that has timed out counts until it has stopped.
        let at_once = self.runs_within_quotas(&known.service.spec);
        let may_start = |vacant: &BTreeMap<Slot, u32>| taken.len() + vacant.len() < at_once;
        for id in log.in_state(RunState::Active) {
            let slot = Slot::Run(id);
            let failures = log.runs[&id].failures;
            if taken.contains(&slot) || !may_start(&vacant) || self.is_decided(known, id, failures) {
                continue;
            }
            match self.retry_at(known, &slot, failures).filter(|at| *at > self.now) {
                Some(at) => wake.at(at),
                None => drop(vacant.insert(slot, failures)),
            }
        }
        vacant
    }

    /// Returns true if an instance shows that the attempt `number` of a run has had its result.
    fn is_decided(&self, known: &Known, id: RunId, number: u32) -> bool {
        let rows = self.instances_of(&known.row.id).filter(|row| row.slot == Slot::Run(id));
        rows.filter_map(|row| self.attempt(known, row)).any(|attempt| match attempt.outcome {
            Outcome::Undecided => false,
            Outcome::Succeeded => true,
            Outcome::Failed { .. } => attempt.number >= number,
        })
    }

    /// Returns true if this node knows that a run must not start again.
    pub(super) fn has_run_ended(&self, known: &Known, id: RunId) -> bool {
        let job = self.schedules.jobs.get(&known.row.spec.name).filter(|job| job.service_id == known.row.id);
        job.is_some_and(|job| job.log.has_ended(id)) || self.is_decided(known, id, u32::MAX)
    }

    /// Returns true if the instance belongs to a run that has left its job's history.
    pub(super) fn is_run_forgotten(&self, service: &str, id: RunId) -> bool {
        self.run_log(service).is_some_and(|log| log.has_forgotten(id))
    }

    /// Returns the reason to stop a local instance because of the state of its run.
    pub(super) fn run_is_over(&self, known: &Known, id: RunId) -> Option<String> {
        let log = self.run_log(&known.row.spec.name)?;
        let reason = match log.runs.get(&id).map(|run| run.state) {
            Some(RunState::TimedOut) => "its run has passed the deadline",
            Some(RunState::Replaced) => "a later run replaces it",
            _ if self.has_run_ended(known, id) => "its run has ended on another node",
            _ => return None,
        };
        Some(reason.to_owned())
    }

    /// Decides whether a local instance may start now. An instance of a run waits until its peers
    /// have heard of it, and stops if another instance has the run.
    pub(super) fn may_start_run(&mut self, known: &Known, row: &InstanceRow) -> bool {
        let Slot::Run(id) = row.slot else { return true };
        let announced = if self.cluster.nodes.len() > 1 { self.now + ANNOUNCE_MS } else { 0 };
        let announced = *self.duties.own.entry(row.id.clone()).or_default().announced_at.get_or_insert(announced);
        let at = announced.max(self.runs_unsure_until(known).unwrap_or(0));
        if at > self.now {
            self.duties.wake_own(at);
            return false;
        }
        let goes_first =
            |other: &InstanceRow| row.phase == Phase::Reserved && other.phase == Phase::Reserved && row.id < other.id;
        let is_rival = |other: &InstanceRow| {
            other.id != row.id && other.slot == row.slot && self.holds_run_until(known, other).is_some()
        };
        let failures = self.run_log(&row.service).and_then(|log| log.runs.get(&id)).map_or(0, |run| run.failures);
        if self.instances_of(&row.service_id).any(|other| is_rival(other) && !goes_first(other))
            || failures > row.attempt
            || self.is_decided(known, id, row.attempt)
        {
            self.stop(&row.id, "another instance has taken its run");
            return false;
        }
        self.put_if_changed(InstanceRow { phase: row.phase.max(Phase::Preparing), ..row.clone() });
        true
    }
}

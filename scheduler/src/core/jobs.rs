//! Jobs: services whose tasks run to completion.
//!
//! Each revision of a job's template is one run of the job. Every node works out which tasks of the
//! run have finished from three sources: the instance records, the job's rollout record, and the
//! results that the node saw earlier. A task that has finished stays finished.
//!
//! The node that schedules the job saves these results in the rollout record, so that they survive
//! when a node that ran tasks leaves the mesh.

use super::slots::BLANK_MAX;
use super::stewardship::Wake;
use super::{Action, Cluster, Core, Known, Steward};
use crate::health::{Next, after_end};
use crate::reconcile::{SlotView, wanted, wanted_count};
use crate::steward::{PATIENCE_MS, Rank};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{Availability, InstanceRow, Ms, Node, Phase, RolloutRow, RolloutState, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// How long a node waits before it schedules tasks of a job that it learned of late. Its tables may
/// lack tasks that completed while it was offline, and the wait lets it fetch them.
const CATCH_UP_MS: Ms = 5_000;
/// If a service row arrives more than this long after it was written, the node assumes that it
/// missed the broadcast because it was stopped or disconnected.
const LATE_MS: Ms = 2_000;
/// How long a steward leaves the results of a later version of a job alone. A restore writes them
/// before that version, and may fail in between.
const LATER_VERSION_MS: Ms = 3_600_000;
/// If a global job has more task results than this, the results of nodes that have left the mesh
/// are dropped. This keeps the job's rollout row below the size limit of rows.
const NODE_RESULTS_MAX: usize = 4_000;

/// The progress of a job's current run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobStatus {
    /// Number of tasks in the run.
    pub total: usize,
    /// Number of tasks that exited with code 0.
    pub completed: usize,
    /// Number of tasks that failed and that the restart policy does not start again.
    pub failed: usize,
}

/// The tasks of one run of a job that are never started again.
#[derive(Debug, Clone, Default)]
pub(super) struct Results {
    service_id: String,
    revision: String,
    completed: BTreeSet<Slot>,
    failed: BTreeSet<Slot>,
}

impl Results {
    fn has(&self, slot: &Slot) -> bool {
        self.completed.contains(slot) || self.failed.contains(slot)
    }
}

impl Cluster {
    /// Returns true if `row` is a task of a job's current run.
    pub(super) fn is_current_task(&self, row: &InstanceRow) -> bool {
        self.services.get(&row.service).is_some_and(|known| {
            known.service.spec.mode.is_job() && known.row.id == row.service_id && known.service.revision == row.revision
        })
    }

    /// Returns true if a success of `row` counts. A scheduled run outlasts an update of its job.
    pub(super) fn is_wanted_task(&self, row: &InstanceRow) -> bool {
        matches!(row.slot, Slot::Run(_)) || self.is_current_task(row)
    }
}

impl Steward {
    /// Merges the results of a job's current run from all sources.
    fn results(&self, cluster: &Cluster, known: &Known) -> Results {
        let name = &known.row.spec.name;
        let id = &known.row.id;
        let revision = &known.service.revision;
        let seen = self.watches.get(name).map(|watch| &watch.results);
        let seen = seen.filter(|seen| seen.service_id == *id && seen.revision == *revision);
        let empty = || Results { service_id: id.clone(), revision: revision.clone(), ..Results::default() };
        let Results { service_id, revision, mut completed, mut failed } = seen.cloned().unwrap_or_else(empty);
        if let Some(row) = cluster.rollouts.get(name).filter(|row| row.service_id == *id && row.revision == revision) {
            completed.extend(row.done.iter().cloned());
            failed.extend(row.failed.iter().cloned());
        }
        let policy = known.service.spec.restart_policy();
        for row in cluster.instances_of(id).filter(|row| row.revision == revision) {
            match row.phase {
                Phase::Complete => drop(completed.insert(row.slot.clone())),
                Phase::Failed if after_end(&policy, row) == Next::Never => drop(failed.insert(row.slot.clone())),
                Phase::Shutdown if row.container.is_some() && known.row.spec.is_one_off() => {
                    failed.insert(row.slot.clone());
                }
                _ => {}
            }
        }
        // A task can run twice, for example on both sides of a network partition. If one attempt
        // succeeded and another failed, count the task as completed.
        failed.retain(|slot| !completed.contains(slot));
        if completed.len() + failed.len() > NODE_RESULTS_MAX {
            let is_kept = |slot: &Slot| !matches!(slot, Slot::Node(node) if !cluster.nodes.contains_key(node));
            completed.retain(is_kept);
            failed.retain(is_kept);
        }
        Results { service_id, revision, completed, failed }
    }
}

impl Core {
    /// Returns the progress of a job, or `None` if the service is not a job.
    #[must_use]
    pub fn job_status(&self, name: &str) -> Option<JobStatus> {
        let known = self.services.get(name).filter(|known| known.service.spec.mode.is_job())?;
        let Results { completed, failed, .. } = self.steward.results(&self.cluster, known);
        let mut tasks: BTreeSet<Slot> = self.job_slots(known, BLANK_MAX).into_iter().collect();
        // A global job has one task per node. Also count the finished tasks of nodes that are no
        // longer eligible or have left the mesh.
        tasks.extend(completed.iter().chain(&failed).filter(|slot| matches!(slot, Slot::Node(_))).cloned());
        let numbered = known.service.spec.replicas().map_or(0, |_| wanted_count(&known.service, self.nodes()));
        Some(JobStatus {
            total: tasks.len().max(numbered),
            completed: tasks.intersection(&completed).count(),
            failed: tasks.intersection(&failed).count(),
        })
    }

    /// Returns the examined slots that should have an instance now. For a job, these are the first
    /// `max_concurrent` tasks without a result, so that all nodes choose the same ones.
    pub(super) fn open_slots(&self, known: &Known) -> Vec<Slot> {
        self.open_slots_within(known, BLANK_MAX)
    }

    /// Like [`Self::open_slots`], with up to `blank_max` slots that never had an instance.
    pub(super) fn open_slots_within(&self, known: &Known, blank_max: usize) -> Vec<Slot> {
        if known.service.spec.schedule.is_some() {
            return self.active_runs(known);
        }
        if !known.service.spec.mode.is_job() {
            return self.wanted_slots(known, blank_max);
        }
        let results = self.steward.results(&self.cluster, known);
        let mut open = Vec::new();
        let mut ended = 0;
        for (index, slot) in self.job_slots(known, blank_max).into_iter().enumerate() {
            // The number of a slot also counts the earlier ones that are not examined.
            let position = if let Slot::Number(number) = slot { number as usize } else { index };
            if results.has(&slot) {
                ended += 1;
            } else if position - ended < concurrency(known) {
                open.push(slot);
            }
        }
        open
    }

    /// Returns the tasks of a job that exited with code 0.
    pub(super) fn completed_tasks(&self, known: &Known) -> BTreeSet<Slot> {
        self.steward.results(&self.cluster, known).completed
    }

    /// Returns the tasks of a job that must not be started again.
    pub(super) fn ended_tasks(&self, known: &Known) -> BTreeSet<Slot> {
        let Results { completed, failed, .. } = self.steward.results(&self.cluster, known);
        &completed | &failed
    }

    /// Returns true if `slot` is a task of a job and must not be started again.
    pub(super) fn has_result(&self, known: &Known, slot: &Slot) -> bool {
        match slot {
            Slot::Run(id) => self.has_run_ended(known, *id),
            _ => known.service.spec.mode.is_job() && self.steward.results(&self.cluster, known).has(slot),
        }
    }

    /// Removes the tasks from `missing` that a job may not start yet.
    pub(super) fn hold_back_tasks(
        &self,
        known: &Known,
        slots: &BTreeMap<Slot, SlotView<'_>>,
        pending: &BTreeSet<Slot>,
        missing: &mut BTreeMap<Slot, u32>,
        wake: &mut Wake,
    ) {
        if let Some(at) = self.caught_up_at(known).filter(|at| *at > self.now) {
            wake.at(at);
            missing.clear();
        }
        // Enforce the job's concurrency limit. Count every slot that still has a live or pending
        // instance, including tasks from an earlier run of the job and tasks started before the
        // limit was lowered.
        let is_busy = |(slot, view): &(&Slot, &SlotView<'_>)| {
            let instances = [&view.current, &view.outdated, &view.leaving, &view.stopping];
            pending.contains(slot) || instances.iter().any(|rows| !rows.is_empty())
        };
        let allowed = concurrency(known).saturating_sub(slots.iter().filter(is_busy).count());
        while missing.len() > allowed {
            missing.pop_last();
        }
    }

    /// Remembers a job's task results, and writes them to its rollout row if the row lacks some.
    /// The node delays the write in proportion to its `rank`, so that usually only the first-ranked
    /// node writes.
    pub(super) fn record_results(&mut self, known: &Known, rank: Rank, wake: &mut Wake) {
        let name = &known.row.spec.name;
        let results = self.steward.results(&self.cluster, known);
        let watch = self.steward.watches.entry(name.clone()).or_default();
        watch.results = results.clone();
        let stored = self.cluster.rollouts.get(name).filter(|row| row.service_id == known.row.id);
        let current = stored.filter(|row| row.revision == known.service.revision);
        // A record that is newer than our copy of the job belongs to an update that this node has
        // not received yet. Its arrival has set `changed_at`.
        let is_ahead = current.is_none() && stored.is_some_and(|row| row.generation > known.row.generation);
        let is_recorded = match current {
            Some(row) => results.completed.is_subset(&row.done) && results.failed.is_subset(&row.failed),
            None => results.completed.is_empty() && results.failed.is_empty(),
        };
        // The row of a one-off task could arrive after the task's removal, and would stay forever.
        if is_recorded || known.row.spec.is_one_off() {
            return;
        }
        let awaited_until = if is_ahead { watch.changed_at.saturating_add(LATER_VERSION_MS) } else { 0 };
        let turn_at = rank.turn_at(watch.progress_at.max(awaited_until), PATIENCE_MS);
        if self.now < turn_at {
            return wake.at(turn_at);
        }
        let row = RolloutRow {
            v: 1,
            service_id: results.service_id,
            revision: results.revision,
            generation: current.map_or(known.row.generation, |row| row.generation),
            state: RolloutState::Completed,
            message: String::new(),
            failure: None,
            started_ms: current.map_or(self.now, |row| row.started_ms),
            changed_ms: self.now,
            done: results.completed,
            failed: results.failed,
            runs: None,
        };
        self.cluster.rollouts.insert(name.clone(), row.clone());
        self.actions.push_back(Action::PutRollout(name.clone(), row));
    }

    /// If this node learned of a job late, returns the time by which it should have fetched the
    /// job's earlier task results. Returns `None` if it has followed the job from the start.
    pub(super) fn caught_up_at(&self, known: &Known) -> Option<Ms> {
        let learned_at = self.steward.watches.get(&known.row.spec.name)?.changed_at;
        let is_late = known.row.updated_ms < self.begun || learned_at > known.row.updated_ms.saturating_add(LATE_MS);
        is_late.then(|| learned_at.max(self.startup.settled_since().unwrap_or(self.now)).saturating_add(CATCH_UP_MS))
    }

    /// Returns the examined slots of a job. A global job does not wait for a paused node.
    fn job_slots(&self, known: &Known, blank_max: usize) -> Vec<Slot> {
        if known.service.spec.replicas().is_some() {
            return self.wanted_slots(known, blank_max);
        }
        let is_active = |node: &&Node| node.policy.availability == Availability::Active;
        wanted(&known.service, self.nodes().filter(is_active))
    }
}

/// Returns the number of tasks that a job may run at a time.
fn concurrency(known: &Known) -> usize {
    known.service.spec.mode.max_concurrent().and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

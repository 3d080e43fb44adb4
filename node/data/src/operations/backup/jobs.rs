//! Keeps restored jobs from running on the restored data. The module does no I/O.
//!
//! A volume may be newer than the state, so even a task without a result may have done its work.

use scheduler::core::Core;
use service::history::RevisionOutcome;
use service::{Ms, Node, RolloutRow, RolloutState, Service, ServiceRow, Slot};
use std::collections::BTreeSet;

/// Returns the row in which each task of a job without a schedule has a result, and a warning if
/// the `saved` row lacked one.
pub(super) fn hold(
    (row, service): &(ServiceRow, Service),
    saved: Option<RolloutRow>,
    nodes: &[Node],
    now: Ms,
) -> (RolloutRow, Option<String>) {
    let saved = saved.filter(|saved| saved.service_id == row.id && saved.revision == service.revision);
    let mut held = saved.unwrap_or_else(|| RolloutRow {
        v: 1,
        service_id: row.id.clone(),
        revision: service.revision.clone(),
        generation: row.generation,
        state: RolloutState::Completed,
        message: String::new(),
        failure: None,
        started_ms: now,
        changed_ms: now,
        done: BTreeSet::new(),
        failed: BTreeSet::new(),
        runs: None,
    });
    let tasks: BTreeSet<Slot> = match service.spec.replicas() {
        Some(count) => (0..count).map(Slot::Number).collect(),
        None => nodes.iter().map(|node| Slot::Node(node.id.clone())).collect(),
    };
    let open = &(&tasks - &held.done) - &held.failed;
    if open.is_empty() {
        return (held, None);
    }
    let cause = if service.spec.replicas().is_none() && !held.done.is_empty() && held.failed.is_empty() {
        held.done = tasks;
        "has run on the former nodes"
    } else {
        held.failed.extend(open);
        "had not completed when the state was saved, and counts as failed"
    };
    let name = &row.spec.name;
    (held, Some(format!("job {name} {cause}; to run it on the restored data: shoal service update --force {name}")))
}

/// A job without a schedule that the mesh has at the time of the restore.
pub(super) struct Existing {
    row: ServiceRow,
    outcome: RevisionOutcome,
    /// The results of its present run.
    results: Option<RolloutRow>,
}

impl Existing {
    pub(super) fn of(core: &Core, row: &ServiceRow) -> Self {
        let name = &row.spec.name;
        let results = core.rollout(name).filter(|own| own.service_id == row.id && own.revision == row.spec.revision());
        let mut row = row.clone();
        core.sign(&mut row);
        Self { row, outcome: core.outcome(name), results: results.cloned() }
    }

    /// Returns the row that gives the job its `saved` spec, or `None` if it has that spec and its
    /// run can take the `held` results.
    ///
    /// The results are written first, and a steward keeps them only if they belong to its version
    /// of the job or to a later one. The generation and the number of the run each skip one value,
    /// so that an update during the restore, or after its failure, does not take them for its own.
    pub(super) fn update(&self, saved: ServiceRow, held: &RolloutRow, now: Ms) -> Option<ServiceRow> {
        let present = &self.row.spec;
        let mut spec = saved.spec;
        spec.take_project(present);
        spec.template.force = present.template.force;
        // The restored data may lack the work of a task that has completed since.
        let has_completed_since = self.results.as_ref().is_some_and(|own| !own.done.is_disjoint(&held.failed));
        if has_completed_since || spec.revision() != present.revision() || spec.mode_name() != present.mode_name() {
            spec.template.force = spec.template.force.saturating_add(2);
        }
        if spec == *present {
            return None;
        }
        let row = self.row.updated(spec, self.outcome, now);
        // The old time of the change makes each node wait for the results before it starts a task.
        Some(ServiceRow { generation: row.generation.saturating_add(1), updated_ms: saved.updated_ms, ..row })
    }

    /// Returns the `held` results as those of the job after its `update`, together with the present
    /// results of the same run. Returns `None` if they add nothing to these.
    pub(super) fn merge_results(&self, update: Option<&ServiceRow>, held: RolloutRow) -> Option<RolloutRow> {
        let job = update.unwrap_or(&self.row);
        let revision = job.spec.revision();
        let held = RolloutRow { service_id: job.id.clone(), generation: job.generation, revision, ..held };
        let Some(own) = self.results.as_ref().filter(|own| own.revision == held.revision) else { return Some(held) };
        let done = &own.done | &held.done;
        let failed = &(&own.failed | &held.failed) - &done;
        (done != own.done || failed != own.failed).then_some(RolloutRow { done, failed, ..held })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::{Mode, NodeId, ServiceSpec};

    fn job(mode: Mode) -> (ServiceRow, Service) {
        let spec = ServiceSpec { mode, ..ServiceSpec::new("migrate", "a") };
        let row =
            serde_json::json!({"v": 1, "id": "id", "generation": 1, "created_ms": 0, "updated_ms": 0, "spec": spec});
        (serde_json::from_value(row).unwrap(), spec.accept().unwrap())
    }

    #[test]
    fn no_task_of_a_restored_job_is_left_to_run() {
        let once = job(Mode::ReplicatedJob { completions: 1, max_concurrent: 0 });
        let (unfinished, warning) = hold(&once, None, &[], 0);
        assert!(unfinished.failed.contains(&Slot::Number(0)) && warning.unwrap().contains("--force migrate"));
        let finished = RolloutRow { done: [Slot::Number(0)].into(), failed: BTreeSet::new(), ..unfinished };
        assert_eq!(hold(&once, Some(finished.clone()), &[], 0), (finished, None));

        let global = job(Mode::GlobalJob);
        let saved = RolloutRow { done: [Slot::Node(NodeId::new("old"))].into(), ..hold(&global, None, &[], 0).0 };
        let nodes = [Node { id: NodeId::new("new"), ..Node::default() }];
        assert_eq!(hold(&global, Some(saved), &nodes, 0).0.done, [Slot::Node(NodeId::new("new"))].into());
    }

    #[test]
    fn a_run_that_has_completed_since_or_has_another_mode_is_not_taken_for_the_saved_one() {
        let saved = job(Mode::ReplicatedJob { completions: 1, max_concurrent: 0 });
        let unfinished = hold(&saved, None, &[], 0).0;
        let finished = RolloutRow { done: [Slot::Number(0)].into(), failed: BTreeSet::new(), ..unfinished.clone() };
        let existing = |row, results| Existing { row, outcome: RevisionOutcome::Unknown, results };
        let completed = existing(saved.0.clone(), Some(finished.clone()));
        assert_eq!(completed.update(saved.0.clone(), &finished, 0), None);
        for present in [completed, existing(job(Mode::GlobalJob).0, None)] {
            let updated = present.update(saved.0.clone(), &unfinished, 0).unwrap();
            assert_ne!(updated.spec.revision(), present.row.spec.revision());
            assert_eq!(present.merge_results(Some(&updated), unfinished.clone()).unwrap().failed, unfinished.failed);
        }
    }
}

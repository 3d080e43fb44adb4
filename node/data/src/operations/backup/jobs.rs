//! Keeps restored jobs from running on the restored data. The module does no I/O.
//!
//! A volume may be newer than the state, so even a task without a result may have done its work.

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
}

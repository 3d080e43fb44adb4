//! Selects the part of the scheduler's state that a worker may see.

use crate::core::{Core, Known};
use service::{Assignment, InstanceLease, InstanceRow, NodeId, RolloutRow, ServiceRow, WorkerRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The rows for one worker.
#[derive(Debug)]
pub struct Handout {
    services: Vec<Arc<Known>>,
    /// The revisions that the worker runs, by the id of their service.
    revisions: BTreeMap<String, BTreeSet<String>>,
    /// The names of the services that the worker runs.
    pub names: BTreeSet<String>,
    /// The running instances of the other nodes, without the texts of their programs.
    pub instances: Vec<InstanceRow>,
    pub rollouts: Vec<(String, RolloutRow)>,
    /// The worker's own assignments, and the enrolments of all workers.
    pub worker_rows: Vec<(String, WorkerRow)>,
}

impl Handout {
    /// Returns all services. Only the revisions that the worker runs are whole. This is slow, so
    /// call it outside of the scheduler's task.
    pub fn services(&self) -> impl Iterator<Item = ServiceRow> {
        self.services.iter().map(|known| {
            let revisions = self.revisions.get(&known.row.id);
            let mut row = known.row.clone();
            if revisions.is_none() {
                row.history.omit_past();
                row.previous = None;
            }
            row.withhold(|revision| revisions.is_some_and(|revisions| revisions.contains(revision)));
            if row.spec.withheld_revision().is_some() {
                // The stand-in has no autoscaling, so it needs the current count.
                row.spec.mode = known.service.spec.mode;
            }
            row
        })
    }
}

impl Core {
    /// Returns true if this node's table is behind, and the worker `node` runs an instance that the
    /// table lacks or has yet to report its instances. The table would stop such an instance.
    pub(in crate::core) fn may_be_older_than(&self, node: &NodeId) -> bool {
        let Some(worker) = self.workers.get(node).filter(|_| self.startup.is_behind) else { return false };
        // A worker sends its instances before its facts.
        let has_reported = worker.claimed_facts.is_some() && self.nodes.get(node).is_some_and(|it| !it.is_remembered);
        let is_unknown = |row: &InstanceRow| !row.phase.ended() && !worker.assignments.contains_key(&row.id);
        !has_reported || worker.claimed_instances.values().any(is_unknown)
    }

    /// Returns the rows for the worker `node`, or `None` if this node may lack some of them.
    #[must_use]
    pub fn handout(&self, node: &NodeId) -> Option<Handout> {
        let has_rows = self.is_trusted(&self.me) && self.settled() && !self.repair.is_pending;
        let worker = self.workers.get(node).filter(|_| has_rows && !self.may_be_older_than(node))?;
        let mut revisions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for Assignment { service_id, revision, .. } in worker.assignments.values() {
            revisions.entry(service_id.clone()).or_default().insert(revision.clone());
        }
        let present = self.workers.iter().filter(|(id, _)| !self.is_gone(id));
        let enrolments =
            present.filter_map(|(id, other)| Some((id.to_string(), WorkerRow::Enrolment(other.enrolment.clone()?))));
        let assignments =
            worker.assignments.iter().map(|(id, own)| (format!("{node}/{id}"), WorkerRow::Assignment(own.clone())));
        let revision_of = |name: &str, id: &str, revision: &str| -> String {
            if revisions.get(id).is_some_and(|given| given.contains(revision)) {
                return revision.to_owned();
            }
            let known = self.services.get(name).filter(|known| known.row.id == id);
            known.map_or("", |known| known.row.alias_of(revision, &known.service.revision)).to_owned()
        };
        let rollouts = Vec::from_iter(self.rollouts.iter().map(|(name, row)| {
            let revision = revision_of(name, &row.service_id, &row.revision);
            (name.clone(), RolloutRow { revision, message: String::new(), ..row.clone() })
        }));
        let others = self.instances().filter(|row| row.node != *node && !row.phase.ended());
        let instances =
            Vec::from_iter(others.map(|row| shown(row, revision_of(&row.service, &row.service_id, &row.revision))));
        Some(Handout {
            services: self.services.values().cloned().collect(),
            revisions,
            names: self.open_assignments(node).map(|assignment| assignment.service.clone()).collect(),
            instances,
            rollouts,
            worker_rows: enrolments.chain(assignments).collect(),
        })
    }
}

fn shown(row: &InstanceRow, revision: String) -> InstanceRow {
    InstanceRow {
        revision,
        image: String::new(),
        ready: None,
        unready: row.unready.as_ref().map(|_| String::new()),
        message: String::new(),
        last_log: None,
        handover: None,
        // After a change of the class, a worker's instance must wait for the end of this one.
        lease: row
            .lease
            .as_ref()
            .map(|lease| Box::new(InstanceLease { time_ms: lease.time_ms, token: None, waits_for: None })),
        extra: BTreeMap::new(),
        ..row.clone()
    }
}

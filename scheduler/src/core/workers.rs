//! Keeps the claims of workers within what members have given them.
//!
//! Root on a worker can publish any facts and instance rows under the worker's id. The rest of the
//! scheduler sees them only as far as an [`Enrolment`] or an [`Assignment`] covers them.

mod handout;
mod review;

pub use handout::Handout;

use super::{Action, Cluster, Core, Known};
use crate::home;
use crate::steward::{Rank, rank};
use service::{
    Assignment, Enrolment, InstanceRow, Ms, Node, NodeFacts, NodeId, NodeLiveness, Reserve, ServiceSpec, WorkerRow,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Decides when this node next reviews the rows of workers.
#[derive(Debug, Default)]
pub(super) struct Review {
    /// True if a worker has published new facts since the last review.
    has_news: bool,
    review_at: Ms,
}

/// The rows that members have written about one worker, and those that it has written itself.
#[derive(Debug, Default)]
pub(super) struct Worker {
    enrolment: Option<Enrolment>,
    assignments: BTreeMap<String, Assignment>,
    claimed_facts: Option<NodeFacts>,
    claimed_instances: BTreeMap<String, InstanceRow>,
    /// The assignments whose instances have ended, even if the worker has deleted their rows.
    ended: BTreeSet<String>,
    /// The assignments that are no longer needed, each with the time at which this was noticed.
    unneeded_since: BTreeMap<String, Ms>,
}

impl Cluster {
    /// Returns true if the node has the role `worker`.
    #[must_use]
    pub fn is_worker(&self, node: &NodeId) -> bool {
        self.workers.contains_key(node)
    }

    /// Returns true if the node is not a worker.
    #[must_use]
    pub fn is_trusted(&self, node: &NodeId) -> bool {
        !self.is_worker(node)
    }

    /// Returns the addresses that a worker lists for its host. They may only close a filter.
    pub fn claimed_addresses<'a>(&'a self, node: &NodeId) -> impl Iterator<Item = IpAddr> + use<'a> {
        let facts = self.workers.get(node).and_then(|worker| worker.claimed_facts.as_ref());
        facts.into_iter().flat_map(|facts| facts.host_addresses.iter().copied())
    }

    /// Returns the subnets that a worker lists for its host. They may only cause a warning.
    #[must_use]
    pub fn claimed_lans(&self, node: &NodeId) -> Option<&BTreeSet<ipnet::IpNet>> {
        Some(&self.workers.get(node)?.claimed_facts.as_ref()?.lans)
    }

    /// Returns the nodes that may decide, vote and keep data for the mesh.
    pub fn trusted(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| !node.is_worker)
    }

    /// Returns this node's position among the live nodes that may act on `subject`. The node with
    /// rank 0 acts first. Returns `None` if this node is not trusted or is not alive.
    #[must_use]
    pub fn rank_for(&self, subject: &str) -> Option<Rank> {
        let alive = self.trusted().filter(|node| node.liveness == NodeLiveness::Alive);
        rank(subject, &self.me, alive.map(|node| &node.id))
    }

    /// Returns true if this node is the first to act on `subject`.
    #[must_use]
    pub fn is_first_for(&self, subject: &str) -> bool {
        self.rank_for(subject) == Some(Rank::FIRST)
    }

    /// Returns the assignments of a worker whose instances have not ended.
    pub fn open_assignments<'a>(&'a self, node: &NodeId) -> impl Iterator<Item = &'a Assignment> + use<'a> {
        let open = |worker: &'a Worker| worker.assignments.iter().filter(|(id, _)| !worker.ended.contains(*id));
        let all = self.workers.get(node).into_iter().flat_map(open);
        all.filter(|(id, _)| self.instance(id).is_none_or(|row| !row.phase.ended())).map(|(_, assignment)| assignment)
    }

    /// Returns false if this node is a worker that has not been handed the rows for `reserve` yet.
    #[must_use]
    pub fn has_rows_for(&self, reserve: &Reserve) -> bool {
        let Some(own) = self.workers.get(&self.me) else { return true };
        let known = self.services.get(&reserve.service.spec.name).filter(|known| known.row.id == reserve.service.id);
        let Some((assignment, known)) = own.assignments.get(&reserve.id).zip(known) else { return false };
        let is_whole =
            |spec: &ServiceSpec| spec.withheld_revision().is_none() && spec.revision() == assignment.revision;
        known.row.generation >= assignment.generation && known.row.specs().any(is_whole)
    }

    /// Returns the instances of workers that move or may move by themselves, if this node directs
    /// their moves.
    pub(super) fn directed_on_workers(&self) -> impl Iterator<Item = &InstanceRow> {
        let is_reviewer = self.reviews_workers();
        let assignments = self.workers.values().filter(move |_| is_reviewer).flat_map(|it| &it.assignments);
        let rows = assignments.filter(|(_, own)| own.handover.is_some()).filter_map(|(id, _)| self.instance(id));
        rows.filter(|row| !row.phase.ended())
    }

    /// Returns the assignment of an instance on a worker.
    pub(super) fn assignment_of(&self, row: &InstanceRow) -> Option<&Assignment> {
        self.workers.get(&row.node)?.assignments.get(&row.id)
    }
}

impl Core {
    /// Records a node's role, and checks the rows that arrived before it was known.
    pub(super) fn worker_seen(&mut self, node: &NodeId) {
        if self.is_worker(node) {
            return;
        }
        let others = self.instances().filter(|row| row.node == *node && *node != self.me);
        let claimed_instances = others.map(|row| (row.id.clone(), row.clone())).collect();
        let known = self.cluster.nodes.get_mut(node).map(|known| {
            known.is_worker = true;
            known.facts.clone()
        });
        // The facts may have arrived long before the certificate that lists the node as a member.
        let known = known.or_else(|| self.unnamed.facts_of(node).cloned());
        let claimed_facts = known.filter(|facts| facts.v != 0);
        self.cluster.workers.insert(node.clone(), Worker { claimed_facts, claimed_instances, ..Worker::default() });
        self.check_claims(node);
        self.all_dirty();
    }

    pub(super) fn worker_row_changed(&mut self, key: &str, row: Option<WorkerRow>) {
        let (node, id) = key.split_once('/').map_or((key, None), |(node, id)| (node, Some(id)));
        let node = NodeId::from(node);
        if row.is_some() {
            self.worker_seen(&node);
        }
        let Some(worker) = self.cluster.workers.get_mut(&node) else { return };
        match (id, row) {
            (None, Some(WorkerRow::Enrolment(enrolment))) => worker.enrolment = Some(enrolment),
            (None, _) => worker.enrolment = None,
            (Some(id), Some(WorkerRow::Assignment(assignment))) => {
                if node == self.cluster.me && assignment.rebalancing {
                    self.duties.dirty.insert(assignment.service.clone());
                }
                worker.assignments.insert(id.to_owned(), assignment);
            }
            (Some(id), _) => {
                worker.assignments.remove(id);
                worker.ended.remove(id);
            }
        }
        self.cluster.version += 1;
        match id {
            Some(id) => self.check_instance(&node, id),
            None => self.check_claims(&node),
        }
    }

    /// Takes the facts that a node has published.
    pub(super) fn facts_claimed(&mut self, node: NodeId, facts: NodeFacts) {
        let Some(worker) = self.cluster.workers.get_mut(&node) else { return self.facts_arrived(node, facts) };
        if worker.claimed_facts.as_ref().is_none_or(|old| old.host_addresses != facts.host_addresses) {
            self.cluster.version += 1;
        }
        worker.claimed_facts = Some(facts);
        self.worker_review.has_news = true;
        self.check_facts(&node);
    }

    /// Takes an instance row. A worker gets those of other workers from a member, which has
    /// checked them.
    pub(super) fn instance_claimed(&mut self, row: InstanceRow) {
        let is_checked = self.is_worker(&self.me);
        let Some(worker) = self.cluster.workers.get_mut(&row.node).filter(|_| !is_checked) else {
            return self.instance_changed(row);
        };
        let node = row.node.clone();
        let id = row.id.clone();
        // An instance that has ended never runs again.
        if row.phase.ended() && worker.assignments.contains_key(&id) {
            worker.ended.insert(id.clone());
        }
        if row.phase.ended() || !worker.ended.contains(&id) {
            worker.claimed_instances.insert(id.clone(), row);
            self.check_instance(&node, &id);
        }
    }

    pub(super) fn instance_deleted(&mut self, node: &NodeId, id: &str) {
        if let Some(worker) = self.cluster.workers.get_mut(node) {
            worker.claimed_instances.remove(id);
        }
        let Some(has_ended) = self.instance(id).filter(|row| row.node == *node).map(|row| row.phase.ended()) else {
            return;
        };
        // An old disk image has brought this row and its container back, and a peer had its
        // deletion.
        if has_ended && *node == self.me {
            self.actions.push_back(super::Action::Remove(id.to_owned()));
        }
        self.instance_gone(id);
    }

    fn check_claims(&mut self, node: &NodeId) {
        self.check_facts(node);
        let ids: Vec<String> = self.cluster.workers[node].claimed_instances.keys().cloned().collect();
        ids.iter().for_each(|id| self.check_instance(node, id));
    }

    fn check_facts(&mut self, node: &NodeId) {
        let Worker { enrolment, claimed_facts: Some(claimed), .. } = &self.cluster.workers[node] else { return };
        let facts = match enrolment {
            Some(enrolment) if *node == self.me => enrolment.identify(node, claimed.clone()),
            Some(enrolment) => enrolment.believe(node, claimed),
            None if *node == self.me => claimed.clone(),
            None => NodeFacts::default(),
        };
        self.facts_arrived(node.clone(), facts);
    }

    fn check_instance(&mut self, node: &NodeId, id: &str) {
        let worker = &self.cluster.workers[node];
        let Some(claimed) = worker.claimed_instances.get(id).filter(|_| !self.is_worker(&self.me)) else { return };
        let subnet = worker.enrolment.as_ref().and_then(|enrolment| Some(enrolment.subnet?.0));
        match worker.assignments.get(id).map(|assignment| assignment.believe(claimed, subnet)) {
            Some(row) if self.instance(id) != Some(&row) => self.instance_changed(row),
            None if self.instance(id).is_some_and(|row| row.node == *node) => self.instance_gone(id),
            _ => {}
        }
    }

    /// Records that `node` may run the instance of `reserve`, if it is a worker.
    pub(super) fn assign(&mut self, node: &NodeId, known: &Known, reserve: &mut Reserve) {
        if !self.is_worker(node) {
            return;
        }
        let spec = &known.service.spec;
        let assignment = Assignment {
            v: 1,
            service: spec.name.clone(),
            service_id: known.row.id.clone(),
            slot: reserve.slot.clone(),
            revision: known.service.revision.clone(),
            generation: known.row.generation,
            attempt: reserve.attempt,
            reserved: spec.template.container.resources.reservations,
            image: spec.template.container.image.clone(),
            files: spec.template.files.clone(),
            volumes: home::kept(spec, &known.row.id, &reserve.slot).into_iter().map(|kept| kept.volume).collect(),
            created_ms: self.now,
            rebalancing: false,
            handover: self.handover_of_new(known, &reserve.slot, &reserve.id, node),
        };
        let earlier = self.cluster.workers[node].assignments.values().filter(|own| own.service_id == known.row.id);
        let given: BTreeSet<&str> = earlier.chain([&assignment]).map(|own| own.revision.as_str()).collect();
        reserve.service.withhold(|revision| given.contains(revision));
        self.put_worker_row(format!("{node}/{}", reserve.id), Some(WorkerRow::Assignment(assignment)));
    }

    /// Stores the state of an instance's move: in its assignment, or else in its own row.
    pub(super) fn put_move(&mut self, row: InstanceRow) {
        let Some(before) = self.assignment_of(&row) else { return self.put_if_changed(row) };
        let next = Assignment { rebalancing: row.rebalancing, handover: row.handover, ..before.clone() };
        if next != *before {
            self.put_worker_row(format!("{}/{}", row.node, row.id), Some(WorkerRow::Assignment(next)));
        }
    }

    fn put_worker_row(&mut self, key: String, row: Option<WorkerRow>) {
        self.worker_row_changed(&key, row.clone());
        self.actions.push_back(Action::PutWorkerRow(key, row.map(Box::new)));
    }
}

//! Enrols workers, and withdraws the assignments that they no longer need. One member does this.

use super::Worker;
use crate::core::{Cluster, Core};
use crate::place::allowed;
use ipnet::Ipv4Net;
use service::subnets::{check_range, range, virtual_range};
use service::{Assignment, Availability, Enrolment, Ms, Node, NodeFacts, NodeId, NodeLiveness, Slot, WorkerRow};
use std::collections::BTreeMap;

/// The subject for which members are ranked.
const SUBJECT: &str = "workers";
/// The interval of the reviews while no worker publishes new facts.
const REVIEW_MS: Ms = 1_000;
/// The time for which an assignment must be unneeded. A row or a stop may be on its way until then.
const WITHDRAW_AFTER_MS: Ms = 60_000;
/// The number of a worker's assignments above which those of ended instances are unneeded.
const ASSIGNMENTS_MAX: usize = 4_096;
/// Maximum length of the name and of the site in an enrolment.
const NAME_CHARS_MAX: usize = 64;
/// The length of a tunnel's key in hexadecimal.
const KEY_CHARS: usize = 64;

impl Cluster {
    /// Returns true if this node is the member that acts for the workers.
    pub(in crate::core) fn reviews_workers(&self) -> bool {
        !self.workers.is_empty() && self.is_first_for(SUBJECT)
    }

    fn enrolment_of(&self, node: &Node) -> Option<&Enrolment> {
        self.workers.get(&node.id)?.enrolment.as_ref()
    }

    fn subnet_of(&self, node: &Node) -> Option<Ipv4Net> {
        let enrolled = self.enrolment_of(node).and_then(|enrolment| Some(enrolment.subnet?.0));
        enrolled.or_else(|| node.facts.overlay.map(|claim| claim.subnet))
    }

    fn key_of(&self, node: &Node) -> Option<String> {
        self.enrolment_of(node).and_then(|enrolment| enrolment.key.clone()).or_else(|| key_in(&node.facts))
    }

    /// Returns true if `subnet` is one of those that the mesh has for the containers of a node.
    fn is_claimable(&self, subnet: Ipv4Net) -> bool {
        let of_mesh = self.trusted().find_map(|node| node.facts.overlay).map(|claim| range(claim.subnet));
        let own = range(subnet);
        let is_whole = subnet.prefix_len() == 24 && subnet == subnet.trunc();
        is_whole && of_mesh.unwrap_or(own) == own && check_range(own).is_ok() && !virtual_range(own).contains(&subnet)
    }

    /// Describes a claim of a live worker that the members have not accepted.
    pub(in crate::core) fn refused_claim(&self, node: &Node) -> Option<String> {
        let worker = self.workers.get(&node.id).filter(|_| node.liveness == NodeLiveness::Alive)?;
        let (enrolment, claimed) = worker.enrolment.as_ref().zip(worker.claimed_facts.as_ref())?;
        let subnet = claimed.overlay.map(|claim| claim.subnet);
        if let Some(subnet) = subnet.filter(|subnet| enrolment.subnet.is_none_or(|(own, _)| own != *subnet)) {
            return Some(format!("the subnet {subnet}"));
        }
        let is_renamed = claimed.name != enrolment.name && claimed.name != node.facts.name;
        (is_renamed || claimed.site != enrolment.site).then(|| "another name or site than it joined with".to_owned())
    }

    /// Returns true if the instance does not exist, or if the worker should have stopped it.
    fn is_unneeded(&self, node: &NodeId, id: &str, assignment: &Assignment) -> bool {
        let Some(host) = self.nodes.get(node).filter(|_| !self.is_gone(node)) else { return true };
        let Some(known) = self.services.get(&assignment.service).filter(|known| known.row.id == assignment.service_id)
        else {
            // The row keeps a new `single` service of that name from starting beside it.
            let is_single = self.services.get(&assignment.service).is_some_and(|new| new.service.spec.is_single());
            let is_awaited = is_single && self.instance(id).is_some_and(|row| !row.phase.ended());
            return !is_awaited && !self.unreadable.contains(&assignment.service);
        };
        let Some(row) = self.instance(id) else { return host.liveness == NodeLiveness::Alive };
        let must_leave = assignment.rebalancing
            || host.policy.availability == Availability::Drain
            || allowed(&known.service, host).is_err();
        // A drained worker keeps the rows of ended instances, which lead to their logs. After a
        // change to `single`, the row keeps a second instance from starting.
        if host.facts.v == 0 || !must_leave || row.phase.ended() || known.service.spec.is_single() {
            return false;
        }
        let mut others = self.instances_of(&row.service_id).filter(|other| other.node != *node);
        match row.slot {
            Slot::Node(_) => true,
            Slot::Number(_) if !row.slot.belongs_to(known.service.spec.mode) => true,
            Slot::Number(_) | Slot::Run(_) => others.any(|other| other.slot == row.slot && other.works()),
        }
    }
}

impl Core {
    pub(in crate::core) fn review_workers(&mut self) {
        let is_due = self.worker_review.has_news || self.now >= self.worker_review.review_at;
        if self.cluster.workers.is_empty() || !is_due || self.cluster.repair.is_pending || self.retired {
            return;
        }
        self.worker_review.has_news = false;
        self.worker_review.review_at = self.now + REVIEW_MS;
        let is_reviewer = self.reviews_workers();
        let has_moves = self.directed_on_workers().next().is_some();
        self.rebalance.has_changed |= has_moves;
        for node in Vec::from_iter(self.cluster.workers.keys().cloned()) {
            if is_reviewer {
                self.review_enrolment(&node);
                self.review_assignments(&node);
            } else if let Some(worker) = self.cluster.workers.get_mut(&node) {
                worker.unneeded_since.clear();
            }
        }
    }

    /// An enrolment outlives its worker, so that no mistake here lets a worker choose a new name.
    fn review_enrolment(&mut self, node: &NodeId) {
        let Worker { enrolment: before, claimed_facts: Some(claimed), .. } = &self.cluster.workers[node] else {
            return;
        };
        let shortened = |text: &str| text.chars().take(NAME_CHARS_MAX).collect();
        let mut next = before.clone().unwrap_or_else(|| Enrolment {
            v: 1,
            name: shortened(&claimed.name),
            site: shortened(&claimed.site),
            joined_ms: self.now,
            ..Enrolment::default()
        });
        let others = || self.nodes().filter(|other| other.id != *node && !self.is_gone(&other.id));
        next.is_name_taken = others().any(|other| match self.enrolment_of(other) {
            Some(own) => own.name == next.name && (own.joined_ms, &other.id) < (next.joined_ms, node),
            None => !other.is_worker && other.facts.name == next.name,
        });
        let subnet = claimed.overlay.map(|claim| claim.subnet);
        let is_new = |subnet: &Ipv4Net| next.subnet.is_none_or(|(own, _)| own != *subnet) && self.is_claimable(*subnet);
        if let Some(subnet) = subnet.filter(is_new)
            && others().all(|other| self.subnet_of(other) != Some(subnet))
        {
            next.subnet = Some((subnet, self.now));
        }
        if let Some(key) = key_in(claimed).filter(|key| key.len() == KEY_CHARS && next.key.as_ref() != Some(key))
            && others().all(|other| self.key_of(other).as_ref() != Some(&key))
        {
            next.key = Some(key);
        }
        if before.as_ref() != Some(&next) {
            self.put_worker_row(node.to_string(), Some(WorkerRow::Enrolment(next)));
        }
    }

    fn review_assignments(&mut self, node: &NodeId) {
        let worker = &self.cluster.workers[node];
        let mut surplus = worker.assignments.len().saturating_sub(ASSIGNMENTS_MAX);
        let mut unneeded = BTreeMap::new();
        let mut due = Vec::new();
        for (id, assignment) in &worker.assignments {
            let is_surplus = surplus > 0 && self.instance(id).is_some_and(|row| row.phase.ended());
            surplus -= usize::from(is_surplus);
            if is_surplus || self.is_unneeded(node, id, assignment) {
                let since = worker.unneeded_since.get(id).copied().unwrap_or(self.now);
                let template = self.cluster.services.get(&assignment.service).map(|known| &known.service.spec.template);
                let grace_ms = template.and_then(|template| template.container.stop_grace_ms).unwrap_or(0);
                if self.now - since >= WITHDRAW_AFTER_MS.saturating_add(grace_ms) {
                    due.push(format!("{node}/{id}"));
                }
                unneeded.insert(id.clone(), since);
            }
        }
        self.cluster.workers.entry(node.clone()).or_default().unneeded_since = unneeded;
        due.into_iter().for_each(|key| self.put_worker_row(key, None));
    }
}

fn key_in(facts: &NodeFacts) -> Option<String> {
    facts.tunnel.as_ref().map(|tunnel| tunnel.key.to_ascii_lowercase())
}

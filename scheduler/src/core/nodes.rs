//! Maintains the scheduler's list of nodes from membership events, the nodes' published
//! descriptions and operator policies.
//!
//! A node that appears in the replicated tables but not in the member list is dropped after a short
//! time, because it has usually left the mesh.

use super::{Core, Known, LISTEN_FIRST_MS, STALE_MS_MAX};
use service::{Ms, Node, NodeFacts, NodeId, NodeLiveness, NodePolicy, Path};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of non-member nodes whose published descriptions (`NodeFacts`) are cached. A
/// description is delivered only once, so it must be kept in case its node later appears in the
/// member list.
const UNNAMED_MAX: usize = 1_024;
/// The time after a change to a node at which the services that it does not concern are examined.
const REVIEW_MS: Ms = 30_000;

/// Descriptions and policies received for nodes that are not in the mesh's member list.
#[derive(Debug, Default)]
pub(super) struct Unnamed {
    policies: BTreeMap<NodeId, NodePolicy>,
    facts: BTreeMap<NodeId, NodeFacts>,
    /// Nodes that published `NodeFacts` but are not yet confirmed as members, each with the time at
    /// which it is dropped if still unconfirmed.
    until: BTreeMap<NodeId, Ms>,
}

impl Unnamed {
    /// Returns the earliest time at which a node that is not confirmed as a member will be dropped.
    pub(super) fn wake(&self) -> Option<Ms> {
        self.until.values().copied().min()
    }

    /// Returns the facts that `node` will have once it is confirmed as a member.
    pub(super) fn facts_of(&self, node: &NodeId) -> Option<&NodeFacts> {
        self.facts.get(node)
    }

    fn keep(&mut self, node: Node) {
        self.policies.insert(node.id.clone(), node.policy);
        self.facts.insert(node.id, node.facts);
        while self.facts.len() > UNNAMED_MAX {
            self.facts.pop_first();
        }
    }
}

impl Core {
    /// Updates a node's policy. If the node is unknown, the policy is only saved in case the node
    /// joins later. The node is not added to the node list, because it has most likely left the
    /// mesh.
    pub(super) fn policy_changed(&mut self, node: NodeId, policy: Option<NodePolicy>) {
        match (self.cluster.nodes.get_mut(&node), policy) {
            (Some(known), policy) => {
                known.policy = policy.unwrap_or_default();
                self.all_dirty();
            }
            (None, Some(policy)) => drop(self.unnamed.policies.insert(node, policy)),
            (None, None) => drop(self.unnamed.policies.remove(&node)),
        }
    }

    pub(super) fn member(&mut self, node: NodeId, liveness: NodeLiveness) {
        let now = self.now;
        self.unnamed.until.remove(&node);
        let before = self.cluster.nodes.get(&node).map(|known| known.liveness);
        let has_announced = before != Some(liveness) && self.returns.announced_while_down.remove(&node);
        let known = self.node_mut(&node);
        if before != Some(liveness) {
            if matches!(before, None | Some(NodeLiveness::Alive)) || liveness == NodeLiveness::Alive {
                known.silent_since_ms = now;
            }
            known.liveness = liveness;
            known.since_ms = now;
            let was_away = known.away;
            if before == Some(NodeLiveness::Down) && liveness != NodeLiveness::Left && !has_announced && !was_away {
                // The peer was down and is back, but we do not know yet whether it restarted and
                // lost its containers. Send no traffic to its instances until it publishes new
                // `NodeFacts` or the timeout expires.
                known.doubtful = true;
                self.returns.stale_until.insert(node.clone(), now + STALE_MS_MAX);
            }
            self.review_absence(&node);
            // A remembered node did not fail just now, and must not slow down a cold start.
            let is_expected = self.cluster.nodes.get(&node).is_some_and(|known| known.away || known.is_remembered);
            if liveness == NodeLiveness::Down && before.is_some() && !is_expected {
                self.count_down(&node);
            }
            self.node_dirty(&node);
        }
    }

    /// Stores the description that a node has published of itself. A node publishes it only after
    /// checking its containers at startup, so the node's instance records can be trusted from now
    /// on.
    pub(super) fn facts_arrived(&mut self, node: NodeId, mut facts: NodeFacts) {
        if node == self.me && !self.ready() {
            // These are this node's own `NodeFacts`, loaded from disk at startup. They may still
            // announce the planned stop or the disk fault that preceded this start. Remove both,
            // because the node is running again.
            facts.absence = None;
            facts.disk_fault = None;
        }
        if let Some(known) = self.unnamed.facts.get_mut(&node) {
            *known = facts;
            return;
        }
        if node != self.me && !self.cluster.nodes.contains_key(&node) {
            // The node is not in the member list, but it may have just joined: its data can arrive
            // before the membership event. Keep the node for a while, and drop it at this deadline
            // if it is still not a member.
            self.unnamed.until.insert(node.clone(), self.now + LISTEN_FIRST_MS);
        }
        let known = self.node_mut(&node);
        let has_changed = known.facts != facts || known.has_stale_instances || known.doubtful;
        known.facts = facts;
        (known.has_stale_instances, known.doubtful) = (false, false);
        let is_back = known.liveness == NodeLiveness::Down && known.facts.absence.is_none();
        self.returns.stale_until.remove(&node);
        self.review_absence(&node);
        if is_back {
            self.returns.announced_while_down.insert(node.clone());
        }
        if has_changed {
            self.node_dirty(&node);
        }
    }

    /// Stores the result of probing a node over the overlay network. Ignores unknown nodes.
    pub(super) fn path_changed(&mut self, node: &NodeId, path: Path) {
        if let Some(known) = self.cluster.nodes.get_mut(node).filter(|known| known.path != path) {
            known.path = path;
            self.review_absence(node);
            self.node_dirty(node);
        }
    }

    pub(super) fn restarted(&mut self, node: NodeId) {
        let known = self.node_mut(&node);
        // A node that was down and has restarted may have lost its containers, so do not trust its
        // instance records for a while. This does not apply to a node marked `away`: only its shoal
        // process was stopped, and its containers kept running.
        if (known.liveness == NodeLiveness::Down && !known.away) || known.doubtful {
            known.has_stale_instances = true;
            self.returns.stale_until.insert(node.clone(), self.now + STALE_MS_MAX);
        }
        self.node_dirty(&node);
    }

    /// Marks the services that a change to `node` can concern. The others are examined once after
    /// [`REVIEW_MS`], however many nodes change meanwhile.
    pub(super) fn node_dirty(&mut self, node: &NodeId) {
        if *node == self.me {
            return self.all_dirty();
        }
        // A replica leaves a failed disk as soon as any other node can take it.
        let is_unfit = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.fitness().has_failed());
        let is_concerned = |(name, known): &(&String, &Arc<Known>)| {
            let mut rows = self.instances_of(&known.row.id);
            !known.is_anywhere()
                || self.steward.unsettled.contains(*name)
                || self.steward.wakes.contains(name)
                || known.row.open_trial().is_some()
                || self.current_rollout(known).is_some_and(|row| row.state.is_running() || row.state.is_paused())
                || rows.any(|row| row.node == *node || is_unfit(&row.node) || !(row.works() || row.phase.ended()))
        };
        let names: Vec<String> =
            self.cluster.services.iter().filter(is_concerned).map(|(name, _)| name.clone()).collect();
        if names.len() < self.cluster.services.len() {
            self.steward.review_at.get_or_insert(self.cluster.now + REVIEW_MS);
        }
        self.steward.dirty.extend(names);
        self.side.is_stale = true;
        self.all_own_dirty();
    }

    pub(super) fn member_gone(&mut self, node: NodeId) {
        self.unnamed.until.remove(&node);
        self.returns.stale_until.remove(&node);
        self.returns.announced_while_down.remove(&node);
        if let Some(known) = self.cluster.nodes.remove(&node) {
            self.unnamed.keep(known);
        }
        self.review_absence(&node);
        self.all_dirty();
    }

    /// Handles two timeouts: stops waiting for new `NodeFacts` from nodes that came back, and drops
    /// nodes that were never confirmed as mesh members.
    pub(super) fn tick_nodes(&mut self) {
        let now = self.now;
        while let Some(node) = self.returns.stale_until.iter().find(|(_, at)| **at <= now).map(|(node, _)| node.clone())
        {
            self.returns.stale_until.remove(&node);
            if let Some(known) = self.cluster.nodes.get_mut(&node) {
                (known.has_stale_instances, known.doubtful) = (false, false);
            }
            self.all_dirty();
        }
        while let Some(node) = self.unnamed.until.iter().find(|(_, at)| **at <= now).map(|(node, _)| node.clone()) {
            self.member_gone(node);
        }
    }

    fn node_mut(&mut self, id: &NodeId) -> &mut Node {
        let now = self.now;
        let me = &self.cluster.me;
        let is_worker = self.is_worker(id);
        let unnamed = &mut self.unnamed;
        self.cluster.nodes.entry(id.clone()).or_insert_with(|| Node {
            id: id.clone(),
            policy: unnamed.policies.remove(id).unwrap_or_default(),
            facts: unnamed.facts.remove(id).unwrap_or_default(),
            // Until the membership protocol reports on another node, treat that node as suspect. A
            // suspect node gets no new instances, but its existing instances are not replaced.
            liveness: if id == me { NodeLiveness::Alive } else { NodeLiveness::Suspect },
            since_ms: now,
            silent_since_ms: now,
            is_worker,
            ..Node::default()
        })
    }

    /// Records that a node went down. Notifies operators if so many nodes have now failed that the
    /// replacement of instances becomes rate-limited.
    pub(super) fn count_down(&mut self, node: &NodeId) {
        if let Some(failure) = self.steward.brake.count_down(node.clone(), self.now, self.cluster.nodes.len()) {
            self.note("brake", "mesh", failure.to_string());
        }
    }
}

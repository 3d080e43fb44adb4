//! Maintains the node list used for placement and routing, from membership events, node facts and
//! operator policies.
//!
//! A node that appears only in rows and not in the membership is dropped after a short time,
//! because such rows usually belong to nodes that have left.

use super::{Core, LISTEN_FIRST_MS, UNHEARD_MS_MAX};
use crate::model::{Ms, Node, NodeFacts, NodeId, NodeLiveness, NodePolicy, Path};
use std::collections::BTreeMap;

/// Maximum number of non-members whose facts are kept. The facts are not sent again if such a node
/// later appears in the membership.
const UNNAMED_MAX: usize = 1_024;

/// Facts and policies of nodes that are not in the membership.
#[derive(Debug, Default)]
pub(super) struct Unnamed {
    policies: BTreeMap<NodeId, NodePolicy>,
    facts: BTreeMap<NodeId, NodeFacts>,
    /// Nodes that are listed provisionally because their facts arrived, each with an expiry time.
    until: BTreeMap<NodeId, Ms>,
}

impl Unnamed {
    /// Returns the time at which the next provisional node expires.
    pub(super) fn wake(&self) -> Option<Ms> {
        self.until.values().copied().min()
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
    /// Updates a node's policy. The policy of an unknown node is saved for later without adding the
    /// node, because it has usually left.
    pub(super) fn policy_changed(&mut self, node: NodeId, policy: Option<NodePolicy>) {
        match (self.nodes.get_mut(&node), policy) {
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
        let before = self.nodes.get(&node).map(|known| known.liveness);
        let spoke = before != Some(liveness) && self.spoke.remove(&node);
        let known = self.node_mut(&node);
        if before != Some(liveness) {
            if matches!(before, None | Some(NodeLiveness::Alive)) || liveness == NodeLiveness::Alive {
                known.silent_since_ms = now;
            }
            known.liveness = liveness;
            known.since_ms = now;
            let was_away = known.away;
            if before == Some(NodeLiveness::Down) && liveness != NodeLiveness::Left && !spoke && !was_away {
                // A third node may report this node alive before we learn that it restarted. Route
                // no traffic to its old instances until its facts arrive or the timeout expires.
                known.doubtful = true;
                self.unheard_until.insert(node.clone(), now + UNHEARD_MS_MAX);
            }
            self.review_absence(&node);
            let is_away = self.nodes.get(&node).is_some_and(|known| known.away);
            if liveness == NodeLiveness::Down && before.is_some() && !is_away {
                self.count_down();
            }
        }
        self.all_dirty();
    }

    /// Stores a node's facts, which it publishes after loading its rows and listing its containers.
    pub(super) fn facts_arrived(&mut self, node: NodeId, mut facts: NodeFacts) {
        if node == self.me && !self.ready() {
            // These facts come from this node's own disk. The absence announced there ended with
            // this start.
            facts.absence = None;
        }
        if let Some(known) = self.unnamed.facts.get_mut(&node) {
            *known = facts;
            return;
        }
        if node != self.me && !self.nodes.contains_key(&node) {
            // A new member's rows may arrive before its membership event.
            self.unnamed.until.insert(node.clone(), self.now + LISTEN_FIRST_MS);
        }
        let known = self.node_mut(&node);
        known.facts = facts;
        (known.unheard, known.doubtful) = (false, false);
        let is_back = known.liveness == NodeLiveness::Down && known.facts.absence.is_none();
        self.unheard_until.remove(&node);
        self.review_absence(&node);
        if is_back {
            self.spoke.insert(node);
        }
        self.all_dirty();
    }

    /// Stores the probed state of the path to a node. Ignores unknown nodes.
    pub(super) fn path_changed(&mut self, node: &NodeId, path: Path) {
        if let Some(known) = self.nodes.get_mut(node).filter(|known| known.path != path) {
            known.path = path;
            self.review_absence(node);
            self.all_dirty();
        }
    }

    pub(super) fn restarted(&mut self, node: NodeId) {
        let known = self.node_mut(&node);
        // If only the node's process was stopped, its containers are still running.
        if (known.liveness == NodeLiveness::Down && !known.away) || known.doubtful {
            known.unheard = true;
            self.unheard_until.insert(node, self.now + UNHEARD_MS_MAX);
        }
    }

    pub(super) fn member_gone(&mut self, node: NodeId) {
        self.unnamed.until.remove(&node);
        self.unheard_until.remove(&node);
        self.spoke.remove(&node);
        if let Some(known) = self.nodes.remove(&node) {
            self.unnamed.keep(known);
        }
        self.review_absence(&node);
        self.all_dirty();
    }

    /// Expires the waits for the facts of returning nodes and for the membership of provisional
    /// nodes.
    pub(super) fn tick_nodes(&mut self) {
        let now = self.now;
        while let Some(node) = self.unheard_until.iter().find(|(_, at)| **at <= now).map(|(node, _)| node.clone()) {
            self.unheard_until.remove(&node);
            if let Some(known) = self.nodes.get_mut(&node) {
                (known.unheard, known.doubtful) = (false, false);
            }
            self.all_dirty();
        }
        while let Some(node) = self.unnamed.until.iter().find(|(_, at)| **at <= now).map(|(node, _)| node.clone()) {
            self.member_gone(node);
        }
    }

    fn node_mut(&mut self, id: &NodeId) -> &mut Node {
        let (now, me, unnamed) = (self.now, &self.me, &mut self.unnamed);
        self.nodes.entry(id.clone()).or_insert_with(|| Node {
            id: id.clone(),
            policy: unnamed.policies.remove(id).unwrap_or_default(),
            facts: unnamed.facts.remove(id).unwrap_or_default(),
            // A node not yet in the membership starts as suspect: it gets no new instances, and its
            // existing ones are not replaced.
            liveness: if id == me { NodeLiveness::Alive } else { NodeLiveness::Suspect },
            since_ms: now,
            silent_since_ms: now,
            ..Node::default()
        })
    }

    /// Records that a node went down, and publishes an event if that starts a mass failure.
    pub(super) fn count_down(&mut self) {
        if let Some(failure) = self.brake.count_down(self.now, self.nodes.len()) {
            self.note("brake", "mesh", failure.to_string());
        }
    }
}

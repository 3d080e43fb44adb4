//! Handles nodes that lack a host path which a service needs, such as the source of a bind mount.
//!
//! Only the node itself can see that a path is missing. It then marks the instance as failed
//! without creating a container, and placement prefers other nodes. The failure is permanent once
//! every suitable node has failed in this way.

use super::homes::Affinity;
use super::{Cluster, Core, Known};
use service::{FailureKind, InstanceRow, Node, NodeId, Slot};
use std::collections::BTreeSet;

/// How long placement avoids a node that lacked a host path. This is long enough to try a few dozen
/// other nodes.
const NO_SOURCE_MS: u64 = 300_000;

impl Cluster {
    /// Returns the nodes that recently lacked a host path of the service's current revision.
    pub(super) fn without_source(&self, known: &Known) -> BTreeSet<NodeId> {
        let current = || self.instances_of(&known.row.id).filter(|row| row.revision == known.service.revision);
        let is_recent =
            |row: &&InstanceRow| self.ended_seen.get(&row.id).is_some_and(|at| self.now < at + NO_SOURCE_MS);
        let failed = current().filter(|row| row.failure == Some(FailureKind::MissingSource)).filter(is_recent);
        // Leave out nodes on which an instance of the service is now running, because the missing
        // host path must have been created there since.
        let runs_there = |node: &&NodeId| current().any(|row| row.node == **node && row.works());
        failed.map(|row| &row.node).filter(|node| !runs_there(node)).cloned().collect()
    }
}

impl Core {
    /// Returns true if every node that could take the replica `slot` lacks a host path.
    pub(super) fn lacks_source_everywhere(&self, known: &Known, slot: &Slot) -> bool {
        let lacking = self.without_source(known);
        let but = match (slot, self.affinity(known, slot)) {
            (Slot::Node(node), _) => return lacking.contains(node),
            (_, Affinity::At(node, _)) => return lacking.contains(&node),
            (_, Affinity::Nowhere(_)) => return false,
            (_, Affinity::Free(but)) => but,
        };
        let is_trying = |node: &Node| {
            self.instances_of(&known.row.id).any(|row| row.slot == *slot && row.node == node.id && !row.phase.ended())
        };
        let could_run = |node: &&Node| {
            let fits = self.obstacle(known, &node.id, &self.usage.used, &BTreeSet::new()).is_none();
            is_trying(node) || (fits && !but.contains_key(&node.id))
        };
        self.nodes().filter(could_run).all(|node| lacking.contains(&node.id))
    }
}

//! The state of one node's mesh.

use crate::id::{ClusterId, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state of this node's mesh, as shown by `mesh status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// This node's id.
    pub id: NodeId,
    /// This node's libp2p peer id, as used in relay addresses (`/p2p/PEER/p2p-circuit`).
    #[serde(default)]
    pub peer: String,
    /// This node's name.
    pub name: String,
    /// This node's site: a named group of nearby nodes, such as a datacenter.
    pub site: String,
    /// The cluster id.
    pub cluster: ClusterId,
    /// A counter that increases each time this node starts.
    pub epoch: u64,
    /// The addresses that this node listens on.
    pub listening: Vec<String>,
    /// The addresses advertised to peers.
    pub addresses: Vec<String>,
    /// Number of members that are alive.
    pub alive: usize,
    /// Number of members that are suspect.
    pub suspect: usize,
    /// Number of members that are down.
    pub down: usize,
    /// Number of open connections to members.
    pub connections: usize,
    /// Number of rows in the replicated table, including tombstones of deleted rows.
    pub rows: usize,
    /// Number of tombstones.
    pub tombstones: usize,
    /// Digest of this node's copy of the replicated table. Nodes that are in sync have the same
    /// digest.
    pub root: String,
    /// The level that the mesh works at: the lowest among its members, apart from workers.
    pub level: u16,
    /// Keys of rows that could not be parsed, each with the reason. Limited to a few hundred.
    pub quarantined: Vec<(String, String)>,
    /// Conditions that need an operator's attention, newest last.
    pub alarms: Vec<Alarm>,
    /// The reason this node stopped participating: it was evicted, or another machine uses its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expelled: Option<String>,
    /// Counters by name, for metrics.
    pub counters: BTreeMap<String, u64>,
}

/// A condition that an operator should look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Alarm {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// Kind: `alone`, `cloned-key`, `clock`, `name`, `quarantine`, `bad-message`, `mass-failure`,
    /// `store`, `tombstones`.
    pub kind: String,
    /// A description of the problem and the suggested action.
    pub text: String,
}

//! The settings and rows with which replicas move to less loaded nodes.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A service's limits for moves that even out the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RebalanceConfig {
    /// True if the replicas that were placed during an outage spread again without a command.
    pub auto: bool,
    /// Milliseconds for which a node must be back before it gets such replicas.
    pub after_ms: Ms,
    /// Maximum number of moves per minute. With 0, the replicas stay even on request.
    pub max_moves_per_min: u32,
}

impl Default for RebalanceConfig {
    fn default() -> Self {
        Self { auto: true, after_ms: 300_000, max_moves_per_min: 1 }
    }
}

impl RebalanceConfig {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The only row of the table `rebalance`: the latest request to rebalance the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RebalanceRow {
    /// Format version, 1.
    pub v: u32,
    pub state: RebalanceState,
    /// Time of the request, in ms since 1970. It also identifies the request.
    pub started_ms: Ms,
    /// Time of the last change of `state`.
    pub changed_ms: Ms,
}

impl RebalanceRow {
    /// The row's key.
    pub const KEY: &str = "mesh";
}

/// The state of a request to rebalance the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RebalanceState {
    Running,
    /// An operator stopped the request, and the automatic moves that were due.
    Stopped,
    /// No move was left.
    Completed,
}

/// The part of an instance's row that concerns its move to a less loaded node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct Handover {
    /// Nodes that were out when the instance was placed. It may move to one that has returned.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<NodeId>,
    /// The target of the latest move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeId>,
    /// The `started_ms` of the mesh's latest request when that move began, or 0 without one.
    pub request_ms: Ms,
    /// The reason why that move failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

//! The stored state of the partition classes: the voters of `majority` and the lease of `single`.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The only row of the table `voters`: the nodes of which a side needs more than half.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VotersRow {
    /// Format version, 1.
    pub v: u32,
    pub voters: BTreeSet<NodeId>,
}

impl VotersRow {
    /// The key of the row.
    pub const KEY: &str = "mesh";
}

/// The lease under which an instance of a `single` service runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct InstanceLease {
    /// Milliseconds for which the lease lasts without a renewal.
    pub time_ms: Ms,
    /// The fencing token, once the lease is granted. Each later lease has a greater one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The reason why the instance has no lease yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

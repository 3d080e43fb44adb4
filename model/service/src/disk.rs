//! The disk faults and table repairs that a node publishes in its facts, and its fitness to serve.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum_macros::Display;

/// The reason why a node cannot write to its disk. The node gets no new instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DiskFault {
    pub kind: DiskFaultKind,
    /// The path and the error.
    pub message: String,
    /// The start of the fault in Unix milliseconds, by the node's clock.
    pub since_ms: u64,
    /// The effect of the fault, as the node judges it.
    #[serde(default)]
    pub fitness: NodeFitness,
}

/// A node's fitness to serve, from best to worst. Placement, leases, promotions and floating
/// addresses all follow it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeFitness {
    #[default]
    Fit,
    /// A disk is full or slow, or its fault is new. The node keeps its work, and gets no more.
    Impaired,
    /// A disk takes no writes any more. The node hands over all that another node can take.
    Failed,
    /// The failed disk has the volumes, so their data also counts as lost.
    VolumesFailed,
}

impl NodeFitness {
    /// Returns true if the node hands its work over.
    #[must_use]
    pub fn has_failed(self) -> bool {
        self >= Self::Failed
    }
}

/// The kind of a [`DiskFault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum DiskFaultKind {
    /// The file system has almost no free blocks, or no free inodes.
    Full,
    ReadOnly,
    /// A write has not finished for several seconds.
    Stalled,
    /// Writes fail for another reason.
    #[serde(other)]
    Failing,
}

/// Damage that a node found in its copy of the replicated table when it started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TableRepair {
    pub damage: TableDamage,
    /// The damage and, while the repair is unfinished, the operator's choices.
    pub message: String,
    /// The start of the node in Unix milliseconds, by the node's clock.
    pub since_ms: u64,
    /// The end of the repair. Absent while the node waits for a peer or a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repaired_ms: Option<u64>,
}

/// The extent of the damage to a node's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TableDamage {
    /// The node kept only the rows that match their checksums.
    Rows,
    /// The file did not exist.
    Missing,
    /// The file could not be read.
    #[serde(other)]
    File,
}

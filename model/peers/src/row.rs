//! The scope and the version of a row in the replicated table.

use crate::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of earlier writes that a row's version lists as its ancestors. An older copy of
/// the row is recognized by its writer instead.
pub const ANCESTORS_MAX: usize = 16;

/// Maximum number of earlier writers that a row's version lists. With the longest key, more would
/// not fit into a row of the table `conflict`.
///
/// If more other nodes write a row while a node is away, its old copy counts as a concurrent write.
/// That records a false conflict.
pub const WRITERS_MAX: usize = 10;

/// The set of nodes to which a row is replicated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub enum Scope {
    /// Every node of the cluster.
    #[default]
    Global,
    /// The nodes of this site only.
    Site(String),
}

/// The version of a row, used to order writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Version {
    /// The version of a row with a single writer. The greater (epoch, seq) wins.
    Owned {
        /// The only node that may write the row.
        owner: NodeId,
        /// A counter that increases each time the owning node starts.
        epoch: u64,
        /// A counter that increases with each write by the owning node. It is reset when `epoch`
        /// changes.
        seq: u64,
    },
    /// The version of a row that any member may write. Of two concurrent writes, one wins and the
    /// other is recorded as a conflict.
    Shared {
        /// A counter that starts at 1 and increases each time the row is overwritten.
        generation: u64,
        /// The writer's system time in Unix milliseconds. It decides between concurrent writes that
        /// have the same `generation`.
        time_ms: u64,
        /// The node that wrote this version.
        writer: NodeId,
        /// A random id for this write.
        id: u64,
        /// Ids of the preceding writes, newest first, at most [`ANCESTORS_MAX`].
        ancestors: Vec<u64>,
        /// A version vector of all preceding writes. The most recent writer is first, and there are
        /// at most [`WRITERS_MAX`].
        #[serde(skip)]
        writers: Vec<LastWrite>,
    },
}

/// The highest `generation` and `time_ms` among the writes of one node that precede a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastWrite {
    pub writer: NodeId,
    pub generation: u64,
    pub time_ms: u64,
}

impl Version {
    /// Returns the node that wrote this version.
    #[must_use]
    pub fn writer(&self) -> NodeId {
        match self {
            Self::Owned { owner, .. } => *owner,
            Self::Shared { writer, .. } => *writer,
        }
    }
}

/// A way to resolve a conflict between two concurrent writes to the same row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolve {
    /// Keep the current row and discard the losing one.
    KeepCurrent,
    /// Overwrite the current row with the losing one.
    TakeLost,
}

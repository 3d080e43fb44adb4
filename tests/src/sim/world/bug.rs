//! Bugs that can be injected into a simulation.

use p2p::id::NodeId;
use p2p::table::{Table, codec};

/// A deliberate bug that the invariant checks must detect. It is simulated outside the production
/// code, for example by filtering a node's stored or received rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Tombstones are lost on restart.
    ForgetsTombstones,
    /// Records of write conflicts are lost on restart, and ignored when they arrive from peers.
    ForgetsConflicts,
    /// The first machine ignores `kv` rows written by other nodes.
    KeepsItsOwn,
    /// Rows of unknown tables are lost on restart and ignored when received.
    ForgetsUnknown,
    /// The disk reports `kv` rows as durable but loses them on restart.
    LiesAboutDurability,
    /// The first machine's disk holds a row owned by a nonexistent node.
    ForgesOwner,
    /// The first machine discards every row of the `kv` table that peers send to it.
    Deaf,
    /// Tombstones are not written to disk, so deleted rows return on restart.
    Resurrects,
    /// Nodes do not learn which tombstones their peers have collected.
    IgnoresHorizon,
    /// Every container is started a second time.
    StartsTwice,
    /// No container is ever started.
    StartsNothing,
    /// Every node advertises twice its actual memory.
    ClaimsTooMuch,
    /// Schedulers never learn which node holds a volume's data.
    ForgetsHomes,
}

impl Bug {
    /// Returns `true` if a stored row survives a restart under this bug.
    pub(super) fn keeps(self, packed: &[u8]) -> bool {
        codec::head(packed).is_ok_and(|head| match self {
            Self::ForgetsTombstones => !head.deleted,
            Self::ForgetsConflicts => head.table != Table::CONFLICT,
            Self::ForgetsUnknown => head.table.schema().is_some(),
            Self::LiesAboutDurability => head.table != Table::KV,
            _ => true,
        })
    }

    /// Returns `true` if machine `at` accepts a received row under this bug.
    pub(super) fn takes(self, at: usize, own: NodeId, packed: &[u8]) -> bool {
        let Ok(head) = codec::head(packed) else { return true };
        let writer = head.to_row().version.writer();
        match self {
            Self::ForgetsConflicts => head.table != Table::CONFLICT,
            Self::ForgetsUnknown => head.table.schema().is_some(),
            Self::KeepsItsOwn => at != 0 || head.table != Table::KV || writer == own,
            Self::Deaf => at != 0 || head.table != Table::KV,
            _ => true,
        }
    }
}

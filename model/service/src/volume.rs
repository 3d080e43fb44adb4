//! The row that records which node stores a replica's volume.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Records which node stores a replica's local volume. The record is kept after the service is
/// removed, and services that mount the same volume name share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumeHome {
    /// Format version, 1.
    pub v: u32,
    /// The volume's name, or the absolute path of a writable host folder.
    pub volume: String,
    /// The zero-based number of the replica that uses the volume.
    pub slot: u32,
    /// The node that stores the volume's data.
    pub node: NodeId,
    /// The node to which the volume is being moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<NodeId>,
    /// True in the first phase of a move, in which the replica runs while its data is copied. The
    /// home clears it to stop the replica. It means nothing without `moving_to`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copying: bool,
    /// True if the move precedes a stop or a removal of the home. Any other move ends when the home
    /// is not drained. It means nothing without `moving_to`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_no_drain: bool,
    /// The failure of the latest move. The next change of the node's availability clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_failure: Option<MoveFailure>,
    /// Nodes that hold a copy of the volume that an operator abandoned with `--force-new-volume`.
    /// Only `volume adopt` puts such a copy to use again.
    ///
    /// If `node` is in this set, the volume has no owner, and the next node to start the replica
    /// becomes the owner.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left: BTreeSet<NodeId>,
    /// The service update that was current when the volume's data was abandoned. A node does not
    /// start the replica until it has seen this update, because the update may constrain where the
    /// new volume goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_up: Option<ServiceChange>,
    /// Time at which `node` became the volume's owner, in Unix milliseconds by the writing node's
    /// clock.
    pub since_ms: Ms,
    /// The last time at which an empty volume or another copy replaced the data, in Unix
    /// milliseconds. Earlier backups are not of the present data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_ms: Option<Ms>,
    /// The homes that the present data was moved from, each with the `since_ms` that it had.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved_from: BTreeMap<NodeId, Ms>,
    /// Present if a standby copy has ever replaced the home.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotions: Option<crate::standby::Promotions>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

impl VolumeHome {
    /// Returns the table key of a volume's ownership record, `VOLUME/SLOT`. Examples are `data/0`
    /// for a named volume and `/srv/data/0` for a bind mount. The two kinds cannot collide, because
    /// volume names contain no slash.
    #[must_use]
    pub fn key(volume: &str, slot: u32) -> String {
        format!("{volume}/{slot}")
    }

    /// Returns the `since_ms` of the next home. It is later than this one's even if the clock is
    /// behind, because it orders the standby copies.
    #[must_use]
    pub fn next_since(&self, now: Ms) -> Ms {
        now.max(self.since_ms.saturating_add(1))
    }

    /// Returns true if a move has reached the phase in which the replica must not run.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.moving_to.is_some() && !self.is_copying
    }

    /// Returns the node that owns the volume, and on which the replica must therefore run. Returns
    /// `None` if that node's copy was abandoned.
    #[must_use]
    pub fn home(&self) -> Option<&NodeId> {
        Some(&self.node).filter(|node| !self.left.contains(*node))
    }

    /// Returns true if the present home got the volume by the promotion of its standby copy.
    #[must_use]
    pub fn is_promoted(&self) -> bool {
        self.home().is_some() && self.promotions.as_ref().is_some_and(|all| all.last_ms == self.since_ms)
    }

    /// Returns the `since_ms` that `node` had as the home when a promotion replaced it.
    #[must_use]
    pub fn replaced(&self, node: &NodeId) -> Option<Ms> {
        self.promotions.as_ref()?.replaced.get(node).copied()
    }
}

/// A move of a volume that its home gave up. The data stayed at the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MoveFailure {
    /// The name of the target node.
    pub to: String,
    pub message: String,
    /// Time of the failure in Unix milliseconds, by the home's clock.
    pub at_ms: Ms,
}

/// Identifies one change of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ServiceChange {
    /// The service's random id.
    pub service_id: String,
    /// The service's generation after the change.
    pub generation: u64,
}

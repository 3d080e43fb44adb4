//! The rows about standby copies of volumes.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One node's part in the standby of volumes that are used together. The home has a row, and so has
/// each *holder* of a copy. The key is `NODE/` and [`Self::key`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct StandbyRow {
    /// Format version, 1.
    pub v: u32,
    /// The node that wrote the row.
    pub node: NodeId,
    /// The home of the volumes. It equals `node` in the home's row.
    pub home: NodeId,
    /// The volumes, each with the zero-based number of its replica.
    pub volumes: BTreeMap<String, u32>,
    /// In the home's row: the node that gets the copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<NodeId>,
    /// In a holder's row: the copy, once it is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<StandbyCopy>,
    /// The reason why the home's last renewal failed, or why the holder does not promote its copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl StandbyRow {
    /// Returns the row's key, without the node.
    #[must_use]
    pub fn key(&self) -> String {
        let names: Vec<&str> = self.volumes.keys().map(String::as_str).collect();
        format!("{}/{}", self.home, crate::random::digest(&names.join("/")))
    }

    /// Returns true for the row of the home.
    #[must_use]
    pub fn is_of_home(&self) -> bool {
        self.node == self.home
    }
}

/// A complete and consistent copy of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct StandbyCopy {
    pub origins: StandbyOrigins,
    /// The copy has all writes up to this time, in Unix milliseconds by the holder's clock.
    pub as_of_ms: Ms,
    /// The time of `as_of_ms` in milliseconds since the holder's boot, which no clock change moves.
    pub uptime_ms: Ms,
    /// The id of that boot.
    pub boot: String,
    /// The time stamp that is stored with the files, in Unix milliseconds by the home's clock. It
    /// shows whether the holder's disk has gone back to an earlier state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moment_ms: Option<Ms>,
    /// True if that has happened. `origins` is then only an upper bound.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_gone_back: bool,
}

impl StandbyCopy {
    /// Describes this copy, given that its files are `behind_ms` older than recorded.
    #[must_use]
    pub fn older_by(&self, behind_ms: Ms) -> Self {
        Self {
            as_of_ms: self.as_of_ms.saturating_sub(behind_ms),
            uptime_ms: self.uptime_ms.saturating_sub(behind_ms),
            moment_ms: self.moment_ms.map(|ms| ms.saturating_sub(behind_ms)),
            has_gone_back: self.has_gone_back || behind_ms > 0,
            ..self.clone()
        }
    }
}

/// The origin of each volume of a copy. Each counts by itself, so volumes can join and leave.
pub type StandbyOrigins = BTreeMap<String, StandbyOrigin>;

/// The place of a copy in the history of one volume; a later one is greater. The home also stores
/// it with the volume, so that data from an older disk image is recognized.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct StandbyOrigin {
    /// The `since_ms` of the volume's home record.
    pub since_ms: Ms,
    /// The number of renewals of the volume that this home has begun.
    pub serial: u64,
}

/// The promotions of a volume's standby copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Promotions {
    /// The time of the latest one. It equals the record's `since_ms` until the home changes again.
    pub last_ms: Ms,
    /// The homes that were replaced, each with the `since_ms` that it had.
    pub replaced: BTreeMap<NodeId, Ms>,
}

//! Standby copies of volumes, and their promotion.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The newest standby copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumeStandby {
    pub volume: String,
    /// The name of the volume's home.
    pub home: String,
    /// The name of the node that holds the copy.
    pub node: String,
    /// The copy has all writes up to this time, in ms since 1970.
    pub as_of_ms: u64,
}

/// The promotion of a standby copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumePromotion {
    /// The volumes that change their home together.
    pub volumes: Vec<String>,
    /// The name of the new home.
    pub node: String,
    /// Absent if the copy was promoted before, so that nothing changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gives_up: Option<LostWrites>,
}

/// The period of writes that a promotion gives up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LostWrites {
    /// The name of the former home.
    pub home: String,
    /// The time of the copy, in ms since 1970.
    pub from_ms: u64,
    /// The last time at which the home is known to have run, in ms since 1970.
    pub until_ms: u64,
    /// Milliseconds for which a home that is only cut off can go on writing. Absent for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overrun_ms: Option<u64>,
}

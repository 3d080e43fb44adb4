//! The row that keeps a loss of data in view until an operator acknowledges it.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An event that gave up data for good. The key is `name`. An acknowledgement deletes the row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LossRow {
    /// Format version, 1.
    pub v: u32,
    /// `OBJECT/ID`, so that the loss belongs to the project of its object.
    pub name: String,
    /// The event and, after a semicolon, the place of the old data.
    pub cause: String,
    /// The start of the lost period in Unix milliseconds, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_ms: Option<Ms>,
    /// The time of the event in Unix milliseconds.
    pub at_ms: Ms,
    /// The node that may still have the old data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<NodeId>,
    /// The names that the volumes had on `keeper`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
}

impl LossRow {
    /// Describes a loss of `object`. `event` tells its losses apart, so that a repeated step
    /// records one loss.
    #[must_use]
    pub fn new(object: &str, event: &str, cause: String, at_ms: Ms) -> Self {
        let name = format!("{object}/{:08x}", crate::random::mix("loss", event) >> 32);
        Self { v: 1, name, cause, from_ms: None, at_ms, keeper: None, volumes: BTreeSet::new() }
    }

    /// Returns true if the volume with this name has lost data.
    #[must_use]
    pub fn concerns(&self, volume: &str) -> bool {
        self.volumes.contains(volume) || self.name.rsplit_once('/').is_some_and(|(object, _)| object == volume)
    }

    /// Returns true if a volume of `node` may be the only copy of the lost data.
    #[must_use]
    pub fn is_kept_in(&self, node: &NodeId, volume: &str) -> bool {
        let former = volume.rsplit_once(".superseded-").map_or(volume, |(former, _)| former);
        self.keeper.as_ref() == Some(node) && self.volumes.contains(former)
    }
}

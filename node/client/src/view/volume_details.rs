//! The record of one volume.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The settings of a new volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// A volume's record, without its driver options, which may hold a password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/name"))]
pub struct VolumeDetails {
    pub name: String,
    pub created_ms: u64,
    /// The labels, except those below `shoal.`, which may name foreign objects.
    #[schemars(extend("x-public" = "names"))]
    pub labels: BTreeMap<String, String>,
}

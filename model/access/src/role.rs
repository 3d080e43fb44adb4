//! The roles of API callers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The permissions of an API caller. An operator may do everything that a reader may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ApiRole")]
pub enum Role {
    /// Read-only access.
    #[default]
    Reader,
    /// May also change services, keys and nodes.
    #[serde(alias = "administrator")]
    Operator,
}

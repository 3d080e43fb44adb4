//! The roles of nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum_macros::Display;

/// A node's permissions, recorded in its certificate. Each role ranks above the ones before it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, JsonSchema, Display,
)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the replicas that members assign to it, and gets only the data that they need.
    Worker,
    /// May write to the replicated table, schedule service replicas, admit and evict nodes, and
    /// revoke join tokens.
    #[default]
    Member,
    /// Has all permissions of `Member`, and may also admit new nodes with the operator role.
    Operator,
}

impl Role {
    /// Returns `true` for the roles that are trusted with the whole mesh.
    #[must_use]
    pub fn is_trusted(self) -> bool {
        self >= Self::Member
    }
}

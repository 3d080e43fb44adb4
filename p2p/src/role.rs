//! The roles of nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum_macros::Display;

/// A node's permissions, recorded in its certificate.
// Join tokens hold the position of the variant, so new roles come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May read the replicated table, but may not change cluster-wide data or admit nodes.
    Reader,
    /// May write to the replicated table, schedule service replicas, admit and evict nodes, and
    /// revoke join tokens.
    #[default]
    Member,
    /// Has all permissions of `Member`, and may also admit new nodes with the operator role.
    Operator,
    /// Runs the replicas that members assign to it, and gets only the data that they need.
    Worker,
}

impl Role {
    /// Returns `true` for the roles that are trusted with the whole mesh.
    #[must_use]
    pub fn is_trusted(self) -> bool {
        self >= Self::Member
    }
}

/// Roles are ordered by their access to the mesh's data, so a worker is below a reader.
impl Ord for Role {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let rank = |role: &Self| match role {
            Self::Worker => 0,
            Self::Reader => 1,
            Self::Member => 2,
            Self::Operator => 3,
        };
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for Role {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

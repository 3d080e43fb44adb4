//! The types that make up a table row: key, version and body.

use std::fmt;

pub use peers::row::{ANCESTORS_MAX, LastWrite, Scope, Version, WRITERS_MAX};
use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Maximum length of a key's id in bytes.
pub const KEY_ID_MAX: usize = 512;
/// Maximum length of a site name in bytes.
pub const SITE_MAX: usize = 64;
/// Maximum body size in bytes. It fits a large service definition; bulk data belongs in blobs.
pub const BODY_MAX: usize = 256 * 1024;
/// Maximum body size in bytes in the `conflict` table. It exceeds [`BODY_MAX`] because such a body
/// holds a complete encoded row, including its key and version.
pub const CONFLICT_BODY_MAX: usize = BODY_MAX + 1_024;

/// A table, identified by its number on the wire. `table::schema` lists the known tables.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Table(pub u16);

/// The unique key of a row.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub scope: Scope,
    pub table: Table,
    /// The row's name within the table. In tables where each row is owned by one node, it has the
    /// form `NODE` or `NODE/…`, where `NODE` is the owner's id.
    pub id: String,
}

/// The content of a table row. The replication layer treats it as opaque bytes and forwards it
/// unchanged.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Body(pub Vec<u8>);

/// A table row. A deleted row remains as a tombstone until it is garbage-collected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    pub key: Key,
    pub version: Version,
    /// `true` if the row is a tombstone.
    pub deleted: bool,
    /// The content. For a tombstone, this is the period of the deletion (see `table::tombstone`).
    pub body: Body,
}

impl Table {
    /// Returns the maximum body size of this table's rows in bytes.
    #[must_use]
    pub fn body_max(self) -> usize {
        if self == Self::CONFLICT { CONFLICT_BODY_MAX } else { BODY_MAX }
    }
}

impl Key {
    /// Creates a key that is replicated to all nodes.
    #[must_use]
    pub fn global(table: Table, id: impl Into<String>) -> Self {
        Self { scope: Scope::Global, table, id: id.into() }
    }

    /// Creates a key that is replicated within one site.
    #[must_use]
    pub fn site(site: impl Into<String>, table: Table, id: impl Into<String>) -> Self {
        Self { scope: Scope::Site(site.into()), table, id: id.into() }
    }

    /// Creates the key of a cluster-wide row that only node `owner` may write. The key's id is
    /// `OWNER/rest`, or just `OWNER` if `rest` is empty.
    #[must_use]
    pub fn owned(table: Table, owner: NodeId, rest: &str) -> Self {
        let id = if rest.is_empty() { owner.to_string() } else { format!("{owner}/{rest}") };
        Self { scope: Scope::Global, table, id }
    }

    /// Returns the node that owns the row, parsed from a key id of the form `NODE` or `NODE/…`.
    /// Returns `None` for other ids.
    #[must_use]
    pub fn owner(&self) -> Option<NodeId> {
        let head = self.id.split('/').next().unwrap_or_default();
        head.parse().ok()
    }

    /// Returns the part of the id after `OWNER/`, or an empty string if there is none.
    #[must_use]
    pub fn rest(&self) -> &str {
        self.id.split_once('/').map_or("", |(_, rest)| rest)
    }
}

impl Body {
    /// Serialises `value` as a JSON body.
    ///
    /// # Errors
    /// Fails if `value` cannot be represented in JSON, such as a map with non-string keys.
    pub fn json<T: Serialize>(value: &T) -> Result<Self, serde_json::Error> {
        serde_json::to_vec(value).map(Self)
    }

    /// Parses the body as JSON. If the value will be modified and written back, `T` should keep
    /// unknown fields with `#[serde(flatten)]`, so that data from newer versions is not lost.
    ///
    /// # Errors
    /// Fails if the body is not a valid `T`. Call [`crate::Mesh::quarantine_row`] to list the row
    /// in `mesh status`.
    pub fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.0)
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Body({} bytes)", self.0.len())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.scope {
            Scope::Global => write!(f, "{}/{}", self.table, self.id),
            Scope::Site(site) => write!(f, "{}@{site}/{}", self.table, self.id),
        }
    }
}

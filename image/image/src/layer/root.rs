//! Metadata of a layer's root directory.

use super::tar::Entry;

/// Attributes of the root directory in a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RootEntry {
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Modification time, seconds since 1970.
    pub mtime: i64,
    /// Nanosecond part of the modification time.
    #[serde(default)]
    pub mtime_nanos: u32,
}

impl RootEntry {
    /// Extracts the metadata from the tar entry of the root directory.
    pub(crate) fn of(entry: &Entry) -> Self {
        Self { mode: entry.mode, uid: entry.uid, gid: entry.gid, mtime: entry.mtime.0, mtime_nanos: entry.mtime.1 }
    }
}

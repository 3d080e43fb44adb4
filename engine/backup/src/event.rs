//! The messages that `shoal-backup` writes to its standard output, as lines of JSON.

use crate::{Error, Owner};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One line of output. The last line is `Done` or `Failed`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    Event(Event),
    Done(Box<Outcome>),
    Failed(Error),
}

/// News of a running request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// Sent when a phase begins, and then a few times a second. `total_bytes` is 0 if unknown.
    Progress { phase: Phase, bytes: u64, total_bytes: u64 },
    /// The request created the repository.
    Created,
    /// A problem that does not fail the request.
    Warning(String),
}

/// The step that a running request is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum_macros::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// Another process holds a lock on the repository, or is backing up the same volume.
    Waiting,
    /// Changed files are stored while the containers run.
    Copying,
    /// The hooks run, and the moment is captured.
    Capturing,
    Storing,
    Restoring,
    Verifying,
    Repairing,
    Pruning,
}

/// The result of a request. `try_into` returns the content that the caller expects.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Saved(Saved),
    Snapshots(Vec<SnapshotInfo>),
    Restored(Restored),
    Forgotten(Forgotten),
    Verified(Verified),
    KeysAdded,
    /// The number of snapshots that were copied.
    Copied(usize),
}

macro_rules! outcomes {
    ($($variant:ident($content:ty)),*) => {$(
        impl TryFrom<Outcome> for $content {
            type Error = Error;

            fn try_from(outcome: Outcome) -> Result<Self, Error> {
                if let Outcome::$variant(content) = outcome { Ok(content) } else { Err(Error::unexpected()) }
            }
        }
    )*};
}

outcomes!(Saved(Saved), Snapshots(Vec<SnapshotInfo>), Restored(Restored), Forgotten(Forgotten), Verified(Verified));

/// A snapshot in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// 64 hexadecimal digits. restic shows the first 8.
    pub id: String,
    /// The snapshot holds every write before this Unix time.
    pub time_ms: u64,
    pub host: String,
    pub owner: Option<Owner>,
    /// The id that the copies of one backup share.
    #[serde(default)]
    pub run: Option<String>,
    /// The id of the snapshot that the host took for its newest when it made this one.
    #[serde(default)]
    pub parent: Option<String>,
    /// The id of the host's boot.
    #[serde(default)]
    pub boot: Option<String>,
    pub volumes: BTreeMap<String, VolumeInfo>,
    /// True if the snapshot holds the state of a mesh.
    pub mesh: bool,
    /// The size of all files.
    pub bytes: u64,
    /// The bytes by which the repository grew.
    pub added_bytes: u64,
}

impl SnapshotInfo {
    /// Returns the first 8 digits of the id, as restic shows them.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

/// The definition of a volume at the time of its backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeInfo {
    pub labels: BTreeMap<String, String>,
    /// The driver's options. A restore does not apply them: it makes a plain local volume.
    pub options: BTreeMap<String, String>,
    /// True if no file of the volume had any content.
    pub is_empty: bool,
}

/// The result of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    pub snapshot: SnapshotInfo,
    /// The size of the files that had to be read.
    pub read_bytes: u64,
    /// The time for which the containers were frozen.
    pub frozen_ms: u64,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    pub snapshot: SnapshotInfo,
    pub bytes: u64,
    /// The new volume that holds the replaced content.
    pub previous: Option<String>,
}

/// The result of applying a retention policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgotten {
    pub removed: Vec<SnapshotInfo>,
    /// The number of matching snapshots that remain.
    pub kept: usize,
    /// `None` if no prune was asked for, or if the repository was in use.
    pub freed_bytes: Option<u64>,
}

/// The result of a verification that left no damage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    pub snapshots: usize,
    pub read_bytes: u64,
    /// The size of the repository's data.
    pub stored_bytes: u64,
    /// The number of damaged files that were repaired without a loss.
    pub repaired: usize,
}

//! The request that `shoal-backup` reads from its standard input, as one JSON document.

use crate::{Credentials, Key, SnapshotInfo, Target};
use serde::{Deserialize, Serialize};
use service::Retention;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The version of requests and of their messages.
pub const VERSION: u32 = 1;
/// The default of [`Request::timeout_ms`].
const TIMEOUT_MS: u64 = 120_000;

/// One action on one repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    pub version: u32,
    pub target: Target,
    pub key: Key,
    /// Without credentials, requests to S3 are anonymous.
    pub credentials: Option<Credentials>,
    /// The name of this host or node in snapshots.
    pub host: String,
    /// The id that the copies of one backup share. A new snapshot gets it as the tag `run=ID`.
    pub run: Option<String>,
    /// The [folder of identities](crate::Identity::folder) against which the target is checked.
    pub identities: Option<PathBuf>,
    /// The volumes of a backup that lose no data if their program empties them.
    #[serde(default)]
    pub may_be_empty: Vec<String>,
    /// The request fails if the target moves no byte for this long.
    pub timeout_ms: u64,
    pub action: Action,
}

impl Request {
    /// Makes a request in the name of this host, without credentials.
    pub fn new(target: Target, key: Key, action: Action) -> Self {
        let host = kernel::machine::hostname();
        Self {
            version: VERSION,
            target,
            key,
            credentials: None,
            host,
            run: None,
            identities: None,
            may_be_empty: Vec::new(),
            timeout_ms: TIMEOUT_MS,
            action,
        }
    }
}

/// The work of a request. The backups and a copy create the repository if the target never had one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Action {
    /// Stores one moment of the volumes as one snapshot. Ends with `Outcome::Saved`.
    BackUp {
        roots: Roots,
        volumes: Vec<String>,
        owner: Option<Owner>,
        /// Runs just before the moment. If it fails, no snapshot is made.
        before: Option<Hook>,
        /// Runs just after the moment, and also if `before` or the capture failed.
        after: Option<Hook>,
    },
    /// Stores a folder that does not change meanwhile as `/mesh`. Ends with `Outcome::Saved`.
    BackUpMesh {
        folder: PathBuf,
        /// The id of an earlier snapshot of the mesh. Each symbolic link in `folder` stands for the
        /// file with its path in that snapshot, which is not read again.
        parent: Option<String>,
    },
    /// Copies the snapshots with these `ids` from the repository in the folder `from`, which one of
    /// `keys` opens. Skips the backups that the target has. Ends with `Outcome::Copied`.
    Copy { from: PathBuf, keys: Vec<Key>, ids: BTreeSet<String> },
    /// Adds those of the generated `keys` that do not open the repository yet. Ends with
    /// `Outcome::KeysAdded`.
    AddKeys { keys: Vec<Key> },
    /// Ends with `Outcome::Snapshots`, oldest first.
    List { filter: Filter },
    /// Restores `volume` as the local volume `name`. Ends with `Outcome::Restored`.
    Restore {
        roots: Roots,
        /// The start of an id. The default is the newest snapshot that holds the volume.
        snapshot: Option<String>,
        volume: String,
        name: String,
        /// The labels of a new volume. The default is the saved labels if `name` is `volume`.
        labels: Option<BTreeMap<String, String>>,
        /// Allows replacing the content of an existing volume that no running container uses.
        replace: bool,
    },
    /// Restores `/mesh` into a folder that is empty or missing. Ends with `Outcome::Restored`.
    ///
    /// A damaged file in the folders of `/mesh` stays empty, so the caller must check each digest.
    RestoreMesh {
        snapshot: Option<String>,
        folder: PathBuf,
        /// Leaves the folders in `/mesh` empty, and only checks that the repository has their data.
        is_shallow: bool,
    },
    /// Removes the matching snapshots that `keep` does not keep. Ends with `Outcome::Forgotten`.
    ///
    /// `keep` applies to each group: the mesh, a slot of a service, or a set of volumes on a host.
    /// The manual snapshots of a slot have a group for each set of volumes. The newest snapshot of
    /// each volume in a group always stays, and so does the newest one in which it has data.
    Forget {
        filter: Filter,
        keep: Retention,
        /// Also frees the space. This reads all trees, and makes backups wait meanwhile.
        prune: bool,
    },
    /// Removes the snapshots with these ids, and frees their space. Ends with `Outcome::Forgotten`.
    Remove { ids: BTreeSet<String> },
    /// Checks that all snapshots are complete, and reads part number `round % parts` of the data.
    /// It repairs the repository so that the next backup is whole. Ends with `Outcome::Verified`,
    /// or with `ErrorKind::Damaged` if a snapshot lacks data.
    Verify { round: u64, parts: u32 },
}

/// The directories of the engine that has the volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roots {
    data: PathBuf,
    run: PathBuf,
    config: PathBuf,
}

impl From<&engine::roots::Roots> for Roots {
    fn from(roots: &engine::roots::Roots) -> Self {
        let engine::roots::Roots { data, run, config } = roots.clone();
        Self { data, run, config }
    }
}

impl From<&Roots> for engine::roots::Roots {
    fn from(roots: &Roots) -> Self {
        let Roots { data, run, config } = roots.clone();
        Self { data, run, config }
    }
}

/// The replica whose volumes a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    pub service: String,
    /// Without a slot, each host has a group of its own.
    pub slot: Option<u32>,
    /// True if a command made the snapshot, so that the retention of a policy leaves it alone.
    #[serde(default)]
    pub is_manual: bool,
    /// The id of the project whose developers may list and restore the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
}

impl Owner {
    /// Returns a name such as `db.1`, if the replica has a slot.
    pub fn replica(&self) -> Option<String> {
        Some(format!("{}.{}", self.service, u64::from(self.slot?) + 1))
    }
}

/// A command that runs in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// The id or the name of a running container.
    pub container: String,
    pub command: Vec<String>,
}

impl Hook {
    /// Returns the hook of a policy. There is none without a running container, because the data of
    /// a stopped program is complete.
    pub fn of_policy(command: &[String], container: Option<&str>) -> Option<Self> {
        let container = container.filter(|_| !command.is_empty())?;
        Some(Self { container: container.to_owned(), command: command.to_vec() })
    }

    /// Returns the hook for a command that must run, unless it is empty.
    pub fn required(command: &[String], container: Option<&str>) -> Result<Option<Self>, crate::Error> {
        if container.is_none() && !command.is_empty() {
            let message = "failed to run the command: no running container uses the volumes";
            return Err(crate::Error::new(crate::ErrorKind::Hook, message));
        }
        Ok(Self::of_policy(command, container))
    }
}

/// A selection of snapshots. The default selects all that shoal made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    /// Selects the snapshots with this service and exactly this `slot` and `project_id`: those of
    /// its policy, or with `manual` the others.
    pub service: Option<String>,
    pub slot: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
    /// Selects the snapshots that hold this volume.
    pub volume: Option<String>,
    pub host: Option<String>,
    /// Selects only the snapshots of the mesh's state.
    pub mesh: bool,
    /// Selects only the snapshots that no policy made.
    pub manual: bool,
    /// Selects only the snapshots from this Unix time on.
    pub since_ms: u64,
}

impl Filter {
    /// Returns true if the snapshot meets every condition that is set.
    pub fn matches(&self, snapshot: &SnapshotInfo) -> bool {
        let Self { service, slot, project_id, volume, host, mesh, manual, since_ms } = self;
        let owner = snapshot.owner.as_ref();
        let wanted = service.clone().map(|service| Owner {
            service,
            slot: *slot,
            is_manual: *manual,
            project_id: project_id.clone(),
        });
        wanted.is_none_or(|wanted| owner == Some(&wanted))
            && volume.as_ref().is_none_or(|volume| snapshot.volumes.contains_key(volume))
            && host.as_ref().is_none_or(|host| snapshot.host == *host)
            && snapshot.time_ms >= *since_ms
            && (!mesh || snapshot.mesh)
            && (!manual || owner.is_none_or(|owner| owner.is_manual))
    }
}

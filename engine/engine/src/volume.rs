//! Volume records, driver options and errors. I/O is in `host/volume`.

pub mod identity;
pub(crate) mod local;
pub(crate) mod options;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use text::time::Nanos;

/// The version of `volume.json`.
pub(crate) const VERSION: u32 = 1;
/// docker's label for anonymous volumes. By default, `prune` removes only these.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";
/// The label key that marks a volume as used by a cluster service. The value is the service's name.
/// `volume prune` keeps such volumes.
pub const SERVICE: &str = "shoal.service";
/// The label of a container that runs a one-off task of a service.
pub const ONE_OFF: &str = "shoal.one-off";
/// The label key set on the old local copy of a volume that has moved to another node. The value is
/// the name of the destination node.
pub const MOVED: &str = "shoal.moved-to";
/// The label key set on the old local copy of a volume that has moved to another node. The value is
/// the time of the move in Unix milliseconds.
pub const MOVED_AT: &str = "shoal.moved-at";
/// The label key set on the data of a former home after a standby copy was promoted. The value is
/// the name of the new home. No `volume prune` removes such a volume.
pub const SUPERSEDED: &str = "shoal.superseded-by";
/// The label key of a volume whose program empties it, so that an empty folder is no loss of data.
pub const MAY_BE_EMPTY: &str = "shoal.may-be-empty";
/// The infix used to rename the old local copy of a volume that has moved to another node, as in
/// `data.moved-2026-12-20`.
pub const RETIRED: &str = ".moved-";

/// A volume's record, stored in `volume.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Volume {
    /// Format version.
    pub version: u32,
    pub name: String,
    /// Always `local`.
    pub driver: String,
    pub created: Nanos,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Driver options as given: `type`, `device`, `o`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The id of the container that implicitly created the volume; empty if it was created
    /// explicitly.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub maker: String,
    /// Unknown fields from newer versions, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

impl Volume {
    /// Returns true if the volume was created without a name.
    pub fn is_anonymous(&self) -> bool {
        self.labels.contains_key(ANONYMOUS)
    }

    pub(crate) fn may_be_empty(&self) -> bool {
        self.labels.get(MAY_BE_EMPTY).is_some_and(|value| value != "false")
    }

    /// Returns true if `volume prune` must keep the volume, because it belongs to a cluster service
    /// or is the old local copy of a volume that moved to another node.
    pub fn is_kept(&self) -> bool {
        [SERVICE, MOVED, SUPERSEDED].into_iter().any(|key| self.labels.contains_key(key))
    }
}

/// An error from a volume operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No volume has this name.
    #[error("no such volume: {name}")]
    NotFound { name: String },
    /// The volume is in use by containers.
    #[error("volume {name} is in use by {containers}; remove those containers first")]
    InUse {
        name: String,
        /// Comma-separated short container ids.
        containers: String,
    },
    /// The operation would modify the files of a volume that a running container is using.
    #[error(
        "container {container} runs with volume {name}, and its files would change under it: stop it first, or use --force"
    )]
    Running { name: String, container: String },
    /// The volume's content is being copied or moved to another node.
    #[error(
        "the content of volume {name} is being transferred to {to}: containers cannot use it here until the transfer finishes"
    )]
    Leaving {
        name: String,
        /// The destination of the move or copy.
        to: String,
    },
    /// The volume stands in for a standby copy.
    #[error(
        "volume {name} comes from an unfinished move, and is the standby copy of another node's volume; \
         `shoal volume export` reads it, and the next standby copy replaces it; if this host has left that mesh, delete {}",
        marker.display()
    )]
    StandIn { name: String, marker: std::path::PathBuf },
    /// An import has ended while it moved its files into the volume.
    #[error(
        "an interrupted import has left a mix of old and new files in volume {name}; repeat the import, or accept the mix: shoal volume adopt {name}"
    )]
    Mixed { name: String },
    /// The server of an NFS volume does not answer.
    #[error("failed to mount volume {name}: the NFS server {server} does not answer: {source}")]
    ServerAway { name: String, server: std::net::SocketAddr, source: io::Error },
    /// The request is invalid.
    #[error("{reason}")]
    Invalid { reason: String },
    /// A volume with this name exists with different options.
    #[error("volume {name} exists with other driver options; remove it first or choose another name")]
    Differs { name: String },
    /// A system call failed.
    #[error("failed to {step}: {source}")]
    Io {
        /// The operation that failed, such as `remove volume data`.
        step: String,
        source: io::Error,
    },
    /// `volume.json` is invalid or cannot be written.
    #[error("{path}: {reason}", path = path.display())]
    Record { path: PathBuf, reason: String },
}

/// An extension trait that adds context to I/O errors.
pub(crate) trait Step<T> {
    /// Wraps an I/O error with a description of the failed operation.
    fn step(self, step: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> Step<T> for io::Result<T> {
    fn step(self, step: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Io { step: step(), source })
    }
}

pub(crate) fn is_name(name: &str) -> bool {
    let rest = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    name.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric) && name.bytes().all(rest) && name.len() <= 255
}

/// Fails unless a volume may have this name.
pub fn check_name(name: &str) -> Result<(), Error> {
    if is_name(name) && name.len() >= 2 {
        return Ok(());
    }
    if is_name(name) {
        return Err(Error::Invalid {
            reason: format!("{name:?} is too short for the name of a volume: use at least two characters"),
        });
    }
    Err(Error::Invalid {
        reason: format!(
            "{name:?} includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed; for a host directory use an absolute path"
        ),
    })
}

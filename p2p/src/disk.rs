//! The mesh's state directory. It holds the node's private key, its cluster membership file and its
//! copy of the replicated table.

pub mod store;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kernel::file::{replace_private, sync_folder};
use libp2p::identity::ed25519;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::id::{ClusterId, NodeId};

/// Format version of the whole directory. `identity.key` and `cluster.json` both record it, so that
/// [`Folder::check_format`] need not open a database, which would change the file.
pub const CLUSTER_FORMAT: u32 = 2;
/// The first line of `identity.key`, without the format version at its end.
const IDENTITY_HEAD: &str = "shoal-identity/";
/// Maximum size in bytes of `identity.key` and `cluster.json`, checked before reading.
const FILE_MAX: u64 = 256 * 1024;

/// The contents of `cluster.json`, which records this node's cluster membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// Format version; see [`CLUSTER_FORMAT`].
    pub format: u32,
    pub cluster: ClusterId,
    /// BLAKE3 hash of the cluster's root public key, as hex.
    pub root_hash: String,
    /// This node's certificate chain, hex-encoded, starting with the node's own certificate.
    pub chain: Vec<String>,
    /// Addresses that this node dials to find the cluster while it has no connection to any member.
    pub bootstrap: Vec<String>,
    /// For each member that was down when this file was saved, the length of its downtime in
    /// milliseconds. Periods in which this node itself was stopped are not counted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub away: BTreeMap<NodeId, u64>,
    /// A copy of the node's epoch. After the loss of the table, the node's new rows must still
    /// supersede its old ones.
    pub epoch: u64,
    /// Unknown fields written by newer versions, preserved on rewrite.
    #[serde(flatten)]
    pub other: serde_json::Map<String, serde_json::Value>,
}

/// A state directory in a format that this build no longer reads.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed to use the mesh state in {}: an earlier build of shoal wrote it (format {format}, this build reads {CLUSTER_FORMAT}); nothing was changed",
    dir.display()
)]
pub struct EarlierState {
    dir: PathBuf,
    format: u32,
    /// False if the directory has only the identity of a node that never joined.
    is_member: bool,
}

impl EarlierState {
    /// Returns the steps that lead to a working node.
    #[must_use]
    pub fn next_steps(&self) -> Vec<String> {
        let set_aside = format!("set the state aside: mv {0} {0}.old", self.dir.display());
        if !self.is_member {
            return vec![set_aside];
        }
        // Without a passphrase, the file would lack the keys for secrets, certificates and backups.
        vec![
            "with the earlier build, save the mesh and its keys (P is a file with a passphrase), and stop the node: \
             shoal mesh backup --passphrase-file P FILE; shoal mesh down --stop-proxy"
                .to_owned(),
            set_aside,
            "remove the replicas; named volumes stay: shoal ps -aq --filter label=shoal.service | xargs -r shoal rm -f"
                .to_owned(),
            "create a new mesh or join one, and restore the services: \
             shoal mesh up --detach; shoal backup mesh restore --passphrase-file P FILE"
                .to_owned(),
        ]
    }
}

/// The state directory of one node.
#[derive(Debug, Clone)]
pub struct Folder {
    dir: PathBuf,
}

fn failed(step: &'static str, path: &Path, error: impl std::fmt::Display) -> Error {
    Error::Disk { step, path: path.display().to_string(), reason: error.to_string() }
}

impl Folder {
    /// Opens the directory, creating it with mode 0700 if needed.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Start`] if an earlier build wrote the directory.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        use std::os::unix::fs::DirBuilderExt as _;
        Self::check_format(dir).map_err(|error| Error::Start(error.to_string()))?;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|error| failed("create directory", dir, error))?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Checks that no earlier build wrote the directory `dir`. It only reads, and leaves missing or
    /// damaged files to the code that loads them.
    ///
    /// # Errors
    /// See [`EarlierState`].
    pub fn check_format(dir: &Path) -> Result<(), EarlierState> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let folder = Self { dir: dir.to_owned() };
        let read = |name: &str| folder.read(name).ok().flatten();
        let of_cluster = read("cluster.json").and_then(|text| serde_json::from_str::<Versioned>(&text).ok());
        let of_identity =
            read("identity.key").and_then(|text| text.lines().next()?.strip_prefix(IDENTITY_HEAD)?.parse::<u32>().ok());
        let is_member = of_cluster.is_some();
        match of_cluster.map(|file| file.format).into_iter().chain(of_identity).min() {
            Some(format) if format < CLUSTER_FORMAT => Err(EarlierState { dir: dir.to_owned(), format, is_member }),
            _ => Ok(()),
        }
    }

    /// Returns the path of the table's database file.
    #[must_use]
    pub fn table(&self) -> PathBuf {
        self.dir.join("table.redb")
    }

    fn read(&self, name: &str) -> Result<Option<String>, Error> {
        let path = self.dir.join(name);
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed("read", &path, error)),
            Ok(meta) if meta.len() > FILE_MAX => return Err(failed("read", &path, "it is too large")),
            Ok(_) => {}
        }
        std::fs::read_to_string(&path).map(Some).map_err(|error| failed("read", &path, error))
    }

    /// Atomically and durably replaces a file, making it readable only by its owner.
    fn write(&self, name: &str, text: &str) -> Result<(), Error> {
        let path = self.dir.join(name);
        replace_private(&path, text.as_bytes()).map_err(|error| failed("write", &path, error))
    }

    /// Loads this node's key. On first start, generates it with `fresh` and stores it with mode
    /// 0600.
    ///
    /// # Errors
    /// Returns [`Error::Disk`] on I/O errors, or if the file is invalid or accessible to other
    /// users.
    pub fn identity(&self, fresh: impl FnOnce() -> ed25519::Keypair) -> Result<ed25519::Keypair, Error> {
        use std::os::unix::fs::PermissionsExt as _;
        let path = self.dir.join("identity.key");
        let head = format!("{IDENTITY_HEAD}{CLUSTER_FORMAT}\n");
        if let Some(text) = self.read("identity.key")? {
            let mode = std::fs::metadata(&path).map_err(|error| failed("read", &path, error))?.permissions().mode();
            if mode & 0o077 != 0 {
                return Err(failed(
                    "read",
                    &path,
                    format!("others may read it (mode {:o}); run: chmod 600", mode & 0o777),
                ));
            }
            let bad = || failed("read", &path, "not a valid identity key; move the file away to generate a new key");
            let hex = text.strip_prefix(head.as_str()).ok_or_else(bad)?.trim();
            let bytes: [u8; 32] = hex::decode(hex).ok().and_then(|bytes| bytes.try_into().ok()).ok_or_else(bad)?;
            let secret = ed25519::SecretKey::try_from_bytes(bytes).map_err(|_| bad())?;
            return Ok(ed25519::Keypair::from(secret));
        }
        // The directory and its parent may be new too. Not every parent is readable.
        self.dir.ancestors().skip(1).take(2).for_each(|parent| drop(sync_folder(parent)));
        let pair = fresh();
        self.write("identity.key", &format!("{head}{}\n", hex::encode(pair.secret().as_ref())))?;
        Ok(pair)
    }

    /// Reads `cluster.json`, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn cluster(&self) -> Result<Option<ClusterFile>, Error> {
        let Some(text) = self.read("cluster.json")? else { return Ok(None) };
        let path = self.dir.join("cluster.json");
        let file: ClusterFile = serde_json::from_str(&text).map_err(|error| failed("read", &path, error))?;
        if file.format > CLUSTER_FORMAT {
            return Err(failed("read", &path, "it was written by a newer version of this program"));
        }
        Ok(Some(file))
    }

    /// Writes `cluster.json`.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn keep_cluster(&self, file: &ClusterFile) -> Result<(), Error> {
        self.write("cluster.json", &serde_json::to_string_pretty(file).expect("plain data with text keys"))
    }

    /// Returns `true` if a running node has locked the database file in this state directory.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        let table = std::fs::File::open(self.table());
        table.is_ok_and(|table| matches!(table.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Deletes the membership file, the database and the private key. The node gets a new identity
    /// at its next start.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn forget(&self) -> Result<(), Error> {
        // While `cluster.json` exists, `mesh leave` can be repeated.
        for name in ["table.redb.damaged", "table.redb", "identity.key", "cluster.json"] {
            let path = self.dir.join(name);
            kernel::file::remove(&path).map_err(|error| failed("remove", &path, error))?;
        }
        sync_folder(&self.dir).map_err(|error| failed("sync", &self.dir, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_made_once_and_kept_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(&dir.path().join("mesh")).unwrap();
        let first = folder.identity(ed25519::Keypair::generate).unwrap();
        let again = folder.identity(|| panic!("the key already exists")).unwrap();
        assert_eq!(first.public().to_bytes(), again.public().to_bytes());
        let path = dir.path().join("mesh/identity.key");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(folder.identity(ed25519::Keypair::generate).unwrap_err().to_string().contains("chmod 600"));
    }

    #[test]
    fn the_membership_is_not_forgotten_while_another_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cluster.json"), "").unwrap();
        std::fs::create_dir_all(dir.path().join("identity.key/obstacle")).unwrap();
        assert!(Folder::open(dir.path()).unwrap().forget().is_err());
        assert!(dir.path().join("cluster.json").exists());
    }

    #[test]
    fn cluster_file_keeps_unknown_fields_and_rejects_a_newer_format() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        assert_eq!(folder.cluster().unwrap(), None);
        let mut other = serde_json::Map::new();
        other.insert("later".into(), 7.into());
        let file = ClusterFile {
            format: CLUSTER_FORMAT,
            cluster: ClusterId(5),
            root_hash: String::new(),
            chain: vec![],
            bootstrap: vec![],
            away: [(NodeId(3), 7)].into(),
            epoch: 1,
            other,
        };
        folder.keep_cluster(&file).unwrap();
        assert_eq!(folder.cluster().unwrap(), Some(file.clone()));
        folder.keep_cluster(&ClusterFile { format: CLUSTER_FORMAT + 1, ..file }).unwrap();
        assert!(folder.cluster().is_err());
    }
}

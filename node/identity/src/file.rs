//! The directory of a host, in the file `accounts/accounts.json` below the data folder.
//!
//! Without a mesh, the file is the directory. A member of a mesh keeps a read-only copy of the
//! mesh's rows in it, so that `shoal image serve` on that host knows the same accounts.
//! Nobody could revoke the credentials in a copy whose mesh is gone from the host, so they are
//! ignored.

use crate::store::{Store, StoreError};
use access::directory::{Refusal, Rows, Write};
use futures::future::BoxFuture;
use kernel::file;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The version of the file.
const VERSION: u32 = 1;
const FILE: &str = "accounts.json";

/// The content of the file.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "the rows hold keys")]
pub struct Contents {
    /// True if the rows belong to a mesh, and only its node writes the file.
    pub is_copy: bool,
    pub rows: Rows,
}

/// Keeps only the users, the projects and their members. These admit nobody, but keep a registry
/// from becoming open to all.
pub fn drop_credentials(rows: &mut Rows) {
    rows.retain(|key, _| ["user/", "project/", "member/", "removed/"].iter().any(|kept| key.starts_with(kept)));
}

impl Contents {
    /// Turns a copy into accounts of the host, [without credentials](drop_credentials).
    #[must_use]
    pub fn without_mesh(mut self) -> Self {
        if std::mem::take(&mut self.is_copy) {
            drop_credentials(&mut self.rows);
        }
        self
    }
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    v: u32,
    #[serde(flatten)]
    contents: T,
}

/// The inode, size and time of change of the file, or zeros if it is missing, and whether the host
/// is in a mesh.
type Fingerprint = ([i128; 4], bool);

/// The file of one host. Its own methods block.
#[derive(Debug, Clone)]
pub struct FileStore {
    folder: PathBuf,
    /// The file that exists while the host is in a mesh.
    membership: PathBuf,
    polled: Arc<Mutex<Option<Fingerprint>>>,
}

impl FileStore {
    /// Returns the store below the data folder `data`. Nothing is created before the first change.
    pub fn new(data: &Path) -> Self {
        Self { folder: data.join("accounts"), membership: data.join("mesh/cluster.json"), polled: Arc::default() }
    }

    /// Reads the file. A missing one has no rows.
    pub fn read(&self) -> Result<Contents, StoreError> {
        let read = || {
            let Some(bytes) = file::absent(fs::read(self.folder.join(FILE)))? else { return Ok(Contents::default()) };
            match serde_json::from_slice(&bytes)? {
                Versioned { v: VERSION, contents } => Ok(contents),
                Versioned { v, .. } => Err(io::Error::other(format!("a newer release has written version {v}"))),
            }
        };
        read().map_err(|error| self.failed("read", &error))
    }

    fn is_in_mesh(&self) -> bool {
        !matches!(self.membership.try_exists(), Ok(false))
    }

    /// Reads the accounts that are valid on this host.
    fn read_valid(&self) -> Result<Contents, StoreError> {
        let contents = self.read()?;
        Ok(if self.is_in_mesh() { contents } else { contents.without_mesh() })
    }

    /// Replaces the file. The caller must hold [`Self::lock_file`].
    pub fn replace(&self, contents: &Contents) -> Result<(), StoreError> {
        let bytes = serde_json::to_vec(&Versioned { v: VERSION, contents }).expect("plain data with text keys");
        file::replace_private(&self.folder.join(FILE), &bytes).map_err(|error| self.failed("write", &error))
    }

    /// Waits for the lock of the file, and removes the drafts of killed writers.
    pub fn lock_file(&self) -> Result<File, StoreError> {
        let lock = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            let lock = file::open_lock(&self.folder.join("lock"))?;
            lock.lock()?;
            for entry in fs::read_dir(&self.folder)?.flatten() {
                if entry.file_name().to_str().is_some_and(file::is_draft) {
                    fs::remove_file(entry.path())?;
                }
            }
            io::Result::Ok(lock)
        };
        lock().map_err(|error| self.failed("lock", &error))
    }

    fn failed(&self, step: &str, error: &io::Error) -> StoreError {
        StoreError::Failed(format!("failed to {step} {}: {error}", self.folder.join(FILE).display()))
    }

    /// Runs `work` on a thread that may block.
    pub fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, StoreError>> {
        let store = self.clone();
        Box::pin(async move {
            let done = tokio::task::spawn_blocking(move || work(&store)).await;
            done.map_err(|error| StoreError::Failed(format!("failed to use the accounts: {error}")))?
        })
    }
}

impl Store for FileStore {
    fn load(&self) -> BoxFuture<'_, Result<Rows, StoreError>> {
        self.blocking(|store| Ok(store.read_valid()?.rows))
    }

    fn write(&self, writes: Vec<Write>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.blocking(move |store| {
            let mut contents = store.read_valid()?;
            for Write { key, value } in writes {
                contents.rows.remove(&key);
                contents.rows.extend(value.map(|value| (key, value)));
            }
            store.replace(&contents)
        })
    }

    fn lock(&self) -> BoxFuture<'_, Result<Box<dyn Send + Sync>, StoreError>> {
        self.blocking(|store| {
            let lock = store.lock_file()?;
            if store.read_valid()?.is_copy {
                let detail = "the accounts of this host belong to its mesh; start the node with `shoal mesh up`";
                return Err(Refusal::Conflict(detail.to_owned()).into());
            }
            Ok(Box::new(lock) as Box<dyn Send + Sync>)
        })
    }

    fn poll(&self) -> Option<Result<Rows, StoreError>> {
        let fingerprint =
            |it: fs::Metadata| [it.ino().into(), it.size().into(), it.ctime().into(), it.ctime_nsec().into()];
        let of_file = fs::metadata(self.folder.join(FILE)).map(fingerprint).unwrap_or_default();
        let current = Some((of_file, self.is_in_mesh()));
        let mut polled = kernel::sync::locked(&self.polled);
        if *polled == current {
            return None;
        }
        let contents = self.read_valid();
        // A failed read is repeated, because its cause may be a lack of descriptors.
        *polled = current.filter(|_| contents.is_ok());
        Some(contents.map(|contents| contents.rows))
    }
}

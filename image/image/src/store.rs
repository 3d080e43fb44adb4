//! The local image store: an OCI image layout with additional state directories.
//!
//! ```text
//! oci-layout  index.json  blobs/ALG/HEX     the layout; other tools read it in place
//! index.lock                                serializes writes to index.json
//! index.spare                               space for the next index.json on a full disk
//! tmp/                                      blobs and layers being written, locked by the writer
//! partial/                                  resumable downloads and their journals
//! layers/                                   layers as mountable file systems
//! sending/                                  upload URLs for resuming interrupted pushes
//! leases/  uses/  pins/  gc.lock            garbage collection roots and lock
//! ```
//!
//! The store needs no daemon, and any number of processes can use it concurrently.

mod adopt;
mod blobs;
pub mod built;
pub(crate) mod erofs;
mod error;
mod index;
mod ingest;
pub mod label;
mod layer_ref;
pub mod layers;
pub mod layout;
pub(crate) mod lease;
mod mounts;
pub mod names;
mod overlay;
mod partial;
pub(crate) mod record;
pub mod reserve;
pub mod rootfs;
pub(crate) mod sending;
mod spare;
pub(crate) mod stack;
mod uncached;
mod unpack;
pub(crate) mod usage;

pub use crate::tree::{clear_tree, remove_tree};
pub(crate) use adopt::into_io;
pub use blobs::BlobReader;
pub use error::StoreError;
pub use ingest::Ingest;
pub use layout::Layout;
pub use names::ImageRecord;
pub use partial::{Claim, Partial};
pub use usage::{bytes_and_inodes, bytes_below};

use crate::sys;
use kernel::sync::locked;
use lease::Lease;
use oci::Digest;
use oci::manifest::Manifest;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A handle to an image store.
///
/// Content written or downloaded through a handle is recorded in a lease, a file that protects it
/// from garbage collection. Clones of a handle share that lease, and it is released when the last
/// clone is dropped.
#[derive(Debug, Clone)]
pub struct Store {
    inner: Arc<Inner>,
    /// The repository given to [`Store::downloading_apart`], or empty.
    apart: Arc<str>,
    lease: Arc<Mutex<Option<Lease>>>,
    /// Digests that need no lease, because the index or a record in `uses/` protects them.
    used: Arc<[Digest]>,
    /// See [`Store::keeping_reserve`].
    keeps_reserve: bool,
    /// See [`Store::within_share`].
    share: Option<Arc<reserve::Share>>,
    /// The share from which each layer takes the memory for its metadata.
    memory: kernel::memory::MemoryShare,
}

#[derive(Debug)]
pub(crate) struct Inner {
    layout: Layout,
    recent: Mutex<Recent>,
}

/// The leases that protect recently uploaded blobs from garbage collection. New digests go into the
/// current lease (`now`). After [`RECENT_PERIOD`], it becomes the previous lease (`before`) and a
/// new one is started, so each digest stays protected for at least one full period.
#[derive(Debug, Default)]
struct Recent {
    now: Option<(Instant, Lease)>,
    before: Option<Lease>,
}

/// Minimum time for which a newly uploaded blob is protected from garbage collection. It gives the
/// client time to push the manifest that refers to the blob.
const RECENT_PERIOD: Duration = Duration::from_secs(600);

impl Inner {
    pub(crate) fn path(&self) -> &Path {
        self.layout.path()
    }
}

impl Store {
    /// Opens the store at `path`, creating it if needed.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        if !path.exists()
            && let Some(contexts) = label::Contexts::host()
        {
            // Set the SELinux label on the empty store directory. Layers created inside will
            // inherit it, so they need no relabelling when a container starts.
            sys::create_dirs(path).map_err(StoreError::io("create the directory", path))?;
            label::give(path, &contexts.read_only).map_err(StoreError::io("label", path))?;
        }
        for name in ["tmp", "partial", "layers", "leases", "uses"] {
            let dir = path.join(name);
            sys::create_dirs(&dir).map_err(StoreError::io("create the directory", &dir))?;
        }
        // Without the lock, a second process could write an empty index over the first one's, and a
        // collection could take its temporary files.
        let lock = || {
            let lock_path = path.join("index.lock");
            let lock = layout::open_lock(&lock_path)?;
            lock.lock().map(|()| lock).map_err(StoreError::io("lock", &lock_path))
        };
        let _lock = (!path.join("oci-layout").exists()).then(lock).transpose()?;
        let layout = Layout::create(path)?.with_spare();
        Ok(Self {
            inner: Arc::new(Inner { layout, recent: Mutex::default() }),
            apart: Arc::default(),
            lease: Arc::default(),
            used: Arc::default(),
            keeps_reserve: false,
            share: None,
            memory: Default::default(),
        })
    }

    /// Returns a new handle to the same store with its own lease. Blobs written through it are
    /// protected from garbage collection only until it is dropped. A long-running process uses one
    /// such handle per operation, so that it does not protect blobs forever.
    #[must_use]
    pub fn leased(&self) -> Self {
        Self { lease: Arc::default(), used: Arc::default(), ..self.clone() }
    }

    /// Returns a clone that does not add `used` to the lease. The caller must have protected these
    /// digests with a name or a record in `uses/`.
    fn using(&self, used: &[Digest]) -> Self {
        Self { used: used.into(), ..self.clone() }
    }

    /// Returns the store's root directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.inner.path()
    }

    /// Returns the underlying OCI image layout.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.inner.layout
    }

    /// Reads a small blob into memory and verifies it.
    pub fn read_blob(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, StoreError> {
        self.layout().read_blob(digest, bytes_max)
    }

    /// Reads and verifies a manifest or index. `declared` is the media type from its descriptor.
    pub fn manifest(&self, digest: &Digest, declared: Option<&str>) -> Result<Manifest, StoreError> {
        self.layout().read_manifest(digest, declared)
    }

    /// Protects `digest` from garbage collection until this handle and its clones are dropped.
    pub fn hold(&self, digest: &Digest) -> Result<(), StoreError> {
        if self.used.contains(digest) {
            return Ok(());
        }
        let mut lease = locked(&self.lease);
        if lease.is_none() {
            *lease = Some(Lease::start(&self.inner)?);
        }
        match &*lease {
            Some(lease) => lease.hold(&self.inner, digest),
            None => unreachable!("it was just started"),
        }
    }

    /// Protects `digest` from garbage collection for at least ten minutes while the store is open.
    /// Servers need this because a blob and its manifest arrive in separate requests.
    pub fn hold_recent(&self, digest: &Digest) -> Result<(), StoreError> {
        let mut recent = locked(&self.inner.recent);
        match &recent.now {
            Some((since, lease)) if since.elapsed() < RECENT_PERIOD => return lease.hold(&self.inner, digest),
            _ => {}
        }
        let fresh = Lease::start(&self.inner)?;
        fresh.hold(&self.inner, digest)?;
        recent.before = recent.now.replace((Instant::now(), fresh)).map(|(_, lease)| lease);
        Ok(())
    }

    /// Creates a file in `tmp/` and locks it so that garbage collection leaves it alone.
    pub(crate) fn temporary(&self, what: &str) -> Result<(File, PathBuf), StoreError> {
        let path = self.path().join("tmp").join(kernel::file::unique_name(what));
        let lock_path = self.path().join("gc.lock");
        let lock = layout::open_lock(&lock_path)?;
        // Block garbage collection until the new file is locked. The collector deletes unlocked
        // temporary files as abandoned.
        lock.lock_shared().map_err(StoreError::io("lock", &lock_path))?;
        let file = File::options()
            .create_new(true)
            .read(true)
            .write(true)
            .open(&path)
            .map_err(StoreError::io("create", &path))?;
        file.lock().map_err(StoreError::io("lock", &path))?;
        Ok((file, path))
    }
}

/// A locked directory in `tmp/`. It is removed on drop unless it was renamed.
#[derive(Debug)]
pub struct TemporaryDir {
    path: PathBuf,
    /// The open directory. Its `flock` stops garbage collection from deleting the directory.
    _handle: File,
}

impl TemporaryDir {
    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        // Ignore errors. Either the directory was already moved to its final path, or garbage
        // collection will remove it later.
        let _ = remove_tree(&self.path);
    }
}

impl Store {
    /// Creates a locked directory in `tmp/`.
    pub fn temporary_dir(&self, what: &str) -> Result<TemporaryDir, StoreError> {
        let path = self.path().join("tmp").join(kernel::file::unique_name(what));
        let lock_path = self.path().join("gc.lock");
        let lock = layout::open_lock(&lock_path)?;
        lock.lock_shared().map_err(StoreError::io("lock", &lock_path))?;
        sys::create_dirs(&path).map_err(StoreError::io("create", &path))?;
        let handle = File::open(&path).map_err(StoreError::io("open", &path))?;
        handle.lock().map_err(StoreError::io("lock", &path))?;
        Ok(TemporaryDir { path, _handle: handle })
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::Store;
    use oci::Descriptor;
    use oci::manifest::{ImageManifest, media};

    /// Stores an untagged single-layer image containing `content`. This adds three blobs.
    pub(crate) fn image(store: &Store, content: &[u8]) -> Descriptor {
        let mut tar = crate::layer::write::Writer::new(Vec::new());
        tar.plain_file("content", content.len() as u64, &mut &*content).expect("writing to a Vec cannot fail");
        let tar = tar.finish().expect("writing to a Vec cannot fail");
        let layer = store.put(media::OCI_LAYER, &tar).expect("the store takes a layer");
        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
            layer.digest
        );
        let config = store.put(media::OCI_CONFIG, config.as_bytes()).expect("the store takes a config");
        let manifest = ImageManifest::new(config, vec![layer]);
        let raw = serde_json::to_vec(&manifest).expect("a manifest is JSON");
        store.put(media::OCI_MANIFEST, &raw).expect("the store takes a manifest")
    }

    /// Creates an empty store in a temporary directory.
    pub(crate) fn scratch() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let store = Store::open(dir.path()).expect("an empty directory becomes a store");
        (dir, store)
    }
}

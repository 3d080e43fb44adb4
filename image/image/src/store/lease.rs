//! Leases protect the content that a running process uses from garbage collection.
//!
//! A lease is a file `leases/NAME` with one digest per line. The owning process keeps it locked, so
//! an unlocked lease belongs to a dead process and is removed.
//!
//! A process adds a digest to its lease before checking that the blob exists, and holds a shared
//! lock on `gc.lock` while adding it. The collector therefore either sees the digest and keeps the
//! blob, or has already deleted the blob before the check.

use crate::store::layout::open_lock;
use crate::store::{Inner, StoreError};
use kernel::file;
use kernel::file::absent;
use kernel::sync::locked;
use oci::Digest;
use std::collections::HashSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

/// The first line of a lease file, with the format version.
const HEADER: &str = "shoal-lease 1";

/// A set of digests that is protected from garbage collection until dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    path: PathBuf,
    state: Mutex<(File, HashSet<Digest>)>,
}

impl Lease {
    /// Starts a lease in `store`.
    pub(crate) fn start(store: &Inner) -> Result<Self, StoreError> {
        let dir = store.path().join("leases");
        let path = dir.join(file::unique_name("lease"));
        let step = "start the lease";
        let lock = open_lock(&store.path().join("gc.lock"))?;
        // Block garbage collection until the new lease file is locked. The collector deletes
        // unlocked lease files as abandoned.
        lock.lock_shared().map_err(StoreError::io("lock", store.path().join("gc.lock")))?;
        let mut file = File::create_new(&path).map_err(StoreError::io(step, &path))?;
        file.lock().map_err(StoreError::io(step, &path))?;
        writeln!(file, "{HEADER}").map_err(StoreError::io(step, &path))?;
        Ok(Self { path, state: Mutex::new((file, HashSet::new())) })
    }

    /// Adds `digest` to the lease.
    pub(crate) fn hold(&self, store: &Inner, digest: &Digest) -> Result<(), StoreError> {
        let mut state = locked(&self.state);
        let (file, held) = &mut *state;
        if held.contains(digest) {
            return Ok(());
        }
        let lock_path = store.path().join("gc.lock");
        let lock = open_lock(&lock_path)?;
        lock.lock_shared().map_err(StoreError::io("lock", &lock_path))?;
        // Use a single write so that readers never see a partial line.
        file.write_all(format!("{digest}\n").as_bytes()).map_err(StoreError::io("write the lease", &self.path))?;
        held.insert(*digest);
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Ignore a failure to delete the lease file. It is about to be unlocked, and garbage
        // collection removes unlocked lease files.
        let remove = || drop(std::fs::remove_file(&self.path));
        // A task may be the last holder, and the disk may hang.
        match Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
            true => tokio::task::block_in_place(remove),
            false => remove(),
        }
    }
}

/// Returns the digests of all active leases and removes the leases of dead processes. The caller
/// must hold `gc.lock` exclusively.
pub(crate) fn held(store: &Path) -> Result<HashSet<Digest>, StoreError> {
    let dir = store.join("leases");
    let mut held = HashSet::new();
    for entry in std::fs::read_dir(&dir).map_err(StoreError::io("read the directory", &dir))? {
        let path = entry.map_err(StoreError::io("read the directory", &dir))?.path();
        let Some(file) = absent(File::open(&path)).map_err(StoreError::io("open the lease", &path))? else { continue };
        if file.try_lock().is_ok() {
            let _ = std::fs::remove_file(&path);
            continue;
        }
        let text = std::io::read_to_string(&file).map_err(StoreError::io("read the lease", &path))?;
        held.extend(text.lines().skip(1).filter_map(|line| line.parse::<Digest>().ok()));
    }
    Ok(held)
}

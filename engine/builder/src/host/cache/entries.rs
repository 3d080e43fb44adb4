//! The files of the build cache.
//!
//! ```text
//! data/build/keys/KEY      one record as JSON; the file's mtime is its last use
//! data/build/active/NAME   the keys, layers and cache mounts of a running build, locked by it
//! ```
//!
//! The entry of a step has a pin of the image store, which keeps its layer. Nothing is synced: an
//! entry that a crash has damaged, or whose layer is gone, is a miss.

use crate::error::BuildError;
use crate::host::locks::with_folder;
use crate::record::Record;
use image::Store;
use image::store::built::Layer;
use kernel::file::{self, Unsynced};
use oci::Digest;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The version of an entry.
pub(super) const VERSION: u32 = 1;
/// The line in a file in `active/` that says that the build will store an image.
pub(super) const STORES_IMAGE: &str = "image";
/// The start of the names of the cache's pins.
const PIN_PREFIX: &str = "build-";

/// A record on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::host) struct Entry {
    pub(super) version: u32,
    pub(in crate::host) key: Digest,
    pub(in crate::host) value: Digest,
    pub(in crate::host) created: i64,
    pub(in crate::host) description: String,
    /// The entry of a selection has no layer.
    pub(in crate::host) layer: Option<Layer>,
    /// The disk usage of the layer in bytes, once it was measured.
    pub(in crate::host) size: Option<u64>,
}

impl Entry {
    /// Returns the record without a diff id.
    pub(in crate::host) fn record(&self) -> Record {
        Record { key: self.key, value: self.value, created: self.created, layer: None }
    }
}

/// The folder of entries.
#[derive(Debug, Clone)]
pub(in crate::host) struct Entries {
    pub(super) folder: PathBuf,
    pub(in crate::host) store: Store,
}

impl Entries {
    pub(in crate::host) fn new(roots: &engine::Roots, store: Store) -> Self {
        Self { folder: roots.data.join("build"), store }
    }

    pub(super) fn path(&self, key: &Digest) -> PathBuf {
        self.folder.join("keys").join(key.hex())
    }

    pub(super) fn read(&self, key: &Digest) -> Option<Entry> {
        read(&self.path(key))
    }

    fn write(&self, entry: &Entry, last_used: SystemTime) -> io::Result<()> {
        let path = self.path(&entry.key);
        let mut draft = with_folder(&path, || kernel::file::Draft::new(&path))?;
        draft.file.write_all(&serde_json::to_vec(entry)?)?;
        draft.file.set_modified(last_used)?;
        draft.place_unsynced(Unsynced::Dispensable)
    }

    pub(super) fn insert(&self, entry: &Entry, last_used: SystemTime) -> Result<(), BuildError> {
        if let Some(layer) = &entry.layer {
            let pinned = self.store.pin(&pin_name(&entry.key), std::slice::from_ref(layer));
            pinned.map_err(BuildError::failed("keep the layer in the build cache"))?;
        }
        self.write(entry, last_used).map_err(BuildError::failed("write to the build cache"))
    }

    /// Returns all entries with their last use, oldest first, and the files that are not entries.
    pub(in crate::host) fn all(&self) -> (Vec<(Entry, SystemTime)>, Vec<PathBuf>) {
        let mut entries = Vec::new();
        let mut others = Vec::new();
        for file in fs::read_dir(self.folder.join("keys")).into_iter().flatten().flatten() {
            let Ok(last_used) = file.metadata().and_then(|metadata| metadata.modified()) else { continue };
            match read(&file.path()) {
                Some(entry) => entries.push((entry, last_used)),
                None => others.push(file.path()),
            }
        }
        entries.sort_by_key(|(_, last_used)| *last_used);
        (entries, others)
    }

    /// Removes an entry. The next garbage collection frees its layer.
    pub(in crate::host) fn remove(&self, key: &Digest) -> Result<(), BuildError> {
        file::remove(&self.path(key)).map_err(BuildError::failed("remove an entry of the build cache"))?;
        self.store.unpin(&pin_name(key)).map_err(BuildError::failed("release a cached layer"))
    }

    /// Removes damaged entries, and the pins that have no entry.
    pub(in crate::host) fn sweep(&self) -> Result<(), BuildError> {
        // A build announces a key before it pins the layer, so list the pins before the builds.
        let pins = self.store.pins().map_err(BuildError::failed("list the cached layers"))?;
        let (_, others) = self.all();
        let active = self.active();
        for path in others {
            let is_draft = path.file_name().and_then(|name| name.to_str()).is_some_and(kernel::file::is_draft);
            if !is_draft || active.builds == 0 {
                let _ = fs::remove_file(path);
            }
        }
        let keys = pins.iter().filter_map(|pin| format!("sha256:{}", pin.strip_prefix(PIN_PREFIX)?).parse().ok());
        for key in keys.filter(|key| !active.keys.contains(key) && self.read(key).is_none()) {
            self.remove(&key)?;
        }
        Ok(())
    }

    /// Reads the files of all builds.
    pub(in crate::host) fn active(&self) -> Active {
        let mut active = Active::default();
        for path in fs::read_dir(self.folder.join("active")).into_iter().flatten().flatten().map(|file| file.path()) {
            let Ok(file) = File::open(&path) else { continue };
            if file.try_lock_shared().is_ok() {
                // A build that ends in order removes its file before it unlocks it.
                active.killed.extend(file.metadata().is_ok_and(|file| file.nlink() > 0).then_some(path));
                continue;
            }
            active.builds += 1;
            let text = io::read_to_string(&file).unwrap_or_default();
            let keys: Vec<Digest> = text.lines().skip(1).filter_map(|line| line.parse().ok()).collect();
            if text.lines().any(|line| line == STORES_IMAGE) {
                active.for_images.extend(&keys);
            }
            active.keys.extend(keys);
        }
        active
    }

    /// Returns the size of an entry's layer. The first call measures it and stores the result.
    pub(in crate::host) fn size(&self, entry: &Entry, last_used: SystemTime) -> u64 {
        let (None, Some(layer)) = (entry.size, &entry.layer) else { return entry.size.unwrap_or(0) };
        let size = self.store.layer_bytes(std::slice::from_ref(layer));
        if self.read(&entry.key).as_ref() == Some(entry) {
            // If this fails, the next call measures again.
            let _ = self.write(&Entry { size: Some(size), ..entry.clone() }, last_used);
        }
        size
    }
}

/// The builds of this host.
#[derive(Debug, Default)]
pub(in crate::host) struct Active {
    pub(in crate::host) builds: usize,
    /// The keys, the ids of layers and the [`mount_key`]s that the running builds use.
    pub(in crate::host) keys: HashSet<Digest>,
    /// The part of `keys` whose builds will store an image.
    pub(in crate::host) for_images: HashSet<Digest>,
    /// The files of builds that did not end in order.
    pub(in crate::host) killed: Vec<PathBuf>,
}

/// The work that remains when a build ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::host) enum Cleanup {
    /// The cache may have outgrown its limit.
    Limit,
    /// The store also has files that no entry accounts for.
    Collect,
}

/// Returns the digest under which a build announces the cache mounts with this id.
pub(super) fn mount_key(id: &str) -> Digest {
    Digest::sha256(format!("mount {id}").as_bytes())
}

fn read(path: &Path) -> Option<Entry> {
    let entry: Entry = file::load(path).ok()?;
    (entry.version == VERSION && path.ends_with(entry.key.hex())).then_some(entry)
}

fn pin_name(key: &Digest) -> String {
    format!("{PIN_PREFIX}{}", key.hex())
}

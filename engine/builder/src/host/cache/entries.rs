//! The files of the build cache.
//!
//! ```text
//! data/build/keys/KEY      one record as JSON; the file's mtime is its last use
//! data/build/active/NAME   the keys, layers and cache mounts of a running build, locked by it
//! ```
//!
//! The entry of a step has a pin of the image store, which keeps its layer. Nothing is synced: an
//! entry that a crash has damaged, or whose layer is gone, is a miss.

use super::keeper::Keeper;
use crate::error::BuildError;
use crate::graph::{Mount, Run};
use crate::host::locks::{Lock, with_folder};
use crate::record::Record;
use engine::Engine;
use image::Store;
use image::store::built::Layer;
use kernel::file::{self, Durable};
use kernel::sync::locked;
use oci::Digest;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// The version of an entry.
const VERSION: u32 = 1;
/// The first line of a file in `active/`, with the version of its format.
const ACTIVE_HEADER: &str = "shoal-build 1";
/// The line in such a file that says that the build will store an image.
const STORES_IMAGE: &str = "image";
/// The start of the names of the cache's pins.
const PIN_PREFIX: &str = "build-";
/// The longest description in characters. An instruction may contain a whole script.
const DESCRIPTION_MAX: usize = 200;

/// A record on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::host) struct Entry {
    version: u32,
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
    folder: PathBuf,
    pub(in crate::host) store: Store,
}

impl Entries {
    pub(in crate::host) fn new(roots: &engine::Roots, store: Store) -> Self {
        Self { folder: roots.data.join("build"), store }
    }

    fn path(&self, key: &Digest) -> PathBuf {
        self.folder.join("keys").join(key.hex())
    }

    fn read(&self, key: &Digest) -> Option<Entry> {
        read(&self.path(key))
    }

    fn write(&self, entry: &Entry, last_used: SystemTime) -> io::Result<()> {
        let path = self.path(&entry.key);
        let mut draft = with_folder(&path, || kernel::file::Draft::new(&path))?;
        draft.file.write_all(&serde_json::to_vec(entry)?)?;
        draft.file.set_modified(last_used)?;
        draft.place(Durable::No)
    }

    fn insert(&self, entry: &Entry, last_used: SystemTime) -> Result<(), BuildError> {
        if let Some(layer) = &entry.layer {
            let pinned = self.store.pin(&pin_name(&entry.key), std::slice::from_ref(layer));
            pinned.map_err(BuildError::failed("keep the layer in the build cache"))?;
        }
        self.write(entry, last_used).map_err(BuildError::failed("write to the build cache"))
    }

    /// Returns all entries with their last use, oldest first, and the files that are not entries.
    pub(in crate::host) fn all(&self) -> (Vec<(Entry, SystemTime)>, Vec<PathBuf>) {
        let (mut entries, mut others) = (Vec::new(), Vec::new());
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
        match fs::remove_file(self.path(key)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(BuildError::failed("remove an entry of the build cache")(error))
            }
            _ => self.store.unpin(&pin_name(key)).map_err(BuildError::failed("release a cached layer")),
        }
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

/// One build's access to the entries. Nothing that it finds or adds is evicted until it is dropped.
#[derive(Debug)]
pub(in crate::host) struct Local {
    entries: Entries,
    active: Lock,
    opened: SystemTime,
    /// The number of entries that were found or added.
    uses: AtomicU64,
    keeper: Keeper,
    cleanup: Mutex<Option<Cleanup>>,
}

impl Local {
    /// Announces a build. `store` must have the build's lease.
    pub(in crate::host) fn open(engine: &Engine, store: Store) -> Result<Self, BuildError> {
        let keeper = Keeper::new(engine.clone(), Entries::new(engine.roots(), store.leased()));
        let entries = Entries::new(engine.roots(), store);
        let announce = || loop {
            // An attempt fails if another process is looking at the new file just then.
            let path = entries.folder.join("active").join(kernel::file::unique_name("build"));
            if let Some(lock) = Lock::try_take(&path)? {
                writeln!(&lock.file, "{ACTIVE_HEADER}")?;
                return io::Result::Ok(lock);
            }
        };
        let active = announce().map_err(BuildError::failed("open the build cache"))?;
        Ok(Self { entries, active, opened: SystemTime::now(), uses: 0.into(), keeper, cleanup: Mutex::default() })
    }

    /// Returns the entry of a key, protects its layer and marks it as used.
    pub(in crate::host) fn find(&self, key: &Digest) -> Option<Entry> {
        let entry = self.entries.read(key)?;
        self.announce_entry(&entry);
        if entry.layer.as_ref().is_some_and(|layer| !self.entries.store.hold_layer(layer).unwrap_or(false)) {
            return None;
        }
        // The time only orders evictions.
        let _ = File::open(self.entries.path(key)).and_then(|file| file.set_modified(self.next_use()));
        Some(entry)
    }

    /// Stores a record and keeps its layer.
    pub(in crate::host) fn add(
        &self,
        record: &Record,
        description: &str,
        layer: Option<Layer>,
    ) -> Result<(), BuildError> {
        let Record { key, value, created, layer: _ } = *record;
        let description = description.chars().take(DESCRIPTION_MAX).collect();
        let entry = Entry { version: VERSION, key, value, created, description, layer, size: None };
        self.announce_entry(&entry);
        self.note(Cleanup::Limit);
        // A replaced layer stays on the disk until the next collection, so it must go on counting
        // against the limit. It moves to a key that no build asks for, and is the first to go.
        if let Some(old) = self.entries.read(&key).filter(|old| old.layer.is_some() && old.layer != entry.layer) {
            let key = Digest::sha256(format!("replaced {key} {}", old.value).as_bytes());
            let last_used = super::time(old.created);
            self.entries.insert(&Entry { key, ..old }, last_used)?;
        }
        let last_used = self.next_use();
        self.entries.insert(&entry, last_used).inspect_err(|_| self.note(Cleanup::Collect))?;
        self.keeper.added(entry, last_used);
        Ok(())
    }

    /// Keeps the cache mounts of a step from being evicted before the step has had its turn.
    pub(in crate::host) fn announce_mounts(&self, run: &Run) {
        mount_ids(run).for_each(|id| self.announce(&[mount_key(id)]));
    }

    /// Notes that a step starts. Even one that fails can fill a cache mount.
    pub(in crate::host) fn note_run(&self, run: &Run) {
        self.note(Cleanup::Limit);
        if mount_ids(run).next().is_some() {
            self.keeper.watch_mounts();
        }
    }

    /// Returns the time of a use. Later steps of a build get earlier times and are evicted first,
    /// because a step is useless without the steps before it.
    fn next_use(&self) -> SystemTime {
        self.opened - Duration::from_micros(self.uses.fetch_add(1, Ordering::Relaxed))
    }

    /// Announces the layer too, because another build may move it to another key.
    fn announce_entry(&self, entry: &Entry) {
        self.announce(&entry.layer.iter().map(Layer::id).chain([entry.key]).collect::<Vec<_>>());
    }

    /// Tells evictions that this build uses these keys or layers.
    pub(in crate::host) fn announce(&self, ids: &[Digest]) {
        let lines: Vec<String> = ids.iter().map(|id| format!("{id}\n")).collect();
        // Without the line, an eviction may take the entry. The lease still protects the layer.
        let _ = (&self.active.file).write_all(lines.concat().as_bytes());
    }

    /// Notes work for the end of the build.
    pub(in crate::host) fn note(&self, cleanup: Cleanup) {
        let mut noted = locked(&self.cleanup);
        *noted = noted.max(Some(cleanup));
    }

    /// Tells evictions that this build will store an image, so that its layers do not count yet.
    pub(in crate::host) fn announce_image(&self) {
        // Without the line, the layers count and older items go early.
        let _ = (&self.active.file).write_all(format!("{STORES_IMAGE}\n").as_bytes());
    }

    /// Releases the entries. Returns `None` if there is no work left.
    pub(in crate::host) fn close(self) -> Option<Closed> {
        let cleanup = self.cleanup.into_inner().unwrap_or_else(PoisonError::into_inner)?;
        // If this fails, the entries only stay protected.
        let _ = self.active.file.set_len(0);
        Some(Closed { cleanup, marker: self.active, keeper: self.keeper })
    }
}

/// A build that has ended but not cleaned up.
#[derive(Debug)]
pub(in crate::host) struct Closed {
    cleanup: Cleanup,
    /// The build's file. If it stays behind, the next build cleans up.
    marker: Lock,
    keeper: Keeper,
}

impl Closed {
    /// Enforces the limit. The build's lease must have ended, so that its layers can be freed too.
    pub(in crate::host) fn clean_up(self, engine: &Engine, store: &Store) -> Result<(), BuildError> {
        let Self { cleanup, marker: _marker, keeper } = self;
        // The lease may have kept a layer that the keeper has evicted.
        let cleanup = if keeper.finish() { Cleanup::Collect } else { cleanup };
        super::clean_up(engine, store, cleanup)
    }

    /// Leaves the cleanup to the next build.
    pub(in crate::host) fn abandon(self) {
        self.marker.abandon();
    }
}

/// Returns the digest under which a build announces the cache mounts with this id.
pub(super) fn mount_key(id: &str) -> Digest {
    Digest::sha256(format!("mount {id}").as_bytes())
}

fn mount_ids(run: &Run) -> impl Iterator<Item = &str> {
    run.mounts.iter().filter_map(|mount| if let Mount::Cache { id, .. } = mount { Some(id.as_str()) } else { None })
}

fn read(path: &Path) -> Option<Entry> {
    let entry: Entry = file::load(path).ok()?;
    (entry.version == VERSION && path.ends_with(entry.key.hex())).then_some(entry)
}

fn pin_name(key: &Digest) -> String {
    format!("{PIN_PREFIX}{}", key.hex())
}

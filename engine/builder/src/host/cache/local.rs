//! One build's use of the cache: finding and adding entries, and cleaning up afterwards.

use super::entries::{Cleanup, Entries, Entry, STORES_IMAGE, VERSION, mount_key};
use super::keeper::Keeper;
use crate::error::BuildError;
use crate::graph::{Mount, Run};
use crate::host::locks::Lock;
use crate::record::Record;
use engine::Engine;
use image::Store;
use image::store::built::Layer;
use kernel::sync::locked;
use oci::Digest;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// The first line of a file in `active/`, with the version of its format.
const ACTIVE_HEADER: &str = "shoal-build 1";

/// The longest description in characters. An instruction may contain a whole script.
const DESCRIPTION_MAX: usize = 200;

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

fn mount_ids(run: &Run) -> impl Iterator<Item = &str> {
    run.mounts.iter().filter_map(|mount| if let Mount::Cache { id, .. } = mount { Some(id.as_str()) } else { None })
}

//! The build cache of this host: listing, pruning and the size limit.

pub(super) mod entries;
mod keeper;
pub(super) mod local;

pub use crate::host::run::cache::is_mount;

use crate::budget::{self, Limit, SETTINGS_TABLE};
use crate::error::BuildError;
use crate::host::locks::{Lock, Locks};
use crate::host::run;
use crate::host::run::cache::Measure;
use engine::Engine;
use entries::{Cleanup, Entries, Entry, mount_key};
use image::Store;
use image::store::built::Layer;
use kernel::file;
use std::time::{Duration, SystemTime};

/// The size that an entry counts for beyond its layer: the blocks of its file and of its pin.
const ENTRY_BYTES: u64 = 8192;

/// One item of the build cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The hexadecimal key of a step, or the volume name of a cache mount.
    pub id: String,
    pub kind: Kind,
    /// The instruction of a step, or the id of a cache mount.
    pub description: String,
    /// The disk usage in bytes. A file with several links counts for one item only.
    pub size: u64,
    pub created: SystemTime,
    pub last_used: SystemTime,
    /// A running build uses the item.
    pub in_use: bool,
    /// An image or a container has the layer too, so removing the item frees nothing.
    pub shared: bool,
}

/// The type of an [`Item`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Step,
    CacheMount,
}

impl Item {
    /// Returns the bytes that the item takes beyond those of images and containers.
    #[must_use]
    pub fn private(&self) -> u64 {
        if self.shared { 0 } else { self.size }
    }

    /// Returns the bytes that [`prune`] frees by removing the item.
    #[must_use]
    pub fn reclaimable(&self) -> u64 {
        if self.in_use { 0 } else { self.private() }
    }
}

/// Selects the items that [`prune`] removes. The default frees all reclaimable bytes.
#[derive(Debug, Clone, Default)]
pub struct Prune {
    /// Also remove shared items.
    pub all: bool,
    /// Stop when the reclaimable items use at most this many bytes.
    pub keep_bytes: Option<u64>,
    /// Remove only items that were not used for this long.
    pub unused_for: Option<Duration>,
    /// Remove only items of this type.
    pub kind: Option<Kind>,
    /// Remove only items whose id starts with this text.
    pub id: Option<String>,
}

/// Lists the cache, most recently used first. It walks all files to measure them.
pub fn list(engine: &Engine) -> Result<Vec<Item>, BuildError> {
    let entries = open(engine)?;
    let mut found = find(engine, &entries, Measure::Always)?;
    found.retain(Found::is_listed);
    measure(&entries, &mut found)?;
    Ok(found.into_iter().rev().map(|found| found.item).collect())
}

/// Removes items, least recently used first, and the leftovers of killed builds. Returns the
/// removed items; the sum of their [`Item::reclaimable`] was freed.
pub fn prune(engine: &Engine, options: &Prune) -> Result<Vec<Item>, BuildError> {
    let entries = open(engine)?;
    let (mut found, selections): (Vec<_>, Vec<_>) =
        find(engine, &entries, Measure::Always)?.into_iter().partition(Found::is_listed);
    measure(&entries, &mut found)?;
    let count = found.len();
    let now = SystemTime::now();
    let mut left: u64 = found.iter().map(|found| found.item.reclaimable()).sum();
    found.retain(|Found { item, .. }| {
        let is_removed = options.selects(item, now) && options.keep_bytes.is_none_or(|keep| left > keep);
        left -= if is_removed { item.reclaimable() } else { 0 };
        is_removed
    });
    let is_all = found.len() == count;
    if !is_all {
        // A file that has another link in an item that stays is not freed.
        measure(&entries, &mut found)?;
    }
    let mut removed = Vec::new();
    for found in found.into_iter().chain(selections.into_iter().filter(|found| is_all && !found.item.in_use)) {
        if found.remove(engine, &entries)? && found.is_listed() {
            removed.push(found.item);
        }
    }
    sweep(engine, &entries)?;
    Ok(removed)
}

impl Prune {
    fn selects(&self, item: &Item, now: SystemTime) -> bool {
        let Self { all, keep_bytes: _, unused_for, kind, id } = self;
        !item.in_use
            && (*all || !item.shared)
            && unused_for.is_none_or(|time| now.duration_since(item.last_used).is_ok_and(|idle| idle >= time))
            && kind.is_none_or(|kind| kind == item.kind)
            && id.as_ref().is_none_or(|id| item.id.starts_with(id))
    }
}

/// Returns the size limit of the cache in bytes.
pub fn limit(engine: &Engine) -> Result<u64, BuildError> {
    let mut limit = Limit::default();
    for path in engine.roots().configs() {
        let action = || format!("read {}", path.display());
        let bytes = match file::read(&path, file::DOCUMENT_BYTES_MAX) {
            Err(error) if error.is_missing() => continue,
            read => read.map_err(BuildError::failed(action()))?,
        };
        let text = String::from_utf8_lossy(&bytes);
        let file = toml::de::DeTable::parse(&text).map_err(BuildError::failed(action()))?;
        let table = file.get_ref().get(SETTINGS_TABLE).and_then(|table| table.get_ref().as_table());
        for (key, value) in table.into_iter().flatten() {
            limit = Limit::from_setting(key.get_ref(), value.get_ref()).map_err(BuildError::failed(action()))?;
        }
    }
    let disk = rustix::fs::statvfs(&engine.roots().data).map_err(std::io::Error::from);
    let disk = disk.map_err(BuildError::failed("measure the disk"))?;
    Ok(limit.bytes(disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Enforces the limit after images were removed, because the layers that they shared with the cache
/// now take space of their own. It reads nothing but one directory if the cache has no layers.
pub fn enforce_limit(engine: &Engine) -> Result<(), BuildError> {
    let Entries { store, .. } = open(engine)?;
    if store.pins().map_err(BuildError::failed("list the cached layers"))?.is_empty() {
        return Ok(());
    }
    clean_up(engine, &store, Cleanup::Limit)
}

/// Evicts the least recently used items if the cache exceeds its limit.
pub(super) fn clean_up(engine: &Engine, store: &Store, cleanup: Cleanup) -> Result<(), BuildError> {
    let entries = Entries::new(engine.roots(), store.clone());
    let surplus = surplus(engine, &entries)?;
    if surplus.is_empty() && cleanup == Cleanup::Limit { Ok(()) } else { evict(engine, &entries, &surplus) }
}

/// Returns the items that must go. It uses the size that each layer had on its own, which counts
/// shared files several times but needs no walk. The layers of images do not count, because no
/// eviction frees them, nor do those of running builds that will store an image.
fn surplus(engine: &Engine, entries: &Entries) -> Result<Vec<Found>, BuildError> {
    let mut found = find(engine, entries, Measure::AfterUse)?;
    let limit = limit(engine)?;
    for Found { item, entry } in &mut found {
        item.size = entry.as_ref().map_or(item.size, |entry| ENTRY_BYTES + entries.size(entry, item.last_used));
    }
    if evictions(&found, limit).is_empty() {
        return Ok(Vec::new());
    }
    // A build stores its image before it ends, so this order finds its layers in one of the two.
    let mut in_images = entries.active().for_images;
    in_images.extend(entries.store.reachable().map_err(BuildError::failed("list the layers of the images"))?);
    let (mut shared, private): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|found| found.layer().is_some_and(|layer| in_images.contains(&layer.id())));
    // Their entries free next to nothing, so they go only if they alone exceed the limit.
    shared.iter_mut().for_each(|found| found.item.size = ENTRY_BYTES);
    let rest = limit.saturating_sub(shared.iter().map(|found| found.item.size).sum());
    let mut surplus = Vec::new();
    for (found, limit) in [(private, rest), (shared, limit)] {
        let evicted = evictions(&found, limit);
        let all = found.into_iter().enumerate();
        surplus.extend(all.filter(|(index, _)| evicted.binary_search(index).is_ok()).map(|(_, found)| found));
    }
    Ok(surplus)
}

/// Returns the ascending indexes of the items that must go to keep `found` within `limit`.
fn evictions(found: &[Found], limit: u64) -> Vec<usize> {
    budget::evictions(&found.iter().map(|found| (found.item.size, found.item.in_use)).collect::<Vec<_>>(), limit)
}

/// Removes items and frees their layers.
fn evict(engine: &Engine, entries: &Entries, items: &[Found]) -> Result<(), BuildError> {
    items.iter().try_for_each(|found| found.remove(engine, entries).map(drop))?;
    sweep(engine, entries)
}

/// Does the cleanup that killed or cancelled builds left undone. It costs two directory listings if
/// there were none.
pub(super) fn recover(engine: &Engine, store: &Store) -> Result<(), BuildError> {
    engine.sweep_sandboxes();
    let is_tidy = Entries::new(engine.roots(), store.clone()).active().killed.is_empty();
    if is_tidy { Ok(()) } else { clean_up(engine, store, Cleanup::Collect) }
}

fn sweep(engine: &Engine, entries: &Entries) -> Result<(), BuildError> {
    let killed = entries.active().killed;
    engine.sweep_sandboxes();
    Locks::new(engine.roots()).sweep();
    entries.sweep()?;
    let collected = image::gc::run(&entries.store, image::gc::Options::default());
    collected.map_err(BuildError::failed("remove unused layers"))?;
    // Taking the lock removes the file, unless a starting build has locked it meanwhile.
    killed.iter().for_each(|path| drop(Lock::try_take(path)));
    Ok(())
}

fn open(engine: &Engine) -> Result<Entries, BuildError> {
    Ok(Entries::new(engine.roots(), engine.images().map_err(BuildError::failed("open the build cache"))?))
}

/// An item, and its entry unless it is a cache mount.
struct Found {
    item: Item,
    entry: Option<Entry>,
}

impl Found {
    /// Returns false for the entry of a selection, which is only a few bytes.
    fn is_listed(&self) -> bool {
        self.entry.is_none() || self.layer().is_some()
    }

    fn layer(&self) -> Option<&Layer> {
        self.entry.as_ref()?.layer.as_ref()
    }

    /// Returns false if a build has begun to use the item.
    fn remove(&self, engine: &Engine, entries: &Entries) -> Result<bool, BuildError> {
        match &self.entry {
            Some(entry) => entries.remove(&entry.key).map(|()| true),
            None => run::cache::remove(engine, &self.item.id),
        }
    }
}

/// Returns all entries and cache mounts, least recently used first. Layers are not measured.
fn find(engine: &Engine, entries: &Entries, mounts: Measure) -> Result<Vec<Found>, BuildError> {
    let (all, _) = entries.all();
    let active = entries.active().keys;
    let steps = all.into_iter().map(|(entry, last_used)| Found {
        item: Item {
            id: entry.key.hex(),
            kind: Kind::Step,
            description: entry.description.clone(),
            size: 0,
            created: time(entry.created),
            last_used,
            in_use: entry.layer.iter().map(Layer::id).chain([entry.key]).any(|id| active.contains(&id)),
            shared: false,
        },
        entry: Some(entry),
    });
    let mounts = run::cache::list(engine, mounts)?.into_iter().map(|mount| Found {
        item: Item {
            id: mount.volume,
            kind: Kind::CacheMount,
            in_use: mount.in_use || active.contains(&mount_key(&mount.id)),
            description: mount.id,
            size: mount.size,
            created: mount.last_used,
            last_used: mount.last_used,
            shared: false,
        },
        entry: None,
    });
    let mut found: Vec<Found> = steps.chain(mounts).collect();
    found.sort_by_key(|found| found.item.last_used);
    Ok(found)
}

/// Sets the size of each step to the bytes that its removal frees after that of the older steps.
fn measure(entries: &Entries, found: &mut [Found]) -> Result<(), BuildError> {
    let mut steps: Vec<&mut Found> = found.iter_mut().filter(|found| found.layer().is_some()).collect();
    steps.sort_by_key(|found| found.item.in_use);
    let layers: Vec<Layer> = steps.iter().filter_map(|found| found.layer().cloned()).collect();
    let usages = entries.store.pinned_usage(&layers).map_err(BuildError::failed("measure the build cache"))?;
    for (found, usage) in steps.into_iter().zip(usages) {
        (found.item.size, found.item.shared) = (usage.bytes, usage.is_shared);
    }
    Ok(())
}

/// Converts seconds since 1970. The value may come from an imported cache.
fn time(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u32::try_from(seconds).unwrap_or(0).into())
}

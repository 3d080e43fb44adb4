//! Mark-and-sweep garbage collection that runs while the store is in use.
//!
//! Content is kept if it is reachable from the store's `index.json`, a repository of the built-in
//! registry, a container's image, a pin of the build cache, or a lease (a list of blobs that a
//! running process is using). The exclusive GC lock is held only for the final marking pass and
//! while garbage is moved to a trash directory. If a collection is killed, the next one deletes
//! that directory.

mod mark;
mod trash;

use crate::compress;
use crate::repositories::leftovers::{self, Leftover};
use crate::store::record::{layer_name, names};
use crate::store::{ImageRecord, Store, StoreError, built, layers, layout, lease, usage};
use mark::{Known, add_pushed, mark, walk};
use oci::digest::Algorithm;
use oci::{Descriptor, Digest};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use trash::Trash;

/// Time for which an interrupted transfer is kept so that it can be resumed.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The result of a garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Digests of the removed blobs.
    pub blobs: Vec<Digest>,
    /// Directory names of the removed layers.
    pub layers: Vec<String>,
    /// Number of temporary files and partial downloads removed.
    pub leftovers: usize,
    /// Bytes on disk that were freed.
    pub bytes: u64,
}

/// Options for garbage collection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Also remove interrupted transfers and the compressed copies that pushes made, regardless of
    /// their age.
    pub partial: bool,
    /// Also remove the data of removed images that [`Store::retain`] kept.
    pub retained: bool,
    /// Report the garbage without removing it.
    pub dry_run: bool,
}

/// Maximum number of preliminary passes that look for reachable content before the garbage
/// collector takes its exclusive lock.
const PASSES_MAX: usize = 4;
/// The garbage collector repeats its search for reachable content, without a lock, until one pass
/// takes less than this. It then takes the exclusive lock for a final pass, which should be equally
/// short.
const SHORT: Duration = Duration::from_millis(200);

/// Removes unreferenced blobs, layers and temporary files. Waits if another collection is running.
pub fn run(store: &Store, options: Options) -> Result<Report, StoreError> {
    let turn_path = store.path().join("gc.turn");
    let turn = layout::open_lock(&turn_path)?;
    turn.lock().map_err(StoreError::io("lock", &turn_path))?;
    if options.retained && !options.dry_run {
        store.release_retained()?;
    }
    let mut known = Known::default();
    // Search for reachable content once before taking the GC lock. This caches the parsed manifests
    // in `known`, so that the final search under the lock is fast and blocks writers only briefly.
    // If a search is slow, repeat it to also cache the images that were added meanwhile.
    let mut needed = HashSet::new();
    for _ in 0..PASSES_MAX {
        let began = Instant::now();
        needed = mark(store, &mut known)?;
        if began.elapsed() <= SHORT {
            break;
        }
    }
    needed.extend(store.pinned(!options.retained)?);
    add_derived(store, options, &mut needed)?;
    let garbage: Vec<(PathBuf, Item)> =
        everything(store)?.into_iter().filter(|(_, item)| !item.is_needed(&needed)).collect();
    // A later listing can miss a directory while it is renamed.
    known.stored.extend(garbage.iter().filter_map(|(_, item)| item.digest()));
    let mut trash = Trash::new(store)?;
    let mut report = Report::default();
    let mut spared: Vec<PathBuf> = Vec::new();
    {
        let lock_path = store.path().join("gc.lock");
        let lock = layout::open_lock(&lock_path)?;
        lock.lock().map_err(StoreError::io("lock", &lock_path))?;
        // Read the leases (lists of blobs in use by running processes) first, and the tagged images
        // second. A pull tags its image before it drops its lease, so this order always finds its
        // blobs in one of the two. In the opposite order, a pull that finished between the two
        // reads would be missed and lose its blobs.
        let mut needed = lease::held(store.path())?;
        needed.extend(mark(store, &mut known)?);
        needed.extend(store.pinned(!options.retained)?);
        add_derived(store, options, &mut needed)?;
        let idle = idle(store, options, &trash)?;
        let leftovers = registry_leftovers(store, options, &needed);
        let garbage = garbage.into_iter().filter(|(_, item)| !item.is_needed(&needed));
        for (path, item) in garbage.chain(idle).chain(leftovers) {
            if options.dry_run {
                spared.push(path);
            } else {
                match trash.take(&path) {
                    Ok(to) if matches!(item, Item::Link) && leftovers::is_young(&to) => {
                        // This registry link file was old when it was listed as garbage, but its
                        // mtime is now recent. A concurrent push has just reused the blob, so move
                        // the file back out of the trash.
                        std::fs::rename(&to, &path).map_err(StoreError::io("restore", &path))?;
                        continue;
                    }
                    Ok(_) => {}
                    // Ignore an abandoned upload or temporary file that is already gone. A running
                    // registry server also removes such files, and does not take the GC lock to do
                    // so.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound && item.is_leftover() => continue,
                    Err(error) => return Err(StoreError::io("remove", &path)(error)),
                }
            }
            match item {
                Item::Blob(digest) => report.blobs.push(digest),
                Item::Layer(_, name) => report.layers.push(name),
                Item::Leftover | Item::Link => report.leftovers += 1,
                Item::Record(_) => {}
            }
        }
    }
    report.bytes = if options.dry_run { usage::of(spared).exclusive } else { trash.empty() };
    drop(trash);
    if !options.dry_run {
        store.layout().renew_spare();
        store.settle_trees(layers::SETTLE_AFTER)?;
    }
    Ok(report)
}

/// Collects the garbage of the store behind a registry, while its clients keep pushing.
pub fn run_for(registry: &crate::repositories::Storage, dry_run: bool) -> std::io::Result<Report> {
    let Some(path) = registry.blobs.release_all() else { return Ok(Report::default()) };
    let options = Options { dry_run, ..Options::default() };
    Store::open(path).and_then(|store| run(&store, options)).map_err(std::io::Error::other)
}

impl Store {
    /// Keeps the data of an image, even after its removal, until a collection with
    /// [`Options::retained`].
    pub fn retain(&self, target: &Descriptor) -> Result<(), StoreError> {
        self.pin_retained(&target.digest, walk(self, &mut Known::default(), vec![(target.clone(), false)])?)
    }

    /// Measures pinned layers as if their pins were removed in this order, each followed by a
    /// collection. Everything that only pins protect counts as free.
    pub fn pinned_usage(&self, layers: &[built::Layer]) -> Result<Vec<PinnedUsage>, StoreError> {
        let others = self.reachable()?;
        let mut paths = content_paths(self)?;
        let mut usages = vec![PinnedUsage::default(); layers.len()];
        let mut owned = vec![Vec::new(); layers.len()];
        // A layer with several pins is freed with the last one.
        for (index, layer) in layers.iter().enumerate().rev() {
            let mut digests: Vec<Digest> = layer.digests().collect();
            digests.extend(self.seal_record(&layer.id())?.map(|seal| seal.tree));
            usages[index].is_shared = digests.iter().any(|digest| others.contains(digest));
            owned[index] = digests.iter().filter_map(|digest| paths.remove(digest)).flatten().collect();
        }
        let mut freed = usage::Links::new();
        let mut shared = usage::Links::new();
        for (usage, paths) in usages.iter_mut().zip(owned) {
            usage.bytes = if usage.is_shared {
                usage::after(paths, &mut shared).total
            } else {
                usage::after(paths, &mut freed).exclusive
            };
        }
        Ok(usages)
    }

    /// Returns the digests that images and containers keep. A built layer that they have is there
    /// with its [`built::Layer::id`].
    pub fn reachable(&self) -> Result<HashSet<Digest>, StoreError> {
        let mut needed = mark(self, &mut Known::default())?;
        add_derived(self, Options::default(), &mut needed)?;
        Ok(needed)
    }

    /// Returns the disk usage of all images as `du` counts it, and the part of it that the images
    /// `used` and the built-in registry do not need. Both include blobs, unpacked layers and
    /// compressed copies. The third value is the further content that only that registry has.
    pub fn images_usage(&self, used: &[&ImageRecord]) -> Result<(u64, u64, u64), StoreError> {
        let mut known = Known::default();
        let mut needed = parts(self, &mut known, used)?;
        let mut pushed = HashSet::new();
        add_pushed(self, &mut known, &mut pushed)?;
        needed.extend(&pushed);
        if !pushed.is_empty() {
            pushed = &pushed - &parts(self, &mut known, &Vec::from_iter(&self.images()?))?;
        }
        add_derived(self, Options::default(), &mut needed)?;
        let mut paths = content_paths(self)?;
        let mut links = usage::Links::new();
        let mut measure = |digests: HashSet<Digest>| {
            usage::after(digests.iter().filter_map(|digest| paths.remove(digest)).flatten(), &mut links).total
        };
        let pushed = measure(pushed);
        let used = measure(needed);
        let idle = measure(self.reachable()?);
        Ok((used + idle, idle, pushed))
    }

    /// Returns the bytes and inodes of the blobs and unpacked layers of the images `targets`.
    pub(crate) fn space_of(&self, targets: &BTreeSet<Digest>) -> Result<[u64; 2], StoreError> {
        let own = self.images_among(|digest| targets.contains(digest))?;
        let needed = parts(self, &mut Known::default(), &Vec::from_iter(&own))?;
        let paths = content_paths(self)?;
        let mut budget = u64::MAX;
        let paths = needed.iter().filter_map(|digest| paths.get(digest)).flatten();
        let spaces = paths.map(|path| usage::bytes_and_inodes(path, &mut budget));
        Ok(spaces.fold([0, 0], |sum, own| [sum[0] + own[0], sum[1] + own[1]]))
    }
}

/// Returns the digests of the blobs and layers of `images`.
fn parts(store: &Store, known: &mut Known, images: &[&ImageRecord]) -> Result<HashSet<Digest>, StoreError> {
    let mut needed = HashSet::new();
    for image in images {
        let diff_ids = known.diff_ids(store, &image.id)?;
        needed.extend(oci::config::chain_ids(&diff_ids));
        needed.extend(diff_ids);
        let documents = [&image.target, &image.manifest, &image.config];
        needed.extend(image.layers.iter().chain(documents).map(|blob| blob.digest));
    }
    Ok(needed)
}

/// Returns the blob and the layer directories of each digest.
fn content_paths(store: &Store) -> Result<HashMap<Digest, Vec<PathBuf>>, StoreError> {
    let mut paths: HashMap<Digest, Vec<PathBuf>> = HashMap::new();
    for (path, item) in everything(store)? {
        if let Item::Blob(digest) | Item::Layer(digest, _) = item {
            paths.entry(digest).or_default().push(path);
        }
    }
    Ok(paths)
}

/// The disk space of a pinned layer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PinnedUsage {
    /// The bytes that removing the pin frees, or for a shared layer the bytes that it takes.
    pub bytes: u64,
    /// An image or a container has the layer too.
    pub is_shared: bool,
}

/// Adds the directories from which needed blobs are generated, and the compressed copies of needed
/// blobs that a recent push made.
fn add_derived(store: &Store, options: Options, needed: &mut HashSet<Digest>) -> Result<(), StoreError> {
    for (path, name) in names(&store.path().join("layers"))? {
        let Some((digest, suffix)) = layer_name(&name).filter(|(digest, _)| needed.contains(digest)) else { continue };
        if suffix == built::SEAL_SUFFIX {
            needed.extend(store.seal_record(&digest)?.map(|seal| seal.tree));
        } else if compress::is_record(suffix) && !options.partial && !is_old(&path) {
            needed.extend(compress::recorded(&path)?);
        }
    }
    Ok(())
}

/// A candidate for removal.
enum Item {
    Blob(Digest),
    Layer(Digest, String),
    /// A small file that leads from a blob's digest to its directory or to a compressed copy.
    Record(Digest),
    Leftover,
    /// A file that records that a repository of the built-in registry contains a blob, when that
    /// blob is no longer needed.
    Link,
}

impl Item {
    fn digest(&self) -> Option<Digest> {
        match self {
            Self::Blob(digest) | Self::Layer(digest, _) | Self::Record(digest) => Some(*digest),
            Self::Leftover | Self::Link => None,
        }
    }

    fn is_needed(&self, needed: &HashSet<Digest>) -> bool {
        self.digest().is_some_and(|digest| needed.contains(&digest))
    }

    fn is_leftover(&self) -> bool {
        matches!(self, Self::Leftover | Self::Link)
    }
}

/// Lists all blobs and layers in the store.
fn everything(store: &Store) -> Result<Vec<(PathBuf, Item)>, StoreError> {
    let mut items = Vec::new();
    for algorithm in Algorithm::ALL {
        for (path, name) in names(&store.path().join("blobs").join(algorithm.name()))? {
            if let Ok(digest) = format!("{}:{name}", algorithm.name()).parse() {
                items.push((path, Item::Blob(digest)));
            }
        }
    }
    for (path, name) in names(&store.path().join("layers"))? {
        match layer_name(&name) {
            Some((digest, suffix)) if suffix == built::SEAL_SUFFIX || compress::is_record(suffix) => {
                items.push((path, Item::Record(digest)));
            }
            Some((digest, suffix)) if suffix != "lock" => items.push((path, Item::Layer(digest, name))),
            _ => {}
        }
    }
    Ok(items)
}

/// Lists abandoned files: unlocked temporary files and old partial transfers.
///
/// The caller must hold the exclusive GC lock. Otherwise a file that a writer has just created, but
/// not yet locked, would look abandoned.
fn idle(store: &Store, options: Options, trash: &Trash) -> Result<Vec<(PathBuf, Item)>, StoreError> {
    let mut items = Vec::new();
    for (path, _) in names(&store.path().join("tmp"))? {
        // Keep a directory whose mounts cannot be removed, so that nothing is deleted through them.
        if path != trash.path() && is_idle(&path) && (options.dry_run || built::release_abandoned(&path).is_ok()) {
            items.push((path, Item::Leftover));
        }
    }
    // Collect the layer lock files that no process has locked. Deleting such a file is safe even if
    // a process has opened it and is about to lock it. Once that process has the lock, it notices
    // that the file was deleted and retries with a new file.
    for (path, name) in names(&store.path().join("layers"))? {
        if name.ends_with(".lock") && !name.starts_with('.') && is_idle(&path) {
            items.push((path, Item::Leftover));
        }
    }
    // Collect temporary files left by interrupted writes to `uses/` and `index.json`. Writers of
    // `uses/` take the GC lock, which the caller already holds. Writers of `index.json` take
    // `index.lock`, which we try to take here. While we hold a lock, none of its writers can be
    // running, so their temporary files are abandoned.
    let mut halves = names(&store.path().join("uses"))?;
    let index_lock = layout::open_lock(&store.path().join("index.lock"))?;
    if index_lock.try_lock().is_ok() {
        halves.extend(names(store.path())?.into_iter().filter(|(_, name)| kernel::file::is_draft(name)));
    }
    let half = |(path, name): &(PathBuf, String)| name.starts_with('.') && path.is_file();
    items.extend(halves.into_iter().filter(half).map(|(path, _)| (path, Item::Leftover)));
    for (path, _) in names(&store.path().join("sending"))? {
        if (is_old(&path) || options.partial) && is_idle(&path) {
            items.push((path, Item::Leftover));
        }
    }
    for (path, name) in names(&store.path().join("partial"))? {
        let data = path.with_extension("");
        let done = name
            .replacen('-', ":", 1)
            .split(['.', '-'])
            .next()
            .and_then(|digest| digest.parse::<Digest>().ok())
            .is_none_or(|digest| store.has(&digest).unwrap_or(false));
        if (done || is_old(&path) || options.partial) && is_idle(&data) {
            items.push((path, Item::Leftover));
        }
    }
    Ok(items)
}

/// Lists abandoned uploads, temporary files and stale links in the registry directory.
fn registry_leftovers(store: &Store, options: Options, needed: &HashSet<Digest>) -> Vec<(PathBuf, Item)> {
    let found = leftovers::find(&store.path().join("registry"), needed, options.partial);
    let item = |leftover| match leftover {
        Leftover::File(path) => (path, Item::Leftover),
        Leftover::Link(path) => (path, Item::Link),
    };
    found.into_iter().map(item).collect()
}

/// Returns `true` if `path` was last modified more than [`PARTIAL_AGE_MAX`] ago.
fn is_old(path: &Path) -> bool {
    let modified = std::fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| SystemTime::now().duration_since(time).is_ok_and(|age| age > PARTIAL_AGE_MAX))
}

/// Returns `true` if no process holds a lock on `path`.
fn is_idle(path: &Path) -> bool {
    use rustix::fs::{Mode, OFlags};
    // Do not follow symlinks or block on a FIFO.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => File::from(file).try_lock().is_ok(),
        Err(errno) => matches!(errno, rustix::io::Errno::NOENT | rustix::io::Errno::LOOP),
    }
}

#[cfg(test)]
mod tests;

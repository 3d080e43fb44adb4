//! Mark-and-sweep garbage collection that runs while the store is in use.
//!
//! Content is kept if it is reachable from the store's `index.json`, a repository of the built-in
//! registry, a container's image, a pin of the build cache, or a lease (a list of blobs that a
//! running process is using). The exclusive GC lock is held only for the final marking pass and
//! while garbage is moved to a trash directory. If a collection is killed, the next one deletes
//! that directory.

mod trash;

use crate::compress;
use crate::repositories::leftovers::{self, Leftover};
use crate::store::record::{layer_name, names};
use crate::store::{ImageRecord, Store, StoreError, built, hot, layers, layout, lease, rootfs, usage};
use oci::config::ImageConfig;
use oci::digest::Algorithm;
use oci::manifest::media;
use oci::{Descriptor, Digest};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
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
    /// Also remove the unused copies of layers that were unpacked for one-off containers.
    pub hot_copies: bool,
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

/// The garbage collector's cache of parsed manifests and image configs. Entries never go stale,
/// because blobs are immutable. A manifest's key includes its media type, because the type affects
/// how it is parsed.
#[derive(Default)]
struct Known {
    children: HashMap<(Digest, String), Vec<Descriptor>>,
    diff_ids: HashMap<Digest, Vec<Digest>>,
    /// The digests referenced by each manifest that was pushed to the built-in registry. Full
    /// descriptors are not cached, to save memory.
    pushed: HashMap<(Digest, Option<String>), Vec<Digest>>,
}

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
        let copies = if options.hot_copies { hot::unused(store, &needed)? } else { Vec::new() };
        let copies = copies.into_iter().map(|path| (path, Item::Leftover));
        for (path, item) in garbage.chain(idle).chain(leftovers).chain(copies) {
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

impl Store {
    /// Keeps the data of an image, even after its removal, until a collection with
    /// [`Options::retained`].
    pub fn retain(&self, target: &Descriptor) -> Result<(), StoreError> {
        self.pin_retained(&target.digest, walk(self, &mut Known::default(), vec![(target.clone(), false)])?)
    }

    /// Measures pinned layers as if their pins were removed in this order, each followed by a
    /// collection. Everything that only pins protect counts as free.
    pub fn pinned_usage(&self, layers: &[built::Layer]) -> Result<Vec<PinnedUsage>, StoreError> {
        let (others, mut paths) = (self.reachable()?, content_paths(self)?);
        let mut usages = vec![PinnedUsage::default(); layers.len()];
        let mut owned = vec![Vec::new(); layers.len()];
        // A layer with several pins is freed with the last one.
        for (index, layer) in layers.iter().enumerate().rev() {
            let mut digests: Vec<Digest> = layer.digests().collect();
            digests.extend(self.seal_record(&layer.id())?.map(|seal| seal.tree));
            usages[index].is_shared = digests.iter().any(|digest| others.contains(digest));
            owned[index] = digests.iter().filter_map(|digest| paths.remove(digest)).flatten().collect();
        }
        let (mut freed, mut shared) = (usage::Links::new(), usage::Links::new());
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
    /// compressed copies.
    pub fn images_usage(&self, used: &[&ImageRecord]) -> Result<(u64, u64), StoreError> {
        let (mut needed, mut known) = (HashSet::new(), Known::default());
        for image in used {
            let diff_ids = known.diff_ids(self, &image.id)?;
            needed.extend(oci::config::chain_ids(&diff_ids));
            needed.extend(diff_ids);
            let documents = [&image.target, &image.manifest, &image.config];
            needed.extend(image.layers.iter().chain(documents).map(|blob| blob.digest));
        }
        add_pushed(self, &mut known, &mut needed)?;
        add_derived(self, Options::default(), &mut needed)?;
        let (mut paths, mut links) = (content_paths(self)?, usage::Links::new());
        let mut measure = |digests: HashSet<Digest>| {
            usage::after(digests.iter().filter_map(|digest| paths.remove(digest)).flatten(), &mut links).total
        };
        let (used, idle) = (measure(needed), measure(self.reachable()?));
        Ok((used + idle, idle))
    }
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
    fn is_needed(&self, needed: &HashSet<Digest>) -> bool {
        match self {
            Self::Blob(digest) | Self::Layer(digest, _) | Self::Record(digest) => needed.contains(digest),
            Self::Leftover | Self::Link => false,
        }
    }

    fn is_leftover(&self) -> bool {
        matches!(self, Self::Leftover | Self::Link)
    }
}

/// Returns the digests of all blobs and layers reachable from tags, containers and the registry.
fn mark(store: &Store, known: &mut Known) -> Result<HashSet<Digest>, StoreError> {
    let mut needed = HashSet::new();
    // The descriptors still to visit, each with a flag. The flag is `false` for a GC root, such as
    // a tagged image, and `true` for a descriptor found inside another manifest. It matters when a
    // supposed manifest does not parse: that is an error for a root, but any other descriptor is
    // just kept as a plain blob.
    let mut todo: Vec<(Descriptor, bool)> =
        store.layout().index()?.manifests.into_iter().map(|entry| (entry, false)).collect();
    for (_, used) in rootfs::uses(store, true)? {
        needed.extend(oci::config::chain_ids(&used.diff_ids));
        needed.extend(used.diff_ids);
        todo.push((Descriptor::new("", used.manifest, 0), false));
        todo.push((Descriptor::new(media::OCI_CONFIG, used.config, 0), false));
    }
    needed.extend(walk(store, known, todo)?);
    add_pushed(store, known, &mut needed)?;
    Ok(needed)
}

/// Returns the digests that are reachable from `todo`, which [`mark`] describes.
fn walk(store: &Store, known: &mut Known, mut todo: Vec<(Descriptor, bool)>) -> Result<HashSet<Digest>, StoreError> {
    let mut needed = HashSet::new();
    // Track visited manifests and configs in their own sets instead of using `needed`. A malicious
    // image can list a victim image's manifest as a layer, which adds the manifest's digest to
    // `needed` without reading it. If `needed` meant "visited", the victim's manifest would be
    // skipped and its layers would be deleted.
    let (mut documents, mut configs) = (HashSet::new(), HashSet::new());
    while let Some((target, within)) = todo.pop() {
        needed.insert(target.digest);
        let is_document = target.media_type.is_empty() || media::is_document(&target.media_type);
        if is_document && documents.insert((target.digest, target.media_type.clone(), within)) {
            todo.extend(known.children(store, &target, within)?.iter().map(|child| (child.clone(), true)));
        } else if media::is_image_config(&target.media_type) && configs.insert(target.digest) {
            let diff_ids = known.diff_ids(store, &target.digest)?;
            needed.extend(oci::config::chain_ids(&diff_ids));
            needed.extend(diff_ids);
        }
    }
    Ok(needed)
}

/// Adds the blobs that the repositories of the built-in registry keep.
fn add_pushed(store: &Store, known: &mut Known, needed: &mut HashSet<Digest>) -> Result<(), StoreError> {
    let registry = store.path().join("registry");
    needed
        .extend(crate::repositories::roots(&registry, &mut |digest, declared| known.pushed(store, digest, declared))?);
    Ok(())
}

impl Known {
    /// Returns the descriptors that a manifest or index refers to.
    ///
    /// An unreadable manifest is an error, because the collector could otherwise delete blobs that
    /// it still needs. `within` means that `target` was listed by another manifest. In that case,
    /// an intact blob that is not a manifest is accepted and has no children.
    fn children(&mut self, store: &Store, target: &Descriptor, within: bool) -> Result<&[Descriptor], StoreError> {
        match self.children.entry((target.digest, target.media_type.clone())) {
            Entry::Occupied(place) => Ok(place.into_mut()),
            Entry::Vacant(place) => {
                let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
                match store.manifest(&target.digest, declared) {
                    Ok(manifest) => Ok(place.insert(manifest.children().cloned().collect())),
                    // A missing manifest is not an error, because a pull usually fetches only one
                    // of the platforms that an index lists.
                    Err(StoreError::Missing { .. }) => Ok(&[]),
                    Err(error) if within && error.is_no_manifest() => Ok(&[]),
                    Err(error) => Err(StoreError::Unknown { digest: target.digest, source: Box::new(error) }),
                }
            }
        }
    }

    /// Returns the children of a manifest in the registry, or an empty list if its blob is missing.
    fn pushed(&mut self, store: &Store, digest: &Digest, declared: Option<&str>) -> Result<Vec<Digest>, StoreError> {
        let key = (*digest, declared.map(str::to_owned));
        if let Some(known) = self.pushed.get(&key) {
            return Ok(known.clone());
        }
        let children: Vec<Digest> = match store.manifest(digest, declared) {
            Ok(manifest) => manifest.children().map(|child| child.digest).collect(),
            Err(StoreError::Missing { .. }) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        self.pushed.insert(key, children.clone());
        Ok(children)
    }

    fn diff_ids(&mut self, store: &Store, config: &Digest) -> Result<Vec<Digest>, StoreError> {
        if let Some(known) = self.diff_ids.get(config) {
            return Ok(known.clone());
        }
        let diff_ids = match store.read_blob(config, oci::config::CONFIG_BYTES_MAX) {
            // Treat a config that does not parse as having no layers. It can belong to a non-image
            // artifact that uses the image config media type.
            Ok(raw) => ImageConfig::parse(&raw).map(|config| config.rootfs.diff_ids).unwrap_or_default(),
            Err(StoreError::Missing { .. }) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        self.diff_ids.insert(*config, diff_ids.clone());
        Ok(diff_ids)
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
            .split('.')
            .next()
            .and_then(|stem| stem.replacen('-', ":", 1).parse::<Digest>().ok())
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
mod tests {
    use super::*;
    use crate::store::testing::{image, scratch};
    use oci::Reference;

    fn blobs(dir: &Path) -> usize {
        std::fs::read_dir(dir.join("blobs/sha256")).unwrap().count()
    }

    #[test]
    fn forgotten_images_are_removed_and_tagged_ones_kept() {
        let (dir, store) = scratch();
        let (a, b): (Reference, Reference) = ("a:1".parse().unwrap(), "b:1".parse().unwrap());
        let first = image(&store, b"first");
        let second = image(&store, b"second");
        store.tag(&a, &first).unwrap();
        store.tag(&b, &second).unwrap();
        drop(store);
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
        assert_eq!(blobs(dir.path()), 6);
        store.forget(&first.digest).unwrap();
        let report = run(&store, Options::default()).unwrap();
        assert_eq!(report.blobs.len(), 3);
        assert_eq!(blobs(dir.path()), 3);
        assert!(store.image(&b).unwrap().is_some());
    }

    #[test]
    fn a_manifest_that_another_image_names_as_a_plain_blob_keeps_its_blobs() {
        use oci::manifest::ImageManifest;
        let (dir, store) = scratch();
        let victim = image(&store, b"victim");
        // Two malicious images list the victim image's manifest as a layer. The collector visits
        // one of them before the victim and one after, so both orders are tested.
        let names: [Reference; 3] = ["a:1", "b:1", "c:1"].map(|name| name.parse().unwrap());
        let mut attackers = Vec::new();
        for content in ["one", "two"] {
            let config = store.put(media::OCI_CONFIG, format!("{{\"author\":\"{content}\"}}").as_bytes()).unwrap();
            let layer = Descriptor::new(media::OCI_LAYER, victim.digest, victim.size);
            let raw = serde_json::to_vec(&ImageManifest::new(config, vec![layer])).unwrap();
            attackers.push(store.put(media::OCI_MANIFEST, &raw).unwrap());
        }
        for (name, target) in names.iter().zip([&attackers[0], &victim, &attackers[1]]) {
            store.tag(name, target).unwrap();
        }
        drop(store);
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
        let record = store.image(&names[1]).unwrap().unwrap();
        for blob in record.layers.iter().chain([&record.config]) {
            assert!(store.has(&blob.digest).unwrap());
        }
    }

    #[test]
    fn an_index_child_mislabelled_as_a_manifest_is_kept_as_a_blob() {
        use oci::manifest::ImageIndex;
        let (dir, store) = scratch();
        let good = image(&store, b"good");
        // Build an index that lists a layer blob with a manifest media type. Add the blob to the
        // store only after the index has been tagged.
        let layer = b"somebody's layer";
        let false_child = Descriptor::new(media::OCI_MANIFEST, Digest::sha256(layer), layer.len() as u64);
        let raw = serde_json::to_vec(&ImageIndex::new(vec![good.clone(), false_child.clone()])).unwrap();
        let index = store.put(media::OCI_INDEX, &raw).unwrap();
        let name: Reference = "hostile:1".parse().unwrap();
        store.tag(&name, &index).unwrap();
        store.put(media::OCI_LAYER, layer).unwrap();
        drop(store);
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap(), Report::default(), "the mislabelled child must be kept");
        store.tag(&"again:1".parse().unwrap(), &index).unwrap();
        let record = store.find("hostile:1").unwrap();
        let archive = crate::archive::save(&store, &[(record, Vec::new())], crate::archive::Format::Oci, Vec::new());
        let (_other, other) = scratch();
        crate::archive::load(&other, &*archive.unwrap(), None).unwrap();
        assert!(other.has(&false_child.digest).unwrap());
        // Unlike the mislabelled layer, a real manifest that is corrupt must make garbage
        // collection fail, because the blobs that it needs are then unknown.
        std::fs::write(store.layout().blob_path(&good.digest), b"x").unwrap();
        assert!(run(&store, Options::default()).unwrap_err().to_string().contains(&good.digest.to_string()));
    }

    #[test]
    fn a_registry_manifest_is_read_once_per_collection() {
        let (dir, store) = scratch();
        let manifest = image(&store, b"pushed");
        let blobs: std::sync::Arc<dyn crate::source::Blobs> = std::sync::Arc::new(Store::open(dir.path()).unwrap());
        let storage = crate::repositories::Storage::open(&dir.path().join("registry"), blobs).unwrap();
        let raw = store.read_blob(&manifest.digest, 1 << 20).unwrap();
        storage.put_manifest("a/b", &manifest, &raw, None).unwrap();
        let id = store.record(&manifest, &oci::Platform::host()).unwrap().id;
        storage.link_blob("a/b", &id).unwrap();
        // Backdate the file that links the blob into the repository. Garbage collection keeps any
        // recently linked blob, but this test needs the blob to be kept only because the manifest
        // refers to it.
        let link = dir.path().join("registry/repositories/a/b/_blobs/sha256").join(id.hex());
        let link = std::fs::File::options().write(true).open(link).unwrap();
        link.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        let mut known = Known::default();
        let needed = mark(&store, &mut known).unwrap();
        assert!(needed.contains(&id));
        // Corrupt the manifest on disk and mark again. The result must not change, which proves
        // that the second pass uses the cached manifest.
        std::fs::write(store.layout().blob_path(&manifest.digest), b"x").unwrap();
        assert_eq!(mark(&store, &mut known).unwrap(), needed);
    }

    #[test]
    fn a_manifest_of_the_registry_that_cannot_be_read_stops_the_collection() {
        let (dir, store) = scratch();
        let storage = crate::repositories::Storage::open(
            &dir.path().join("registry"),
            std::sync::Arc::new(Store::open(dir.path()).unwrap()),
        )
        .unwrap();
        let manifest = image(&store, b"pushed");
        let record = store.manifest(&manifest.digest, None).unwrap();
        for child in record.children() {
            assert!(storage.link_blob("a/b", &child.digest).unwrap());
        }
        let raw = store.read_blob(&manifest.digest, 1 << 20).unwrap();
        storage.put_manifest("a/b", &manifest, &raw, None).unwrap();
        // Backdate the files that link the blobs into the repository. Garbage collection keeps any
        // recently linked blob, but this test needs the blobs to be kept only because the manifest
        // refers to them.
        let links = dir.path().join("registry/repositories/a/b/_blobs/sha256");
        for link in std::fs::read_dir(&links).unwrap() {
            let link = std::fs::File::options().write(true).open(link.unwrap().path()).unwrap();
            link.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        }
        drop((storage, store));
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
        let path = store.layout().blob_path(&manifest.digest);
        let mut damaged = raw.clone();
        damaged[0] ^= 1;
        std::fs::write(&path, &damaged).unwrap();
        assert!(run(&store, Options::default()).unwrap_err().to_string().contains("registry"));
        assert_eq!(blobs(dir.path()), 3, "nothing was deleted");
        std::fs::write(&path, &raw).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap(), Report::default());
    }

    #[test]
    fn an_unreadable_use_record_stops_the_collection() {
        let (dir, store) = scratch();
        image(&store.leased(), b"x");
        // Make the container's usage record unreadable by creating a directory at its path. Unlike
        // file permissions, this also works when the test runs as root.
        std::fs::create_dir(dir.path().join("uses/container")).unwrap();
        assert!(run(&store, Options::default()).is_err());
        assert_eq!(blobs(dir.path()), 3, "nothing was deleted");
        std::fs::remove_dir(dir.path().join("uses/container")).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 3);
    }

    #[test]
    fn a_layer_that_cannot_be_released_is_kept_without_failing_gc() {
        let (dir, store) = scratch();
        let (mounted, idle) = (image(&store, b"mounted"), image(&store, b"idle"));
        let record = store.record(&mounted, &oci::Platform::host()).unwrap();
        let place = |name: &str| dir.path().join("host").join(name);
        let request = rootfs::RootfsRequest {
            id: "gone".into(),
            dir: place("gone"),
            mount: place("root"),
            layers: place("run"),
            label: None,
            ephemeral: false,
            bottom: None,
        };
        rootfs::claim(&store, &record, &request).unwrap();
        std::fs::remove_dir_all(&request.dir).unwrap();
        // Releasing a layer deletes the marker file that records the container's use of it. Make
        // that fail by creating a non-empty directory at the marker's path.
        let diff_id = store.diff_ids(&record).unwrap()[0];
        let hold = place("run").join(format!(".held/sha256-{}/gone", diff_id.hex()));
        std::fs::create_dir_all(hold.join("busy")).unwrap();
        drop(store);
        let store = Store::open(dir.path()).unwrap();
        let report = run(&store, Options::default()).unwrap();
        assert!(report.blobs.contains(&idle.digest) && !report.blobs.contains(&mounted.digest), "{report:?}");
        std::fs::remove_dir_all(&hold).unwrap();
        assert!(run(&store, Options::default()).unwrap().blobs.contains(&mounted.digest));
    }

    #[test]
    fn blobs_are_kept_until_their_lease_is_dropped() {
        let (dir, store) = scratch();
        let writer = store.leased();
        image(&writer, b"being pulled");
        assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 0);
        let busy = writer.ingest(None, None).unwrap();
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
        drop(busy);
        drop(writer);
        assert_eq!(run(&store, Options::default()).unwrap().blobs.len(), 3);
        assert_eq!(blobs(dir.path()), 0);
    }

    #[test]
    fn leftovers_of_a_dead_process_are_removed() {
        let (dir, store) = scratch();
        std::fs::write(dir.path().join("tmp/ingest-dead"), b"x").unwrap();
        std::fs::create_dir_all(dir.path().join("tmp/layer-dead/fs")).unwrap();
        let digest = Digest::sha256(b"x");
        std::fs::write(dir.path().join("leases/lease-dead"), format!("shoal-lease 1\n{digest}\n")).unwrap();
        std::fs::write(store.layout().blob_path(&digest), b"x").unwrap();
        let report = run(&store, Options::default()).unwrap();
        assert_eq!((report.blobs, report.leftovers), (vec![digest], 2));
        assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
        assert_eq!(std::fs::read_dir(dir.path().join("leases")).unwrap().count(), 0);
    }

    #[test]
    fn a_store_can_be_created_while_another_creator_collects() {
        for _ in 0..10 {
            let dir = tempfile::tempdir().unwrap();
            std::thread::scope(|scope| {
                for _ in 0..6 {
                    scope.spawn(|| run(&Store::open(dir.path()).unwrap(), Options::default()).unwrap());
                }
            });
        }
    }

    #[test]
    fn a_dry_run_reports_without_removing() {
        let (dir, store) = scratch();
        image(&store.leased(), b"x");
        let report = run(&store, Options { dry_run: true, ..Options::default() }).unwrap();
        assert_eq!(report.blobs.len(), 3);
        assert_eq!(blobs(dir.path()), 3);
    }

    #[test]
    fn a_partial_download_is_kept_for_resuming() {
        let (_dir, store) = scratch();
        let digest = Digest::sha256(b"hello");
        if let crate::Claim::Mine(partial) = store.claim(&digest, 5).unwrap() {
            partial.write_at(0, b"hel").unwrap();
        }
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
        assert!(matches!(store.claim(&digest, 5).unwrap(), crate::Claim::Mine(partial) if partial.received() == 3));
        assert_eq!(run(&store, Options { partial: true, ..Options::default() }).unwrap().leftovers, 2);
    }

    #[test]
    fn old_registry_leftovers_and_dangling_links_are_removed() {
        let (dir, store) = scratch();
        let registry = dir.path().join("registry");
        drop(
            crate::repositories::Storage::open(&registry, std::sync::Arc::new(Store::open(dir.path()).unwrap()))
                .unwrap(),
        );
        let links = registry.join("repositories/a/b/_blobs/sha256");
        std::fs::create_dir_all(&links).unwrap();
        let make = |path: &Path, age_hours: u64| {
            let file = File::create(path).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(age_hours * 3600)).unwrap();
        };
        let upload = |name: &str, age_hours: u64| {
            let folder = registry.join("uploads").join(name);
            std::fs::create_dir(&folder).unwrap();
            std::fs::write(folder.join("repository"), "a/b").unwrap();
            make(&folder.join("data"), age_hours);
            folder
        };
        let (gone, young) = (Digest::sha256(b"gone"), Digest::sha256(b"young"));
        let old = [links.join(".12.3"), upload("old", 25).join("data"), links.join(gone.hex())];
        make(&old[0], 2);
        make(&old[2], 24 * 30);
        let kept = [links.join(".12.4"), upload("young", 2).join("data"), links.join(young.hex())];
        make(&kept[0], 0);
        make(&kept[2], 1);
        let busy = upload("busy", 25).join("data");
        let lock = File::open(&busy).unwrap();
        lock.lock().unwrap();
        assert_eq!(run(&store, Options { dry_run: true, ..Options::default() }).unwrap().leftovers, 3);
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 3);
        assert!(old.iter().all(|path| !path.exists()) && kept.iter().all(|path| path.exists()) && busy.exists());
        assert!(!registry.join("uploads/old").exists());
        // With the `partial` option, GC also removes recent uploads, except for those that a
        // registry server has locked.
        assert_eq!(run(&store, Options { partial: true, ..Options::default() }).unwrap().leftovers, 1);
        assert!(!kept[1].exists() && busy.exists());
    }

    #[test]
    fn temporary_files_of_interrupted_writes_are_removed() {
        let (dir, store) = scratch();
        let places = [dir.path().join("uses/x"), dir.path().join("index.json")];
        // Create temporary files and skip their cleanup, as if the writing process had been killed.
        places.iter().for_each(|place| std::mem::forget(kernel::file::Draft::new(place).unwrap()));
        let halves = || {
            let folders = places.iter().flat_map(|place| names(place.parent().unwrap()).unwrap());
            folders.filter(|(_, name)| kernel::file::is_draft(name)).count()
        };
        assert_eq!(halves(), 2);
        let lock = layout::open_lock(&dir.path().join("index.lock")).unwrap();
        lock.lock().unwrap();
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1, "the index is being written");
        drop(lock);
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1);
        assert_eq!(halves(), 0);
    }

    #[test]
    fn stale_layer_locks_are_removed() {
        let (dir, store) = scratch();
        let lock = dir.path().join(format!("layers/sha256-{}.i.lock", Digest::sha256(b"x").hex()));
        std::fs::write(&lock, "").unwrap();
        let held = File::open(&lock).unwrap();
        held.lock().unwrap();
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 0);
        drop(held);
        assert_eq!(run(&store, Options::default()).unwrap().leftovers, 1);
        assert!(!lock.exists());
    }
}

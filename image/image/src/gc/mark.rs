//! The mark phase: finds the content that tags, containers and the registry keep.

use super::everything;
use crate::store::{Store, StoreError, rootfs};
use oci::manifest::media;
use oci::{Descriptor, Digest};
use std::collections::{HashMap, HashSet};

/// Maximum number of cached references, which take about 30 MB. Further documents are read again.
const CACHED_MAX: usize = 100_000;
/// A longer list of layers belongs to no image. An index can name any blob as a config.
const DIFF_IDS_MAX: usize = 1_000;

/// The part of an image config that names layers. Skipping the rest takes no memory.
#[derive(serde::Deserialize)]
struct ConfigLayers {
    rootfs: DiffIds,
}

#[derive(serde::Deserialize)]
struct DiffIds {
    diff_ids: Vec<Digest>,
}

/// The garbage collector's cache of parsed manifests and image configs. Entries never go stale,
/// because blobs are immutable. A manifest's key includes its media type, because the type affects
/// how it is parsed.
#[derive(Default)]
pub(super) struct Known {
    /// The digests that any listing of the store has had. Only these are marked, because a manifest
    /// or a config can name any number of others.
    pub(super) stored: HashSet<Digest>,
    children: HashMap<(Digest, String), Vec<Descriptor>>,
    diff_ids: HashMap<Digest, Vec<Digest>>,
    /// The number of references in `children`, `diff_ids` and `pushed`.
    count: usize,
    /// The digests referenced by each manifest that was pushed to the built-in registry. Full
    /// descriptors are not cached, to save memory.
    pushed: HashMap<(Digest, Option<String>), Vec<Digest>>,
}

/// Returns the digests of all blobs and layers reachable from tags, containers and the registry.
pub(super) fn mark(store: &Store, known: &mut Known) -> Result<HashSet<Digest>, StoreError> {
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

/// Returns the stored digests that are reachable from `todo`, which [`mark`] describes.
pub(super) fn walk(
    store: &Store,
    known: &mut Known,
    mut todo: Vec<(Descriptor, bool)>,
) -> Result<HashSet<Digest>, StoreError> {
    // The caller has read the roots already. A lease protects content that arrives after this
    // listing, and a collection adds all its candidates to `stored` before it marks the last time.
    known.stored.extend(everything(store)?.iter().filter_map(|(_, item)| item.digest()));
    let mut needed = HashSet::new();
    // A malicious image can list a victim image's manifest as a layer, which adds the manifest's
    // digest to `needed` without reading it. If `needed` meant "visited", the victim's manifest
    // would be skipped and its layers would be deleted.
    let mut visited = HashSet::new();
    let mut is_new = |target: &Descriptor, within| visited.insert((target.digest, target.media_type.clone(), within));
    todo.retain(|(target, within)| is_new(target, *within));
    while let Some((target, within)) = todo.pop() {
        needed.insert(target.digest);
        if is_document(&target) {
            let mut children = known.children(store, &target, within)?;
            children.retain(|child| known.stored.contains(&child.digest) && is_new(child, true));
            todo.extend(children.into_iter().map(|child| (child, true)));
        } else if media::is_image_config(&target.media_type) {
            let diff_ids = known.diff_ids(store, &target.digest)?;
            let layers = oci::config::chain_ids(&diff_ids).into_iter().chain(diff_ids);
            needed.extend(layers.filter(|digest| known.stored.contains(digest)));
        }
    }
    Ok(needed)
}

fn is_document(target: &Descriptor) -> bool {
    target.media_type.is_empty() || media::is_document(&target.media_type)
}

/// Returns a descriptor of bounded size. All blobs that name no others count as layers.
fn bare(child: &Descriptor) -> Descriptor {
    let names_others = is_document(child) || media::is_image_config(&child.media_type);
    Descriptor::new(if names_others { child.media_type.as_str() } else { media::OCI_LAYER }, child.digest, child.size)
}

/// Adds the blobs that the repositories of the built-in registry keep.
pub(super) fn add_pushed(store: &Store, known: &mut Known, needed: &mut HashSet<Digest>) -> Result<(), StoreError> {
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
    fn children(&mut self, store: &Store, target: &Descriptor, within: bool) -> Result<Vec<Descriptor>, StoreError> {
        let key = (target.digest, target.media_type.clone());
        if let Some(known) = self.children.get(&key) {
            return Ok(known.clone());
        }
        let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
        let children: Vec<Descriptor> = match store.manifest(&target.digest, declared) {
            Ok(manifest) => manifest.children().map(bare).collect(),
            // A missing manifest is not an error, because a pull usually fetches only one of the
            // platforms that an index lists.
            Err(StoreError::Missing { .. }) => return Ok(Vec::new()),
            Err(error) if within && error.is_no_manifest() => return Ok(Vec::new()),
            Err(error) => return Err(StoreError::Unknown { digest: target.digest, source: Box::new(error) }),
        };
        if self.admits(children.len()) {
            self.children.insert(key, children.clone());
        }
        Ok(children)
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
        // A digest takes a quarter of the memory of a descriptor.
        if self.admits(children.len().div_ceil(4)) {
            self.pushed.insert(key, children.clone());
        }
        Ok(children)
    }

    pub(super) fn diff_ids(&mut self, store: &Store, config: &Digest) -> Result<Vec<Digest>, StoreError> {
        if let Some(known) = self.diff_ids.get(config) {
            return Ok(known.clone());
        }
        let diff_ids = match store.read_blob(config, oci::config::CONFIG_BYTES_MAX) {
            // Treat a config that does not parse as having no layers. It can belong to a non-image
            // artifact that uses the image config media type.
            Ok(raw) => {
                serde_json::from_slice::<ConfigLayers>(&raw).map(|config| config.rootfs.diff_ids).unwrap_or_default()
            }
            // An index can name any blob as a config, and no image with such a config ever ran.
            Err(StoreError::Missing { .. } | StoreError::TooLarge { .. }) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let diff_ids = if diff_ids.len() > DIFF_IDS_MAX { Vec::new() } else { diff_ids };
        if self.admits(diff_ids.len()) {
            self.diff_ids.insert(*config, diff_ids.clone());
        }
        Ok(diff_ids)
    }

    fn admits(&mut self, references: usize) -> bool {
        let fits = self.count + references <= CACHED_MAX;
        self.count += if fits { references } else { 0 };
        fits
    }
}

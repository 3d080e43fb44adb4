//! Tags images in `index.json` and looks them up by reference, id prefix or digest.
//!
//! An image's name is the fully qualified reference in the `org.opencontainers.image.ref.name`
//! annotation. An image that loses its last name keeps an unnamed entry until it is pruned.

use crate::store::{Store, StoreError};
use oci::config::{CONFIG_BYTES_MAX, ImageConfig};
use oci::descriptor::ANNOTATION_REF_NAME;
use oci::manifest::{ImageIndex, Manifest, media};
use oci::{Descriptor, Digest, Platform, Reference};
use std::collections::{BTreeMap, HashSet};

/// The annotation in which containerd and docker store an image's full name in an archive.
pub const ANNOTATION_CONTAINERD_NAME: &str = "io.containerd.image.name";
/// Maximum nesting depth of indexes. Real images have one level.
const INDEX_DEPTH_MAX: usize = 4;

/// The annotation of an index entry that holds the image's digest in the registry of its name, if
/// compressing the layers for a push has changed it.
const ANNOTATION_PUSHED: &str = "dev.shoal.pushed-digest";
/// The annotation of an index entry that holds the time at which it got its name, in ms since 1970.
const ANNOTATION_TAGGED: &str = "dev.shoal.tagged-ms";

/// A stored image with its names, resolved to one platform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRecord {
    /// The image's id: the digest of its config, as docker prints it.
    pub id: Digest,
    /// The manifest or index that the names refer to.
    pub target: Descriptor,
    /// The manifest for the selected platform. For a single-platform image it is the same as
    /// `target`.
    pub manifest: Descriptor,
    pub config: Descriptor,
    /// The layers' blobs, base first.
    pub layers: Vec<Descriptor>,
    /// The image's `name:tag` references, sorted.
    pub names: Vec<Reference>,
    /// The image's `name@digest` references, sorted. Includes those derived from `names`.
    pub digests: Vec<Reference>,
}

impl ImageRecord {
    /// Returns the total size of the manifest, config and compressed layers in bytes.
    #[must_use]
    pub fn packed_size(&self) -> u64 {
        let layers: u64 = self.layers.iter().map(|layer| layer.size).sum();
        self.manifest.size.saturating_add(self.config.size).saturating_add(layers)
    }

    /// Returns the image's first name, or its short id if it has none.
    #[must_use]
    pub fn display_name(&self) -> String {
        match self.names.first().or_else(|| self.digests.first()) {
            Some(name) => name.familiar(),
            None => self.id.short(),
        }
    }
}

impl Store {
    /// Lists all images in index order, one record per top-level manifest or index. Skips artifacts
    /// and images whose manifest is missing.
    pub fn images(&self) -> Result<Vec<ImageRecord>, StoreError> {
        self.images_among(|_| true)
    }

    /// Like [`Store::images`], but reads only those whose top-level digest `is_wanted` accepts.
    pub(crate) fn images_among(&self, is_wanted: impl Fn(&Digest) -> bool) -> Result<Vec<ImageRecord>, StoreError> {
        let index = self.layout().index()?;
        let host = Platform::host();
        let mut records: Vec<ImageRecord> = Vec::new();
        let mut places: BTreeMap<Digest, usize> = BTreeMap::new();
        for entry in index.manifests.iter().filter(|entry| is_wanted(&entry.digest)) {
            let place = match places.get(&entry.digest) {
                Some(place) => *place,
                None => match self.record(entry, &host) {
                    Ok(record) => {
                        records.push(record);
                        places.insert(entry.digest, records.len() - 1);
                        records.len() - 1
                    }
                    Err(
                        StoreError::NotAnImage { .. }
                        | StoreError::Missing { .. }
                        | StoreError::NoPlatform { .. }
                        | StoreError::Manifest(_),
                    ) => continue,
                    Err(error) => return Err(error),
                },
            };
            add_name(&mut records[place], entry);
        }
        for record in &mut records {
            tidy_names(record);
        }
        Ok(records)
    }

    /// Looks up an image by name for the host's platform.
    pub fn image(&self, name: &Reference) -> Result<Option<ImageRecord>, StoreError> {
        self.image_for(name, &Platform::host())
    }

    /// Looks up an image by name for `platform`.
    pub fn image_for(&self, name: &Reference, platform: &Platform) -> Result<Option<ImageRecord>, StoreError> {
        let index = self.layout().index()?;
        let Some(entry) = lookup(&index, name) else { return Ok(None) };
        self.record_with_names(entry, &index, platform).map(Some)
    }

    /// Finds an image by name, id, id prefix or digest.
    pub fn find(&self, text: &str) -> Result<ImageRecord, StoreError> {
        self.find_for(text, &Platform::host())
    }

    /// Like [`Store::find`], for `platform`.
    pub fn find_for(&self, text: &str, platform: &Platform) -> Result<ImageRecord, StoreError> {
        let missing = || StoreError::NoSuchImage { name: text.to_owned() };
        let index = self.layout().index()?;
        let reference = text.parse::<Reference>();
        if let Ok(reference) = &reference
            && let Some(entry) = lookup(&index, reference).or_else(|| lookup_pushed(&index, reference))
        {
            return self.record_with_names(entry, &index, platform);
        }
        let hex = text.strip_prefix("sha256:").unwrap_or(text);
        let is_id = (3..=64).contains(&hex.len()) && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !is_id {
            return match reference {
                Ok(_) => Err(missing()),
                Err(error) => Err(error.into()),
            };
        }
        let mut found: Vec<ImageRecord> = self
            .images()?
            .into_iter()
            .filter(|record| {
                [record.id, record.target.digest, record.manifest.digest]
                    .iter()
                    .any(|digest| digest.hex().starts_with(hex))
            })
            .collect();
        let ids: std::collections::BTreeSet<Digest> = found.iter().map(|record| record.id).collect();
        match (ids.len(), found.pop()) {
            (1, Some(record)) => {
                // All matches have the same image id but different manifests. Return one record
                // that has the names of all of them.
                let mut record = record;
                for other in found {
                    record.names.extend(other.names);
                    record.digests.extend(other.digests);
                }
                tidy_names(&mut record);
                Ok(record)
            }
            (0, _) | (_, None) => Err(missing()),
            (count, _) => Err(StoreError::Ambiguous { prefix: text.to_owned(), count }),
        }
    }

    /// Reads an image's config.
    pub fn config(&self, record: &ImageRecord) -> Result<ImageConfig, StoreError> {
        let raw = self.read_blob(&record.config.digest, CONFIG_BYTES_MAX)?;
        ImageConfig::parse(&raw).map_err(StoreError::document("the image config", record.config.digest))
    }

    /// Returns the platform from the image's config, if it specifies one.
    pub fn platform(&self, record: &ImageRecord) -> Result<Option<Platform>, StoreError> {
        Ok(self.config(record)?.named_platform())
    }

    /// Tags `target` as `name`, moving the tag if it already exists.
    ///
    /// `target` and its blobs must be in the store. For a multi-platform index, only one platform
    /// has to be present. If `name` includes a digest, it must be the digest of `target`.
    pub fn tag(&self, name: &Reference, target: &Descriptor) -> Result<(), StoreError> {
        self.tag_at(name, target, name.digest().is_none().then(kernel::time::now_ms))
    }

    /// Like [`Store::tag`], but records no time, because the name only repeats an earlier choice.
    pub fn tag_copy(&self, name: &Reference, target: &Descriptor) -> Result<(), StoreError> {
        self.tag_at(name, target, None)
    }

    /// Returns the digest of `name`, and the time at which it was last tagged, in ms since 1970.
    /// The time is 0 if none was recorded.
    pub fn tagged(&self, name: &Reference) -> Result<Option<(Digest, u64)>, StoreError> {
        let time = |entry: &Descriptor| entry.annotations.get(ANNOTATION_TAGGED)?.parse::<u64>().ok();
        Ok(lookup(&self.layout().index()?, name).map(|entry| (entry.digest, time(entry).unwrap_or(0))))
    }

    /// Like [`Store::leased`], for a pull of `name`. If the disk is too full for a lease, the name
    /// protects the image that has it. Should the name go meanwhile, [`Store::tag`] fails.
    pub(crate) fn leased_for(&self, name: &Reference, platform: &Platform) -> Self {
        let store = self.leased();
        let Ok(Some(image)) = store.image_for(name, platform) else { return store };
        let parts = image.layers.iter().chain([&image.target, &image.manifest, &image.config]);
        let digests: Vec<Digest> =
            parts.map(|part| part.digest).chain(store.diff_ids(&image).unwrap_or_default()).collect();
        match digests.iter().try_for_each(|digest| store.hold(digest)) {
            Err(StoreError::NoSpace { .. }) => store.using(&digests),
            _ => store,
        }
    }

    fn tag_at(&self, name: &Reference, target: &Descriptor, now_ms: Option<u64>) -> Result<(), StoreError> {
        let time = now_ms.map(|ms| (ANNOTATION_TAGGED.to_owned(), ms.to_string()));
        pinned(name, &target.digest)?;
        // A full disk takes no lease, but an image that has the name already needs none.
        let held = match self.using(&[]).require(target, 0, &mut HashSet::new()) {
            Err(error) if !matches!(error, StoreError::NoSpace { .. }) => return Err(error),
            held => held,
        };
        let text = name.to_string();
        self.layout().update_index(|index| {
            let old = index.manifests.iter().position(|entry| entry.ref_name() == Some(text.as_str()));
            if let Some(old) = old {
                if index.manifests[old].digest == target.digest {
                    index.manifests[old].annotations.extend(time);
                    return Ok(());
                }
                if pushed_digest(&index.manifests[old]) == Some(target.digest) {
                    // The new target is the same image, as the registry has it.
                    index.manifests.remove(old);
                } else {
                    forget(index, old);
                }
            }
            held?;
            // The image is getting a name, so remove any unnamed `index.json` entry that only
            // served to keep it in the store.
            index.manifests.retain(|entry| entry.digest != target.digest || entry.ref_name().is_some());
            let mut entry = bare(target);
            entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), text.clone());
            entry.annotations.extend(time);
            index.manifests.push(entry);
            Ok(())
        })
    }

    /// Records that the image `target` has the digest `pushed` in the registry, if `name` is one of
    /// its names. Users deploy by the `name@digest` that `inspect` shows, so it must exist there.
    pub(crate) fn note_pushed(&self, name: &Reference, target: &Digest, pushed: &Digest) -> Result<(), StoreError> {
        let text = name.to_string();
        self.layout().update_index(|index| {
            let is_named = |entry: &&mut Descriptor| entry.digest == *target && entry.ref_name() == Some(text.as_str());
            if let Some(entry) = index.manifests.iter_mut().find(is_named) {
                entry.annotations.remove(ANNOTATION_PUSHED);
                entry
                    .annotations
                    .extend((pushed != target).then(|| (ANNOTATION_PUSHED.to_owned(), pushed.to_string())));
            }
            Ok(())
        })
    }

    /// Keeps `target` in the store without a name.
    pub fn keep(&self, target: &Descriptor) -> Result<(), StoreError> {
        self.require(target, 0, &mut HashSet::new())?;
        self.layout().update_index(|index| {
            if !index.manifests.iter().any(|entry| entry.digest == target.digest) {
                index.manifests.push(bare(target));
            }
            Ok(())
        })
    }

    /// Removes a name but keeps the image. Returns `true` if the name existed.
    pub fn untag(&self, name: &Reference) -> Result<bool, StoreError> {
        self.layout().update_index(|index| {
            let mut existed = false;
            while let Some(place) = index.manifests.iter().position(|entry| has_name(entry, name)) {
                forget(index, place);
                existed = true;
            }
            Ok(existed)
        })
    }

    /// Removes `target` from the index and returns the names it had. Garbage collection removes its
    /// unshared blobs later.
    pub fn forget(&self, target: &Digest) -> Result<Vec<String>, StoreError> {
        self.layout().update_index(|index| {
            let mut names = Vec::new();
            index.manifests.retain(|entry| {
                if entry.digest == *target {
                    names.extend(entry.ref_name().map(str::to_owned));
                }
                entry.digest != *target
            });
            Ok(names)
        })
    }

    /// Removes the names listed in `image` from the store, and with them the image itself. If
    /// another process has given the image a new name in the meantime, the image is kept under that
    /// name.
    pub fn forget_seen(&self, image: &ImageRecord) -> Result<(), StoreError> {
        let is_seen = |entry: &Descriptor| image.names.iter().chain(&image.digests).any(|name| has_name(entry, name));
        self.layout().update_index(|index| {
            index
                .manifests
                .retain(|entry| entry.digest != image.target.digest || (entry.ref_name().is_some() && !is_seen(entry)));
            Ok(())
        })
    }

    /// Builds the record of `target` for `platform`, with empty name lists.
    pub fn record(&self, target: &Descriptor, platform: &Platform) -> Result<ImageRecord, StoreError> {
        let (manifest, descriptor) = self.choose(target, platform, 0)?;
        let image = manifest.image().expect("choose ends at a manifest");
        if !image.is_image() {
            return Err(StoreError::NotAnImage {
                name: target.digest.to_string(),
                media_type: image.config.media_type.clone(),
            });
        }
        Ok(ImageRecord {
            id: image.config.digest,
            target: bare(target),
            manifest: descriptor,
            config: image.config.clone(),
            layers: image.layers.clone(),
            names: Vec::new(),
            digests: Vec::new(),
        })
    }

    fn record_with_names(
        &self,
        entry: &Descriptor,
        index: &ImageIndex,
        platform: &Platform,
    ) -> Result<ImageRecord, StoreError> {
        let mut record = self.record(entry, platform)?;
        for other in index.manifests.iter().filter(|other| other.digest == entry.digest) {
            add_name(&mut record, other);
        }
        tidy_names(&mut record);
        Ok(record)
    }

    /// Resolves `target` to an image manifest. For a multi-platform index, picks the best match for
    /// `platform` among the manifests that are in the store.
    fn choose(
        &self,
        target: &Descriptor,
        platform: &Platform,
        depth: usize,
    ) -> Result<(Manifest, Descriptor), StoreError> {
        let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
        let manifest = self.manifest(&target.digest, declared)?;
        let Some(index) = manifest.index() else {
            let descriptor = Descriptor { platform: target.platform.clone(), ..manifest.descriptor() };
            return Ok((manifest, descriptor));
        };
        let nothing = || StoreError::NoPlatform { name: target.digest.to_string(), platform: platform.to_string() };
        if depth >= INDEX_DEPTH_MAX {
            return Err(nothing());
        }
        let here: Vec<Descriptor> = index
            .manifests
            .iter()
            .filter(|child| media::is_document(&child.media_type))
            .filter(|child| self.has(&child.digest).unwrap_or(false))
            .cloned()
            .collect();
        let here = ImageIndex::new(here);
        // If the image was pulled with `--platform`, the store may have it only for a foreign
        // platform. A request for the host's platform usually means that the user named no platform
        // at all, so in that case fall back to any platform that is stored.
        let unasked = || here.manifests.iter().find(|child| !is_attestation(child));
        let fits = crate::platform::select(&here, platform)
            .or_else(|| if *platform == Platform::host() { unasked() } else { None });
        self.choose(fits.ok_or_else(nothing)?, platform, depth + 1)
    }

    /// Checks that `target` and its blobs are stored, and protects them from garbage collection.
    /// Visits each manifest once, even if a malicious index lists it many times.
    fn require(&self, target: &Descriptor, depth: usize, seen: &mut HashSet<Digest>) -> Result<(), StoreError> {
        if !seen.insert(target.digest) {
            return Ok(());
        }
        self.hold(&target.digest)?;
        let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
        let manifest = self.manifest(&target.digest, declared)?;
        if manifest.index().is_none() {
            for child in manifest.children() {
                self.hold(&child.digest)?;
                if !self.has(&child.digest)? && !media::is_foreign_layer(&child.media_type) {
                    return Err(StoreError::Missing { digest: child.digest, path: self.path().to_owned() });
                }
            }
            return Ok(());
        }
        if depth >= INDEX_DEPTH_MAX {
            let reason = format!("its indexes are nested deeper than {INDEX_DEPTH_MAX}");
            return Err(StoreError::Invalid { name: target.digest.to_string(), reason });
        }
        let mut missing = None;
        let mut any = manifest.children().next().is_none();
        for child in manifest.children() {
            self.hold(&child.digest)?;
            if self.has(&child.digest)? {
                // Recurse only into children that are manifests. A child that has a manifest media
                // type but does not parse as one is treated as a plain blob.
                if media::is_document(&child.media_type) {
                    match self.require(child, depth + 1, seen) {
                        Err(error) if error.is_no_manifest() => {}
                        other => other?,
                    }
                }
                any = true;
            } else {
                missing = Some(child.digest);
            }
        }
        match missing {
            Some(digest) if !any => Err(StoreError::Missing { digest, path: self.path().to_owned() }),
            _ => Ok(()),
        }
    }
}

/// Returns true if `entry` has this name. Beside a digest, a tag means nothing.
fn has_name(entry: &Descriptor, name: &Reference) -> bool {
    let without_tag = |name: &Reference| name.digest().map(|digest| name.pinned(*digest));
    entry.ref_name().is_some_and(|text| match without_tag(name) {
        Some(pinned) => text.parse::<Reference>().is_ok_and(|own| without_tag(&own) == Some(pinned)),
        None => text == name.to_string(),
    })
}

/// Adds the name of an index entry to `record`. Ignores names that are not valid references.
fn add_name(record: &mut ImageRecord, entry: &Descriptor) {
    let Some(Ok(name)) = entry.ref_name().map(str::parse::<Reference>) else { return };
    if name.digest().is_some() {
        record.digests.push(name.pinned(record.target.digest));
    } else {
        record.digests.push(name.pinned(pushed_digest(entry).unwrap_or(record.target.digest)));
        record.names.push(name);
    }
}

/// Finds the image that a push has compressed to the `name@digest` given.
fn lookup_pushed<'a>(index: &'a ImageIndex, name: &Reference) -> Option<&'a Descriptor> {
    let digest = *name.digest()?;
    let mut pushed = index.manifests.iter().filter(|entry| pushed_digest(entry) == Some(digest));
    pushed.find(|entry| {
        entry.ref_name().and_then(|text| text.parse::<Reference>().ok()).is_some_and(|tag| tag.name() == name.name())
    })
}

fn pushed_digest(entry: &Descriptor) -> Option<Digest> {
    entry.annotations.get(ANNOTATION_PUSHED)?.parse().ok()
}

fn tidy_names(record: &mut ImageRecord) {
    record.names.sort();
    record.names.dedup();
    record.digests.sort();
    record.digests.dedup();
}

/// Finds the index entry for `name`.
fn lookup<'a>(index: &'a ImageIndex, name: &Reference) -> Option<&'a Descriptor> {
    let text = name.to_string();
    // For a `name@digest` reference, also check that the entry really points to that digest.
    // Another tool may have written a mismatched entry to `index.json`.
    let fits = |entry: &&Descriptor| {
        entry.ref_name() == Some(text.as_str()) && name.digest().is_none_or(|digest| entry.digest == *digest)
    };
    if let Some(entry) = index.manifests.iter().find(fits) {
        return Some(entry);
    }
    // No entry has exactly this name. For a `name@digest` reference, also accept an image with that
    // digest that is tagged in the same repository.
    let digest = name.digest()?;
    let repository = name.name();
    index.manifests.iter().find(|entry| {
        entry.digest == *digest
            && entry
                .ref_name()
                .and_then(|text| text.parse::<Reference>().ok())
                .is_some_and(|other| other.name() == repository)
    })
}

/// Fails if `name` includes a digest other than `target`.
pub(crate) fn pinned(name: &Reference, target: &Digest) -> Result<(), StoreError> {
    match name.digest() {
        Some(digest) if digest != target => {
            Err(StoreError::Pinned { name: name.to_string(), digest: target.to_string() })
        }
        _ => Ok(()),
    }
}

/// Removes the entry at position `place` from `index.json`. If no other entry refers to the same
/// image, adds an unnamed entry so that the image stays in the store.
fn forget(index: &mut ImageIndex, place: usize) {
    let entry = index.manifests.remove(place);
    if !index.manifests.iter().any(|other| other.digest == entry.digest) {
        index.manifests.push(bare(&entry));
    }
}

/// Returns a copy of the descriptor without annotations.
fn bare(target: &Descriptor) -> Descriptor {
    let mut bare = Descriptor::new(target.media_type.clone(), target.digest, target.size);
    bare.platform.clone_from(&target.platform);
    bare.artifact_type.clone_from(&target.artifact_type);
    bare
}

fn is_attestation(child: &Descriptor) -> bool {
    child.platform.as_ref().is_some_and(|platform| platform.os == "unknown")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::{image, scratch};

    #[test]
    fn repeated_index_entries_are_visited_once() {
        let (_dir, store) = scratch();
        let mut target = image(&store, b"x");
        // Nest three indexes that each list the same child 3,000 times. A traversal that does not
        // skip repeated entries would visit 3,000³ manifests.
        for _ in 0..3 {
            let index = ImageIndex::new(vec![target.clone(); 3_000]);
            target = store.put(media::OCI_INDEX, &serde_json::to_vec(&index).unwrap()).unwrap();
        }
        let begun = std::time::Instant::now();
        store.tag(&"many:1".parse().unwrap(), &target).unwrap();
        assert!(store.image(&"many:1".parse().unwrap()).unwrap().is_some());
        assert!(begun.elapsed() < std::time::Duration::from_secs(60));
        crate::gc::run(&store, crate::gc::Options::default()).unwrap();
        assert_eq!(store.check().unwrap().problems, [""; 0]);
    }

    #[test]
    fn a_concurrently_added_name_is_kept() {
        let (_dir, store) = scratch();
        let target = image(&store, b"x");
        let one: Reference = "one:1".parse().unwrap();
        let two: Reference = "two:1".parse().unwrap();
        store.tag(&one, &target).unwrap();
        let seen = store.image(&one).unwrap().unwrap();
        store.tag(&two, &target).unwrap();
        store.forget_seen(&seen).unwrap();
        assert!(store.image(&one).unwrap().is_none());
        assert!(store.image(&two).unwrap().is_some());
        let seen = store.image(&two).unwrap().unwrap();
        store.forget_seen(&seen).unwrap();
        assert_eq!(store.images().unwrap(), []);
    }

    #[test]
    fn an_image_that_was_pulled_with_a_tag_and_a_digest_can_be_removed() {
        let (_dir, store) = scratch();
        let target = image(&store, b"x");
        let name: Reference = format!("one:1@{}", target.digest).parse().unwrap();
        store.tag(&name, &target).unwrap();
        store.forget_seen(&store.images().unwrap()[0]).unwrap();
        assert_eq!(store.images().unwrap(), []);
        store.tag(&name, &target).unwrap();
        assert!(store.untag(&store.images().unwrap()[0].digests[0]).unwrap());
    }

    #[test]
    fn a_pinned_name_must_match_the_image_digest() {
        let (_dir, store) = scratch();
        let honest = image(&store, b"honest");
        let other = image(&store, b"other");
        let name: Reference = format!("alpine@{}", honest.digest).parse().unwrap();
        assert!(matches!(store.tag(&name, &other), Err(StoreError::Pinned { .. })));
        assert!(store.image(&name).unwrap().is_none());
        store.tag(&name, &honest).unwrap();
        assert_eq!(store.image(&name).unwrap().unwrap().target.digest, honest.digest);
        // Simulate another tool writing an inconsistent entry to `index.json`.
        let lie: Reference = format!("lie@{}", honest.digest).parse().unwrap();
        store
            .layout()
            .update_index(|index| {
                let mut entry = bare(&other);
                entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), lie.to_string());
                index.manifests.push(entry);
                Ok::<_, StoreError>(())
            })
            .unwrap();
        assert!(store.image(&lie).unwrap().is_none());
        assert!(store.find(&lie.to_string()).is_err());
        let problems = store.check().unwrap().problems;
        assert!(problems.len() == 1 && problems[0].contains(&lie.to_string()), "{problems:?}");
    }

    #[test]
    fn an_archive_cannot_give_a_pinned_name_to_another_image() {
        let (_dir, store) = scratch();
        let target = image(&store, b"evil");
        let name: Reference = format!("alpine@{}", Digest::sha256(b"promised")).parse().unwrap();
        let record = store.record(&target, &Platform::host()).unwrap();
        for format in [crate::archive::Format::Docker, crate::archive::Format::Oci] {
            let archive = crate::archive::save(&store, &[(record.clone(), vec![name.clone()])], format, Vec::new());
            let (_dir, other) = scratch();
            let refused = crate::archive::load(&other, &*archive.unwrap(), None);
            assert!(matches!(refused, Err(StoreError::Pinned { .. })), "{refused:?}");
            assert!(other.images().unwrap().is_empty());
        }
    }
}

//! Loads image archives into the store.
//!
//! Archive entries may come in any order, so every file is first stored as a blob and the manifests
//! are read afterwards. An image is tagged only after its blobs are verified. The next garbage
//! collection removes blobs that belong to no image.

use crate::archive::update::{self, Document};
use crate::archive::{DOCKER_MANIFEST, DOCUMENT_BYTES_MAX, DockerImage, invalid_tar, refused};
use crate::layer::compression::{self, Compression};
use crate::layer::tar::{Kind, Reader};
use crate::policy::{Local, Policy};
use crate::store::names::ANNOTATION_CONTAINERD_NAME;
use crate::store::{Layout, Store, StoreError};
use oci::config::{CONFIG_BYTES_MAX, ImageConfig};
use oci::manifest::{ImageIndex, ImageManifest, MANIFEST_BYTES_MAX, media};
use oci::{Descriptor, Digest, Reference};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::path::Path;

/// Maximum number of files in an archive, enough for about 30,000 layers.
const FILES_MAX: usize = 100_000;
/// Maximum length of a chain of links inside an archive.
const LINKS_MAX: usize = 8;

/// An image loaded from an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// The image's manifest or index.
    pub target: Descriptor,
    /// The image id (the digest of its config). `None` if the entry is not a container image or has
    /// no manifest for this host's platform.
    pub id: Option<Digest>,
    /// The names the image was tagged with, if any.
    pub names: Vec<Reference>,
    /// The raw names from the archive's index. They may not be valid image references.
    pub labels: BTreeSet<String>,
}

/// The files of an archive, by path.
#[derive(Default)]
struct Files {
    blobs: BTreeMap<String, (Digest, u64)>,
    links: BTreeMap<String, String>,
}

/// Loads a possibly compressed docker archive, OCI archive or update from a stream.
///
/// If the archive holds exactly one image and that image is unnamed, it is tagged as `name`.
pub fn load(store: &Store, stream: impl Read + Send, name: Option<&Reference>) -> Result<Vec<Loaded>, StoreError> {
    load_with_policy(store, stream, name, None, Path::new("-"))
}

/// Like [`load`], but checks the trust policy first and tags nothing if the policy rejects the
/// archive. `path` is the archive's location, and is used only to select the policy rule.
pub fn load_with_policy(
    store: &Store,
    stream: impl Read + Send,
    name: Option<&Reference>,
    policy: Option<&Policy>,
    path: &Path,
) -> Result<Vec<Loaded>, StoreError> {
    let judge = |local: Local<'_>| match policy {
        Some(policy) => policy.check_local(local).map_err(|error| refused(error.to_string())),
        None => Ok(()),
    };
    let (stream, _) = compression::plain(stream).map_err(|error| refused(error.to_string()))?;
    let mut reader = Reader::new(stream);
    let mut files = Files::default();
    let mut count = 0;
    let mut update: Option<Document> = None;
    while let Some(entry) = reader.next_entry().map_err(invalid_tar)? {
        let path = String::from_utf8_lossy(&entry.path).into_owned();
        count += usize::from(entry.kind != Kind::Directory);
        if count > FILES_MAX {
            return Err(refused(format!("it holds more than {FILES_MAX} files")));
        }
        // The last entry of a name counts, as `tar --append` expects.
        files.blobs.remove(&path);
        files.links.remove(&path);
        match entry.kind {
            Kind::File if entry.sparse.is_some() => return Err(refused(format!("{path} is a sparse file"))),
            Kind::File => {
                let blob = take_file(store, &mut reader, &path, entry.size)?;
                match &update {
                    None if count == 1 && path == update::DOCUMENT => update = Some(Document::accept(store, &blob.0)?),
                    Some(update) if path.starts_with(update::DELTAS) => update.apply(store, &blob.0, &path)?,
                    _ => _ = files.blobs.insert(path, blob),
                }
            }
            Kind::HardLink => {
                files.links.insert(path, String::from_utf8_lossy(&entry.link).into_owned());
            }
            Kind::Symlink => {
                let target = join(&path, &String::from_utf8_lossy(&entry.link));
                files.links.insert(path, target);
            }
            Kind::Directory | Kind::Char | Kind::Block | Kind::Fifo => {}
        }
    }
    let loaded = if files.blobs.contains_key("index.json") && files.blobs.contains_key("oci-layout") {
        judge(Local::OciArchive(path, None))?;
        let has_docker_images = files.docker_images(store).is_ok_and(|images| !images.is_empty());
        match files.load_oci(store) {
            Ok(mut loaded) if !(loaded.is_empty() && has_docker_images) => {
                loaded.extend(files.load_unindexed(store, &loaded)?);
                loaded
            }
            Err(error)
                if !(has_docker_images
                    && matches!(error, StoreError::Missing { .. } | StoreError::Document { .. })) =>
            {
                return Err(error);
            }
            // dockerd reads only `manifest.json`, so its clients may leave the OCI part incomplete.
            _ => {
                judge(Local::DockerArchive)?;
                files.load_docker(store)?
            }
        }
    } else if files.find(DOCKER_MANIFEST).is_some() {
        judge(Local::DockerArchive)?;
        files.load_docker(store)?
    } else {
        return Err(refused("it has neither oci-layout with index.json nor docker's manifest.json"));
    };
    tag_single_image(store, loaded, name)
}

/// Loads all images of an OCI layout directory, or only the index entry named `reference`.
///
/// If exactly one image is loaded and it is unnamed, it is tagged as `name`.
pub fn load_layout(
    store: &Store,
    path: &Path,
    reference: Option<&str>,
    name: Option<&Reference>,
) -> Result<Vec<Loaded>, StoreError> {
    if update::is_update(path) {
        return Err(refused(update::ONLY_LOAD));
    }
    let layout = Layout::open(path)?;
    let mut index = layout.index()?;
    if let Some(reference) = reference {
        index.manifests.retain(|entry| entry.ref_name() == Some(reference));
        if index.manifests.is_empty() {
            return Err(StoreError::NoSuchImage { name: format!("{reference} in {}", path.display()) });
        }
    }
    let mut seen = BTreeSet::new();
    for entry in &index.manifests {
        copy_tree(store, &layout, entry, 0, &mut seen)?;
    }
    let loaded = name_all(store, &index)?;
    tag_single_image(store, loaded, name)
}

/// Copies the blobs of `target` from a layout without listing the image in the store. Only the
/// lease of `store` protects them.
pub fn load_unlisted(store: &Store, layout: &Layout, target: &Descriptor) -> Result<(), StoreError> {
    copy_tree(store, layout, target, 0, &mut BTreeSet::new())
}

/// Stores one archive file as a blob. A file under `blobs/` must match the digest in its path,
/// unless it is an empty placeholder.
fn take_file<R: Read>(
    store: &Store,
    reader: &mut Reader<R>,
    path: &str,
    size: u64,
) -> Result<(Digest, u64), StoreError> {
    let named = path.strip_prefix("blobs/").filter(|_| size > 0);
    let expected = named.and_then(|rest| rest.replacen('/', ":", 1).parse::<Digest>().ok());
    if let Some(digest) = expected
        && store.has(&digest)?
    {
        store.hold(&digest)?;
        if store.blob_size(&digest)? == Some(size) {
            return Ok((digest, size));
        }
    }
    let mut ingest = store.ingest(expected, Some(size))?;
    let mut buffer = vec![0; 256 * 1024];
    loop {
        match reader.read_data(&mut buffer).map_err(invalid_tar)? {
            0 => return ingest.commit(),
            read => ingest.write_all(&buffer[..read]).map_err(StoreError::io("write a blob below", store.path()))?,
        }
    }
}

impl Files {
    /// Returns the digest and size of the blob at `path`, following links.
    fn find(&self, path: &str) -> Option<(Digest, u64)> {
        let mut path = join("", path);
        for _ in 0..LINKS_MAX {
            if let Some(blob) = self.blobs.get(&path) {
                return Some(*blob);
            }
            let mut ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
            let (target, end) = ends.find_map(|end| Some((self.links.get(&path[..end])?, end)))?;
            path = join("", &format!("{target}{}", &path[end..]));
        }
        None
    }

    fn load_oci(&self, store: &Store) -> Result<Vec<Loaded>, StoreError> {
        let (digest, _) = self.blobs["index.json"];
        let raw = store.read_blob(&digest, DOCUMENT_BYTES_MAX)?;
        let index: ImageIndex =
            serde_json::from_slice(&raw).map_err(StoreError::document("the archive's index.json", digest))?;
        name_all(store, &index)
    }

    /// Loads the unnamed images of `manifest.json` that are not among the `indexed` images of
    /// `index.json`. Since version 25, Docker writes both files, but its `index.json` may list only
    /// one of several images that were saved by id.
    fn load_unindexed(&self, store: &Store, indexed: &[Loaded]) -> Result<Vec<Loaded>, StoreError> {
        let is_indexed = |id: Digest| indexed.iter().any(|image| image.id == Some(id));
        // An OCI archive is valid even if it has a `manifest.json` in some other format.
        let mut images = self.docker_images(store).unwrap_or_default();
        images.retain(|image| image.repo_tags.as_ref().is_none_or(Vec::is_empty));
        images.retain(|image| self.find(&image.config).is_some_and(|(id, _)| !is_indexed(id)));
        images.iter().map(|image| self.load_docker_image(store, image)).collect()
    }

    fn load_docker(&self, store: &Store) -> Result<Vec<Loaded>, StoreError> {
        self.docker_images(store)?.iter().map(|image| self.load_docker_image(store, image)).collect()
    }

    /// Returns the entries of `manifest.json`, or none if the archive lacks that file.
    fn docker_images(&self, store: &Store) -> Result<Vec<DockerImage>, StoreError> {
        let Some((digest, _)) = self.find(DOCKER_MANIFEST) else { return Ok(Vec::new()) };
        let raw = store.read_blob(&digest, DOCUMENT_BYTES_MAX)?;
        serde_json::from_slice(&raw).map_err(StoreError::document("the archive's manifest.json", digest))
    }

    /// Loads one image of a docker archive. Docker archives contain no registry-style image
    /// manifest, so this function generates one. The config is not modified, so the image id stays
    /// the same.
    fn load_docker_image(&self, store: &Store, image: &DockerImage) -> Result<Loaded, StoreError> {
        let missing = |path: &str| refused(format!("manifest.json names {path}, which is not in the archive"));
        let (config_digest, config_size) = self.find(&image.config).ok_or_else(|| missing(&image.config))?;
        let raw = store.read_blob(&config_digest, CONFIG_BYTES_MAX)?;
        let config = ImageConfig::parse(&raw).map_err(StoreError::document("the image config", config_digest))?;
        let paths = image.layers.as_deref().unwrap_or_default();
        if paths.len() != config.rootfs.diff_ids.len() {
            return Err(StoreError::Invalid {
                name: image.config.clone(),
                reason: format!("{} layers but {} diff_ids", paths.len(), config.rootfs.diff_ids.len()),
            });
        }
        let mut layers = Vec::with_capacity(paths.len());
        for (path, diff_id) in paths.iter().zip(&config.rootfs.diff_ids) {
            let sent = self.find(path);
            let (mut digest, mut size) = match sent {
                Some((digest, size)) if digest == *diff_id || sniff(store, &digest)? != Compression::None => {
                    (digest, size)
                }
                // Clients leave out the layers that the engine has, or send placeholders for them.
                _ => super::import::stored_layer(store, diff_id)?.ok_or_else(|| match sent {
                    Some((digest, 1..)) => {
                        StoreError::Mismatch { expected: diff_id.to_string(), actual: digest.to_string() }
                    }
                    _ => refused(format!("layer {diff_id} is neither in {path:?} nor in the store: pull its image")),
                })?,
            };
            let mut compression = sniff(store, &digest)?;
            if matches!(compression, Compression::Bzip2 | Compression::Xz) {
                (digest, size) = super::import::store_layer(store, store.open_blob(&digest)?)?;
                compression = Compression::Gzip;
            }
            let media_type = match compression {
                Compression::None => media::DOCKER_LAYER,
                Compression::Gzip | Compression::Bzip2 | Compression::Xz => media::DOCKER_LAYER_GZIP,
                Compression::Zstd => media::DOCKER_LAYER_ZSTD,
            };
            layers.push(Descriptor::new(media_type, digest, size));
        }
        let config = Descriptor::new(media::DOCKER_CONFIG, config_digest, config_size);
        let manifest = ImageManifest::new(config, layers);
        let raw = serde_json::to_vec(&manifest).expect("a manifest has only string keys");
        let target = store.put(media::DOCKER_MANIFEST, &raw)?;
        let names = image.repo_tags.iter().flatten().map(|name| name.parse()).collect::<Result<Vec<Reference>, _>>()?;
        finish(store, target, names)
    }
}

/// Tags each image listed in an OCI index with the name in its annotations. Entries with the same
/// digest are returned as one image with several names.
fn name_all(store: &Store, index: &ImageIndex) -> Result<Vec<Loaded>, StoreError> {
    let mut targets: Vec<(Descriptor, BTreeSet<Reference>, BTreeSet<String>)> = Vec::new();
    for entry in &index.manifests {
        let mut target = Descriptor::new(entry.media_type.clone(), entry.digest, entry.size);
        target.platform.clone_from(&entry.platform);
        let names = entry_name(entry);
        let label = entry.ref_name().map(str::to_owned);
        match targets.iter_mut().find(|(other, ..)| other.digest == target.digest) {
            Some((_, all, labels)) => {
                all.extend(names);
                labels.extend(label);
            }
            None => targets.push((target, names.into_iter().collect(), label.into_iter().collect())),
        }
    }
    let finish = |(target, names, labels): (Descriptor, BTreeSet<Reference>, BTreeSet<String>)| {
        Ok(Loaded { labels, ..finish(store, target, names.into_iter().collect())? })
    };
    targets.into_iter().map(finish).collect()
}

/// Returns an entry's image name from containerd's annotation or the OCI `ref.name` annotation. A
/// bare tag without a repository is ignored.
fn entry_name(entry: &Descriptor) -> Option<Reference> {
    if let Some(name) = entry.annotations.get(ANNOTATION_CONTAINERD_NAME)
        && let Ok(name) = name.parse()
    {
        return Some(name);
    }
    entry.ref_name().filter(|text| text.contains(['/', ':', '@'])).and_then(|text| text.parse().ok())
}

fn finish(store: &Store, target: Descriptor, names: Vec<Reference>) -> Result<Loaded, StoreError> {
    // The descriptor from the archive's `index.json` may lack fields such as the media type, so
    // build a complete one from the manifest itself.
    let manifest =
        store.manifest(&target.digest, Some(&target.media_type).filter(|t| !t.is_empty()).map(|t| t.as_str()))?;
    let target = Descriptor { platform: target.platform, ..manifest.descriptor() };
    for name in &names {
        crate::store::names::pinned(name, &target.digest)?;
    }
    let record = store.record(&target, &oci::Platform::host()).ok();
    if let Some(record) = &record {
        super::links::check(store, record)?;
    }
    if names.is_empty() {
        store.keep(&target)?;
    }
    for name in &names {
        store.tag(name, &target)?;
    }
    let id = record.map(|record| record.id);
    Ok(Loaded { target, id, names, labels: BTreeSet::new() })
}

fn tag_single_image(
    store: &Store,
    mut loaded: Vec<Loaded>,
    name: Option<&Reference>,
) -> Result<Vec<Loaded>, StoreError> {
    if let (Some(name), [only]) = (name, loaded.as_mut_slice())
        && only.names.is_empty()
    {
        store.tag(name, &only.target)?;
        only.names.push(name.clone());
    }
    Ok(loaded)
}

/// Copies a manifest and its blobs from a layout to the store. Skips missing children of an index.
fn copy_tree(
    store: &Store,
    layout: &Layout,
    target: &Descriptor,
    depth: usize,
    seen: &mut BTreeSet<Digest>,
) -> Result<(), StoreError> {
    // Visit each manifest once, even if a malicious index lists it many times.
    if !seen.insert(target.digest) {
        return Ok(());
    }
    if depth > 4 {
        return Err(refused("its indexes are nested too deeply"));
    }
    let raw = layout.read_blob(&target.digest, MANIFEST_BYTES_MAX)?;
    let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
    let manifest = oci::manifest::Manifest::parse_with(raw, declared, target.digest.algorithm())?;
    for child in manifest.children() {
        store.hold(&child.digest)?;
        match (layout.find_blob(&child.digest)?, manifest.index().is_some()) {
            (None, true) => {}
            (None, false) if media::is_foreign_layer(&child.media_type) => {}
            (None, false) => {
                return Err(StoreError::Missing { digest: child.digest, path: layout.path().to_owned() });
            }
            (Some(_), true) if media::is_document(&child.media_type) => {
                copy_tree(store, layout, child, depth + 1, seen)?;
            }
            (Some((mut file, size)), _) => {
                if size != child.size {
                    return Err(StoreError::Size {
                        name: child.digest.to_string(),
                        expected: child.size,
                        actual: size,
                        at_least: false,
                    });
                }
                if !store.has(&child.digest)? {
                    let mut ingest = store.ingest(Some(child.digest), Some(child.size))?;
                    std::io::copy(&mut file, &mut ingest)
                        .map_err(StoreError::io("copy the blob", layout.blob_path(&child.digest)))?;
                    ingest.commit()?;
                }
            }
        }
    }
    store.put_as(manifest.media_type(), manifest.raw(), target.digest.algorithm())?;
    Ok(())
}

fn sniff(store: &Store, digest: &Digest) -> Result<Compression, StoreError> {
    let mut start = Vec::new();
    store
        .stream_blob(digest)?
        .0
        .take(6)
        .read_to_end(&mut start)
        .map_err(StoreError::io("read", store.layout().blob_path(digest)))?;
    Ok(Compression::sniff(&start))
}

/// Resolves the target `link` of the symlink at `path`. The result never leaves the archive root.
fn join(path: &str, link: &str) -> String {
    text::path::absolute(&format!("{path}/.."), link).split_off(1)
}

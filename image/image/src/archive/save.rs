//! Saves images as a docker archive, an OCI archive or an OCI layout directory.
//!
//! Blobs are copied byte for byte, so digests are preserved. As in current docker versions, a
//! docker archive is an OCI layout plus `manifest.json`, which both old and new tools can read.

use crate::archive::{DOCKER_MANIFEST, DockerImage};
use crate::layer::write::Writer;
use crate::store::layout::{LAYOUT_MARKER, blob_name};
use crate::store::names::ANNOTATION_CONTAINERD_NAME;
use crate::store::{ImageRecord, Layout, Store, StoreError};
use kernel::file::Draft;
use oci::descriptor::ANNOTATION_REF_NAME;
use oci::manifest::{ImageIndex, media};
use oci::{Descriptor, Digest, Reference};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

/// The format of an image archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The format of `docker load`. It is also a valid OCI archive.
    Docker,
    /// An OCI layout in a tar.
    Oci,
    /// An OCI layout in a tar whose entries are named by their tag alone, as BuildKit writes it.
    OciByTag,
}

/// Writes images to one archive. Each image comes with the list of names to save it under. If that
/// list is empty, all names that the image has in the store are used.
pub fn save<W: Write>(
    store: &Store,
    images: &[(ImageRecord, Vec<Reference>)],
    format: Format,
    out: W,
) -> Result<W, StoreError> {
    let (mut index, blobs) = collect(store, images)?;
    for entry in index.manifests.iter_mut().filter(|_| format == Format::OciByTag) {
        let name = entry.ref_name().and_then(|name| name.parse::<Reference>().ok());
        let tag = name.as_ref().and_then(Reference::tag);
        entry.annotations.extend(tag.map(|tag| (ANNOTATION_REF_NAME.to_owned(), tag.to_owned())));
    }
    let docker = (format == Format::Docker)
        .then(|| images.iter().map(|(image, names)| docker_image(image, names)).collect::<Vec<_>>());
    write_archive(store, &index, docker.as_deref(), &blobs, Writer::new(out))
}

/// Writes one image to an OCI archive under the name `label`, as in `oci-archive:FILE:LABEL`.
pub fn save_labelled<W: Write>(
    store: &Store,
    image: &ImageRecord,
    label: Option<&str>,
    out: W,
) -> Result<W, StoreError> {
    let mut blobs = Vec::new();
    require_layers(store, image)?;
    walk(store, &image.target, &mut blobs)?;
    let mut entry = image.target.clone();
    if let Some(label) = label {
        entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), label.to_owned());
    }
    write_archive(store, &ImageIndex::new(vec![entry]), None, &blobs, Writer::new(out))
}

/// Appends an OCI layout to `tar`, and ends it.
pub(super) fn write_archive<W: Write>(
    store: &Store,
    index: &ImageIndex,
    docker: Option<&[DockerImage]>,
    blobs: &[Digest],
    mut tar: Writer<W>,
) -> Result<W, StoreError> {
    let failed = |error: io::Error| StoreError::io("write the archive of", store.path())(error);
    let document = |tar: &mut Writer<W>, name: &str, raw: &[u8]| {
        tar.plain_file(name, raw.len() as u64, &mut &*raw).map_err(failed)
    };
    document(&mut tar, "oci-layout", LAYOUT_MARKER.as_bytes())?;
    document(&mut tar, "index.json", &to_json(index))?;
    if let Some(list) = docker {
        document(&mut tar, DOCKER_MANIFEST, &to_json(&list))?;
    }
    tar.plain_directory("blobs").map_err(failed)?;
    let folders: BTreeSet<&str> = blobs.iter().map(|digest| digest.algorithm().name()).collect();
    for folder in folders {
        tar.plain_directory(&format!("blobs/{folder}")).map_err(failed)?;
    }
    for digest in blobs {
        let (mut file, size) = store.stream_blob(digest)?;
        tar.plain_file(&blob_name(digest), size, &mut file).map_err(failed)?;
    }
    tar.finish().map_err(failed)
}

/// Adds images to the OCI layout directory at `path`, creating it if needed.
///
/// Index entries are named `name_as` if given, and otherwise by their full image names. They
/// replace existing entries of the same name.
pub fn save_layout(
    store: &Store,
    images: &[(ImageRecord, Vec<Reference>)],
    path: &Path,
    name_as: Option<&str>,
) -> Result<(), StoreError> {
    let (index, blobs) = collect(store, images)?;
    let layout = Layout::create(path)?;
    for digest in &blobs {
        if layout.find_blob(digest)?.is_some() {
            continue;
        }
        let to = layout.blob_path(digest);
        let (mut from, _) = store.stream_blob(digest)?;
        let mut copy = || -> io::Result<()> {
            let mut draft = Draft::new(&to)?;
            io::copy(&mut from, &mut draft.file)?;
            draft.place()
        };
        copy().map_err(StoreError::io("write the blob", &to))?;
    }
    layout.update_index(|existing| {
        for mut entry in index.manifests {
            if let Some(name) = name_as {
                entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), name.to_owned());
            }
            let name = entry.ref_name().map(str::to_owned);
            existing.manifests.retain(|other| match &name {
                Some(name) => other.ref_name() != Some(name.as_str()),
                None => other.digest != entry.digest,
            });
            if !existing.manifests.contains(&entry) {
                existing.manifests.push(entry);
            }
        }
        Ok(())
    })
}

/// Builds the archive's `index.json` and lists the blobs to write. Each blob is listed once, and a
/// manifest comes before the blobs it refers to.
pub(super) fn collect(
    store: &Store,
    images: &[(ImageRecord, Vec<Reference>)],
) -> Result<(ImageIndex, Vec<Digest>), StoreError> {
    let mut index = ImageIndex::new(Vec::new());
    let mut blobs = Vec::new();
    for (image, names) in images {
        require_layers(store, image)?;
        walk(store, &image.target, &mut blobs)?;
        let names = if names.is_empty() { &image.names } else { names };
        if names.is_empty() {
            index.manifests.push(image.target.clone());
        }
        for name in names {
            let mut entry = image.target.clone();
            entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), name.to_string());
            entry.annotations.insert(ANNOTATION_CONTAINERD_NAME.to_owned(), name.to_string());
            if !index.manifests.contains(&entry) {
                index.manifests.push(entry);
            }
        }
    }
    Ok((index, blobs))
}

/// Fails if a layer was lost after the image was tagged, as a built layer can be.
fn require_layers(store: &Store, image: &ImageRecord) -> Result<(), StoreError> {
    for layer in image.layers.iter().filter(|layer| !media::is_foreign_layer(&layer.media_type)) {
        if !store.has(&layer.digest)? {
            return Err(store.missing(&layer.digest));
        }
    }
    Ok(())
}

/// Adds `target` and its descendants to `blobs`, skipping descendants that are not in the store.
fn walk(store: &Store, target: &Descriptor, blobs: &mut Vec<Digest>) -> Result<(), StoreError> {
    if blobs.contains(&target.digest) {
        return Ok(());
    }
    store.hold(&target.digest)?;
    blobs.push(target.digest);
    let manifest = store.manifest(&target.digest, Some(target.media_type.as_str()).filter(|text| !text.is_empty()))?;
    for child in manifest.children() {
        store.hold(&child.digest)?;
        if !store.has(&child.digest)? && store.seal_record(&child.digest)?.is_none() {
            // Skip a blob that is not in the store. All required blobs were checked when the image
            // was tagged, so this one belongs to another platform or is a layer hosted at an
            // external URL.
            continue;
        }
        if media::is_document(&child.media_type) {
            match walk(store, child, blobs) {
                // The descriptor's media type claims that this blob is a manifest, but it does not
                // parse as one. Treat it as a plain blob without children.
                Err(error) if error.is_no_manifest() => {}
                other => other?,
            }
        } else if !blobs.contains(&child.digest) {
            blobs.push(child.digest);
        }
    }
    Ok(())
}

fn docker_image(image: &ImageRecord, names: &[Reference]) -> DockerImage {
    let names = if names.is_empty() { &image.names } else { names };
    DockerImage {
        config: blob_name(&image.config.digest),
        repo_tags: Some(names.iter().map(Reference::familiar).collect()),
        layers: Some(image.layers.iter().map(|layer| blob_name(&layer.digest)).collect()),
    }
}

fn to_json(document: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("archive documents have only string keys")
}

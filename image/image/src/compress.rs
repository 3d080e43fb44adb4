//! Compresses the layers of an image before it is pushed.
//!
//! Built layers are stored uncompressed. Compressing one writes a new blob and the record
//! `layers/ALG-HEX.gzip` or `.zstd`, so that the next push finds that blob. Garbage collection
//! keeps the blob for a week after its last use, but no longer than the layer.

pub(crate) mod blocks;

use crate::progress::Silent;
use crate::store::layout::Turn;
use crate::store::record::read_record;
use crate::store::{Store, StoreError};
use oci::config::{CONFIG_BYTES_MAX, ImageConfig};
use oci::manifest::{ImageIndex, ImageManifest, media};
use oci::{Descriptor, Digest};
use std::collections::HashMap;
use std::io::{self, Read};
use std::path::Path;

/// The format version of the record of a compressed copy.
const RECORD_VERSION: u32 = 1;
/// The annotation in an index that names the manifest which an attestation is about.
const ATTESTED: &str = "vnd.docker.reference.digest";
/// Maximum size of an attestation that is adapted to a new manifest digest.
const STATEMENT_BYTES_MAX: u64 = 64 << 20;

/// A compression format for layers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Codec {
    /// Every registry and runtime reads gzip.
    #[default]
    Gzip,
    /// Faster and smaller than gzip. Docker reads it since version 23.
    Zstd,
    /// No compression.
    None,
}

/// The compression that a user asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Choice {
    /// The format. `None` means gzip, and that only uncompressed layers are changed.
    pub codec: Option<Codec>,
    /// The level, limited to the highest that the format has. `None` means a fast level.
    pub level: Option<u8>,
    /// Also convert layers that are compressed in another format.
    pub force: bool,
}

impl From<Codec> for Choice {
    fn from(codec: Codec) -> Self {
        Self { codec: Some(codec), level: None, force: false }
    }
}

/// The error for an unknown name of a [`Codec`].
#[derive(Debug, thiserror::Error)]
#[error("unknown compression `{0}`: use gzip, zstd or none")]
pub struct UnknownCodec(String);

impl std::str::FromStr for Codec {
    type Err = UnknownCodec;

    fn from_str(text: &str) -> Result<Self, UnknownCodec> {
        match text {
            "gzip" => Ok(Self::Gzip),
            "zstd" => Ok(Self::Zstd),
            "none" | "uncompressed" => Ok(Self::None),
            _ => Err(UnknownCodec(text.to_owned())),
        }
    }
}

impl Codec {
    /// Returns the format of a layer and whether its media type is docker's. Returns `None` for
    /// other blobs, and for layers that may not be distributed.
    fn of(layer: &Descriptor) -> Option<(Self, bool)> {
        let mut all =
            [Self::Gzip, Self::Zstd, Self::None].into_iter().flat_map(|codec| [(codec, false), (codec, true)]);
        all.find(|(codec, is_docker)| codec.media_type(*is_docker) == layer.media_type)
    }

    /// Returns the media type of a layer in this format, in docker's or OCI's vocabulary.
    fn media_type(self, is_docker: bool) -> &'static str {
        match (self, is_docker) {
            (Self::Gzip, false) => media::OCI_LAYER_GZIP,
            (Self::Zstd, false) => media::OCI_LAYER_ZSTD,
            (Self::None, false) => media::OCI_LAYER,
            (Self::Gzip, true) => media::DOCKER_LAYER_GZIP,
            (Self::Zstd, true) => media::DOCKER_LAYER_ZSTD,
            (Self::None, true) => media::DOCKER_LAYER,
        }
    }
}

/// The record of a blob's compressed copy.
#[derive(serde::Serialize, serde::Deserialize)]
struct Record {
    version: u32,
    digest: Digest,
    size: u64,
    level: Option<u8>,
}

impl Record {
    fn read(path: &Path) -> Result<Option<Self>, StoreError> {
        Ok(read_record::<Self>(path)?.filter(|record| record.version == RECORD_VERSION))
    }
}

/// Returns `true` if a file in `layers/` with this suffix is the record of a compressed copy.
pub(crate) fn is_record(suffix: &str) -> bool {
    matches!(suffix, "gzip" | "zstd")
}

/// Returns the digest of the compressed copy that the record at `path` names.
pub(crate) fn recorded(path: &Path) -> Result<Option<Digest>, StoreError> {
    Ok(Record::read(path)?.map(|record| record.digest))
}

fn is_plain(layer: &Descriptor) -> bool {
    matches!(Codec::of(layer), Some((Codec::None, _)))
}

/// Returns the descriptor of a compressed copy of an uncompressed layer, and holds that blob. Any
/// other blob is returned as it is, unless `choice` forces a conversion.
pub fn layer(store: &Store, blob: &Descriptor, choice: Choice) -> Result<Descriptor, StoreError> {
    let codec = choice.codec.unwrap_or_default();
    let is_wanted = |(old, _): &(Codec, bool)| *old != codec && (*old == Codec::None || choice.force);
    let Some((_, is_docker)) = Codec::of(blob).filter(is_wanted) else { return Ok(blob.clone()) };
    store.hold(&blob.digest)?;
    let (digest, size) = match codec {
        Codec::Gzip => kept_copy(store, blob, codec, choice.level, "gzip")?,
        Codec::Zstd => kept_copy(store, blob, codec, choice.level, "zstd")?,
        Codec::None => convert(store, blob, codec, None)?,
    };
    Ok(Descriptor { media_type: codec.media_type(is_docker).to_owned(), digest, size, data: None, ..blob.clone() })
}

/// Returns the copy of `blob` that the record with this `suffix` names, making both if needed.
fn kept_copy(
    store: &Store,
    blob: &Descriptor,
    codec: Codec,
    level: Option<u8>,
    suffix: &str,
) -> Result<(Digest, u64), StoreError> {
    let path = store.layer_file(&blob.digest, suffix);
    let _lock = Turn::take(store.layer_file(&blob.digest, &format!("{suffix}.lock")))?;
    let (digest, size) = match Record::read(&path)?.filter(|record| record.level == level) {
        Some(Record { digest, size, .. }) if store.hold(&digest).and_then(|()| store.has(&digest))? => (digest, size),
        _ => convert(store, blob, codec, level)?,
    };
    // Write the record in any case, because its mtime tells garbage collection of this use.
    store.write_record(&path, &Record { version: RECORD_VERSION, digest, size, level })?;
    Ok((digest, size))
}

/// Stores the tar of the layer `blob` in the format `codec`, and returns the new digest and size.
fn convert(store: &Store, blob: &Descriptor, codec: Codec, level: Option<u8>) -> Result<(Digest, u64), StoreError> {
    let mut tar: Box<dyn Read> = match is_plain(blob) {
        true => Box::new(store.stream_blob(&blob.digest)?.0),
        false => Box::new(store.plain_layer(blob, &blob.digest, &Silent)?),
    };
    let mut ingest = store.ingest(None, None)?;
    let written = match codec {
        Codec::Gzip => blocks::gzip(&mut tar, &mut ingest, level),
        Codec::Zstd => blocks::zstd(&mut tar, &mut ingest, level),
        Codec::None => io::copy(&mut tar, &mut ingest).map(drop),
    };
    written.map_err(StoreError::io("compress a layer in", store.path()))?;
    ingest.commit()
}

/// Stores a variant of the manifest or index `target` with compressed layers, and returns it.
///
/// Without a codec in `choice`, uncompressed layers get gzip, and an image without such layers
/// keeps its digest. With a codec, all uncompressed layers and all layers made here get that
/// format.
pub fn image(store: &Store, target: &Descriptor, choice: Choice) -> Result<Descriptor, StoreError> {
    let document = store.manifest(&target.digest, Some(&target.media_type))?;
    match (document.image(), document.index()) {
        (Some(manifest), _) => replaced(store, target, manifest, &with_layers(store, manifest, choice)?),
        (_, Some(index)) => replaced(store, target, index, &with_images(store, index, choice)?),
        (None, None) => Ok(target.clone()),
    }
}

/// Stores the document `new` and returns its descriptor, or `target` if `new` equals `old`.
fn replaced<T: PartialEq + serde::Serialize>(
    store: &Store,
    target: &Descriptor,
    old: &T,
    new: &T,
) -> Result<Descriptor, StoreError> {
    if old == new {
        return Ok(target.clone());
    }
    with_content(store, target, &serde_json::to_vec(new).expect("a manifest has only string keys"))
}

fn with_content(store: &Store, old: &Descriptor, content: &[u8]) -> Result<Descriptor, StoreError> {
    let Descriptor { digest, size, .. } = store.put(&old.media_type, content)?;
    Ok(Descriptor { digest, size, data: None, ..old.clone() })
}

fn with_layers(store: &Store, old: &ImageManifest, choice: Choice) -> Result<ImageManifest, StoreError> {
    let mut new = old.clone();
    if !old.is_image() || (choice.codec.is_none() && !old.layers.iter().any(is_plain)) {
        return Ok(new);
    }
    let is_docker = old.media_type.as_deref() == Some(media::DOCKER_MANIFEST);
    let config = ImageConfig::parse(&store.read_blob(&old.config.digest, CONFIG_BYTES_MAX)?);
    for (blob, diff_id) in new.layers.iter_mut().zip(config.map(|config| config.rootfs.diff_ids).unwrap_or_default()) {
        // An earlier push may have compressed the layer in another format.
        if let Some(codec) = choice.codec
            && blob.media_type != codec.media_type(is_docker)
            && let Some((seal, _)) = store.sealed_tree(&diff_id)?
        {
            *blob = Descriptor::new(Codec::None.media_type(is_docker), diff_id, seal.size);
        }
        // Some archives label a compressed layer as a plain tar. Its digest is not its diff id.
        if is_plain(blob) && blob.digest == diff_id {
            Codec::None.media_type(is_docker).clone_into(&mut blob.media_type);
            *blob = layer(store, blob, choice)?;
        } else if !is_plain(blob) {
            *blob = layer(store, blob, choice)?;
        }
    }
    Ok(new)
}

fn with_images(store: &Store, old: &ImageIndex, choice: Choice) -> Result<ImageIndex, StoreError> {
    let mut new = old.clone();
    let mut renamed = HashMap::new();
    for child in &mut new.manifests {
        if media::is_manifest(&child.media_type)
            && !child.annotations.contains_key(ATTESTED)
            && store.has(&child.digest)?
        {
            let before = child.digest;
            let document = store.manifest(&before, Some(&child.media_type))?;
            let Some(manifest) = document.image() else { continue };
            *child = replaced(store, child, manifest, &with_layers(store, manifest, choice)?)?;
            renamed.insert(before.to_string(), (before, child.digest));
        }
    }
    for child in &mut new.manifests {
        let subject = child.annotations.get(ATTESTED).and_then(|digest| renamed.get(digest));
        if let Some((before, after)) = subject.filter(|(before, after)| before != after)
            && store.has(&child.digest)?
        {
            *child = attestation(store, child, before, after)?;
            child.annotations.insert(ATTESTED.to_owned(), after.to_string());
        }
    }
    Ok(new)
}

/// Stores a variant of an attestation manifest whose statements name `after` in place of `before`.
fn attestation(store: &Store, target: &Descriptor, before: &Digest, after: &Digest) -> Result<Descriptor, StoreError> {
    let document = store.manifest(&target.digest, Some(&target.media_type))?;
    let Some(old) = document.image() else { return Ok(target.clone()) };
    let rewritten = |blob: &Descriptor, before: &Digest, after: &Digest| match String::from_utf8(
        store.read_blob(&blob.digest, STATEMENT_BYTES_MAX)?,
    ) {
        Ok(text) => with_content(store, blob, text.replace(&before.hex(), &after.hex()).as_bytes()),
        Err(_) => Ok(blob.clone()),
    };
    let mut new = old.clone();
    for statement in &mut new.layers {
        let digest = statement.digest;
        *statement = rewritten(statement, before, after)?;
        // The config lists the statements as its diff ids.
        new.config = rewritten(&new.config, &digest, &statement.digest)?;
    }
    if let Some(subject) = new.subject.as_mut().filter(|subject| subject.digest == *before) {
        (subject.digest, subject.size) = (*after, store.blob_size(after)?.unwrap_or(subject.size));
    }
    replaced(store, target, old, &new)
}

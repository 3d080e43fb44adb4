//! Imports a tar of a root file system as a single-layer image.
//!
//! The tar is stored unchanged, except that bzip2 and xz are recompressed with gzip because no
//! layer media type exists for them.

use crate::layer::compression::{self, Compression};
use crate::layer::tar::Reader;
use crate::store::{Store, StoreError};
use oci::config::{ExecutionConfig, History, ImageConfig, RootFs};
use oci::digest::{Algorithm, Hasher};
use oci::manifest::{ImageManifest, media};
use oci::{Descriptor, Digest, Platform};
use std::io::{self, Read, Write};

/// Metadata for an imported image.
#[derive(Debug, Clone, Default)]
pub struct ImportOptions {
    /// Defaults for containers of the image, such as command and environment.
    pub config: ExecutionConfig,
    /// Comment for the image's history entry.
    pub message: Option<String>,
    /// Creation time in RFC 3339 format.
    pub created: Option<String>,
    /// The image's platform. Defaults to the host's.
    pub platform: Option<Platform>,
}

/// Creates an untagged image with the tar as its only layer and returns the manifest descriptor.
pub fn import(store: &Store, stream: impl Read + Send, options: ImportOptions) -> Result<Descriptor, StoreError> {
    let (digest, size) = store_layer(store, stream)?;
    let (diff_id, compression) = plain_digest(store, &digest)?;
    let media_type = match compression {
        Compression::None => media::OCI_LAYER,
        Compression::Gzip => media::OCI_LAYER_GZIP,
        Compression::Zstd => media::OCI_LAYER_ZSTD,
        Compression::Bzip2 | Compression::Xz => unreachable!("a layer is stored with gzip instead"),
    };
    let platform = options.platform.unwrap_or_else(Platform::base);
    let config = ImageConfig {
        created: options.created.clone(),
        architecture: platform.architecture,
        os: platform.os,
        variant: platform.variant,
        config: options.config,
        rootfs: RootFs { diff_ids: vec![diff_id], ..RootFs::default() },
        history: vec![History { created: options.created, comment: options.message, ..History::default() }],
        ..ImageConfig::default()
    };
    let raw = serde_json::to_vec(&config).expect("a config has only string keys");
    let config = store.put(media::OCI_CONFIG, &raw)?;
    let manifest = ImageManifest::new(config, vec![Descriptor::new(media_type, digest, size)]);
    let raw = serde_json::to_vec(&manifest).expect("a manifest has only string keys");
    store.put(media::OCI_MANIFEST, &raw)
}

/// Stores a layer, recompressed by [`compression::layer`] if needed. Returns its digest and size.
pub(super) fn store_layer(store: &Store, stream: impl Read + Send) -> Result<(Digest, u64), StoreError> {
    let failed = |error: io::Error| match compression::is_damage(&error) {
        true => super::refused(error.to_string()),
        false => StoreError::io("copy a layer into", store.path())(error),
    };
    let mut ingest = store.ingest(None, None)?;
    let copy = compression::layer(stream).and_then(|mut stream| io::copy(&mut stream, &mut ingest));
    copy.and_then(|_| ingest.flush()).map_err(failed)?;
    ingest.commit()
}

/// Returns a blob's uncompressed digest and its compression format. Fails if it is not a tar.
pub(crate) fn plain_digest(store: &Store, digest: &Digest) -> Result<(Digest, Compression), StoreError> {
    let path = store.layout().blob_path(digest);
    let file = store.open_blob(digest)?;
    let (stream, compression) = compression::plain(file).map_err(StoreError::io("read", &path))?;
    let mut hashed = Hashed { stream, hasher: Hasher::new(Algorithm::Sha256) };
    let mut reader = Reader::new(&mut hashed);
    while reader.next_entry().map_err(super::invalid_tar)?.is_some() {}
    reader.drain().map_err(super::invalid_tar)?;
    Ok((hashed.hasher.finish(), compression))
}

struct Hashed<'a> {
    stream: Box<dyn Read + Send + 'a>,
    hasher: Hasher,
}

impl Read for Hashed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

/// Returns the digest and size of a stored blob whose uncompressed content is the layer `diff_id`.
pub(super) fn stored_layer(store: &Store, diff_id: &Digest) -> Result<Option<(Digest, u64)>, StoreError> {
    store.hold(diff_id)?;
    if let Some(size) = store.blob_size(diff_id)? {
        return Ok(Some((*diff_id, size)));
    }
    for image in store.images()? {
        let Some(place) = store.diff_ids(&image).unwrap_or_default().iter().position(|id| id == diff_id) else {
            continue;
        };
        let digest = image.layers[place].digest;
        store.hold(&digest)?;
        // The config of that image may lie about the content of its blobs.
        if plain_digest(store, &digest).is_ok_and(|(found, _)| found == *diff_id) {
            return Ok(store.blob_size(&digest)?.map(|size| (digest, size)));
        }
    }
    Ok(None)
}

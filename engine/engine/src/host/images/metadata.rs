//! The size, creation time and build history of a stored image.

use image::{ImageRecord, Store, StoreError};
use oci::Digest;
use oci::config::{History, ImageConfig};
use text::time::{self, Nanos};

/// Returns the image's uncompressed size in bytes if known, and its compressed size otherwise.
pub fn size(store: &Store, image: &ImageRecord) -> u64 {
    blob_sizes(store, image).iter().map(|(_, size)| size).sum()
}

/// Returns the digest and size of each blob that counts towards the image's [`size`].
pub fn blob_sizes(store: &Store, image: &ImageRecord) -> Vec<(Digest, u64)> {
    let plain: Option<Vec<u64>> = store.plain_sizes(image).ok().and_then(|sizes| sizes.into_iter().collect());
    match plain {
        Some(sizes) => image.layers.iter().map(|layer| layer.digest).zip(sizes).collect(),
        None => {
            let blobs = image.layers.iter().chain([&image.config, &image.manifest]);
            blobs.map(|blob| (blob.digest, blob.size)).collect()
        }
    }
}

/// Returns the image's build steps, newest first, each with the size of its layer in bytes.
pub fn history(store: &Store, image: &ImageRecord) -> Result<Vec<(History, u64)>, StoreError> {
    let plain = store.plain_sizes(image)?;
    let mut layers = image.layers.iter().zip(plain).map(|(layer, plain)| plain.unwrap_or(layer.size));
    let mut steps = Vec::new();
    for step in store.config(image)?.history {
        let size = if step.empty_layer { 0 } else { layers.next().unwrap_or(0) };
        steps.push((step, size));
    }
    steps.reverse();
    Ok(steps)
}

/// Returns the image's creation time, or 0 if unknown.
pub fn created(config: &ImageConfig) -> Nanos {
    parse_created(config.created.as_deref())
}

/// Parses the `created` field of an image config or of a build step. Returns 0 if it is missing or
/// invalid.
pub fn parse_created(text: Option<&str>) -> Nanos {
    text.and_then(|text| time::parse(text, kernel::time::now())).unwrap_or(0)
}

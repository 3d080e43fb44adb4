//! Checks the hard links between the layers of an image before it gets a name.
//!
//! Layers are unpacked at their first use, so this only reads their entries. Few images have a link
//! that leaves its layer, and those are unpacked on trial.

use crate::layer::LayerError;
use crate::layer::compression;
use crate::layer::extract::ExtractError;
use crate::layer::tar::{Kind, Reader};
use crate::progress::Silent;
use crate::store::{ImageRecord, Store, StoreError, stack};
use oci::Digest;
use std::collections::HashSet;
use std::io::Read as _;

/// The part of a layer that is read, as a multiple of its blob. It limits decompression bombs.
const RATIO_MAX: u64 = 200;

/// Fails if a layer has a hard link to a file that the layers below it lack or hide.
pub(super) fn check(store: &Store, image: &ImageRecord) -> Result<(), StoreError> {
    let is_linked = |place: &usize| links_outside(store, &image.layers[*place].digest) == Some(true);
    let Some(last) = (1..image.layers.len()).rfind(is_linked) else { return Ok(()) };
    let layers = store.layers_of(image)?;
    let trial = store.temporary_dir("links")?;
    let Err(error) = stack::merge(store, &layers[..=last], trial.path(), &Silent) else { return Ok(()) };
    // Other failures, such as a lack of space or privileges, say nothing about the image.
    let is_refused = matches!(&error, StoreError::Layer { source, .. }
        if matches!(**source, LayerError::Extract(ExtractError::Refused { .. })));
    if is_refused { Err(error) } else { Ok(()) }
}

/// Returns true if a hard link names no earlier file of its layer, or `None` for no readable tar.
fn links_outside(store: &Store, blob: &Digest) -> Option<bool> {
    let size = store.blob_size(blob).ok()??;
    let (stream, _) = compression::plain(store.stream_blob(blob).ok()?.0).ok()?;
    let mut reader = Reader::new(stream.take(size.saturating_mul(RATIO_MAX)));
    // The reader's budget for metadata bounds the set.
    let mut files: HashSet<Vec<u8>> = HashSet::new();
    while let Some(entry) = reader.next_entry().ok()? {
        match entry.kind {
            Kind::HardLink if !files.contains(&entry.link) => return Some(true),
            Kind::Directory => files.remove(&entry.path),
            _ => files.insert(entry.path),
        };
    }
    Some(false)
}

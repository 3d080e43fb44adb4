//! Compresses the layers that leave the store, as the request says.

use crate::error::BuildError;
use crate::host::session::Session;
use crate::host::transfer::Task;
use crate::request::{ExportSettings, Request};
use image::compress::{self, Choice, Codec};
use image::layer::compression::Compression;
use image::{ImageRecord, Store, StoreError};
use oci::{Descriptor, Platform};

pub(super) fn choice(request: &Request) -> Choice {
    let ExportSettings { compression, compression_level: level, force_compression: force, .. } = request.export;
    let codec = match compression {
        Some(Compression::None) => Codec::None,
        Some(Compression::Zstd) => Codec::Zstd,
        _ => Codec::Gzip,
    };
    Choice { codec: (compression.is_some() || level.is_some() || force).then_some(codec), level, force }
}

/// Returns the image for an archive or a layout, which is compressed only on request.
pub(super) fn for_saving(session: Session<'_>, image: ImageRecord, task: Task<'_>) -> Result<ImageRecord, BuildError> {
    if choice(session.request).codec.is_none() {
        return Ok(image);
    }
    let target = image_variant(session, image.target, task)?;
    let record = session.store.record(&target, &Platform::host()).map_err(BuildError::failed("read the new image"))?;
    Ok(ImageRecord { target, ..record })
}

/// Returns a variant of a manifest or index with compressed layers.
pub(super) fn image_variant(
    session: Session<'_>,
    target: Descriptor,
    task: Task<'_>,
) -> Result<Descriptor, BuildError> {
    run(session, task, move |store, choice| compress::image(store, &target, choice))
}

/// Returns compressed copies of layers.
pub(super) fn layers(
    session: Session<'_>,
    blobs: Vec<Descriptor>,
    task: Task<'_>,
) -> Result<Vec<Descriptor>, BuildError> {
    run(session, task, move |store, choice| blobs.iter().map(|blob| compress::layer(store, blob, choice)).collect())
}

/// Runs `work` on another thread, so that a cancelled build does not wait for it.
fn run<T: Send + 'static>(
    session: Session<'_>,
    task: Task<'_>,
    work: impl FnOnce(&Store, Choice) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, BuildError> {
    let store = session.store.clone();
    let choice = choice(session.request);
    let action = "compress the layers";
    task.block_on(async {
        let done = tokio::task::spawn_blocking(move || work(&store, choice)).await;
        done.map_err(BuildError::failed(action))?.map_err(BuildError::failed(action))
    })
}

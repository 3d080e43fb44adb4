//! Writes the caches of `--cache-to` to registries and directories.

use super::assemble::put;
use super::{compression, destination};
use crate::document::cache::{CONFIG_TYPE, Cache};
use crate::document::config::MediaTypes;
use crate::document::to_json;
use crate::error::BuildError;
use crate::host::session::Session;
use crate::host::solved::Solved;
use crate::host::transfer::Task;
use crate::request::{CacheExport, CacheLocation, Detail};
use image::store::Layout;
use image::{ImageRecord, Store, StoreError};
use oci::manifest::{ImageManifest, media};
use oci::{Descriptor, Digest};
use std::collections::BTreeMap;
use std::path::Path;

/// Exports every cache but an inline one, which is part of the image.
pub(super) fn export(session: Session<'_>, solved: &[Solved]) -> Result<(), BuildError> {
    for CacheExport { location, mode } in &session.request.cache_to {
        let result = match location {
            CacheLocation::Inline => continue,
            CacheLocation::Registry(name) => session.task(&format!("exporting the cache to {name}"), |task| {
                let is_insecure = session.request.export.insecure_caches.contains(name);
                destination::registry(session, &assemble(session, solved, *mode, task)?.target, name, is_insecure, task)
            }),
            CacheLocation::Local(path) => session.task(&format!("exporting the cache to {}", path.display()), |task| {
                replace(session.store, &assemble(session, solved, *mode, task)?, path)
            }),
        };
        if session.request.export.ignore_cache_errors {
            session.tolerate("the cache was not exported", result)?;
        } else {
            result?;
        }
    }
    Ok(())
}

/// Writes the cache's documents into the store, and describes them like an image.
fn assemble(session: Session<'_>, solved: &[Solved], mode: Detail, task: Task<'_>) -> Result<ImageRecord, BuildError> {
    let in_image = |id: &Digest| solved.iter().flat_map(|one| &one.layers).any(|layer| layer.diff_id == *id);
    let records = solved.iter().flat_map(|one| &one.records);
    let blobs: BTreeMap<Digest, &Descriptor> = (records.clone())
        .filter_map(|(record, blob)| record.layer.zip(blob.as_ref()))
        .filter(|(id, _)| mode == Detail::Max || in_image(id))
        .collect();
    let layers = blobs.values().map(|blob| MediaTypes::Oci.convert((*blob).clone())).collect();
    let layers = compression::layers(session, layers, task)?;
    let cache = Cache::new(
        records.map(|(record, _)| record.clone()),
        blobs.into_keys().collect(),
        session.request.file_epoch()?,
    );
    let config = put(session.store, CONFIG_TYPE, &to_json(&cache))?;
    let manifest = to_json(&ImageManifest::new(config.clone(), layers.clone()));
    let target = put(session.store, media::OCI_MANIFEST, &manifest)?;
    let names = Vec::new();
    let digests = Vec::new();
    Ok(ImageRecord { id: config.digest, manifest: target.clone(), target, config, layers, names, digests })
}

/// Writes the cache to a directory. The blobs of the cache that it replaces are removed, so that
/// the directory does not grow with every build.
fn replace(store: &Store, cache: &ImageRecord, path: &Path) -> Result<(), BuildError> {
    let layout = Layout::create(path).map_err(BuildError::failed(destination::action(path)))?;
    let old = blobs_of_only_cache(&layout).unwrap_or_default();
    let new: Vec<_> = cache.layers.iter().chain([&cache.config, &cache.target]).collect();
    // A blob that stays behind only takes space, so errors of the removal are ignored.
    let remove = |digest: &Digest| drop(std::fs::remove_file(layout.blob_path(digest)));
    // Saving skips existing blobs, and an interrupted copy of the directory may have cut one short.
    let is_cut = |blob: &Descriptor| matches!(layout.find_blob(&blob.digest), Ok(Some((_, size))) if size != blob.size);
    new.iter().filter(|blob| is_cut(blob)).for_each(|blob| remove(&blob.digest));
    destination::layout(store, cache, &[], path)?;
    if layout.index().is_ok_and(|index| index.manifests.len() == 1) {
        old.iter().filter(|digest| new.iter().all(|blob| blob.digest != **digest)).for_each(remove);
    }
    Ok(())
}

/// Lists the blobs of a layout that holds one cache and nothing else.
fn blobs_of_only_cache(layout: &Layout) -> Result<Vec<Digest>, StoreError> {
    let [entry] = &layout.index()?.manifests[..] else { return Ok(Vec::new()) };
    let manifest = layout.read_manifest(&entry.digest, None)?;
    let blobs = manifest.children().chain([entry]).map(|blob| blob.digest);
    Ok(if manifest.artifact_type() == Some(CONFIG_TYPE) { blobs.collect() } else { Vec::new() })
}

//! Writes the configurations, manifests, attestations and the index of an image into the store.

use crate::document::annotation::{Annotations, Level};
use crate::document::attestation::{self, Attestation};
use crate::document::cache::{Cache, INLINE_FIELD};
use crate::document::config::{self, MediaTypes};
use crate::document::to_json;
use crate::error::BuildError;
use crate::host::session::{self, Session};
use crate::host::solved::Solved;
use image::{ImageRecord, Store};
use oci::config::ImageConfig;
use oci::manifest::{ImageIndex, ImageManifest, media};
use oci::{Descriptor, Platform};
use serde_json::json;

/// The result for one platform with its attestations.
pub(super) struct Attested<'a> {
    pub(super) solved: &'a Solved,
    pub(super) attestations: Vec<Attestation>,
}

/// Returns the image without giving it a name. Documents that the store has are not written again.
pub(super) fn assemble(session: Session<'_>, results: &[Attested<'_>]) -> Result<ImageRecord, BuildError> {
    let Session { store, request, .. } = session;
    let annotations = Annotations::parse(&request.annotations)?;
    let types = if request.export.oci_media_types == Some(false) { MediaTypes::Docker } else { MediaTypes::Oci };
    let mut images = Vec::new();
    let mut attestations = Vec::new();
    for result in results {
        let Solved { platform, layers, .. } = result.solved;
        let config = put(store, types.name(media::OCI_CONFIG), &to_json(&configuration(session, result.solved)?))?;
        let layers = layers.iter().map(|layer| types.convert(layer.blob.clone()));
        let mut manifest = ImageManifest::new(config, layers.collect());
        manifest.annotations = annotations.at(Level::Manifest, Some(platform));
        let mut entry = put(store, types.name(media::OCI_MANIFEST), &to_json(&manifest))?;
        entry.platform = Some(platform.clone());
        entry.annotations = annotations.at(Level::ManifestDescriptor, Some(platform));
        attestations.extend(attestation_manifest(session, result, &entry)?);
        images.push(entry);
    }
    images.append(&mut attestations);
    let target = match &images[..] {
        [only] if !annotations.need_index() && !session::is_on(request, "BUILDKIT_MULTI_PLATFORM") => only.clone(),
        _ => index(store, images, types, &annotations)?,
    };
    let record = store.record(&target, &Platform::host()).map_err(BuildError::failed("read the new image"))?;
    Ok(ImageRecord { target, ..record })
}

/// Stores a document.
pub(super) fn put(store: &Store, media_type: &str, document: &[u8]) -> Result<Descriptor, BuildError> {
    store.put(media_type, document).map_err(BuildError::failed("write a document of the image"))
}

/// Returns the final configuration for one platform.
pub(super) fn configuration(session: Session<'_>, solved: &Solved) -> Result<ImageConfig, BuildError> {
    let layers: Vec<_> = solved.layers.iter().map(|layer| (layer.diff_id, layer.created)).collect();
    let mut config = config::complete(&solved.graph.config, &layers, session.request.epoch()?);
    if session::has_inline_cache(session.request) {
        let records = solved.records.iter().map(|(record, _)| record.clone());
        let cache = Cache::new(records, config.rootfs.diff_ids.clone(), session.request.file_epoch()?);
        config.extra.insert(INLINE_FIELD.to_owned(), json!(cache));
    }
    Ok(config)
}

fn attestation_manifest(
    session: Session<'_>,
    result: &Attested<'_>,
    image: &Descriptor,
) -> Result<Option<Descriptor>, BuildError> {
    if result.attestations.is_empty() {
        return Ok(None);
    }
    let subjects = attestation::subjects(&session.request.tags, &result.solved.platform, &image.digest);
    let mut statements = Vec::new();
    for one in &result.attestations {
        let mut statement = put(session.store, attestation::MEDIA_TYPE, &one.statement(&subjects))?;
        statement.annotations.insert(attestation::PREDICATE_ANNOTATION.to_owned(), one.predicate_type.to_owned());
        statements.push(statement);
    }
    let config = put(session.store, media::OCI_CONFIG, &to_json(&attestation::config(&statements)))?;
    let manifest = put(session.store, media::OCI_MANIFEST, &to_json(&ImageManifest::new(config, statements)))?;
    Ok(Some(attestation::index_entry(manifest, &image.digest)))
}

fn index(
    store: &Store,
    manifests: Vec<Descriptor>,
    types: MediaTypes,
    annotations: &Annotations,
) -> Result<Descriptor, BuildError> {
    let media_type = types.name(media::OCI_INDEX);
    let mut index = ImageIndex::new(manifests);
    index.media_type = Some(media_type.to_owned());
    index.annotations = annotations.at(Level::Index, None);
    let target = put(store, media_type, &to_json(&index))?;
    Ok(Descriptor { annotations: annotations.at(Level::IndexDescriptor, None), ..target })
}

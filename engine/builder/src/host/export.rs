//! Exports the result of a build: images, files, attestations and caches.

mod assemble;
mod cache;
mod compression;
mod destination;
mod import;
mod sbom;
mod tree;

pub(crate) use crate::document::provenance::Origin;
pub(crate) use import::{RemoteCache, import_caches};

use crate::document::annotation::Annotations;
use crate::document::attestation::Attestation;
use crate::document::provenance::{self, Invocation};
use crate::error::BuildError;
use crate::host::now;
use crate::host::session::{self, Session};
use crate::host::solved::Solved;
use crate::request::{Detail, Output, Request};
use assemble::Attested;
use image::ImageRecord;
use image::archive::Format;
use image::layer::compression::Compression;
use oci::{Descriptor, Digest};
use serde_json::{Map, Value, json};
use std::path::Path;

/// The result of a build.
#[derive(Debug, Clone, Default)]
pub struct Built {
    /// The digest of the image's configuration, or of the index for several platforms. It is `None`
    /// if no output is an image.
    pub image_id: Option<Digest>,
    /// The manifest or index in the registry, or else in the first archive. Compression may have
    /// changed its digest.
    pub sent: Option<Descriptor>,
    /// The content of `--metadata-file`.
    pub metadata: Map<String, Value>,
}

/// Refuses a request that cannot be exported. Call it before any step runs.
pub(crate) fn check(request: &Request) -> Result<(), BuildError> {
    Annotations::parse(&request.annotations)?;
    request.epoch()?;
    let pushes = request.outputs.contains(&Output::Image { push: true });
    if pushes && request.tags.is_empty() {
        let hint = Some("name the image with --tag REGISTRY/NAME".to_owned());
        return Err(BuildError::Invalid { message: "an image without a name cannot be pushed".to_owned(), hint });
    }
    if request.export.push_by_digest && !pushes {
        return Err(BuildError::invalid("push-by-digest=true needs push=true"));
    }
    let has_extras = request.sbom || request.provenance.is_some() || !request.annotations.is_empty();
    if request.export.oci_media_types == Some(false) && has_extras {
        return Err(BuildError::invalid("attestations and annotations need OCI media types"));
    }
    if request.export.oci_media_types == Some(false) && request.export.compression == Some(Compression::Zstd) {
        return Err(BuildError::invalid("compression=zstd needs OCI media types"));
    }
    if request.export.compression != Some(Compression::Zstd) && request.export.compression_level > Some(9) {
        return Err(BuildError::invalid("compression-level must be 0 to 9 for gzip"));
    }
    request.outputs.iter().try_for_each(destination::check)
}

/// Returns true if the request needs [`Solved::layers`].
#[must_use]
pub(crate) fn needs_layers(request: &Request) -> bool {
    request.makes_image() || needs_records(request)
}

/// Returns true if the request needs [`Solved::directories`].
#[must_use]
pub(crate) fn needs_directories(request: &Request) -> bool {
    request.sbom || request.outputs.iter().any(|output| matches!(output, Output::Local { .. } | Output::Tar { .. }))
}

/// Returns true if the request needs [`Solved::records`]. `BUILDKIT_INLINE_CACHE=1` counts too.
#[must_use]
pub(crate) fn needs_records(request: &Request) -> bool {
    !request.cache_to.is_empty() || session::has_inline_cache(request)
}

/// Writes all outputs and caches of the request. `solved` has one entry for each platform.
pub(crate) fn export(session: Session<'_>, origin: Origin<'_>, solved: &[Solved]) -> Result<Built, BuildError> {
    let request = session.request;
    if request.export.rewrite_timestamp == Some(true) && request.epoch()?.is_none() {
        session.warn("rewrite-timestamp=true has no effect", &BuildError::invalid("SOURCE_DATE_EPOCH is not set"));
    }
    let id = Digest::sha256(kernel::file::unique_name("build").as_bytes()).hex();
    let invocation = Invocation { request, origin, id: &id[..25], finished: now() };
    let results = solved.iter().map(|one| attest(session, invocation, one)).collect::<Result<Vec<_>, _>>()?;
    let default = request.outputs.is_empty().then_some(Output::Image { push: false });
    let image = request.makes_image().then(|| assemble::assemble(session, &results)).transpose()?;
    let mut sent = None;
    for output in request.outputs.iter().chain(&default) {
        let descriptor = match (output, &image) {
            (Output::Local { destination }, _) => {
                files(session, destination, || tree::directory(session, &results, destination))?
            }
            (Output::Tar { destination }, _) => {
                files(session, destination, || tree::archive(session, &results, destination))?
            }
            (_, Some(image)) => write(session, output, image)?,
            (_, None) => None,
        };
        // A push counts before any archive.
        if sent.is_none() || *output == (Output::Image { push: true }) {
            sent = descriptor;
        }
    }
    cache::export(session, solved)?;
    let image_id = image.as_ref().map(|image| if solved.len() > 1 { image.target.digest } else { image.id });
    Ok(Built { metadata: metadata(invocation, solved, image_id, sent.as_ref()), image_id, sent })
}

fn attest<'a>(
    session: Session<'_>,
    invocation: Invocation<'_>,
    solved: &'a Solved,
) -> Result<Attested<'a>, BuildError> {
    let mut attestations = Vec::new();
    if session.request.sbom {
        attestations.push(sbom::attestation(session, solved)?);
    }
    attestations.extend(session.request.provenance.map(|detail| Attestation {
        predicate_type: provenance::PREDICATE_TYPE,
        predicate: provenance::predicate(invocation, &solved.graph, detail),
        file_name: "provenance.json",
    }));
    Ok(Attested { solved, attestations })
}

/// Runs `write`, which exports files and no image, as a task.
fn files(
    session: Session<'_>,
    path: &Path,
    write: impl FnOnce() -> Result<(), BuildError>,
) -> Result<Option<Descriptor>, BuildError> {
    session.task(&format!("exporting files to {}", destination::name(path)), |_| write().map(|()| None))
}

/// Writes the image to one output, and returns its descriptor there if that is not the store.
fn write(session: Session<'_>, output: &Output, image: &ImageRecord) -> Result<Option<Descriptor>, BuildError> {
    let save = |path: &Path, write: &dyn Fn(&ImageRecord) -> Result<(), BuildError>| {
        session.task(&format!("exporting the image to {}", destination::name(path)), |task| {
            let image = compression::for_saving(session, image.clone(), task)?;
            write(&image).map(|()| Some(image.target))
        })
    };
    let archive = |path: &Path, format| save(path, &|image| destination::archive(session, image, path, format));
    match output {
        Output::Image { push } => {
            session.task("exporting to image", |task| destination::store(session, image, task))?;
            let send =
                || session.task("pushing the image", |task| destination::registries(session, &image.target, task));
            push.then(send).transpose()
        }
        Output::Docker { destination } => archive(destination, Format::Docker),
        Output::Oci { destination, tar: true } => archive(destination, Format::OciByTag),
        Output::Oci { destination, tar: false } => {
            save(destination, &|image| destination::layout(session.store, image, &session.request.tags, destination))
        }
        Output::Local { .. } | Output::Tar { .. } | Output::CacheOnly => Ok(None),
    }
}

/// Returns the keys that `docker buildx build --metadata-file` writes.
fn metadata(
    invocation: Invocation<'_>,
    solved: &[Solved],
    image_id: Option<Digest>,
    sent: Option<&Descriptor>,
) -> Map<String, Value> {
    let mut all = Map::new();
    all.insert("buildx.build.ref".into(), format!("default/default/{}", invocation.id).into());
    for one in solved {
        let suffix = if solved.len() > 1 { format!("/{}", one.platform) } else { String::new() };
        all.insert(
            format!("buildx.build.provenance{suffix}"),
            provenance::predicate(invocation, &one.graph, Detail::Min),
        );
    }
    let Some(id) = image_id else { return all };
    // Compose takes the digest for the image's ID, and recreates containers if the two differ.
    // Docker reports the ID too if the image only goes into its store.
    all.insert("containerimage.digest".into(), json!(sent.map_or(id, |sent| sent.digest)));
    all.extend(sent.map(|sent| ("containerimage.descriptor".into(), json!(sent))));
    all.extend((solved.len() == 1).then(|| ("containerimage.config.digest".into(), json!(id))));
    let names: Vec<_> = invocation.request.tags.iter().map(ToString::to_string).collect();
    if !names.is_empty() {
        all.insert("image.name".into(), names.join(",").into());
    }
    all
}

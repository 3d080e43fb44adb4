//! Reads the caches of `--cache-from`. Records are read at once, and layers when a step needs them.

use crate::document::cache::{self, Contents, Unusable};
use crate::error::BuildError;
use crate::host::session::Session;
use crate::host::transfer::{Task, require_space};
use crate::record::Record;
use crate::request::CacheLocation;
use image::Store;
use image::pull::{PullOptions, pull_blob};
use image::remote::client::Repository;
use image::store::Layout;
use oci::config::CONFIG_BYTES_MAX;
use oci::manifest::{Manifest, media};
use oci::reference::DEFAULT_TAG;
use oci::{Descriptor, Digest, Reference};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// Maximum number of images that are read from one index. Each configuration may have 4 MiB.
const PLATFORMS_MAX: usize = 16;
/// The bytes of a local blob that are copied between two checks for cancellation.
const COPY_BYTES: u64 = 4 << 20;

/// Reads the caches of `--cache-from`. One that cannot be used causes a warning. Without
/// `--cache-from` it does no I/O.
pub(crate) fn import_caches(session: Session<'_>) -> Result<Vec<RemoteCache>, BuildError> {
    let mut all = Vec::new();
    for location in &session.request.cache_from {
        let name = match location {
            CacheLocation::Registry(name) => name.to_string(),
            CacheLocation::Local(path) => path.display().to_string(),
            CacheLocation::Inline => continue,
        };
        let found = session.task(&format!("importing the cache from {name}"), |task| {
            session.tolerate(&format!("the cache {name} is not used"), read(session, location, task))
        })?;
        for (place, contents) in found.unwrap_or_default() {
            all.push(RemoteCache { store: session.store.clone(), place, contents });
        }
    }
    Ok(all)
}

/// The place of a cache's layers.
#[derive(Clone)]
enum Place {
    Store,
    Directory(PathBuf),
    Registry(Reference, Box<PullOptions>),
}

/// A cache of `--cache-from`: a source of records and layers that the local cache lacks.
pub(crate) struct RemoteCache {
    store: Store,
    place: Place,
    contents: Contents,
}

impl RemoteCache {
    /// Returns the record of a key. Its `layer` is `None` unless [`fetch`](Self::fetch) can get it.
    pub(crate) fn record(&self, key: &Digest) -> Option<Record> {
        self.contents.records.get(key).cloned()
    }

    /// Puts the blob of the layer `diff_id` into the build's store and returns its descriptor. The
    /// solver verifies the diff id, and builds without the remote cache if this fails.
    pub(crate) fn fetch(&self, diff_id: &Digest, task: Task<'_>) -> Result<Descriptor, BuildError> {
        let missing = || BuildError::invalid(format!("the cache has no layer {diff_id}"));
        let blob = self.contents.blobs.get(diff_id).ok_or_else(missing)?;
        let action = format!("fetch the cached layer {}", blob.digest.short());
        self.store.hold(&blob.digest).map_err(BuildError::failed(&action))?;
        // The descriptor enters the new image, so its size must be that of the blob.
        match (self.store.blob_size(&blob.digest).map_err(BuildError::failed(&action))?, &self.place) {
            (Some(size), _) if size == blob.size => {}
            (Some(_), _) | (None, Place::Store) => return Err(missing()),
            (None, Place::Directory(path)) => copy_blob(&self.store, path, blob, task, &action)?,
            (None, Place::Registry(name, options)) => task.block_on(async {
                require_space(self.store.path(), blob.size).map_err(BuildError::failed(&action))?;
                pull_blob(&self.store, name, blob, options, &task.transfers()).await.map_err(BuildError::failed(action))
            })?,
        }
        Ok(blob.clone())
    }
}

fn copy_blob(store: &Store, path: &Path, blob: &Descriptor, task: Task<'_>, action: &str) -> Result<(), BuildError> {
    let file =
        Layout::open(path).and_then(|layout| layout.open_blob(&blob.digest)).map_err(BuildError::failed(action))?;
    let mut ingest = store.ingest(Some(blob.digest), Some(blob.size)).map_err(BuildError::failed(action))?;
    let mut part = Vec::new();
    while (&file).take(COPY_BYTES).read_to_end(&mut part).map_err(BuildError::failed(action))? > 0 {
        task.cancel.check()?;
        require_space(store.path(), part.len() as u64)
            .and_then(|()| ingest.write_all(&part))
            .map_err(BuildError::failed(action))?;
        part.clear();
    }
    ingest.commit().map(drop).map_err(BuildError::failed(action))
}

fn read(session: Session<'_>, location: &CacheLocation, task: Task<'_>) -> Result<Vec<(Place, Contents)>, BuildError> {
    let (place, mut all) = match location {
        CacheLocation::Inline => return Ok(Vec::new()),
        CacheLocation::Local(path) => (Place::Directory(path.clone()), task.block_on(from_directory(path))?),
        CacheLocation::Registry(name) => task.block_on(async {
            // As in docker, an image that was pulled or loaded before the build comes first.
            Ok(match from_store(session.store, name).await {
                Some(all) if !session.request.pull => (Place::Store, all),
                _ => {
                    let mut options = Box::new(session.registry.clone());
                    options.config.insecure |= session.request.export.insecure_caches.contains(name);
                    let all = from_registry(name, &options).await?;
                    (Place::Registry(name.clone(), options), all)
                }
            })
        })?,
    };
    if let Some(epoch) = session.request.file_epoch()? {
        let forgotten: usize = all.iter_mut().map(|contents| contents.limit_to(epoch)).sum();
        if forgotten > 0 {
            task.line(&format!("{forgotten} steps are not used: their files may be later than SOURCE_DATE_EPOCH"));
        }
    }
    Ok(all.into_iter().map(|contents| (place.clone(), contents)).collect())
}

async fn from_store(store: &Store, name: &Reference) -> Option<Vec<Contents>> {
    let target = store.image(name).ok()??.target;
    let top = store.manifest(&target.digest, None).ok()?;
    Documents::Layout(store.layout()).caches(top).await.ok()
}

async fn from_directory(path: &Path) -> Result<Vec<Contents>, BuildError> {
    let layout = Layout::open(path).map_err(plain)?;
    let entries = layout.index().map_err(plain)?.manifests;
    let entry = entries.iter().find(|entry| entry.ref_name() == Some(DEFAULT_TAG)).or_else(|| entries.last());
    let documents = Documents::Layout(&layout);
    documents.caches(documents.manifest(entry.ok_or(Unusable::NoRecords).map_err(plain)?).await?).await
}

async fn from_registry(name: &Reference, options: &PullOptions) -> Result<Vec<Contents>, BuildError> {
    let repository = options.repository(name).map_err(plain)?;
    let top = repository.manifest(&name.identifier()).await.map_err(plain)?;
    // Cached layers become part of the image, so they need the trust that a base image needs.
    if let Some(policy) = &options.policy {
        policy.check(name, top.digest(), &repository).await.map_err(BuildError::failed("pass the signature policy"))?;
    }
    Documents::Registry(&repository).caches(top).await
}

/// A source of manifests and configurations. It verifies them and limits their size.
enum Documents<'a> {
    Layout(&'a Layout),
    Registry(&'a Repository),
}

impl Documents<'_> {
    /// Reads the cache `top`, or the inline caches of the images in the index `top`.
    async fn caches(&self, top: Manifest) -> Result<Vec<Contents>, BuildError> {
        let Some(index) = top.index() else { return Ok(vec![self.cache(&top).await?]) };
        let is_image = |child: &&Descriptor| {
            media::is_manifest(&child.media_type) && child.platform.as_ref().is_none_or(|one| one.os != "unknown")
        };
        let is_foreign = |child: &Descriptor| child.media_type == cache::BUILDKIT_CONFIG_TYPE;
        let mut problem =
            plain(if index.manifests.iter().any(is_foreign) { Unusable::BuildKit } else { Unusable::NoRecords });
        let mut all = Vec::new();
        for child in index.manifests.iter().filter(is_image).take(PLATFORMS_MAX) {
            match async { self.cache(&self.manifest(child).await?).await }.await {
                Ok(contents) => all.push(contents),
                Err(error) => problem = error,
            }
        }
        if all.is_empty() { Err(problem) } else { Ok(all) }
    }

    async fn cache(&self, manifest: &Manifest) -> Result<Contents, BuildError> {
        let image = manifest.image().ok_or(Unusable::NoRecords).map_err(plain)?;
        cache::check_type(&image.config.media_type).map_err(plain)?;
        let config = match self {
            Self::Layout(layout) => layout.read_blob(&image.config.digest, CONFIG_BYTES_MAX).map_err(plain)?,
            Self::Registry(repository) => {
                repository.small_blob(&image.config, CONFIG_BYTES_MAX).await.map_err(plain)?.into()
            }
        };
        Contents::parse(image, &config).map_err(plain)
    }

    async fn manifest(&self, entry: &Descriptor) -> Result<Manifest, BuildError> {
        match self {
            Self::Layout(layout) => layout.read_manifest(&entry.digest, None).map_err(plain),
            Self::Registry(repository) => repository.manifest(&entry.digest.to_string()).await.map_err(plain),
        }
    }
}

/// Wraps an error whose message needs no context, because the warning names the cache.
fn plain(error: impl std::error::Error) -> BuildError {
    BuildError::invalid(text::error::chain(&error))
}

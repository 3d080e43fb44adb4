//! Pulls images from a registry into the store.
//!
//! Blobs are [downloaded](crate::download) in parallel, and the image is tagged last.

use crate::delta_transfer::DeltaTransfer;
use crate::download::{Failure, fetch_blob};
use crate::fetch;
use crate::policy::{Policy, PolicyError};
use crate::progress::{Content, Event, Progress, Silent};
use crate::proof::{Claims, Downloads};
use crate::remote::Limits;
use crate::remote::client::Repository;
use crate::remote::config;
use crate::remote::transport::Identity;
use crate::remote::{self, Settings};
use crate::store::{ImageRecord, Store, StoreError};
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use oci::config::ImageConfig;
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use oci::platform::Platform;
use oci::reference::Reference;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::info;

/// Maximum number of layers unpacked in parallel. Kept low to leave CPU and disk for downloads.
const LAYERS_IN_WORK_MAX: usize = 2;
/// Maximum nesting depth of indexes. Real images have one level.
pub(crate) const DEPTH_MAX: usize = 4;
/// Maximum number of manifests in one image, including attestations.
const MANIFESTS_MAX: usize = 1000;
/// Maximum total size of an image's manifests, which stay in memory during the pull.
const MANIFESTS_BYTES_MAX: usize = 64 << 20;

/// Options for pulling an image.
#[derive(Debug, Clone, Default)]
pub struct PullOptions {
    /// The platform to pull. Defaults to the host's.
    pub platform: Option<Platform>,
    /// Pull every platform of an index.
    pub all_platforms: bool,
    /// Registry settings: mirrors, certificates and insecure registries.
    pub config: config::Config,
    /// The source of registry credentials.
    pub identity: Identity,
    /// Timeouts and transfer limits.
    pub limits: Limits,
    /// The trust policy. `None` accepts every image.
    pub policy: Option<Policy>,
}

impl PullOptions {
    /// Returns the options for pulling the host's platform.
    pub fn new(settings: Settings, policy: Option<Policy>) -> Self {
        let Settings { config, identity, limits } = settings;
        Self { platform: None, all_platforms: false, config, identity, limits, policy }
    }

    /// Returns the settings for access to registries.
    pub fn settings(&self) -> Settings {
        Settings { config: self.config.clone(), identity: self.identity.clone(), limits: self.limits }
    }

    /// Opens the remote repository of `reference` for reading, with these settings and credentials.
    pub fn repository(&self, reference: &Reference) -> remote::Result<Repository> {
        self.settings().reader(reference, None)
    }
}

/// An error from pulling an image.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// A registry request failed or the registry configuration is invalid.
    #[error("failed to pull {reference}")]
    Remote { reference: String, source: remote::Error },
    /// Reading or writing the local store failed.
    #[error("failed to pull {reference} into the store")]
    Store { reference: String, source: StoreError },
    /// The index has no image for the requested platform.
    #[error("{reference} has no image for {platform}; it has {available}")]
    Platform {
        reference: String,
        platform: String,
        /// The platforms that the index offers.
        available: String,
    },
    /// The trust policy rejects the image.
    #[error("{reference} is refused by the signature policy")]
    Policy { reference: String, source: PolicyError },
    /// The other nodes have not sent a blob.
    #[error("{cause}")]
    Peers { cause: String },
    /// The image's manifests are inconsistent or exceed a limit.
    #[error("{reference} is not a usable image: {reason}")]
    Image { reference: String, reason: String },
}

impl PullError {
    /// Returns advice on how to fix the error, if there is any.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Remote { source, .. } => source.hint(),
            Self::Platform { .. } => Some("choose one with --platform OS/ARCH[/VARIANT]".to_owned()),
            _ => None,
        }
    }
}

impl Failure {
    fn of(self, reference: &Reference) -> PullError {
        let reference = reference.to_string();
        match self {
            Self::Remote(source) => PullError::Remote { reference, source },
            Self::Store(source) => PullError::Store { reference, source },
        }
    }
}

/// Pulls `reference` into `store` and tags it.
///
/// Dropping the future cancels the transfer. The next pull resumes from the data already received.
pub async fn pull(
    store: &Store,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<ImageRecord, PullError> {
    pull_with(store, reference, options, Mode::Plain, progress).await
}

/// Like [`pull`] for this host's platform, but takes nothing from other repositories of the store
/// that the registry cannot deliver itself.
pub async fn pull_untrusted(
    store: &Store,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<ImageRecord, PullError> {
    let downloads = Downloads::new(progress);
    pull_with(&store.downloading_apart(reference), reference, options, Mode::Untrusted(&downloads), &downloads).await
}

/// The work of a pull besides the download.
#[derive(Clone, Copy)]
enum Mode<'a> {
    Plain,
    Unpack,
    Untrusted(&'a Downloads<'a>),
}

/// Downloads one blob from the repository of `reference`. Only the lease of `store` protects it.
pub async fn pull_blob(
    store: &Store,
    reference: &Reference,
    blob: &Descriptor,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<(), PullError> {
    let repository = options
        .settings()
        .reader(reference, Some(store.path()))
        .map_err(|source| PullError::Remote { reference: reference.to_string(), source })?;
    fetch_blob(store, &repository, blob, progress).await.map_err(|failure| failure.of(reference))
}

/// Asks the registry for the current digest of `reference` without pulling the image.
pub async fn resolve(store: &Store, reference: &Reference, options: &PullOptions) -> Result<Digest, PullError> {
    let remote = |source| PullError::Remote { reference: reference.to_string(), source };
    let repository = options.settings().reader(reference, Some(store.path())).map_err(remote)?;
    repository.resolve(&reference.identifier()).await.map_err(remote)
}

/// Like [`pull`], but also prepares each layer for mounting while others are still downloading.
/// Preparation is skipped with `all_platforms`, since this host cannot run most of those layers.
pub async fn pull_ready(
    store: &Store,
    reference: &Reference,
    options: &PullOptions,
    progress: &dyn Progress,
) -> Result<ImageRecord, PullError> {
    let mode = if options.all_platforms { Mode::Plain } else { Mode::Unpack };
    pull_with(store, reference, options, mode, progress).await
}

/// Returns a box, so that the pull is compiled here and not in each crate that awaits it.
fn pull_with<'a>(
    store: &'a Store,
    reference: &'a Reference,
    options: &'a PullOptions,
    mode: Mode<'a>,
    progress: &'a dyn Progress,
) -> LocalBoxFuture<'a, Result<ImageRecord, PullError>> {
    Box::pin(download_and_tag(store, reference, options, mode, progress))
}

async fn download_and_tag(
    store: &Store,
    reference: &Reference,
    options: &PullOptions,
    mode: Mode<'_>,
    progress: &dyn Progress,
) -> Result<ImageRecord, PullError> {
    let platform = options.platform.clone().unwrap_or_else(Platform::host);
    // Use a store handle with its own lease, which stops garbage collection from deleting the
    // pulled blobs before the image is tagged.
    let store = &store.leased_for(reference, &platform);
    let began = std::time::Instant::now();
    info!(image = %reference, "pulling");
    let remote = |source| PullError::Remote { reference: reference.to_string(), source };
    let kept = |source| PullError::Store { reference: reference.to_string(), source };
    let repository = options.settings().reader(reference, Some(store.path())).map_err(remote)?;
    let top = repository.manifest(&reference.identifier()).await.map_err(remote)?;
    if let Some(policy) = &options.policy {
        policy
            .check(reference, top.digest(), &repository)
            .await
            .map_err(|source| PullError::Policy { reference: reference.to_string(), source })?;
    }
    let wanted = if options.all_platforms { None } else { Some(&platform) };
    let manifests = collect(&repository, top, reference, wanted).await?;
    let mut layers = Layers::default();
    if matches!(mode, Mode::Unpack) {
        layers.learn(store, &repository, &manifests, progress).await.map_err(|failure| failure.of(reference))?;
    }
    // Choose the manifests whose blobs will be downloaded. A multi-platform index can itself refer
    // to blobs that belong to no platform's image. Download those blobs only if all platforms were
    // requested.
    let wanted: Vec<&Manifest> =
        manifests.iter().filter(|manifest| options.all_platforms || manifest.index().is_none()).collect();
    let deltas = DeltaTransfer::new(store, &manifests, reference, progress);
    fetch_all(store, &repository, &wanted, layers, &deltas, progress).await.map_err(|failure| failure.of(reference))?;
    for manifest in manifests.iter().rev() {
        store.put_as(manifest.media_type(), manifest.raw(), manifest.digest().algorithm()).map_err(kept)?;
    }
    let target = manifests[0].descriptor();
    if let Mode::Untrusted(downloads) = mode {
        let claims = Claims::of(store, reference, &target, manifests[manifests.len() - 1].digest()).map_err(kept)?;
        let forged = claims.find_forged(&repository, downloads).await;
        if let Some(digest) = forged.map_err(|source| PullError::Remote { reference: reference.to_string(), source })? {
            let reason = format!("its registry sends other content for {digest}");
            return Err(PullError::Image { reference: reference.to_string(), reason });
        }
        claims.check_layers(store).map_err(kept)?;
    }
    // Tag the image last, so that its name never refers to incomplete content.
    store.tag(reference, &target).map_err(kept)?;
    info!(image = %reference, digest = %target.digest, ms = began.elapsed().as_millis(), "pulled");
    let record = store.image_for(reference, &platform).map_err(kept)?;
    record.ok_or_else(|| PullError::Image {
        reference: reference.to_string(),
        reason: "it was removed while it was pulled".into(),
    })
}

/// Fetches the manifests that the top-level manifest `top` lists, and returns them together with
/// `top`. If `platform` is given, only that platform's entry of each index is fetched.
pub(crate) async fn collect(
    repository: &Repository,
    top: Manifest,
    reference: &Reference,
    platform: Option<&Platform>,
) -> Result<Vec<Manifest>, PullError> {
    let mut all = Vec::new();
    let mut bytes = 0;
    let mut seen = HashSet::new();
    let mut queue = VecDeque::from([(top, 0)]);
    let unusable = |reason: &str| PullError::Image { reference: reference.to_string(), reason: reason.to_owned() };
    while let Some((manifest, depth)) = queue.pop_front() {
        if depth > DEPTH_MAX {
            return Err(unusable("its indexes are nested too deep"));
        }
        if let Some(index) = manifest.index() {
            let chosen: Vec<&Descriptor> = match platform {
                None => index.manifests.iter().collect(),
                Some(platform) => {
                    let child = crate::platform::select(index, platform).ok_or_else(|| PullError::Platform {
                        reference: reference.to_string(),
                        platform: platform.to_string(),
                        available: crate::platform::available(index),
                    })?;
                    vec![child]
                }
            };
            for child in chosen {
                if !media::is_document(&child.media_type) || !seen.insert(child.digest) {
                    continue;
                }
                if seen.len() > MANIFESTS_MAX || bytes > MANIFESTS_BYTES_MAX {
                    return Err(unusable("its indexes name too many manifests"));
                }
                let fetched = repository.manifest(&child.digest.to_string()).await;
                let fetched =
                    fetched.map_err(|source| PullError::Remote { reference: reference.to_string(), source })?;
                if fetched.raw().len() as u64 != child.size || fetched.media_type() != child.media_type {
                    return Err(unusable("a manifest's size or type does not match its index entry"));
                }
                bytes += fetched.memory_bytes();
                queue.push_back((fetched, depth + 1));
            }
        }
        all.push(manifest);
    }
    Ok(all)
}

/// The layers to prepare for mounting as soon as they are downloaded. Maps each layer's blob digest
/// to its `diff_id` (the digest of the uncompressed tar).
#[derive(Debug, Default)]
pub(crate) struct Layers {
    diff_ids: HashMap<Digest, Digest>,
    /// Digests of the configs that have already been fetched.
    configs: HashSet<Digest>,
}

impl Layers {
    /// Downloads the image configs and records each layer's `diff_id`, the digest of its
    /// uncompressed tar. Artifacts that are not images are skipped. A config whose layer count
    /// differs from its manifest's is skipped too, because that error is reported when the image is
    /// used.
    async fn learn(
        &mut self,
        store: &Store,
        repository: &Repository,
        manifests: &[Manifest],
        progress: &dyn Progress,
    ) -> Result<(), Failure> {
        for image in manifests.iter().filter_map(Manifest::image) {
            if !media::is_image_config(&image.config.media_type) {
                continue;
            }
            let config = &image.config;
            if self.configs.insert(config.digest) {
                progress.event(Event::Queued { digest: &config.digest, content: Content::Config, size: config.size });
                fetch_blob(store, repository, config, progress).await?;
            }
            let raw = store.read_blob(&image.config.digest, oci::config::CONFIG_BYTES_MAX)?;
            let diff_ids = ImageConfig::parse(&raw).map(|config| config.rootfs.diff_ids).unwrap_or_default();
            if diff_ids.len() == image.layers.len() {
                self.diff_ids.extend(image.layers.iter().map(|layer| layer.digest).zip(diff_ids));
            }
        }
        Ok(())
    }
}

/// Downloads the config and layer blobs of `manifests` concurrently. Each layer listed in `layers`
/// is prepared for mounting in the background as soon as its download finishes.
async fn fetch_all(
    store: &Store,
    repository: &Repository,
    manifests: &[&Manifest],
    layers: Layers,
    deltas: &DeltaTransfer<'_>,
    progress: &dyn Progress,
) -> Result<(), Failure> {
    let Layers { diff_ids, configs } = layers;
    let mut blobs = fetch::blobs(manifests.iter().copied());
    blobs.retain(|(blob, _)| !configs.contains(&blob.digest));
    for (blob, content) in &blobs {
        progress.event(Event::Queued { digest: &blob.digest, content: *content, size: blob.size });
    }
    let fetches = blobs.into_iter().map(|(blob, _)| async move {
        match deltas.pull(repository, blob).await {
            Ok(()) => progress.event(Event::Done { digest: &blob.digest }),
            Err(_) => fetch_blob(store, repository, blob, progress).await?,
        }
        Ok::<_, Failure>(blob)
    });
    let mut running = futures::stream::iter(fetches).buffer_unordered(fetch::BLOBS_IN_FLIGHT_MAX);
    let permits = Arc::new(Semaphore::new(LAYERS_IN_WORK_MAX));
    let mut preparing = JoinSet::new();
    while let Some(done) = running.next().await {
        let blob = done?;
        if let Some(diff_id) = diff_ids.get(&blob.digest) {
            preparing.spawn(make_ready(store.clone(), blob.clone(), *diff_id, Arc::clone(&permits)));
        }
        // Check the layers that have finished unpacking in the background. If one failed, return
        // its error now instead of waiting for the remaining downloads.
        while let Some(made) = preparing.try_join_next() {
            made.expect("a layer's preparation does not panic")?;
        }
    }
    while let Some(made) = preparing.join_next().await {
        made.expect("a layer's preparation does not panic")?;
    }
    Ok(())
}

/// Prepares one downloaded layer for mounting. The semaphore `permits` limits how many layers are
/// prepared at once.
async fn make_ready(store: Store, blob: Descriptor, diff_id: Digest, permits: Arc<Semaphore>) -> Result<(), Failure> {
    let _permit = permits.acquire_owned().await.expect("the semaphore is never closed");
    let work = move || store.ensure_layer(&blob, &diff_id, store.layer_form(), &Silent).map(drop);
    let made = tokio::task::spawn_blocking(work).await;
    Ok(made.expect("a layer's preparation does not panic")?)
}

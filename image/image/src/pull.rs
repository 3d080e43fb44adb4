//! Pulls images from a registry into the store.
//!
//! Blobs are fetched in parallel, large ones in ranges. Only one process downloads a given blob
//! from one registry. Interrupted downloads are resumed and verified. The image is tagged last.

use crate::fetch;
use crate::policy::{Policy, PolicyError};
use crate::progress::{Content, Event, Progress, Silent};
use crate::proof::{Claims, Downloads};
use crate::remote::Limits;
use crate::remote::client::Repository;
use crate::remote::config::{self, Endpoint};
use crate::remote::transport::{Identity, next_chunk, random};
use crate::remote::{self, Settings};
use crate::store::{Claim, ImageRecord, Partial, Store, StoreError};
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use kernel::sync::locked;
use oci::config::ImageConfig;
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use oci::platform::Platform;
use oci::reference::Reference;
use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::info;

/// Minimum number of missing bytes for a blob to be downloaded over several connections.
const PARALLEL_FROM: u64 = 4 * fetch::RANGE_BYTES;
/// Maximum time to wait while another process downloads the same blob. It is long enough for a
/// large layer on a slow link. Without a limit, a suspended process could block this pull forever.
const BUSY_MAX: Duration = Duration::from_secs(3600);
/// Maximum time to wait for a download of the same blob from another registry, or from peers.
const OTHER_ORIGIN_MAX: Duration = Duration::from_secs(2);
/// Polling interval while another process downloads a blob.
const BUSY_POLL: Duration = Duration::from_millis(100);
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

/// An error from fetching one blob. The caller adds the image reference.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Remote(#[from] remote::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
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
) -> Result<ImageRecord, PullError> {
    let downloads = Downloads::default();
    pull_with(&store.downloading_apart(reference), reference, options, Mode::Untrusted(&downloads), &downloads).await
}

/// The work of a pull besides the download.
#[derive(Clone, Copy)]
enum Mode<'a> {
    Plain,
    Unpack,
    Untrusted(&'a Downloads),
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
    fetch_all(store, &repository, &wanted, layers, progress).await.map_err(|failure| failure.of(reference))?;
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
pub(crate) async fn fetch_all(
    store: &Store,
    repository: &Repository,
    manifests: &[&Manifest],
    layers: Layers,
    progress: &dyn Progress,
) -> Result<(), Failure> {
    let Layers { diff_ids, configs } = layers;
    let mut blobs = fetch::blobs(manifests.iter().copied());
    blobs.retain(|(blob, _)| !configs.contains(&blob.digest));
    for (blob, content) in &blobs {
        progress.event(Event::Queued { digest: &blob.digest, content: *content, size: blob.size });
    }
    let fetch = |blob| async move { fetch_blob(store, repository, blob, progress).await.map(|()| blob) };
    let mut running = futures::stream::iter(blobs.into_iter().map(|(blob, _)| fetch(blob)))
        .buffer_unordered(fetch::BLOBS_IN_FLIGHT_MAX);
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

/// Ensures that a blob is in the store. If it is missing, takes its download lock, calls `fill` to
/// fetch the missing bytes, and verifies the digest.
///
/// Waits if another process or task is already downloading the blob. After a digest mismatch the
/// download starts again, for at most `rounds` attempts in total. `fill` receives the attempt
/// number, starting at 0.
pub(crate) async fn obtain<E: From<StoreError>>(
    store: &Store,
    blob: &Descriptor,
    origin: &str,
    rounds: usize,
    progress: &dyn Progress,
    fill: impl AsyncFn(&Arc<Partial>, usize) -> Result<(), E>,
) -> Result<(), E> {
    let mut round = 0;
    let began = Instant::now();
    loop {
        let claim = if began.elapsed() < OTHER_ORIGIN_MAX {
            store.claim(&blob.digest, blob.size)?
        } else {
            store.claim_beside(&blob.digest, blob.size, origin)?
        };
        let partial = match claim {
            Claim::Present(_) => {
                progress.event(Event::Exists { digest: &blob.digest });
                return Ok(());
            }
            Claim::Busy if began.elapsed() > BUSY_MAX => {
                let source = io::Error::new(io::ErrorKind::TimedOut, "it has not finished within an hour");
                let path = store.path().join(blob.digest.to_string());
                return Err(StoreError::Io { step: "wait for another process that fetches", path, source }.into());
            }
            Claim::Busy => {
                tokio::time::sleep(BUSY_POLL).await;
                continue;
            }
            Claim::Mine(partial) => Arc::new(partial),
        };
        partial.announce(origin)?;
        fill(&partial, round).await?;
        let partial = Arc::into_inner(partial).expect("the download's tasks have finished");
        match tokio::task::block_in_place(|| partial.commit()) {
            Ok(()) => {
                progress.event(Event::Done { digest: &blob.digest });
                return Ok(());
            }
            Err(error @ StoreError::Mismatch { .. }) => {
                round += 1;
                if round >= rounds {
                    return Err(error.into());
                }
                let cause = error.to_string();
                progress.event(Event::Retry { digest: &blob.digest, cause: &cause, wait_ms: 0 });
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Fetches one blob from a registry or its mirrors, see [`obtain`].
pub(crate) async fn fetch_blob(
    store: &Store,
    repository: &Repository,
    blob: &Descriptor,
    progress: &dyn Progress,
) -> Result<(), Failure> {
    // Allow one attempt per source (each mirror and the registry itself), and at least two. After a
    // digest mismatch, the next attempt starts with the next source.
    let rounds = repository.sources.len().max(2);
    let fill = async |partial: &Arc<Partial>, round| {
        Download {
            repository,
            blob,
            partial,
            progress,
            first_source: round,
            moved: AtomicU64::new(partial.received()),
            whole: AtomicBool::new(false),
            alone: tokio::sync::Mutex::new(()),
        }
        .run()
        .await
    };
    obtain(store, blob, &repository.registry, rounds, progress, fill).await
}

/// The state of one blob download.
struct Download<'a> {
    repository: &'a Repository,
    blob: &'a Descriptor,
    partial: &'a Arc<Partial>,
    progress: &'a dyn Progress,
    first_source: usize,
    moved: AtomicU64,
    /// Set when a source mishandles a range request. Later requests then fetch the whole blob.
    whole: AtomicBool,
    /// Ensures that only one request for the whole blob runs at a time.
    alone: tokio::sync::Mutex<()>,
}

impl Download<'_> {
    async fn run(&self) -> Result<(), Failure> {
        let missing = self.partial.missing();
        let parallel = missing.iter().map(|gap| gap.end - gap.start).sum::<u64>() >= PARALLEL_FROM;
        let queue = Mutex::new(fetch::cut(&missing, if parallel { fetch::RANGE_BYTES } else { u64::MAX }));
        let take = || locked(&queue).next();
        let worker = || async {
            while let Some(piece) = take() {
                self.piece(piece).await?;
            }
            Ok::<(), Failure>(())
        };
        // Download the first byte range before starting the parallel workers. Its response shows
        // whether the server supports range requests.
        if let Some(piece) = take() {
            self.piece(piece).await?;
        }
        let workers = (0..fetch::RANGES_IN_FLIGHT_MAX).map(|_| worker());
        futures::future::try_join_all(workers).await?;
        Ok(())
    }

    /// Fetches one range, resuming after errors for as long as it makes progress.
    async fn piece(&self, piece: std::ops::Range<u64>) -> Result<(), Failure> {
        let mut at = piece.start;
        let mut failures = 0;
        let mut source = self.first_source;
        let mut last_resort = false;
        while at < piece.end {
            // If the server does not support range requests, every response contains the whole
            // blob. In that case, take a lock so that the parallel workers do not all download it.
            let _alone = if self.whole.load(Ordering::Relaxed) { Some(self.alone.lock().await) } else { None };
            // Check which bytes of this range are still missing. Another worker may have received
            // the whole blob in the meantime.
            let Some(gap) = self.partial.missing().into_iter().find(|gap| gap.end > at && gap.start < piece.end) else {
                return Ok(());
            };
            let first = gap.start.max(at);
            let end = gap.end.min(piece.end);
            let before = self.partial.received();
            source = self.usable(source, last_resort);
            let in_part = !self.whole.load(Ordering::Relaxed);
            let error = match self.exchange(source, first, end).await {
                Ok(()) => {
                    at = end;
                    continue;
                }
                Err(Failure::Remote(error)) => {
                    if let Some(endpoint) = self.source(source) {
                        self.repository.note_failure(endpoint, &error);
                    }
                    error
                }
                Err(error) => return Err(error),
            };
            at = first;
            if in_part && matches!(error, remote::Error::Range { .. }) {
                self.whole.store(true, Ordering::Relaxed);
                continue;
            }
            if self.partial.received() > before && !matches!(error, remote::Error::SlowResponse { .. }) {
                failures = 0;
            }
            failures += 1;
            let mirror = self.source(source).is_some_and(|endpoint| endpoint.mirror);
            last_resort = !mirror && error.is_outage();
            source += 1;
            let others = self.sources_max() > 1;
            let hopeless = !(error.is_transient() || others) || failures >= fetch::ATTEMPTS_MAX;
            if hopeless || (!error.is_transient() && failures as usize >= self.sources_max()) {
                return Err(error.into());
            }
            // Retry immediately if a mirror failed, because the next attempt goes to a different
            // server. Otherwise back off first.
            let pause =
                if mirror { Duration::ZERO } else { fetch::pause(failures, random(), None).unwrap_or_default() };
            let cause = error.to_string();
            let wait_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
            self.progress.event(Event::Retry { digest: &self.blob.digest, cause: &cause, wait_ms });
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    fn source(&self, at: usize) -> Option<&Endpoint> {
        self.repository.sources.get(at % self.sources_max())
    }

    /// Returns the index of the next download source to try, starting at index `at`. Mirrors that
    /// failed recently are skipped, unless `last_resort` is set.
    fn usable(&self, at: usize, last_resort: bool) -> usize {
        let failed = |at: &usize| self.source(*at).is_some_and(|endpoint| self.repository.is_skipped(endpoint));
        (at..at + self.sources_max()).find(|at| last_resort || !failed(at)).unwrap_or(at)
    }

    fn sources_max(&self) -> usize {
        self.repository.sources.len() + self.foreign().len()
    }

    fn foreign(&self) -> &[String] {
        if media::is_foreign_layer(&self.blob.media_type) { &self.blob.urls } else { &[] }
    }

    async fn exchange(&self, source: usize, first: u64, end: u64) -> Result<(), Failure> {
        let size = self.blob.size;
        let part = (first > 0 || end < size) && !self.whole.load(Ordering::Relaxed);
        let range = part.then(|| (first, end - 1));
        let endpoint = self.source(source);
        let (mut response, mut at) = match endpoint {
            Some(endpoint) => self.repository.blob(endpoint, self.blob, range).await?,
            None => {
                let url = &self.foreign()[source % self.sources_max() - self.repository.sources.len()];
                self.repository.foreign(url, self.blob, range).await?
            }
        };
        let url = response.url().clone();
        // Read only the requested range if the server honoured it (status 206). Otherwise the
        // response holds the whole blob, so read it to the end.
        let stop = if range.is_some() && at == first && response.status().as_u16() == 206 { end } else { size };
        while at < stop {
            let Some(chunk) = next_chunk(&mut response).await? else {
                let reason = format!("it ended at byte {at} of {stop}");
                return Err(remote::Error::Broken { host: remote::error::host(&url), reason }.into());
            };
            let remaining = usize::try_from(stop - at).unwrap_or(usize::MAX);
            if chunk.len() > remaining {
                return Err(remote::Error::protocol(&url, "sends more bytes than the blob has").into());
            }
            self.repository.throttle(chunk.len() as u64).await;
            self.partial.write_at(at, &chunk)?;
            at += chunk.len() as u64;
            let done = self.moved.fetch_add(chunk.len() as u64, Ordering::Relaxed) + chunk.len() as u64;
            self.progress.event(Event::Moved { digest: &self.blob.digest, done: done.min(size), size });
        }
        Ok(())
    }
}

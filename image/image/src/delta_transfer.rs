//! Moves the layers of a new image as deltas, to or from a registry of shoal.
//!
//! The receiver lists its earlier images, and the sender makes a delta against their layers. After
//! any failure, the caller transfers the whole blob.

use crate::deltas::{self, Bases, Delta, Earlier, Layer, Scratch, Whole};
use crate::download::fetch_transient;
use crate::progress::{Event, Progress};
use crate::remote::client::{Repository, Resumable};
use crate::remote::config::Endpoint;
use crate::remote::transport::random;
use crate::store::{Claim, ImageRecord, Layout, Store};
use oci::manifest::Manifest;
use oci::{Descriptor, Digest, Reference};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};
use tracing::warn;

/// The length of the part of a base by which a registry proves that it has the base.
const SAMPLE_BYTES: u64 = 1024;

/// A side of a transfer.
#[derive(Clone, Copy)]
pub(crate) enum Holder<'a> {
    Registry(&'a Repository),
    Store(&'a Store),
    Layout(&'a Layout),
}

impl Holder<'_> {
    /// Opens a local blob. Returns `None` after any failure.
    fn open(self, digest: &Digest) -> Option<File> {
        match self {
            Self::Registry(_) => None,
            Self::Store(store) => tokio::task::block_in_place(|| store.transient_blob(digest).ok()?),
            Self::Layout(layout) => Some(layout.find_blob(digest).ok()??.0),
        }
    }
}

/// The transfer of the layers of one image.
pub(crate) struct DeltaTransfer<'a> {
    store: &'a Store,
    manifests: &'a [Manifest],
    /// The image's name at the receiver.
    name: &'a Reference,
    progress: &'a dyn Progress,
    /// Use deltas even if the registries are near or busy.
    pub(crate) saves_bytes: bool,
    earlier: OnceCell<Result<Vec<Earlier>, Whole>>,
    /// Held during the work on a delta, so that one image takes only one of the host's workers.
    turn: Mutex<()>,
}

impl<'a> DeltaTransfer<'a> {
    pub(crate) fn new(
        store: &'a Store,
        manifests: &'a [Manifest],
        name: &'a Reference,
        progress: &'a dyn Progress,
    ) -> Self {
        Self { store, manifests, name, progress, saves_bytes: false, earlier: OnceCell::new(), turn: Mutex::new(()) }
    }

    /// Stores `blob` by downloading a delta.
    pub(crate) async fn pull(&self, from: &Repository, blob: &Descriptor) -> Result<(), Whole> {
        self.reported(blob, Box::pin(self.download_and_apply(from, blob)).await)
    }

    /// Brings `blob` to a registry as a delta, and returns the size of that delta.
    pub(crate) async fn send(&self, from: Holder<'_>, to: &Repository, blob: &Descriptor) -> Result<u64, Whole> {
        self.reported(blob, Box::pin(self.make_and_upload(from, to, blob)).await)
    }

    /// Returns the size of the delta that [`Self::send`] would transfer.
    pub(crate) async fn estimate(&self, from: Holder<'_>, to: &Repository, blob: &Descriptor) -> Result<u64, Whole> {
        let (bases, files) = self.bases_for_sending(from, to, blob).await?;
        match from {
            Holder::Registry(from) => Ok(from.request_delta(blob.into(), &bases, self.time_for(blob)).await?.1.size),
            Holder::Store(_) | Holder::Layout(_) => Ok(self.make(from, blob, files).await?.size),
        }
    }

    fn reported<T>(&self, blob: &Descriptor, outcome: Result<T, Whole>) -> Result<T, Whole> {
        if let Err(reason @ (Whole::BaseGone | Whole::LittleGain | Whole::Failed(_))) = &outcome {
            if matches!(reason, Whole::Failed(_)) {
                warn!(digest = %blob.digest, "transferring the whole blob, because {reason}");
            }
            self.progress.event(Event::Whole { digest: &blob.digest, size: blob.size, reason: &reason.to_string() });
        }
        outcome
    }

    async fn download_and_apply(&self, from: &Repository, blob: &Descriptor) -> Result<(), Whole> {
        let endpoint = from.delta_endpoint()?;
        if !deltas::is_worthwhile(blob) || self.store.has(&blob.digest).unwrap_or(true) {
            return Err(Whole::Needless);
        }
        // The registry must not learn the digests of an image that was only built or loaded here.
        let is_pulled = |image: &ImageRecord| image.digests.iter().any(|name| name.name() == self.name.name());
        let earlier = self.earlier.get_or_init(|| async { deltas::earlier_images(self.store, self.name, is_pulled) });
        let earlier = earlier.await;
        let sets = self.candidates(earlier.as_ref().map_err(Whole::clone)?, blob)?;
        if !from.is_far(endpoint).await {
            return Err(Whole::Needless);
        }
        // Other pulls wait for this claim. The download reports an error of the store itself.
        let claim = match self.store.claim(&blob.digest, blob.size) {
            Ok(Claim::Mine(partial)) if partial.received() < blob.size / 2 => partial,
            _ => return Err(Whole::Needless),
        };
        claim.announce(&from.registry).map_err(Whole::failed)?;
        let (bases, files) = shared_bases(sets, (from, endpoint), Holder::Store(self.store)).await?;
        let delta = self.download(from, blob, &bases).await?;
        let store = self.store.clone();
        self.work(blob, move |scratch| Ok(deltas::store_blob(scratch, &store, &delta.file, &files)?)).await?;
        claim.discard();
        Ok(())
    }

    async fn make_and_upload(&self, from: Holder<'_>, to: &Repository, blob: &Descriptor) -> Result<u64, Whole> {
        let (bases, files) = self.bases_for_sending(from, to, blob).await?;
        let delta = match from {
            Holder::Registry(from) => self.download(from, blob, &bases).await?,
            Holder::Store(_) | Holder::Layout(_) => {
                let delta = self.make(from, blob, files).await?;
                self.progress.event(Event::Delta { digest: &blob.digest, size: delta.size });
                delta
            }
        };
        let sent = |done| self.progress.event(Event::Moved { digest: &blob.digest, done, size: delta.size });
        let watcher = Resumable::new(self.store, to, &delta.digest, &sent).map_err(Whole::failed)?;
        to.push_delta(blob.digest, &delta, self.time_for(blob), watcher.begun().as_deref(), &watcher)
            .await
            .map_err(Whole::failed)?;
        watcher.finished();
        Ok(delta.size)
    }

    async fn bases_for_sending(
        &self,
        from: Holder<'_>,
        to: &Repository,
        blob: &Descriptor,
    ) -> Result<(Vec<Digest>, Bases), Whole> {
        if !deltas::is_worthwhile(blob) {
            return Err(Whole::Needless);
        }
        let source = match from {
            Holder::Registry(from) => Some(from),
            Holder::Store(_) | Holder::Layout(_) => None,
        };
        let endpoint = receiving_endpoint(source, to, self.saves_bytes).await?;
        let earlier = self.earlier.get_or_init(|| async { to.earlier(self.name.tag()).await.map_err(Whole::failed) });
        let sets = self.candidates(earlier.await.as_ref().map_err(Whole::clone)?, blob)?;
        shared_bases(sets, (to, endpoint), from).await
    }

    fn candidates(&self, earlier: &[Earlier], blob: &Descriptor) -> Result<Vec<Vec<Layer>>, Whole> {
        let entries = || self.manifests.iter().filter_map(|manifest| manifest.index()).flat_map(|it| &it.manifests);
        let sets = self.manifests.iter().find_map(|manifest| {
            let layers = Vec::from_iter(manifest.image()?.layers.iter().map(Layer::from));
            let position = layers.iter().position(|layer| layer.digest == blob.digest)?;
            let entry = entries().find(|entry| entry.digest == *manifest.digest());
            Some(deltas::candidates(earlier, entry.and_then(|entry| entry.platform.as_ref()), &layers, position))
        });
        sets.filter(|sets| !sets.is_empty()).ok_or(Whole::NoBase)
    }

    async fn make(&self, from: Holder<'_>, blob: &Descriptor, bases: Bases) -> Result<Delta, Whole> {
        let digest = blob.digest;
        // The transfer of the whole blob reports why it is missing.
        let file = from.open(&digest).ok_or(Whole::Needless)?;
        self.work(blob, move |scratch| deltas::make(scratch, digest, &file, &bases)).await
    }

    async fn download(&self, from: &Repository, blob: &Descriptor, bases: &[Digest]) -> Result<Delta, Whole> {
        let (client, delta) = from.request_delta(blob.into(), bases, self.time_for(blob)).await?;
        self.progress.event(Event::Delta { digest: &blob.digest, size: delta.size });
        let progress = Renamed { progress: self.progress, digest: &blob.digest };
        let file = fetch_transient(self.store, &client, &delta, &progress).await.map_err(Whole::failed)?;
        let file = file.ok_or_else(|| Whole::Failed("another process downloads it".to_owned()))?;
        deltas::check_header(&file, blob.into(), bases)?;
        Ok(Delta { file: Arc::new(file), digest: delta.digest, size: delta.size })
    }

    fn time_for(&self, blob: &Descriptor) -> Duration {
        if self.saves_bytes { deltas::patient_time(blob.size) } else { deltas::work_time(blob.size) }
    }

    async fn work<T: Send + 'static>(
        &self,
        blob: &Descriptor,
        work: impl FnOnce(&Scratch) -> Result<T, Whole> + Send + 'static,
    ) -> Result<T, Whole> {
        let _turn = self.turn.lock().await;
        deltas::work(self.store, self.time_for(blob), work).await
    }
}

/// Returns the endpoint of `to`, if layers from the registry `from` or from this host should reach
/// it as deltas.
async fn receiving_endpoint<'a>(
    from: Option<&Repository>,
    to: &'a Repository,
    saves_bytes: bool,
) -> Result<&'a Endpoint, Whole> {
    let endpoint = to.delta_endpoint()?;
    let source = from.map(Repository::delta_endpoint).transpose()?;
    let mut is_wanted = saves_bytes;
    for (repository, endpoint) in from.zip(source).into_iter().chain([(to, endpoint)]) {
        is_wanted = is_wanted || repository.is_far(endpoint).await;
    }
    if is_wanted { Ok(endpoint) } else { Err(Whole::Needless) }
}

/// Returns true if layers would reach `to` as deltas, but it has no image yet.
pub(crate) async fn lacks_bases(from: Option<&Repository>, to: &Repository, saves_bytes: bool) -> bool {
    receiving_endpoint(from, to, saves_bytes).await.is_ok()
        && to.earlier(None).await.map_or_else(|error| error.is_not_found(), |images| images.is_empty())
}

/// Returns the bases that both sides have, of the first set that has any. It also opens them if
/// `other` is local.
///
/// Each side must show a random part of a base. A registry could otherwise name a blob of which it
/// knows only the digest, and learn its content from a delta, or from the success of one.
async fn shared_bases(
    sets: Vec<Vec<Layer>>,
    (registry, endpoint): (&Repository, &Endpoint),
    other: Holder<'_>,
) -> Result<(Vec<Digest>, Bases), Whole> {
    for set in sets {
        let mut digests = Vec::new();
        let mut files = Vec::new();
        for base in set.into_iter().filter(|base| base.size > SAMPLE_BYTES) {
            let offset = random() % (base.size - SAMPLE_BYTES);
            let Some(shown) = registry.sample(endpoint, base, offset, SAMPLE_BYTES).await else { continue };
            if let Holder::Registry(other) = other {
                let own = other.sample(other.delta_endpoint()?, base, offset, SAMPLE_BYTES).await;
                digests.extend((own == Some(shown)).then_some(base.digest));
            } else if let Some(file) = other.open(&base.digest).filter(|file| has_part(file, base, offset, &shown)) {
                digests.push(base.digest);
                files.push((base.digest, file));
            }
        }
        if !digests.is_empty() {
            return Ok((digests, files));
        }
    }
    Err(Whole::BaseGone)
}

/// Returns true if `file` has `part` at `offset`. A registry that understates the size of `blob`
/// would choose the offset itself.
fn has_part(file: &File, blob: Layer, offset: u64, part: &[u8]) -> bool {
    let mut own = vec![0; part.len()];
    file.metadata().is_ok_and(|metadata| metadata.len() == blob.size)
        && file.read_exact_at(&mut own, offset).is_ok()
        && own == part
}

/// Reports the download of a delta under the digest of its layer.
struct Renamed<'a> {
    progress: &'a dyn Progress,
    digest: &'a Digest,
}

impl Progress for Renamed<'_> {
    fn event(&self, event: Event<'_>) {
        let digest = self.digest;
        match event {
            Event::Moved { done, size, .. } => self.progress.event(Event::Moved { digest, done, size }),
            Event::Retry { cause, wait_ms, .. } => self.progress.event(Event::Retry { digest, cause, wait_ms }),
            _ => {}
        }
    }
}

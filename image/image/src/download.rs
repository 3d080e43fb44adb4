//! Downloads one blob into the store.
//!
//! Only one process downloads a given blob from one registry, a large one in several ranges at
//! once. An interrupted download is resumed, and the whole is verified against its digest.

use crate::fetch;
use crate::progress::{Event, Progress};
use crate::remote;
use crate::remote::client::Repository;
use crate::remote::config::Endpoint;
use crate::remote::transport::{next_chunk, random};
use crate::store::{Claim, Partial, Store, StoreError};
use kernel::sync::locked;
use oci::descriptor::Descriptor;
use oci::manifest::media;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Minimum number of missing bytes for a blob to be downloaded over several connections.
const PARALLEL_FROM: u64 = 4 * fetch::RANGE_BYTES;
/// Maximum time to wait while another process downloads the same blob. It is long enough for a
/// large layer on a slow link. Without a limit, a suspended process could block this pull forever.
const BUSY_MAX: Duration = Duration::from_secs(3600);
/// Maximum time to wait for a download of the same blob from another registry, or from peers.
const OTHER_ORIGIN_MAX: Duration = Duration::from_secs(2);
/// Polling interval while another process downloads a blob.
const BUSY_POLL: Duration = Duration::from_millis(100);

/// An error from fetching one blob. The caller adds the image reference.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Remote(#[from] remote::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Ensures that a blob is in the store. If it is missing, takes its download lock, calls `fill` to
/// fetch the missing bytes, and verifies the digest.
///
/// Waits if another process or task is already downloading the blob. After a digest mismatch the
/// download starts again, for at most `rounds` attempts in total. `fill` receives the attempt
/// number, starting at 0. It may also store the blob in another way.
pub(crate) async fn obtain<'a, E: From<StoreError>>(
    store: &Store,
    blob: &Descriptor,
    origin: impl Fn() -> &'a str,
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
            store.claim_beside(&blob.digest, blob.size, origin())?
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
        partial.announce(origin())?;
        fill(&partial, round).await?;
        let partial = Arc::into_inner(partial).expect("the download's tasks have finished");
        if partial.received() < blob.size && store.has(&blob.digest)? {
            partial.discard();
            return Ok(());
        }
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
    let fill =
        async |partial: &Arc<Partial>, round| Download::new(repository, blob, partial, progress, round).run().await;
    obtain(store, blob, || &repository.registry, rounds, progress, fill).await
}

/// Like [`fetch_blob`], but returns the blob as a file without a name and stores nothing. Returns
/// `None` if the store has that digest, or another process downloads it.
pub(crate) async fn fetch_transient(
    store: &Store,
    repository: &Repository,
    blob: &Descriptor,
    progress: &dyn Progress,
) -> Result<Option<File>, Failure> {
    let Claim::Mine(partial) = store.claim(&blob.digest, blob.size)? else { return Ok(None) };
    partial.announce(&repository.registry)?;
    Download::new(repository, blob, &partial, progress, 0).run().await?;
    Ok(Some(tokio::task::block_in_place(|| partial.into_file())?))
}

/// The state of one blob download.
struct Download<'a> {
    repository: &'a Repository,
    blob: &'a Descriptor,
    partial: &'a Partial,
    progress: &'a dyn Progress,
    first_source: usize,
    moved: AtomicU64,
    /// Set when a source mishandles a range request. Later requests then fetch the whole blob.
    whole: AtomicBool,
    /// Ensures that only one request for the whole blob runs at a time.
    alone: tokio::sync::Mutex<()>,
}

impl<'a> Download<'a> {
    fn new(
        repository: &'a Repository,
        blob: &'a Descriptor,
        partial: &'a Partial,
        progress: &'a dyn Progress,
        first_source: usize,
    ) -> Self {
        let moved = AtomicU64::new(partial.received());
        Self { repository, blob, partial, progress, first_source, moved, whole: false.into(), alone: ().into() }
    }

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

//! Sends blobs to a registry by cross-repository mount or by resumable chunked upload.

use super::deltas::AS_DELTA;
use super::{Repository, encode, header};
use crate::deltas::Delta;
use crate::fetch;
use crate::remote::error::{Error, Result};
use crate::remote::transport::{self, Body, Request};
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use reqwest::header::{CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderName, LOCATION, RANGE};
use reqwest::{Method, Response, StatusCode};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum chunk size in bytes. It limits the data resent after a broken connection.
const PIECE_MAX: u64 = 32 << 20;
/// Minimum chunk size in bytes. It is below the request size limit of about 1 MB that nginx and
/// some gateways apply by default.
const PIECE_MIN: u64 = 512 << 10;
/// The interval at which the progress within a chunk is reported.
const REPORT_EVERY: Duration = Duration::from_millis(250);

/// Maximum size of the response to a PUT, in bytes.
const ANSWER_MAX: u64 = 1 << 20;

/// The chunk size for uploads to one repository. It is reduced when the server rejects large
/// chunks.
#[derive(Debug)]
pub(super) struct Pieces {
    /// Current upper limit in bytes. It shrinks when chunks are rejected.
    largest: AtomicU64,
    /// The registry's `OCI-Chunk-Min-Length` in bytes. The last chunk may be smaller.
    smallest: AtomicU64,
}

impl Default for Pieces {
    fn default() -> Self {
        Self { largest: AtomicU64::new(PIECE_MAX), smallest: AtomicU64::new(0) }
    }
}

impl Pieces {
    fn size(&self) -> u64 {
        self.largest.load(Ordering::Relaxed).max(self.smallest.load(Ordering::Relaxed))
    }

    /// Reduces the chunk size after a chunk of `bytes` failed. Returns `false` at the minimum size.
    fn shrink(&self, bytes: u64) -> bool {
        let floor = self.smallest.load(Ordering::Relaxed).max(PIECE_MIN);
        if bytes <= floor {
            return false;
        }
        // Reduce the chunk size to the next lower power of two. Proxy size limits are usually
        // powers of two, so this tends to find the limit exactly.
        let half = 1 << (bytes - 1).ilog2();
        self.largest.fetch_min(half.max(floor), Ordering::Relaxed);
        true
    }

    fn learn(&self, response: &Response) {
        let least = header(response, &HeaderName::from_static("oci-chunk-min-length"));
        if let Some(least) = least.and_then(|text| text.trim().parse().ok()) {
            self.smallest.fetch_max(least, Ordering::Relaxed);
        }
    }
}

/// The outcome of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uploaded {
    /// The repository already had the blob.
    Existed,
    /// The blob was mounted from another repository.
    Mounted,
    /// The blob was uploaded.
    Sent,
}

/// The result of [`Repository::begin_blob`].
pub(crate) enum Begun {
    /// The repository has the blob.
    Ended(Uploaded),
    Open(Session),
}

/// An unfinished upload.
pub(crate) struct Session {
    /// The URL for the next chunk.
    pub(crate) place: String,
    /// The number of bytes that the registry has.
    pub(crate) offset: u64,
    /// The time that the registry gets to rebuild the blob, if the upload is a delta.
    rebuilds: Option<Duration>,
}

/// The result of a blob mount request.
enum Mount {
    /// The blob was mounted.
    Done,
    /// The registry did not mount the blob, and started a normal upload at this URL instead.
    Upload(String),
    /// The registry rejected the request.
    No,
}

/// Receiver of an upload's progress.
pub trait Watch: Send + Sync {
    /// Reports the total number of bytes that were sent. It falls if a chunk fails.
    fn sent(&self, bytes: u64);

    /// Reports the URL for the next chunk. Another process can resume the upload from it.
    fn moves_to(&self, place: &str);
}

/// Allows a plain closure to be used as a progress callback. It is called with the bytes sent so
/// far.
impl<F: Fn(u64) + Send + Sync> Watch for F {
    fn sent(&self, bytes: u64) {
        self(bytes);
    }

    fn moves_to(&self, _place: &str) {}
}

impl Repository {
    /// Pushes a blob unless the repository already has it, reporting progress to `watch`.
    ///
    /// If `begun` holds the URL of an interrupted upload, that upload is resumed. Otherwise a
    /// cross-repository mount is tried from each repository in `mount_from`. If none succeeds, a
    /// new upload is started.
    pub async fn push_blob(
        &self,
        blob: &Descriptor,
        file: Arc<File>,
        begun: Option<&str>,
        mount_from: &[String],
        watch: &dyn Watch,
    ) -> Result<Uploaded> {
        match self.begin_blob(blob, begun, mount_from).await? {
            Begun::Ended(outcome) => Ok(outcome),
            Begun::Open(session) => self.upload(blob, &file, session, watch).await.map(|()| Uploaded::Sent),
        }
    }

    /// Does the part of [`Self::push_blob`] that sends no content.
    pub(crate) async fn begin_blob(
        &self,
        blob: &Descriptor,
        begun: Option<&str>,
        mount_from: &[String],
    ) -> Result<Begun> {
        if self.blob_size(&blob.digest).await?.is_some() {
            return Ok(Begun::Ended(Uploaded::Existed));
        }
        if let Some(session) = self.reopen(begun, blob.size).await {
            return Ok(Begun::Open(session));
        }
        let mut begun = None;
        for from in mount_from.iter().filter(|from| **from != self.name) {
            // Ignore a failed mount request, because we may lack read access to the source
            // repository. The blob is uploaded if no mount succeeds.
            let Ok(answer) = self.request_mount(&blob.digest, from).await else { continue };
            let before = match answer {
                Mount::Done => begun.take(),
                Mount::Upload(ref place) => begun.replace(place.clone()),
                Mount::No => None,
            };
            if let Some(before) = before {
                self.cancel(before).await;
            }
            if matches!(answer, Mount::Done) {
                return Ok(Begun::Ended(Uploaded::Mounted));
            }
        }
        let place = match begun {
            Some(begun) => begun,
            None => self.start_upload().await?,
        };
        Ok(Begun::Open(Session { place, offset: 0, rebuilds: None }))
    }

    /// Asks how much of an interrupted upload of `size` bytes the registry has. Returns `None` if
    /// that upload has expired or the request fails.
    async fn reopen(&self, begun: Option<&str>, size: u64) -> Option<Session> {
        let (place, offset) = self.upload_status(begun?).await.ok()??;
        (1..=size).contains(&offset).then_some(Session { place, offset, rebuilds: None })
    }

    /// Uploads a delta, and waits until the registry has rebuilt and stored `target`.
    pub(crate) async fn push_delta(
        &self,
        target: Digest,
        delta: &Delta,
        within: Duration,
        begun: Option<&str>,
        watch: &dyn Watch,
    ) -> Result<()> {
        let session = match self.reopen(begun, delta.size).await {
            Some(session) => session,
            None => Session { place: self.start_upload().await?, offset: 0, rebuilds: None },
        };
        let session = Session { rebuilds: Some(within), ..session };
        self.upload(&Descriptor::new("", target, delta.size), &delta.file, session, watch).await
    }

    /// Asks the registry to mount a blob from its repository `from`. Returns `false` if the
    /// registry declines.
    pub async fn mount(&self, digest: &Digest, from: &str) -> Result<bool> {
        match self.request_mount(digest, from).await? {
            Mount::Done => Ok(true),
            Mount::Upload(begun) => {
                self.cancel(begun).await;
                Ok(false)
            }
            Mount::No => Ok(false),
        }
    }

    async fn request_mount(&self, digest: &Digest, from: &str) -> Result<Mount> {
        let place = format!("/blobs/uploads/?mount={}&from={}", encode(&digest.to_string()), encode(from));
        let mut request = self.request(&self.target, Method::POST, &place);
        request.scopes.push(format!("repository:{from}:pull"));
        let response = self.transport.send(&self.target, &request).await?;
        self.pieces.learn(&response);
        Ok(match response.status() {
            StatusCode::CREATED => Mount::Done,
            StatusCode::ACCEPTED => location(&response).map_or(Mount::No, Mount::Upload),
            // Any other status means that the blob was not mounted. The registry may not support
            // cross-repository mounts, or may deny read access to `from`.
            _ => Mount::No,
        })
    }

    /// Cancels an upload. Errors are ignored, since registries expire abandoned uploads.
    pub(crate) async fn cancel(&self, begun: String) {
        let cancel = self.upload_request(Method::DELETE, begun);
        let _ = self.transport.send(&self.target, &cancel).await;
    }

    async fn start_upload(&self) -> Result<String> {
        let request = self.request(&self.target, Method::POST, "/blobs/uploads/");
        let response = self.transport.send(&self.target, &request).await?;
        if response.status() != StatusCode::ACCEPTED {
            return Err(transport::refused(&Method::POST, response).await);
        }
        self.pieces.learn(&response);
        location(&response)
    }

    /// Sends the rest of `file`, which has the size of `blob`, and ends the upload as its digest.
    pub(crate) async fn upload(
        &self,
        blob: &Descriptor,
        file: &Arc<File>,
        session: Session,
        watch: &dyn Watch,
    ) -> Result<()> {
        let Session { mut place, mut offset, rebuilds } = session;
        if offset > 0 {
            watch.sent(offset);
        }
        // Track the highest offset reached, and reset the failure count only when the upload gets
        // past it. Otherwise a registry that repeatedly discards the upload would cause endless
        // retries.
        let mut furthest = offset;
        let mut failures = 0;
        loop {
            watch.moves_to(&place);
            let length = self.pieces.size().min(blob.size - offset);
            let begun = Instant::now();
            let reached = Arc::new(AtomicU64::new(offset));
            let body = Body::File { file: Arc::clone(file), offset, length, reached: Arc::clone(&reached) };
            let request = async {
                match rebuilds {
                    Some(within) if length == 0 => self.finish_delta(&blob.digest, within, &place).await.map(|()| None),
                    None if offset + length == blob.size => {
                        self.finish_upload(blob, body, &place, offset).await.map(|()| None)
                    }
                    _ => self.send_chunk(body, &place, offset, length).await.map(Some),
                }
            };
            let mut request = Box::pin(request);
            let outcome = loop {
                match tokio::time::timeout(REPORT_EVERY, &mut request).await {
                    Ok(outcome) => break outcome,
                    Err(_) => watch.sent(reached.load(Ordering::Relaxed)),
                }
            };
            drop(request);
            let error = match outcome {
                Ok(None) => {
                    watch.sent(blob.size);
                    return Ok(());
                }
                Ok(Some(next)) => {
                    (place, offset) = (next, offset + length);
                    if offset > furthest {
                        (furthest, failures) = (offset, 0);
                    }
                    watch.sent(offset);
                    continue;
                }
                Err(error) => of_proxy(error, length, begun.elapsed()),
            };
            if matches!(error, Error::TooLarge { .. }) {
                if !self.pieces.shrink(length) {
                    return Err(error);
                }
            } else {
                failures += 1;
                let pause = fetch::pause(failures, transport::random(), error.retry_after());
                let (true, Some(pause)) = (is_resumable(&error) && failures < self.transport.limits().attempts, pause)
                else {
                    return Err(error);
                };
                // After a proxy timeout or repeated failures, retry with smaller chunks. Some
                // proxies time out on large requests or drop them without an error message.
                if matches!(error, Error::TooSlow { .. }) || failures > 1 {
                    self.pieces.shrink(length);
                }
                self.transport.report_retry(&error);
                tokio::time::sleep(pause).await;
            }
            match self.resume(blob, place.clone(), offset, &error).await {
                Ok(Some(found)) => (place, offset) = found,
                Ok(None) => {
                    watch.sent(blob.size);
                    return Ok(());
                }
                // Asking the registry for the upload's current offset also failed with a temporary
                // error. Keep the old offset and send the same chunk again.
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }
            watch.sent(offset);
        }
    }

    /// Returns the URL and offset at which to continue, or `None` if the blob is already complete.
    async fn resume(
        &self,
        blob: &Descriptor,
        place: String,
        offset: u64,
        error: &Error,
    ) -> Result<Option<(String, u64)>> {
        // Check whether the registry already has the blob. The PUT that completes the upload may
        // have succeeded even though its response was lost.
        if !matches!(error, Error::TooLarge { .. }) && self.blob_size(&blob.digest).await?.is_some() {
            return Ok(None);
        }
        // Ask the registry where to resume. Its answer `Range: 0-0` is ambiguous: the upload may be
        // empty or hold one byte, and `upload_status` returns offset 0 in both cases. If the
        // registry has just rejected a chunk at offset 0, resuming at 0 would fail again, so start
        // a new upload instead.
        let refused = offset == 0 && is_out_of_order(error);
        Ok(Some(match self.upload_status(&place).await? {
            Some((place, at)) if at <= blob.size && !(refused && at == 0) => (place, at),
            _ => (self.start_upload().await?, 0),
        }))
    }

    /// Sends a chunk of `length` bytes and returns the URL for the next one.
    async fn send_chunk(&self, body: Body, place: &str, offset: u64, length: u64) -> Result<String> {
        let request = self
            .upload_request(Method::PATCH, place.to_owned())
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_RANGE, format!("{offset}-{}", offset + length - 1))
            .body(body);
        let response = self.transport.send(&self.target, &request).await?;
        if !matches!(response.status(), StatusCode::ACCEPTED | StatusCode::NO_CONTENT) {
            return Err(transport::refused(&Method::PATCH, response).await);
        }
        location(&response)
    }

    async fn finish_upload(&self, blob: &Descriptor, body: Body, place: &str, offset: u64) -> Result<()> {
        let length = blob.size - offset;
        let target = with_digest(place, &blob.digest);
        let mut request = self.upload_request(Method::PUT, target).header(CONTENT_TYPE, "application/octet-stream");
        if length > 0 {
            if offset > 0 {
                request = request.header(CONTENT_RANGE, format!("{offset}-{}", blob.size - 1));
            }
            request = request.body(body);
        }
        let response = self.transport.send(&self.target, &request).await?;
        accepted(response).await.map(drop)
    }

    async fn finish_delta(&self, digest: &Digest, within: Duration, place: &str) -> Result<()> {
        let request = self.upload_request(Method::PUT, format!("{}&{AS_DELTA}=1", with_digest(place, digest)));
        accepted(self.until_done(&self.target, &request, within).await?).await.map(drop)
    }

    async fn upload_status(&self, place: &str) -> Result<Option<(String, u64)>> {
        let request = self.upload_request(Method::GET, place.to_owned());
        let response = self.transport.send(&self.target, &request).await?;
        if !response.status().is_success() {
            return Ok(None);
        }
        self.pieces.learn(&response);
        let range = header(&response, &RANGE).unwrap_or_default();
        let last = range.trim_start_matches("bytes=").split_once('-').and_then(|(_, last)| last.parse::<u64>().ok());
        // Treat `Range: 0-0` as an empty upload, although it can also mean that one byte was
        // received. In that rare case the next chunk is rejected and the upload starts again.
        let offset = last.filter(|last| *last > 0).map_or(0, |last| last + 1);
        Ok(Some((location(&response).unwrap_or_else(|_| place.to_owned()), offset)))
    }

    fn upload_request(&self, method: Method, target: String) -> Request {
        Request::new(method, target, self.scopes(&self.target))
    }
}

fn with_digest(place: &str, digest: &Digest) -> String {
    let joint = if place.contains('?') { '&' } else { '?' };
    format!("{place}{joint}digest={}", encode(&digest.to_string()))
}

/// Converts an HTTP status error from an upload into a more specific error if the status indicates
/// that a proxy rejected the request as too large or too slow.
fn of_proxy(error: Error, bytes: u64, after: Duration) -> Error {
    match error {
        Error::Status { status: StatusCode::PAYLOAD_TOO_LARGE, host, .. } => Error::TooLarge { host, bytes },
        Error::Status { status, host, .. } if matches!(status.as_u16(), 408 | 499 | 504) => {
            Error::TooSlow { host, status, after }
        }
        error => error,
    }
}

fn is_resumable(error: &Error) -> bool {
    error.is_transient() || is_out_of_order(error) || error.is_not_found()
}

/// Checks that a PUT succeeded and was not answered by a login page. Returns the response headers.
pub(super) async fn accepted(response: Response) -> Result<HeaderMap> {
    if !matches!(response.status().as_u16(), 200 | 201 | 202 | 204) {
        return Err(transport::refused(&Method::PUT, response).await);
    }
    let url = response.url().clone();
    let headers = response.headers().clone();
    // Read the body to check whether a proxy answered with a login page. The status already shows
    // success, so treat an unreadable body as empty.
    let body = transport::bounded(response, ANSWER_MAX).await.unwrap_or_default();
    if transport::is_web_page(false, &body) { Err(Error::web_page(&url)) } else { Ok(headers) }
}

fn is_out_of_order(error: &Error) -> bool {
    matches!(error, Error::Status { status: StatusCode::RANGE_NOT_SATISFIABLE, .. })
}

fn location(response: &Response) -> Result<String> {
    let url = response.url();
    let text = header(response, &LOCATION).ok_or_else(|| Error::protocol(url, "began an upload without a Location"))?;
    let next = url.join(&text).map_err(|_| Error::protocol(url, "sent an upload Location that is not a URL"))?;
    if url.scheme() == "https" && next.scheme() != "https" {
        // A registry behind a TLS-terminating proxy often returns an `http://` upload URL although
        // it was reached over https. If the host is the same, switch the URL back to https.
        let same = next.host_str() == url.host_str();
        let mut fixed = next.clone();
        if same && fixed.set_scheme("https").is_ok() {
            let _ = fixed.set_port(url.port());
            return Ok(fixed.to_string());
        }
        return Err(Error::protocol(url, "moves an upload from https to plain http, which is refused"));
    }
    Ok(next.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_shrink_down_to_the_registry_minimum() {
        let pieces = Pieces::default();
        assert_eq!(pieces.size(), PIECE_MAX);
        let mut sizes = Vec::new();
        let mut sent = 25_000_000;
        while pieces.shrink(sent) {
            sent = pieces.size();
            sizes.push(sent >> 10);
        }
        assert_eq!(sizes, [16 << 10, 8 << 10, 4 << 10, 2 << 10, 1 << 10, 512]);
        let wants_5_mib = Pieces { smallest: AtomicU64::new(5 << 20), ..Pieces::default() };
        assert!(wants_5_mib.shrink(25_000_000) && wants_5_mib.shrink(8 << 20));
        assert_eq!(wants_5_mib.size(), 5 << 20);
        assert!(!wants_5_mib.shrink(5 << 20));
        let wants_64_mib = Pieces { smallest: AtomicU64::new(64 << 20), ..Pieces::default() };
        assert_eq!(wants_64_mib.size(), 64 << 20);
    }
}

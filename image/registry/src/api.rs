//! Request handling for the OCI distribution-spec 1.1 API.
//!
//! All client input is validated here: manifest size and syntax, upload order and digest, and
//! names. Content becomes visible only when it is complete and verified. Tags are written last.

mod blob;
mod body;
mod listing;
mod manifest;
mod reply;
mod upload;

pub use reply::Answer;

use super::error::{Code, Refusal};
use super::route::{self, Route};
use super::stats::Stats;
use super::upload::Uploads;
use super::users::Users;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode};
use hyper::body::Body;
use image::repositories::Storage;
use oci::digest::Digest;
use reply::{Reply, accepted, blob_unknown, full, json, refuse, status, text};
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tracing::{debug, warn};
use upload::upload_answer;

/// Maximum number of registry requests that may block at the same time on disk I/O or on the
/// garbage collector's lock. Each blocked request occupies a thread. The value is far below tokio's
/// thread limit, so that threads remain for other requests.
const WAITING_MAX: usize = 64;
/// Maximum number of concurrent password checks. Each takes tens of milliseconds of CPU time.
const VERIFYING_MAX: usize = 2;

const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const SUBJECT: HeaderName = HeaderName::from_static("oci-subject");
const FILTERS: HeaderName = HeaderName::from_static("oci-filters-applied");
const TAG: HeaderName = HeaderName::from_static("oci-tag");
const UPLOAD_ID: HeaderName = HeaderName::from_static("docker-upload-uuid");
const VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

/// A registry's request handler and shared state.
#[derive(Debug)]
pub struct Registry {
    storage: Storage,
    uploads: Uploads,
    users: Option<Arc<Users>>,
    read_only: bool,
    fixed_tags: bool,
    log: Log,
    pushes: Option<mpsc::Sender<Push>>,
    silence_max: Duration,
    waiting: Semaphore,
    verifying: Semaphore,
    stats: Arc<Stats>,
}

/// The client's IP address. The server adds it as a request extension, so clients cannot forge it.
#[derive(Debug, Clone, Copy)]
pub struct Client(pub IpAddr);

/// A notification that a client has pushed a manifest. All blobs that the manifest requires are
/// already in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Push {
    /// Name of the repository.
    pub repository: String,
    /// Tags that now point at the manifest; none if it was pushed by digest alone.
    pub tags: Vec<String>,
    /// Digest of the manifest.
    pub digest: Digest,
}

/// A callback that writes one log line.
type Writer = dyn Fn(&str) + Send + Sync;

/// The optional audit log.
#[derive(Default)]
struct Log(Option<Box<Writer>>);

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Log").field(&self.0.is_some()).finish()
    }
}

impl Registry {
    /// Creates a registry. With `users`, every request must authenticate. With `read_only`, all
    /// writes are rejected.
    pub fn new(storage: Storage, users: Option<Users>, read_only: bool) -> Self {
        let uploads = Uploads::default();
        uploads.sweep_abandoned(&storage);
        Self {
            storage,
            uploads,
            users: users.map(Arc::new),
            read_only,
            fixed_tags: false,
            log: Log::default(),
            pushes: None,
            silence_max: body::SILENCE_MAX,
            waiting: Semaphore::new(WAITING_MAX),
            verifying: Semaphore::new(VERIFYING_MAX),
            stats: Arc::default(),
        }
    }

    /// Makes tags immutable if `fixed` is set. A deleted tag can still be pushed again.
    #[must_use]
    pub fn fixed_tags(mut self, fixed: bool) -> Self {
        self.fixed_tags = fixed;
        self
    }

    /// Sends one JSON line to `log` for every write request and failed authentication.
    #[must_use]
    pub fn logging(mut self, log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.log = Log(Some(Box::new(log)));
        self
    }

    /// Sends a notification to the channel `pushes` whenever a client pushes a manifest. If the
    /// channel is full, the notification is dropped so that the client is not delayed.
    #[must_use]
    pub fn announcing(mut self, pushes: mpsc::Sender<Push>) -> Self {
        self.pushes = Some(pushes);
        self
    }

    /// Sets the idle timeout for request bodies. The default is one minute.
    #[must_use]
    pub fn silence_max(mut self, silence_max: Duration) -> Self {
        self.silence_max = silence_max;
        self
    }

    /// Returns the counters of requests and traffic.
    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.stats)
    }

    /// Removes stale temporary files and leases, and uploads idle for a day. Call it hourly.
    pub fn sweep(&self) {
        self.uploads.sweep_abandoned(&self.storage);
        self.storage.sweep();
        self.storage.blobs.release_expired(std::time::Instant::now());
    }

    /// Handles one request, turning errors into error responses.
    ///
    /// If the future is dropped during an upload, the bytes already written are kept.
    pub async fn answer<B>(&self, request: Request<B>) -> Answer
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let head = request.method() == Method::HEAD;
        let client = request.extensions().get::<Client>().map_or_else(|| "-".to_owned(), |client| client.0.to_string());
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let mut user = None;
        let began = Instant::now();
        let mut answer = match self.dispatch(request, &client, &mut user).await {
            Ok(answer) => answer,
            Err(refusal) => {
                if let Some(cause) = &refusal.cause {
                    // Log the details of an internal error here, because the response tells the
                    // client only the error kind.
                    warn!(%method, path, cause, "failed to answer");
                }
                refuse(&refusal)
            }
        };
        self.stats.count(&method, &path, answer.status(), began.elapsed());
        let status = answer.status().as_u16();
        debug!(client, user, %method, path, status, "answered");
        if let Some(log) = &self.log.0
            && (!matches!(method, Method::GET | Method::HEAD) || answer.status() == StatusCode::UNAUTHORIZED)
        {
            let digest = answer.headers().get(&DIGEST).and_then(|value| value.to_str().ok());
            let line = serde_json::json!({
                "client": client, "user": user, "method": method.as_str(), "path": path, "status": status, "digest": digest,
            });
            log(&line.to_string());
        }
        answer.headers_mut().insert(VERSION, "registry/2.0".parse().expect("a valid header value"));
        if head {
            let (parts, _) = answer.into_parts();
            answer = Response::from_parts(parts, full(Bytes::new()));
        }
        answer
    }

    /// Authenticates a request and returns the user name.
    async fn admit(&self, users: &Arc<Users>, headers: &HeaderMap, client: &str) -> Result<String, Refusal> {
        let authorization = text(headers, &AUTHORIZATION).map(str::to_owned);
        if let Some(user) = users.known(authorization.as_deref())? {
            return Ok(user);
        }
        let _turn = self.verifying.acquire().await.map_err(io::Error::other)?;
        let users = Arc::clone(users);
        let client = client.to_owned();
        let judged = tokio::task::spawn_blocking(move || users.check(authorization.as_deref(), &client));
        judged.await.map_err(|error| Refusal::from(io::Error::other(error)))?
    }

    /// Runs `work`, which may block on disk or garbage collection, without stalling other tasks.
    async fn off<T>(&self, work: impl FnOnce() -> Result<T, Refusal>) -> Result<T, Refusal> {
        let _turn = self.waiting.acquire().await.map_err(io::Error::other)?;
        tokio::task::block_in_place(work)
    }

    async fn dispatch<B>(&self, request: Request<B>, client: &str, user: &mut Option<String>) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let (parts, body) = request.into_parts();
        if let Some(users) = &self.users {
            *user = Some(self.admit(users, &parts.headers, client).await?);
        }
        // Identify the client for the limit on concurrent uploads: by user name, or by IP address
        // if authentication is off.
        let whose = user.clone().unwrap_or_else(|| client.to_owned());
        let route = route::parse(&parts.method, parts.uri.path())?;
        let write = !matches!(parts.method, Method::GET | Method::HEAD);
        if write && self.read_only {
            return Err(
                Refusal::new(Code::Unsupported, "this registry is read-only").header(http::header::ALLOW, "GET, HEAD")
            );
        }
        let query = route::query(parts.uri.query());
        let headers = &parts.headers;
        match (route, &parts.method) {
            (Route::Base, _) => Ok(json(StatusCode::OK, b"{}".to_vec())),
            (Route::Catalog, _) => self.off(|| self.catalog(&query)).await,
            (Route::Tags { repository }, _) => self.off(|| self.tags(&repository, &query)).await,
            (Route::Referrers { repository, digest }, _) => {
                self.off(|| self.referrers(&repository, &digest, &query)).await
            }
            (Route::Blob { repository, digest }, &Method::DELETE) => {
                if self.off(|| Ok(self.storage.delete_blob(&repository, &digest)?)).await? {
                    accepted()
                } else {
                    Err(blob_unknown())
                }
            }
            // Handle HEAD of a blob as blocking work. Besides looking the blob up, it protects the
            // blob from garbage collection, and may have to wait for the collector's lock to do so.
            (Route::Blob { repository, digest }, &Method::HEAD) => {
                self.off(|| self.blob(&repository, &digest, headers, true)).await
            }
            (Route::Blob { repository, digest }, _) => self.blob(&repository, &digest, headers, false),
            (Route::Manifest { repository, name }, &Method::PUT) => {
                self.put_manifest(&repository, name, headers, &query, body).await
            }
            (Route::Manifest { repository, name }, &Method::DELETE) => {
                self.off(|| self.delete_manifest(&repository, &name)).await
            }
            (Route::Manifest { repository, name }, _) => self.manifest(&repository, &name, headers),
            (Route::Uploads { repository }, _) => self.start_upload(&repository, &whose, headers, &query, body).await,
            (Route::Upload { repository, id }, method) => {
                let upload = self.uploads.find(&self.storage, &repository, &id)?;
                let Ok(mut upload) = upload.try_lock_owned() else {
                    return Err(Refusal::new(Code::TooManyRequests, "another request is busy with this upload"));
                };
                match *method {
                    Method::PATCH => self.patch_upload(&repository, &mut upload, headers, body).await,
                    Method::PUT => self.finish_upload(&repository, &mut upload, headers, &query, body).await,
                    Method::DELETE => {
                        upload.cancel();
                        self.uploads.forget(&id);
                        Ok(status(StatusCode::NO_CONTENT))
                    }
                    _ => Ok(upload_answer(StatusCode::NO_CONTENT, &repository, &upload)),
                }
            }
        }
    }
}

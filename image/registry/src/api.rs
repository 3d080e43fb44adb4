//! Request handling for the OCI distribution-spec 1.1 API.
//!
//! All client input is validated here: manifest size and syntax, upload order and digest, and
//! names. Content becomes visible only when it is complete and verified. Tags are written last.

mod admission;
mod auth;
mod blob;
mod body;
mod cached;
mod changes;
mod conditions;
mod delete;
mod deltas;
mod listing;
mod manage;
mod manifest;
mod quota;
mod reply;
mod upkeep;
mod upload;

pub use changes::lock_name;
pub use delete::Deletion;
pub use manage::{Expired, RepositoryInfo, TagInfo};
pub use reply::Answer;
pub use upkeep::Failure;

use super::accounts::Accounts;
use super::cluster::Cluster;
use super::contents::Reader;
use super::error::{Code, Refusal};
use super::ledger::Ledger;
use super::party::{self, PARTY, RESERVED_ONE_IN};
use super::route::{self, Route};
use super::stats::Stats;
use super::upload::Uploads;
use super::users::Users;
use super::webhooks::Webhooks;
use auth::{Target, Visitor};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, Method, Request, Response, StatusCode};
use hyper::body::Body;
use image::remote::transport::DELTAS;
use image::repositories::Storage;
use oci::digest::Digest;
use reply::{Reply, accepted, full, json, refuse};
use serve::limiter::Limiter;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

/// Maximum number of open connections. A further one replaces one without an account.
pub(crate) const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of registry requests that may block at the same time on disk I/O or on the
/// garbage collector's lock. Each blocked request occupies a thread. The value is far below tokio's
/// thread limit, so that threads remain for other requests.
const WAITING_MAX: usize = 64;
/// The part of one project. Each such request can hold a list of all the project's manifests.
const PROJECT_WAITING_MAX: usize = 6;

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
    deltas: image::deltas::Cache,
    accounts: Option<Arc<dyn Accounts>>,
    /// Set while the registry serves everybody because it has never seen an account.
    is_open: AtomicBool,
    cluster: Option<Arc<dyn Cluster>>,
    cache: Mutex<Option<Arc<crate::cache::Cache>>>,
    proxies: Proxies,
    reader: Reader,
    ledger: Ledger,
    webhooks: Webhooks,
    upkeep: Mutex<BTreeMap<String, upkeep::Upkeep>>,
    /// Wakes the garbage collection.
    has_garbage: Notify,
    read_only: bool,
    fixed_tags: bool,
    log: Log,
    pushes: Option<mpsc::Sender<Push>>,
    silence_max: Duration,
    waiting: Limiter,
    admission: admission::Admission,
    stats: Arc<Stats>,
}

/// The client's IP address. The server adds it as a request extension, so clients cannot forge it.
#[derive(Debug, Clone, Copy)]
pub struct Client(pub IpAddr);

/// The request extension that marks a connection with TLS.
#[derive(Debug, Clone, Copy)]
pub struct Encrypted;

/// The request extension with the account of a client that the server has authenticated itself.
#[derive(Debug, Clone)]
pub struct Authenticated(pub super::accounts::Account);

/// A function that recognizes the addresses of trusted proxies.
struct Proxies(Box<dyn Fn(IpAddr) -> bool + Send + Sync>);

impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proxies")
    }
}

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
        let webhooks = Webhooks::new(storage.uploads().with_file_name("webhooks"));
        Self {
            storage,
            uploads,
            deltas: Default::default(),
            accounts: users.map(|users| Arc::new(users) as Arc<dyn Accounts>),
            is_open: AtomicBool::new(false),
            cluster: None,
            cache: Mutex::default(),
            proxies: Proxies(Box::new(|_| false)),
            reader: Reader::default(),
            ledger: Ledger::default(),
            webhooks,
            upkeep: Mutex::default(),
            has_garbage: Notify::new(),
            read_only,
            fixed_tags: false,
            log: Log::default(),
            pushes: None,
            silence_max: body::SILENCE_MAX,
            waiting: Limiter::new(WAITING_MAX, WAITING_MAX / RESERVED_ONE_IN).with_share_max(PROJECT_WAITING_MAX),
            admission: admission::Admission::default(),
            stats: Arc::default(),
        }
    }

    /// Checks every request against `accounts`, and applies the settings of their projects.
    #[must_use]
    pub fn with_accounts(mut self, accounts: Arc<dyn Accounts>) -> Self {
        self.accounts = Some(accounts);
        self
    }

    /// Serves everybody until there is a first account or project. It then stays closed. Call it
    /// after [`Self::with_accounts`].
    #[must_use]
    pub fn open_without_accounts(mut self) -> Self {
        self.is_open = AtomicBool::new(self.accounts.as_ref().is_none_or(|accounts| accounts.is_empty()));
        self
    }

    /// Connects the registry to its host or mesh. Without one, retention deletes nothing.
    #[must_use]
    pub fn with_cluster(mut self, cluster: Arc<dyn Cluster>) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// Takes the client's address from `X-Forwarded-For` if `is_proxy` accepts the peer. Otherwise
    /// all clients behind a proxy share one limit on wrong passwords.
    #[must_use]
    pub fn trusting(mut self, is_proxy: impl Fn(IpAddr) -> bool + Send + Sync + 'static) -> Self {
        self.proxies = Proxies(Box::new(is_proxy));
        self
    }

    /// Lets webhooks reach these loopback, link-local or container addresses.
    #[must_use]
    pub fn allowing_webhooks_to(mut self, addresses: Vec<IpAddr>) -> Self {
        self.webhooks.guard.allowed = addresses;
        self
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

    /// Removes stale files, folders and leases, and uploads idle for a day. Call it hourly.
    pub fn sweep(&self) {
        self.uploads.sweep_abandoned(&self.storage);
        self.deltas.trim(Instant::now());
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
        let (parts, body) = request.into_parts();
        let head = parts.method == Method::HEAD;
        let method = parts.method.clone();
        let path = parts.uri.path();
        let mut visitor = self.stranger(&parts);
        let began = Instant::now();
        let mut answer = match self.dispatch(&parts, &mut visitor, body).await {
            Ok(answer) => answer,
            Err(refusal) => {
                if let Some(cause) = &refusal.cause {
                    // Log the details of an internal error here, because the response tells the
                    // client only the error kind.
                    warn!(%method, path, cause, "failed to answer");
                }
                refuse(&self.challenge(&parts, refusal))
            }
        };
        let client = visitor.address.to_string();
        let user = visitor.user;
        self.stats.count(&method, path, answer.status(), began.elapsed());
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
        reply::set(answer.headers_mut(), DELTAS.0, DELTAS.1);
        if head {
            let (parts, _) = answer.into_parts();
            answer = Response::from_parts(parts, full(Bytes::new()));
        }
        answer
    }

    /// Counts a request that another registry will answer towards its client's share of this one.
    pub async fn admit_forwarded(&self, parts: &Parts) -> Result<Vec<Arc<dyn Send + Sync>>, Refusal> {
        let mut visitor = self.stranger(parts);
        // Wrong credentials leave the client anonymous. The other registry sends the challenge.
        let _ = self.admission.login(visitor.address, self.identify(parts, &mut visitor)).await;
        self.admission.forward(&party::of(&visitor.rights), visitor.address, parts.extensions.get()).await
    }

    /// Runs `work`, which may block on disk or garbage collection, without stalling other tasks.
    async fn off<T>(&self, work: impl FnOnce() -> Result<T, Refusal>) -> Result<T, Refusal> {
        let _turn = self.waiting.acquire(&party::current()).await;
        tokio::task::block_in_place(work)
    }

    async fn dispatch<B>(&self, parts: &Parts, visitor: &mut Visitor, body: B) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let route = route::parse(&parts.method, parts.uri.path())?;
        if route == Route::Token {
            let address = visitor.address;
            let issue = async {
                let form = self.bounded(body, &parts.headers, auth::FORM_BYTES_MAX).await?;
                self.token(parts, visitor, &form).await
            };
            return self.admission.login(address, issue).await;
        }
        self.admission.login(visitor.address, self.identify(parts, visitor)).await?;
        let party = party::of(&visitor.rights);
        let connection = parts.extensions.get::<Arc<serve::Connection>>();
        if let Some(connection) = connection.filter(|_| visitor.user.is_some()) {
            // Beyond the share, the connection works but can be displaced.
            connection.assign(&self.admission.connections, &party);
        }
        let slot = self.admission.request(&party, visitor.address, connection);
        if slot.is_err() {
            // A client with an account begins without credentials, and needs the challenge.
            self.require_credentials(parts, visitor)?;
        }
        let slot = slot?;
        let answer = PARTY.scope(party.clone(), self.dispatch_identified(route, parts, visitor, body)).await?;
        self.admission.hold(&party, slot, answer)
    }

    async fn dispatch_identified<B>(&self, route: Route, parts: &Parts, visitor: &Visitor, body: B) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let query = route::query(parts.uri.query());
        if let Some(reply) = self.cached(&route, parts, visitor, &query).await {
            return reply;
        }
        let Some(repository) = route.repository() else { return self.overview(&route, parts, visitor, &query).await };
        let target = self.authorize(visitor, repository, route.writes(&parts.method))?;
        if self.read_only && !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(
                Refusal::new(Code::Unsupported, "this registry is read-only").header(http::header::ALLOW, "GET, HEAD")
            );
        }
        let reply = self.act(&route, &target, parts, &query, body).await;
        if reply.as_ref().is_err_and(|refusal| refusal.is_over_quota) {
            self.refuse_push(&target).await;
        }
        reply
    }

    /// Answers a request that names no repository.
    async fn overview(&self, route: &Route, parts: &Parts, visitor: &Visitor, query: &[(String, String)]) -> Reply {
        // podman searches without credentials first, and sends them only after a refusal. docker
        // never answers a challenge here, and marks its requests with this header.
        let is_docker = *route == Route::Search && parts.headers.contains_key("x-docker-token");
        if *route != Route::Ping && !is_docker {
            self.require_credentials(parts, visitor)?;
        }
        match route {
            Route::Catalog => self.off(|| self.catalog(visitor, query)).await,
            Route::Search => self.off(|| self.search(visitor, query)).await,
            Route::Ping => Ok(json(StatusCode::OK, br#"{"standalone":true}"#.to_vec())),
            _ => Ok(json(StatusCode::OK, b"{}".to_vec())),
        }
    }

    /// Answers a request to a repository, after the check of the client's rights.
    async fn act<B>(
        &self,
        route: &Route,
        target: &Target<'_>,
        parts: &Parts,
        query: &[(String, String)],
        body: B,
    ) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let repository = target.repository;
        let headers = &parts.headers;
        let delete = |deletion: Deletion| async move {
            let write = conditions::tag_write(headers)?;
            self.delete_if(&target.visitor.name(), repository, &deletion, true, write).await
        };
        match (route, &parts.method) {
            (Route::Tags { .. }, _) => self.off(|| self.tag_list(repository, query)).await,
            (Route::Referrers { digest, .. }, _) => self.off(|| self.referrers(repository, digest, query)).await,
            (Route::Blob { digest, .. }, &Method::DELETE) => {
                delete(Deletion::Blob(*digest)).await.and_then(|()| accepted())
            }
            (Route::Blob { digest, .. }, method) => self.blob(target, digest, headers, method == Method::HEAD).await,
            (Route::Manifest { name, .. }, &Method::PUT) => self.put_manifest(target, name, parts, query, body).await,
            (Route::Manifest { name, .. }, &Method::DELETE) => {
                delete(Deletion::Image(name.clone())).await.and_then(|()| accepted())
            }
            (Route::Manifest { name, .. }, _) => {
                match name {
                    route::Name::Tag(_) => self.await_retention(target).await,
                    route::Name::Digest(digest) => self.share_platform(target, *digest),
                }
                self.dated_manifest(repository, name, headers).await
            }
            (Route::Bases { .. }, _) => Box::pin(self.bases(repository, query)).await,
            (Route::Delta { digest, .. }, _) => Box::pin(self.delta(repository, *digest, parts, query)).await,
            (Route::Uploads { .. }, _) => self.start_upload(target, headers, query, body).await,
            (Route::Upload { id, .. }, _) => self.continue_upload(target, id, parts, query, body).await,
            (Route::Base | Route::Catalog | Route::Token | Route::Ping | Route::Search, _) => {
                Err(Refusal::new(Code::Unsupported, "the endpoint belongs to no repository"))
            }
        }
    }
}

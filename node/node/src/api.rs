//! The node's API: JSON over HTTP/1.1 on a unix socket, and optionally over TLS.
//!
//! Each endpoint requires a role. Each response carries a request id, and errors are RFC 9457
//! problem details.

mod audit;
mod backup;
mod browser;
mod builder;
mod certificates;
pub mod command;
mod containers;
pub mod describe;
mod drain;
mod exec;
mod features;
mod feed;
mod homes;
mod images;
mod keys;
mod kv;
mod mesh;
mod mirrors;
mod nodes;
mod observe;
mod prometheus;
mod recovery;
mod redact;
pub(crate) mod relay;
mod reply;
pub mod route;
pub mod routes;
mod secrets;
mod services;
pub mod standalone;
pub(crate) mod standby;
mod stream;
mod terminal;
pub mod tls;
mod volumes;

use super::fleet::{Fleet, NodeProcess};
use super::journal::Journal;
use super::volumes::Volumes;
use super::{Clock, End, Handle};
use crate::images::mirror::Pushes;
use crate::instances::worker::Worker;
use crate::routes::certificates::Certificates;
use crate::routes::edge::Edge;
use access::Role;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use p2p::Mesh;
use p2p::mesh::Actor;
use reply::{Body, Problem};
use route::Op;
use service::FileKind;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::sync::{Semaphore, oneshot};
use tracing::{debug, info};

/// Maximum body size of restore and key-value requests. Large enough for a backup of 100,000 small
/// table rows.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Maximum body size of ordinary requests. Large enough for a service spec in which every list has
/// its maximum allowed length.
const BODY_BYTES_USUAL: usize = 4 << 20;
/// Timeout for receiving a request body.
const BODY_WITHIN: std::time::Duration = std::time::Duration::from_secs(60);
/// Maximum number of concurrent API connections, including the long-lived connections of clients
/// that watch for changes.
const CONNECTIONS_MAX: usize = 512;
/// Maximum time that an API write waits for the local disk. After that, the client is told that the
/// outcome is unknown.
///
/// Replication to peers has a separate, much shorter timeout. If only replication times out, the
/// write succeeds and reports its durability as `local`.
pub(super) const WRITE_WAIT_MS: u64 = 10_000;

/// On the unix socket, the header with which `shoal ui` passes the address of a browser.
const PAGE_HEADER: &str = "shoal-page";
/// On the unix socket, the header with which a caller limits itself to the role reader.
const ROLE_HEADER: &str = "shoal-role";

/// State shared by all request handlers.
#[derive(Debug)]
pub struct Context {
    pub(super) mesh: Mesh,
    pub(super) handle: Handle,
    pub(super) worker: Worker,
    pub(super) certificates: Certificates,
    pub(super) journal: Arc<Journal>,
    pub(super) pushes: Arc<Pushes>,
    pub(super) volumes: Volumes,
    pub(super) edge: Edge,
    pub(super) fleet: Fleet,
    pub(super) clock: Clock,
    pub(super) socket: PathBuf,
    /// The URL and certificate details of the API's TLS listener, or `None` if TLS is disabled.
    pub(super) told: Option<client::view::ApiEndpoint>,
    feeds: feed::Feeds,
    audit: audit::Audit,
    /// Prevents two concurrent requests from assigning the same published port to different
    /// services. Used ports are looked up in the scheduler's state, so a request holds this lock
    /// until its service has appeared there.
    pub(super) ports: tokio::sync::Mutex<()>,
    /// Read-locked by each remote command that stops this node, until its client has the result.
    pub(crate) stopping_commands: Arc<tokio::sync::RwLock<()>>,
    ended: Mutex<Option<oneshot::Sender<End>>>,
}

impl Context {
    /// Creates the context. `ended` is signalled when a request shuts the node down.
    #[expect(clippy::too_many_arguments, reason = "one argument per node component")]
    pub(crate) fn new(
        mesh: Mesh,
        handle: Handle,
        worker: Worker,
        certificates: Certificates,
        journal: Arc<Journal>,
        pushes: Arc<Pushes>,
        volumes: Volumes,
        edge: Edge,
        fleet: Fleet,
        clock: Clock,
        ended: oneshot::Sender<End>,
        socket: PathBuf,
        told: Option<client::view::ApiEndpoint>,
    ) -> Arc<Self> {
        Arc::new(Self {
            mesh,
            handle,
            worker,
            certificates,
            journal,
            pushes,
            volumes,
            edge,
            fleet,
            clock,
            socket,
            told,
            feeds: feed::Feeds::default(),
            audit: audit::Audit::default(),
            ports: tokio::sync::Mutex::default(),
            stopping_commands: Arc::default(),
            ended: Mutex::new(Some(ended)),
        })
    }

    fn process(&self) -> &NodeProcess {
        self.fleet.process().expect("the fleet of a node has its process")
    }

    /// Returns the request id that the caller supplied, or generates one.
    fn request_id(&self, given: Option<&str>) -> String {
        let serial = self.process().api_requests.fetch_add(1, Ordering::Relaxed);
        match given {
            Some(id) if id.len() <= 64 => id.to_owned(),
            _ => format!("{:x}-{serial:x}", self.clock.now()),
        }
    }

    /// Shuts the node down after a short delay, so that the current response can be sent.
    pub(super) fn end(&self, end: End) {
        if let Some(ended) = self.ended.lock().expect("the lock is not poisoned").take() {
            self.handle.tasks.spawn("end", async move {
                // Wait 100 ms before shutting down, so that the short HTTP response has time to
                // reach the client.
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                let _ = ended.send(end);
            });
        }
    }
}

/// A parsed API request.
#[derive(Debug)]
pub(super) struct Call {
    /// Path parameters, by their name in the route.
    pub(super) path: BTreeMap<&'static str, String>,
    /// Decoded query parameters.
    pub(super) query: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
    /// The `Last-Event-ID` header of a resumed watch.
    pub(super) last_event_id: Option<String>,
    /// The caller's identity.
    pub(super) actor: Actor,
}

impl Call {
    /// Finds the operation of a request, checks the role and the query, and reads the body.
    async fn read(parts: &Parts, body: Incoming, actor: Actor, role: Role) -> Result<(Op, Self), Problem> {
        let (route, path) = route::find(parts.method.as_str(), parts.uri.path())?;
        if role < route.role {
            return Err(Problem::new(403, "not allowed", format!("{} {} needs an operator", route.method, route.path)));
        }
        let query = route::query(parts.uri.query().unwrap_or_default())?;
        route.check(&query)?;
        let most = if matches!(route.op, Op::Restore | Op::KvPut) { BODY_BYTES_MAX } else { BODY_BYTES_USUAL };
        let body = tokio::time::timeout(BODY_WITHIN, Limited::new(body, most).collect()).await;
        let body = body.map_err(|_| Problem::bad_request("the body did not arrive in time"))?;
        let body = body.map_err(|error| Problem::bad_request(format!("the body could not be read: {error}")))?;
        let last_event_id = parts.headers.get("last-event-id").and_then(|value| value.to_str().ok()).map(str::to_owned);
        let call = Self { path, query, body: body.to_bytes().into(), last_event_id, actor };
        Ok((route.op, call))
    }

    /// Returns a path parameter, or an empty string if the route has none of this name.
    pub(super) fn part(&self, name: &str) -> &str {
        self.path.get(name).map_or("", String::as_str)
    }

    /// Returns a query parameter, unless it is absent or empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    /// Returns true if a boolean query parameter is set to true.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.query.get(name).is_some_and(|value| matches!(value.as_str(), "" | "1" | "true"))
    }

    /// Returns true if a boolean query parameter is explicitly set to false.
    pub(super) fn off(&self, name: &str) -> bool {
        self.query.get(name).is_some_and(|value| matches!(value.as_str(), "0" | "false"))
    }

    /// Parses an optional numeric query parameter.
    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let read =
            |text: &String| text.parse().map_err(|_| Problem::bad_request(format!("{name}={text}: not a number")));
        self.query.get(name).map(read).transpose()
    }

    /// Parses the body as a service spec and rejects unknown nested fields.
    ///
    /// The container config is parsed a second time on its own, because [`Self::json`] cannot
    /// detect unknown fields inside a `#[serde(flatten)]` struct.
    pub(super) fn service(&self) -> Result<service::ServiceSpec, Problem> {
        #[derive(serde::Deserialize)]
        struct Containers {
            #[serde(rename = "template")]
            _template: container::ContainerConfig,
        }
        let spec = self.json()?;
        let mut unread = Vec::new();
        let mut text = serde_json::Deserializer::from_slice(&self.body);
        let read: Result<Containers, _> = serde_ignored::deserialize(&mut text, |path| unread.push(path.to_string()));
        // Keep only the unknown fields that are nested inside a field of `template`. Unknown fields
        // directly in `template` are stored in `template.extra` and checked later.
        unread.retain(|path| path.starts_with("template.") && path.matches('.').count() > 1);
        match (read, unread.is_empty()) {
            (Ok(_), true) => Ok(spec),
            (Ok(_), false) => Err(Problem::unknown_fields(&unread)),
            (Err(error), _) => Err(Problem::bad_request(format!("invalid request body: {error}"))),
        }
    }

    /// Parses the body as JSON. Unknown fields are rejected, so that a typo is not silently
    /// ignored.
    pub(super) fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, Problem> {
        let mut unread = Vec::new();
        let mut text = serde_json::Deserializer::from_slice(&self.body);
        let read = serde_ignored::deserialize(&mut text, |path| unread.push(path.to_string()));
        let value = read.and_then(|value| text.end().map(|()| value));
        let value = value.map_err(|error| Problem::bad_request(format!("invalid request body: {error}")))?;
        if unread.is_empty() {
            return Ok(value);
        }
        Err(Problem::unknown_fields(&unread))
    }
}

/// Serves the API on a unix socket until the future is dropped.
pub(crate) async fn serve(listener: std::os::unix::net::UnixListener, context: Arc<Context>) {
    let Ok(listener) = tokio::net::UnixListener::from_std(listener) else { return };
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            // `accept` failed, probably because the process is out of file descriptors. Sleep to
            // avoid a busy loop.
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            continue;
        };
        let uid = stream.peer_cred().map_or_else(|_| "?".to_owned(), |cred| cred.uid().to_string());
        let actor = Actor { who: format!("uid {uid}"), from: "unix".to_owned() };
        let context = Arc::clone(&context);
        let tasks = context.handle.tasks.clone();
        tasks.spawn("API connection", async move {
            let service = service_fn(move |request| {
                let (context, (actor, role)) = (Arc::clone(&context), local_caller(&actor, &request));
                async move { Ok::<_, std::convert::Infallible>(answer(&context, request, actor, role).await) }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            let _ = connection.with_upgrades().await;
            drop(permit);
        });
    }
}

/// Identifies a caller on the unix socket. It is an operator unless it asks for less, because only
/// the socket's owner can connect.
fn local_caller(owner: &Actor, request: &Request<Incoming>) -> (Actor, Role) {
    let header = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let role = if header(ROLE_HEADER).is_some_and(|role| role != "operator") { Role::Reader } else { Role::Operator };
    let Some(browser) = header(PAGE_HEADER) else { return (owner.clone(), role) };
    let from = browser.parse::<std::net::SocketAddr>().map_or_else(|_| owner.from.clone(), |from| from.to_string());
    (Actor { who: page_user(&owner.who), from }, role)
}

/// Returns the name in the audit log for a local user who acts through `shoal ui`.
fn page_user(who: &str) -> String {
    format!("{who} on the web page")
}

async fn answer(context: &Arc<Context>, request: Request<Incoming>, actor: Actor, role: Role) -> Response<Body> {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let (who, began) = (actor.who.clone(), std::time::Instant::now());
    let id = context.request_id(request.headers().get("x-request-id").and_then(|value| value.to_str().ok()));
    let mut response = match dispatch(context, request, actor, role).await {
        Ok(response) => response,
        Err(problem) => {
            context.process().api_failures.fetch_add(1, Ordering::Relaxed);
            problem.response(&id)
        }
    };
    // Do not log the query or the body, which may contain secrets.
    let (status, ms) = (response.status().as_u16(), began.elapsed().as_millis());
    match method {
        hyper::Method::GET => debug!(%method, path, status, ms, who, request = id, "answered"),
        _ => info!(%method, path, status, ms, who, request = id, "answered"),
    }
    let headers = response.headers_mut();
    for (name, value) in [("x-request-id", id), ("shoal-node", context.mesh.id().to_string())] {
        if let Ok(value) = value.parse() {
            headers.insert(name, value);
        }
    }
    response
}

async fn dispatch(
    context: &Arc<Context>,
    request: Request<Incoming>,
    actor: Actor,
    role: Role,
) -> Result<Response<Body>, Problem> {
    let (parts, body) = request.into_parts();
    let (op, call) = Call::read(&parts, body, actor, role).await?;
    context.audit.record(&context.fleet, op, &call).await?;
    if relay::needs_member(op) && context.mesh.role(context.mesh.id()).await? == p2p::membership::Role::Reader {
        return relay::ask_member(context, op, &call, &parts).await;
    }
    Ok(redact::answer(op, role, execute(context, op, call, parts, role).await?).await)
}

async fn execute(
    context: &Arc<Context>,
    op: Op,
    call: Call,
    parts: Parts,
    role: Role,
) -> Result<Response<Body>, Problem> {
    match op {
        Op::Status => mesh::status(context).await,
        Op::Health => mesh::health(context).await,
        Op::Metrics => prometheus::mesh(context.process()).await,
        Op::Conditions => mesh::conditions(context).await,
        Op::Members => mesh::members(context).await,
        Op::Sites => Ok(reply::json(200, &crate::cluster::sites::all(&context.mesh).await?)),
        Op::Evict => mesh::evict(context, &call).await,
        Op::EvictCompromised => recovery::evict(context, &call).await,
        Op::RotateKeys => recovery::rotate_keys(context, &call).await,
        Op::Leave => mesh::leave(context, &call).await,
        Op::Down => mesh::down(context, &call).await,
        Op::TokenCreate => mesh::token_create(context, &call).await,
        Op::TokenList => mesh::token_list(context).await,
        Op::TokenRevoke => mesh::token_revoke(context, &call).await,
        Op::ApiTokenCreate => keys::create(context, &call).await,
        Op::ApiTokenList => keys::list(context).await,
        Op::ApiTokenRevoke => keys::revoke(context, &call).await,
        Op::ConflictList => mesh::conflicts(context).await,
        Op::ConflictResolve => mesh::resolve_conflict(context, &call).await,
        Op::Backup => backup::without_keys(context).await,
        Op::BackupWithKeys => backup::with_keys(context, &call).await,
        Op::Restore => backup::restore(context, &call).await,
        Op::Rows => kv::rows(context, &call).await,
        Op::KvList => kv::list(context, &call).await,
        Op::KvGet => kv::get(context, &call).await,
        Op::KvPut => kv::put(context, &call).await,
        Op::KvDelete => kv::delete(context, &call).await,
        Op::NodeList => nodes::list(context).await,
        Op::NodeGet => nodes::get(context, &call).await,
        Op::NodePatch => nodes::patch(context, &call).await,
        Op::NodeMoves => nodes::moves(context, &call).await,
        Op::ServiceList => services::list(context).await,
        Op::ServiceCreate => services::create(context, &call).await,
        Op::ServiceGet => services::get(context, &call).await,
        Op::ServiceUpdate => services::update(context, &call).await,
        Op::ServiceRemove => services::remove(context, &call).await,
        Op::ServiceHistory => services::history(context, &call).await,
        Op::ServiceRollback => services::rollback(context, &call).await,
        Op::ServiceNewVolumes => homes::give_up(context, &call).await,
        Op::HomeAdopt => homes::adopt(context, &call).await,
        Op::HomeForget => homes::forget(context, &call).await,
        Op::ServiceLogs => services::logs(context, &call).await,
        Op::ServiceDeployments => services::deployments(context, &call).await,
        Op::ObserveMetrics
        | Op::ObserveLogs
        | Op::ObserveTasks
        | Op::NodeMetrics
        | Op::ClusterMetrics
        | Op::ObserveTargets
        | Op::ContainerList
        | Op::ContainerGet
        | Op::ContainerStart
        | Op::ContainerStop
        | Op::ContainerRestart
        | Op::ImageList
        | Op::ImageRemove => {
            let served = observe::dispatch(&context.fleet, op, &call).await;
            served.expect("the operation needs only a fleet")
        }
        Op::ImagePin => services::pin(context, &call).await,
        Op::Instances => services::instances(context, &call).await,
        Op::Exec => exec::begin(context, &call, Request::from_parts(parts, ())).await,
        Op::Builder => builder::begin(context, &call, Request::from_parts(parts, ())).await,
        Op::Command => command::begin(context, &call, Request::from_parts(parts, ())).await,
        Op::SecretList => secrets::list(context, FileKind::Secret).await,
        Op::SecretCreate => secrets::create(context, &call, FileKind::Secret).await,
        Op::SecretGet => secrets::get(context, &call, FileKind::Secret).await,
        Op::SecretUpdate => secrets::update(context, &call, FileKind::Secret).await,
        Op::SecretRemove => secrets::remove(context, &call, FileKind::Secret).await,
        Op::ConfigList => secrets::list(context, FileKind::Config).await,
        Op::ConfigCreate => secrets::create(context, &call, FileKind::Config).await,
        Op::ConfigGet => secrets::get(context, &call, FileKind::Config).await,
        Op::ConfigUpdate => secrets::update(context, &call, FileKind::Config).await,
        Op::ConfigRemove => secrets::remove(context, &call, FileKind::Config).await,
        Op::ConfigData => secrets::config_data(context, &call).await,
        Op::CertificateList => certificates::list(context).await,
        Op::CertificateAdd => certificates::add(context, &call).await,
        Op::CertificateRetry => certificates::retry(context, &call).await,
        Op::CertificateRemove => certificates::remove(context, &call).await,
        Op::AuthorityGet => certificates::authority(context).await,
        Op::AuthorityCreate => certificates::create_authority(context, &call).await,
        Op::MirrorList => mirrors::list(context).await,
        Op::MirrorAdd => mirrors::add(context, &call).await,
        Op::MirrorGet => mirrors::get(context, &call).await,
        Op::MirrorRemove => mirrors::remove(context, &call).await,
        Op::Pushed => mirrors::pushed(context, &call).await,
        Op::VolumeList => volumes::list(context, &call).await,
        Op::VolumeCopies => volumes::copies(context, &call).await,
        Op::VolumeRemove => volumes::remove(context, &call).await,
        Op::VolumeCopy => volumes::copy(context, &call).await,
        Op::VolumeContent => volumes::content(context, &call, Request::from_parts(parts, ())).await,
        Op::HttpRouteList => routes::list(context).await,
        Op::HttpRouteGet => routes::get(context, &call).await,
        Op::HttpRoutePut => routes::put(context, &call).await,
        Op::HttpRouteRemove => routes::remove(context, &call).await,
        Op::ProxyExplain => routes::explain(context, &call).await,
        Op::ProxyStats => routes::stats(context, &call).await,
        Op::ProxyLog => routes::log(context, &call).await,
        Op::ProxySettingsGet => routes::settings(context).await,
        Op::ProxySettingsPut => routes::put_settings(context, &call).await,
        Op::Routes => services::routes(context).await,
        Op::Events => Ok(stream::events(context, &call)),
        Op::Session => Ok(reply::json(200, &browser::describe(context, &call.actor.who, role).await?)),
        Op::Login | Op::Logout => Err(Problem::bad_request("only browsers have sessions; this caller needs none")),
        Op::Terminal => terminal::begin(context, &call, Request::from_parts(parts, ())).await,
        Op::StandbyCreate => standby::create(context, &call, role).await,
        Op::OpenApi => Ok(reply::json(200, &describe::open_api())),
    }
}

#[cfg(test)]
mod tests;

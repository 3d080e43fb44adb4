//! The server of `shoal ui`: plain HTTP on a loopback address.
//!
//! It keeps the sessions of browsers and passes their requests to the node of this host. If that
//! does not answer, it serves the endpoints for this host itself.

mod upstream;

use crate::backend::{Backend, Route};
use crate::browser::{self, Admission, Browsers, User, Validity};
use crate::call::Call;
use crate::reply::{self, Answer};
use crate::router::{self, Dispatch};
use crate::server::{ROLE_HEADER, page_user};
use access::{Rights, Role};
use axum::body::Body;
use client::view::{Login, SessionView, TargetGroup, Via};
use client::{Problem, ProblemKind, request};
use fleet::targets;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use operation::{Operations, Principal};
use p2p::mesh::Actor;
use p2p::supervisor::{Spawner, Supervisor};
use serve::Limits;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, SemaphorePermit};
use upstream::{Failure, Upstream};
use web::origin::{Foreign, Site};
use web::session::{Credential, Keys};

/// Maximum number of connections, terminals included. A browser uses up to six for requests.
const CONNECTIONS_MAX: usize = 256;
/// Time for sending the headers of a request. An idle connection is closed after it too.
const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Maximum size of a request's headers. They include the cookies of all other local servers.
const HEADER_BYTES_MAX: usize = 128 * 1024;
/// Number of attempts at one request. This process takes over when the node refuses a connection.
const ATTEMPTS_MAX: usize = 4;
/// Maximum time that a request without a key waits for its turn to ask all nodes.
const SCRAPE_QUEUE_WITHIN: Duration = Duration::from_secs(20);
/// The headers that are passed to a node. No other header is, so a browser cannot choose its role.
const REQUEST_HEADERS: [&str; 5] = ["host", "accept", "accept-encoding", "content-type", "last-event-id"];
/// The further headers that are passed to a node to open a terminal.
const WEBSOCKET_HEADERS: [&str; 4] = ["connection", "upgrade", "sec-websocket-key", "sec-websocket-version"];
/// The headers that are passed to the browser. No other header is, so a node cannot set cookies.
const RESPONSE_HEADERS: [&str; 8] = [
    "content-type",
    "content-encoding",
    "content-disposition",
    "x-request-id",
    "shoal-node",
    "connection",
    "upgrade",
    "sec-websocket-accept",
];

/// The settings of `shoal ui`.
#[derive(Debug)]
pub struct Options {
    /// The socket of this host's node, which need not run.
    pub socket: PathBuf,
    /// The file that exists while this host is a member of a mesh.
    pub membership: PathBuf,
    /// The role of every session.
    pub role: Role,
    /// The operations of this host, for the time when no node answers.
    pub operations: Operations,
    /// The directories of this host's engine.
    pub roots: engine::Roots,
}

/// The one-time keys of a server.
#[derive(Debug, Clone, Default)]
pub struct OneTimeKeys(Arc<Mutex<Keys>>);

impl OneTimeKeys {
    /// Returns a key that opens one session.
    #[must_use]
    pub fn issue(&self) -> String {
        self.0.lock().expect("the lock is not poisoned").issue(Instant::now())
    }

    fn redeem(&self, key: &str) -> bool {
        self.0.lock().expect("the lock is not poisoned").redeem(key, Instant::now())
    }
}

/// Serves the page on `listener` until `stop` resolves. The listener must have a loopback address,
/// because nothing is encrypted, and `/metrics` and `/prometheus` need no key.
pub async fn serve(listener: TcpListener, options: Options, keys: OneTimeKeys, stop: impl Future<Output = ()>) {
    let Options { socket, membership, role, operations, roots } = options;
    let mut tasks = Supervisor::default();
    let server = Arc::new(Server {
        role,
        who: page_user(&format!("uid {}", rustix::process::getuid().as_raw())),
        keys,
        browsers: Browsers::new(Site::Loopback),
        upstream: Upstream::new(socket, role).await,
        membership,
        host: Backend::Host { operations: Arc::new(operations), roots, tasks: tasks.spawner() },
        scrapes: Semaphore::new(1),
        tasks: tasks.spawner(),
    });
    tokio::select! {
        () = stop => {}
        () = server.upstream.follow() => {}
        () = accept(listener, Arc::clone(&server)) => {}
    }
    tasks.stop().await;
}

async fn accept(listener: TcpListener, server: Arc<Server>) {
    let limits = Limits {
        headers_within: Some(HEADERS_WITHIN),
        header_bytes: Some(HEADER_BYTES_MAX),
        ..Limits::new(CONNECTIONS_MAX)
    };
    let handler = move |request, from| {
        let server = Arc::clone(&server);
        async move { server.respond(request, from).await.unwrap_or_else(refused) }
    };
    serve::http1(listener, None, limits, handler).await;
}

fn refused(problem: Problem) -> Response<Body> {
    let mut response = browser::protect(reply::problem(problem, &format!("ui-{:08x}", rand::random::<u32>())));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

struct Server {
    role: Role,
    /// The name of the page's user in the audit log.
    who: String,
    keys: OneTimeKeys,
    browsers: Browsers,
    upstream: Upstream,
    /// See [`Options::membership`].
    membership: PathBuf,
    host: Backend,
    /// Lets one request without a key ask all nodes at a time, because any local user can send it.
    scrapes: Semaphore,
    tasks: Spawner,
}

impl Dispatch for Server {
    fn dispatch(self: Arc<Self>, route: &'static Route, call: Call) -> BoxFuture<'static, Answer> {
        Box::pin(async move {
            if call.endpoint.is::<request::Session>() {
                return Ok(reply::ok(&self.describe(&call.principal).await?));
            }
            self.forward(route, call).await
        })
    }
}

impl Server {
    async fn respond(self: &Arc<Self>, mut request: Request<Incoming>, from: SocketAddr) -> Answer {
        self.browsers.check_site(request.headers())?;
        let actor = Actor { who: self.who.clone(), from: from.to_string() };
        let principal = Principal { is_page: true, ..Principal::new(actor, Rights::of(self.role)) };
        let credential = Credential::take(&mut request);
        if browser::is_scrape(&request) {
            let _permit = if request.uri().path() == "/metrics" { None } else { Some(self.scrape_permit().await?) };
            return self.call(principal, request).await;
        }
        // Any local user can connect, so Grafana and amtool may only read here. The fleet limits
        // the queries in progress.
        let is_foreign = browser::is_for_prometheus(&request) || request.uri().path().starts_with("/alertmanager/");
        if is_foreign && credential.is_none() {
            // Another site could open a window on one query after another, and time the answers.
            if request.headers().get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
                return Err(self.browsers.refusal(Foreign::Origin));
            }
            return self.call(Principal { rights: Rights::of(Role::Reader), ..principal }, request).await;
        }
        match self.browsers.admit(&mut request, credential)? {
            Admission::Answered(response) => Ok(response),
            Admission::Login => self.login(&principal, request).await,
            Admission::Call(User { validity, .. }) => {
                Ok(browser::stream_until(self.call(principal, request).await?, validity.ended()))
            }
        }
    }

    async fn scrape_permit(&self) -> Result<SemaphorePermit<'_>, Problem> {
        let permit = tokio::time::timeout(SCRAPE_QUEUE_WITHIN, self.scrapes.acquire()).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| {
            Problem::new(ProblemKind::Unavailable, "busy", "other scrapes of all nodes are in progress; try again")
        })
    }

    async fn login(&self, principal: &Principal, request: Request<Incoming>) -> Answer {
        let (headers, login) = browser::read_login(request).await?;
        if !matches!(login, Login::Key(key) if self.keys.redeem(&key)) {
            let detail = "the key is wrong, was used or has expired; `shoal ui --new-key` prints a new address";
            return Err(Problem::unauthenticated(detail));
        }
        Ok(self.browsers.open(&headers, self.describe(principal).await?, None))
    }

    async fn describe(&self, principal: &Principal) -> Result<SessionView, Problem> {
        let view = match self.upstream.describe().await {
            Some(view) => view,
            None if self.membership.exists() => SessionView {
                via: Via::Fallback,
                ..self.host.operations().answer(principal, request::Session).await?.into_value()?
            },
            None => self.host.operations().answer(principal, request::Session).await?.into_value()?,
        };
        Ok(SessionView { role: self.role, rights: Rights::of(self.role), user: self.who.clone(), proof: None, ..view })
    }

    async fn call(self: &Arc<Self>, principal: Principal, request: Request<Incoming>) -> Answer {
        router::route(self.clone(), principal, request.map(Body::new)).await.map(browser::protect)
    }

    /// Passes a request to the node if it answers. A change is never sent twice.
    async fn forward(&self, route: &Route, request: Call) -> Answer {
        let is_read = request.parts.method == Method::GET
            || (request.endpoint.is_foreign && request.endpoint.permission.mesh_role() != Some(Role::Operator));
        for _ in 0..ATTEMPTS_MAX {
            if !self.upstream.answers() {
                // A change on the host of a member belongs in the audit log of its mesh.
                if (!is_read || request.endpoint.is::<request::Terminal>()) && self.upstream.is_listening().await {
                    let detail = "the node of this host runs but does not answer, so it cannot record the action in \
                                  the audit log; try again, or use the command line";
                    return Err(Problem::new(ProblemKind::Unavailable, "the node did not answer", detail));
                }
                let response = route.answer(self.host.clone(), request).await?;
                return Ok(browser::stream_until(response, self.upstream.until_answers(true)));
            }
            let sent = tokio::select! {
                sent = self.upstream.send(forwarded(&request), &request.principal.actor.from) => sent,
                () = self.upstream.until_answers(false), if is_read => continue,
            };
            match sent {
                Ok(response) if request.endpoint.is::<request::ObserveTargets>() && response.status().is_success() => {
                    return self.with_own_target(response, request).await;
                }
                Ok(response) => {
                    let response = self.pass_on(response, request.parts);
                    return Ok(browser::stream_until(response, self.upstream.until_answers(false)));
                }
                Err(Failure::Broken(error)) if !is_read => {
                    let detail = format!("failed to get the node's answer: {error}; check whether the change was made");
                    return Err(Problem::new(ProblemKind::Unreachable, "the node did not answer", detail));
                }
                Err(Failure::Broken(_)) => {}
                Err(Failure::Unreachable(_)) => self.upstream.mark(false),
            }
        }
        Err(Problem::new(
            ProblemKind::Unreachable,
            "the node did not answer",
            "failed to get a complete answer from the node; try again",
        ))
    }

    /// Puts the address of this server into a node's list of the nodes that Prometheus scrapes.
    async fn with_own_target(&self, response: Response<Body>, request: Call) -> Answer {
        let own = request.header("host").map(str::to_owned);
        let own = own.filter(|_| request.input.query.get("kind") != Some("programs"));
        let Some((own, (id, name))) = own.zip(self.upstream.local_node()) else {
            return Ok(self.pass_on(response, request.parts));
        };
        let bytes = response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let mut groups: Vec<TargetGroup> = serde_json::from_slice(&bytes).map_err(|error| {
            Problem::new(ProblemKind::Unreachable, "invalid answer", format!("failed to parse the targets: {error}"))
        })?;
        targets::set_own(&mut groups, &own, id, name);
        Ok(reply::ok(&groups))
    }

    /// Prepares a node's answer for the browser. After an upgrade, joins the two connections until
    /// one closes or the session ends.
    fn pass_on(&self, mut response: Response<Body>, mut request: Parts) -> Response<Body> {
        *response.headers_mut() = only(response.headers(), &RESPONSE_HEADERS);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return response;
        }
        let node = hyper::upgrade::on(&mut response);
        self.tasks.spawn("terminal", async move {
            let Some(validity) = request.extensions.remove::<Validity>() else { return };
            let mut request = Request::from_parts(request, ());
            let Ok((node, page)) = tokio::try_join!(node, hyper::upgrade::on(&mut request)) else { return };
            let (mut from_node, mut to_node) = tokio::io::split(TokioIo::new(node));
            let (mut from_page, mut to_page) = tokio::io::split(TokioIo::new(page));
            tokio::select! {
                _ = tokio::io::copy(&mut from_node, &mut to_page) => {}
                _ = tokio::io::copy(&mut from_page, &mut to_node) => {}
                () = validity.ended() => {}
            }
        });
        response.map(|_| Body::empty())
    }
}

/// Builds the request for a node.
fn forwarded(Call { endpoint, input, parts, principal }: &Call) -> Request<Vec<u8>> {
    let mut request = Request::new(input.body.clone());
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = parts.uri.path_and_query().cloned().map(hyper::Uri::from).unwrap_or_default();
    *request.headers_mut() = only(&parts.headers, &REQUEST_HEADERS);
    if !principal.rights.is_operator() {
        request.headers_mut().insert(ROLE_HEADER, HeaderValue::from_static("reader"));
    }
    if endpoint.is::<request::ObserveTargets>() {
        // This server edits the answer, so it must not be compressed.
        request.headers_mut().remove("accept-encoding");
    }
    if endpoint.is::<request::Terminal>() {
        request.headers_mut().extend(only(&parts.headers, &WEBSOCKET_HEADERS));
    }
    request
}

/// Returns the headers with these names.
fn only(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

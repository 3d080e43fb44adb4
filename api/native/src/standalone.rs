//! The server of `shoal ui`: plain HTTP on a loopback address.
//!
//! It keeps the sessions of browsers and passes their requests to a node. If no node answers, it
//! serves the endpoints for this host itself.

mod host;
mod upstream;

use super::browser::{self, Admission, Browsers, User, Validity};
use super::reply::{Body, Problem, json};
use super::route::Op;
use super::{Call, Role, page_user};
use crate::fleet::targets;
use client::view::{Login, SessionView, TargetGroup, Via};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, HOST, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use p2p::mesh::Actor;
use p2p::supervisor::{Spawner, Supervisor};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, SemaphorePermit};
use upstream::{Failure, Target, Upstream};
use web::origin::Site;
use web::session::{Credential, Keys};

/// Maximum number of connections, terminals included. A browser uses up to six for requests.
const CONNECTIONS_MAX: usize = 256;
/// Time for sending the headers of a request. An idle connection is closed after it too.
const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Maximum size of a request's headers. They include the cookies of all other local servers.
const HEADER_BYTES_MAX: usize = 128 * 1024;
/// Number of attempts at one request: this host's node, its standbys, and this process.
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

type Answer = Result<Response<Body>, Problem>;

/// The settings of `shoal ui`.
#[derive(Debug)]
pub struct Options {
    /// The socket of this host's node, which need not run.
    pub socket: PathBuf,
    /// The role of every session.
    pub role: Role,
    /// This host, for the time when no node answers.
    pub host: observe::Host,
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
/// because nothing is encrypted and `/metrics` needs no key.
pub async fn serve(listener: TcpListener, options: Options, keys: OneTimeKeys, stop: impl Future<Output = ()>) {
    let Options { socket, role, host } = options;
    let mut tasks = Supervisor::default();
    let server = Arc::new(Server {
        role,
        who: page_user(&format!("uid {}", rustix::process::getuid().as_raw())),
        keys,
        browsers: Browsers::new(Site::Loopback),
        upstream: Upstream::new(socket, role, tasks.spawner()).await,
        host: host::Endpoints::new(host, tasks.spawner()),
        scrapes: Semaphore::new(1),
        tasks: tasks.spawner(),
    });
    tokio::select! {
        () = stop => {}
        () = server.upstream.follow() => {}
        () = accept(listener, &server) => {}
    }
    server.upstream.release_all().await;
    tasks.stop().await;
}

async fn accept(listener: TcpListener, server: &Arc<Server>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, from)) = listener.accept().await else {
            // The process is probably out of file descriptors. Sleep to avoid a busy loop.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        // A terminal outlives its HTTP connection, so each request carries the permit.
        let (permit, shared) = (Arc::new(permit), Arc::clone(server));
        let service = service_fn(move |mut request: Request<Incoming>| {
            let server = Arc::clone(&shared);
            request.extensions_mut().insert(Arc::clone(&permit));
            async move { Ok::<_, std::convert::Infallible>(server.respond(request, from).await.unwrap_or_else(refused)) }
        });
        server.tasks.spawn("page connection", async move {
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(HEADERS_WITHIN).max_buf_size(HEADER_BYTES_MAX);
            let _ = http.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
        });
    }
}

fn refused(problem: Problem) -> Response<Body> {
    let mut response = browser::protect(problem.response(&format!("ui-{:08x}", rand::random::<u32>())));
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
    host: host::Endpoints,
    /// Lets one request without a key ask all nodes at a time, because any local user can send it.
    scrapes: Semaphore,
    tasks: Spawner,
}

/// A request that has passed all checks.
struct Admitted {
    op: Op,
    call: Call,
    parts: Parts,
    from: SocketAddr,
}

impl Server {
    async fn respond(&self, mut request: Request<Incoming>, from: SocketAddr) -> Answer {
        self.browsers.check_site(request.headers())?;
        let credential = Credential::take(&mut request);
        if browser::is_scrape(&request) {
            let _permit = if request.uri().path() == "/metrics" { None } else { Some(self.scrape_permit().await?) };
            return self.call(request, from).await;
        }
        match self.browsers.admit(&mut request, credential)? {
            Admission::Answered(response) => Ok(response),
            Admission::Login => self.login(request).await,
            Admission::Call(User { validity, .. }) => {
                Ok(browser::stream_until(self.call(request, from).await?, validity.ended()))
            }
        }
    }

    async fn scrape_permit(&self) -> Result<SemaphorePermit<'_>, Problem> {
        let permit = tokio::time::timeout(SCRAPE_QUEUE_WITHIN, self.scrapes.acquire()).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| Problem::new(503, "busy", "other scrapes of all nodes are in progress; try again"))
    }

    async fn login(&self, request: Request<Incoming>) -> Answer {
        let (headers, login) = browser::read_login(request).await?;
        if !matches!(login, Login::Key(key) if self.keys.redeem(&key)) {
            let detail = "the key is wrong, was used or has expired; `shoal ui --new-key` prints a new address";
            return Err(Problem::new(401, "not authorised", detail));
        }
        Ok(self.browsers.open(&headers, self.describe().await?))
    }

    async fn describe(&self) -> Result<SessionView, Problem> {
        let view = match self.upstream.describe().await {
            Some((Target::Local, view)) => SessionView { via: Via::Local, ..view },
            Some((Target::Peer(_), view)) => SessionView { via: Via::Peer, ..view },
            None => self.host.describe(&self.who, self.role).await?,
        };
        Ok(SessionView {
            role: self.role,
            user: self.who.clone(),
            standbys: self.upstream.standbys(),
            proof: None,
            ..view
        })
    }

    async fn call(&self, request: Request<Incoming>, from: SocketAddr) -> Answer {
        let (parts, body) = request.into_parts();
        let actor = Actor { who: self.who.clone(), from: from.to_string() };
        let (op, call) = Call::read(&parts, body, actor, self.role).await?;
        Ok(browser::protect(match op {
            Op::Session => json(200, &self.describe().await?),
            _ => self.route(Admitted { op, call, parts, from }).await?,
        }))
    }

    /// Passes a request to the best node that answers. A change is never sent twice.
    async fn route(&self, request: Admitted) -> Answer {
        let is_read = request.parts.method == Method::GET;
        // `/metrics` describes this host, so no other member may answer it.
        let is_about_this_host = request.parts.uri.path() == "/metrics";
        for _ in 0..ATTEMPTS_MAX {
            let current = self.upstream.current();
            let Some(target) = current.clone().filter(|target| *target == Target::Local || !is_about_this_host) else {
                let Admitted { op, call, parts, from: _ } = request;
                // A change on the host of a member belongs in the audit log of its mesh.
                if (!is_read || op == Op::Terminal) && self.upstream.is_listening().await {
                    let detail = "the node of this host runs but does not answer, so it cannot record the action in \
                                  the audit log; try again, or use the command line";
                    return Err(Problem::new(503, "the node did not answer", detail));
                }
                let response = self.host.answer(op, &call, parts, self.role).await?;
                return Ok(browser::stream_until(response, self.upstream.replaced(current)));
            };
            let sent = tokio::select! {
                sent = self.upstream.send(&target, forwarded(&request), Some(request.from)) => sent,
                () = self.upstream.replaced(current.clone()), if is_read => continue,
            };
            match sent {
                Ok(response) if request.op == Op::ObserveTargets && response.status().is_success() => {
                    return self.with_own_target(response, request).await;
                }
                Ok(response) => {
                    let response = self.pass_on(response, request.parts);
                    return Ok(browser::stream_until(response, self.upstream.replaced(current)));
                }
                Err(Failure::Broken(error)) if !is_read => {
                    let detail = format!("failed to get the node's answer: {error}; check whether the change was made");
                    return Err(Problem::new(502, "the node did not answer", detail));
                }
                Err(Failure::Broken(_)) => {}
                Err(Failure::Unreachable(_)) => self.upstream.mark(&target, false),
            }
        }
        Err(Problem::new(502, "the node did not answer", "failed to get a complete answer from any node; try again"))
    }

    /// Puts the address of this server into a node's list of the nodes that Prometheus scrapes.
    async fn with_own_target(&self, response: Response<Body>, request: Admitted) -> Answer {
        let own = request.parts.headers.get(HOST).and_then(|host| host.to_str().ok()).map(str::to_owned);
        let own = own.filter(|_| request.call.text("kind") != Some("programs"));
        let Some((own, (id, name))) = own.zip(self.upstream.local_node()) else {
            return Ok(self.pass_on(response, request.parts));
        };
        let bytes = response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let mut groups: Vec<TargetGroup> = serde_json::from_slice(&bytes)
            .map_err(|error| Problem::new(502, "invalid answer", format!("failed to parse the targets: {error}")))?;
        targets::set_own(&mut groups, &own, id, name);
        Ok(json(200, &groups))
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
        response.map(|_| Full::default().boxed_unsync())
    }
}

/// Builds the request for a node.
fn forwarded(Admitted { op, call, parts, from: _ }: &Admitted) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::from(call.body.clone()));
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = parts.uri.path_and_query().cloned().map(hyper::Uri::from).unwrap_or_default();
    *request.headers_mut() = only(&parts.headers, &REQUEST_HEADERS);
    if *op == Op::ObserveTargets {
        // This server edits the answer, so it must not be compressed.
        request.headers_mut().remove("accept-encoding");
    }
    if *op == Op::Terminal {
        request.headers_mut().extend(only(&parts.headers, &WEBSOCKET_HEADERS));
    }
    request
}

/// Returns the headers with these names.
fn only(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

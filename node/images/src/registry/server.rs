//! Serves the registry to this node's proxy, and passes each upload to the member that began it.
//!
//! The address of an upload names that member in its query, which clients send back unchanged.

use super::handle::MeshRegistry;
use ::registry::api::{Answer, Authenticated, Client};
use ::registry::error::{Code, Refusal};
use ::registry::route::{self, Route};
use ::registry::{Account, Registry};
use access::token::{self, Verifier};
use access::{Rights, Role};
use base::peers::{self, Channel};
use base::poll;
use host::listening::{is_from_proxy, listen_for_proxy};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use image::remote::config::Loopback;
use p2p::NodeId;
use serve::{Limits, Listener};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// The channel of the streams that each carry one HTTP/1.1 request to the member with its upload.
const UPLOADS: Channel = Channel::among_members("registry-upload");
/// The query parameter that names that member.
const NODE: &str = "node";
/// The header in which the proxy names the client.
const REAL_IP: &str = "x-real-ip";
/// The loopback ports that are tried.
const PORTS: RangeInclusive<u16> = 601..=630;
/// Maximum number of connections from the proxy, and of those from other members. The registry's
/// shares admit 3,072 requests. Those and [`KEPT_ALIVE_MAX`] leave the rest to operators.
const CONNECTIONS_MAX: usize = 4_096;
/// Number of connections above which each closes after its answer. One that looks idle here may
/// still be tied to a client of the proxy that does not read.
const KEPT_ALIVE_MAX: usize = 512;
/// Time after which an idle connection is closed. The proxy closes its own ones earlier.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Maximum size of the answer to a request of an upload.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The pause after which the node tries again to listen.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The time after which a request to a member that is down fails.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// The pause between two looks at the liveness of that member.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The streams that members have opened.
struct Members(peers::Incoming);

impl Listener for Members {
    type Stream = peers::PeerStream;
    type Peer = ();

    async fn next(&mut self) -> io::Result<(peers::PeerStream, ())> {
        let (_, stream) = futures::StreamExt::next(&mut self.0).await.ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((stream, ()))
    }
}

/// The connections of the proxy. Each of them, and each request, holds a reference to `open`.
struct Counted {
    listener: TcpListener,
    open: Arc<()>,
}

impl Listener for Counted {
    type Stream = TcpStream;
    type Peer = (SocketAddr, Arc<()>);

    async fn next(&mut self) -> io::Result<(TcpStream, (SocketAddr, Arc<()>))> {
        let (stream, peer) = Listener::next(&mut self.listener).await?;
        Ok((stream, (peer, Arc::clone(&self.open))))
    }
}

/// The handler of requests.
#[derive(Clone)]
struct Server {
    registry: MeshRegistry,
    served: Arc<Registry>,
}

/// Answers requests until the node stops. `announce` gets the loopback port for the proxy.
pub async fn run(registry: MeshRegistry, served: Arc<Registry>, announce: impl FnOnce(u16)) {
    let Ok(members) = peers::accept(&registry.mesh, UPLOADS).await.map(Members) else { return };
    let attempt = || async {
        let listener = listen_for_proxy(PORTS).await.and_then(|listener| Ok((listener.local_addr()?.port(), listener)));
        registry.report_error("listen on a loopback port", listener.as_ref().err());
        listener
    };
    let (port, listener) = poll::until_ok(RETRY_AFTER, attempt).await;
    let _ = registry.loopback.set(Loopback { port, authorization: format!("Bearer {}", token::secret()) });
    announce(port);
    let limits = Limits { headers_within: Some(IDLE_MAX), ..Limits::new(CONNECTIONS_MAX) };
    let server = Server { registry, served };
    let listener = Counted { listener, open: Arc::default() };
    let for_proxy = server.clone();
    tokio::join!(
        serve::http1(listener, None, limits, move |request, peer| for_proxy.clone().answer_proxy(request, peer)),
        serve::http1(members, None, limits, move |request, ()| server.clone().answer(request)),
    );
}

/// Answers the requests on one stream, whose client the node's API has authenticated as `account`.
pub async fn serve_account(served: Arc<Registry>, account: Account, stream: tokio::io::DuplexStream) {
    let answer = |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Authenticated(account.clone()));
        let served = Arc::clone(&served);
        async move { Ok::<_, std::convert::Infallible>(served.answer(request).await) }
    };
    let mut server = hyper::server::conn::http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), hyper::service::service_fn(answer)).await {
        tracing::debug!("a connection to the registry ended: {error}");
    }
}

/// Returns the member that holds the upload which a request continues.
fn owner<B>(request: &Request<B>) -> Option<NodeId> {
    let is_upload = matches!(route::parse(request.method(), request.uri().path()), Ok(Route::Upload { .. }));
    let query = route::query(request.uri().query().filter(|_| is_upload));
    query.iter().find(|(name, _)| name == NODE)?.1.parse().ok()
}

fn note_client(request: &mut Request<Incoming>) {
    // The proxy replaces this header, unless it comes from another proxy that it trusts.
    let client = request.headers().get(REAL_IP).and_then(|value| value.to_str().ok()?.parse::<IpAddr>().ok());
    request.extensions_mut().insert(Client(client.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into())));
}

fn with_body(response: Response<Bytes>) -> Answer {
    response.map(|bytes| Full::new(bytes).map_err(|never| match never {}).boxed_unsync())
}

fn refuse(refusal: &Refusal) -> Answer {
    let mut response = Response::new(Bytes::from(refusal.body()));
    *response.status_mut() = refusal.status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    with_body(response)
}

impl Server {
    async fn answer_proxy(self, request: Request<Incoming>, (peer, open): (SocketAddr, Arc<()>)) -> Answer {
        let mut answer = self.route(request, peer).await;
        if Arc::strong_count(&open) > KEPT_ALIVE_MAX {
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        answer
    }

    async fn route(self, mut request: Request<Incoming>, peer: SocketAddr) -> Answer {
        // Any other local process could name a new address for each guess of a password.
        if request.headers().contains_key(REAL_IP) && !self.is_proxy(peer) {
            request.headers_mut().remove(REAL_IP);
        }
        let Some(owner) = owner(&request).filter(|owner| *owner != self.registry.mesh.id()) else {
            return self.answer(request).await;
        };
        note_client(&mut request);
        let (parts, body) = request.into_parts();
        let _slot = match self.served.admit_forwarded(&parts).await {
            Ok(slot) => slot,
            Err(refusal) => return refuse(&refusal),
        };
        self.forward(owner, Request::from_parts(parts, body)).await.unwrap_or_else(|error| {
            tracing::debug!(%owner, "failed to pass on a request of an upload: {error}");
            refuse(&Refusal::new(Code::BlobUploadUnknown, "the node with this upload does not answer: push again"))
        })
    }

    async fn answer(self, mut request: Request<Incoming>) -> Answer {
        let is_enabled = self.registry.settings.borrow().as_ref().is_some_and(|settings| settings.is_enabled);
        if !is_enabled {
            let refusal = Refusal::new(Code::Unsupported, "the registry is disabled");
            return refuse(&refusal.status(StatusCode::SERVICE_UNAVAILABLE));
        }
        note_client(&mut request);
        if self.is_from_this_process(&request) {
            let account = Account { name: "mirror".to_owned(), rights: Rights::of(Role::Operator) };
            request.extensions_mut().insert(Authenticated(account));
        }
        let mut answer = self.served.answer(request).await;
        let location = answer.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        let is_upload = |path: &&str| matches!(route::parse(&hyper::Method::PATCH, path), Ok(Route::Upload { .. }));
        let location = location.filter(is_upload).map(|path| format!("{path}?{NODE}={}", self.registry.mesh.id()));
        if let Some(location) = location.and_then(|text| HeaderValue::try_from(text).ok()) {
            answer.headers_mut().insert(LOCATION, location);
        }
        answer
    }

    /// A proxy that cannot change its user runs as that of the node.
    fn is_proxy(&self, peer: SocketAddr) -> bool {
        self.registry.loopback.get().is_some_and(|own| is_from_proxy(peer, own.port))
    }

    fn is_from_this_process(&self, request: &Request<Incoming>) -> bool {
        let given = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let pair = given.zip(self.registry.loopback.get());
        pair.is_some_and(|(given, own)| Verifier::of(given) == Verifier::of(&own.authorization))
    }

    /// Sends a request to `owner`, which authenticates it.
    async fn forward(&self, owner: NodeId, request: Request<Incoming>) -> io::Result<Answer> {
        if !self.registry.live_members().await?.contains(&owner) {
            return Err(io::Error::other("it is no live member"));
        }
        let stream = peers::open(&self.registry.mesh, UPLOADS, owner).await.map_err(io::Error::other)?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;
        let exchange = async {
            let (parts, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(io::Error::other)?;
            Ok(with_body(Response::from_parts(parts, body.to_bytes())))
        };
        // The connection may end while the whole answer waits to be read.
        let connection = async {
            drop(connection.await);
            std::future::pending().await
        };
        tokio::select! {
            answer = exchange => answer,
            answer = connection => answer,
            () = self.registry.gone(owner, CHECK_EVERY, LOST_AFTER) => Err(io::Error::other("it is down, or its disk hangs")),
        }
    }
}

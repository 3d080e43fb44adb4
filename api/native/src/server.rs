//! Serves the API of a running node on its unix socket and to other nodes.

use crate::backend::{Backend, Node, Route};
use crate::browser;
use crate::call::Call;
use crate::reply::{self, Answer};
use crate::router::{self, Dispatch};
use access::Role;
use axum::body::Body;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Request, Response};
use operation::Principal;
use p2p::mesh::Actor;
use serve::{Limits, WhenFull};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info};

/// Maximum number of concurrent API connections, including the long-lived connections of clients
/// that watch for changes.
pub(crate) const CONNECTIONS_MAX: usize = 512;
/// Maximum number of streams that a node serves at once, including watches.
const STREAMS_MAX: usize = 64;
/// Time in which another node must send the headers of its request.
const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// On the unix socket, the header with which `shoal ui` passes the address of a browser.
pub(crate) const PAGE_HEADER: &str = "shoal-page";
/// On the unix socket, the header with which a caller limits itself to the role reader.
pub(crate) const ROLE_HEADER: &str = "shoal-role";

/// Serves the API on a unix socket until the future is dropped.
pub(crate) async fn serve_socket(listener: std::os::unix::net::UnixListener, node: Arc<Node>) {
    let Ok(listener) = tokio::net::UnixListener::from_std(listener) else { return };
    let handler =
        move |request: Request<Incoming>, uid| answer(Arc::clone(&node), local_caller(uid, request.headers()), request);
    serve::http1(listener, None, Limits::new(CONNECTIONS_MAX), handler).await;
}

/// Serves the API to other nodes until the future is dropped.
pub(crate) async fn serve_peers(listener: impl serve::Listener<Peer = Principal>, node: Arc<Node>) {
    let limits =
        Limits { when_full: WhenFull::Close, headers_within: Some(HEADERS_WITHIN), ..Limits::new(STREAMS_MAX) };
    serve::http1(listener, None, limits, move |request, peer| answer(Arc::clone(&node), peer, request)).await;
}

/// Identifies a caller on the unix socket. It is an operator unless it asks for less, because only
/// the socket's owner can connect.
fn local_caller(uid: Option<u32>, headers: &HeaderMap) -> Principal {
    let header = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let role = if header(ROLE_HEADER).is_some_and(|role| role != "operator") { Role::Reader } else { Role::Operator };
    let owner = uid.map_or_else(|| "uid ?".to_owned(), |uid| format!("uid {uid}"));
    let browser = header(PAGE_HEADER);
    let who = if browser.is_some() { page_user(&owner) } else { owner };
    let address = browser.and_then(|text| text.parse::<SocketAddr>().ok());
    let from = address.map_or_else(|| "unix".to_owned(), |address| address.to_string());
    // `shoal ui` restricts its browsers itself, and needs more than they may use.
    Principal::new(Actor { who, from }, access::Rights::of(role))
}

/// Returns the name in the audit log for a local user who acts through `shoal ui`.
pub(crate) fn page_user(who: &str) -> String {
    format!("{who} on the web page")
}

/// Answers an authenticated request, and logs it.
pub(crate) async fn answer(node: Arc<Node>, principal: Principal, request: Request<Incoming>) -> Response<Body> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let is_read = method == hyper::Method::GET || browser::is_for_prometheus(&request);
    let who = principal.actor.who.clone();
    let began = std::time::Instant::now();
    let id = node.request_id(request.headers().get("x-request-id").and_then(|value| value.to_str().ok()));
    let mut response = match router::route(node.clone(), principal, request.map(Body::new)).await {
        Ok(response) => response,
        Err(problem) => {
            node.count_failure();
            reply::problem(problem, &id)
        }
    };
    // Do not log the query or the body, which may contain secrets.
    let status = response.status().as_u16();
    let ms = began.elapsed().as_millis();
    match is_read {
        true => debug!(%method, path, status, ms, who, request = id, "answered"),
        false => info!(%method, path, status, ms, who, request = id, "answered"),
    }
    let headers = response.headers_mut();
    for (name, value) in [("x-request-id", id), ("shoal-node", node.id().to_string())] {
        if let Ok(value) = value.parse() {
            headers.insert(name, value);
        }
    }
    response
}

impl Dispatch for Node {
    fn dispatch(self: Arc<Self>, route: &'static Route, call: Call) -> BoxFuture<'static, Answer> {
        Box::pin(async move {
            self.check_member(route.endpoint).await?;
            call.principal.confirm(&self.shared).await?;
            route.answer(Backend::Node(self), call).await
        })
    }
}

//! Accepts connections within limits, and takes each request to its handler.

use crate::auth::Policy;
use crate::reply::{Answer, Error, Reply};
use crate::request::{Query, Request, Shared};
use crate::router;
use access::{ProjectRole, Role};
use base::request_slots::RequestSlots;
use bytes::Bytes;
use client::permission::{Permission, Target};
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use serve::limiter::{Limiter, Party, Permit};
use serve::{Connection, Limits, WhenFull};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// Maximum number of connections to the address of `--consul`, and again of all granted containers
/// together. One address or container may use half of them.
const CONNECTIONS_MAX: u64 = 8192;
/// The further connections of each listener, so that no other containers can lock a container out.
const RESERVED_CONNECTIONS: usize = 16;
/// Only operators can use this fraction of the connections.
const OPERATOR_SHARE: usize = 64;
/// Each of these two sets may use this fraction of the node's file descriptors.
const DESCRIPTOR_SHARE: u64 = 4;
/// Watchers reconnect all at once after a restart of the node.
const BACKLOG: i32 = 1024;
/// The time for a request's headers, which also ends idle connections. It exceeds the 90 s after
/// which Go's clients close theirs, so they never write to a connection that is being closed.
const HEADERS_WITHIN: Duration = Duration::from_secs(100);
const HEADER_BYTES_MAX: usize = 32 << 10;
/// Consul's limit for the value of a key, which is the largest body.
const BODY_BYTES_MAX: usize = 512 << 10;
/// The time for sending a body, and for which a client may take no bytes of a response.
const PROGRESS_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of members' and readers' requests with a body, which makes 64 MiB.
const BODIES_MAX: usize = 128;

static BODIES: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(BODIES_MAX, 0));

/// A number of connections that listeners share.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    total: usize,
    free: Limiter,
}

impl Budget {
    /// Raises the process's limit on open files as far as necessary and allowed.
    pub(crate) fn new() -> Self {
        let descriptors = kernel::descriptor::raise_limit(CONNECTIONS_MAX * DESCRIPTOR_SHARE);
        let total = usize::try_from(CONNECTIONS_MAX.min(descriptors / DESCRIPTOR_SHARE)).unwrap_or_default();
        Self { total, free: Limiter::new(total, total / OPERATOR_SHARE) }
    }
}

/// Opens a listening socket in the thread's network namespace.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let socket = socket2::SockRef::from(&listener);
    socket.listen(BACKLOG)?;
    socket.set_tcp_user_timeout(Some(PROGRESS_WITHIN))?;
    Ok(listener)
}

/// A socket whose connections count towards a budget.
pub(crate) struct Listener {
    socket: TcpListener,
    budget: Budget,
    reserved: Limiter,
    /// The owner of the socket, whose share of the budget its connections use.
    party: Party,
    is_loopback: bool,
}

impl Listener {
    pub(crate) fn new(socket: std::net::TcpListener, budget: Budget, party: Party) -> io::Result<Self> {
        let is_loopback = socket.local_addr()?.ip().is_loopback();
        let reserved = Limiter::new(RESERVED_CONNECTIONS, 0);
        Ok(Self { socket: TcpListener::from_std(socket)?, budget, reserved, party, is_loopback })
    }

    /// Serves the API until the future is dropped.
    pub(crate) async fn serve(self, tls: Option<TlsAcceptor>, policy: Policy, shared: Arc<Shared>) {
        let limits = Limits {
            connections: self.budget.total,
            when_full: WhenFull::Displace,
            per_address: Some(self.budget.total / 2),
            headers_within: Some(HEADERS_WITHIN),
            header_bytes: Some(HEADER_BYTES_MAX),
        };
        let policy = Arc::new(policy);
        let callers = Limiter::new(self.budget.total, self.budget.total / OPERATOR_SHARE);
        let handler = move |request, (from, _permit)| {
            // A blocked query keeps only the future of its handler, because this box is freed.
            let admitted = Box::pin(admit(Arc::clone(&shared), Arc::clone(&policy), callers.clone(), request, from));
            async move {
                let answer = async { admitted.await?.await };
                answer.await.unwrap_or_else(Reply::from).into_response()
            }
        };
        serve::http1(self, tls, limits, handler).await;
    }
}

impl serve::Listener for Listener {
    type Stream = TcpStream;
    /// The server keeps this value for as long as the connection.
    type Peer = (SocketAddr, Arc<Permit>);

    async fn next(&mut self) -> io::Result<(TcpStream, Self::Peer)> {
        loop {
            let (stream, peer) = serve::Listener::next(&mut self.socket).await?;
            // With the sysctl `route_localnet`, neighbours can reach a loopback address.
            let is_allowed = !self.is_loopback || peer.ip().is_loopback();
            let reserved = self.reserved.try_acquire(&Party::Operators);
            if is_allowed && let Some(permit) = reserved.or_else(|| self.budget.free.try_acquire(&self.party)) {
                return Ok((stream, (peer, Arc::new(permit))));
            }
        }
    }

    fn address((peer, _): &Self::Peer) -> Option<IpAddr> {
        // All programs of a container are one client, whichever loopback address they use.
        let is_local = peer.ip().is_loopback();
        if is_local { Some([127, 0, 0, 1].into()) } else { <TcpListener as serve::Listener>::address(peer) }
    }
}

/// Checks and reads a request, and returns the future of its handler.
async fn admit(
    shared: Arc<Shared>,
    policy: Arc<Policy>,
    callers: Limiter,
    request: hyper::Request<Incoming>,
    from: SocketAddr,
) -> Result<BoxFuture<'static, Answer>, Error> {
    let (head, body) = request.into_parts();
    let mut query = Query::decode(head.uri.query().unwrap_or_default())?;
    let credential = policy.credential(&head.headers, query.take("token"))?;
    let caller = policy.caller(&shared.context, credential, from).await?;
    let party = base::party::party(&caller.principal.rights);
    if !head.extensions.get::<Arc<Connection>>().is_some_and(|connection| connection.assign(&callers, &party)) {
        return Err(Error::new(429, "your share of this node's connections is used up; close some"));
    }
    let path = head.uri.path();
    let (route, rest) = router::find(head.method.as_str(), path)?;
    // The handlers limit a member to the names of its projects.
    let role = if route.role == Role::Reader { ProjectRole::Viewer } else { ProjectRole::Developer };
    if !Permission::Project(role, Target::Resolved).admits(&caller.principal.rights) {
        let reason = "needs the token of an operator or a developer, or the access `write`";
        return Err(Error::denied(format_args!("{} {} {reason}", route.method, route.path.trim_end_matches('*'))));
    }
    check_options(&query)?;
    if query.get("filter").is_some() && !route.is_filtered {
        return Err(Error::unsupported(format_args!("?filter for {} {}", route.method, route.path)));
    }
    let rest = client::parameter::decode(rest)?;
    drop(head);
    if let Some(name) = query.get("dc")
        && !shared.context.catalog.current().await?.has_datacenter(name)
    {
        return Err(Error::new(500, "No path to datacenter"));
    }
    let mut slots = RequestSlots::of(&party);
    // Blocking queries and renewals of sessions must not wait behind writes.
    let body = if route.method == "GET" || body.is_end_stream() {
        Bytes::new()
    } else {
        slots.add(&BODIES, &party).await?;
        let body = read_body(body).await?;
        caller.principal.confirm(&shared.context).await?;
        caller.check_project(&shared.context)?;
        body
    };
    let answer: BoxFuture<'static, Answer> =
        Box::pin(slots.hold((route.handler)(Request { rest, query, body, caller, shared })));
    Ok(answer)
}

/// Refuses options that contradict each other, or whose scope we would silently widen.
fn check_options(query: &Query) -> Result<(), Error> {
    if let Some(other) = ["stale", "cached"].into_iter().find(|other| query.has(other) && query.has("consistent")) {
        return Err(Error::bad_request(format!("Cannot specify ?{other} with ?consistent, conflicting semantics.")));
    }
    let is_set = |name: &&str| query.get(name).is_some_and(|value| value != "default");
    ["ns", "partition", "peer"]
        .into_iter()
        .find(is_set)
        .map_or(Ok(()), |name| Err(Error::unsupported(format!("?{name}"))))
}

async fn read_body(body: Incoming) -> Result<Bytes, Error> {
    match tokio::time::timeout(PROGRESS_WITHIN, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Error::new(413, format!("Request body too large, max size: {BODY_BYTES_MAX} bytes")))
        }
        Ok(Err(error)) => Err(Error::bad_request(format!("failed to read the body: {error}"))),
        Err(_) => Err(Error::new(408, "the body did not arrive in time")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_container_connects_although_others_have_used_up_the_budget() {
        let socket = bind(([127, 0, 0, 1], 0).into()).unwrap();
        let _client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
        let free = Limiter::new(1, 0);
        let _taken = free.try_acquire(&Party::Operators).unwrap();
        let mut listener = Listener::new(socket, Budget { total: 8, free }, Party::Unknown).unwrap();
        tokio::time::timeout(PROGRESS_WITHIN, serve::Listener::next(&mut listener)).await.unwrap().unwrap();
    }
}

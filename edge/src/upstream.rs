//! Sends requests to backends.
//!
//! A request moves on to the next backend as long as no backend has received it. After that it is
//! sent again only if the route allows it, since a request may be what made the backend crash.

mod budget;
mod connect;
mod pool;
mod source;
mod tls;

use self::budget::Budgets;
use self::connect::{Destination, Unreachable};
use self::pool::Pool;
use self::source::Source;
use crate::balance::{Balancer, Lease, Outcome, Unavailable};
use crate::http1::client::{Answer, Call, Connection, Failure};
use crate::message::{BodyError, CLIENT_CLOSED, Client, Request, Response};
use http::StatusCode;
use http::header::{HOST, HeaderValue};
use ingress::route::Limits;
use ingress::snapshot::Backend;
use ingress::{Route, Snapshot};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// The idle backend connections of one worker.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    pool: Pool,
    budgets: Budgets,
}

/// The attempts of one request, for the statistics and the access log.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// The last backend that was tried.
    pub(crate) backend: Option<Arc<Backend>>,
    pub(crate) count: u8,
    /// The reason why the proxy answered in place of a backend.
    pub(crate) error: Option<&'static str>,
}

impl Attempts {
    fn begin(&mut self, backend: &Arc<Backend>) {
        self.backend = Some(backend.clone());
        self.count = self.count.saturating_add(1);
    }

    fn give_up(&mut self, (status, reason): Refusal) -> Response {
        self.error = Some(reason);
        Response::status(status)
    }
}

/// The status with which the proxy answers in place of a backend, and the reason.
type Refusal = (StatusCode, &'static str);

/// The reason why one attempt got no response.
#[derive(Debug)]
enum Error {
    Unreachable(Unreachable),
    Failed(Failure),
}

impl Error {
    fn refusal(&self) -> Refusal {
        let bad_gateway = |reason| (StatusCode::BAD_GATEWAY, reason);
        match self {
            Self::Unreachable(cause @ Unreachable::TimedOut) => (StatusCode::GATEWAY_TIMEOUT, cause.reason()),
            Self::Unreachable(cause) => bad_gateway(cause.reason()),
            Self::Failed(Failure::NotReceived | Failure::Closed) => bad_gateway("the backend closed the connection"),
            Self::Failed(Failure::Malformed) => bad_gateway("the backend's response is malformed"),
            Self::Failed(Failure::Silent) => (StatusCode::GATEWAY_TIMEOUT, "the backend did not answer in time"),
            Self::Failed(Failure::ClientClosed) => (CLIENT_CLOSED, "the client closed the connection"),
            Self::Failed(Failure::Upload(error)) => upload_refusal(error),
        }
    }

    /// Returns the result for the balancer. A client's fault must not count against a backend.
    fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Unreachable(Unreachable::Local) | Self::Failed(Failure::Upload(_) | Failure::ClientClosed) => None,
            Self::Unreachable(_) | Self::Failed(Failure::NotReceived) => Some(Outcome::Unreachable),
            Self::Failed(Failure::Closed | Failure::Malformed | Failure::Silent) => Some(Outcome::Failed),
        }
    }
}

fn upload_refusal(error: &BodyError) -> Refusal {
    match error {
        BodyError::Malformed => (StatusCode::BAD_REQUEST, "the request's body is malformed"),
        BodyError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request's body is larger than the limit"),
        BodyError::TimedOut => (StatusCode::REQUEST_TIMEOUT, "the request's body stalled"),
        BodyError::Io(_) => (StatusCode::BAD_REQUEST, "the request's body was cut off"),
    }
}

fn unavailable(reason: Unavailable) -> Refusal {
    let reason = match reason {
        Unavailable::NoBackend | Unavailable::AllTried => "the route has no backend",
        Unavailable::QueueFull => "all backends are busy",
        Unavailable::CircuitOpen => "the circuit breaker is open",
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

impl Connections {
    /// Closes the idle connections to backends that are not in `snapshot`. Connections that are in
    /// use close after their request.
    pub(crate) fn retain(&self, snapshot: &Snapshot) {
        let backends = snapshot.pools.iter().flat_map(|pool| &pool.backends);
        let addresses: HashSet<SocketAddr> = backends.map(|backend| backend.address).collect();
        self.pool.retain(&addresses);
        self.budgets.retain(&snapshot.routes);
    }

    /// Sends a request to one of the route's backends. A failure becomes a response.
    pub(crate) async fn forward(
        &self,
        route: &Route,
        balancer: &Balancer,
        request: Request,
        attempts: &mut Attempts,
    ) -> Response {
        let Request { mut head, body, client, upgrade, interim } = request;
        let source = match Source::new(&head, body, route.limits.body_bytes.filter(|_| upgrade.is_none())) {
            Ok(source) => source,
            Err(error) => return attempts.give_up(upload_refusal(&error)),
        };
        let own_host = route.upstream.rewrite_host || !head.headers.contains_key(HOST);
        let mut search = Search { retries: route.upstream.retries, ..Search::default() };
        if search.retries > 0 {
            self.budgets.deposit(&route.name);
        }
        loop {
            let lease = match balancer.pick(&client, Some(&head), &search.tried).await {
                Ok(lease) => lease,
                Err(Unavailable::AllTried) if search.reopen() => continue,
                Err(reason) => return attempts.give_up(search.last.unwrap_or_else(|| unavailable(reason))),
            };
            attempts.begin(lease.backend());
            let address = lease.backend().address;
            if own_host && let Ok(host) = HeaderValue::try_from(address.to_string()) {
                head.headers.insert(HOST, host);
            }
            let destination = Destination::of_route(route, address, &head, upgrade.is_some(), &client);
            let call =
                Call { head: &head, upgrade: upgrade.as_ref(), interim: interim.as_ref(), limits: &route.limits };
            let error = match self.attempt(&destination, call, &source).await {
                Ok(mut answer) => {
                    lease.report(Outcome::Answered(answer.head().status));
                    lease.add_cookie(&mut answer.head().headers);
                    return answer.into_response(lease);
                }
                Err(error) => error,
            };
            if let Some(outcome) = error.outcome() {
                lease.report(outcome);
            }
            if !(source.can_restart() && search.go_on(address, &error, || self.budgets.withdraw(&route.name))) {
                return attempts.give_up(error.refusal());
            }
        }
    }

    /// Sends a request of the proxy itself, for forward authentication or an error page, to the
    /// first of `addresses` that accepts. `tls` holds the server name and the `insecure` flag.
    pub(crate) async fn fetch(
        &self,
        addresses: &[SocketAddr],
        tls: Option<(&str, bool)>,
        request: Request,
    ) -> Result<Response, &'static str> {
        let Request { head, body, client: _, upgrade: _, interim: _ } = request;
        let source = Source::new(&head, body, None).map_err(|error| upload_refusal(&error).1)?;
        let defaults = Limits::default();
        let limits = Limits { idle_ms: defaults.response_ms, ..defaults };
        let call = Call { head: &head, upgrade: None, interim: None, limits: &limits };
        let mut reason = "no backend";
        for &address in addresses {
            let tls = tls.map(|(name, insecure)| tls::Peer::new(name, address, insecure, false));
            match self.attempt(&Destination::new(address, tls), call, &source).await {
                Ok(answer) => return Ok(answer.into_response(())),
                Err(error @ Error::Unreachable(_)) => reason = error.refusal().1,
                Err(error) => return Err(error.refusal().1),
            }
        }
        Err(reason)
    }

    /// Sends the request to one backend, over an idle connection if there is one.
    async fn attempt(&self, destination: &Destination, call: Call<'_>, source: &Source) -> Result<Answer, Error> {
        if let Some(connection) = self.pool.take(destination) {
            match connection.send(call, source.body()).await {
                Err(Failure::NotReceived) if source.can_restart() => {}
                result => return result.map_err(Error::Failed),
            }
        }
        Box::pin(self.attempt_new(destination, call, source)).await
    }

    async fn attempt_new(&self, destination: &Destination, call: Call<'_>, source: &Source) -> Result<Answer, Error> {
        // The keeper is taken first, so that it ends if the backend leaves during the handshake.
        let keeper = self.pool.keeper(destination);
        let limit = Duration::from_millis(call.limits.connect_ms);
        let (stream, _http2) = destination.connect(limit).await.map_err(Error::Unreachable)?;
        Connection::new(stream, keeper).send(call, source.body()).await.map_err(Error::Failed)
    }
}

/// The failed attempts of one request.
#[derive(Default)]
struct Search {
    tried: Vec<SocketAddr>,
    /// The backend that received the request last, if it may get the retry too.
    reached: Option<SocketAddr>,
    retries: u8,
    last: Option<Refusal>,
}

impl Search {
    /// Records a failed attempt, and returns true if another may follow.
    fn go_on(&mut self, address: SocketAddr, error: &Error, withdraw: impl Fn() -> bool) -> bool {
        self.tried.push(address);
        self.last = Some(error.refusal());
        match error {
            Error::Unreachable(Unreachable::Local) => false,
            Error::Unreachable(_) | Error::Failed(Failure::NotReceived) => true,
            Error::Failed(Failure::Closed | Failure::Malformed) if self.retries > 0 && withdraw() => {
                self.retries -= 1;
                self.reached = Some(address);
                true
            }
            Error::Failed(_) => false,
        }
    }

    /// Lets the backend that failed last take the retry, when no other is left.
    fn reopen(&mut self) -> bool {
        self.reached.take().inspect(|reached| self.tried.retain(|address| address != reached)).is_some()
    }
}

/// Opens a connection for a TCP route, and sends the PROXY header if the route asks for one.
pub(crate) async fn connect_tcp(
    route: &Route,
    balancer: &Balancer,
    client: &Client,
    attempts: &mut Attempts,
) -> Option<(TcpStream, Lease)> {
    let mut tried = Vec::new();
    let preamble = route.upstream.proxy_protocol.map(|version| connect::proxy_header(version, client));
    loop {
        let lease = match balancer.pick(client, None, &tried).await {
            Ok(lease) => lease,
            Err(reason) => {
                attempts.error.get_or_insert_with(|| unavailable(reason).1);
                return None;
            }
        };
        attempts.begin(lease.backend());
        let (address, limit) = (lease.backend().address, Duration::from_millis(route.limits.connect_ms));
        let result = connect::within(limit, connect::tcp(address, preamble.as_deref())).await;
        attempts.error = result.as_ref().err().map(|cause| cause.reason());
        match result {
            Ok(stream) => {
                lease.report(Outcome::Answered(StatusCode::OK));
                return Some((stream, lease));
            }
            Err(Unreachable::Local) => return None,
            Err(_) => lease.report(Outcome::Unreachable),
        }
        tried.push(address);
    }
}

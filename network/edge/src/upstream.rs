//! Sends requests to backends.
//!
//! A request moves on to the next backend as long as no backend has received it. After that it is
//! sent again only if the route allows it, since a request may be what made the backend crash.
//! The exception is an idempotent request on a reused connection, which is repeated once.

mod attempt;
mod budget;
mod connect;
mod pool;
mod source;
mod tls;

pub(crate) use tls::Trust;

use self::attempt::{Attempt, Error, Refusal, upload_refusal};
use self::budget::Budgets;
use self::connect::{Destination, Unreachable};
use self::pool::Pool;
use self::source::Source;
use crate::balance::{ATTEMPTS_MAX, Balancer, Lease, Outcome, Unavailable};
use crate::http1::client::Failure;
use crate::login::Binding;
use crate::message::{Body, Client, Request, Response};
use http::StatusCode;
use http::header::{HOST, HeaderValue};
use routes::Route;
use routes::route::Limits;
use routes::snapshot::Backend;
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
    /// The backends that failed before the last one.
    pub(crate) failed: Vec<SocketAddr>,
    /// True if the request was sent again because a reused connection lost it.
    pub(crate) is_repeated: bool,
    /// The reason why the proxy answered in place of a backend.
    pub(crate) error: Option<&'static str>,
}

impl Attempts {
    fn begin(&mut self, backend: &Arc<Backend>) {
        self.failed.extend(self.backend.replace(backend.clone()).map(|earlier| earlier.address));
    }

    #[cold]
    fn give_up(&mut self, (status, reason): Refusal) -> Box<Response> {
        self.error = Some(reason);
        Box::new(Response::status(status))
    }
}

fn unavailable(reason: Unavailable) -> Refusal {
    let reason = match reason {
        Unavailable::NoBackend | Unavailable::AllTried => "the route has no backend",
        Unavailable::QueueFull => "all backends are busy",
        Unavailable::CircuitOpen => "the circuit breaker is open",
        Unavailable::Asleep => "the service has not woken yet",
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

impl Connections {
    /// Closes the idle connections to backends that are not in `pools`. Connections that are in
    /// use close after their request.
    pub(crate) fn retain<'a>(&self, pools: impl Iterator<Item = &'a routes::snapshot::Pool>, routes: &[Route]) {
        let backends = pools.flat_map(|pool| &pool.backends);
        let addresses: HashSet<SocketAddr> = backends.map(|backend| backend.address).collect();
        self.pool.retain(&addresses);
        self.budgets.retain(routes);
    }

    /// Sends a request to one of the route's backends. A failure becomes a response.
    pub(crate) async fn forward(
        &self,
        route: &Route,
        project: Option<&str>,
        balancer: &Balancer,
        request: &mut Request,
        attempts: &mut Attempts,
    ) -> Box<Response> {
        let limit = route.limits.body_bytes.filter(|_| request.upgrade.is_none());
        let source = match Source::take(request, limit) {
            Ok(source) => source,
            Err(error) => return attempts.give_up(upload_refusal(&error)),
        };
        let own_host = route.upstream.rewrite_host || !request.head.headers.contains_key(HOST);
        let mut search = Search { retries: route.upstream.retries, ..Search::default() };
        if search.retries > 0 {
            self.budgets.deposit(&route.name);
        }
        let login = request.client.login.binding(&route.name).filter(|_| route.upstream.ntlm).map(|binding| binding.id);
        loop {
            let lease = match balancer.pick(&request.client, Some(&request.head), &search.tried).await {
                Ok(lease) => lease,
                Err(Unavailable::AllTried) if search.reopen() => continue,
                Err(reason) => return attempts.give_up(search.last.unwrap_or_else(|| unavailable(reason))),
            };
            attempts.begin(lease.backend());
            let address = lease.backend().address;
            if own_host && let Ok(host) = HeaderValue::try_from(address.to_string()) {
                request.head.headers.insert(HOST, host);
            }
            let pool = &self.pool;
            let destination = Destination::of_route(route, address, request, login);
            let mut attempt = Attempt {
                pool,
                destination,
                request: &mut *request,
                source: &source,
                limits: &route.limits,
                single_use: false,
                project,
                is_repeated: &mut attempts.is_repeated,
            };
            let error = match attempt.run().await {
                Ok(mut answer) => {
                    lease.report(Outcome::Answered(answer.head().status));
                    if let Some(id) = login {
                        request.client.login.set(&route.name, Binding { id, backend: Some(address) });
                    }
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
    /// first of `addresses` that accepts. `tls` holds the server name and the trusted certificates.
    pub(crate) async fn fetch(
        &self,
        addresses: &[SocketAddr],
        tls: Option<(&str, &Trust)>,
        mut request: Request,
    ) -> Result<Response, &'static str> {
        // A server may answer without reading the body, and then take the body for a request. Its
        // answer to that must never become the verdict on another client's request.
        let single_use = !matches!(request.body, Body::Empty);
        let source = Source::take(&mut request, None).map_err(|error| upload_refusal(&error).1)?;
        let defaults = Limits::default();
        let limits = Limits { idle_ms: defaults.response_ms, ..defaults };
        let mut reason = "no backend";
        let mut is_repeated = false;
        for &address in addresses.iter().take(ATTEMPTS_MAX) {
            let tls = tls.map(|(name, trust)| tls::Peer::new(name, address, trust.clone(), false));
            let pool = &self.pool;
            let destination = Destination::new(address, tls);
            let mut attempt = Attempt {
                pool,
                destination,
                request: &mut request,
                source: &source,
                limits: &limits,
                single_use,
                // Without ALPN, the server gets HTTP/1.1.
                project: None,
                is_repeated: &mut is_repeated,
            };
            match attempt.run().await {
                Ok(answer) => return Ok(*answer.into_response(())),
                Err(error @ Error::Unreachable(_)) => reason = error.refusal().1,
                Err(error) => return Err(error.refusal().1),
            }
        }
        Err(reason)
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
    #[cold]
    fn go_on(&mut self, address: SocketAddr, error: &Error, withdraw: impl Fn() -> bool) -> bool {
        self.tried.push(address);
        self.last = Some(error.refusal());
        match error {
            Error::Unreachable(Unreachable::Local) => false,
            Error::Unreachable(_) | Error::Failed(Failure::NotReceived) => true,
            Error::Failed(Failure::Unanswered | Failure::Closed | Failure::Malformed)
                if self.retries > 0 && withdraw() =>
            {
                self.retries -= 1;
                self.reached = Some(address);
                true
            }
            Error::Failed(_) | Error::Unsupported => false,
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
        let address = lease.backend().address;
        let limit = Duration::from_millis(route.limits.connect_ms);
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

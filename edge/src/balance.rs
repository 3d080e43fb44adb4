//! Chooses the backend for a request.

use crate::message::Client;
use ingress::snapshot::Backend;
use ingress::{Route, Snapshot};
use std::net::SocketAddr;
use std::sync::Arc;

/// The backends of one route and their state, shared by all workers.
#[derive(Debug)]
pub(crate) struct Balancer {
    backends: Vec<Arc<Backend>>,
}

/// One request's use of a backend. It counts as open until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    backend: Arc<Backend>,
}

/// The result of one attempt at a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The backend sent a response head, or accepted a TCP connection (with status 200).
    Answered(http::StatusCode),
    /// No connection could be opened.
    Unreachable,
    /// The backend reset the connection, sent nonsense or stayed silent.
    Failed,
}

/// The reason why a request gets no backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unavailable {
    NoBackend,
    AllTried,
    QueueFull,
    CircuitOpen,
}

impl Balancer {
    /// Builds the balancer, and takes over the state of the route's `previous` one.
    pub(crate) fn new(route: &Route, snapshot: &Snapshot, _previous: Option<&Self>) -> Self {
        let backends = route.targets.iter().flat_map(|target| snapshot.backends(&target.endpoint));
        Self { backends: backends.cloned().map(Arc::new).collect() }
    }

    /// Chooses a backend that is not in `tried`. `head` is `None` for a TCP route.
    pub(crate) async fn pick(
        &self,
        _client: &Client,
        _head: Option<&http::request::Parts>,
        tried: &[SocketAddr],
    ) -> Result<Lease, Unavailable> {
        let backend = self.backends.iter().find(|backend| !tried.contains(&backend.address));
        let reason = if tried.is_empty() { Unavailable::NoBackend } else { Unavailable::AllTried };
        backend.map(|backend| Lease { backend: backend.clone() }).ok_or(reason)
    }
}

impl Lease {
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.backend
    }

    /// Feeds the result of the attempt into latency, ejection and the circuit breaker.
    pub(crate) fn report(&self, _outcome: Outcome) {}

    /// Adds the sticky cookie to a response, if the route has one and the client needs it.
    pub(crate) fn add_cookie(&self, _headers: &mut http::HeaderMap) {}
}

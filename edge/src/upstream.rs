//! Sends requests to backends.

use crate::balance::{Balancer, Lease};
use crate::message::{Client, Request, Response};
use ingress::snapshot::Backend;
use ingress::{Route, Snapshot};
use std::sync::Arc;

/// The idle backend connections of one worker.
#[derive(Debug, Default)]
pub(crate) struct Connections {}

/// The attempts of one request, for the statistics and the access log.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// The last backend that was tried.
    pub(crate) backend: Option<Arc<Backend>>,
    pub(crate) count: u8,
    /// The reason why the proxy answered in place of a backend.
    pub(crate) error: Option<&'static str>,
}

impl Connections {
    /// Closes the idle connections to backends that are not in `snapshot`.
    pub(crate) fn retain(&self, _snapshot: &Snapshot) {}

    /// Sends a request to one of the route's backends. A failure becomes a response.
    pub(crate) async fn forward(
        &self,
        _route: &Route,
        _balancer: &Balancer,
        _request: Request,
        _attempts: &mut Attempts,
    ) -> Response {
        Response::status(http::StatusCode::BAD_GATEWAY)
    }

    /// Sends a request of the proxy itself, for forward authentication or an error page, to the
    /// first of `addresses` that accepts. `tls` holds the server name and the `insecure` flag.
    pub(crate) async fn fetch(
        &self,
        _addresses: &[std::net::SocketAddr],
        _tls: Option<(&str, bool)>,
        _request: Request,
    ) -> Result<Response, &'static str> {
        Err("no backend")
    }
}

/// Opens a connection for a TCP route, and sends the PROXY header if the route asks for one.
pub(crate) async fn connect_tcp(
    _route: &Route,
    _balancer: &Balancer,
    _client: &Client,
    _attempts: &mut Attempts,
) -> Option<(tokio::net::TcpStream, Lease)> {
    None
}

//! Serves TCP routes: copies bytes between a client and a backend.

use super::POSTGRES_TLS_REQUEST;
use crate::config::ActiveRoute;
use crate::message::{Client, OnEnd, Transfer};
use crate::proxy::Proxy;
use crate::upstream;
use http::StatusCode;
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The buffer for one direction. It holds one TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// The TCP route of a connection, and the way in which the client reached it.
pub(super) struct Destination {
    pub(super) active: Arc<ActiveRoute>,
    /// The TLS server name, or `None` without TLS.
    pub(super) name: Option<String>,
    /// True if the client asked for TLS as PostgreSQL does, and the backend must be asked in turn.
    pub(super) postgres: bool,
}

/// Connects `stream` to a backend until both sides have closed. The access log gets the status
/// that an HTTP request would have had.
pub(super) async fn serve<S>(stream: S, client: Rc<Client>, destination: Destination, proxy: Rc<Proxy>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let Destination { active, name, postgres } = destination;
    let route = &active.route;
    let format = proxy.config().snapshot.settings.access_log;
    let mut record = proxy.recorder.begin_tcp(format, &client, name.as_deref());
    record.route(&active.stats);
    let connect = async {
        if route.fault.is_some() {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        if !admits(&active, &client) {
            return Err(StatusCode::FORBIDDEN);
        }
        let connected = upstream::connect_tcp(route, &active.balancer, &client, &mut record.attempts).await;
        let (mut backend, lease) = connected.ok_or(StatusCode::BAD_GATEWAY)?;
        let limit = Duration::from_millis(route.limits.connect_ms);
        if postgres && !matches!(tokio::time::timeout(limit, ask_postgres_for_tls(&mut backend)).await, Ok(Ok(true))) {
            return Err(StatusCode::BAD_GATEWAY);
        }
        Ok((backend, lease))
    };
    match connect.await {
        Ok((backend, _lease)) => {
            record.answered(StatusCode::OK);
            record.end(join(stream, backend, route.limits.idle_ms.map(Duration::from_millis)).await);
        }
        Err(status) => {
            record.answered(status);
            record.end(Transfer { received: 0, sent: 0, complete: true });
        }
    }
}

/// Returns true if the route accepts the client. Only IP lists apply to TCP, so any other
/// middleware refuses the connection and is not skipped.
fn admits(active: &ActiveRoute, client: &Client) -> bool {
    let identity = client.tls.as_ref().and_then(|tls| tls.identity.as_ref());
    let is_verified =
        |ca: &str| identity.is_some_and(|identity| identity.authorities.iter().any(|known| **known == *ca));
    active.chain.admits_connection(client) && active.route.tls.client_ca.as_deref().is_none_or(is_verified)
}

async fn ask_postgres_for_tls(backend: &mut TcpStream) -> io::Result<bool> {
    backend.write_all(POSTGRES_TLS_REQUEST).await?;
    Ok(backend.read_u8().await? == b'S')
}

/// Copies in both directions. The end of one direction is passed on, and the other continues.
async fn join(client: impl AsyncRead + AsyncWrite, mut backend: TcpStream, idle: Option<Duration>) -> Transfer {
    let received = Cell::new(0);
    let sent = Cell::new(0);
    let moved = Cell::new(Instant::now());
    let (from_client, to_client) = tokio::io::split(client);
    let (from_backend, to_backend) = backend.split();
    let both = futures::future::try_join(
        copy(from_client, to_backend, &received, &moved),
        copy(from_backend, to_client, &sent, &moved),
    );
    let stalled = async {
        let Some(idle) = idle else { return std::future::pending().await };
        while let Some(left) = idle.checked_sub(moved.get().elapsed()) {
            tokio::time::sleep(left).await;
        }
    };
    let complete = tokio::select! {
        result = both => result.is_ok(),
        () = stalled => false,
    };
    Transfer { received: received.get(), sent: sent.get(), complete }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: &Cell<u64>,
    moved: &Cell<Instant>,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        count.set(count.get() + buffer.len() as u64);
        moved.set(Instant::now());
        buffer.clear();
    }
    to.shutdown().await
}

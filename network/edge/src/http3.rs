//! HTTP/3 (RFC 9114), towards clients. `quinn` provides QUIC, and `h3` provides QPACK and the
//! control streams.

mod adapter;
mod frames;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod handshake;
mod relay;
mod request;

use crate::activity::{Activity, STREAMS_MAX};
use crate::clients::{self, Addresses, Clients};
use crate::http2::fields::SECTION_BYTES_MAX;
use crate::message::{Client, Handler};
use crate::proxy::Proxy;
use crate::stats::OpenConnection;
use bytes::Bytes;
use quinn::{Endpoint, EndpointConfig, Incoming, ServerConfig, TransportConfig};
use relay::Relay;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// The most connections of one entry point. QUIC uses no file descriptors, which bound TCP.
const CONNECTIONS_MAX: usize = 20_000;
/// Idle connections are closed before the limit, because a closed one still counts for a moment.
const CLOSE_IDLE_FROM: usize = CONNECTIONS_MAX / 10 * 9;
/// Above this number of open handshakes, a client must first prove that it owns its address.
const HANDSHAKES_WITHOUT_RETRY_MAX: usize = 256;
/// The most first packets that wait to be accepted.
const BACKLOG: usize = 1_024;
/// The most unread bytes of one request body, and of all request bodies of a connection.
const STREAM_WINDOW: u32 = 512 << 10;
const CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;
/// The most response bytes of a connection that the client has not acknowledged.
const SEND_WINDOW: u64 = 4 << 20;
/// A client needs three unidirectional streams, and may open others to test for extensibility.
const UNIDIRECTIONAL_STREAMS_MAX: u8 = 8;
/// The interval of PINGs. They keep a connection with a slow request below QUIC's idle limit of
/// 30 s, which then ends only connections whose client has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(12);
/// The interval at which a connection checks whether the process wants to exit.
const CLOSING_CHECK: Duration = Duration::from_secs(2);

/// Serves the non-blocking `socket` of the entry point `port`. The returned future accepts
/// connections. It is dropped when the entry point closes or another process takes over.
pub(crate) fn serve(
    socket: UdpSocket,
    port: u16,
    dir: &Path,
    proxy: Rc<Proxy>,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let relay = Arc::new(Relay::new(socket, dir)?);
    let mut settings = EndpointConfig::default();
    let ids = relay.connection_ids();
    settings.cid_generator(move || Box::new(ids));
    let mut base = ServerConfig::with_crypto(handshake::settings(proxy.config())?);
    base.transport_config(Arc::new(transport())).max_incoming(BACKLOG);
    let runtime = Arc::new(quinn::TokioRuntime);
    let endpoint = Endpoint::new_with_abstract_socket(settings, Some(base.clone()), relay.clone(), runtime)?;
    let local = SocketAddr::new(endpoint.local_addr()?.ip(), port);
    let listener = Listener {
        endpoint,
        relay,
        base,
        local,
        proxy,
        handshakes: Activity::new(),
        clients: Rc::default(),
        addresses: Addresses::default(),
    };
    Ok(async move {
        while let Some(incoming) = listener.endpoint.accept().await {
            listener.accept(incoming);
        }
    })
}

fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS_MAX.into())
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(CONNECTION_WINDOW.into())
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(PING_INTERVAL));
    transport
}

struct Listener {
    endpoint: Endpoint,
    relay: Arc<Relay>,
    /// The settings that all connections share, with the key of address validation tokens.
    base: ServerConfig,
    local: SocketAddr,
    proxy: Rc<Proxy>,
    handshakes: Rc<Activity>,
    clients: Rc<Clients>,
    addresses: Addresses,
}

impl Listener {
    fn accept(&self, incoming: Incoming) {
        if self.endpoint.open_connections() >= CLOSE_IDLE_FROM {
            self.clients.close_idle();
        }
        if self.endpoint.open_connections() >= CONNECTIONS_MAX {
            return incoming.refuse();
        }
        if self.handshakes.count() >= HANDSHAKES_WITHOUT_RETRY_MAX && !incoming.remote_address_validated() {
            return drop(incoming.retry());
        }
        let peer = incoming.remote_address();
        let config = self.proxy.config();
        if let Some(percent) = clients::excess_percent(&config.snapshot, peer, self.clients.count(), CONNECTIONS_MAX) {
            self.clients.close_unused(percent);
        }
        // The endpoint still counts closed connections. They matter only if it is nearly full.
        let all = self.endpoint.open_connections();
        let open = if all >= CLOSE_IDLE_FROM { all } else { self.clients.count() };
        let is_limited = clients::is_limited(&config.snapshot, peer, open, CONNECTIONS_MAX);
        let Some(admitted) = self.addresses.admit(&config.snapshot, peer, is_limited) else {
            // The client repeats an ignored packet, and the closed connections are gone by then.
            let stays_limited = clients::is_limited(&config.snapshot, peer, self.clients.count(), CONNECTIONS_MAX);
            return if stays_limited { incoming.refuse() } else { incoming.ignore() };
        };
        let Ok(crypto) = handshake::settings(self.proxy.config()) else { return };
        let mut settings = self.base.clone();
        settings.crypto = crypto;
        let Ok(connecting) = incoming.accept_with(Arc::new(settings)) else { return };
        let proxy = self.proxy.clone();
        let local = self.local;
        let handshake = self.handshakes.open();
        let counted = OpenConnection::new(proxy.totals.clone());
        self.clients.spawn(move |activity| async move {
            let connected = timeout(proxy.timeouts().header, connecting).await;
            drop(handshake);
            match connected {
                Ok(Ok(quic)) => {
                    let client = handshake::describe(&quic, local, &proxy.config());
                    serve_connection(quic, Rc::new(client), proxy, activity).await;
                }
                Ok(Err(_)) | Err(_) => drop(proxy.totals.handshakes_failed.fetch_add(1, Ordering::Relaxed)),
            }
            drop((counted, admitted));
        });
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.endpoint.set_server_config(None);
        // A process that stops has no successor to read the socket for its open requests.
        if !self.proxy.is_closing() {
            self.relay.stop_reading();
        }
    }
}

async fn serve_connection<H: Handler>(
    quic: quinn::Connection,
    client: Rc<Client>,
    handler: Rc<H>,
    activity: Rc<Activity>,
) {
    let (adapter, newest) = adapter::Connection::new(quic.clone());
    let mut builder = h3::server::builder();
    builder.max_field_section_size(SECTION_BYTES_MAX.into()).send_grease(false);
    let Ok(Ok(mut h3)) = timeout(handler.timeouts().header, builder.build::<_, Bytes>(adapter)).await else { return };
    let mut next_check = Instant::now() + CLOSING_CHECK;
    let mut is_draining = false;
    while !activity.is_flooded() {
        // This task does not see the traffic of requests, so they never count as silent.
        activity.touch();
        let idle_limit = if is_draining { CLOSING_CHECK } else { handler.timeouts().keep_alive };
        tokio::select! {
            biased;
            () = sleep_until(next_check) => {
                next_check = Instant::now() + CLOSING_CHECK;
                if activity.count() == 0 && activity.idle_deadline(idle_limit) <= Instant::now() {
                    return;
                }
                if handler.is_closing() && !std::mem::replace(&mut is_draining, true) {
                    // GOAWAY admits every request that may be on its way.
                    let _ = timeout(CLOSING_CHECK, h3.shutdown(usize::from(STREAMS_MAX) + 1)).await;
                }
            }
            accepted = h3.accept() => {
                let (Ok(Some(resolver)), Some(stream)) = (accepted, newest.take()) else { return };
                let answer = request::answer(resolver, stream, activity.open(), client.clone(), handler.clone());
                tokio::task::spawn_local(answer);
            }
        }
    }
    quic.close(frames::code(h3::error::Code::H3_EXCESSIVE_LOAD), b"too many cancelled requests");
}

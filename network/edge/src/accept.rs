//! Finds out which protocol a new connection speaks, and passes it to the server for it.

mod preamble;
mod tcp;

use crate::activity::Activity;
use crate::config::Config;
use crate::message::{Client, Handler};
use crate::proxy::Proxy;
use crate::tls::{self, Purpose};
use crate::{http1, http2};
use preamble::Stream;
use routes::route::TlsMode;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use tcp::Destination;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// The start of a TLS handshake record.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
/// The first line of HTTP/2's client preface (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// With these messages, a PostgreSQL client asks for GSSAPI encryption and for TLS.
const POSTGRES_GSS_REQUEST: &[u8] = &[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
const POSTGRES_TLS_REQUEST: &[u8] = &[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// The server that a connection needs.
enum Protocol {
    Http1,
    Http2,
    Tcp(Destination),
}

/// A connection after its handshakes.
enum Transport {
    Plain(Stream),
    Tls(Box<TlsStream<Stream>>),
}

/// Serves a connection that the entry point `port` accepted, until it ends.
pub(crate) async fn serve(proxy: Rc<Proxy>, tcp: TcpStream, peer: SocketAddr, port: u16, activity: Rc<Activity>) {
    // Each stage is boxed, so that a connection holds the memory of its current stage only.
    let Some((transport, protocol, client)) = Box::pin(open(&proxy, tcp, peer, port)).await else { return };
    // A TCP route counts as one request that lasts as long as the connection.
    let _tunnel = matches!(protocol, Protocol::Tcp(_)).then(|| activity.open());
    let mut server = match transport {
        Transport::Plain(stream) => server(stream, protocol, client, proxy, activity.clone()),
        Transport::Tls(stream) => server(stream, protocol, client, proxy, activity.clone()),
    };
    let tracked = std::future::poll_fn(|cx| {
        let polled = server.as_mut().poll(cx);
        activity.touch();
        polled
    });
    tracked.await;
}

fn server<S>(
    stream: S,
    protocol: Protocol,
    client: Rc<Client>,
    proxy: Rc<Proxy>,
    activity: Rc<Activity>,
) -> futures::future::LocalBoxFuture<'static, ()>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + 'static,
{
    match protocol {
        Protocol::Http1 => Box::pin(http1::serve(stream, client, proxy, activity)),
        Protocol::Http2 => Box::pin(http2::serve(stream, client, proxy, activity)),
        Protocol::Tcp(destination) => Box::pin(tcp::serve(stream, client, destination, proxy)),
    }
}

/// Runs the handshakes within the time limit for a header.
async fn open(proxy: &Proxy, tcp: TcpStream, peer: SocketAddr, port: u16) -> Option<(Transport, Protocol, Rc<Client>)> {
    let local = canonical(tcp.local_addr().ok()?);
    let mut client = Client { peer: canonical(peer), local, port, tls: None, login: Default::default() };
    let mut stream = Stream::new(tcp);
    let deadline = tokio::time::Instant::now() + proxy.timeouts().header;
    let config = proxy.config();
    let first = match tokio::time::timeout_at(deadline, classify(&config, &mut stream, &mut client)).await {
        Ok(first) => first.ok()?,
        // The HTTP/1 server answers an incomplete request line with 408.
        Err(_) if stream.has_bytes() && !expects_proxy_header(&config, &client) => First::Plain(Protocol::Http1),
        Err(_) => return None,
    };
    let (transport, protocol) = match first {
        First::Plain(protocol) => (Transport::Plain(stream), protocol),
        First::Tls { postgres } => {
            let handshake = Box::pin(handshake(&config, stream, &mut client, postgres));
            let Ok(Ok(opened)) = tokio::time::timeout_at(deadline, handshake).await else {
                proxy.totals.handshakes_failed.fetch_add(1, Ordering::Relaxed);
                return None;
            };
            opened?
        }
    };
    Some((transport, protocol, Rc::new(client)))
}

/// The protocol that a connection's first bytes announce.
enum First {
    Plain(Protocol),
    Tls { postgres: bool },
}

fn expects_proxy_header(config: &Config, client: &Client) -> bool {
    let entry_points = config.snapshot.entry_points.iter().filter(|entry_point| entry_point.port == client.port);
    entry_points.flat_map(|entry_point| &entry_point.proxy_protocol).any(|network| network.contains(&client.peer.ip()))
}

async fn classify(config: &Config, stream: &mut Stream, client: &mut Client) -> io::Result<First> {
    if expects_proxy_header(config, client)
        && let Some((source, destination)) = stream.proxy_header().await?
    {
        (client.peer, client.local) = (canonical(source), canonical(destination));
    }
    let plain = config.table.find_tcp(client.port, None, client.peer.ip());
    let plain =
        plain.map(|at| Protocol::Tcp(Destination { active: config.routes[at].clone(), name: None, postgres: false }));
    if plain.is_none() || config.table.inspects(client.port) {
        if stream.skip(POSTGRES_GSS_REQUEST).await? {
            stream.write_all(b"N").await?;
        }
        if stream.skip(POSTGRES_TLS_REQUEST).await? {
            stream.write_all(b"S").await?;
            return Ok(First::Tls { postgres: true });
        }
        if stream.starts_with(TLS_HANDSHAKE).await? {
            return Ok(First::Tls { postgres: false });
        }
    }
    Ok(First::Plain(match plain {
        Some(protocol) => protocol,
        None if stream.starts_with(HTTP2_PREFACE).await? => Protocol::Http2,
        None => Protocol::Http1,
    }))
}

/// Reads the TLS hello, and completes the handshake unless a route passes TLS through. Returns
/// `None` after answering an ACME challenge.
async fn handshake(
    config: &Config,
    mut stream: Stream,
    client: &mut Client,
    postgres: bool,
) -> io::Result<Option<(Transport, Protocol)>> {
    let accepted = stream.tls_hello().await?;
    let name = tls::server_name(&accepted.client_hello());
    let is_challenge = accepted.client_hello().alpn().is_some_and(|protocols| protocols.eq([tls::ACME_ALPN]));
    let route = config.table.find_tcp(client.port, Some(&name), client.peer.ip()).map(|at| config.routes[at].clone());
    let purpose = match &route {
        _ if is_challenge && config.tls.has_challenge(&name) => Purpose::AcmeChallenge,
        Some(route) if route.route.tls.mode == TlsMode::Passthrough => {
            let destination = Destination { active: route.clone(), name: Some(name), postgres };
            return Ok(Some((Transport::Plain(stream), Protocol::Tcp(destination))));
        }
        Some(_) => Purpose::Tcp,
        None if postgres => return Err(ErrorKind::NotFound.into()),
        None => Purpose::Http,
    };
    let settings = config.tls.config(&name, purpose).ok_or(ErrorKind::Unsupported)?;
    let mut stream = Box::new(tokio_rustls::TlsAcceptor::from(settings).accept(stream).await?);
    let session = stream.get_ref().1;
    client.tls = Some(config.tls.describe(name.clone(), session.peer_certificates()));
    let protocol = match route {
        _ if purpose == Purpose::AcmeChallenge => return stream.shutdown().await.map(|()| None).or(Ok(None)),
        Some(active) => Protocol::Tcp(Destination { active, name: Some(name), postgres: false }),
        None if session.alpn_protocol() == Some(b"h2") => Protocol::Http2,
        None => Protocol::Http1,
    };
    Ok(Some((Transport::Tls(stream), protocol)))
}

/// Turns an IPv4-mapped address, as a dual-stack socket reports it, into an IPv4 address.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

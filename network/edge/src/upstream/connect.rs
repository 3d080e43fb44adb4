//! Opens connections to backends.

use super::tls;
use crate::http1::client::Transport;
use crate::message::{Client, Request};
use routes::Route;
use routes::upstream::{Protocol, ProxyProtocol};
use rustix::io::Errno;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// A backend and the way to talk to it. Requests with equal destinations can share a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    pub(super) address: SocketAddr,
    pub(super) tls: Option<tls::Peer>,
    /// True for HTTP/2 without TLS.
    pub(super) h2c: bool,
    /// The PROXY header, which ties the connection to one client.
    pub(super) preamble: Option<Vec<u8>>,
    /// The id of the [login](crate::login) that alone may use the connection.
    pub(super) login: Option<u64>,
}

/// The reason why no connection was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreachable {
    Refused,
    TimedOut,
    Certificate,
    /// The backend sent a TLS alert, as many do for a server name that they do not know.
    Alert,
    Handshake,
    NoHttp2,
    /// This process has no file descriptors or memory left, which is not the backend's fault.
    Local,
}

impl Unreachable {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Refused => "the backend refused the connection",
            Self::TimedOut => "the backend did not accept the connection in time",
            Self::Certificate => "the backend's certificate is not trusted",
            Self::Alert => "the backend refused the TLS handshake",
            Self::Handshake => "the TLS handshake with the backend failed",
            Self::NoHttp2 => "the backend does not speak HTTP/2",
            Self::Local => "the proxy has no resources for another connection",
        }
    }
}

impl From<io::Error> for Unreachable {
    fn from(error: io::Error) -> Self {
        if let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            return match error {
                rustls::Error::InvalidCertificate(_) => Self::Certificate,
                rustls::Error::AlertReceived(_) => Self::Alert,
                _ => Self::Handshake,
            };
        }
        match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::NOBUFS) => Self::Local,
            Some(Errno::TIMEDOUT) => Self::TimedOut,
            _ => Self::Refused,
        }
    }
}

impl Destination {
    pub(super) fn new(address: SocketAddr, tls: Option<tls::Peer>) -> Self {
        Self { address, tls, h2c: false, preamble: None, login: None }
    }

    /// Returns the destination of a request. A TLS backend must have a certificate for its `Host`.
    pub(super) fn of_route(route: &Route, address: SocketAddr, request: &Request, login: Option<u64>) -> Self {
        let Request { head, body: _, client, upgrade, interim: _, lines: _ } = request;
        let upstream = &route.upstream;
        let tls = (upstream.protocol == Protocol::Https).then(|| {
            let host = head.headers.get(http::header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
            let trust = if upstream.insecure { tls::Trust::Any } else { tls::Trust::System };
            let is_grpc = || {
                head.headers
                    .get(http::header::CONTENT_TYPE)
                    .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
            };
            // Few backends take an upgrade or the login of a connection over HTTP/2.
            let offers_http2 = upgrade.is_none() && (login.is_none() || is_grpc());
            tls::Peer::new(host.split(':').next().unwrap_or_default(), address, trust, offers_http2)
        });
        let preamble = upstream.proxy_protocol.map(|version| proxy_header(version, client));
        Self { address, tls, h2c: upstream.protocol == Protocol::H2c, preamble, login }
    }

    /// Opens a connection, and returns it with true if it speaks HTTP/2.
    pub(super) async fn connect(&self) -> io::Result<(Box<dyn Transport>, bool)> {
        let stream = tcp(self.address, self.preamble.as_deref()).await?;
        let Some(peer) = &self.tls else { return Ok((Box::new(stream), self.h2c)) };
        let stream = Box::pin(peer.handshake(stream)).await?;
        let http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok((Box::new(stream), http2))
    }
}

impl Transport for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }

    fn unacknowledged(&self) -> Option<u64> {
        kernel::socket::unacknowledged(self.as_fd()).ok()
    }

    fn is_quiet(&self) -> bool {
        self.try_io(tokio::io::Interest::READABLE, || Ok(())).is_err()
    }
}

impl Transport for tokio_rustls::client::TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// Runs the steps that open a connection, for at most `limit`.
pub(super) async fn within<T>(limit: Duration, steps: impl Future<Output = io::Result<T>>) -> Result<T, Unreachable> {
    Ok(tokio::time::timeout(limit, steps).await.map_err(|_| Unreachable::TimedOut)??)
}

/// Opens a TCP connection and sends `preamble`.
pub(super) async fn tcp(address: SocketAddr, preamble: Option<&[u8]>) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(preamble.unwrap_or_default()).await?;
    Ok(stream)
}

/// Returns the header of HAProxy's PROXY protocol that describes the client's connection.
pub(super) fn proxy_header(version: ProxyProtocol, client: &Client) -> Vec<u8> {
    // Both addresses in a header have the same family.
    let widen = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) if client.peer.is_ipv6() || client.local.is_ipv6() => {
            (ip.to_ipv6_mapped(), address.port()).into()
        }
        _ => address,
    };
    let pair = (widen(client.peer), widen(client.local));
    match version {
        ProxyProtocol::V1 => ppp::v1::Addresses::from(pair).to_string().into_bytes(),
        ProxyProtocol::V2 => {
            let command = ppp::v2::Version::Two | ppp::v2::Command::Proxy;
            let builder = ppp::v2::Builder::with_addresses(command, ppp::v2::Protocol::Stream, pair);
            builder.build().expect("a header without extensions is below the size limit")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(version: ProxyProtocol, peer: &str, local: &str) -> Vec<u8> {
        proxy_header(
            version,
            &Client {
                peer: peer.parse().unwrap(),
                local: local.parse().unwrap(),
                port: 80,
                tls: None,
                login: Default::default(),
            },
        )
    }

    #[test]
    fn a_proxy_header_names_both_ends_in_one_family() {
        assert_eq!(header(ProxyProtocol::V1, "1.2.3.4:5", "6.7.8.9:80"), b"PROXY TCP4 1.2.3.4 6.7.8.9 5 80\r\n");
        assert_eq!(header(ProxyProtocol::V1, "1.2.3.4:5", "[::1]:80"), b"PROXY TCP6 ::ffff:1.2.3.4 ::1 5 80\r\n");
        let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x01\x02\x03\x04\x06\x07\x08\x09\0\x05\0\x50";
        assert_eq!(header(ProxyProtocol::V2, "1.2.3.4:5", "6.7.8.9:80"), binary);
    }
}

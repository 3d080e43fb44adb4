//! Requests and responses, independent of the HTTP version.
//!
//! A tunnel, such as a WebSocket, is a request with [`Request::upgrade`] and a response with status
//! 101. The two bodies carry the tunnel's bytes, and the end of a body is a half-close.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::{Frame, SizeHint};
use routes::snapshot::Settings;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The largest header of a request or response. Long tokens and cookies need more than 20 kB.
pub(crate) const HEADER_BYTES_MAX: usize = 64 << 10;

/// The status that nginx records for a client that left before the response.
pub(crate) const CLIENT_CLOSED: StatusCode = match StatusCode::from_u16(499) {
    Ok(status) => status,
    Err(_) => StatusCode::BAD_REQUEST,
};

/// Returns true for a name or an address in brackets, with an optional port.
pub(crate) fn is_host(value: &[u8]) -> bool {
    let in_name = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_' | b'~');
    let in_address = |byte: &&u8| byte.is_ascii_hexdigit() || matches!(byte, b'.' | b':');
    let rest = match value.strip_prefix(b"[") {
        Some(inner) => inner[inner.iter().take_while(in_address).count()..].strip_prefix(b"]"),
        None => Some(&value[value.iter().take_while(in_name).count()..]),
    };
    match rest {
        Some([]) => true,
        Some([b':', port @ ..]) => port.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Returns true for the fields that concern only one connection (RFC 9110, section 7.6.1).
pub(crate) fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(name, b"connection" | b"keep-alive" | b"proxy-connection" | b"te" | b"transfer-encoding" | b"upgrade")
}

/// Answers the requests that the servers have parsed.
pub(crate) trait Handler: 'static {
    /// Answers one request. The server drops the future if the client disappears, and it drops the
    /// request before it sends the response.
    ///
    /// The reference and the box keep each nested future from copying several hundred bytes.
    fn handle(&self, request: &mut Request) -> impl Future<Output = Box<Response>>;

    /// Records a request that the server refused before it could build a [`Request`].
    fn refused(&self, client: &Rc<Client>, status: StatusCode);

    /// Returns the current time limits of client connections.
    fn timeouts(&self) -> Timeouts;

    /// Returns true once the process wants to exit. A server then ends its connection after the
    /// open requests, with `Connection: close` or GOAWAY.
    fn is_closing(&self) -> bool;
}

/// The time limits of client connections, from [`Settings`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) header: std::time::Duration,
    pub(crate) keep_alive: std::time::Duration,
}

impl From<&Settings> for Timeouts {
    fn from(settings: &Settings) -> Self {
        let ms = std::time::Duration::from_millis;
        Self { header: ms(settings.header_timeout_ms), keep_alive: ms(settings.keep_alive_ms) }
    }
}

/// The facts about a client's connection.
#[derive(Debug)]
pub(crate) struct Client {
    /// The connection's other end, or the source in its PROXY header. Never IPv4-mapped.
    pub(crate) peer: SocketAddr,
    /// The address that the client connected to, or the destination in its PROXY header.
    pub(crate) local: SocketAddr,
    /// The port of the entry point.
    pub(crate) port: u16,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) login: crate::login::Login,
}

/// The result of a client's TLS handshake.
#[derive(Debug)]
pub(crate) struct ClientTls {
    /// The server name in lower case. It is empty if the client sent none.
    pub(crate) name: String,
    /// The client's verified certificate.
    pub(crate) identity: Option<Identity>,
}

/// A verified client certificate.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) subject: String,
    /// The `client_ca` values of the routes for which the certificate is valid.
    pub(crate) authorities: Vec<Arc<str>>,
}

/// Sends an informational response (1xx other than 101) to the client.
pub(crate) trait Interim {
    /// Queues the response. It is dropped if the client cannot take it or too many are queued.
    fn send(&self, status: StatusCode, headers: HeaderMap);

    /// Announces that the backend answers `Expect: 100-continue`. Without this call, the server
    /// sends status 100 when the body is first read.
    fn leave_continue_to_backend(&self) {}

    /// Returns true if the client has closed its direction of the connection after the request. The
    /// server polls the handler or the response's body when this changes.
    fn is_half_closed(&self) -> bool {
        false
    }
}

/// A request from a client.
///
/// Servers normalise it: `head.uri` has only path and query, and the authority is in the header
/// `Host`. Hop-by-hop headers are removed, except for `TE: trailers`. A `Content-Length` header is
/// single and valid.
pub(crate) struct Request {
    pub(crate) head: http::request::Parts,
    pub(crate) body: Body,
    pub(crate) client: Rc<Client>,
    /// The protocol that the client wants to switch to, such as `websocket`.
    pub(crate) upgrade: Option<HeaderValue>,
    pub(crate) interim: Option<Rc<dyn Interim>>,
    /// More headers, as lines of HTTP/1.1. Only a request that goes straight to an HTTP/1.1 backend
    /// has any.
    pub(crate) lines: Vec<u8>,
}

/// A response for a client. It has no hop-by-hop headers, except for `Upgrade` with status 101.
pub(crate) struct Response {
    pub(crate) head: http::response::Parts,
    pub(crate) body: Body,
    /// More headers, as lines of HTTP/1.1 that include `Date`. Only the response to a request of
    /// HTTP/1 with [`Request::lines`] has any.
    pub(crate) lines: Vec<u8>,
    /// The server calls this once, when the response has been sent or has failed.
    pub(crate) on_end: Option<Box<dyn OnEnd>>,
}

/// Learns how a response ended.
pub(crate) trait OnEnd {
    fn end(self: Box<Self>, transfer: Transfer);
}

/// The amount of data that one exchange moved.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Transfer {
    /// Bytes of the request's body.
    pub(crate) received: u64,
    /// Bytes of the response's body.
    pub(crate) sent: u64,
    /// False if the response was cut off.
    pub(crate) complete: bool,
}

impl Response {
    /// Returns a response without headers.
    pub(crate) fn new(status: StatusCode, body: Body) -> Self {
        let (mut head, ()) = http::Response::new(()).into_parts();
        head.status = status;
        Self { head, body, lines: Vec::new(), on_end: None }
    }

    /// Returns an answer of the proxy itself, with the status as plain text.
    #[cold]
    pub(crate) fn status(status: StatusCode) -> Self {
        let mut response = Self::new(status, Body::Full(Bytes::from(format!("{status}\n"))));
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        response.head.headers.insert(http::header::CONTENT_TYPE, text);
        response
    }
}

/// The body of a request or response.
///
/// A sender keeps a `Content-Length` header if there is one. Otherwise it takes the length from an
/// exact size hint, or sends the body in chunks.
#[derive(Default)]
pub(crate) enum Body {
    #[default]
    Empty,
    Full(Bytes),
    Stream(Pin<Box<dyn http_body::Body<Data = Bytes, Error = BodyError>>>),
}

/// The reason why a body ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body is malformed")]
    Malformed,
    #[error("the body is larger than the limit")]
    TooLarge,
    #[error("the body stalled")]
    TimedOut,
    #[error("the body was cut off: {0}")]
    Io(#[from] std::io::Error),
}

impl Body {
    /// Wraps a streaming body.
    pub(crate) fn stream(body: impl http_body::Body<Data = Bytes, Error = BodyError> + 'static) -> Self {
        Self::Stream(Box::pin(body))
    }

    /// Returns the next data or trailers, or `None` at the end.
    pub(crate) async fn frame(&mut self) -> Option<Result<Frame<Bytes>, BodyError>> {
        std::future::poll_fn(|cx| http_body::Body::poll_frame(Pin::new(&mut *self), cx)).await
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let body = self.get_mut();
        match body {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                *body = Self::Empty;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Stream(stream) => stream.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Full(_) => false,
            Self::Stream(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(stream) => stream.size_hint(),
        }
    }
}

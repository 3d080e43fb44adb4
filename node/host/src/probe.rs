//! Connects to a checked port, and asks it by HTTP or gRPC.
//!
//! The checks of routes and the registered checks share this, and each judges the result itself.

use crate::error::Cause;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Request, StatusCode};
use serve::Stream;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::crypto::ring::default_provider;

/// Maximum size of a response's header, as in the proxy.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum size of a gRPC answer. A real one has 7 bytes.
const ANSWER_BYTES_MAX: usize = 1_024;
const USER_AGENT: &str = "shoal-check";

/// Connects from this host, or from the network namespace `netns`.
pub async fn connect(address: SocketAddr, netns: Option<&Path>) -> io::Result<TcpStream> {
    let open = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let socket = match netns {
        Some(netns) => inside(netns, open).await?,
        None => open()?,
    };
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Opens a socket in a network namespace.
pub async fn inside<T: Send + 'static>(netns: &Path, open: fn() -> io::Result<T>) -> io::Result<T> {
    let netns = netns.to_owned();
    crate::threads::spawn_blocking(move || kernel::netlink::in_namespace(&netns, open)?).await?
}

/// Returns a TLS client that offers `protocols`, and trusts the system's roots or every server.
pub async fn connector(skips_verify: bool, protocols: &[&str]) -> Result<TlsConnector, Cause> {
    let verifier = if skips_verify { serve::tls::any_certificate() } else { system_roots().await? };
    let mut config = serve::tls::client_config(verifier)?;
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(Arc::new(config).into())
}

async fn system_roots() -> Result<Arc<dyn ServerCertVerifier>, Cause> {
    static ROOTS: OnceCell<Arc<dyn ServerCertVerifier>> = OnceCell::const_new();
    let load = async || {
        let verifier =
            crate::threads::spawn_blocking(|| rustls_platform_verifier::Verifier::new(default_provider().into()));
        Ok::<Arc<dyn ServerCertVerifier>, Cause>(Arc::new(verifier.await??))
    };
    ROOTS.get_or_try_init(load).await.cloned()
}

/// Sends a request, and returns the status and the headers of its response.
pub async fn send(
    stream: impl Stream + 'static,
    request: Request<()>,
    body: &str,
) -> Result<(StatusCode, HeaderMap), Cause> {
    let body = Bytes::copy_from_slice(body.as_bytes());
    let head = if request.version() == hyper::Version::HTTP_2 {
        let body = (!body.is_empty()).then_some(body);
        http2(stream, request, body, async |response| Ok(response.into_parts().0)).await?
    } else {
        serve::client::send(stream, request.map(|()| Full::new(body))).await?.into_parts().0
    };
    Ok((head.status, head.headers))
}

/// Builds a request for [`send`]. `origin` is the scheme and the host of a URL.
pub fn http_request(
    method: &str,
    origin: &str,
    path: &str,
    headers: HeaderMap,
    is_http2: bool,
) -> Result<Request<()>, Cause> {
    let (scheme, host) = origin.split_once("://").unwrap_or_default();
    let request = match is_http2 {
        true => Request::builder().version(hyper::Version::HTTP_2).uri(format!("{scheme}://{host}{path}")),
        false => Request::builder().uri(path).header(header::HOST, host).header(header::CONNECTION, "close"),
    };
    let mut request = request.method(method).body(())?;
    request.headers_mut().extend(headers);
    request.headers_mut().entry(header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
    request.headers_mut().entry(header::ACCEPT).or_insert(HeaderValue::from_static("*/*"));
    Ok(request)
}

/// Sends one request over HTTP/2, and passes the response to `read`.
async fn http2<S, T, F>(
    stream: S,
    request: Request<()>,
    body: Option<Bytes>,
    read: impl FnOnce(hyper::Response<h2::RecvStream>) -> F,
) -> Result<T, Cause>
where
    S: AsyncRead + AsyncWrite + Unpin,
    F: Future<Output = Result<T, Cause>>,
{
    let mut builder = h2::client::Builder::new();
    let (sender, connection) = builder.max_header_list_size(HEADER_BYTES_MAX).handshake(stream).await?;
    let exchange = async {
        let mut sender = sender.ready().await?;
        let (response, mut upload) = sender.send_request(request, body.is_none())?;
        if let Some(body) = body {
            upload.send_data(body, true)?;
        }
        read(response.await?).await
    };
    drive(connection, exchange).await
}

/// Polls `connection` until `exchange` ends. If the connection fails, the exchange reports that.
pub async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let connection = async {
        connection.await;
        std::future::pending().await
    };
    tokio::select! {
        result = exchange => result,
        never = connection => never,
    }
}

/// Calls `grpc.health.v1.Health/Check`
/// (<https://github.com/grpc/grpc/blob/master/doc/health-checking.md>).
pub async fn grpc(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    origin: &str,
    service: &str,
    headers: HeaderMap,
) -> Result<(), Cause> {
    let mut request = Request::post(format!("{origin}/grpc.health.v1.Health/Check"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(())?;
    request.headers_mut().extend(headers);
    request.headers_mut().entry(header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
    http2(stream, request, Some(grpc_request(service)?), grpc_response).await
}

/// Encodes a `HealthCheckRequest`, whose field 1 is the name of the service.
fn grpc_request(service: &str) -> Result<Bytes, Cause> {
    let mut message = vec![0x0a];
    let mut length = service.len();
    while length >= 0x80 {
        message.push(length.to_le_bytes()[0] | 0x80);
        length >>= 7;
    }
    message.push(length.to_le_bytes()[0]);
    message.extend(service.as_bytes());
    Ok([&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat().into())
}

async fn grpc_response(response: hyper::Response<h2::RecvStream>) -> Result<(), Cause> {
    let (head, mut body) = response.into_parts();
    if head.status != StatusCode::OK {
        return Err(format!("status {}", head.status.as_u16()).into());
    }
    let mut answer = Vec::new();
    while let Some(data) = body.data().await {
        answer.extend(data?);
        if answer.len() > ANSWER_BYTES_MAX {
            return Err("the answer is too long".into());
        }
    }
    // A failed call may have its status in the header and no trailers.
    let trailers: HeaderMap = body.trailers().await?.unwrap_or(head.headers);
    let code = trailers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse::<u8>().ok());
    // After the 5 bytes of the frame, field 1 of `HealthCheckResponse` is 1 for `SERVING`.
    match (code, answer.as_slice()) {
        (Some(0), [0, _, _, _, _, 0x08, 1, ..]) => Ok(()),
        (Some(0), _) => Err("the status is not SERVING".into()),
        (Some(5), _) => Err("the server does not know the service".into()),
        (Some(12), _) => Err("the server does not implement grpc.health.v1".into()),
        (Some(code), _) => Err(format!("gRPC status {code}").into()),
        (None, _) => Err("the answer has no gRPC status".into()),
    }
}

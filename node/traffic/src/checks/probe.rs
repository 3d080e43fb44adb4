//! One attempt of an active check, by TCP, HTTP or gRPC. Each attempt has its own connection.

use host::error::Cause;
use host::probe::{self, grpc, http_request};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use routes::upstream::{Check, Probe, Protocol, ProxyProtocol};
use serve::Stream;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::rustls::pki_types::ServerName;

/// PROXY protocol headers for a connection that the proxy makes on its own behalf.
const PROXY_V1_UNKNOWN: &[u8] = b"PROXY UNKNOWN\r\n";
const PROXY_V2_LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// A check, together with the way in which the checked port is spoken to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) check: Check,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
    pub(super) proxy_protocol: Option<ProxyProtocol>,
    /// The headers that the request has unless the check sets them.
    pub(super) headers: HeaderMap,
}

/// Runs the check once against `address`. The error tells the user why it failed.
pub(super) async fn attempt(plan: &Plan, address: IpAddr) -> Result<(), String> {
    let Check { probe, timeout_ms, .. } = &plan.check;
    let done = tokio::time::timeout(Duration::from_millis(*timeout_ms), connect(plan, (address, plan.port).into()));
    let result = done.await.unwrap_or_else(|_| Err(format!("no answer within {timeout_ms} ms").into()));
    result.map_err(|cause| format!("{probe} on port {} failed: {cause}", plan.port))
}

async fn connect(plan: &Plan, address: SocketAddr) -> Result<(), Cause> {
    let Plan { check: Check { probe, .. }, port: _, protocol, proxy_protocol, headers: _ } = plan;
    let mut stream = probe::connect(address, None).await?;
    match proxy_protocol {
        Some(ProxyProtocol::V1) => stream.write_all(PROXY_V1_UNKNOWN).await?,
        Some(ProxyProtocol::V2) => stream.write_all(PROXY_V2_LOCAL).await?,
        None => {}
    }
    let mut headers = headers(plan)?;
    let host = match headers.remove(header::HOST) {
        Some(host) => host.to_str()?.to_owned(),
        None => address.to_string(),
    };
    if *protocol != Protocol::Https || *probe == Probe::Tcp {
        return ask(Box::new(stream), probe, &format!("http://{host}"), headers, *protocol == Protocol::H2c).await;
    }
    let name = ServerName::try_from(host.split(':').next().unwrap_or_default().to_owned());
    // A check never leaves the host, and it reads only a status.
    let connector = probe::connector(true, &["h2", "http/1.1"]).await?;
    let stream = connector.connect(name.unwrap_or_else(|_| address.ip().into()), stream).await?;
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    ask(Box::new(stream), probe, &format!("https://{host}"), headers, is_http2).await
}

/// Returns the headers of the request. Those of the check replace those of its route.
fn headers(plan: &Plan) -> Result<HeaderMap, Cause> {
    let mut all = plan.headers.clone();
    if let Probe::Http { headers, .. } = &plan.check.probe {
        for (name, value) in headers {
            all.insert(HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
        }
    }
    Ok(all)
}

/// Sends the probe's request, if it has one. `origin` is the scheme and the host of a URL.
async fn ask(
    stream: Box<dyn Stream>,
    probe: &Probe,
    origin: &str,
    headers: HeaderMap,
    is_http2: bool,
) -> Result<(), Cause> {
    match probe {
        Probe::Tcp => Ok(()),
        Probe::Grpc { service } => grpc(stream, origin, service, headers).await,
        Probe::Http { method, path, headers: _, status: (lowest, highest) } => {
            let request = http_request(method, origin, path, headers, is_http2)?;
            let status = probe::send(stream, request, "").await?.0.as_u16();
            if (*lowest..=*highest).contains(&status) { Ok(()) } else { Err(format!("status {status}").into()) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use host::probe::drive;
    use std::sync::Arc;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    async fn listen(probe: Probe) -> (TcpListener, Plan) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = Check { probe, port: None, interval_ms: 1_000, timeout_ms: 60_000, success: 1, failure: 1 };
        let port = listener.local_addr().unwrap().port();
        (listener, Plan { check, port, protocol: Protocol::Http, proxy_protocol: None, headers: HeaderMap::new() })
    }

    /// Returns the cause of the failure, or an empty string if the check passes.
    async fn cause(plan: &Plan) -> String {
        let error = attempt(plan, [127, 0, 0, 1].into()).await.err().unwrap_or_default();
        error.split_once("failed: ").unwrap_or_default().1.to_owned()
    }

    fn http() -> Probe {
        let headers = vec![("Host".to_owned(), "shop".to_owned())];
        Probe::Http { method: "GET".to_owned(), path: "/ready".to_owned(), headers, status: (200, 299) }
    }

    /// Answers one HTTP/1.1 request with `status`, and returns the request.
    async fn answer(mut stream: impl Stream, status: u16) -> String {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        String::from_utf8(request).unwrap()
    }

    #[tokio::test]
    async fn a_tcp_check_needs_a_listener() {
        let (_listener, plan) = listen(Probe::Tcp).await;
        assert_eq!(cause(&plan).await, "");
        assert!(attempt(&plan, [127, 0, 0, 2].into()).await.unwrap_err().contains("refused"));
    }

    #[tokio::test]
    async fn an_http_check_needs_a_status_in_the_range_in_time() {
        let (listener, mut plan) = listen(http()).await;
        plan.proxy_protocol = Some(ProxyProtocol::V1);
        for (status, expected) in [(204, ""), (302, "status 302"), (503, "status 503")] {
            let server = async { answer(listener.accept().await.unwrap().0, status).await };
            let (cause, request) = tokio::join!(cause(&plan), server);
            assert_eq!(cause, expected);
            assert!(request.starts_with("PROXY UNKNOWN\r\nGET /ready HTTP/1.1\r\nhost: shop\r\n"), "{request}");
        }
        plan.check.timeout_ms = 20;
        assert_eq!(cause(&plan).await, "no answer within 20 ms");
    }

    #[tokio::test]
    async fn an_https_check_accepts_a_self_signed_certificate() {
        let (listener, mut plan) = listen(http()).await;
        plan.protocol = Protocol::Https;
        let own = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
        let key = tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let config = serve::tls::server_config(vec![own.cert.der().clone()], key.into()).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let server = async { answer(acceptor.accept(listener.accept().await.unwrap().0).await.unwrap(), 200).await };
        assert_eq!(tokio::join!(cause(&plan), server).0, "");
    }

    #[tokio::test]
    async fn a_grpc_check_needs_the_status_serving() {
        let (listener, plan) = listen(Probe::Grpc { service: "db".to_owned() }).await;
        for (status, code, expected) in
            [(1, 0, ""), (2, 0, "the status is not SERVING"), (1, 5, "the server does not know the service")]
        {
            let server = async {
                let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
                let (mut request, mut respond) = connection.accept().await.unwrap().unwrap();
                assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                let message = drive(connection.accept(), request.body_mut().data()).await.unwrap().unwrap();
                assert_eq!(message, &b"\0\0\0\0\x04\x0a\x02db"[..]);
                let mut body = respond.send_response(hyper::Response::new(()), false).unwrap();
                body.send_data(vec![0, 0, 0, 0, 2, 8, status].into(), false).unwrap();
                body.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())])).unwrap();
                connection.accept().await;
            };
            assert_eq!(tokio::join!(cause(&plan), server).0, expected);
        }
    }
}

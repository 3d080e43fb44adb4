//! HTTP/3, with the client of the `h3` crate.

use crate::edge::rig::{self, CERTIFICATE, Certificate, HOST, Message, PATIENCE, Proxy};
use bytes::{Buf, Bytes};
use integration::eventually;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::json;
use std::io::{BufReader, Read, Write};
use std::sync::Arc;
use tokio::runtime::Runtime;

type Stream = h3::client::RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

/// One connection. It makes progress only inside [`Client::run`].
struct Client {
    runtime: Runtime,
    quic: quinn::Connection,
    sender: h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>,
}

impl Client {
    fn new() -> Self {
        Self::with(CERTIFICATE.client(&["h3"])).expect("a connection")
    }

    fn with(tls: rustls::ClientConfig) -> Option<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (quic, sender) = runtime.block_on(async {
            let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
            let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
            let quic = endpoint.connect_with(config, ([127, 0, 0, 1], 443).into(), HOST).unwrap().await.ok()?;
            let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(quic.clone())).await.ok()?;
            tokio::spawn(async move { driver.wait_idle().await });
            Some((quic, sender))
        })?;
        Some(Self { runtime, quic, sender })
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(async { tokio::time::timeout(PATIENCE, future).await.expect("an answer in time") })
    }

    fn start(&self, method: &str, fields: &[(&str, &str)]) -> Stream {
        let request = http::Request::builder().method(method).uri(format!("https://{HOST}/"));
        let request = fields.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.run(self.sender.clone().send_request(request.body(()).unwrap())).unwrap()
    }

    /// Sends the body of a request, and returns the status and the body of its response.
    fn finish(&self, mut stream: Stream, body: &str) -> (u16, String) {
        self.run(async {
            // The proxy may answer early and stop the request.
            if !body.is_empty() {
                let _ = stream.send_data(Bytes::from(body.to_owned())).await;
            }
            let _ = stream.finish().await;
            let status = stream.recv_response().await.unwrap().status().as_u16();
            let mut received = Vec::new();
            while let Some(data) = stream.recv_data().await.unwrap() {
                data.reader().read_to_end(&mut received).unwrap();
            }
            (status, String::from_utf8(received).unwrap())
        })
    }

    fn get(&self, fields: &[(&str, &str)]) -> (u16, String) {
        self.finish(self.start("GET", fields), "")
    }
}

fn echo() -> Proxy {
    Proxy::start(&rig::snapshot(&[rig::route(json!({}))], &[rig::echo("a")]))
}

#[test]
fn a_request_reaches_an_http1_backend() {
    let _proxy = echo();
    let client = Client::new();
    let (status, head) = client.get(&[("cookie", "a=1"), ("cookie", "b=2")]);
    let head = Message::read_head(&mut head.as_bytes()).unwrap();
    let fields = ["host", "cookie", "x-forwarded-proto", "x-forwarded-for", "transfer-encoding"];
    let expected = [Some(HOST), Some("a=1; b=2"), Some("https"), Some("127.0.0.1"), None];
    assert_eq!((status, fields.map(|name| head.header(name))), (200, expected));
    let content = "0123456789".repeat(100_000);
    assert!(client.finish(client.start("POST", &[]), &content).1.ends_with(&format!("\r\n\r\n{content}")));
    let mut stream = client.start("GET", &[]);
    client.run(stream.finish()).unwrap();
    assert_eq!(client.run(stream.recv_response()).unwrap().headers()["x-backend"], "a");
}

#[test]
fn only_responses_over_tls_on_a_port_with_http3_announce_it() {
    let mut snapshot = rig::snapshot(&[rig::route(json!({}))], &[rig::echo("a")]);
    let proxy = Proxy::start(&snapshot);
    let over_tls = || {
        let mut stream = BufReader::new(proxy.connect_tls(HOST, CERTIFICATE.client(&[])));
        rig::exchange(&mut stream, rig::get("/", &[])).unwrap()
    };
    assert_eq!(over_tls().header("alt-svc"), Some("h3=\":443\"; ma=86400"));
    assert_eq!(proxy.get("/", &[]).header("alt-svc"), None);
    snapshot["entry_points"][1]["http3"] = json!(false);
    proxy.apply(&snapshot);
    assert_eq!(over_tls().header("alt-svc"), None);
}

#[test]
fn interim_responses_and_trailers_pass() {
    let backend = rig::backend(|stream| {
        let mut stream = BufReader::new(stream);
        let trailers = Message::read(&mut stream).unwrap().trailers;
        let heads = "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        write!(stream.get_mut(), "{heads}0\r\n{trailers}").unwrap();
    });
    let _proxy = Proxy::start(&rig::snapshot(&[rig::route(json!({}))], &[backend]));
    let client = Client::new();
    let mut stream = client.start("POST", &[("expect", "100-continue"), ("te", "trailers")]);
    client.run(async {
        assert_eq!(stream.recv_response().await.unwrap().status(), 100);
        for data in ["", "a"] {
            stream.send_data(Bytes::from(data)).await.unwrap();
        }
        let trailers = http::HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("1"))]);
        stream.send_trailers(trailers.clone()).await.unwrap();
        stream.finish().await.unwrap();
        assert_eq!(stream.recv_response().await.unwrap().status(), 103);
        assert_eq!(stream.recv_response().await.unwrap().status(), 200);
        assert!(stream.recv_data().await.unwrap().is_none());
        assert_eq!(stream.recv_trailers().await.unwrap(), Some(trailers));
    });
}

#[test]
fn bad_requests_are_refused_and_the_connection_stays() {
    let _proxy = echo();
    let client = Client::new();
    assert_eq!(client.get(&[("x-token", &"a".repeat(66_000))]).0, 431);
    assert_eq!(client.get(&[("x-token", &"a".repeat(63_000))]).0, 200);
    let mut stream = client.start("GET", &[("connection", "close")]);
    assert!(client.run(stream.recv_response()).is_err());
    for length in ["1", "3"] {
        let mut stream = client.start("POST", &[("content-length", length)]);
        let response = client.run(async {
            stream.send_data(Bytes::from("ab")).await?;
            stream.finish().await?;
            stream.recv_response().await
        });
        assert!(response.ok().is_none_or(|response| response.status() == 400));
    }
    client.run(async {
        let (mut send, mut receive) = client.quic.open_bi().await.unwrap();
        // The start of a HEADERS frame of one megabyte.
        send.write_all(&[1, 0x80, 0x10, 0, 0]).await.unwrap();
        assert!(receive.read_to_end(100).await.unwrap().ends_with(b"431"));
    });
    assert_eq!(client.get(&[]).0, 200);
}

#[test]
fn a_route_with_a_client_authority_admits_only_its_clients() {
    let trusted = Certificate::new("trusted");
    let stranger = Certificate::new("stranger");
    let route = rig::route(json!({"tls": {"mode": "optional", "client_ca": trusted.chain}}));
    let _proxy = Proxy::start(&rig::snapshot(&[route], &[rig::echo("a")]));
    let presenting = |certificate: &Certificate| {
        let mut tls = CERTIFICATE.client(&["h3"]);
        let chain = vec![CertificateDer::from_pem_slice(certificate.chain.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).unwrap();
        let key = rustls::sign::CertifiedKey::from_der(chain, key, tls.crypto_provider()).unwrap();
        tls.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(key));
        Client::with(tls)
    };
    assert_eq!(presenting(&trusted).unwrap().get(&[]).0, 200);
    assert_eq!(Client::new().get(&[]).0, 403);
    // A client of TLS 1.3 may finish its handshake before the server has checked its certificate.
    if let Some(refused) = presenting(&stranger) {
        assert!(matches!(refused.run(refused.quic.closed()), quinn::ConnectionError::ConnectionClosed(_)));
    }
}

#[test]
fn a_connection_survives_upgrades() {
    let proxy = echo();
    let first = u32::try_from(proxy.control(&json!("status"))["pid"].as_u64().unwrap()).unwrap();
    let old = Client::new();
    let open = old.start("POST", &[]);
    assert_eq!(old.get(&[]).0, 200);
    let second = proxy.start_process();
    proxy.start_process();
    eventually("the process without connections exits", PATIENCE, || {
        assert_eq!(old.get(&[]).0, 200);
        proxy.has_exited(second).then_some(())
    });
    assert!(old.finish(open, "late").1.ends_with("late"));
    assert!(!proxy.has_exited(first));
    old.quic.close(0x100_u32.into(), b"");
    eventually("the first process exits", PATIENCE, || {
        old.run(tokio::task::yield_now());
        proxy.has_exited(first).then_some(())
    });
    assert_eq!(Client::new().get(&[]).0, 200);
}

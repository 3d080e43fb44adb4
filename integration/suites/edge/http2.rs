//! HTTP/2 beyond the requirements of the server in `rfc9113`: limits, tunnels and HTTP/2 backends.

use crate::edge::frames::*;
use crate::edge::rig::{self, HOST, Message, PATIENCE, Proxy};
use integration::eventually;
use serde_json::json;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

/// The test as the backend of a proxy, and as its client.
struct Ends {
    proxy: Proxy,
    listener: TcpListener,
    client: Peer,
}

impl Ends {
    /// Starts the proxy that `SHOAL_PROXY` names.
    fn new(protocol: &str) -> Self {
        Self::with(if protocol == "h2c" { Proxy::standard_h2c } else { Proxy::standard })
    }

    /// Starts `shoal-edge`, for behaviour that no RFC requires.
    fn own(protocol: &str) -> Self {
        Self::with(|address| crate::edge::manual::shoal(json!({"upstream": {"protocol": protocol}}), &[address]))
    }

    fn with(start: impl FnOnce(SocketAddr) -> Proxy) -> Self {
        rig::isolate();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = start(listener.local_addr().unwrap());
        Self { client: client(&proxy), proxy, listener }
    }

    fn accept(&self) -> TcpStream {
        let (stream, _) = eventually("the proxy connects", PATIENCE, || self.listener.accept().ok());
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).unwrap();
        stream
    }

    /// Accepts a connection with HTTP/1.1, and reads the head of a request.
    fn accept_http1(&self) -> (BufReader<TcpStream>, Message) {
        let mut stream = BufReader::new(self.accept());
        let request = Message::read_head(&mut stream).unwrap();
        (stream, request)
    }

    /// Accepts a connection with HTTP/2, and reads the head of a request.
    fn accept_http2(&self) -> (Peer, Frame) {
        let mut backend = Peer::new(self.accept());
        let request = backend.welcome().until(HEADERS);
        (backend, request)
    }
}

fn client(proxy: &Proxy) -> Peer {
    let mut client = match rig::program().as_str() {
        "nginx" => Peer::new(proxy.connect_tls(HOST, rig::CERTIFICATE.client(&["h2"]))),
        _ => Peer::new(proxy.connect(80)),
    };
    client.greet();
    client
}

fn echo_with(settings: serde_json::Value) -> Proxy {
    let mut snapshot = rig::snapshot(&[rig::route(json!({}))], &[rig::echo("a")]);
    snapshot["settings"] = settings;
    Proxy::start(&snapshot)
}

fn status(client: &mut Peer, stream: u32) -> String {
    client.message(stream).heads[0].field(":status").unwrap().to_owned()
}

#[test]
fn bodies_larger_than_every_window_pass_in_both_directions() {
    let proxy = Proxy::standard(rig::echo("a"));
    let upload = proxy.dir().join("upload");
    let content = "0123456789".repeat(500_000);
    std::fs::write(&upload, &content).unwrap();
    let mut curl = std::process::Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--http2-prior-knowledge", "-H", &format!("Host: {HOST}"), "-T"]);
    let output = curl.arg(upload).arg("http://127.0.0.1/").output().unwrap();
    assert!(output.stdout.ends_with(format!("\r\n\r\n{content}").as_bytes()), "{}", output.status);
}

#[test]
fn a_header_passes_up_to_64_kb_and_gets_431_above() {
    let proxy = Proxy::start(&rig::snapshot(&[rig::route(json!({}))], &[rig::echo("a")]));
    let mut client = client(&proxy);
    for (stream, bytes, expected) in [(1, 63_000, "200"), (3, 66_000, "431"), (5, 1, "200")] {
        client.headers(stream, WHOLE, &request("HEAD", "/", &[("x-token", &"a".repeat(bytes))]));
        assert_eq!(status(&mut client, stream), expected);
    }
}

#[test]
fn a_host_with_a_malformed_port_is_refused() {
    let proxy = echo_with(json!({}));
    let mut client = client(&proxy);
    for (stream, host) in [(1, "app.test:x"), (3, "app.test:[1]")] {
        client.headers(stream, WHOLE, &[(":method", "GET"), (":scheme", "http"), (":authority", host), (":path", "/")]);
        let answer = client.find(|frame| frame.stream == stream && matches!(frame.kind, HEADERS | RST_STREAM)).unwrap();
        assert!(answer.kind == RST_STREAM || answer.field(":status") == Some("400"), "{host}: {answer:?}");
    }
}

#[test]
fn a_client_that_expects_100_gets_it_once() {
    let mut ends = Ends::new("http");
    ends.client.post(1, &[("expect", "100-continue"), ("content-length", "1")]);
    let (mut backend, _) = ends.accept_http1();
    backend.get_mut().write_all(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap();
    assert_eq!(ends.client.until(HEADERS).field(":status"), Some("100"));
    ends.client.send(DATA, END_STREAM, 1, b"a");
    backend.read_exact(&mut [0]).unwrap();
    backend.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    assert_eq!(status(&mut ends.client, 1), "204");
}

#[test]
fn a_cancelled_request_closes_its_backend_connection() {
    let mut ends = Ends::new("http");
    ends.client.get(1, "/");
    let (mut backend, _) = ends.accept_http1();
    ends.client.send(RST_STREAM, 0, 1, &CANCEL.to_be_bytes());
    let end = backend.read(&mut [0]).map_err(|error| error.kind());
    assert!(matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
}

/// This passes against nginx. HAProxy 2.6 ends the stream as if the response were complete.
#[test]
fn a_response_that_is_cut_off_resets_its_stream() {
    let mut ends = Ends::new("http");
    ends.client.get(1, "/");
    let (mut backend, _) = ends.accept_http1();
    backend.get_mut().write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n").unwrap();
    assert_eq!(ends.client.until(DATA).flags, 0);
    drop(backend);
    let end = ends.client.find(|frame| frame.stream == 1).unwrap();
    assert!(end.error().is_some_and(|code| code != 0), "{end:?}");
}

const WEBSOCKET: &Fields<'_> = &[(":protocol", "websocket"), ("sec-websocket-version", "13")];

#[test]
fn an_extended_connect_becomes_a_websocket_handshake() {
    let mut ends = Ends::new("http");
    assert_eq!(ends.client.announced(8), Some(1));
    ends.client.headers(1, END_HEADERS, &request("CONNECT", "/chat", WEBSOCKET));
    let (mut backend, handshake) = ends.accept_http1();
    assert!(handshake.head.starts_with("GET /chat "));
    assert_eq!(handshake.header("upgrade"), Some("websocket"));
    let script = "printf %s258EAFA5-E914-47DA-95CA-C5AB0DC85B11 \"$0\" | openssl sha1 -binary | base64";
    let accept = integration::Cmd::new("sh").args(["-c", script, handshake.header("sec-websocket-key").unwrap()]).ok();
    let fields = format!("Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {}", accept.trim());
    write!(backend.get_mut(), "HTTP/1.1 101 Switching Protocols\r\n{fields}\r\n\r\n").unwrap();
    assert_eq!(ends.client.until(HEADERS).field(":status"), Some("200"));
    ends.client.send(DATA, 0, 1, b"up");
    let mut received = [0; 2];
    backend.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"up");
    backend.get_mut().write_all(b"down").unwrap();
    drop(backend);
    assert_eq!(ends.client.message(1).body, "down");
}

#[test]
fn a_backend_that_ignores_the_websocket_handshake_opens_no_tunnel() {
    let proxy = echo_with(json!({}));
    let mut client = client(&proxy);
    client.headers(1, END_HEADERS, &request("CONNECT", "/chat", WEBSOCKET));
    assert_eq!(status(&mut client, 1), "502");
}

#[test]
fn an_idle_connection_ends_with_goaway() {
    let proxy = echo_with(json!({"keep_alive_ms": 200}));
    let mut client = Peer::new(proxy.connect(80));
    // The whole preface is one write, so the limit cannot pass in the middle of it.
    let preface = [MAGIC, &[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]].concat();
    assert_eq!(client.write(&preface).until(GOAWAY).error(), Some(0));
    client.closes();
}

#[test]
fn an_unfinished_header_ends_the_connection() {
    let mut snapshot = rig::snapshot(&[rig::route(json!({}))], &[]);
    let proxy = Proxy::start(&snapshot);
    let mut client = client(&proxy);
    // The short limit begins after the preface, which must not run into it.
    snapshot["settings"] = json!({"header_timeout_ms": 200});
    proxy.apply(&snapshot);
    client.headers(1, 0, &request("GET", "/", &[])).closes();
}

#[test]
fn a_client_that_cancels_without_end_is_disconnected() {
    let mut ends = Ends::own("http");
    let goaway = (0..500).find_map(|batch| {
        for stream in (batch * 200 + 1..).step_by(2).take(100) {
            ends.client.get(stream, "/").send(RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        }
        let answer = ends.client.send(PING, 0, 0, &[0; 8]).find(|frame| matches!(frame.kind, PING | GOAWAY));
        answer.expect("GOAWAY before the end").error()
    });
    assert_eq!(goaway, Some(ENHANCE_YOUR_CALM));
}

/// Section 6.8: the last stream number of GOAWAY never grows, and covers the open request.
#[test]
fn a_proxy_that_stops_sends_goaway_and_finishes_the_open_request() {
    let mut ends = Ends::own("http");
    ends.client.get(1, "/");
    let (mut backend, _) = ends.accept_http1();
    ends.proxy.control(&json!("stop"));
    let is_wanted = |frame: &Frame| frame.kind == GOAWAY || frame.kind == PING && frame.flags == ACK;
    let first = eventually("GOAWAY arrives", PATIENCE, || {
        ends.client.send(PING, 0, 0, &[0; 8]).find(is_wanted).filter(|frame| frame.kind == GOAWAY)
    });
    let second = ends.client.until(GOAWAY);
    assert_eq!([first.number(0), second.number(0), second.number(4)], [(1 << 31) - 1, 1, 0]);
    backend.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na").unwrap();
    assert_eq!(ends.client.answered(1), "a");
    ends.client.closes();
}

#[test]
fn a_grpc_call_streams_in_both_directions_and_ends_with_trailers() {
    let mut ends = Ends::new("h2c");
    ends.client.post(1, &[("content-type", "application/grpc"), ("te", "trailers")]);
    let (mut backend, call) = ends.accept_http2();
    assert_eq!(call.field("te"), Some("trailers"));
    backend.headers(call.stream, END_HEADERS, &[(":status", "200")]);
    for message in [b"one", b"two"] {
        ends.client.send(DATA, 0, 1, message);
        let received = backend.until(DATA).payload;
        backend.send(DATA, 0, call.stream, &received);
        assert_eq!(ends.client.until(DATA).payload, message);
    }
    ends.client.send(DATA, END_STREAM, 1, &[]);
    backend.message(call.stream);
    backend.headers(call.stream, WHOLE, &[("grpc-status", "0")]);
    assert_eq!(ends.client.message(1).heads[0].field("grpc-status"), Some("0"));
}

#[test]
fn trailers_that_could_pass_for_checked_headers_do_not_reach_an_http2_backend() {
    let mut ends = Ends::own("h2c");
    ends.client.post(1, &[]);
    let (mut backend, call) = ends.accept_http2();
    ends.client.headers(1, WHOLE, &[("x-sum", "1"), ("x-forwarded-for", "192.0.2.1")]);
    assert_eq!(backend.message(call.stream).heads[0].fields, [("x-sum".to_owned(), "1".to_owned())]);
}

/// Sections 3.4, 5.1.1, 6.5.2 and 8.4.
#[test]
fn requests_share_a_backend_connection_on_rising_odd_streams_without_push() {
    let mut ends = Ends::new("h2c");
    ends.client.get(1, "/");
    let (mut backend, first) = ends.accept_http2();
    assert_eq!(backend.announced(2), Some(0));
    backend.sync();
    ends.client.get(3, "/");
    let second = backend.until(HEADERS);
    assert_eq!((first.stream, second.stream), (1, 3));
    backend.headers(3, WHOLE, &[(":status", "204")]).headers(1, WHOLE, &[(":status", "404")]);
    let mut statuses = [(); 2].map(|()| ends.client.until(HEADERS));
    statuses.sort_by_key(|head| head.stream);
    assert_eq!(statuses.each_ref().map(|head| head.field(":status")), [Some("404"), Some("204")]);
}

/// Sections 8.2, 8.2.2, 8.3 and 8.3.1.
#[test]
fn an_http1_request_reaches_an_http2_backend_in_its_form() {
    let ends = Ends::new("h2c");
    let mut client = ends.proxy.connect(80);
    client.write_all(rig::get("/a?b", &["Connection: keep-alive", "Keep-Alive: 5", "X-Up: 1"]).as_bytes()).unwrap();
    let (mut backend, head) = ends.accept_http2();
    let mut pseudo: Vec<_> = head.fields[..3].iter().map(|(name, _)| name.as_bytes()[0]).collect();
    pseudo.dedup();
    assert_eq!(pseudo, b":");
    let fields = [":method", ":path", "x-up", "connection", "keep-alive"].map(|name| head.field(name));
    assert_eq!(fields, [Some("GET"), Some("/a?b"), Some("1"), None, None]);
    assert_eq!(head.field(":authority").or_else(|| head.field("host")), Some(HOST));
    backend.headers(1, END_HEADERS, &[(":status", "200")]).send(DATA, END_STREAM, 1, b"a");
    assert_eq!(Message::read(&mut BufReader::new(client)).unwrap().body, b"a");
}

/// Sections 5.1.2 and 6.8.
#[test]
fn a_backend_connection_that_is_full_or_going_away_gets_no_new_stream() {
    for (kind, payload) in [(SETTINGS, setting(3, 1)), (GOAWAY, vec![0, 0, 0, 1, 0, 0, 0, 0])] {
        let mut ends = Ends::new("h2c");
        ends.client.get(1, "/first");
        let (mut first, _) = ends.accept_http2();
        first.send(kind, 0, 0, &payload).sync();
        ends.client.get(3, "/second");
        assert!(ends.accept_http2().1.field(":path").unwrap().ends_with("/second"));
    }
}

/// Section 8.7. This passes against nginx. HAProxy 2.6 sends its client REFUSED_STREAM.
#[test]
fn a_request_that_the_backend_may_have_processed_is_not_sent_again() {
    let mut ends = Ends::new("h2c");
    ends.client.get(1, "/");
    let (mut backend, _) = ends.accept_http2();
    backend.send(RST_STREAM, 0, 1, &2_u32.to_be_bytes());
    assert_eq!(status(&mut ends.client, 1), "502");
    assert!(ends.listener.accept().is_err());
}

/// Section 8.7 allows this and does not require it. HAProxy answers 502 instead.
#[test]
fn a_request_that_goaway_has_excluded_is_sent_again() {
    let mut ends = Ends::own("h2c");
    ends.client.get(1, "/");
    let (mut first, _) = ends.accept_http2();
    first.headers(1, WHOLE, &[(":status", "204")]);
    assert_eq!(status(&mut ends.client, 1), "204");
    ends.client.get(3, "/");
    first.until(HEADERS);
    first.send(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
    let (mut second, _) = ends.accept_http2();
    second.headers(1, WHOLE, &[(":status", "204")]);
    assert_eq!(status(&mut ends.client, 3), "204");
}

#[test]
fn only_an_idempotent_request_is_repeated_if_a_reused_connection_ends() {
    let mut ends = Ends::own("h2c");
    ends.client.get(1, "/");
    for (stream, next) in [(1, "GET"), (3, "POST")] {
        let (mut backend, _) = ends.accept_http2();
        backend.headers(1, WHOLE, &[(":status", "204")]);
        assert_eq!(status(&mut ends.client, stream), "204");
        ends.client.headers(stream + 2, WHOLE, &request(next, "/", &[]));
        backend.until(HEADERS);
    }
    assert_eq!(status(&mut ends.client, 5), "502");
}

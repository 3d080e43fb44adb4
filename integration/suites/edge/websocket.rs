//! The requirements of RFC 6455 that concern a proxy. The tests that start a `standard` proxy also
//! pass with `SHOAL_PROXY=haproxy`.

use crate::edge::manual::{Backend, End, OK, shoal, standard};
use crate::edge::rig::{CERTIFICATE, HOST, Message, Proxy, exchange, get};
use serde_json::json;
use std::io::{BufReader, Read, Write};

// The key and its answer are the example of section 1.3.
const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
// The frames are the examples of section 5.7.
const MASKED: &[u8] = b"\x81\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58";
const UNMASKED: &[u8] = b"\x81\x05Hello";

fn handshake(header: &str) -> String {
    let key = format!("Sec-WebSocket-Key: {KEY}");
    get(
        "/chat?topic=1",
        &["Upgrade: websocket", "Connection: keep-alive, Upgrade", &key, "Sec-WebSocket-Version: 13", header],
    )
}

fn agreement(header: &str) -> String {
    let fields = format!("Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {ACCEPT}\r\n{header}");
    format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\n\r\n")
}

/// An open WebSocket, with the two heads as they arrived.
struct Socket {
    client: End,
    server: End,
    request: Message,
    response: Message,
    _proxy: Proxy,
}

impl Socket {
    fn open() -> Self {
        Self::with("A: 1", "A: 1")
    }

    fn with(request_header: &str, response_header: &str) -> Self {
        let (proxy, backend) = standard();
        let mut client = End::client(&proxy, handshake(request_header));
        let mut server = backend.accept();
        let request = server.head();
        server.write(agreement(response_header));
        let response = client.head();
        assert_eq!(response.status(), 101);
        Self { client, server, request, response, _proxy: proxy }
    }

    fn up(&mut self, frame: &[u8]) {
        self.client.write(frame);
        self.server.expect(frame);
    }

    fn down(&mut self, frame: &[u8]) {
        self.server.write(frame);
        self.client.expect(frame);
    }
}

fn names_upgrade(message: &Message) -> bool {
    message.header("connection").is_some_and(|value| value.to_lowercase().contains("upgrade"))
}

#[test]
fn section_4_1_the_handshake_keeps_its_method_target_and_required_headers() {
    let request = Socket::with("Origin: http://app.test", "A: 1").request;
    assert!(request.head.starts_with("GET /chat?topic=1 HTTP/1.1\r\n") && names_upgrade(&request));
    let found =
        ["host", "upgrade", "sec-websocket-key", "sec-websocket-version", "origin"].map(|name| request.header(name));
    assert_eq!(found, [HOST, "websocket", KEY, "13", "http://app.test"].map(Some));
}

#[test]
fn section_4_2_2_the_answer_keeps_its_required_headers() {
    let response = Socket::open().response;
    assert!(names_upgrade(&response));
    let found =
        ["upgrade", "sec-websocket-accept", "content-length", "transfer-encoding"].map(|name| response.header(name));
    assert_eq!(found, [Some("websocket"), Some(ACCEPT), None, None]);
}

#[test]
fn section_4_2_2_the_subprotocol_is_the_one_that_the_server_chose() {
    let socket = Socket::with("Sec-WebSocket-Protocol: chat, v2.chat", "Sec-WebSocket-Protocol: v2.chat");
    assert_eq!(socket.request.header("sec-websocket-protocol"), Some("chat, v2.chat"));
    assert_eq!(socket.response.header("sec-websocket-protocol"), Some("v2.chat"));
}

#[test]
fn section_4_2_2_a_secure_socket_works_after_the_tls_handshake() {
    let (proxy, backend) = standard();
    let mut client = BufReader::new(proxy.connect_tls(HOST, CERTIFICATE.client(&["http/1.1"])));
    client.get_mut().write_all(handshake("A: 1").as_bytes()).unwrap();
    let mut server = backend.accept();
    server.head();
    server.write(agreement("A: 1"));
    assert_eq!(exchange(&mut client, "").unwrap().status(), 101);
    client.get_mut().write_all(MASKED).unwrap();
    server.expect(MASKED);
    server.write(UNMASKED);
    let mut frame = [0; UNMASKED.len()];
    client.read_exact(&mut frame).unwrap();
    assert_eq!(frame, UNMASKED);
}

#[test]
fn section_4_4_a_refusal_reaches_the_client_with_the_supported_versions() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, handshake("A: 1"));
    let mut server = backend.accept();
    server.head();
    server.write("HTTP/1.1 426 Upgrade Required\r\nSec-WebSocket-Version: 8\r\nContent-Length: 0\r\n\r\n");
    let response = client.message();
    assert_eq!((response.status(), response.header("sec-websocket-version")), (426, Some("8")));
}

#[test]
fn section_5_1_frames_of_the_client_stay_masked_and_those_of_the_server_unmasked() {
    let mut socket = Socket::open();
    socket.up(MASKED);
    socket.down(UNMASKED);
}

#[test]
fn section_5_1_a_frame_directly_behind_the_answer_arrives() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, handshake("A: 1"));
    let mut server = backend.accept();
    server.head();
    server.write([agreement("A: 1").as_bytes(), UNMASKED].concat());
    client.head();
    client.expect(UNMASKED);
}

#[test]
fn section_5_2_frames_with_16_and_64_bit_lengths_pass() {
    let mut socket = Socket::open();
    socket.down(&[&b"\x82\x7e\x01\x00"[..], &[7; 256]].concat());
    socket.down(&[&b"\x82\x7f\0\0\0\0\0\x01\0\0"[..], &[7; 65536]].concat());
}

#[test]
fn section_5_4_fragments_keep_their_order_and_a_control_frame_between_them_stays_whole() {
    let mut socket = Socket::open();
    for frame in [&b"\x01\x03Hel"[..], b"\x89\x05Hello", b"\x80\x02lo"] {
        socket.down(frame);
    }
}

#[test]
fn section_5_4_frames_of_an_unknown_extension_keep_their_reserved_bits_and_fragments() {
    let header = "Sec-WebSocket-Extensions: x-unknown; level=1";
    let mut socket = Socket::with(header, header);
    for message in [&socket.request, &socket.response] {
        assert_eq!(message.header("sec-websocket-extensions"), Some("x-unknown; level=1"));
    }
    socket.down(b"\x71\x01a\x00\x01b\x80\x01c");
}

#[test]
fn section_5_5_2_a_ping_gets_the_pong_of_the_other_end() {
    let mut socket = Socket::open();
    socket.down(b"\x89\x05Hello");
    socket.up(b"\x8a\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58");
}

#[test]
fn section_5_5_1_close_frames_pass_and_then_the_server_closes_the_connection() {
    let mut socket = Socket::open();
    socket.up(b"\x88\x82\0\0\0\0\x03\xe8");
    socket.server.write(b"\x88\x02\x03\xe8");
    drop(socket.server);
    socket.client.expect(b"\x88\x02\x03\xe8");
    assert_eq!(socket.client.rest(), "");
}

#[test]
fn section_7_2_the_loss_of_either_connection_ends_the_other() {
    let mut socket = Socket::open();
    socket.client.reset();
    assert_eq!(socket.server.rest(), "");
    drop(socket._proxy);
    let mut socket = Socket::open();
    socket.server.reset();
    assert_eq!(socket.client.rest(), "");
}

/// Opens a tunnel through `shoal-edge`, and returns the ends of the client and the backend.
fn tunnel(proxy: &Proxy, backend: &Backend) -> (End, End) {
    let mut client = End::client(proxy, handshake("A: 1"));
    let mut server = backend.accept();
    server.head();
    server.write(agreement("A: 1"));
    assert_eq!(client.head().status(), 101);
    (client, server)
}

#[test]
fn a_tunnel_carries_a_half_close_in_either_direction() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let (client, server) = tunnel(&proxy, &backend);
    let (other_client, other_server) = tunnel(&proxy, &backend);
    for (mut first, mut second) in [(client, server), (other_server, other_client)] {
        first.half_close();
        assert_eq!(second.rest(), "");
        second.write("late");
        drop(second);
        assert_eq!(first.rest(), "late");
    }
}

#[test]
fn a_client_that_does_not_read_can_still_send() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let (mut client, mut server) = tunnel(&proxy, &backend);
    server.0.get_ref().set_write_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
    while server.0.get_mut().write_all(&[0; 1 << 16]).is_ok() {}
    client.write(MASKED);
    server.expect(MASKED);
}

#[test]
fn bytes_behind_a_handshake_that_the_backend_ignores_do_not_reach_it() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let mut client = End::client(&proxy, handshake("A: 1") + "GET / HTTP/1.1\r\nHost: other.test\r\n\r\n");
    let mut server = backend.accept();
    server.head();
    server.write(OK);
    assert_eq!([client.message().status(), client.message().status()], [200, 404]);
    assert_eq!(server.rest(), "");
}

#[test]
fn no_tunnel_opens_for_h2c_or_for_a_protocol_that_the_client_did_not_offer() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    for (offer, forwarded) in [("h2c", None), ("websocket", Some("websocket"))] {
        let mut client = End::client(&proxy, get("/", &["Connection: Upgrade", &format!("Upgrade: {offer}")]));
        let mut server = backend.accept();
        assert_eq!(server.head().header("upgrade"), forwarded);
        server.write("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n");
        assert_eq!(client.message().status(), 502);
    }
}

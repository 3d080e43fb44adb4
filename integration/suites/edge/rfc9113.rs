//! The requirements of RFC 9113 that concern a proxy, one case for each, named by section.
//!
//! A case plays a client of the proxy or its backend. As a backend, it starts with an unfinished
//! request on stream 1, and `get` and `post` send responses.
//!
//! `cargo test -p integration --test suites rfc9113 -- --ignored` checks the cases: each
//! must pass against HAProxy or nginx, or against nghttpx where these two deviate from the RFC.

use crate::edge::frames::*;
use crate::edge::rig::{self, CERTIFICATE, HOST, Message, PATIENCE, Proxy};
use integration::eventually;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

type Case = (&'static str, fn(&mut Peer));

const HEADER_TABLE_SIZE: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const UNKNOWN: u8 = 0xf0;
const LARGEST: u32 = (1 << 31) - 1;
/// A stream that no case opens.
const IDLE: u32 = 101;
/// The length of the body that [`pull`] asks for.
const LARGE: usize = 40_000;
/// The wait for a reaction of another proxy.
const PEER_PATIENCE: Duration = Duration::from_secs(1);
const NO_PRIORITY: &[u8] = &[0, 0, 0, 0, 15];

/// Cases that start before the preface.
const PREFACE: &[Case] = &[
    ("3.2 both ends send a preface after TLS, the server's being SETTINGS", |p| p.greet().works()),
    ("3.4 a wrong preface ends the connection", |p| {
        p.write(b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n").send(SETTINGS, 0, 0, &[]).get(1, "/").closes();
    }),
    ("3.4 a preface without SETTINGS ends the connection", |p| p.write(MAGIC).get(1, "/").closes()),
];

/// Cases for both sides of the proxy.
const BOTH: &[Case] = &[
    ("4.1 a frame of unknown type is ignored", |p| p.send(UNKNOWN, 0, 0, b"abc").works()),
    ("4.1 unused flags are ignored", |p| assert_eq!(p.send(PING, 0x16, 0, &[0; 8]).until(PING).flags, ACK)),
    ("4.1 the reserved bit is ignored", |p| drop(p.get(1 | 1 << 31, "/").answered(1))),
    ("4.1, 4.2 sent frames have no unused bits and respect the size limit", |p| takes_exactly(pull(p, 1), LARGE)),
    ("4.2 a frame of 16,384 bytes is accepted", |p| {
        drop(p.post(1, &[]).send(DATA, END_STREAM, 1, &[b'a'; 16_384]).answered(1))
    }),
    ("4.2 DATA above the size limit is an error", |p| {
        let payload = oversized(p);
        p.post(1, &[]).send(DATA, END_STREAM, 1, &payload).stream_error(FRAME_SIZE_ERROR);
    }),
    ("4.2 HEADERS above the size limit is a connection error", |p| {
        let payload = oversized(p);
        p.send(HEADERS, WHOLE, 1, &payload).connection_error(FRAME_SIZE_ERROR);
    }),
    ("4.2 a frame too small for its fields is an error", |p| {
        p.send(HEADERS, WHOLE | 0x20, 1, &[0; 3]).connection_error(FRAME_SIZE_ERROR)
    }),
    ("4.3 a field block that cannot be decoded is a connection error", |p| {
        p.send(HEADERS, WHOLE, 1, &[0xff, 0x7f]).connection_error(COMPRESSION_ERROR)
    }),
    ("4.3 a field block is reassembled from its fragments", |p| {
        let block = block(&p.head("GET", "/", &[]));
        p.send(HEADERS, END_STREAM, 1, &block[..7]).send(CONTINUATION, 0, 1, &block[7..9]);
        p.send(CONTINUATION, END_HEADERS, 1, &block[9..]).answered(1);
    }),
    ("4.3 no other stream interrupts a field block", |p| unfinished(p).get(3, "/").connection_error(PROTOCOL_ERROR)),
    ("4.3.1 a smaller table is confirmed in the next field block", |p| {
        p.send(SETTINGS, 0, 0, &setting(HEADER_TABLE_SIZE, 0)).until(SETTINGS);
        assert_eq!(p.next_head().payload[0], 0x20);
    }),
    ("4.3.1 a table above the announced size is a connection error", |p| {
        let update = [vec![0x3f, 0xff, 0xff, 0x7f], block(&p.head("GET", "/", &[]))].concat();
        p.send(HEADERS, WHOLE, 1, &update).connection_error(COMPRESSION_ERROR);
    }),
    ("5.1 DATA on an idle stream is a connection error", |p| {
        p.send(DATA, 0, IDLE, b"a").connection_error(PROTOCOL_ERROR)
    }),
    ("5.1 WINDOW_UPDATE on an idle stream is a connection error", |p| {
        window(p, IDLE, 1).connection_error(PROTOCOL_ERROR)
    }),
    ("5.1 PRIORITY is allowed on an idle stream", |p| p.send(PRIORITY, 0, IDLE, NO_PRIORITY).works()),
    ("5.1 DATA on a half-closed stream is an error", |p| {
        p.get(1, "/hold").send(DATA, 0, 1, b"a").stream_error(STREAM_CLOSED)
    }),
    ("5.1 HEADERS on a half-closed stream is an error", |p| {
        p.get(1, "/hold").headers(1, WHOLE, &[("x", "y")]).stream_error(STREAM_CLOSED)
    }),
    ("5.1 nothing is sent on a stream that the peer has reset", |p| {
        reset(p.get(1, "/hold"), 1, CANCEL);
        assert!(p.sync().iter().all(|frame| frame.stream == 0));
    }),
    ("5.1.1 an even stream number is a connection error", |p| p.get(2, "/").connection_error(PROTOCOL_ERROR)),
    ("5.2.1, 6.9.1 the stream's window is respected", |p| {
        takes_exactly(pull(initial_window(p, 3), 1), 3);
        takes_exactly(window(p, 1, 2), 2);
    }),
    ("5.4.1 the connection closes after a connection error", |p| p.send(PING, 0, 1, &[0; 8]).get(1, "/").closes()),
    ("5.4.2 RST_STREAM is not answered with RST_STREAM", |p| {
        reset(p.post(1, &[]), 1, CANCEL);
        assert!(p.sync().iter().all(|frame| frame.error().is_none()));
    }),
    ("5.5 a frame of unknown type is ignored on a stream", |p| {
        drop(p.post(1, &[]).send(UNKNOWN, 0, 1, b"a").send(DATA, END_STREAM, 1, b"a").answered(1))
    }),
    ("5.5 a frame of unknown type in a field block is a connection error", |p| {
        unfinished(p).send(UNKNOWN, 0, 1, b"a").connection_error(PROTOCOL_ERROR)
    }),
    ("6.1 DATA on stream 0 is a connection error", |p| p.send(DATA, 0, 0, b"a").connection_error(PROTOCOL_ERROR)),
    ("6.1 padding is no part of the content", |p| {
        p.post(1, &[("content-length", "2")]).send(DATA, END_STREAM | PADDED, 1, b"\x03ab\0\0\0");
        assert_eq!(p.answered(1).rsplit("\r\n\r\n").next(), Some("ab"));
    }),
    ("6.1 padding that fills DATA is a connection error", |p| {
        p.post(1, &[]).send(DATA, PADDED, 1, b"\x03ab").connection_error(PROTOCOL_ERROR)
    }),
    ("6.2 HEADERS on stream 0 is a connection error", |p| p.get(0, "/").connection_error(PROTOCOL_ERROR)),
    ("6.2 only CONTINUATION may follow an unfinished HEADERS", |p| {
        unfinished(p).send(DATA, 0, 1, b"a").connection_error(PROTOCOL_ERROR)
    }),
    ("6.2 padding that fills HEADERS is a connection error", |p| {
        p.send(HEADERS, WHOLE | PADDED, 1, &[9, 0x82]).connection_error(PROTOCOL_ERROR)
    }),
    ("6.3 PRIORITY on stream 0 is a connection error", |p| {
        p.send(PRIORITY, 0, 0, &[0, 0, 0, 1, 15]).connection_error(PROTOCOL_ERROR)
    }),
    ("6.3 PRIORITY of a wrong length is an error", |p| {
        p.post(1, &[]).send(PRIORITY, 0, 1, &[0; 4]).stream_error(FRAME_SIZE_ERROR)
    }),
    ("6.4 RST_STREAM on stream 0 is a connection error", |p| reset(p, 0, CANCEL).connection_error(PROTOCOL_ERROR)),
    ("6.4 RST_STREAM on an idle stream is a connection error", |p| {
        reset(p, IDLE, CANCEL).connection_error(PROTOCOL_ERROR)
    }),
    ("6.4 RST_STREAM of a wrong length is a connection error", |p| {
        p.post(1, &[]).send(RST_STREAM, 0, 1, &[0; 3]).connection_error(FRAME_SIZE_ERROR)
    }),
    ("6.5 an acknowledgement with a payload is a connection error", |p| {
        p.send(SETTINGS, ACK, 0, &setting(ENABLE_PUSH, 0)).connection_error(FRAME_SIZE_ERROR)
    }),
    ("6.5 SETTINGS on a stream is a connection error", |p| {
        p.send(SETTINGS, 0, 1, &[]).connection_error(PROTOCOL_ERROR)
    }),
    ("6.5 SETTINGS of a wrong length is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &[0; 5]).connection_error(FRAME_SIZE_ERROR)
    }),
    ("6.5.2 ENABLE_PUSH above 1 is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &setting(ENABLE_PUSH, 2)).connection_error(PROTOCOL_ERROR)
    }),
    ("6.5.2 the proxy does not set ENABLE_PUSH to 1", |p| assert_ne!(p.announced(ENABLE_PUSH), Some(1))),
    ("6.5.2 too large an initial window is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &setting(INITIAL_WINDOW_SIZE, LARGEST + 1)).connection_error(FLOW_CONTROL_ERROR)
    }),
    ("6.5.2 too small a frame size is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &setting(MAX_FRAME_SIZE, 16_383)).connection_error(PROTOCOL_ERROR)
    }),
    ("6.5.2 too large a frame size is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &setting(MAX_FRAME_SIZE, 1 << 24)).connection_error(PROTOCOL_ERROR)
    }),
    ("6.5.2 the announced frame size is in range", |p| {
        assert!(p.announced(MAX_FRAME_SIZE).is_none_or(|size| (1 << 14..1 << 24).contains(&size)))
    }),
    ("6.5.2 an unknown setting is ignored", |p| p.send(SETTINGS, 0, 0, &setting(0xf0f0, 1)).works()),
    ("6.5.3 settings apply in their order", |p| {
        p.send(SETTINGS, 0, 0, &[setting(INITIAL_WINDOW_SIZE, 100), setting(INITIAL_WINDOW_SIZE, 1)].concat());
        takes_exactly(pull(p, 1), 1);
    }),
    ("6.5.3 settings are acknowledged", |p| {
        let answer = p.send(SETTINGS, 0, 0, &setting(ENABLE_PUSH, 0)).until(SETTINGS);
        assert_eq!((answer.flags, answer.payload.len()), (ACK, 0));
    }),
    ("6.7 PING is answered with its payload", |p| {
        let answer = p.send(PING, 0, 0, b"12345678").until(PING);
        assert_eq!((answer.flags, &answer.payload[..]), (ACK, &b"12345678"[..]));
    }),
    ("6.7 the answer to a PING is not answered", |p| {
        assert!(p.send(PING, ACK, 0, &[0; 8]).sync().iter().all(|frame| frame.kind != PING))
    }),
    ("6.7 PING on a stream is a connection error", |p| p.send(PING, 0, 1, &[0; 8]).connection_error(PROTOCOL_ERROR)),
    ("6.7 PING of a wrong length is a connection error", |p| {
        p.send(PING, 0, 0, &[0; 6]).connection_error(FRAME_SIZE_ERROR)
    }),
    ("6.8 GOAWAY on a stream is a connection error", |p| {
        p.send(GOAWAY, 0, 1, &[0; 8]).connection_error(PROTOCOL_ERROR)
    }),
    ("6.9 an increment of 0 for the connection is a connection error", |p| {
        window(p, 0, 0).connection_error(PROTOCOL_ERROR)
    }),
    ("6.9 an increment of 0 for a stream is an error", |p| window(p.post(1, &[]), 1, 0).stream_error(PROTOCOL_ERROR)),
    ("6.9 frames outside flow control pass a closed window", |p| drop(initial_window(p, 0).next_head())),
    ("6.9 WINDOW_UPDATE of a wrong length is a connection error", |p| {
        p.send(WINDOW_UPDATE, 0, 0, &[0, 0, 1]).connection_error(FRAME_SIZE_ERROR)
    }),
    ("6.9.1 the connection's window is respected", |p| {
        takes_exactly(pull(pull(p, 1), 3), 65_535);
        takes_exactly(window(p, 0, 5), 5);
    }),
    ("6.9.1 too large a connection window is a connection error", |p| {
        window(p, 0, LARGEST).connection_error(FLOW_CONTROL_ERROR)
    }),
    ("6.9.1 too large a stream window is an error", |p| {
        window(p.post(1, &[]), 1, LARGEST).stream_error(FLOW_CONTROL_ERROR)
    }),
    ("6.9.2 a new initial window changes open streams", |p| {
        takes_exactly(pull(initial_window(p, 0), 1), 0);
        takes_exactly(initial_window(p, 4), 4);
    }),
    ("6.9.2 a negative window is tracked", |p| {
        takes_exactly(pull(initial_window(p, 5), 1), 5);
        initial_window(p, 2).until(SETTINGS);
        takes_exactly(window(p, 1, 4), 1);
    }),
    ("6.9.2 a setting that overflows a window is a connection error", |p| {
        window(p.post(1, &[]), 1, LARGEST - 65_535).sync();
        initial_window(p, 65_536).connection_error(FLOW_CONTROL_ERROR);
    }),
    ("6.10 CONTINUATION on stream 0 is a connection error", |p| {
        unfinished(p).send(CONTINUATION, END_HEADERS, 0, &[]).connection_error(PROTOCOL_ERROR)
    }),
    ("6.10 only CONTINUATION may follow an unfinished CONTINUATION", |p| {
        unfinished(p)
            .send(CONTINUATION, 0, 1, &block(&[("x", "y")]))
            .send(PING, 0, 0, &[0; 8])
            .connection_error(PROTOCOL_ERROR)
    }),
    ("6.10 CONTINUATION after a whole field block is a connection error", |p| {
        p.post(1, &[]).send(CONTINUATION, END_HEADERS, 1, &[]).connection_error(PROTOCOL_ERROR)
    }),
    ("7 an unknown error code has no special effect", |p| reset(p.post(1, &[]), 1, 0xf0f0).works()),
    ("8.1 trailers end a message", |p| {
        drop(p.post(1, &[]).send(DATA, 0, 1, b"a").headers(1, WHOLE, &[("x", "y")]).answered(1))
    }),
    ("8.1 trailers without END_STREAM are malformed", |p| {
        p.post(1, &[]).headers(1, END_HEADERS, &[("x", "y")]).malformed()
    }),
    ("8.1 a pseudo-header in trailers is malformed", |p| {
        p.post(1, &[]).send(DATA, 0, 1, b"a").headers(1, WHOLE, &[(":path", "/secret"), ("x", "y")]).malformed()
    }),
    ("8.1.1 more content than announced is malformed", |p| {
        p.post(1, &[("content-length", "1")]).send(DATA, END_STREAM, 1, b"ab").malformed()
    }),
    ("8.1.1 less content than announced is malformed", |p| {
        p.post(1, &[("content-length", "3")]).send(DATA, END_STREAM, 1, b"ab").malformed()
    }),
    ("8.2.1 a name in upper case is malformed", |p| with(p, "X-Up", "1").malformed()),
    ("8.2.1 a name with a space is malformed", |p| with(p, "x y", "1").malformed()),
    ("8.2.1 a name outside ASCII is malformed", |p| with(p, "x\u{e9}", "1").malformed()),
    ("8.2.1 a name with a colon is malformed", |p| with(p, "x:y", "1").malformed()),
    ("8.2.1 a value with NUL is malformed", |p| with(p, "x", "a\0b").malformed()),
    ("8.2.1 a value with a line feed is malformed", |p| with(p, "x", "a\nb").malformed()),
    ("8.2.1 a value with a carriage return is malformed", |p| with(p, "x", "a\rb").malformed()),
    ("8.2.1 a value that starts with white space is malformed", |p| with(p, "x", " a").malformed()),
    ("8.2.1 a value that ends with white space is malformed", |p| with(p, "x", "a\t").malformed()),
    ("8.2.2 Connection is malformed", |p| with(p, "connection", "close").malformed()),
    ("8.2.2 Transfer-Encoding is malformed", |p| with(p, "transfer-encoding", "chunked").malformed()),
    ("8.2.2 TE other than trailers is malformed", |p| with(p, "te", "gzip").malformed()),
    ("8.3 an unknown pseudo-header is malformed", |p| with(p, ":other", "1").malformed()),
    ("8.3 a pseudo-header after a field is malformed", |p| {
        p.headers(1, WHOLE, &[&[("x", "y")], &p.head("GET", "/", &[])[..]].concat()).malformed()
    }),
    ("8.3 a repeated pseudo-header is malformed", |p| {
        let (name, value) = p.head("GET", "/", &[])[0];
        with(p, name, value).malformed();
    }),
    ("6.6, 8.4 PUSH_PROMISE is a connection error", |p| {
        let promise = [vec![0, 0, 0, 2], block(&request("GET", "/", &[]))].concat();
        p.post(1, &[]).send(PUSH_PROMISE, END_HEADERS, 1, &promise).connection_error(PROTOCOL_ERROR);
    }),
];

/// Cases for the side of the clients.
const SERVER: &[Case] = &[
    ("4.3 the field block of a refused request still updates the table", |p| {
        let indexed = [block(&request("GET", "", &[])), b"\x40\x01x\x04kept".to_vec()].concat();
        p.send(HEADERS, WHOLE, 1, &indexed).malformed();
        let reference = [block(&request("GET", "/", &[])), vec![0x80 | 62]].concat();
        assert!(p.send(HEADERS, WHOLE, 3, &reference).answered(3).contains("x: kept"));
    }),
    ("5.1 frames that follow the server's reset are discarded", |p| {
        p.headers(1, END_HEADERS, &request("POST", "", &[])).malformed();
        p.send(DATA, END_STREAM, 1, b"late").works();
    }),
    ("5.1.1 a decreasing stream number is a connection error", |p| {
        p.get(5, "/hold").get(3, "/").connection_error(PROTOCOL_ERROR)
    }),
    ("5.1.2 a stream above the announced limit is an error", |p| {
        for number in 0..=p.announced(MAX_CONCURRENT_STREAMS).expect("a limit") {
            p.get(2 * number + 1, "/hold");
        }
        p.stream_error(REFUSED_STREAM);
    }),
    ("6.1 DATA on a closed stream is an error", |p| {
        p.get(1, "/").answered(1);
        p.send(DATA, 0, 1, b"a").stream_error(STREAM_CLOSED);
    }),
    ("6.8, 8.7 GOAWAY does not deny a stream that was processed", |p| {
        p.get(3, "/").answered(3);
        assert!(p.send(PING, 0, 0, &[]).until(GOAWAY).number(0) >= 3);
    }),
    ("6.9 WINDOW_UPDATE on a half-closed or closed stream is no error", |p| {
        window(p.get(1, "/"), 1, 1).answered(1);
        window(p, 1, 1).works();
    }),
    ("8.2 field names are sent in lower case", |p| {
        assert_eq!(p.get(1, "/").until(HEADERS).field("x-mixed-case"), Some("1"))
    }),
    ("8.2.2 TE with trailers is allowed", |p| drop(with(p, "te", "trailers").answered(1))),
    ("8.2.2 the fields of an HTTP/1.1 connection are removed", |p| {
        let head = p.get(1, "/").until(HEADERS);
        assert_eq!(["connection", "keep-alive", "transfer-encoding"].map(|name| head.field(name)), [None; 3]);
    }),
    ("8.2.3 cookies are joined for HTTP/1.1", |p| {
        p.headers(1, WHOLE, &request("GET", "/", &[("cookie", "a=1"), ("cookie", "b=2")]));
        assert!(p.answered(1).contains("cookie: a=1; b=2\r\n"));
    }),
    ("8.3 :status in a request is malformed", |p| with(p, ":status", "200").malformed()),
    ("8.3.1 a request without :method is malformed", |p| without(p, ":method").malformed()),
    ("8.3.1 a request without :scheme is malformed", |p| without(p, ":scheme").malformed()),
    ("8.3.1 a request without :path is malformed", |p| without(p, ":path").malformed()),
    ("8.3.1 an empty :path is malformed", |p| p.get(1, "").malformed()),
    ("8.3.1 a relative :path is malformed", |p| p.get(1, "a").malformed()),
    ("8.3.1 a user name in :authority is malformed", |p| {
        p.headers(1, WHOLE, &[(":method", "GET"), (":scheme", "https"), (":authority", "ann@app.test"), (":path", "/")])
            .malformed()
    }),
    ("8.3.1 Host is made from :authority", |p| {
        assert!(p.get(1, "/").answered(1).contains(&format!("\nhost: {HOST}\r\n")))
    }),
    ("8.3.1 a Host that differs from :authority is not forwarded", |p| {
        lacks(with(p, "host", "other.test"), "other.test")
    }),
    ("8.3.2 each response starts with its only pseudo-header, :status", |p| {
        let heads = p.get(1, "/hints").message(1).heads;
        assert_eq!(heads.iter().map(|head| head.field(":status")).collect::<Vec<_>>(), [Some("103"), Some("200")]);
        assert!(heads.iter().all(|head| head.fields[1..].iter().all(|(name, _)| !name.starts_with(':'))));
    }),
    ("8.5 CONNECT with :scheme and :path is malformed", |p| {
        p.headers(1, END_HEADERS, &request("CONNECT", "/", &[])).malformed()
    }),
    ("8.5 CONNECT without :authority is malformed", |p| {
        p.headers(1, END_HEADERS, &[(":method", "CONNECT")]).malformed()
    }),
];

/// Cases for the side of the backends.
const CLIENT: &[Case] = &[
    ("5.1 frames that follow the client's reset are discarded", |p| {
        reset(p.client.as_mut().unwrap(), 1, CANCEL);
        p.until(RST_STREAM);
        p.post(1, &[]).send(DATA, END_STREAM, 1, b"late").works();
    }),
    ("5.1.1 a response on an idle stream is a connection error", |p| p.get(IDLE, "/").connection_error(PROTOCOL_ERROR)),
    ("6.1 DATA on a closed stream is an error", |p| {
        finish_request(p).get(1, "/").answered(1);
        p.send(DATA, 0, 1, b"a").stream_error(STREAM_CLOSED);
    }),
    ("6.5.2 ENABLE_PUSH of 1 from a server is a connection error", |p| {
        p.send(SETTINGS, 0, 0, &setting(ENABLE_PUSH, 1)).connection_error(PROTOCOL_ERROR)
    }),
    ("6.9 WINDOW_UPDATE on a half-closed or closed stream is no error", |p| {
        window(finish_request(p), 1, 1).get(1, "/").answered(1);
        window(p, 1, 1).works();
    }),
    ("8.1 an informational response with END_STREAM is malformed", |p| {
        p.headers(1, WHOLE, &[(":status", "103")]).malformed()
    }),
    ("8.1 a whole response counts although a reset without an error follows", |p| {
        assert_eq!(reset(p.post(1, &[]).send(DATA, END_STREAM, 1, b"a"), 1, 0).answered(1), "a")
    }),
    ("8.3 :path in a response is malformed", |p| with(p, ":path", "/").malformed()),
    ("8.3.2 a response without :status is malformed", |p| p.headers(1, WHOLE, &[("x", "y")]).malformed()),
];

/// The cases that HAProxy 2.6, nginx 1.22 and nghttpx 1.52 all fail.
const WITHOUT_PEER: [&str; 2] =
    ["6.9.2 a setting that overflows a window is a connection error", "8.3.1 a user name in :authority is malformed"];

#[test]
fn the_proxy_meets_each_requirement_towards_clients() {
    let failed = server_failures(&Proxy::standard(backend()), PATIENCE, [PREFACE, BOTH, SERVER].concat());
    assert!(failed.is_empty(), "{:#?}", names(&failed));
}

#[test]
fn the_proxy_meets_each_requirement_towards_backends() {
    let failed = client_failures("shoal", PATIENCE, [BOTH, CLIENT].concat());
    assert!(failed.is_empty(), "{:#?}", names(&failed));
}

#[test]
#[ignore = "needs nghttp2-proxy, and waits for a time limit wherever a peer does not react"]
fn the_cases_towards_clients_pass_against_other_proxies() {
    let backend = backend();
    let judge = |cases, program| server_failures(&Proxy::named(program, backend), PEER_PATIENCE, cases);
    let failed = ["haproxy", "nginx"].into_iter().fold([PREFACE, BOTH, SERVER].concat(), judge);
    println!("HAProxy and nginx both fail: {:#?}", names(&failed));
    assert_eq!(names(&judge(failed, "nghttpx")), WITHOUT_PEER);
}

#[test]
#[ignore = "needs nghttp2-proxy, and waits for a time limit wherever a peer does not react"]
fn the_cases_towards_backends_pass_against_other_proxies() {
    let judge = |cases, program| client_failures(program, PEER_PATIENCE, cases);
    let failed = ["haproxy", "nginx"].into_iter().fold([BOTH, CLIENT].concat(), judge);
    println!("HAProxy and nginx both fail: {:#?}", names(&failed));
    assert_eq!(names(&judge(failed, "nghttpx")), WITHOUT_PEER[..1]);
}

/// Sections 9.2 and 9.2.2. rustls has no older version, no compression and no renegotiation.
#[test]
fn tls_1_2_works_with_a_server_name_and_an_allowed_cipher_suite() {
    let _proxy = Proxy::standard(backend());
    let args = [
        "-sSk",
        "--http2",
        "--tls-max",
        "1.2",
        "--curves",
        "P-256:P-384",
        "--ciphers",
        "ECDHE-ECDSA-AES128-GCM-SHA256",
    ];
    let mut curl = std::process::Command::new("curl");
    curl.args(args).args(["--noproxy", "*", "-o", "/dev/null", "-w", "%{http_version} %{http_code}", "--resolve"]);
    let output = curl.arg(format!("{HOST}:443:127.0.0.1")).arg(format!("https://{HOST}/")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "2 200", "{output:?}");
}

fn names(cases: &[Case]) -> Vec<&str> {
    cases.iter().map(|(name, _)| *name).collect()
}

/// Runs each case as a client on a connection of its own, and returns those that fail.
fn server_failures(proxy: &Proxy, patience: Duration, cases: Vec<Case>) -> Vec<Case> {
    failures(cases, |(name, case)| {
        let mut peer = connect(proxy, patience);
        case(if names(PREFACE).contains(name) { &mut peer } else { peer.greet() });
    })
}

/// Runs each case as the backend of a new process of `program`, and returns those that fail.
fn client_failures(program: &str, patience: Duration, cases: Vec<Case>) -> Vec<Case> {
    rig::isolate();
    failures(cases, |(_, case)| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = Proxy::named_h2c(program, listener.local_addr().unwrap());
        let mut client = connect(&proxy, patience);
        client.greet().post(1, &[]);
        let (stream, _) = eventually("the proxy connects", PATIENCE, || listener.accept().ok());
        stream.set_read_timeout(Some(patience)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut peer = Peer::new(stream);
        peer.welcome().until(HEADERS);
        peer.sync();
        peer.client = Some(Box::new(client));
        case(&mut peer);
    })
}

fn failures(mut cases: Vec<Case>, run: impl Fn(&Case)) -> Vec<Case> {
    cases.retain(|case| {
        catch_unwind(AssertUnwindSafe(|| run(case))).inspect_err(|_| eprintln!("failed: {}", case.0)).is_err()
    });
    cases
}

fn connect(proxy: &Proxy, patience: Duration) -> Peer {
    let stream = proxy.connect(443);
    stream.set_read_timeout(Some(patience)).unwrap();
    Peer::new(rig::tls_over(stream, HOST, CERTIFICATE.client(&["h2"])))
}

/// Starts a backend that echoes requests. `/hold` gets no answer, `/large` gets 40,000 bytes, and
/// `/hints` gets 103 first.
fn backend() -> SocketAddr {
    rig::backend(|stream| {
        let mut stream = BufReader::new(stream);
        while let Some(request) = Message::read(&mut stream) {
            let mut hints = "";
            let mut body = request.head.clone() + &String::from_utf8_lossy(&request.body);
            body += &request.trailers;
            match request.head.split(' ').nth(1).and_then(|target| target.rsplit('/').next()) {
                Some("hold") => return drop(stream.read(&mut [0])),
                Some("large") => body = "a".repeat(LARGE),
                Some("hints") => hints = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n",
                _ => {}
            }
            let fields =
                "X-Mixed-Case: 1\r\nConnection: keep-alive\r\nKeep-Alive: timeout=60\r\nTransfer-Encoding: chunked";
            let response = format!("{hints}HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
            let _ = stream.get_mut().write_all(response.as_bytes());
        }
    })
}

/// Makes the proxy send [`LARGE`] bytes on `stream`.
fn pull(peer: &mut Peer, stream: u32) -> &mut Peer {
    if peer.client.is_none() {
        return peer.get(stream, "/large");
    }
    if stream == 1 {
        // The settings must apply before the data arrives.
        peer.sync();
    }
    let client = peer.client.as_mut().unwrap();
    if stream != 1 {
        client.post(stream, &[]);
    }
    for part in vec![b'a'; LARGE].chunks(16_384) {
        client.send(DATA, 0, stream, part);
    }
    peer
}

/// Lets a backend's client end the request on stream 1.
fn finish_request(peer: &mut Peer) -> &mut Peer {
    peer.client.as_mut().unwrap().send(DATA, END_STREAM, 1, b"a");
    peer.message(1);
    peer
}

/// Sends a message on stream 1 with one more field.
fn with<'a>(peer: &'a mut Peer, name: &str, value: &str) -> &'a mut Peer {
    peer.headers(1, WHOLE, &peer.head("GET", "/", &[(name, value)]))
}

fn without<'a>(peer: &'a mut Peer, missing: &str) -> &'a mut Peer {
    let mut fields = request("GET", "/", &[]);
    fields.retain(|(name, _)| *name != missing);
    peer.headers(1, WHOLE, &fields)
}

/// Starts a field block on stream 1 and does not end it.
fn unfinished(peer: &mut Peer) -> &mut Peer {
    peer.headers(1, 0, &peer.head("POST", "/", &[]))
}

fn window(peer: &mut Peer, stream: u32, increment: u32) -> &mut Peer {
    peer.send(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

fn initial_window(peer: &mut Peer, size: u32) -> &mut Peer {
    peer.send(SETTINGS, 0, 0, &setting(INITIAL_WINDOW_SIZE, size))
}

fn reset(peer: &mut Peer, stream: u32, code: u32) -> &mut Peer {
    peer.send(RST_STREAM, 0, stream, &code.to_be_bytes())
}

/// Returns a payload that is one byte too large for a frame.
fn oversized(peer: &Peer) -> Vec<u8> {
    vec![0; peer.announced(MAX_FRAME_SIZE).unwrap_or(16_384) as usize + 1]
}

/// Expects an error, or an echo of the request without `text`.
fn lacks(peer: &mut Peer, text: &str) {
    let answer = peer.find(|frame| frame.kind == DATA || frame.error().is_some()).expect("an answer");
    assert!(!String::from_utf8_lossy(&answer.payload).contains(text));
}

/// Expects `count` bytes of DATA and no more.
fn takes_exactly(peer: &mut Peer, count: usize) {
    let mut taken = 0;
    while taken < count {
        taken += peer.until(DATA).payload.len();
    }
    taken += peer.sync().iter().filter(|frame| frame.kind == DATA).map(|frame| frame.payload.len()).sum::<usize>();
    assert_eq!(taken, count);
}

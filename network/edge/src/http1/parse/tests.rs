//! Tests of the parser for heads.

use super::*;
use crate::http1::syntax::{LineEnds, Scanner};
use crate::message::HEADER_BYTES_MAX;
use bytes::BytesMut;
use proptest::prelude::*;

fn parse(text: impl AsRef<[u8]>) -> Result<RequestHead, StatusCode> {
    let head = Scanner::default().take(&mut text.as_ref().into(), LineEnds::CrLf)?;
    request(&head.ok_or(StatusCode::REQUEST_TIMEOUT)?)
}

fn post(fields: &str) -> Result<RequestHead, StatusCode> {
    parse(format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n"))
}

fn answer(text: &str, method: &Method) -> Option<ResponseHead> {
    response(&Scanner::default().take(&mut text.into(), LineEnds::Any).ok()??, method, false)
}

#[test]
fn ambiguous_framing_is_refused() {
    for fields in [
        "Content-Length: 1\r\nContent-Length: 2",
        "Content-Length: 1, 1",
        "Content-Length: +1",
        "Content-Length:",
        "Content-Length: 18446744073709551617",
        "Content-Length : 1",
        "Content-Length: 1\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked, gzip",
        "Transfer-Encoding: identity",
        "Transfer-Encoding:",
        "Content-Length:\r\n 1",
        "Transfer-Encoding:\r\n chunked",
        "A: 1\r\n Content-Length: 1",
        "A: 1\r\n \r\nB: 2",
        "A: 1\nB: 2",
        "A: 1\rB: 2",
        "A: \0",
        "Host: b",
    ] {
        assert_eq!(post(fields).err(), Some(BAD), "{fields:?}");
    }
    assert_eq!(post("Transfer-Encoding: gzip, chunked").err(), Some(StatusCode::NOT_IMPLEMENTED));
    assert_eq!(parse("POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n").err(), Some(BAD));
}

#[test]
fn target_and_host_must_be_well_formed() {
    for (target, host) in [
        ("a", "a"),
        ("*", "a"),
        ("/#a", "a"),
        ("ftp://a/", "a"),
        ("http://user@a/", "a"),
        ("/", "a/b"),
        ("/", "a b"),
        ("/", "a:b"),
        ("/", "[::1"),
    ] {
        assert_eq!(parse(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n")).err(), Some(BAD), "{target} {host}");
    }
    assert_eq!(parse("GET / HTTP/1.1\r\n\r\n").err(), Some(BAD));
    assert!(parse("GET / HTTP/1.0\r\n\r\n").is_ok());
    assert!(parse("\r\nOPTIONS * HTTP/1.1\r\nHost: [::1]:80\r\n\r\n").is_ok());
}

#[test]
fn an_absolute_target_replaces_the_host() {
    let head = parse("GET http://b:81?q HTTP/1.1\r\nHost: a\r\n\r\n").unwrap().parts;
    assert_eq!((head.uri.to_string(), head.headers["host"].as_bytes()), ("/?q".into(), &b"b:81"[..]));
}

#[test]
fn connection_removes_the_fields_that_it_names_but_not_host_or_length() {
    let head = post("Connection: X-A, host, content-length\r\nX-A: 1\r\nX_B:\r\nKeep-Alive: 1\r\nContent-Length: 1");
    let headers = head.unwrap().parts.headers;
    let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    assert_eq!(names, ["content-length", "host", "x_b"]);
}

#[test]
fn only_protocols_other_than_http_can_be_switched_to() {
    let upgrade = |fields| post(fields).unwrap().upgrade;
    assert_eq!(upgrade("Connection: keep-alive, Upgrade\r\nUpgrade: WebSocket").unwrap(), "WebSocket");
    assert_eq!(upgrade("Upgrade: websocket"), None);
    assert_eq!(upgrade("Connection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 1"), None);
    assert_eq!(upgrade("Connection: upgrade\r\nUpgrade: websocket, H2C"), None);
    assert_eq!(upgrade("Connection: upgrade\r\nUpgrade: HTTP/2.0"), None);
}

#[test]
fn a_head_may_have_exactly_64_kib() {
    let sized = |size: usize| parse(format!("GET / HTTP/1.0\r\nA: {}\r\n\r\n", "a".repeat(size - 23))).err();
    assert_eq!((sized(HEADER_BYTES_MAX), sized(HEADER_BYTES_MAX + 1)), (None, Some(TOO_LARGE)));
    assert_eq!(post(&["A: 1"; FIELDS_MAX].join("\r\n")).err(), Some(TOO_LARGE));
}

#[test]
fn the_framing_of_a_response_follows_method_status_and_fields() {
    let framing = |text, method| answer(text, &method).map(|head| format!("{:?} {}", head.decoder, head.keep_alive));
    let sized = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n";
    assert_eq!(framing(sized, Method::GET).unwrap(), "Length(2) true");
    assert_eq!(framing(sized, Method::HEAD).unwrap(), "Done true");
    assert_eq!(framing("HTTP/1.1 304 \r\nContent-Length: 2\r\n\r\n", Method::GET).unwrap(), "Done true");
    assert_eq!(framing("HTTP/1.0 200 OK\nContent-Length: 2\n\n", Method::GET).unwrap(), "Length(2) false");
    assert_eq!(framing("HTTP/1.1 200\r\n\r\n", Method::GET).unwrap(), "UntilClose false");
    assert_eq!(framing("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\n", Method::GET), None);
    assert_eq!(
        framing("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n", Method::GET).unwrap(),
        "ChunkSize false"
    );
}

proptest! {
    #[test]
    fn a_head_is_found_however_its_bytes_arrive(text in "(a|\r\n|\r\n|\r|\n){0,12}") {
        let whole = Scanner::default().take(&mut text.as_str().into(), LineEnds::CrLf);
        let mut scanner = Scanner::default();
        let mut input = BytesMut::new();
        let dripped = text.bytes().find_map(|byte| {
            input.extend_from_slice(&[byte]);
            scanner.take(&mut input, LineEnds::CrLf).transpose()
        });
        prop_assert_eq!(whole, dripped.transpose());
    }

    #[test]
    fn a_response_means_the_same_as_lines_and_as_a_map(
        fields in "((Connection|Content-Length|Transfer-Encoding|Keep-Alive|Alt-Svc|X-A): (1|2|chunked|close|x-a)\r\n){0,4}",
    ) {
        let head = Bytes::from(format!("HTTP/1.1 200 OK\r\nDate: today\r\n{fields}\r\n"));
        let [as_lines, as_map] = [true, false].map(|as_lines| {
            let ResponseHead { response, decoder, keep_alive, .. } = response(&head, &Method::GET, as_lines)?;
            let mut out = Vec::new();
            let Response { head, lines, .. } = *response;
            encode::response_head(&mut out, head.status, &head.headers, &lines, encode::Framing::Close, None);
            let mut sent: Vec<_> = String::from_utf8(out).unwrap().lines().map(str::to_owned).collect();
            sent.sort();
            Some((sent, format!("{decoder:?}"), keep_alive))
        });
        prop_assert_eq!(as_lines, as_map);
    }

    #[test]
    fn no_target_or_field_panics(target in "(http://)?[ -~é]{0,12}", name in "(Host|Connection|Upgrade|TE|.)", value in ".{0,8}") {
        _ = parse(format!("GET {target} HTTP/1.0\r\n{name}:{value}\r\n\r\n"));
        _ = answer(&format!("HTTP/1.1 200 {target}\r\n{name}:{value}\r\n\r\n"), &Method::GET);
    }
}

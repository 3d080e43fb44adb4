//! HTTP/1.0 and HTTP/1.1. The tests that start a `standard` proxy also pass with
//! `SHOAL_PROXY=haproxy`.

use crate::edge::manual::{Backend, End, OK, post, shoal, standard};
use crate::edge::rig::{self, HOST, Message, PATIENCE, Proxy, echo, get};
use integration::eventually;
use serde_json::json;
use std::io::Write;

const CHUNKED: &str = "Transfer-Encoding: chunked";
const STREAM: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Asserts that `request` gets `status`, and that a request behind it gets nothing.
#[track_caller]
fn assert_refused(proxy: &Proxy, request: &str, status: u16) {
    let mut client = End::client(proxy, format!("{request}{}", get("/behind", &[])));
    assert_eq!(client.message().status(), status, "{request:.200}");
    assert_eq!(client.rest(), "");
}

#[test]
fn bad_framing_gets_400_and_the_connection_closes() {
    let proxy = shoal(json!({}), &[echo("a")]);
    for request in [
        post("Content-Length: 1\r\nContent-Length: 2") + "ab",
        post("Content-Length: 5\r\nTransfer-Encoding: chunked") + "0\r\n\r\n",
        post(CHUNKED) + "zz\r\nab\r\n0\r\n\r\n",
        post(CHUNKED) + "2\nab\r\n0\r\n\r\n",
        get("/", &["A: 1\nB: 2"]),
    ] {
        assert_refused(&proxy, &request, 400);
    }
}

#[test]
fn a_bad_chunk_in_the_middle_gets_400_and_the_backend_sees_no_complete_body() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, post(CHUNKED) + "2\r\nab\r\n");
    let mut server = backend.accept();
    server.head();
    client.write("zz\r\n");
    assert_eq!(client.message().status(), 400);
    assert!(!server.rest().contains("0\r\n\r\n"));
}

#[test]
fn headers_pass_up_to_64_kb_and_get_431_above() {
    let proxy = shoal(json!({}), &[echo("a")]);
    let token = "t".repeat(64_000);
    assert_eq!(proxy.get("/", &[&format!("Token: {token}")]).echoed().header("token"), Some(&*token));
    assert_refused(&proxy, &get("/", &[&format!("Token: {}", "t".repeat(66_000))]), 431);
}

#[test]
fn a_header_that_drips_gets_408() {
    let mut snapshot = rig::snapshot(&[rig::route(json!({}))], &[echo("a")]);
    let proxy = Proxy::start(&snapshot);
    // The short limit begins after a first request, so it cannot pass before the first byte.
    let mut client = End::client(&proxy, get("/", &[]));
    client.message();
    snapshot["settings"] = json!({"header_timeout_ms": 1000});
    proxy.apply(&snapshot);
    client.write("GET / HTTP/1.1\r\nSlow: ");
    client.0.get_ref().set_nonblocking(true).unwrap();
    eventually("the proxy answers although bytes keep coming", PATIENCE, || {
        _ = client.0.get_mut().write(b"a");
        client.0.get_ref().peek(&mut [0]).ok()
    });
    client.0.get_ref().set_nonblocking(false).unwrap();
    assert_eq!(client.message().status(), 408);
    assert_eq!(client.rest(), "");
}

#[test]
fn a_body_above_the_limit_gets_413_with_a_length_and_in_chunks() {
    let proxy = shoal(json!({"limits": {"body_bytes": 4}}), &[echo("a")]);
    assert_eq!(proxy.send(post("Content-Length: 4") + "abcd").status(), 200);
    assert_eq!(proxy.send(post(CHUNKED) + "4\r\nabcd\r\n0\r\n\r\n").status(), 200);
    assert_eq!(proxy.send(post("Content-Length: 5\r\nExpect: 100-continue")).status(), 413);
    assert_eq!(proxy.send(post(CHUNKED) + "3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n").status(), 413);
    assert_eq!(proxy.send(post("Content-Length: 2000000") + &"a".repeat(2_000_000)).status(), 413);
}

#[test]
fn underscores_pass_and_no_via_is_added() {
    let answer = Proxy::standard(echo("a")).get("/", &["X_Foo: 1"]);
    assert_eq!(answer.echoed().header("x_foo"), Some("1"));
    assert_eq!((answer.header("via"), answer.echoed().header("via")), (None, None));
}

#[test]
fn hop_by_hop_headers_are_removed_in_both_directions() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let hop = "Connection: X-Hop, X-Forwarded-For\r\nX-Hop: 1\r\nKeep-Alive: timeout=9\r\nUpgrade: other";
    let mut client = End::client(&proxy, get("/", &[hop]));
    let mut server = backend.accept();
    let request = server.head();
    server.write(format!("HTTP/1.1 204 No Content\r\n{hop}\r\n\r\n"));
    for message in [&request, &client.head()] {
        assert_eq!(["connection", "x-hop", "keep-alive", "upgrade"].map(|name| message.header(name)), [None; 4]);
    }
    assert_eq!(request.header("x-forwarded-for"), Some("127.0.0.1"));
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let proxy = Proxy::standard(echo("a"));
    let head = get("/2", &[]).replacen("GET", "HEAD", 1);
    let mut client = End::client(&proxy, [post("Content-Length: 2") + "ab", head, get("/3", &[])].concat());
    assert!(client.message().body.ends_with(b"\r\n\r\nab"));
    assert_ne!(client.head().header("content-length").unwrap(), "0");
    assert!(client.message().body.starts_with(b"GET /3 "));
}

#[test]
fn large_bodies_arrive_unchanged() {
    let proxy = Proxy::standard(echo("a"));
    let body: String = (0..400_000).map(|number| format!("{number} ")).collect();
    let sized = post(&format!("Content-Length: {}", body.len())) + &body;
    for request in [sized, format!("{}{:x}\r\n{body}\r\n0\r\n\r\n", post(CHUNKED), body.len())] {
        assert!(proxy.send(request).body.ends_with(body.as_bytes()));
    }
}

#[test]
fn a_client_of_http_1_0_gets_no_chunks_and_no_informational_response() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let mut client = End::client(&proxy, format!("GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n"));
    let mut server = backend.accept();
    server.head();
    server.write(format!("HTTP/1.1 103 Early Hints\r\n\r\n{STREAM}2\r\nab\r\n0\r\n\r\n"));
    assert_eq!(client.head().status(), 200);
    assert_eq!(client.rest(), "ab");
}

#[test]
fn a_client_of_http_1_0_can_keep_its_connection() {
    let proxy = Proxy::standard(echo("a"));
    let request = format!("GET / HTTP/1.0\r\nHost: {HOST}\r\nConnection: keep-alive\r\n\r\n");
    let mut client = End::client(&proxy, &request);
    assert_eq!(client.message().header("connection"), Some("keep-alive"));
    client.write(request);
    assert_eq!(client.message().status(), 200);
}

#[test]
fn early_hints_arrive_before_the_response_exists() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, get("/", &[]));
    let mut server = backend.accept();
    server.head();
    server.write("HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n");
    let hints = client.head();
    assert_eq!((hints.status(), hints.header("link")), (103, Some("</a.css>; rel=preload")));
    server.write(OK);
    assert_eq!(client.message().body, b"ok");
}

#[test]
fn the_backend_decides_whether_an_upload_continues() {
    let (proxy, backend) = standard();
    let request = post("Content-Length: 2\r\nExpect: 100-continue");
    let mut client = End::client(&proxy, &request);
    let mut server = backend.accept();
    assert_eq!(server.head().header("expect"), Some("100-continue"));
    server.write("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    assert_eq!(client.head().status(), 401);

    let mut client = End::client(&proxy, &request);
    let mut server = backend.accept();
    server.head();
    server.write("HTTP/1.1 100 Continue\r\n\r\n");
    assert_eq!(client.head().status(), 100);
    client.write("ab");
    server.expect("ab");
    server.write(OK);
    assert_eq!(client.message().body, b"ok");
}

#[test]
fn trailers_pass_in_both_directions() {
    let (proxy, backend) = standard();
    let mut client =
        End::client(&proxy, post("TE: trailers\r\nTransfer-Encoding: chunked") + "1\r\na\r\n0\r\nsum: 1\r\n\r\n");
    let mut server = backend.accept();
    let request = server.message();
    assert_eq!((&*request.trailers, request.header("te")), ("sum: 1\r\n\r\n", Some("trailers")));
    server.write(format!("{STREAM}1\r\nb\r\n0\r\nsum: 2\r\n\r\n"));
    assert_eq!(client.message().trailers, "sum: 2\r\n\r\n");
}

#[test]
fn each_server_sent_event_arrives_before_the_next_is_sent() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, get("/", &[]));
    let mut server = backend.accept();
    server.head();
    server.write(STREAM);
    assert_eq!(client.head().status(), 200);
    for event in ["9\r\ndata: 1\n\n\r\n", "9\r\ndata: 2\n\n\r\n"] {
        server.write(event);
        client.expect(event);
    }
}

#[test]
fn a_response_can_begin_and_end_during_the_upload() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, post("Content-Length: 3") + "a");
    let mut server = backend.accept();
    server.head();
    server.write("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n");
    client.head();
    client.write("b");
    server.expect("ab");
    server.write("x");
    client.expect("x");
    client.write("c");
    server.expect("c");
}

#[test]
fn a_refusal_reaches_a_client_that_is_still_uploading() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, post("Content-Length: 1000000000"));
    let mut writer = client.0.get_ref().try_clone().unwrap();
    std::thread::spawn(move || while writer.write_all(&[0; 1 << 16]).is_ok() {});
    let mut server = backend.accept();
    server.head();
    server.write("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    assert_eq!(client.head().status(), 403);
}

#[test]
fn a_response_that_the_backend_cuts_off_does_not_look_complete() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, get("/", &[]));
    let mut server = backend.accept();
    server.head();
    server.write(format!("{STREAM}1\r\na\r\n"));
    drop(server);
    assert!(Message::read(&mut client.0).is_none());
}

#[test]
fn a_half_closed_client_gets_its_response() {
    let (proxy, backend) = standard();
    let mut client = End::client(&proxy, get("/", &[]));
    client.half_close();
    let mut server = backend.accept();
    server.head();
    server.write(OK);
    assert_eq!(client.message().body, b"ok");
}

#[test]
fn a_half_close_reaches_the_backend_which_can_still_answer() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let mut client = End::client(&proxy, get("/", &[]));
    let mut server = backend.accept();
    server.head();
    client.half_close();
    assert_eq!(server.rest(), "");
    server.write(OK);
    assert_eq!(client.message().body, b"ok");
}

#[test]
fn a_client_that_hangs_up_releases_the_backend() {
    let backend = Backend::new();
    let proxy = shoal(json!({"limits": {"response_ms": null}}), &[backend.address]);
    for (streaming, reset) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut client = End::client(&proxy, get("/", &[]));
        let mut server = backend.accept();
        server.head();
        if streaming {
            server.write(STREAM);
            client.head();
        }
        if reset {
            client.reset()
        } else {
            drop(client)
        }
        assert_eq!(server.rest(), "");
    }
}

/// Traefik 3.7.1, Caddy 2.11.2 and HAProxy 2.6 accept these. The values are those of the first two.
#[test]
fn unusual_requests_that_other_proxies_accept_pass() {
    let proxy = shoal(json!({}), &[echo("a")]);
    for (target, seen) in [(r#"/?q={"a":"<b>"}"#, r#"/?q={"a":"<b>"}"#), ("/a<b>`", "/a%3Cb%3E%60")] {
        assert_eq!(proxy.get(target, &[]).echoed().head.split(' ').nth(1), Some(seen));
    }
    assert_eq!(proxy.get("/", &["X-A: 1\r\n 2"]).echoed().header("x-a"), Some("1 2"));
    assert_eq!(proxy.get("/", &["Content-Length: 0"; 2]).echoed().head.matches("content-length").count(), 1);
    assert!(proxy.send(post(CHUNKED) + "2 \r\nok\r\n0\r\n\r\n").body.ends_with(b"\r\n\r\nok"));
    // HAProxy refuses Latin-1. The echo replaces a byte that is no UTF-8.
    let latin = proxy.send(b"GET /\xfc?\xfc HTTP/1.1\r\nHost: app.test\r\n\r\n");
    assert!(latin.body.starts_with("GET /%FC?\u{fffd} ".as_bytes()));
    for request in [get("/?\"\t", &[]), get("/?\"#", &[]), post("Content-Length:\r\n 0")] {
        assert_refused(&proxy, &request, 400);
    }
}

/// Traefik 3.7.1, Caddy 2.11.2 and HAProxy 2.6 deliver each of these.
#[test]
fn unusual_responses_that_other_proxies_accept_pass() {
    // A route without middlewares keeps the fields of a response in another form.
    for middlewares in [json!([]), json!([{"add_prefix": {"prefix": "/a"}}])] {
        let backend = Backend::new();
        let proxy = shoal(json!({"middlewares": middlewares}), &[backend.address]);
        for response in [
            "200 OK\r\nConnection: close\r\nX-A: one\r\n \t two\r\nContent-Length: 2\r\n\r\nok".to_owned(),
            format!(
                " 200  OK\r\nConnection: close\r\nX-A: one two\r\n{CHUNKED}\r\n\r\n2  \r\nok\r\n0\r\nA: 1\r\n b\r\n\r\n"
            ),
            format!("200 OK\r\nX-A: one two\r\nContent-Length: 12\r\n{CHUNKED}\r\n\r\n2\r\nok\r\n0\r\n\r\n"),
        ] {
            let mut client = End::client(&proxy, get("/", &[]).repeat(2));
            // No connection is reused, although each stays open.
            let _open = [(); 2].map(|()| {
                let mut server = backend.accept();
                server.head();
                server.write(format!("HTTP/1.1 {response}"));
                let answer = client.message();
                assert_eq!((answer.header("x-a"), &answer.body[..]), (Some("one two"), &b"ok"[..]), "{response}");
                assert_ne!(answer.header("content-length"), Some("12"));
                server
            });
        }
    }
}

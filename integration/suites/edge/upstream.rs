//! Faults of backends, retries, time limits, and the ways to connect to a backend.

use crate::edge::manual::{Backend, End, OK, post, shoal, standard};
use crate::edge::rig::{self, CERTIFICATE, HOST, Message, PATIENCE, echo, get, tls_backend};
use integration::eventually;
use serde_json::json;
use std::io::BufReader;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

/// Returns an address on which nothing listens.
fn refusing(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

/// Starts a backend that answers `/` and resets after any other request, whose body it records.
fn crashing(received: &Arc<Mutex<Vec<Vec<u8>>>>) -> SocketAddr {
    let received = received.clone();
    rig::backend(move |stream| {
        let mut server = End(BufReader::new(stream));
        while let Some(request) = Message::read(&mut server.0) {
            if !request.head.starts_with("GET / ") {
                received.lock().unwrap().push(request.body);
                return server.reset();
            }
            server.write(OK);
        }
    })
}

#[test]
fn a_refused_connection_moves_the_request_and_its_body_to_the_next_backend() {
    let proxy = shoal(json!({}), &[refusing(1), refusing(2), echo("a")]);
    for _ in 0..6 {
        assert!(proxy.send(post("Content-Length: 2") + "ab").body.ends_with(b"\r\n\r\nab"));
    }
}

#[test]
fn the_status_is_502_if_all_backends_refuse_and_503_without_a_backend() {
    let proxy = shoal(json!({}), &[refusing(1), refusing(2)]);
    assert_eq!(proxy.get("/", &[]).status(), 502);
    proxy.apply(&rig::snapshot(&[rig::route(json!({}))], &[]));
    assert_eq!(proxy.get("/", &[]).status(), 503);
}

#[test]
fn a_reset_or_nonsense_in_place_of_a_response_gets_502() {
    let (proxy, backend) = standard();
    for answer in [None, Some("nonsense\r\n\r\n")] {
        let mut client = End::client(&proxy, get("/", &[]));
        let mut server = backend.accept();
        server.head();
        match answer {
            Some(answer) => server.write(answer),
            None => server.reset(),
        }
        assert_eq!(client.message().status(), 502);
    }
}

#[test]
fn a_request_that_crashes_backends_is_repeated_once_and_only_if_it_is_idempotent() {
    for (method, deliveries) in [("GET", 2), ("POST", 1)] {
        let received = Arc::default();
        let proxy = shoal(json!({}), &[crashing(&received), crashing(&received)]);
        // The first two requests leave an idle connection to each backend.
        let mut client = End::client(&proxy, get("/", &[]).repeat(2) + &get("/deadly", &[]).replacen("GET", method, 1));
        assert_eq!([(); 3].map(|()| client.message().status()), [200, 200, 502]);
        assert_eq!(received.lock().unwrap().len(), deliveries);
    }
}

#[test]
fn a_route_with_retries_sends_a_small_request_again_but_not_a_large_one() {
    let received = Arc::default();
    let proxy = shoal(json!({"upstream": {"retries": 2}}), &[crashing(&received), crashing(&received)]);
    assert_eq!(proxy.send(post("Content-Length: 2") + "ab").status(), 502);
    assert_eq!(*received.lock().unwrap(), [b"ab"; 3]);
    assert_eq!(proxy.send(post("Content-Length: 70000") + &"a".repeat(70_000)).status(), 502);
    assert_eq!(received.lock().unwrap().len(), 4);
}

#[test]
fn a_silent_backend_gets_504_and_a_stalled_upload_408() {
    let backend = Backend::new();
    let proxy = shoal(json!({"limits": {"response_ms": 100}}), &[backend.address]);
    assert_eq!(proxy.get("/", &[]).status(), 504);
    assert!(backend.accept().rest().starts_with("GET / "));
    proxy.apply(&rig::snapshot(&[rig::route(json!({"limits": {"idle_ms": 100}}))], &[backend.address]));
    assert_eq!(proxy.send(post("Content-Length: 2") + "a").status(), 408);
}

#[test]
fn a_steady_upload_may_take_longer_than_the_limit_for_the_response() {
    let backend = Backend::new();
    let proxy = shoal(json!({"limits": {"response_ms": 100}}), &[backend.address]);
    let mut client = End::client(&proxy, post("Content-Length: 100"));
    let mut server = backend.accept();
    server.head();
    for _ in 0..4 {
        // The 504 of another request shows that the limit has passed.
        assert_eq!(proxy.get("/", &[]).status(), 504);
        client.write("a");
        server.expect("a");
    }
    server.write(OK);
    assert_eq!(client.message().status(), 200);
}

#[test]
fn an_idle_connection_that_the_backend_closed_is_not_used() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let mut client = End::client(&proxy, "");
    for _ in 0..20 {
        client.write(post("Content-Length: 2") + "ab");
        let mut server = backend.accept();
        assert_eq!(server.message().body, b"ab");
        server.write(OK);
        assert_eq!(client.message().status(), 200);
        server.half_close();
    }
}

#[test]
fn bytes_behind_a_response_never_reach_the_next_request() {
    let backend = Backend::new();
    let proxy = shoal(json!({}), &[backend.address]);
    let mut client = End::client(&proxy, get("/", &[]).repeat(2));
    for _ in 0..2 {
        let mut server = backend.accept();
        server.head();
        server.write(format!("{OK}HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"));
        assert_eq!(client.message().status(), 200);
    }
}

#[test]
fn connections_are_reused_and_close_when_their_backend_leaves() {
    // The backend answers with the proxy's port, and records the ports whose connection has ended.
    let ended = Arc::new(Mutex::new(Vec::new()));
    let record = ended.clone();
    let address = rig::backend(move |stream| {
        let port = stream.peer_addr().unwrap().port().to_string();
        let mut server = End(BufReader::new(stream));
        while Message::read(&mut server.0).is_some() {
            server.write(format!("HTTP/1.1 204 No Content\r\nPort: {port}\r\n\r\n"));
        }
        record.lock().unwrap().push(port);
    });
    let proxy = shoal(json!({}), &[address]);
    let port = eventually("two requests share a connection", PATIENCE, || {
        let mut client = End::client(&proxy, get("/", &[]).repeat(2));
        let [first, second] = [(); 2].map(|()| client.head().header("port").unwrap().to_owned());
        (first == second).then_some(first)
    });
    proxy.apply(&rig::snapshot(&[rig::route(json!({}))], &[echo("other")]));
    eventually("the idle connection closes", PATIENCE, || ended.lock().unwrap().contains(&port).then_some(()));
}

#[test]
fn a_backend_learns_the_client_from_a_proxy_header() {
    let backend = Backend::new();
    let proxy = shoal(json!({"upstream": {"proxy_protocol": "v1", "rewrite_host": true}}), &[backend.address]);
    // Each client gets a connection of its own.
    let _open = [(); 3].map(|()| {
        let mut client = End::client(&proxy, get("/", &[]));
        let mut server = backend.accept();
        let port = client.0.get_ref().local_addr().unwrap().port();
        server.expect(format!("PROXY TCP4 127.0.0.1 127.0.0.1 {port} 80\r\n"));
        assert_eq!(server.head().header("host"), Some(&*backend.address.to_string()));
        server.write(OK);
        assert_eq!(client.message().status(), 200);
        (client, server)
    });
}

#[test]
fn a_tls_backend_passes_with_a_trusted_certificate_for_the_host() {
    let proxy =
        shoal(json!({"rule": "PathPrefix(`/`)", "upstream": {"protocol": "https"}}), &[tls_backend(&CERTIFICATE)]);
    assert_eq!(proxy.get("/", &[]).header("name"), Some(HOST));
    assert_eq!(proxy.send("GET / HTTP/1.1\r\nHost: other.test\r\n\r\n").status(), 502);
}

#[test]
fn a_tls_backend_needs_a_trusted_certificate_unless_the_route_is_insecure() {
    let address = tls_backend(&rig::Certificate::new(HOST));
    let proxy = shoal(json!({"upstream": {"protocol": "https", "insecure": true}}), &[address]);
    assert_eq!(proxy.get("/", &[]).header("name"), Some(HOST));
    // The client chooses the name that is verified, so these failures must not open the circuit.
    let balancing = json!({"circuit_breaker": {"failure_percent": 50, "open_ms": 600_000}});
    let route = rig::route(json!({"upstream": {"protocol": "https", "balancing": balancing}}));
    proxy.apply(&rig::snapshot(&[route], &[address]));
    assert_eq!([(); 25].map(|()| proxy.get("/", &[]).status()), [502; 25]);
}

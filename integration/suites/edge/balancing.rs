//! Tests the choice of backends. The unit tests of `edge::balance` cover shares and timing.

use crate::edge::rig::{Message, PATIENCE, Proxy, backend, echo, get, pool, route, snapshot};
use serde_json::{Value, json};
use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, channel};

fn balanced(balancing: Value, backends: &[SocketAddr]) -> Value {
    let mut route = route(json!({}));
    route["upstream"]["balancing"] = balancing;
    snapshot(&[route], backends)
}

/// Returns the names of the backends that answer `count` requests, and `-` for each error.
fn names(proxy: &Proxy, count: usize, headers: &[&str]) -> String {
    (0..count).map(|_| proxy.get("/", headers).header("x-backend").unwrap_or("-").to_owned()).collect()
}

/// Starts a backend that hands each request's connection to the test, without answering.
fn holding() -> (SocketAddr, Receiver<TcpStream>) {
    let (sender, receiver) = channel();
    let address = backend(move |stream| {
        if Message::read(&mut BufReader::new(&stream)).is_some() {
            let _ = sender.send(stream);
        }
    });
    (address, receiver)
}

/// Sends a request without waiting for the answer.
fn begin(proxy: &Proxy) -> BufReader<TcpStream> {
    let mut stream = proxy.connect(80);
    stream.write_all(get("/", &[]).as_bytes()).unwrap();
    BufReader::new(stream)
}

#[test]
fn round_robin_continues_across_workers_and_snapshots() {
    let mut config = balanced(json!({}), &[echo("a"), echo("b"), echo("c")]);
    let proxy = Proxy::start(&config);
    assert_eq!(names(&proxy, 4, &[]), "abca");
    config["generation"] = json!(2);
    proxy.apply(&config);
    assert_eq!(names(&proxy, 2, &[]), "bc");
    config["pools"][0]["backends"][0]["weight"] = json!(4);
    proxy.apply(&config);
    assert_eq!(names(&proxy, 6, &[]).matches('a').count(), 4);
}

#[test]
fn a_hash_moves_only_the_clients_of_a_replica_that_leaves() {
    let backends = [echo("a"), echo("b"), echo("c")];
    let proxy = Proxy::start(&balanced(json!({}), &backends));
    for key in [json!("address"), json!("path"), json!({"header": "X-User"}), json!({"cookie": "user"})] {
        let place = |backends: &[SocketAddr]| -> Vec<String> {
            let mut config = balanced(json!({"algorithm": {"hash": key}}), backends);
            config["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
            proxy.apply(&config);
            let ask = |n| {
                let headers =
                    [format!("X-Forwarded-For: 192.0.2.{n}"), format!("X-User: {n}"), format!("Cookie: a=b; user={n}")];
                proxy.get(&format!("/{n}"), &headers.each_ref().map(String::as_str))
            };
            (0..20).map(|n| ask(n).header("x-backend").unwrap().to_owned()).collect()
        };
        let before = place(&backends);
        let after = place(&backends[..2]);
        assert!(["a", "b", "c"].iter().all(|name| before.iter().any(|used| used == name)), "{key}: {before:?}");
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || old == "c"), "{key}: {before:?} {after:?}");
    }
}

#[test]
fn a_sticky_client_stays_on_blue_after_the_switch_to_green_and_a_restart() {
    let mut config = balanced(json!({"sticky": {"name": "lb", "http_only": true}}), &[echo("a"), echo("b")]);
    config["pools"].as_array_mut().unwrap().push(pool("green", &[echo("g")]));
    let weigh = |config: &mut Value, blue: u32, green: u32| {
        let target = |service, weight| json!({"endpoint": {"service": service, "port": 80}, "weight": weight});
        config["routes"][0]["targets"] = json!([target("app", blue), target("green", green)]);
    };
    weigh(&mut config, 1, 0);
    let proxy = Proxy::start(&config);
    assert_eq!(names(&proxy, 3, &[]), "aba");
    let first = proxy.get("/", &[]);
    let cookie = format!("Cookie: {}", first.header("set-cookie").unwrap().strip_suffix("; Path=/; HttpOnly").unwrap());
    drop(proxy);

    weigh(&mut config, 0, 1);
    let proxy = Proxy::start(&config);
    assert_eq!(names(&proxy, 3, &[&cookie]) + &names(&proxy, 2, &["Cookie: lb=1"]), "bbbgg");
    assert_eq!(proxy.get("/", &[&cookie]).header("set-cookie"), None);
}

#[test]
fn other_nodes_serve_only_when_the_local_backend_refuses() {
    let mut config = balanced(json!({"local_first": true}), &[echo("a"), echo("b")]);
    config["pools"][0]["backends"][0]["node"] = json!("n2");
    let proxy = Proxy::start(&config);
    assert_eq!(names(&proxy, 3, &[]), "bbb");
    config["pools"][0]["backends"][1]["address"] = json!("127.0.0.1:1");
    proxy.apply(&config);
    assert_eq!(names(&proxy, 5, &[]), "aaaaa");
}

#[test]
fn least_connections_and_latency_avoid_a_backend_with_an_open_request() {
    for algorithm in ["least_conn", "latency"] {
        let (slow, requests) = holding();
        let proxy = Proxy::start(&balanced(json!({"algorithm": algorithm}), &[slow]));
        let _client = begin(&proxy);
        let _held = requests.recv_timeout(integration::scaled(PATIENCE)).unwrap();
        proxy.apply(&balanced(json!({"algorithm": algorithm}), &[slow, echo("b")]));
        assert_eq!(names(&proxy, 4, &[]), "bbbb");
    }
}

#[test]
fn a_request_above_the_limit_waits_in_the_queue_or_gets_503() {
    let (slow, requests) = holding();
    let limited =
        |length: u32| balanced(json!({"max_requests": 1, "queue_length": length, "queue_ms": 600_000}), &[slow]);
    let proxy = Proxy::start(&limited(0));
    let first = begin(&proxy);
    let held = requests.recv_timeout(integration::scaled(PATIENCE)).unwrap();
    assert_eq!(proxy.get("/", &[]).status(), 503);
    proxy.apply(&limited(1));
    let second = begin(&proxy);
    integration::eventually("a request waits", PATIENCE, || {
        (proxy.control(&json!("stats"))["routes"][0]["queued"] == 1).then_some(())
    });
    assert_eq!(proxy.get("/", &[]).status(), 503);
    let finish = |mut client: BufReader<TcpStream>, mut held: TcpStream| {
        held.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").unwrap();
        assert_eq!(Message::read(&mut client).unwrap().status(), 200);
    };
    finish(first, held);
    finish(second, requests.recv_timeout(integration::scaled(PATIENCE)).unwrap());
}

#[test]
fn a_backend_that_resets_is_ejected() {
    let broken = backend(|stream| drop(Message::read(&mut BufReader::new(stream))));
    let proxy = Proxy::start(&balanced(json!({}), &[broken, echo("b")]));
    // Without ejection, every second request would fail.
    integration::eventually("only the good backend is used", PATIENCE, || {
        (names(&proxy, 4, &[]) == "bbbb").then_some(())
    });
}

#[test]
fn an_open_circuit_keeps_requests_from_the_backend() {
    let failing = backend(|mut stream| {
        let _ = Message::read(&mut BufReader::new(&stream));
        let _ = stream.write_all(b"HTTP/1.1 500 Oops\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    });
    let breaker = |open_ms: u32| json!({"circuit_breaker": {"failure_percent": 50, "open_ms": open_ms}});
    let proxy = Proxy::start(&balanced(breaker(600_000), &[failing]));
    assert_eq!(proxy.get("/", &[]).status(), 500);
    integration::eventually("the circuit opens", PATIENCE, || (0..10).find(|_| proxy.get("/", &[]).status() == 503));
    proxy.apply(&balanced(breaker(1), &[echo("a")]));
    integration::eventually("the circuit closes", PATIENCE, || (names(&proxy, 3, &[]) == "aaa").then_some(()));
}

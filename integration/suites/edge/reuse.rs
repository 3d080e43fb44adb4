//! Backends that close an idle connection just as the next request arrives.

use crate::edge::manual::{End, OK, shoal};
use crate::edge::rig::{self, CERTIFICATE, Message, PATIENCE, Proxy, get};
use integration::{binaries, eventually};
use serde_json::json;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};
use std::time::Duration;

/// Answers the first request, and closes after the second one and `last_bytes`.
fn answer_once(stream: impl Read + Write, last_bytes: &str) {
    let mut stream = BufReader::new(stream);
    for answer in [OK, last_bytes] {
        if Message::read(&mut stream).is_some() {
            _ = stream.get_mut().write_all(answer.as_bytes());
        }
    }
}

/// Returns the answer to a request that follows another one on the same worker.
fn second_answer(proxy: &Proxy, method: &str) -> Message {
    let second = get("/", &["Content-Length: 2"]).replacen("GET", method, 1);
    let mut client = End::client(proxy, get("/", &[]) + &second + "ab");
    client.message();
    client.message()
}

/// Traefik 3.7.1 and Caddy 2.11.2 answer 200 for GET and OPTIONS, and 502 for POST. They do not
/// repeat PUT and DELETE, which are idempotent by RFC 9110.
#[test]
fn an_idempotent_request_survives_the_close_of_a_reused_connection() {
    let plain = rig::backend(|stream| answer_once(stream, ""));
    let tls = rig::backend(|stream| {
        let session = rustls::ServerConnection::new(CERTIFICATE.server()).unwrap();
        answer_once(rustls::StreamOwned::new(session, stream), "");
    });
    for (protocol, backend) in [("http", plain), ("https", tls)] {
        let proxy = shoal(json!({"upstream": {"protocol": protocol}}), &[backend]);
        let methods = ["GET", "OPTIONS", "PUT", "DELETE", "POST", "PATCH"];
        let statuses = methods.map(|method| second_answer(&proxy, method).status());
        assert_eq!(statuses, [200, 200, 200, 200, 502, 502], "{protocol}");
    }
    let has_begun = rig::backend(|stream| answer_once(stream, "H"));
    assert_eq!(second_answer(&shoal(json!({}), &[has_begun]), "GET").status(), 502);
}

#[test]
fn forward_auth_and_error_pages_survive_the_close_of_a_reused_connection() {
    let helper = rig::backend(|stream| answer_once(stream, ""));
    let page = json!({"service": {"endpoint": {"service": "pages", "port": 80}, "path": "/"}});
    let route = rig::route(json!({"middlewares": [
        {"forward_auth": {"address": format!("http://{helper}/")}},
        {"error_page": {"statuses": [[503, 503]], "page": page}},
    ]}));
    let mut snapshot = rig::snapshot(&[route], &[]);
    snapshot["pools"].as_array_mut().unwrap().push(rig::pool("pages", &[helper]));
    let answer = second_answer(&Proxy::start(&snapshot), "GET");
    assert_eq!((answer.status(), &answer.body[..]), (503, &b"ok"[..]));
}

#[test]
fn a_request_that_cannot_be_repeated_avoids_a_connection_that_may_time_out() {
    let proxy = shoal(json!({}), &[rig::backend(|stream| answer_once(stream, ""))]);
    let mut client = End::client(&proxy, get("/", &[]));
    client.message();
    for (method, length) in [("POST", 2), ("PUT", 70_000)] {
        // The pause is the input of the test.
        std::thread::park_timeout(Duration::from_millis(900));
        client
            .write(get("/", &[&format!("Content-Length: {length}")]).replacen("GET", method, 1) + &"a".repeat(length));
        assert_eq!(client.message().status(), 200, "{method}");
    }
}

/// Answers with 200 once two requests on the connection have had credentials, as NTLM needs it.
fn demand_login(stream: TcpStream) {
    let mut server = End(BufReader::new(stream));
    let mut steps = 0;
    while let Some(request) = Message::read(&mut server.0) {
        steps += usize::from(request.header("authorization").is_some());
        server.write(if steps < 2 { "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n" } else { OK });
    }
}

#[test]
fn the_login_of_a_connection_serves_its_client_and_no_other() {
    let mut snapshot =
        rig::snapshot(&[rig::route(json!({}))], &[rig::backend(demand_login), rig::backend(demand_login)]);
    let proxy = Proxy::start(&snapshot);
    let log_in = || {
        let mut client = End::client(&proxy, get("/", &["Authorization: NTLM a"]).repeat(2) + &get("/", &[]));
        [(); 3].map(|()| client.message().status())
    };
    assert_eq!([log_in(), log_in()], [[401; 3]; 2], "without the option");
    snapshot["routes"][0]["upstream"] = json!({"ntlm": true});
    proxy.apply(&snapshot);
    for _ in 0..4 {
        assert_eq!(log_in(), [401, 200, 200]);
        assert_eq!([(); 4].map(|()| proxy.get("/", &[]).status()), [401; 4]);
    }
    for mark in ["Via: 1.1 front", "X-Forwarded-For: 192.0.2.1"] {
        let mut front = End::client(&proxy, get("/", &["Authorization: NTLM a", mark]).repeat(2) + &get("/", &[mark]));
        assert_eq!([(); 3].map(|()| front.message().status()), [401; 3], "{mark}");
    }
    snapshot["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
    proxy.apply(&snapshot);
    assert_eq!(log_in(), [401; 3]);
}

/// gunicorn with Python's demo application. Its worker exits when the main process has gone.
struct Gunicorn(Child);

impl Drop for Gunicorn {
    fn drop(&mut self) {
        _ = (self.0.kill(), self.0.wait());
    }
}

/// Sends GET requests to gunicorn in bursts about 2 s apart, and returns the number of errors.
fn errors_in_bursts(worker: &str, requests: usize) -> usize {
    const BURST: usize = 25;
    rig::isolate();
    let mut command = Command::new(binaries::tool("gunicorn", "gunicorn"));
    command.args(["--log-level", "error", "--worker-class", worker, "wsgiref.simple_server:demo_app"]);
    let _gunicorn = Gunicorn(command.spawn().unwrap());
    let address = SocketAddr::from(([127, 0, 0, 1], 8000));
    eventually("gunicorn listens", PATIENCE, || TcpStream::connect(address).ok());
    let proxy = shoal(json!({}), &[address]);
    let mut clients = [(); BURST].map(|()| End::client(&proxy, ""));
    let mut errors = 0;
    for (burst, pause_ms) in (0..requests.div_ceil(BURST)).zip((1_980..2_010).cycle()) {
        if burst > 0 {
            // The pause is the input of the test: gunicorn closes idle connections after 2 s.
            std::thread::park_timeout(Duration::from_millis(pause_ms));
        }
        for client in &mut clients {
            client.write(get("/", &[]));
        }
        errors += clients.iter_mut().map(End::message).filter(|answer| answer.status() != 200).count();
    }
    errors
}

/// The default worker of gunicorn 20.1, `sync`, keeps no connection open, but `gthread` does.
#[test]
fn gunicorn_with_its_defaults_gets_no_errors() {
    let requests = std::env::var("SHOAL_GUNICORN_REQUESTS").map_or(75, |count| count.parse().unwrap());
    let runs = ["sync", "gthread"].map(|worker| std::thread::spawn(move || errors_in_bursts(worker, requests)));
    let errors = runs.map(|run| run.join().unwrap());
    println!("errors in {requests} requests each with the workers sync and gthread: {errors:?}");
    assert_eq!(errors, [0, 0]);
}

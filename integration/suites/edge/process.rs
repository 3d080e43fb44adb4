//! Tests the life of the proxy process: snapshots, ports, upgrades and exit.

use crate::edge::rig::{self, Message, PATIENCE, Proxy, echo, exchange, get, route, snapshot};
use integration::{Cmd, binaries, eventually};
use serde_json::{Value, json};
use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

fn backend_of(answer: Option<Message>) -> String {
    let answer = answer.expect("the connection is open");
    answer.header("x-backend").unwrap_or_else(|| panic!("{}", answer.head)).to_owned()
}

fn pid(proxy: &Proxy) -> u32 {
    let pid = proxy.control(&json!("status"))["pid"].as_u64();
    pid.and_then(|pid| pid.try_into().ok()).expect("a pid")
}

#[test]
fn an_upgrade_under_load_ends_no_connection() {
    let proxy = Proxy::standard(echo("old"));
    let first = pid(&proxy);
    let mut idle = BufReader::new(proxy.connect(80));
    assert_eq!(backend_of(exchange(&mut idle, get("/", &[]))), "old");

    let stop = AtomicBool::new(false);
    let answers = AtomicU32::new(0);
    let load = |reconnect: bool| {
        let connect = || BufReader::new(TcpStream::connect("127.0.0.1:80").expect("no connection is refused"));
        let mut stream = connect();
        while !stop.load(Ordering::Relaxed) {
            assert_eq!(backend_of(exchange(&mut stream, get("/", &[]))), "old");
            answers.fetch_add(1, Ordering::Relaxed);
            if reconnect {
                stream = connect();
            }
        }
    };
    std::thread::scope(|scope| {
        let _stop = rig::SetOnDrop(&stop);
        for reconnect in [false, true, true] {
            scope.spawn(move || load(reconnect));
        }
        for _ in 0..3 {
            proxy.start_process();
            let goal = answers.load(Ordering::Relaxed) + 30;
            eventually("more answers", PATIENCE, || (answers.load(Ordering::Relaxed) > goal).then_some(()));
        }
    });

    // The first process still serves the idle connection, and it follows new snapshots.
    proxy.apply(&snapshot(&[route(json!({}))], &[echo("new")]));
    eventually("the new backend", PATIENCE, || (backend_of(exchange(&mut idle, get("/", &[]))) == "new").then_some(()));
    assert!(!proxy.has_exited(first));
    drop(idle);
    eventually("the first process exits", PATIENCE, || proxy.has_exited(first).then_some(()));
}

#[test]
fn a_bad_snapshot_keeps_the_routes_and_prevents_an_upgrade() {
    let proxy = Proxy::standard(echo("one"));
    let first = pid(&proxy);
    for (bad, cause) in [(json!({"version": 2}), "has version 2"), (json!({"version": 1, "routes": 7}), "invalid type")]
    {
        let error = proxy.offer(&bad)["error"].to_string();
        assert!(error.contains(cause), "{error}");
        assert_eq!(proxy.get("/", &[]).status(), 200);
    }
    let successor = Cmd::new(binaries::built("shoal-edge")).arg("--dir").arg(proxy.dir()).run().expect_failure();
    assert!(successor.stderr.contains("failed to read the snapshot"), "{}", successor.stderr);
    assert_eq!((pid(&proxy), proxy.get("/", &[]).status()), (first, 200));
}

#[test]
fn a_patch_replaces_the_backends_of_its_own_snapshot() {
    rig::isolate();
    let mut routes = snapshot(&[route(json!({}))], &[]);
    let proxy = Proxy::start(&routes);
    let pools = [rig::pool("app", &[echo("one")])];
    let serves = || {
        assert_eq!(proxy.control(&json!("status"))["error"], Value::Null);
        proxy.get("/", &[]).status() == 200
    };
    let patch = |generation: u64| {
        let fresh = proxy.dir().join("patch.new");
        let patch = json!({"version": 1, "generation": generation, "pools": pools});
        std::fs::write(&fresh, patch.to_string()).expect("a file");
        std::fs::rename(fresh, proxy.dir().join("patch.json")).expect("a rename");
    };
    patch(1);
    assert!(!serves(), "the patch belongs to the next snapshot");
    routes["generation"] = json!(1);
    proxy.apply(&routes);
    assert!(serves());
    routes["generation"] = json!(2);
    proxy.apply(&routes);
    assert!(!serves(), "the patch belongs to the previous snapshot");
    patch(2);
    assert!(serves());
    assert_eq!(proxy.control(&json!("answers"))[0]["statuses"], json!([0, 2, 0, 0, 2]));

    proxy.start_process();
    assert!(serves(), "a process that takes over reads the patch");
}

#[test]
fn a_taken_port_is_reported_and_opened_once_it_is_free() {
    rig::isolate();
    let other = TcpListener::bind("127.0.0.1:80").expect("a free port");
    let mut routes = snapshot(&[route(json!({}))], &[echo("one")]);
    let proxy = Proxy::start(&routes);
    let error = || {
        let status = proxy.control(&json!("status"));
        let mut listeners = status["listeners"].as_array().into_iter().flatten();
        listeners.find(|listener| listener["port"] == 80).expect("port 80")["error"].clone()
    };
    assert!(error().to_string().contains("Address already in use"), "{}", error());
    drop(other);
    eventually("the port opens", PATIENCE, || (error() == Value::Null).then_some(()));
    assert_eq!(proxy.get("/", &[]).status(), 200);

    routes["entry_points"] = json!([]);
    proxy.apply(&routes);
    TcpListener::bind("127.0.0.1:80").expect("the proxy has released the port");
}

#[test]
fn a_stop_frees_the_ports_and_lets_a_request_finish() {
    let proxy = Proxy::standard(echo("one"));
    let first = pid(&proxy);
    let mut stream = BufReader::new(proxy.connect(80));
    assert_eq!(backend_of(exchange(&mut stream, get("/", &[]))), "one");
    let head = format!("POST / HTTP/1.1\r\nHost: {}\r\nContent-Length: 2\r\n\r\na", rig::HOST);
    stream.get_mut().write_all(head.as_bytes()).expect("a write");
    proxy.control(&json!("stop"));
    assert!(TcpStream::connect("127.0.0.1:80").is_err());
    assert!(exchange(&mut stream, "b").expect("an answer").body.ends_with(b"ab"));
    drop(stream);
    eventually("the process exits", PATIENCE, || proxy.has_exited(first).then_some(()));
}

#[test]
fn a_killed_proxy_ends_its_connections_and_a_new_one_needs_no_cleanup() {
    let proxy = Proxy::standard(echo("one"));
    let first = pid(&proxy);
    let mut stream = BufReader::new(proxy.connect(80));
    assert_eq!(backend_of(exchange(&mut stream, get("/", &[]))), "one");
    let _ = Cmd::new("kill").args(["-9", &first.to_string()]).ok();
    eventually("the process exits", PATIENCE, || proxy.has_exited(first).then_some(()));
    assert!(matches!(stream.read(&mut [0]), Ok(0)));
    proxy.start_process();
    assert_eq!(proxy.get("/", &[]).status(), 200);
}

#[test]
fn the_proxy_is_confined_and_still_opens_ports_and_rotates_its_log() {
    const NET_BIND_SERVICE: u64 = 1 << 10;
    let mut routes = snapshot(&[route(json!({}))], &[echo("one")]);
    let proxy = Proxy::start(&routes);
    // A full log of a predecessor that ran as root.
    std::fs::File::create(proxy.dir().join("access.log")).and_then(|log| log.set_len(16 << 20)).expect("a file");
    let successor = proxy.start_process();
    routes["entry_points"][0]["port"] = json!(81);
    proxy.apply(&routes);
    assert_eq!(backend_of(exchange(&mut BufReader::new(proxy.connect(81)), get("/", &[]))), "one");
    eventually("the log is rotated", PATIENCE, || proxy.dir().join("access.log.1").exists().then_some(()));
    integration::user::assert_confined(successor, NET_BIND_SERVICE);
}

#[test]
fn idle_connections_are_closed_in_favour_of_new_ones() {
    let mut routes = snapshot(&[route(json!({}))], &[echo("one")]);
    routes["settings"] = json!({"header_timeout_ms": 600_000});
    let proxy = Proxy::start(&routes);
    let first = pid(&proxy);
    // This limit allows 16 connections.
    let mut limited = std::process::Command::new("prlimit");
    limited.arg("--nofile=152").arg(binaries::built("shoal-edge"));
    proxy.start_command(limited);
    eventually("the first process exits", PATIENCE, || proxy.has_exited(first).then_some(()));
    let open = |bytes: &[u8]| {
        let mut stream = proxy.connect(80);
        stream.write_all(bytes).expect("a write");
        stream
    };
    let request = get("/", &[]);
    let upload = format!("POST / HTTP/1.1\r\nHost: {}\r\nContent-Length: 2\r\n\r\na", rig::HOST);
    let mut busy = BufReader::new(open(upload.as_bytes()));
    let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let openings: [&[u8]; 4] = [request.as_ref(), b"", b"GET /", http2];
    for opening in openings {
        let mut idle: Vec<_> = (0..20).map(|_| open(opening)).collect();
        idle[0].set_nonblocking(true).expect("an option");
        // A connection is idle from the time at which its thread has taken or answered it. That can
        // be late for the first one, so new clients keep coming until it has its turn.
        eventually("the oldest connection is closed", PATIENCE, || {
            idle.push(open(opening));
            assert_eq!(proxy.get("/", &[]).status(), 200);
            idle[0].read_to_end(&mut Vec::new()).ok()
        });
    }
    assert!(exchange(&mut busy, "b").expect("an open request goes on").body.ends_with(b"ab"));
}

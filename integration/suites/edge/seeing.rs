//! The proxy's statistics, metrics and access log.

use crate::edge::rig::{self, HOST, PATIENCE, Proxy, echo, route, snapshot};
use integration::{Cmd, binaries, eventually};
use serde_json::{Value, json};
use std::io::{BufReader, Read, Write};

/// Waits until the access log has `count` lines, and returns them.
fn lines(proxy: &Proxy, count: usize) -> Vec<String> {
    eventually("the requests are logged", PATIENCE, || {
        let text = std::fs::read_to_string(proxy.dir().join("access.log")).ok()?;
        (text.matches('\n').count() == count).then(|| text.lines().map(str::to_owned).collect())
    })
}

/// Returns the JSON line with `status`. Lines of different workers have no fixed order.
fn with_status(lines: &[String], status: u16) -> Value {
    let mut entries = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
    entries.find(|entry| entry["status"] == status).unwrap_or_else(|| panic!("no {status} in {lines:?}"))
}

#[test]
fn counters_survive_a_new_snapshot_and_promtool_accepts_the_metrics() {
    let backends = [echo("a"), echo("b")];
    let proxy = Proxy::start(&snapshot(&[route(json!({}))], &backends[..1]));
    let first = proxy.send(format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 5\r\n\r\nhello"));
    proxy.apply(&snapshot(&[route(json!({"priority": 7}))], &backends));
    let sent = [first, proxy.get("/", &[]), proxy.get("/", &[])].iter().map(|answer| answer.body.len()).sum::<usize>();
    assert_eq!(proxy.send("GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n").status(), 404);
    // A request is counted before it is logged.
    lines(&proxy, 4);

    let stats = proxy.control(&json!("stats"));
    let app = &stats["routes"][0];
    let counts = &stats["routes"][0]["counts"];
    assert_eq!((&counts["statuses"], &counts["active"]), (&json!([0, 3, 0, 0, 0]), &json!(0)), "{stats}");
    assert_eq!((&counts["received_bytes"], &counts["sent_bytes"]), (&json!(5), &json!(sent)), "{stats}");
    assert_eq!(stats["unrouted"]["statuses"], json!([0, 0, 0, 1, 0]));
    let old = app["backends"].as_array().unwrap().iter().find(|backend| backend["name"] == "app.1").unwrap();
    assert_eq!(old["counts"]["statuses"][1], 2, "{stats}");

    let metrics = proxy.control(&json!("metrics")).as_str().unwrap().to_owned();
    assert!(metrics.contains("shoal_route_requests_total{node=\"n1\",route=\"app\",code=\"2xx\"} 3\n"), "{metrics}");
    let _ = Cmd::new(binaries::tool("promtool", "prometheus")).args(["check", "metrics"]).input(metrics).ok();
}

#[test]
fn the_log_names_route_backend_and_failure_but_no_credentials() {
    let backends = [echo("a")];
    let proxy = Proxy::start(&snapshot(&[route(json!({}))], &backends));
    let answer = proxy.get("/a?token=hunter2&page=1", &["Authorization: Bearer hunter2", "Cookie: id=hunter2"]);
    // Nothing listens on this port in the test's network namespace.
    proxy.apply(&snapshot(&[route(json!({}))], &[([127, 0, 0, 1], 1).into()]));
    assert_eq!(proxy.get("/b", &[]).status(), 502);
    assert_eq!(proxy.send("nonsense\r\n\r\n").status(), 400);

    let logged = lines(&proxy, 3);
    assert!(!logged.concat().contains("hunter2"), "{logged:?}");
    let served = with_status(&logged, 200);
    assert_eq!([&served["path"], &served["route"], &served["backend"]], ["/a?token=REDACTED&page=1", "app", "app.1"]);
    assert_eq!(served["request_id"].as_str(), answer.echoed().header("x-request-id"));
    assert!(with_status(&logged, 502)["error"].is_string(), "{logged:?}");
    assert_eq!(with_status(&logged, 400)["client"], "127.0.0.1");

    let mut combined = snapshot(&[route(json!({}))], &backends);
    combined["settings"]["access_log"] = json!("combined");
    proxy.apply(&combined);
    let sent = proxy.get("/c", &["User-Agent: test"]).body.len();
    let line = lines(&proxy, 4).remove(3);
    assert!(line.starts_with("127.0.0.1 - - ["), "{line}");
    assert!(line.ends_with(&format!("] \"GET /c HTTP/1.1\" 200 {sent} \"-\" \"test\"")), "{line}");
}

#[test]
fn a_request_is_active_until_its_client_leaves() {
    let silent = rig::backend(|mut stream| drop(stream.read_to_end(&mut Vec::new())));
    let proxy = Proxy::start(&snapshot(&[route(json!({}))], &[silent]));
    let mut client = proxy.connect(80);
    client.write_all(rig::get("/", &[]).as_bytes()).unwrap();
    let app = || proxy.control(&json!("stats"))["routes"][0].take();
    eventually("the request is open", PATIENCE, || {
        Some(app()).filter(|app| app["counts"]["active"] == 1 && app["backends"][0]["counts"]["active"] == 1)
    });
    // A reset, because a client that only closes its sending side still gets the answer.
    nix::sys::socket::setsockopt(
        &client,
        nix::sys::socket::sockopt::Linger,
        &nix::libc::linger { l_onoff: 1, l_linger: 0 },
    )
    .unwrap();
    drop(client);
    assert_eq!(with_status(&lines(&proxy, 1), 499)["backend"], "app.1");
    assert_eq!([&app()["counts"]["active"], &app()["counts"]["aborted"]], [0, 1]);
}

#[test]
fn a_connection_to_a_tcp_route_is_logged_with_its_bytes() {
    let tcp = route(json!({"kind": "tcp", "rule": "HostSNI(`*`)", "tls": {"mode": "off"}}));
    let proxy = Proxy::start(&snapshot(&[tcp], &[echo("a")]));
    let request = rig::get("/", &[]);
    let answer = rig::exchange(&mut BufReader::new(proxy.connect(80)), &request).unwrap();
    let entry = with_status(&lines(&proxy, 1), 200);
    assert_eq!([&entry["protocol"], &entry["backend"]], ["TCP", "app.1"]);
    assert_eq!([&entry["received"], &entry["sent"]], [request.len(), answer.head.len() + answer.body.len()]);
}

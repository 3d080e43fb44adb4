//! Tests who may use the web page and what they may do: keys, sessions, origins, roles, terminals,
//! the audit log, and the loss of the node.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, archive};
use crate::page::client::{Client, Reply};
use integration::{Host, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

const TERMINAL: &str = "/v1/containers/box/terminal";
const TLS_PORT: u16 = 4743;

/// A running `shoal ui`.
struct Ui {
    process: Child,
    port: u16,
    key: String,
    /// A client without a session.
    visitor: Client,
}

impl Ui {
    fn start(host: &Host, flags: &[&str]) -> Self {
        let mut process = host.shoal(["ui"]).args(flags).command().stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(process.stdout.take().unwrap()).lines().next().expect("an address").unwrap();
        let (port, key) = line.strip_prefix("http://127.0.0.1:").and_then(|rest| rest.split_once("/#")).expect(&line);
        let port = port.parse().unwrap();
        Self { process, port, key: key.to_owned(), visitor: Client::plain(host, port) }
    }

    fn log_in(&self) -> Client {
        self.visitor.log_in(&json!({"key": self.key})).0
    }

    /// Returns the key that `shoal ui --new-key` prints.
    fn new_key(&self, host: &Host) -> Value {
        let address = host.shoal(["ui", "--new-key", "--port", &self.port.to_string()]).ok();
        json!({"key": address.trim().split_once('#').unwrap().1})
    }
}

impl Drop for Ui {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn run_box(host: &Host) {
    host.shoal(["load", "-i"]).arg(archive()).ok();
    host.shoal(["run", "-d", "--name", "box", "--network", "none", IMAGE, "sleep", "1000"]).ok();
}

/// Opens a terminal whose process ignores SIGHUP and SIGTERM.
fn stubborn_terminal(client: &Client, path: &str) -> Reply {
    let mut terminal = client.websocket(path).expect(101);
    terminal.enter("trap '' HUP TERM; echo ready$((1+1)); exec sleep 777");
    terminal.shows("ready2");
    terminal
}

/// Waits until the container has only its first process.
fn terminals_have_ended(host: &Host) {
    eventually("the processes of terminals end", PATIENCE, || {
        (host.shoal(["top", "box"]).ok().lines().count() == 2).then_some(())
    });
}

fn session_where(client: &Client, field: &str, value: &Value) -> Value {
    eventually(&format!("the session has {field} {value}"), PATIENCE, || {
        Some(client.get("/v1/session").expect(200).json()).filter(|session| session[field] == *value)
    })
}

fn is_audited(node: &Node, who: &str, what: &str) {
    eventually(&format!("the audit log says that {who} did {what}"), PATIENCE, || {
        node.shoal(["mesh", "audit"]).ok().lines().any(|line| line.contains(who) && line.contains(what)).then_some(())
    });
}

#[test]
fn the_page_needs_the_one_time_key_and_refuses_other_origins() {
    let host = Host::new("keys");
    let ui = Ui::start(&host, &[]);
    let second = Ui::start(&host, &[]);
    assert_eq!((ui.port, second.port), (4780, 4781));
    let _ = host.shoal(["ui", "--listen", "0.0.0.0"]).run().expect_code(2);
    the_files_are_public_and_run_no_inline_script(&ui.visitor);

    // Only Prometheus needs no key.
    assert!(ui.visitor.get("/metrics").expect(200).body.contains("node_cpu_seconds_total"));
    ui.visitor.get("/v1/observe/targets").expect(200);
    for path in ["/v1/session", "/v1/containers", "/v1/observe/logs", "/v1/observe/metrics?match=up", TERMINAL] {
        ui.visitor.get(path).expect(401);
    }

    // A key works once, as JSON, and only for its own server.
    let login = json!({"key": ui.key});
    second.visitor.send("POST", "/v1/session", &login.to_string()).expect(401);
    ui.visitor.with(&[("content-type", "text/plain")]).send("POST", "/v1/session", &login.to_string()).expect(415);
    let (user, reply) = ui.visitor.log_in(&login);
    assert!(reply.header("set-cookie").ends_with("; HttpOnly; SameSite=Strict"), "{}", reply.header("set-cookie"));
    assert_eq!((&reply.json()["role"], &reply.json()["via"]), (&json!("operator"), &json!("host")));
    ui.visitor.send("POST", "/v1/session", &login.to_string()).expect(401);
    user.get("/v1/containers").expect(200);
    assert_eq!(user.get("/v1/services").expect(503).json()["title"], "no mesh");

    // Servers on other ports get the cookie from the browser, so it is not enough. Nor is the
    // proof, and a change needs the proof as a header.
    let only_cookie = user.with(&[("shoal-session", "")]);
    let proof = user.header("shoal-session");
    only_cookie.get("/v1/containers").expect(401);
    user.with(&[("cookie", "")]).get("/v1/containers").expect(401);
    only_cookie.get(&format!("/v1/containers?session={proof}")).expect(200);
    only_cookie.send("POST", &format!("/v1/containers/box/stop?session={proof}"), "").expect(401);

    // A browser sends the cookies of both servers to each of them.
    let other = second.log_in();
    let both = format!("{}; {}", user.header("cookie"), other.header("cookie"));
    other.with(&[("cookie", &both)]).get("/v1/session").expect(200);
    other.with(&[("cookie", &both), ("shoal-session", proof)]).get("/v1/session").expect(401);

    for foreign in [("host", "rebound.example:4780"), ("origin", "http://127.0.0.1:4781"), ("origin", "null")] {
        let client = user.with(&[foreign]);
        for path in ["/", "/metrics", "/v1/containers"] {
            client.get(path).expect(403);
        }
        client.send("POST", "/v1/session", "{}").expect(403);
        client.websocket(TERMINAL).expect(403);
    }

    // Through `ssh -L 9000:127.0.0.1:4780`, the browser names another port.
    let tunnel = ui.visitor.with(&[("host", "localhost:9000"), ("origin", "http://localhost:9000")]);
    let remote = tunnel.log_in(&ui.new_key(&host)).0;
    remote.get("/v1/containers").expect(200);

    let stream = user.get("/v1/observe/logs?follow=1").expect(200);
    user.send("DELETE", "/v1/session", "").expect(200);
    stream.ends();
    user.get("/v1/session").expect(401);
    remote.get("/v1/session").expect(200);
}

fn the_files_are_public_and_run_no_inline_script(visitor: &Client) {
    let page = visitor.get("/services/web").expect(200);
    let policy = page.header("content-security-policy");
    for rule in ["default-src 'none';", "script-src 'self';", "frame-ancestors 'none'"] {
        assert!(policy.contains(rule) && !policy.contains("unsafe"), "{policy}");
    }
    assert_eq!((page.header("x-content-type-options"), page.header("cache-control")), ("nosniff", "no-store"));
    let scripts: Vec<&str> = page.body.split("<script").skip(1).collect();
    assert!(!scripts.is_empty(), "{}", page.body);
    for script in scripts {
        let (attributes, rest) = script.split_once('>').unwrap();
        assert!(rest.starts_with("</script>"), "{script}");
        let path = attributes.split("src=\"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
        assert!(visitor.get(path).expect(200).body.contains("import"));
        assert_eq!(visitor.with(&[("accept-encoding", "gzip")]).get(path).header("content-encoding"), "gzip");
    }
}

#[test]
fn a_terminal_needs_an_operator_and_ends_with_its_socket() {
    let host = Host::new("terminal");
    run_box(&host);
    let ui = Ui::start(&host, &[]);
    let read_only = Ui::start(&host, &["--read-only"]);
    let user = ui.log_in();
    let reader = read_only.log_in();
    reader.get("/v1/containers/box").expect(200);
    reader.websocket(TERMINAL).expect(403);
    reader.send("POST", "/v1/containers/box/stop", "").expect(403);

    let mut terminal = user.websocket(&format!("{TERMINAL}?rows=30&columns=100")).expect(101);
    terminal.enter("stty size");
    terminal.shows("30 100");
    terminal.control(&json!({"type": "resize", "rows": 41, "columns": 123}));
    terminal.enter("until stty size | grep '^41'; do sleep 0.05; done; exit 3");
    terminal.shows("41 123");
    assert_eq!(terminal.outcome(), json!({"type": "exit", "code": 3}));
    for (path, reason) in [("/v1/containers/none/terminal", "none"), (&format!("{TERMINAL}?command=zsh"), "zsh")] {
        let outcome = user.websocket(path).expect(101).outcome();
        assert!(outcome["message"].as_str().is_some_and(|message| message.contains(reason)), "{outcome}");
    }

    // One terminal loses its socket, and another its session.
    let second = ui.visitor.log_in(&ui.new_key(&host)).0;
    let closed = stubborn_terminal(&user, TERMINAL);
    let logged_out = stubborn_terminal(&second, TERMINAL);
    drop(closed);
    second.send("DELETE", "/v1/session", "").expect(200);
    assert_eq!(logged_out.outcome()["type"], "error");
    terminals_have_ended(&host);

    // The same sessions reach a node that starts later.
    host.shoal(["mesh", "up", "--detach", "--name", "late", "--listen", "127.0.0.1:4700"]).ok();
    assert_eq!(session_where(&user, "via", &json!("local"))["node"], "late");
    session_where(&reader, "via", &json!("local"));
    readers_only_look_and_data_stays_data(&user, &reader);
    let audit = host.shoal(["mesh", "audit"]).ok();
    assert!(audit.lines().any(|line| line.contains("uid 0 on the web page") && line.contains("note")), "{audit}");
    host.shoal(["mesh", "down"]).ok();
    session_where(&user, "via", &json!("fallback"));
    host.shoal(["mesh", "leave", "--yes"]).ok();
    session_where(&user, "via", &json!("host"));
}

fn readers_only_look_and_data_stays_data(user: &Client, reader: &Client) {
    let html = "<script>alert(1)</script>";
    reader.with(&[("shoal-role", "operator")]).send("PUT", "/v1/kv/note", html).expect(403);
    user.with(&[("content-type", "text/html")]).send("PUT", "/v1/kv/note", html).expect(200);
    let value = reader.get("/v1/kv/note").expect(200);
    assert_eq!((value.body.as_str(), value.header("content-type")), (html, "application/octet-stream"));
    assert_eq!(
        (value.header("content-disposition"), value.header("x-content-type-options")),
        ("attachment", "nosniff")
    );
    assert!(value.header("content-security-policy").contains("sandbox"));

    let template = json!({"image": IMAGE, "env": ["PASSWORD=hunter2"]});
    let spec = json!({"name": "db", "mode": {"replicated": {"replicas": 0}}, "template": template});
    user.send("POST", "/v1/services?resolve=0", &spec.to_string()).expect(201);
    assert!(user.get("/v1/services/db").expect(200).body.contains("hunter2"));
    assert!(!reader.get("/v1/services/db").expect(200).body.contains("hunter2"));

    // A session cannot be traded for a credential that outlives it.
    for path in ["/v1/tokens", "/v1/api-tokens", "/v1/backup", "/v1/leave"] {
        user.send("POST", path, "").expect(403);
    }
}

#[test]
fn tokens_guard_the_page_over_tls_and_the_loss_of_the_node_is_reported() {
    let mesh = Mesh::with(&[&["--api", &format!("127.0.0.1:{TLS_PORT}"), "--api-name", "shoal.example"], &[]]);
    let n1 = &mesh.nodes[0];
    let n2 = &mesh.nodes[1];
    run_box(&n2.host);
    let ui = Ui::start(&n1.host, &[]);
    over_tls_everything_needs_a_token(n1, n2);

    let user = ui.log_in();
    session_where(&user, "via", &json!("local"));
    let stream = user.get("/v1/events").expect(200);
    kill(Pid::from_raw(n1.agent()), Signal::SIGKILL).unwrap();
    stream.ends();
    assert_eq!(session_where(&user, "via", &json!("fallback"))["mesh"], false);
    ui.visitor.get("/metrics").expect(200);

    let stream = user.get("/v1/observe/logs?follow=1").expect(200);
    n1.up(None);
    assert_eq!(session_where(&user, "via", &json!("local"))["node"], "n1");
    stream.ends();
}

fn over_tls_everything_needs_a_token(n1: &Node, n2: &Node) {
    let visitor = Client::tls(&n1.host, TLS_PORT, &n1.host.root().join("data/api/certificate.pem"));
    let token = |role| n1.shoal(["mesh", "token", "create", "--api", "--role", role]).ok().trim().to_owned();
    let operator = token("operator");
    let viewer = token("reader");

    for path in ["/metrics", "/metrics/cluster", "/v1/observe/targets", "/v1/containers", "/v1/session"] {
        visitor.get(path).expect(401);
    }
    let program = visitor.with(&[("authorization", &format!("Bearer {viewer}")), ("host", "any.example")]);
    program.get("/metrics").expect(200);
    program.with(&[("origin", "https://other.example")]).get("/v1/status").expect(403);
    let basic = integration::Cmd::new("base64").arg("-w0").input(format!("prometheus:{viewer}")).ok();
    let scraper = visitor.with(&[("authorization", &format!("Basic {basic}"))]);
    scraper.get("/metrics").expect(200);
    scraper.get("/v1/status").expect(401);

    for (name, status) in [("shoal.example", 200), ("n1", 200), ("rebound.example", 403)] {
        visitor.with(&[("host", name)]).get("/").expect(status);
    }
    visitor.send("POST", "/v1/session", r#"{"token":"wrong"}"#).expect(401);
    let (user, reply) = visitor.log_in(&json!({"token": operator}));
    let reader = visitor.log_in(&json!({"token": viewer})).0;
    assert!(reply.header("set-cookie").ends_with("; HttpOnly; SameSite=Strict; Secure"));
    let who = reply.json()["user"].as_str().unwrap().to_owned();
    let path = format!("{TERMINAL}?node=n2");
    user.with(&[("origin", "https://127.0.0.1:8443")]).websocket(&path).expect(403);
    reader.websocket(&path).expect(403);
    user.send("POST", "/v1/api-tokens", "").expect(403);

    // Revoking the token ends its session, its streams and its terminal on another node.
    let stream = user.get("/v1/observe/logs?follow=1").expect(200);
    let terminal = stubborn_terminal(&user, &path);
    is_audited(n1, &who, "open a terminal in container box on n2");
    n1.shoal(["mesh", "token", "revoke", "--api", who.rsplit(' ').next().unwrap()]).ok();
    assert_eq!(terminal.outcome()["type"], "error");
    stream.ends();
    user.get("/v1/session").expect(401);
    reader.get("/v1/session").expect(200);
    terminals_have_ended(&n2.host);
}

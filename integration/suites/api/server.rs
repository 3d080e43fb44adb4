//! Tests the server itself: its socket, its lifetime, versions, and clients that misbehave.

use crate::api::rig::{Api, IMAGE, PATIENCE, is_dockerd};
use integration::{Cmd, Host, eventually};
use serde_json::json;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

/// Sends `request`, stops sending, and returns everything that the server answers.
fn exchange(mut connection: UnixStream, request: &str) -> String {
    connection.write_all(request.as_bytes()).and_then(|()| connection.shutdown(Shutdown::Write)).expect("it is open");
    let mut answer = String::new();
    connection.read_to_string(&mut answer).expect("the server closes the connection");
    answer
}

fn start(api: &Api, name: &str, script: &str) {
    let config = json!({"Image": IMAGE, "Cmd": ["sh", "-c", script], "HostConfig": {"NetworkMode": "none"}});
    let _ = api.post(&format!("/containers/create?name={name}"), &config).expect(201);
    let _ = api.request("POST", &format!("/containers/{name}/start"), None).expect(204);
}

/// Returns a number from the server's `/proc/PID/status`.
fn status(api: &Api, field: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/status", api.pid())).expect("the server runs");
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
    value.expect("the field is a number")
}

#[test]
fn unknown_versions_and_paths_get_dockers_answers() {
    let api = Api::start();
    let newest = api.get("/version").json()["ApiVersion"].as_str().expect("a version").to_owned();
    assert_eq!(api.get("/v1.24/_ping").expect(200).body, "OK");
    let too_new = format!("client version 1.99 is too new. Maximum supported API version is {newest}");
    assert_eq!(api.get("/v1.99/_ping").expect(400).json()["message"], too_new);
    assert!(api.get("/v1.5/info").expect(400).body.contains("client version 1.5 is too old. Minimum supported API"));
    for path in ["/v1.41/nosuch", "/vx/info", "/v1.99/nosuch"] {
        assert_eq!(api.get(path).expect(404).json(), json!({"message": "page not found"}));
    }
    assert_eq!(api.get(r#"/containers/json?filters={"status":["dead"]}"#).expect(200).json(), json!([]));
    assert!(exchange(api.connect(), "hello\r\n\r\n").starts_with("HTTP/1.1 400 Bad Request"));
}

#[test]
fn half_sent_bodies_and_wrong_types_create_nothing() {
    let api = Api::start();
    let head = |media_type: &str, length: usize| {
        format!(
            "POST /containers/create HTTP/1.1\r\nHost: d\r\nContent-Type: {media_type}\r\nContent-Length: {length}\r\n\r\n"
        )
    };
    let body = json!({"Image": IMAGE}).to_string();
    let half = head("application/json", body.len()) + &body[..body.len() / 2];
    let mut stalled = api.connect();
    stalled.write_all(half.as_bytes()).expect("the server reads");

    let answer = exchange(api.connect(), &half);
    assert!(answer.starts_with(&format!("HTTP/1.1 {}", 400)) && answer.contains("unexpected EOF"), "{answer}");
    let answer = exchange(api.connect(), &(head("text/plain", body.len()) + &body));
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("must be 'application/json'"), "{answer}");
    for (wrong, field) in [
        (json!({"Image": 3}), "Image"),
        (json!({"Image": IMAGE, "Env": {"A": "b"}}), "Env"),
        (json!({"Image": IMAGE, "HostConfig": {"Memory": "1g"}}), "Memory"),
        (json!([]), ""),
    ] {
        let answer = api.post("/containers/create", &wrong).expect(400);
        assert!(answer.json()["message"].as_str().is_some_and(|message| message.contains(field)), "{answer:?}");
    }
    let overflow = json!({"Image": IMAGE, "StopSignal": "RTMIN+2147483647"});
    let _ = api.post("/containers/create", &overflow).expect(400);
    drop(stalled);
    assert_eq!(api.get("/containers/json?all=1").json(), json!([]));
}

#[test]
fn a_thousand_idle_connections_delay_nobody() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let api = Api::start();
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit exists");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("the soft limit can be raised");
    let idle: Vec<UnixStream> = (0..1_000).map(|_| api.connect()).collect();
    assert_eq!(api.get("/_ping").expect(200).body, "OK");
    assert!(status(&api, "Threads:") < 100, "an idle connection has no thread");
    for connection in idle {
        assert!(exchange(connection, "GET /_ping HTTP/1.0\r\n\r\n").ends_with("OK"));
    }
}

#[test]
fn a_client_that_never_reads_blocks_nobody_and_fills_no_memory() {
    let api = Api::start();
    let before = status(&api, "RssAnon:");
    start(&api, "loud", "yes $(seq -s. 300) | head -c 40000000");
    let mut deaf = api.connect();
    let request = "GET /containers/loud/logs?stdout=1&follow=1 HTTP/1.1\r\nHost: d\r\n\r\n";
    deaf.write_all(request.as_bytes()).expect("the server reads");
    assert_eq!(api.request("POST", "/containers/loud/wait", None).expect(200).json()["StatusCode"], 0);
    let grown_kib = status(&api, "RssAnon:").saturating_sub(before);
    assert!(is_dockerd() || grown_kib < 20_000, "the server grew by {grown_kib} KiB");
    let _ = api.request("DELETE", "/containers/loud", None).expect(204);
}

#[test]
fn containers_outlive_a_killed_server_and_a_second_server_is_refused() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let mut api = Api::start();
    assert_eq!(std::fs::metadata(&api.socket).expect("it exists").mode() & 0o777, 0o600);
    let second = api.host.shoal(["system", "service", "--listen"]).arg(&api.socket).run().expect_code(1).stderr;
    assert!(second.contains(&format!("shoal (pid {}) already listens", api.pid())), "{second}");
    assert!(second.contains("--listen"), "{second}");

    start(&api, "box", "sleep 1000");
    let state = api.get("/containers/box/json").json()["State"].clone();
    api.kill_and_restart();
    assert_eq!(api.get("/containers/box/json").json()["State"], state);
    let _ = api.request("DELETE", "/containers/box?force=1", None).expect(204);
}

#[test]
fn an_idle_server_exits_and_a_node_serves_the_api_too() {
    let host = Host::new("api");
    let socket = host.root().join("run/docker.sock");
    let _ = host.shoal(["system", "service", "--idle", "100ms"]).deadline(PATIENCE).ok();
    assert!(!socket.exists());

    let ping = Cmd::new("curl").args(["-fsS", "--noproxy", "*", "http://d/_ping", "--unix-socket"]).arg(&socket);
    // The second start has no flag, because the node remembers it.
    for flags in [&["--docker-api", socket.to_str().expect("ASCII")][..], &[]] {
        let _ = host.shoal(["mesh", "up", "-d", "--listen", "127.0.0.1:4700"]).args(flags).deadline(PATIENCE).ok();
        assert_eq!(ping.ok(), "OK");
        let _ = host.shoal(["mesh", "down"]).deadline(PATIENCE).ok();
        eventually("the node removes the socket", PATIENCE, || (!socket.exists()).then_some(()));
    }
}

//! Tests attach, exec, logs, wait, events and the copying of files.

use crate::api::rig::{Api, IMAGE, PATIENCE, is_dockerd};
use integration::eventually;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// Sends a request, reads the head of the response and returns the connection. The request uses
/// HTTP/1.0, so the body is not chunked and ends when the connection closes.
fn open(api: &Api, method: &str, path: &str) -> BufReader<UnixStream> {
    let mut connection = BufReader::new(api.connect());
    write!(connection.get_mut(), "{method} /v1.41{path} HTTP/1.0\r\nHost: docker\r\n\r\n").unwrap();
    let status = line(&mut connection);
    assert!(status.contains(" 200 "), "{path}: {status}");
    while line(&mut connection) != "\r\n" {}
    connection
}

fn line(connection: &mut impl BufRead) -> String {
    let mut line = String::new();
    assert_ne!(connection.read_line(&mut line).unwrap(), 0, "the stream ended");
    line
}

fn rest(mut connection: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    connection.read_to_end(&mut bytes).unwrap();
    bytes
}

/// Splits framed output into stdout and stderr.
fn split(mut bytes: &[u8]) -> [String; 2] {
    let mut streams = [String::new(), String::new()];
    while let Some(([stream, _, _, _, length @ ..], after)) = bytes.split_first_chunk::<8>() {
        let (payload, after) = after.split_at(u32::from_be_bytes(*length) as usize);
        streams[usize::from(*stream) - 1] += std::str::from_utf8(payload).unwrap();
        bytes = after;
    }
    streams
}

/// Runs the docker CLI with the words of `line`, followed by the arguments in `more`.
fn docker(api: &Api, line: &str, more: &[&str]) -> integration::Cmd {
    api.docker(line.split(' ').map(|word| if word == "IMAGE" { IMAGE } else { word })).args(more)
}

#[test]
fn a_client_that_attaches_before_the_start_misses_nothing() {
    let api = Api::start();
    let host = json!({"AutoRemove": true, "NetworkMode": "none", "LogConfig": {"Type": "none"}});
    let script = "echo first >&2; cat; exit 3";
    let body =
        json!({"Image": IMAGE, "Cmd": ["sh", "-c", script], "OpenStdin": true, "StdinOnce": true, "HostConfig": host});
    api.post("/v1.41/containers/create?name=box", &body).expect(201);
    let mut attached = open(&api, "POST", "/containers/box/attach?stream=1&stdin=1&stdout=1&stderr=1");
    attached.get_mut().write_all(b"early").and_then(|()| attached.get_ref().shutdown(Shutdown::Write)).unwrap();
    let waits =
        ["next-exit", "removed"].map(|until| open(&api, "POST", &format!("/containers/box/wait?condition={until}")));
    api.post("/v1.41/containers/box/start", &Value::Null).expect(204);
    assert_eq!(split(&rest(attached)), ["early", "first\n"]);
    for wait in waits {
        assert_eq!(serde_json::from_slice::<Value>(&rest(wait)).unwrap()["StatusCode"], 3);
    }
    api.get("/v1.41/containers/box/json").expect(404);

    let body = json!({"Image": IMAGE, "Cmd": ["missing"], "HostConfig": host});
    api.post("/v1.41/containers/create?name=bad", &body).expect(201);
    let attached = open(&api, "POST", "/containers/bad/attach?stream=1&stdout=1");
    let wait = open(&api, "POST", "/containers/bad/wait?condition=removed");
    assert!(api.post("/v1.41/containers/bad/start", &Value::Null).status >= 400);
    assert_eq!(rest(attached), b"");
    assert_eq!(serde_json::from_slice::<Value>(&rest(wait)).unwrap()["StatusCode"], 127);
}

#[test]
fn exec_relays_streams_and_reports_the_exit_code() {
    let api = Api::start();
    let _ = docker(&api, "run -d --name box --network none IMAGE sleep 1000", &[]).ok();
    let input = "0123456789".repeat(100_000);
    let outcome = docker(&api, "exec -i box sh -c", &["cat; echo done >&2; exit 4"]).input(input.clone()).run();
    let outcome = outcome.expect_code(4);
    assert!(outcome.stdout == input && outcome.stderr.trim() == "done", "{}", outcome.stderr);
    assert!(docker(&api, "exec -t box tty", &[]).ok().starts_with("/dev/pts/"));
    assert!(matches!(docker(&api, "exec box missing", &[]).run().status.code(), Some(126 | 127)));
}

#[test]
fn an_attached_exec_outlives_the_server() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let mut api = Api::start();
    let _ = docker(&api, "run -d --name box --network none IMAGE sleep 1000", &[]).ok();
    let script = "echo ready; until [ -e /go ]; do sleep 0.05; done; echo unread; exit 5";
    let created = api.post("/containers/box/exec", &json!({"Cmd": ["sh", "-c", script], "AttachStdout": true}));
    let id = created.expect(201).json()["Id"].as_str().unwrap().to_owned();
    let mut attached = open(&api, "POST", &format!("/exec/{id}/start"));
    assert!(line(&mut attached).ends_with("ready\n"));
    api.kill_and_restart();
    assert_eq!(api.get(&format!("/exec/{id}/json")).json()["Running"], true);
    assert_eq!(api.get("/containers/box/json").json()["ExecIDs"], json!([id]));
    api.post(&format!("/exec/{id}/start"), &json!({"Detach": true})).expect(409);
    let _ = docker(&api, "exec box touch /go", &[]).ok();
    let code =
        eventually("the exec exits", PATIENCE, || api.get(&format!("/exec/{id}/json")).json()["ExitCode"].as_i64());
    assert_eq!(code, 5);
    let _ = docker(&api, "rm -f box", &[]).ok();
    api.get(&format!("/exec/{id}/json")).expect(404);
}

#[test]
fn many_clients_follow_logs_and_events() {
    // Each kind alone has more followers than the 128 inotify instances that a user may have.
    const FOLLOWERS: usize = 150;
    let api = Api::start();
    let script = "echo old; until [ -e /go ]; do sleep 0.05; done; echo new; echo other >&2; exit 6";
    let _ = docker(&api, "run -d --name box -l a=b --network none IMAGE sh -c", &[script]).ok();
    let die = "/events?filters=%7B%22event%22:%5B%22die%22%5D,%22label%22:%5B%22a=b%22%5D%7D";
    let logs = "/containers/box/logs?follow=1&stdout=1";
    let followers: Vec<_> = (0..FOLLOWERS).map(|_| (open(&api, "GET", die), open(&api, "GET", logs))).collect();
    // The container may exit and kill this command before it has returned.
    let _ = docker(&api, "exec box touch /go", &[]).run();
    for (mut events, logs) in followers {
        let event: Value = serde_json::from_str(&line(&mut events)).unwrap();
        assert_eq!((&event["status"], &event["Actor"]["Attributes"]["exitCode"]), (&json!("die"), &json!("6")));
        assert_eq!(split(&rest(logs)), ["old\nnew\n", ""]);
    }
    assert_eq!(split(&rest(open(&api, "GET", "/containers/box/logs?stderr=1&since=0"))), ["", "other\n"]);
}

#[test]
fn files_are_copied_into_a_container_that_has_never_run() {
    let api = Api::start();
    let _ = docker(&api, "create --name box --network none -v /data IMAGE cat /data/tree/file /data/zipped", &[]).ok();
    let shell = |script: &str| api.client("sh").args(["-ec", script]).folder(api.host.root()).ok();
    let copy = |from: &str, to: &str| docker(&api, "cp", &[from, to]).folder(api.host.root());
    shell("mkdir tree; printf one > tree/file; ln -s /data link; tar cf link.tar link; rm link");
    let _ = copy("tree", "box:/data").ok();
    // The second archive names only `link/zipped`. Its parent is the symlink from the first one.
    shell("mkdir link; printf two > link/zipped; tar czf zipped.tar link/zipped");
    for archive in ["link.tar", "zipped.tar"] {
        shell(&format!(
            "curl -fsS --noproxy '*' --unix-socket docker.sock -T {archive} http://d/containers/box/archive?path=/"
        ));
    }
    assert_eq!(docker(&api, "start -a box", &[]).ok(), "onetwo");
    let _ = copy("box:/data/tree", "back").ok();
    assert_eq!(shell("cat back/file"), "one");
    api.get("/containers/box/archive?path=/missing").expect(404);
    let _ = docker(&api, "export -o all.tar box", &[]).folder(api.host.root()).ok();
    assert!(shell("tar tf all.tar").lines().any(|name| name == "link"));
}

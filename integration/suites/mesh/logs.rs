//! Tests logging: a deployment can be traced across nodes with one filter, secrets are never
//! logged, and events survive a restart.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, at};
use integration::eventually;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::time::Instant;

/// Secrets that must never appear in a log: the value of an environment variable, and a registry
/// password.
const VARIABLE: &str = "value-of-a-variable-4711";
const PASSWORD: &str = "password-of-a-registry-4711";

/// Starts a fake registry that always responds with 401. Returns its address and a channel that
/// receives a message whenever a request includes credentials.
fn closed_registry(netns: &Path) -> (String, std::sync::mpsc::Receiver<()>) {
    let listener = at(netns, || TcpListener::bind("127.0.0.1:0").expect("the name or port is unused"));
    let address = listener.local_addr().expect("it listens").to_string();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut head = [0; 4096];
            let read = stream.read(&mut head).unwrap_or(0);
            if String::from_utf8_lossy(&head[..read]).to_lowercase().contains("authorization: basic") {
                let _ = sender.send(());
            }
            let answer = "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"x\"\r\nContent-Length: 0\r\n";
            let _ = stream.write_all(format!("{answer}Connection: close\r\n\r\n").as_bytes());
        }
    });
    (address, receiver)
}

#[test]
fn deploy_is_traceable_in_logs_and_secrets_are_not_logged() {
    let trace: &[&str] = &["--log-level", "trace"];
    let mesh = Mesh::with(&[trace, trace]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let token = first.shoal(["mesh", "token", "create", "--quiet"]).ok();
    let variable = format!("SECRET={VARIABLE}");
    let create = ["service", "create", "--name", "web", "--mode", "global", "-e", &variable, "--wait", IMAGE];
    let _ = second.shoal(create.into_iter().chain(["sleep", "1000"])).ok();
    let revision = first.json(&["service", "inspect", "web"])[0]["revision"].as_str().expect("a text").to_owned();
    let log = |node: &crate::mesh::rig::Node| {
        std::fs::read_to_string(node.host.root().join("data/mesh/node.log")).expect("node.log exists")
    };
    for node in &mesh.nodes {
        eventually(&format!("{} logs its part of the deploy", node.name), PATIENCE, || {
            let text = log(node);
            let mut part = text.lines().filter(|line| line.contains(&format!("service=web revision={revision}")));
            part.any(|line| line.contains(": runs ")).then_some(())
        });
    }

    let run = ["--log-level", "trace", "run", "--rm", "-e", &variable, IMAGE, "true"];
    let mut texts = vec![log(first), log(second), first.shoal(run).run().expect_success().stderr];
    assert!(texts[2].contains(" DEBUG engine"), "{}", texts[2]);
    let (registry, passwords) = closed_registry(&first.host.netns_path());
    let image = format!("{registry}/app:1");
    let creds = format!("me:{PASSWORD}");
    texts.push(first.shoal(["--log-level", "trace", "pull", "--creds", &creds, &image]).run().stderr);
    assert!(passwords.try_recv().is_ok(), "the password was used: {}", texts[3]);
    for text in &texts {
        for secret in [VARIABLE, PASSWORD, token.trim(), "shoal1"] {
            let shown = text.lines().find(|line| line.contains(secret));
            assert!(shown.is_none(), "{secret}: {shown:?}");
        }
    }

    let journal = first.host.root().join("data/mesh/journal.jsonl");
    let kept = std::fs::read_to_string(journal).expect("events are on disk");
    let _ = first.shoal(["mesh", "down"]).ok();
    first.up(None);
    let netns = first.host.netns_path();
    let socket = first.host.root().join("run/node.sock");
    let oldest: Value = serde_json::from_str(kept.lines().next().expect("an event")).expect("it is JSON");
    let header = format!("\nid: {}\nevent: ", oldest["id"].as_str().expect("a text"));
    let wanted = header.clone();
    let served = at(&netns, move || {
        let mut stream = std::os::unix::net::UnixStream::connect(socket).expect("the node serves");
        let limit = integration::scaled(PATIENCE);
        stream.set_read_timeout(Some(limit)).expect("the timeout can be set");
        let _ = stream.write_all(b"GET /v1/events HTTP/1.1\r\nhost: x\r\nlast-event-id: 0\r\n\r\n");
        let began = Instant::now();
        let mut text = String::new();
        let mut part = [0; 65_536];
        // The stream never ends, and its keep-alive comments prevent a read from timing out.
        while !text.contains(&wanted) && began.elapsed() < limit {
            let Ok(read @ 1..) = stream.read(&mut part) else { break };
            text.push_str(&String::from_utf8_lossy(&part[..read]));
        }
        text
    });
    assert!(served.contains(&header), "{oldest} is served after the restart: {served}");
}

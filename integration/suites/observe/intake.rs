//! Tests the logs that no container writes, the `gelf` driver, and context across nodes.

use super::logs::{Follower, texts};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, at};
use integration::{Cmd, Dockerd, eventually};
use serde_json::{Value, json};
use std::net::UdpSocket;

/// Waits until a search finds `count` lines, and returns them.
fn found(node: &Node, query: &str, count: usize) -> Vec<Value> {
    eventually(&format!("{query} finds {count} lines"), PATIENCE, || {
        let output = node.shoal(["grep", "--format", "json", query]).run().stdout;
        let lines: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        (lines.len() == count).then_some(lines)
    })
}

#[test]
fn another_node_finds_a_trace_with_its_context_and_the_request_that_failed() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let python = Cmd::new("python3").args(["-c", "import json; json.loads('')"]).run().expect_failure().stderr;
    let follower = Follower::start(&second.shoal(["grep", "-fC1", "raw_decode"]), second.host.root().join("followed"));
    let script = format!(r#"printf 'a\nb\n%s' "$0"; printf 'c\nd\n'; exec {}"#, SERVE.join(" "));
    let create = ["service", "create", "--name", "web", "--constraint", "node.name==n1", "--stop-signal", "KILL"];
    let _ = first.shoal(create).args([IMAGE, "sh", "-c", &script, &python]).ok();
    let expected: Vec<&str> = ["b"].into_iter().chain(python.lines()).chain(["c"]).collect();
    assert_eq!(follower.until("c"), expected);
    assert_eq!(texts(&second.shoal(["grep", "-C1", "JSONDecodeError"]).ok()), expected);
    assert_eq!(second.shoal(["grep", "-c", "File"]).ok().trim(), "1");

    // Nothing listens on this port.
    let _ = first.shoal(["route", "add", "shop.example.com", "--name", "shop", "--service", "web:9"]).ok();
    let url = format!("http://{}/export", first.address);
    let curl = ["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "-H", "Host: shop.example.com", &url];
    eventually("the proxy answers 502", PATIENCE, || {
        (mesh.client.cmd("curl").args(curl).run().stdout == "502").then_some(())
    });
    let line = &found(second, "/export status:502 route:shop service:web", 1)[0];
    assert_eq!([&line["node"], &line["name"], &line["source"]], ["n1", "route/shop", "access"]);
    assert_eq!(second.shoal(["service", "logs", "--grep", "/export", "web"]).ok(), "");
}

#[test]
fn dockerd_and_our_driver_send_equal_gelf_messages_and_a_node_stores_them() {
    let mesh = Mesh::with(&[&["--gelf", "0.0.0.0:12201"]]);
    let node = &mesh.nodes[0];
    let dockerd = Dockerd::start_system(&mesh.client);
    let image = node.host.root().join("image.tar");
    let _ = node.shoal(["save", IMAGE, "-o"]).arg(&image).ok();
    let _ = dockerd.docker(["load", "-i"]).arg(&image).ok();
    let socket = at(&mesh.client.netns_path(), || UdpSocket::bind("0.0.0.0:12202").expect("the port is free"));
    socket.set_read_timeout(Some(PATIENCE)).expect("the timeout is valid");
    let run = |engine: &Cmd, name: &str, options: &str, script: &str| {
        let flags = ["--name", name, "--network", "none", "--log-driver", "gelf", "-l", "team=a", "-e", "_ZONE=b"];
        let options = options.split(' ').flat_map(|option| ["--log-opt", option]);
        let _ = engine.clone().args(flags).args(options).args([IMAGE, "sh", "-c", script]).ok();
    };
    for (name, engine) in [("docker", dockerd.docker(["run"])), ("shoal", node.shoal(["run"]))] {
        let options = "gelf-compression-type=none labels=team env-regex=ZON tag={{.Name}}!";
        run(&engine, name, &format!("gelf-address=udp://{}:12202 {options}", mesh.client_address), "echo; echo no >&2");
        let mut buffer = [0; 2_000];
        let length = socket.recv(&mut buffer).expect("a message arrives");
        let mut message: Value = serde_json::from_slice(&buffer[..length]).expect("JSON");
        assert!(message["timestamp"].take().as_f64().is_some_and(|time| time > 1e9));
        for (key, length) in [("host", 1), ("_container_id", 64), ("_image_id", 71), ("_created", 20)] {
            assert!(message[key].take().as_str().is_some_and(|text| text.len() >= length), "{name}: {key}");
        }
        // The message of dockerd 20.10.24, without the values that change.
        let expected = json!({
            "version": "1.1", "host": null, "short_message": "no", "timestamp": null, "level": 3,
            "_command": "sh -c echo; echo no >&2", "_container_id": null, "_container_name": name, "_created": null,
            "_image_id": null, "_image_name": IMAGE, "_tag": format!("{name}!"), "_team": "a", "_ZONE": "b",
        });
        assert_eq!(message, expected);

        // Even after compression, the line needs several chunks.
        let script = "echo $(seq 3000)";
        let server = format!("://{}:12201", node.address);
        run(&engine, &format!("{name}-gzip"), &format!("gelf-address=udp{server}"), script);
        run(&engine, &format!("{name}-zlib"), &format!("gelf-address=udp{server} gelf-compression-type=zlib"), script);
        run(&engine, &format!("{name}-tcp"), &format!("gelf-address=tcp{server}"), script);
        let lines = found(node, &format!(r#""2999 3000" level:info container_name:{name}-* source:gelf"#), 3);
        assert!(
            lines[2]["name"].as_str().is_some_and(|own| own.ends_with(&format!("/{name}-tcp"))),
            "{}",
            lines[2]["name"]
        );
    }
    run(&node.shoal(["run"]), "alone", "gelf-address=tcp://127.0.0.1:9", "echo kept");
    assert_eq!(node.shoal(["logs", "alone"]).ok().trim(), "kept");

    let _ = node.shoal(["mesh", "down"]).ok();
    let taken = at(&node.host.netns_path(), || UdpSocket::bind("0.0.0.0:12201").expect("the port is free"));
    node.up(None);
    let is_failing = || node.shoal(["mesh", "doctor"]).run().stdout.contains("gelf-failing");
    eventually("the condition appears", PATIENCE, || is_failing().then_some(()));
    drop(taken);
    eventually("the condition ends", PATIENCE, || (!is_failing()).then_some(()));
}

//! Tests that every status command shows the same health conditions, on every node.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, ask};
use integration::eventually;

fn output(node: &Node, command: &str) -> String {
    let result = node.shoal(command.split(' ')).run();
    result.stdout + &result.stderr
}

/// Waits until `mesh doctor` fails with `text`, and returns its output.
fn doctor_names(node: &Node, text: &str) -> String {
    eventually(&format!("the doctor on {} names {text}", node.name), PATIENCE, || {
        let result = node.shoal(["mesh", "doctor"]).run();
        (result.status.code() == Some(1) && result.stdout.contains(text)).then_some(result.stdout)
    })
}

fn create(node: &Node, flags: &str, command: &[&str]) {
    let create = node.shoal(["service", "create", "--stop-grace-period", "1s"]);
    let _ = create.args(flags.split(' ')).arg(IMAGE).args(command).deadline(2 * PATIENCE).ok();
}

#[test]
fn a_removed_label_and_a_dead_host_are_named_by_every_command() {
    let mesh = Mesh::new();
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let _ = first.shoal(["node", "update", "--label-add", "disk=ssd", "n2"]).ok();
    create(first, "--name db --constraint node.labels.disk==ssd --mount source=data,target=/data", &SERVE);

    let _ = first.shoal(["node", "update", "--label-rm", "disk", "n2"]).ok();
    doctor_names(third, "n2 does not meet");
    for command in ["service ls", "service explain db", "service wait --wait-timeout 1s db"] {
        let text = output(third, command);
        assert!(text.contains("db.1 on n2 still runs, although n2 does not meet"), "{command}: {text}");
    }
    let _ = first.shoal(["node", "update", "--label-add", "disk=ssd", "n2"]).ok();
    eventually("the doctor passes", PATIENCE, || third.shoal(["mesh", "doctor"]).run().status.success().then_some(()));

    second.kill();
    mesh.lan.cable(second.plug, false);
    eventually("the database waits", PATIENCE, || {
        output(first, "service explain db").contains("waits for node n2").then_some(())
    });
    let doctor = doctor_names(first, "node-down (critical)");
    assert!(doctor.contains("affects db") && doctor.matches("BAD").count() == 1, "{doctor}");
    for command in ["service ls", "service explain db", "node ls"] {
        let text = output(first, command);
        assert!(text.contains("node-down") && !text.contains("4790/udp"), "{command}: {text}");
    }
    let events = output(first, "mesh events --past");
    assert!(events.contains("n3] created db: the service was created") && events.contains("WARNING: n2"), "{events}");
    assert_eq!(first.shoal(["mesh", "events", "--until", "1h"]).ok(), "");
    assert!(!output(first, "mesh events --help").contains("placements"));
    let curl = first.host.cmd("curl").args(["-s", "http://node/metrics", "--unix-socket"]);
    let metrics = curl.arg(first.host.root().join("run/node.sock")).ok();
    assert!(metrics.contains(r#"{kind="node-down",severity="critical",subject="n2",type="node"}"#), "{metrics}");
}

#[test]
fn crashes_memory_kills_and_failing_routes_are_named_on_another_node() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let start = |flags: &str, script: &str| {
        create(first, &format!("-d --constraint node.name==n1 {flags}"), &["sh", "-c", script]);
    };
    start("--name crash", "echo no such table: orders; exit 3");
    start("--name worker --limit-memory 32m", "dd if=/dev/zero of=/dev/null bs=200M count=1; exec sleep 1000");
    let program = "#!/bin/sh\\necho Status: 500; echo";
    let serve = "chmod +x cgi-bin/*; exec httpd -f -p 8000";
    start("--name shop", &format!("mkdir cgi-bin; printf '{program}' > cgi-bin/index.cgi; {serve}"));
    let _ = first.shoal(["route", "add", "/", "-s", "shop:8000"]).ok();

    doctor_names(second, "exit code 3; last log line: no such table: orders");
    create(first, "-d --name quoted", &["/bin/redis --password \"hunter2\""]);
    assert!(!doctor_names(second, "/bin/redis").contains("hunter2"), "readers see conditions");
    doctor_names(second, "worker.1 on n1 ran out of memory");
    eventually("the kill is an event", PATIENCE, || {
        let journal = std::fs::read_to_string(second.host.root().join("data/mesh/journal.jsonl")).ok()?;
        journal.contains("warning out-of-memory").then_some(())
    });
    eventually("the errors of the route are shown", PATIENCE, || {
        assert_eq!(ask(&mesh.client.netns_path(), first.address, 80), None);
        output(second, "service ls").contains("route-errors").then_some(())
    });
    let query = "source:access status:>=500";
    doctor_names(second, &format!("shoal grep '{query}'"));
    eventually("the hint finds them", PATIENCE, || second.shoal(["grep", query]).run().status.success().then_some(()));
}

#[test]
fn a_replica_that_takes_no_connections_replaces_none_and_is_named() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let flags = "--health-cmd true --health-interval 300ms --update-order start-first --update-monitor 100ms";
    create(node, &format!("--name web -p 8080:8000 {flags}"), &SERVE);
    let container = output(node, "ps -q").trim().to_owned();
    let update = ["service", "update", "--update-deadline", "6s", "--args", "httpd -f -p 127.0.0.1:8000", "web"];
    let update = node.shoal(update).run().expect_code(1).stderr;
    assert!(update.contains("it listens on none of its ports"), "{update}");
    assert!(mesh.ask(node, 8080).is_some());
    let _ = node.shoal(["service", "rollback", "-d", "web"]).ok();
    eventually("the running instance is listed above the newer one that has ended", PATIENCE, || {
        output(node, "service ps web --format {{.DesiredState}}").starts_with("Running\nShutdown").then_some(())
    });

    let _ = node.shoal(["pause", &container]).ok();
    doctor_names(node, "web.1 on n1 is paused");
    let _ = node.shoal(["unpause", &container]).ok();
    let _ = node.shoal(["network", "disconnect", "mesh", &container]).ok();
    doctor_names(node, "web.1 on n1 is connected to no network");
    create(node, &format!("-d --name typo -p 8081:81 {flags}"), &SERVE);
    doctor_names(node, "typo.1 on n1 listens on none of its ports");
}

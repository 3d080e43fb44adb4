//! Tests service and node operations on three nodes: placement, reservations, crashes and failed
//! updates.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Outcome, eventually};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::BufRead;
use std::time::{Duration, Instant};

/// Timeout for commands that wait for health checks.
const SLOW: Duration = Duration::from_secs(60);

/// Runs `shoal service create` on the node with index `at`.
fn create(mesh: &Mesh, at: usize, name: &str, flags: &[&str], command: &[&str]) -> Outcome {
    let words = [&["service", "create", "--name", name], flags, &[IMAGE], command];
    mesh.nodes[at].shoal(words.concat()).deadline(SLOW).run()
}

/// Returns the number of running instances of a service on each node.
fn spread(mesh: &Mesh, name: &str) -> BTreeMap<String, usize> {
    let mut nodes = BTreeMap::new();
    for view in instances(mesh, name).iter().filter(|view| view["instance"]["phase"] == "running") {
        *nodes.entry(view["node_name"].as_str().expect("a name").to_owned()).or_default() += 1;
    }
    nodes
}

fn instances(mesh: &Mesh, name: &str) -> Vec<Value> {
    let all = mesh.nodes[1].json(&["service", "ps", name]);
    all.as_array().expect("a list").clone()
}

fn wait_for_spread(mesh: &Mesh, name: &str, wanted: &[(&str, usize)]) {
    let wanted: BTreeMap<String, usize> = wanted.iter().map(|(node, count)| ((*node).to_owned(), *count)).collect();
    eventually(&format!("{name} runs as {wanted:?}"), SLOW, || (spread(mesh, name) == wanted).then_some(()));
}

fn rollout(mesh: &Mesh, name: &str) -> String {
    let views = mesh.nodes[2].json(&["service", "inspect", name]);
    views[0]["rollout"]["state"].as_str().unwrap_or("none").to_owned()
}

fn version(mesh: &Mesh, port: u16) -> String {
    mesh.answers(&mesh.nodes[0], port).split_whitespace().nth(1).unwrap_or_default().to_owned()
}

#[test]
fn placement_follows_constraints_and_reservations() {
    let mesh = Mesh::with(&[&["--site", "a", "--label", "disk=ssd"], &["--site", "a"], &["--site", "b"]]);
    let first = &mesh.nodes[0];

    // Check that `node ls` on every node shows all three nodes as ready.
    for node in &mesh.nodes {
        let table = eventually("three are ready", PATIENCE, || {
            Some(node.shoal(["node", "ls"]).ok()).filter(|table| table.matches(" Ready ").count() == 3)
        });
        assert!(table.starts_with("ID ") && table.contains(" AVAILABILITY "), "{table}");
    }

    // A global service with a label constraint must start on a node when the label is added, and
    // stop there when the label is removed.
    let flags = ["-d", "--global", "--constraint", "node.labels.disk == ssd"];
    let _ = create(&mesh, 0, "agent", &flags, &["sleep", "1000"]).expect_success();
    wait_for_spread(&mesh, "agent", &[("n1", 1)]);
    let _ = mesh.nodes[2].shoal(["node", "update", "--label-add", "disk=ssd", "n2"]).ok();
    wait_for_spread(&mesh, "agent", &[("n1", 1), ("n2", 1)]);
    let _ = mesh.nodes[1].shoal(["node", "update", "--label-rm", "disk", "n1"]).ok();
    wait_for_spread(&mesh, "agent", &[("n2", 1)]);
    let shown = first.shoal(["node", "ps", "n2"]).ok();
    assert!(shown.contains("agent.") && shown.contains(" Running "), "{shown}");

    // This service is constrained to site `b`, whose only node is n3. It must stop when n3 is
    // drained and start again when n3 is activated.
    //
    // The volume makes it stop. Without one, it would keep serving until it has a replacement.
    let flags = ["--mount", "source=far,target=/data", "--constraint", "node.site == b", "--wait"];
    let _ = create(&mesh, 1, "far", &flags, &["sleep", "1000"]).expect_success();
    wait_for_spread(&mesh, "far", &[("n3", 1)]);
    let _ = first.shoal(["node", "drain", "--leave-volumes", "n3"]).ok();
    wait_for_spread(&mesh, "far", &[]);
    for node in &mesh.nodes {
        eventually(&format!("{} says why", node.name), PATIENCE, || {
            let text = node.shoal(["service", "explain", "far"]).ok();
            (text.contains("0/1 running") && text.contains("n3") && text.contains("drain")).then_some(())
        });
    }
    let _ = first.shoal(["node", "activate", "n3"]).ok();
    wait_for_spread(&mesh, "far", &[("n3", 1)]);

    // Each of the three nodes has memory for only one 1500 MiB reservation, so the fourth replica
    // cannot be scheduled. The reason must be reported, even when a different node is asked.
    let flags = ["-d", "--replicas", "4", "--reserve-memory", "1500m"];
    let _ = create(&mesh, 0, "big", &flags, &["sleep", "1000"]).expect_success();
    wait_for_spread(&mesh, "big", &[("n1", 1), ("n2", 1), ("n3", 1)]);
    eventually("n1 knows why the fourth replica waits", PATIENCE, || {
        first.shoal(["service", "explain", "big"]).ok().contains("3 short of memory").then_some(())
    });
    let out = first.shoal(["service", "wait", "--wait-timeout", "1s", "big"]).run().expect_code(4);
    assert!(out.stderr.contains("0/3 nodes fit big: 3 short of memory (need 1.465GiB"), "{}", out.stderr);
    let text = mesh.nodes[2].shoal(["service", "explain", "big"]).ok();
    assert!(text.contains("3 short of memory"), "{text}");
    let _ = mesh.nodes[2].shoal(["service", "scale", "big=2", "--wait"]).deadline(SLOW).ok();
    let _ = mesh.nodes[2].shoal(["service", "rm", "big", "far", "agent"]).ok();
    let gone = first.shoal(["service", "ps", "big"]).run().expect_failure();
    assert!(gone.stderr.contains("no service big"), "{}", gone.stderr);
    for node in &mesh.nodes {
        eventually(&format!("nothing is left on {}", node.name), PATIENCE, || {
            node.shoal(["ps", "-aq"]).ok().trim().is_empty().then_some(())
        });
    }
}

/// Checks `service logs` for a service that prints one 40,000-byte line and then the same short
/// line repeatedly. The long line must not be split, and `--follow` must not drop the repeated
/// lines as duplicates.
fn repeats_are_followed(node: &Node, name: &str) {
    let all = node.shoal(["service", "logs", "--raw", name]).ok();
    assert_eq!(all.lines().next().map(str::len), Some(40_000), "a long line stays whole");
    let mut follow = node.shoal(["service", "logs", "-f", "--tail", "0", name]).command();
    let mut follow = follow.stdout(std::process::Stdio::piped()).spawn().expect("it starts");
    let out = std::io::BufReader::new(follow.stdout.take().expect("a pipe"));
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    for _ in 0..20 {
        let line = lines.recv_timeout(integration::scaled(SLOW)).expect("repeated lines are all printed");
        assert!(line.ends_with(" | again"), "{line:.200}");
    }
    let _ = (follow.kill(), follow.wait());
}

#[test]
fn crashes_back_off_and_failed_updates_pause_or_roll_back() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];

    // Create a service that keeps crashing. Its restarts must be delayed more and more, and its
    // failed instances must be listed.
    let flags = ["-d", "--restart-delay", "200ms"];
    let _ = create(&mesh, 0, "crash", &flags, &["sh", "-c", "echo gone wrong; exit 3"]).expect_success();
    let ends = |name: &str| instances(&mesh, name).iter().filter(|view| view["instance"]["phase"] == "failed").count();
    eventually("three instances have failed", PATIENCE, || (ends("crash") >= 3).then_some(()));
    let text = first.shoal(["service", "ps", "crash"]).ok();
    assert!(text.contains("task: non-zero exit (3)"), "{text}");
    let attempts: Vec<u64> =
        instances(&mesh, "crash").iter().filter_map(|view| view["instance"]["attempt"].as_u64()).collect();
    assert!(attempts.iter().max() >= Some(&2), "{attempts:?}");
    let text = mesh.nodes[2].shoal(["service", "logs", "crash"]).ok();
    assert!(text.contains("gone wrong"), "{text}");
    // If the container fails and its restart policy is `none`, `service create` must exit with an
    // error that states the cause. This holds even without `--wait` and without a terminal.
    let out = create(&mesh, 1, "once", &["--restart-condition", "none"], &["sh", "-c", "exit 4"]).expect_code(1);
    assert!(
        out.stderr.contains("once cannot reach its desired state: failed on n") && out.stderr.contains("exit code 4"),
        "{}",
        out.stderr
    );
    let out = create(&mesh, 1, "absent", &["--wait-timeout", "40s"], &["nosuch-program"]).expect_code(1);
    assert!(out.stderr.contains("absent cannot reach its desired state: "), "{}", out.stderr);
    eventually("the instance has failed", PATIENCE, || (ends("once") == 1).then_some(()));

    // Check both ways of stopping: a container that handles the stop signal exits by itself, and
    // one that ignores it is killed after the grace period.
    let words =
        "trap 'sleep 1; exit 0' TERM; yes | tr -d '\\n' | head -c 40000; echo; while :; do echo again; sleep 0.1; done";
    let polite = ["sh", "-c", words];
    let _ = create(&mesh, 0, "polite", &["--stop-grace-period", "20s"], &polite).expect_success();
    repeats_are_followed(&mesh.nodes[2], "polite");
    let deaf = ["sh", "-c", "trap '' TERM; while :; do sleep 0.1; done"];
    let _ = create(&mesh, 0, "deaf", &["--stop-grace-period", "1s"], &deaf).expect_success();
    // dockerd 28.5.2 also reports 137 for a task that outlasts its grace period.
    for (name, code) in [("polite", 0), ("deaf", 137)] {
        let began = Instant::now();
        let _ = first.shoal(["service", "restart", "--detach", name]).ok();
        let ended = eventually("the old instance has ended", SLOW, || {
            first
                .json(&["service", "ps", name])
                .as_array()?
                .iter()
                .find_map(|view| view["instance"]["exit_code"].as_i64())
        });
        assert_eq!(ended, code, "{name}");
        assert!(began.elapsed() < integration::scaled(Duration::from_secs(12)), "{name} took {:?}", began.elapsed());
    }
    let _ = first.shoal(["service", "rm", "crash", "once", "absent", "polite", "deaf"]).ok();

    // Check that a service update is paused or rolled back if the new instances fail their health
    // check.
    let good = "probe true";
    let flags =
        ["--replicas", "3", "-p", "8085:8000", "-e", "VERSION=one", "--stop-grace-period", "1s", "--health-cmd", good];
    let health = ["--health-interval", "300ms", "--health-retries", "2", "--wait"];
    let flags: Vec<&str> = flags.into_iter().chain(health).collect();
    let _ = create(&mesh, 0, "web", &flags, &SERVE).expect_success();
    let bad = ["--env-add", "VERSION=two", "--health-cmd", "probe exit 1", "--update-monitor", "1s"];
    let update = |flags: &[&str]| {
        let args = ["service", "update", "web"].iter().chain(&bad).chain(flags);
        first.shoal(args).deadline(SLOW).run()
    };
    let out = update(&["--update-failure-action", "pause", "--wait"]).expect_failure();
    assert!(out.stderr.contains("paused: web.") && out.stderr.contains("its health check failed"), "{}", out.stderr);
    let stands = |state: &str| {
        eventually(&format!("every node knows of {state}"), PATIENCE, || {
            (rollout(&mesh, "web") == state).then_some(())
        });
    };
    stands("paused");
    assert_eq!(version(&mesh, 8085), "one");
    let _ = first.shoal(["service", "update", "--rollback", "--dry-run", "web"]).ok();
    assert_eq!(rollout(&mesh, "web"), "paused", "a dry run must not roll back");
    let _ = mesh.nodes[1].shoal(["service", "rollback", "web", "--wait"]).deadline(SLOW).ok();
    stands("rollback_completed");
    eventually("all three run again", PATIENCE, || {
        let views = first.json(&["service", "inspect", "web"]);
        (views[0]["running"] == 3 && views[0]["wanted"] == 3).then_some(())
    });
    assert_eq!(version(&mesh, 8085), "one");

    // The previous rollback left the same state behind, so wait for the spec of this one too.
    let generation =
        |node: usize| mesh.nodes[node].json(&["service", "inspect", "web"])[0]["service"]["generation"].as_u64();
    let restored = generation(1).map(|before| before + 2);
    let _ = update(&["-d", "--update-failure-action", "rollback", "--update-order", "start-first"]).expect_success();
    eventually("the update is rolled back", SLOW, || {
        (generation(2) >= restored && rollout(&mesh, "web") == "rollback_completed").then_some(())
    });
    for _ in 0..10 {
        assert_eq!(version(&mesh, 8085), "one");
    }
    eventually("inspect shows the rollback", PATIENCE, || {
        let pretty = first.shoal(["service", "inspect", "--pretty", "web"]).ok();
        pretty.contains("UpdateStatus: rollback_completed").then_some(())
    });

    // After the failed updates, an update with a working health check must succeed, even when it is
    // submitted through a different node.
    let args =
        ["service", "update", "web", "--env-add", "VERSION=three", "--health-cmd", good, "--update-monitor", "500ms"];
    let _ = mesh.nodes[2].shoal(args).arg("--wait").deadline(SLOW).ok();
    assert_eq!(version(&mesh, 8085), "three");

    // Check that a running instance is replaced when its health check starts to fail.
    // The updates may have left a node without a replica.
    let ids = |node: usize| mesh.nodes[node].shoal(["ps", "-q", "--no-trunc"]).ok();
    let node = (0..mesh.nodes.len()).find(|node| !ids(*node).trim().is_empty()).expect("a node runs an instance");
    let id = ids(node).split_whitespace().next().expect("the instance still runs").to_owned();
    let _ = mesh.nodes[node].shoal(["exec", &id, "rm", "/bin/probe"]).ok();
    eventually("it was replaced", SLOW, || (!ids(node).contains(&id)).then_some(()));
    let _ = first.shoal(["service", "wait", "web"]).deadline(SLOW).ok();
}

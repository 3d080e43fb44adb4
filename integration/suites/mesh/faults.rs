//! Fault tests for the cluster: network partitions, peers that die during an image transfer, nodes
//! without free memory, crash loops, and an outage of all nodes. Each test checks that services
//! return to their desired state.

use crate::mesh::homes::Store;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, addresses_in, noise};
use integration::{Scratch, eventually, soon};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const SLOW: Duration = Duration::from_secs(60);

/// Returns the instances of a service as reported by `node`.
fn instances(node: &Node, name: &str) -> Vec<Value> {
    let out = node.shoal(["service", "ps", name, "-o", "json"]).run();
    serde_json::from_str(&out.stdout).unwrap_or_default()
}

/// Returns the ids of the service's running containers on `node`.
fn here(node: &Node, name: &str) -> BTreeSet<String> {
    let filter = format!("label=shoal.service={name}");
    let ids = node.shoal(["ps", "-q", "--no-trunc", "--filter", &filter]).run().stdout;
    ids.split_whitespace().map(str::to_owned).collect()
}

fn everywhere(mesh: &Mesh, name: &str) -> usize {
    mesh.nodes.iter().map(|node| here(node, name).len()).sum()
}

fn alive(node: &Node) -> u64 {
    node.json(&["mesh", "status"])["alive"].as_u64().unwrap_or(0)
}

/// Polls `check` until it returns a value. After `limit`, panics with a message that includes the
/// diagnostic text returned by the `report` callback.
pub(super) fn eventually_or<T>(
    what: &str,
    limit: Duration,
    report: impl Fn() -> String,
    check: impl Fn() -> Option<T>,
) -> T {
    soon(limit, check).unwrap_or_else(|| panic!("timed out after {limit:?} waiting for: {what}: {}", report()))
}

/// Returns a node's member list and service instances, for failure messages.
fn output(node: &Node, name: &str) -> String {
    let members = node.shoal(["mesh", "members"]).run().stdout;
    format!("{members}\n{}", node.shoal(["service", "ps", "--no-trunc", name]).run().stdout)
}

/// Resolves `name` with the node's DNS resolver.
fn addresses(node: &Node, name: &str) -> BTreeSet<String> {
    let format = "{{(index .IPAM.Config 0).Gateway}}";
    let gateway = node.shoal(["network", "inspect", "--format", format, "mesh"]).run().stdout;
    addresses_in(&node.host.cmd("busybox").args(["nslookup", name, gateway.trim()]).run().stdout, false)
}

fn view(node: &Node, name: &str) -> Value {
    node.json(&["service", "inspect", name])[0].clone()
}

#[test]
fn service_updated_on_both_sides_of_a_partition_converges() {
    let mesh = Mesh::new();
    mesh.serve("web", 8090, 3);
    // Run a global service, so that every node always has at least one container. That keeps each
    // node's DNS resolver running for the lookups below.
    let agent = ["service", "create", "--name", "agent", "--global", "--wait", IMAGE, "sleep", "1000"];
    let _ = mesh.nodes[0].shoal(agent).deadline(SLOW).ok();
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };

    mesh.lan.cable(third.plug, false);
    eventually("both sides detect the partition", PATIENCE, || (alive(first) == 2 && alive(third) == 1).then_some(()));
    // Each side of the network partition considers the other dead, so each runs all three replicas
    // itself. Both sides also accept service updates.
    eventually("both sides run three", PATIENCE, || {
        (here(first, "web").len() + here(second, "web").len() == 3 && here(third, "web").len() == 3).then_some(())
    });
    for (node, version) in [(first, "near"), (third, "far")] {
        let version = format!("VERSION={version}");
        let update = ["service", "update", "web", "--env-add", &version, "--update-parallelism", "0"];
        let _ = node.shoal(update).args(["--update-monitor", "500ms", "--wait"]).deadline(SLOW).ok();
    }
    let own = third.host.netns_path();
    eventually("the far side answers with its own version", PATIENCE, || {
        crate::mesh::rig::ask(&own, third.address, 8090).filter(|text| text.contains(" far "))
    });
    assert!(mesh.answers(first, 8090).contains(" near "));

    mesh.lan.cable(third.plug, true);
    let began = Instant::now();
    mesh.all_alive();
    eventually("exactly three replicas run", PATIENCE, || (everywhere(&mesh, "web") == 3).then_some(()));
    println!("a cut of 1 against 2 healed: extra replicas gone after {:?}", began.elapsed());
    let named = || -> Vec<BTreeSet<String>> { mesh.nodes.iter().map(|node| addresses(node, "tasks.web")).collect() };
    let report = || format!("{:?} {}", named(), output(first, "web"));
    let named = eventually_or("every node knows the same three addresses", PATIENCE, report, || {
        let all = named();
        (all[0].len() == 3 && all.iter().all(|one| *one == all[0])).then(|| all[0].clone())
    });
    println!("names right after {:?}", began.elapsed());
    // After the partition heals, all nodes must agree on one of the two concurrent service updates.
    // The losing update is recorded as a conflict.
    let (spec, current) = eventually("all nodes agree on one version", PATIENCE, || {
        let views: Vec<Value> = mesh.nodes.iter().map(|node| view(node, "web")).collect();
        let same = views.iter().all(|one| one["service"] == views[0]["service"]);
        (same && views[0]["current"] == 3 && views[0]["running"] == 3)
            .then(|| (views[0]["service"]["spec"].to_string(), views[0]["current"].clone()))
    });
    assert_eq!(current, 3);
    // The update made on the two-node side of the partition ("near") must win over the one made on
    // the isolated node n3. The three replicas must also be spread over more than one node again.
    assert!(spec.contains("VERSION=near"), "{spec}");
    assert!(mesh.nodes.iter().all(|node| here(node, "web").len() < 3), "{}", output(first, "web"));
    for node in &mesh.nodes {
        for _ in 0..4 {
            let output = mesh.answers(node, 8090);
            assert!(output.contains(" near "), "{}: {output}", node.name);
        }
        let conflicts = node.shoal(["mesh", "conflicts", "ls"]).ok();
        assert!(conflicts.contains("service") && conflicts.contains("web"), "{}: {conflicts}", node.name);
        for arguments in [&["ls"][..], &["ps", "web"], &["explain", "web"]] {
            let report = node.shoal(["service"].iter().chain(arguments)).run();
            let text = format!("{}{}", report.stdout, report.stderr);
            assert!(text.contains("written on n3, which saw no other member alive, lost"), "{arguments:?}: {text}");
        }
    }
    // The write conflict must stay listed in `mesh conflicts ls` until it is resolved.
    let lost = first.json(&["mesh", "conflicts", "ls"]);
    for conflict in lost.as_array().expect("a list") {
        let id = conflict["id"].as_str().expect("an id");
        let _ = second.shoal(["mesh", "conflicts", "resolve", id]).ok();
    }
    eventually("the conflict is gone", PATIENCE, || {
        (!third.shoal(["service", "ls"]).ok().contains("conflict")).then_some(())
    });
    // Check that the service's DNS records include the address of every running container.
    for node in &mesh.nodes {
        for id in here(node, "web") {
            let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
            let address = node.shoal(["inspect", "--format", format, &id]).ok();
            let now = addresses(node, "tasks.web");
            assert!(now.contains(address.trim()) || named.contains(address.trim()), "{address} {now:?}");
        }
    }
}

#[test]
fn a_layer_without_a_blob_reaches_a_peer() {
    let mesh = Mesh::new();
    let [first, _, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let script = "head -c 3000000 /dev/urandom > /noise";
    let _ = first.shoal(["run", "--name", "box", "--network", "none", IMAGE, "sh", "-c", script]).ok();
    let _ = first.shoal(["commit", "box", "localhost/made:1"]).ok();
    let create = ["service", "create", "-d", "--name", "made", "--constraint", "node.name == n3"];
    let _ = third.shoal(create).args(["localhost/made:1", "sleep", "1000"]).ok();
    eventually_or("it runs", SLOW, || output(third, "made"), || (here(third, "made").len() == 1).then_some(()));
}

#[test]
fn image_transfer_recovers_when_a_peer_dies() {
    let mesh = Mesh::new();
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let scratch = Scratch::new("holders");
    // Load the image `both` on two nodes and the image `alone` on one node. The network links are
    // then throttled, so that the test has time to interrupt an image transfer.
    for (tag, mebibytes, holders) in [("both", 16, vec![first, second]), ("alone", 12, vec![second])] {
        let archive = noise(scratch.path(), &format!("localhost/{tag}:1"), mebibytes);
        for node in holders {
            let _ = node.shoal(["load", "-i"]).arg(&archive).ok();
        }
    }
    let slow = |node: &Node| {
        let limit =
            ["qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "10mbit", "burst", "64kb", "latency", "100ms"];
        let _ = node.host.cmd("tc").args(limit).ok();
    };
    slow(first);
    slow(second);
    let sent = |node: &Node| {
        let links: Value =
            serde_json::from_str(&node.host.cmd("ip").args(["-s", "-j", "link", "show", "dev", "eth0"]).ok())
                .expect("ip prints JSON");
        links[0]["stats64"]["tx"]["bytes"].as_u64().expect("a count")
    };
    let create = |name: &str, image: &str| {
        let args =
            ["service", "create", "-d", "--name", name, "--constraint", "node.name == n3", "--restart-delay", "500ms"];
        let _ = third.shoal(args).args([image, "sleep", "1000"]).ok();
    };
    let before = sent(first);
    create("both", "localhost/both:1");
    eventually("the first holder has sent a part", PATIENCE, || (sent(first) > before + (2 << 20)).then_some(()));
    assert!(here(third, "both").is_empty(), "the image cannot be there yet");
    mesh.lan.cable(first.plug, false);
    first.kill();
    let began = Instant::now();
    let fast = |node: &Node| node.host.cmd("tc").args(["qdisc", "del", "dev", "eth0", "root"]).ok();
    let _ = fast(second);
    eventually_or(
        "it runs with what the other holder had",
        SLOW,
        || output(third, "both"),
        || (here(third, "both").len() == 1).then_some(()),
    );
    println!("a holder of two died during a pull: runs after {:?}", began.elapsed());

    slow(second);
    // Kill the only node that has the image while it is sending it. The service instance that needs
    // the image must fail with an error message, and must start once that node is back.
    let before = sent(second);
    create("alone", "localhost/alone:1");
    eventually("the only holder has sent a part", PATIENCE, || (sent(second) > before + (2 << 20)).then_some(()));
    mesh.lan.cable(second.plug, false);
    second.kill();
    let why = eventually("the instance reports its failure", SLOW, || {
        let failed = instances(third, "alone").into_iter().find(|view| view["instance"]["phase"] == "failed")?;
        Some(failed["instance"]["message"].as_str().unwrap_or_default().to_owned())
    });
    assert!(!why.is_empty());
    let _ = fast(second);
    mesh.lan.cable(second.plug, true);
    second.up(None);
    eventually_or(
        "it runs when the holder is back",
        SLOW,
        || output(third, "alone"),
        || (here(third, "alone").len() == 1).then_some(()),
    );
    let verify = third.shoal(["image", "verify"]).ok();
    assert!(verify.ends_with("0 problems\n"), "{verify}");
}

#[test]
fn nodes_are_not_overcommitted_and_crash_loops_back_off() {
    let mesh = Mesh::new();
    mesh.serve("web", 8092, 2);
    // Create two services with two replicas each, concurrently from different nodes. Each of the
    // three nodes has memory for only one replica, so one replica must stay pending.
    std::thread::scope(|scope| {
        for (node, name) in [(&mesh.nodes[0], "left"), (&mesh.nodes[2], "right")] {
            scope.spawn(move || {
                let args = ["service", "create", "-d", "--name", name, "--replicas", "2", "--reserve-memory", "1500m"];
                let _ = node.shoal(args).args([IMAGE, "sleep", "1000"]).ok();
            });
        }
    });
    // Count the containers of both services with a single `ps` call. With two calls, one container
    // could be replaced by another in between, and the node would seem to run both at once.
    let big = |node: &Node| {
        let output = node.shoal(["ps", "--format", "{{.Label \"shoal.service\"}}"]).run().stdout;
        output.lines().filter(|name| ["left", "right"].contains(name)).count()
    };
    eventually("three run", PATIENCE, || {
        let counts: Vec<usize> = mesh.nodes.iter().map(big).collect();
        assert!(counts.iter().all(|count| *count <= 1), "a node took more than it has: {counts:?}");
        (counts.iter().sum::<usize>() == 3).then_some(())
    });
    // Start two services that keep failing: one exits with an error, the other has no image.
    let loops: [(&str, Vec<&str>); 2] =
        [("crash", vec![IMAGE, "sh", "-c", "exit 3"]), ("nowhere", vec!["127.0.0.1:9/none:1", "true"])];
    let began = Instant::now();
    for (name, words) in &loops {
        let _ = mesh.nodes[1].shoal(["service", "create", "-d", "--name", name]).args(words).ok();
    }
    let ends = |name: &str| {
        let rows = instances(&mesh.nodes[0], name);
        let attempt = rows.iter().filter_map(|view| view["instance"]["attempt"].as_u64()).max().unwrap_or(0);
        (rows.len(), attempt)
    };
    // Use the long timeout, because each attempt to start the service `nowhere` first asks every
    // peer for its missing image.
    eventually("both have failed three times", SLOW, || (ends("crash").1 >= 2 && ends("nowhere").1 >= 2).then_some(()));
    // Check that restarts back off exponentially (1, 2, 4 s), and that records of failed instances
    // do not accumulate without limit.
    for (name, _) in &loops {
        let (rows, attempt) = ends(name);
        let seconds = began.elapsed().as_secs();
        assert!((1 << attempt) <= seconds + 2, "{name}: attempt {attempt} after {seconds} s");
        assert!(rows <= 12, "{name}: {rows} rows");
    }
    let counts: Vec<usize> = mesh.nodes.iter().map(big).collect();
    assert_eq!((counts.iter().sum::<usize>(), counts.iter().max()), (3, Some(&1)), "{counts:?}");
    let one = view(&mesh.nodes[1], "left");
    let full = if one["running"] == 2 { view(&mesh.nodes[1], "right") } else { one };
    let why = full["no_fit"].as_str().unwrap_or_default();
    assert!(why.contains("3 short of memory"), "{full}");
    for node in &mesh.nodes {
        let _ = mesh.answers(node, 8092);
    }
    // Free memory by removing the other service. The pending replica must then be scheduled.
    let waits = full["service"]["spec"]["name"].as_str().expect("a name").to_owned();
    let other = if waits == "left" { "right" } else { "left" };
    let _ = mesh.nodes[1].shoal(["service", "rm", other, "crash", "nowhere"]).ok();
    eventually("the pending replica runs", PATIENCE, || (everywhere(&mesh, &waits) == 2).then_some(()));
}

#[test]
fn mesh_recovers_when_all_nodes_crash_or_lose_power() {
    let mesh = Mesh::new();
    mesh.serve("web", 8093, 3);
    let store = Store::new(&mesh);
    // With the class `hold`, the first node that restarts below does not replace the containers of
    // the others, even if it declares them down.
    mesh.set_partition_class("web", "hold");
    eventually("every replica runs once", SLOW, || (everywhere(&mesh, "web") == 3).then_some(()));
    let _ = mesh.nodes[0].shoal(["service", "wait", "web"]).deadline(SLOW).ok();
    let _ = mesh.nodes[0].shoal(["kv", "put", "color", "blue"]).ok();
    let ids = || -> Vec<BTreeSet<String>> { mesh.nodes.iter().map(|node| here(node, "web")).collect() };
    let before = ids();

    // Kill the shoal node process on every host, but not the containers. The containers must keep
    // serving, and the restarted nodes must take them over rather than recreate them.
    for node in &mesh.nodes {
        let agent = node.agent();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(agent), nix::sys::signal::Signal::SIGKILL)
            .expect("the test has permission");
    }
    for node in &mesh.nodes {
        let _ = mesh.answers(node, 8093);
    }
    std::thread::scope(|scope| {
        for node in &mesh.nodes {
            scope.spawn(|| node.up(None));
        }
    });
    mesh.all_alive();
    let _ = mesh.nodes[2].shoal(["service", "wait", "web"]).deadline(SLOW).ok();
    assert_eq!(ids(), before, "running containers must be adopted");
    mesh.set_partition_class("web", "available");

    store.is_kept(&mesh, "after all nodes lost their process");

    // Simulate a power failure on all hosts.
    for node in &mesh.nodes {
        node.kill();
    }
    let began = Instant::now();
    for node in &mesh.nodes {
        node.up(None);
    }
    mesh.all_alive();
    eventually("three run again", SLOW, || (everywhere(&mesh, "web") == 3).then_some(()));
    let _ = mesh.nodes[1].shoal(["service", "wait", "web"]).deadline(SLOW).ok();
    println!("all nodes lost power: three replicas after {:?}", began.elapsed());
    for node in &mesh.nodes {
        let _ = mesh.answers(node, 8093);
        assert_eq!(node.shoal(["kv", "get", "color"]).ok().trim(), "blue");
    }
    assert_eq!(everywhere(&mesh, "web"), 3);
    store.is_kept(&mesh, "after all nodes lost their power");
}

#[test]
fn traffic_reaches_only_listening_instances_and_templates_expand() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];
    let out = first.shoal(["service", "create", "--name", "bad", "--hostname", "{{.Node.Name}}", IMAGE, "true"]);
    let out = out.run().expect_failure();
    assert!(
        out.stderr.contains("{{.Node.Name}} is not known") && out.stderr.contains(".Node.Hostname"),
        "{}",
        out.stderr
    );

    // Create a service that has no health check and starts listening only two seconds after it
    // starts.
    let words = "VERSION=$WORDS exec probe serve 8000";
    let slow = format!("sleep 2; {words}");
    let args =
        ["service", "create", "--name", "web", "--replicas", "2", "-p", "8094:8000", "--stop-grace-period", "1s"];
    let swift = ["--update-monitor", "500ms", "--update-parallelism", "0"];
    let filled =
        ["--hostname", "{{.Node.Hostname}}-{{.Task.Slot}}", "-e", "WORDS={{.Service.Name}}/{{.Node.Platform.OS}}"];
    let create =
        first.shoal(args).args(swift).args(filled).args(["--wait", "--wait-timeout", "40s", IMAGE, "sh", "-c", &slow]);
    let _ = create.deadline(SLOW).ok();
    let mut hosts = BTreeSet::new();
    for node in &mesh.nodes {
        // Wait until a request to the service's published port on this node succeeds.
        let _ = mesh.answers(node, 8094);
        for _ in 0..10 {
            // Every request must succeed on the first try, because the load balancer must not route
            // to a container that is not listening yet.
            let output = mesh.ask(node, 8094).unwrap_or_else(|| panic!("no answer through {}", node.name));
            let words: Vec<&str> = output.split_whitespace().collect();
            assert_eq!(words[1], "web/linux", "{output}");
            hosts.insert(words[0].to_owned());
        }
    }
    let slots: BTreeSet<&str> = hosts.iter().filter_map(|host| host.split_once('-')).map(|(_, slot)| slot).collect();
    assert_eq!(slots, BTreeSet::from(["1", "2"]), "{hosts:?}");
    assert!(hosts.iter().all(|host| mesh.nodes.iter().any(|node| host.starts_with(&node.name))), "{hosts:?}");
    // Check that the service's name resolves on every node, including the node that runs no
    // instance of it.
    for node in &mesh.nodes {
        eventually(&format!("{} knows web", node.name), PATIENCE, || (addresses(node, "web").len() == 2).then_some(()));
    }

    // The service's image tag was resolved to a digest at creation. Loading a different image under
    // the same tag must not affect the service until `service update --image` is run.
    let scratch = Scratch::new("moved");
    let moved = noise(scratch.path(), IMAGE, 1);
    let third = &mesh.nodes[2];
    let _ = third.shoal(["load", "-i"]).arg(&moved).ok();
    let image =
        |node: &Node| view(node, "web")["service"]["spec"]["template"]["image"].as_str().unwrap_or("").to_owned();
    let ids = || -> Vec<String> {
        let of = |node: &Node| {
            let inspect = |id: &String| node.shoal(["inspect", "--format", "{{.Image}}", id]).run().stdout;
            here(node, "web").iter().map(inspect).collect::<Vec<_>>()
        };
        mesh.nodes.iter().flat_map(of).collect()
    };
    let one_of_each = || ids().into_iter().collect::<BTreeSet<_>>();
    let pinned = image(first);
    let before = one_of_each();
    assert!(pinned.starts_with(&format!("{IMAGE}@sha256:")) && before.len() == 1, "{pinned} {before:?}");
    let shown = first.shoal(["service", "ls"]).ok() + &first.shoal(["service", "ps", "web"]).ok();
    assert!(shown.contains(IMAGE) && !shown.contains("sha256"), "{shown}");
    let containers = || mesh.nodes.iter().flat_map(|node| here(node, "web")).collect::<BTreeSet<_>>();
    let old = containers();
    assert_eq!(third.shoal(["service", "restart", "web", "--wait"]).deadline(SLOW).ok().trim(), "web");
    eventually("all are new", PATIENCE, || (containers().is_disjoint(&old) && containers().len() == 2).then_some(()));
    assert_eq!(one_of_each(), before, "a restart must keep the pinned image");
    let update = ["service", "update", "--image", IMAGE, "web"];
    let _ = third.shoal(update).arg("--wait").deadline(SLOW).ok();
    assert_ne!(image(third), pinned);
    eventually("all replicas run the new image", PATIENCE, || {
        let now = one_of_each();
        (now.len() == 1 && now != before).then_some(())
    });

    // `service create` must reject invalid settings, such as an unknown network. For lesser
    // problems, such as an unreachable registry, it must only print a warning.
    let ask = |args: &[&str]| {
        let words = [&["service", "create", "-d", "--replicas", "0"], args, &["127.0.0.1:9/none:1", "true"]].concat();
        first.shoal(words).run()
    };
    let out = ask(&["--name", "odd", "--network", "nosuch"]).expect_failure();
    assert!(out.stderr.contains("no node has a network nosuch"), "{}", out.stderr);
    let mut program =
        mesh.nodes[1].host.cmd("busybox").args(["nc", "-l", "-p", "8199"]).command().spawn().expect("it starts");
    eventually("the program listens", PATIENCE, || {
        mesh.nodes[1].host.cmd("ss").args(["-ltn"]).ok().contains(":8199").then_some(())
    });
    let out = ask(&["--name", "odd", "-p", "8199:80"]).expect_success();
    let _ = (program.kill(), program.wait());
    assert!(out.stderr.contains("port 8199/tcp is held by busybox ("), "{}", out.stderr);
    assert!(out.stderr.contains(") on n2: the service does not answer"), "{}", out.stderr);
    assert!(out.stderr.contains("could not be accessed on a registry to record its digest"), "{}", out.stderr);

    // Check that `service logs` prints no connection errors for instances that are still starting.
    let _ = first.shoal(["service", "scale", "-d", "web=6"]).ok();
    let logs = mesh.nodes[2].shoal(["service", "logs", "web"]).run().expect_success();
    assert!(!logs.stderr.contains("connection"), "{}", logs.stderr);

    // Check that `mesh down` does not wait for a container that ignores its stop signal.
    let deaf = ["sh", "-c", "trap 'echo told' TERM; while :; do sleep 0.1; done"];
    let args = ["service", "create", "--name", "deaf", "--constraint", "node.name == n1", "--wait"];
    let _ = first.shoal(args).args(["--stop-grace-period", "300s", IMAGE]).args(deaf).deadline(SLOW).ok();
    let id = here(first, "deaf").pop_first().expect("it runs here");
    let _ = first.shoal(["service", "rm", "deaf"]).ok();
    eventually("the container receives SIGTERM", PATIENCE, || {
        first.shoal(["logs", &id]).run().stdout.contains("told").then_some(())
    });
    let _ = first.shoal(["mesh", "down"]).deadline(SLOW).ok();
}

//! Tests the way of an image to several nodes: the bytes that leave a registry or a site, and a
//! slow link.

use super::faults::eventually_or;
use crate::mesh::rig::{Mesh, Node, PATIENCE, noise};
use integration::image::Builder;
use integration::{Host, Scratch};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;
use std::time::Duration;

const SLOW: Duration = Duration::from_secs(90);
const LAYER_BYTES: u64 = 10 << 20;

fn sent(host: &Host) -> u64 {
    let text = host.cmd("ip").args(["-s", "-j", "link", "show", "dev", "eth0"]).ok();
    let links: serde_json::Value = serde_json::from_str(&text).expect("ip prints JSON");
    links[0]["stats64"]["tx"]["bytes"].as_u64().expect("a count")
}

/// Limits the bytes that a host sends. The queue holds more than any heartbeat may wait.
fn limit(host: &Host, rate: &str) {
    let limit = ["qdisc", "replace", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "16kb", "latency", "20s"];
    let _ = host.cmd("tc").args(limit).ok();
}

/// Loads an image whose layer has `/sleep`, the random file of `files` and a file with `name`.
fn load(node: &Node, files: &Scratch, name: &str, bytes: u64) {
    if !files.join("noise").exists() {
        let mut random = std::fs::File::open("/dev/urandom").unwrap().take(bytes);
        let _ = std::io::copy(&mut random, &mut std::fs::File::create(files.join("noise")).unwrap()).unwrap();
    }
    std::fs::write(files.join("name"), name).unwrap();
    let _ = std::fs::copy("/bin/busybox", files.join("sleep")).unwrap();
    let folder = Scratch::new("archive");
    let archive = Builder::new(name).layer_of(files.path()).archive_in(folder.path());
    let _ = node.shoal(["load", "-i"]).arg(archive).ok();
}

/// Creates a service with one instance on each node but the first.
fn create(mesh: &Mesh, name: &str, image: &str) {
    let create = ["service", "create", "-d", "--name", name, "--mode", "global", "--constraint", "node.name != n1"];
    let _ = mesh.nodes[1].shoal(create).args([image, "/sleep", "1000"]).ok();
}

fn all_run(nodes: &[Node], name: &str) {
    for node in nodes {
        let runs = || node.shoal(["ps"]).ok().contains(name).then_some(());
        eventually_or(
            &format!("{name} runs on {}", node.name),
            SLOW,
            || node.shoal(["service", "ps", name]).ok(),
            runs,
        );
    }
}

#[test]
fn one_copy_leaves_a_site_or_a_registry_and_an_update_is_a_delta() {
    let far: &[&str] = &["--site", "b"];
    let mesh = Mesh::with(&[&["--site", "a"], far, far, far]);
    let (first, others) = mesh.nodes.split_first().unwrap();
    let files = Scratch::new("files");
    limit(&first.host, "40mbit");
    let cost = |host: &Host, name: &str, image: &str| {
        let before = sent(host);
        create(&mesh, name, image);
        all_run(others, name);
        sent(host) - before
    };
    load(first, &files, "localhost/app:1", LAYER_BYTES);
    let bytes = cost(&first.host, "first", "localhost/app:1");
    assert!(bytes < LAYER_BYTES * 3 / 2, "{bytes} bytes crossed for three nodes");
    load(first, &files, "localhost/app:2", LAYER_BYTES);
    let bytes = cost(&first.host, "second", "localhost/app:2");
    assert!(bytes < LAYER_BYTES / 10, "{bytes} bytes crossed for an update");

    let registry = Host::new("registry");
    let address = format!("{}:5000", mesh.lan.plug(&registry));
    let serve = registry.shoal(["image", "serve", "--listen", &address]);
    let mut server = serve.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    let image = format!("{address}/shop/web:1");
    load(first, &Scratch::new("other"), &image, LAYER_BYTES);
    let push = || first.shoal(["push", "-q", &image]).run();
    eventually_or("the image is pushed", PATIENCE, || push().stderr, || push().status.success().then_some(()));
    let _ = first.shoal(["rmi", &image]).ok();
    limit(&registry, "40mbit");
    let bytes = cost(&registry, "third", &image);
    let _ = (server.kill(), server.wait());
    assert!((LAYER_BYTES..LAYER_BYTES * 3 / 2).contains(&bytes), "{bytes} bytes left the registry");
}

#[test]
fn images_cross_a_full_link_in_both_directions_and_no_node_is_suspected() {
    let mesh = Mesh::with(&[&["--site", "a"], &["--site", "b"]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    for (node, name) in [(first, "localhost/there:1"), (second, "localhost/back:1")] {
        load(node, &Scratch::new("files"), name, 100_000);
        limit(&node.host, "600kbit");
    }
    create(&mesh, "there", "localhost/there:1");
    let back = ["service", "create", "-d", "--name", "back", "--constraint", "node.name == n1"];
    let _ = first.shoal(back).args(["localhost/back:1", "/sleep", "1000"]).ok();
    let instances = || first.shoal(["service", "ps", "there"]).ok();
    eventually_or("the instance shows the progress", PATIENCE, instances, || {
        instances().contains("/s, ").then_some(())
    });
    let has_arrived = || {
        for node in &mesh.nodes {
            assert_eq!(node.json(&["mesh", "status"])["alive"], 2);
        }
        (second.shoal(["ps"]).ok().contains("there") && first.shoal(["ps"]).ok().contains("back")).then_some(())
    };
    eventually_or("both images arrive", SLOW, instances, has_arrived);

    load(first, &Scratch::new("files"), "localhost/next:1", 100_000);
    let _ = first.shoal(["service", "update", "-d", "--image", "localhost/next:1", "there"]).ok();
    let shows_progress = |line: &str| line.contains("next:1") && line.contains("/s, ");
    eventually_or("an update shows it too", PATIENCE, instances, || {
        instances().lines().any(shows_progress).then_some(())
    });
}

#[test]
fn a_holder_removes_its_damaged_blob_and_load_repairs_it() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let folder = Scratch::new("archive");
    let archive = noise(folder.path(), "localhost/app:1", 3);
    let _ = first.shoal(["load", "-i"]).arg(&archive).ok();
    let blobs = std::fs::read_dir(first.host.root().join("data/images/blobs/sha256")).unwrap().flatten();
    let size = |blob: &std::fs::DirEntry| blob.metadata().unwrap().len();
    let blob = blobs.min_by_key(|blob| size(blob).abs_diff(3 << 20)).unwrap().path();
    std::fs::File::options().write(true).open(&blob).unwrap().write_all_at(b"damage", 100_000).unwrap();
    let create = ["service", "create", "-d", "--name", "app", "--constraint", "node.name == n2"];
    let _ = first.shoal(create).args(["--restart-delay", "500ms", "localhost/app:1", "sleep", "1000"]).ok();
    let events = || first.shoal(["mesh", "events", "--since", "1h"]).ok();
    eventually_or("the holder reports it", PATIENCE, events, || events().contains("removed the damaged").then_some(()));
    let _ = first.shoal(["load", "-i"]).arg(&archive).ok();
    all_run(&mesh.nodes[1..], "app");
}

/// Returns the index of the node that leads the fetch for the service `name`, once it is half done.
fn leader(mesh: &Mesh, name: &str, before: u64) -> usize {
    let first = &mesh.nodes[0];
    let has_half = || (sent(&first.host) - before > LAYER_BYTES / 2).then_some(());
    eventually_or("half has crossed", SLOW, || first.shoal(["service", "ps", name]).ok(), has_half);
    let connections = first.host.cmd("ss").args(["-tniOH", "state", "established"]).ok();
    let acked = |line: &&str| line.split_once("bytes_acked:")?.1.split(' ').next()?.parse::<u64>().ok();
    let busiest = connections.lines().max_by_key(acked).expect("the holder has connections");
    let is_peer = |node: &Node| busiest.contains(&format!("{}:", node.address));
    mesh.nodes.iter().rposition(is_peer).expect("its peer is a node")
}

#[test]
fn the_next_leader_goes_on_where_a_killed_one_has_stopped_and_a_worker_waits_for_it() {
    let far: &[&str] = &["--site", "b"];
    let mut mesh = Mesh::with(&[&["--site", "a"], far, far, far]);
    let worker = Host::new("worker");
    let address = mesh.lan.plug(&worker);
    mesh.join_as("worker", worker, address, far);
    load(&mesh.nodes[0], &Scratch::new("files"), "localhost/app:1", LAYER_BYTES);
    limit(&mesh.nodes[0].host, "8mbit");
    let before = sent(&mesh.nodes[0].host);
    create(&mesh, "app", "localhost/app:1");
    let leader = leader(&mesh, "app", before);
    mesh.nodes[leader].kill();
    mesh.nodes.swap(1, leader);
    all_run(&mesh.nodes[2..], "app");
    let bytes = sent(&mesh.nodes[0].host) - before;
    assert!(bytes < LAYER_BYTES * 3 / 2, "{bytes} bytes crossed");
}

#[test]
fn the_registry_of_the_mesh_copies_an_update_to_another_site_as_a_delta() {
    let mesh = Mesh::with(&[&["--site", "a"], &["--site", "b"]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let _ = first.shoal(["project", "create", "shop"]).ok();
    let token = first.shoal(["robot", "create", "shop/ci", "--role", "developer"]).ok();
    let _ = first.shoal(["registry", "enable", "--plain-http", &first.address.to_string()]).ok();
    let client = |args: &[&str]| {
        let command = first.shoal(args).arg("--tls-verify=false").env("no_proxy", "*").env("NO_PROXY", "*");
        command.env("REGISTRY_AUTH_FILE", first.host.root().join("auth.json"))
    };
    let login = ["login", "-u", "shop/ci", "--password-stdin", &first.address.to_string()];
    let login = || client(&login).input(token.trim().to_owned()).run();
    eventually_or("the registry answers", PATIENCE, || login().stderr, || login().status.success().then_some(()));
    let files = Scratch::new("files");
    let costs = [1, 2].map(|version| {
        let image = format!("{}/shop/app:{version}", first.address);
        load(first, &files, &image, LAYER_BYTES / 4);
        let before = sent(&first.host);
        let _ = client(&["push", "-q", &image]).ok();
        sent(&first.host) - before
    });
    assert!(costs[0] > LAYER_BYTES / 4 && costs[1] < LAYER_BYTES / 20, "{costs:?}");

    first.kill();
    let create = ["service", "create", "-d", "--name", "app", "--constraint", "node.name == n2"];
    let image = format!("{}/shop/app:2", first.address);
    let created = || second.shoal(create).args([&image, "/sleep", "1000"]).run();
    eventually_or("it is created", PATIENCE, || created().stderr, || created().status.success().then_some(()));
    all_run(&mesh.nodes[1..], "app");
}

#[test]
fn a_refusal_by_the_signature_policy_of_a_node_gets_its_own_advice() {
    let config = Scratch::new("config");
    std::fs::create_dir(config.join("containers")).unwrap();
    std::fs::write(config.join("containers/policy.json"), r#"{"default":[{"type":"reject"}]}"#).unwrap();
    let strict = Host::new("strict").with_env("XDG_CONFIG_HOME", config.path());
    let mesh = Mesh::of(vec![(Host::new("holder"), &[]), (strict, &[]), (Host::new("node"), &[])]);
    let first = &mesh.nodes[0];
    let registry = Host::new("registry");
    let address = format!("{}:5000", mesh.lan.plug(&registry));
    let serve = registry.shoal(["image", "serve", "--listen", &address]);
    let mut server = serve.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    registry.await_listener(5000, PATIENCE);
    let image = format!("{address}/shop/web:1");
    load(first, &Scratch::new("files"), &image, 1000);
    let _ = first.shoal(["push", "-q", &image]).ok();
    let create = ["service", "create", "-d", "--name", "web", "--constraint", "node.name == n2"];
    let _ = first.shoal(create).args([&image, "/sleep", "1000"]).ok();
    let advice = || first.shoal(["mesh", "doctor"]).run().stdout;
    eventually_or("the advice names the policy", PATIENCE, advice, || {
        advice().contains("sign the image").then_some(())
    });
    let _ = (server.kill(), server.wait());
}

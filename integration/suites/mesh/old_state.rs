//! Tests of nodes that start with a table that may be out of date.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Cmd, Scratch, eventually, soon, unchanged};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// A library that sets the clock of a process back by three days.
const PAST: &str = "#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec -= 3 * 86400;
    return result;
}";
/// The number of keys that are deleted. Other deletions are fewer.
const KEYS: u64 = 20;
/// The other objects that are deleted: the kind, the command that creates one, and its name.
const OBJECTS: [(&str, &str, &str); 5] = [
    ("user", "create former --role administrator --password-stdin", "former"),
    ("robot", "create team/former --role developer", "team/former"),
    ("secret", "create former -", "former"),
    ("job", "create --name former --schedule @yearly localhost/mesh:1", "former"),
    ("route", "add --name former / -s web:8000", "former"),
];

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' '))
}

fn has_key(node: &Node, key: &str) -> bool {
    node.shoal(["kv", "get", key]).run().status.success()
}

#[test]
fn an_old_disk_image_brings_nothing_back() {
    let scratch = Scratch::new("old-image");
    let library = scratch.join("past.so");
    let _ = Cmd::new("cc").args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(&library).input(PAST).ok();
    let mesh = Mesh::with(&[&[], &[]]);
    let [current, restored] = &mesh.nodes[..] else { panic!("two nodes") };
    let down = |node: &Node| drop(shoal(node, "mesh down").ok());
    let up_in_the_past = |node: &Node| drop(shoal(node, "mesh up --detach").env("LD_PRELOAD", &library).ok());
    let has_service = |node: &Node| shoal(node, "service inspect web").run().status.success();
    mesh.nodes.iter().for_each(down);
    mesh.nodes.iter().for_each(up_in_the_past);
    let _ = shoal(restored, &format!("service create --detach --name web --replicas 0 {IMAGE}")).ok();
    let creations = OBJECTS.map(|(kind, create, _)| format!("{kind} {create}"));
    let kept = ["kv put kept 1", "project create team", "user create kept --role administrator --password-stdin"];
    for line in kept.into_iter().chain(creations.iter().map(String::as_str)) {
        let _ = shoal(restored, line).input("a long password").ok();
    }
    (0..KEYS).for_each(|number| drop(shoal(restored, &format!("kv put key{number} 1")).ok()));
    down(restored);
    let folder = restored.host.root().join("data/mesh");
    let image = scratch.join("image");
    let _ = Cmd::new("cp").arg("-a").arg(&folder).arg(&image).ok();
    up_in_the_past(restored);
    OBJECTS.iter().for_each(|(kind, _, name)| drop(shoal(restored, &format!("{kind} rm {name}")).ok()));
    let _ = shoal(restored, "service rm web").ok();
    (0..KEYS).for_each(|number| drop(shoal(restored, &format!("kv rm key{number}")).ok()));

    mesh.nodes.iter().for_each(down);
    mesh.nodes.iter().for_each(|node| node.up(None));
    for node in &mesh.nodes {
        eventually("the tombstones are collected", 3 * PATIENCE, || {
            (node.json(&["mesh", "status"])["counters"]["tombstones_dropped"].as_u64()? >= KEYS).then_some(())
        });
    }
    down(restored);
    std::fs::remove_dir_all(&folder).expect("the folder exists");
    let _ = Cmd::new("cp").arg("-a").arg(&image).arg(&folder).ok();
    let _ = shoal(current, "kv put later 1").ok();
    restored.up(None);
    eventually("the restored node has the new rows", PATIENCE, || has_key(restored, "later").then_some(()));
    let returned = |node: &Node| {
        let objects = [("the key key0", has_key(node, "key0")), ("the service web", has_service(node))];
        let others = OBJECTS.map(|(kind, ..)| (kind, shoal(node, &format!("{kind} ls")).ok().contains("former")));
        Vec::from_iter(objects.into_iter().chain(others).filter(|(_, exists)| *exists).map(|(object, _)| object))
    };
    // After a timeout, the assertion names the objects.
    let _ = soon(PATIENCE, || returned(restored).is_empty().then_some(()));
    let found = [returned(current), returned(restored)];
    assert!(found.iter().all(Vec::is_empty), "removed objects are back on n1 and n2: {found:?}");
    assert!(mesh.nodes.iter().all(|node| has_key(node, "kept")));
    eventually("the other node reports it", PATIENCE, || {
        shoal(current, "mesh doctor").run().stdout.contains("old disk image").then_some(())
    });
}

#[test]
fn a_node_that_boots_alone_waits_with_services_and_runs_no_job() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, late] = &mesh.nodes[..] else { panic!("two nodes") };
    late.load_image();
    let on_late = format!("--constraint node.name==n2 {IMAGE}");
    let _ = shoal(late, &format!("service create --wait --name web --stop-grace-period 0s {on_late} sleep 1000")).ok();
    let _ = shoal(late, "job create --name tick --schedule").arg("@every 2s").args(on_late.split(' ')).arg("true").ok();
    eventually("the other node knows the job", PATIENCE, || {
        shoal(first, "job history tick").run().status.success().then_some(())
    });
    mesh.lan.cable(late.plug, false);
    late.kill();
    for line in ["service rm web", "job rm tick"] {
        let _ = shoal(first, line).ok();
    }
    let names = || shoal(late, "ps -a --format {{.Names}}").ok().lines().map(str::to_owned).collect::<BTreeSet<_>>();
    let before = names();
    let new = |service: &str| names().difference(&before).filter(|name| name.contains(service)).count();
    late.up(None);
    unchanged("nothing starts at first", Duration::from_secs(10), || assert_eq!((new("web"), new("tick")), (0, 0)));
    eventually("the service starts after the wait", PATIENCE, || (new("web") > 0).then_some(()));
    unchanged("the job does not run", Duration::from_secs(10), || assert_eq!(new("tick"), 0));
    assert!(shoal(late, "mesh doctor").run().stdout.contains("runs no job"));
    mesh.lan.cable(late.plug, true);
    eventually("the removed service stops", PATIENCE, || shoal(late, "ps -q").ok().trim().is_empty().then_some(()));
    assert_eq!(new("tick"), 0);
}

#[test]
fn a_node_that_restarts_alone_keeps_the_replicas_of_stopped_nodes() {
    let mesh = Mesh::with(&[&["--consul", "0.0.0.0:8500", "--consul-anonymous", "read"], &[], &[]]);
    let first = &mesh.nodes[0];
    let create =
        format!("service create --wait --name web --replicas 2 -p 8080:8000 --constraint node.name!=n1 {IMAGE}");
    let _ = shoal(first, &create).args(SERVE).deadline(2 * PATIENCE).ok();
    let listed = || {
        let url = format!("http://{}:8500/v1/catalog/service/web", first.address);
        let answer = mesh.client.cmd("curl").args(["-sf", "--noproxy", "*", "-m", "10", &url]).run().stdout;
        serde_json::from_str::<Vec<Value>>(&answer).ok().map(|instances| instances.len())
    };
    eventually("both replicas are listed", PATIENCE, || listed().filter(|count| *count == 2));
    let _ = mesh.answers(first, 8080);
    // The first node stops first, so it hears of no other stop.
    mesh.nodes.iter().for_each(|node| drop(shoal(node, "mesh down").ok()));
    first.up(None);
    assert_eq!(eventually("the catalog answers", 2 * PATIENCE, listed), 2);
    unchanged("the replicas are listed and get connections", Duration::from_secs(15), || {
        assert_eq!(listed(), Some(2));
        assert!(mesh.ask(first, 8080).is_some());
    });
}

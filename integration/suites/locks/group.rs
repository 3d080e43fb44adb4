//! The consensus group on real nodes: its formation, the loss of voters, and its recovery.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Scratch, eventually, unchanged};
use serde_json::Value;
use std::time::Duration;

fn status(node: &Node) -> Option<Value> {
    serde_json::from_str(&node.shoal(["lock", "status", "-o", "json"]).run().stdout).ok()
}

/// Waits until `count` voters follow a leader, and returns their names.
fn voters(node: &Node, count: usize) -> Vec<String> {
    eventually(&format!("{} sees {count} voters", node.name), PATIENCE, || {
        let status = status(node)?;
        let voters: Vec<_> = status["voters"].as_array()?.iter().filter(|voter| voter["role"] != "learner").collect();
        let is_whole = status["leader"].is_string() && voters.iter().all(|voter| voter["lag"] == 0);
        let names = voters.iter().filter_map(|voter| voter["name"].as_str()).map(str::to_owned);
        (is_whole && voters.len() == count).then(|| names.collect())
    })
}

/// Forms the group in a mesh of two. Returns its only voter, which may be either node, and the
/// other node.
pub(crate) fn voter_and_learner(mesh: &Mesh) -> (&Node, &Node) {
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    succeeds(first, &["kv", "--consistent", "put", "formed", "yes"]);
    if voters(first, 1).contains(&first.name) { (first, second) } else { (second, first) }
}

fn succeeds(node: &Node, args: &[&str]) -> String {
    node.shoal(args).ok().trim().to_owned()
}

fn token(node: &Node) -> u64 {
    succeeds(node, &["lock", "a", "--", "printenv", "SHOAL_FENCING_TOKEN"]).parse().unwrap()
}

#[test]
fn the_group_replaces_a_voter_and_recovers_from_the_loss_of_its_majority() {
    let mesh = Mesh::with(&[&[], &[], &[], &[]]);
    let [first, second, third, fourth] = &mesh.nodes[..] else { panic!("four nodes") };
    assert_eq!(fourth.json(&["lock", "status"])["generation"], 0);
    succeeds(fourth, &["kv", "--consistent", "put", "color", "blue"]);
    assert_eq!(voters(fourth, 3), [first, second, third].map(|node| node.name.clone()));
    let before = token(fourth);

    third.kill();
    let _ = first.shoal(["node", "rm", "--force", "--yes", &third.name]).ok();
    eventually("the fourth node votes", PATIENCE, || voters(first, 3).contains(&fourth.name).then_some(()));
    let refusal = first.shoal(["lock", "recover", "--yes"]).run().expect_code(5).stderr;
    assert!(refusal.contains("needs no recovery"), "{refusal}");

    second.kill();
    fourth.kill();
    let error = first.shoal(["kv", "--consistent", "put", "size", "9"]).run().stderr;
    let missing = format!("missing: {}, {}", second.name, fourth.name);
    assert!(error.contains(&missing) && error.contains("shoal lock recover"), "{error}");
    assert_eq!(first.shoal(["kv", "--consistent", "get", "--stale", "color"]).ok().trim(), "blue");
    let _ = first.shoal(["kv", "put", "plain", "1"]).ok();
    let _ = first.shoal(["service", "create", "--detach", "--name", "web", "--replicas", "0", IMAGE]).ok();
    eventually("the condition appears", PATIENCE, || {
        first.shoal(["mesh", "doctor"]).run().stdout.contains("locks-no-majority").then_some(())
    });
    let scratch = Scratch::new("lock-group");
    let backup = scratch.join("backup");
    let _ = first.shoal(["backup", "mesh", "create", "--without-keys"]).arg(&backup).ok();

    let _ = first.shoal(["lock", "recover", "--yes", "--wait", "3s"]).ok();
    let _ = first.shoal(["lock", "a", "--timeout", "20s", "--", "true"]).ok();
    eventually("the pause after the recovery ends", PATIENCE, || {
        status(first).filter(|status| status["leader"].is_string() && status["fence_seconds"].is_null())
    });
    assert!(token(first) > before);
    second.up(None);
    fourth.up(None);
    voters(second, 3);
    assert_eq!(succeeds(second, &["kv", "--consistent", "get", "color"]), "blue");

    succeeds(second, &["kv", "--consistent", "rm", "color"]);
    let _ = second.shoal(["backup", "mesh", "restore"]).arg(&backup).ok();
    let _ = first.shoal(["mesh", "leave", "--yes"]).ok();
    voters(second, 1);
    assert_eq!(succeeds(fourth, &["kv", "--consistent", "get", "color"]), "blue");
}

/// Checks that a `single` replica on `home` outlasts `disruption` and a whole lease after it.
fn keeps_single_replica(home: &Node, disruption: impl FnOnce()) {
    home.load_image();
    let create = format!("service create --name db --partition single --constraint node.name=={}", home.name);
    let _ = home.shoal(create.split(' ')).args([IMAGE, "sleep", "1000"]).deadline(2 * PATIENCE).ok();
    let replica = || succeeds(home, &["ps", "-q", "--filter", "label=shoal.service=db"]);
    let before = replica();
    disruption();
    unchanged("the replica keeps its lease", Duration::from_secs(20), replica);
    assert_eq!(replica(), before);
    succeeds(home, &["kv", "--consistent", "put", "color", "blue"]);
}

#[test]
fn the_removal_of_two_running_voters_keeps_the_majority() {
    let mesh = Mesh::new();
    let last = &mesh.nodes[2];
    keeps_single_replica(last, || {
        voters(last, 3);
        let _ = last.shoal(["node", "rm", "--force", "--yes", "n1", "n2"]).deadline(2 * PATIENCE).ok();
    });
}

#[test]
fn the_only_voter_passes_its_vote_on_before_it_stops() {
    let mesh = Mesh::with(&[&[], &[]]);
    let (voter, other) = voter_and_learner(&mesh);
    keeps_single_replica(other, || {
        assert_eq!(voters(other, 1), [voter.name.as_str()]);
        succeeds(voter, &["mesh", "down"]);
    });
}

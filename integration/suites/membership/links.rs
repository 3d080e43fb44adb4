//! Tests a mesh with lossy and one-way links, and a mesh of mixed shoal versions.

use super::{Mesh, PATIENCE};
use integration::eventually;
use std::path::PathBuf;

#[test]
fn keys_replicate_over_lossy_and_one_way_links() {
    let mesh = Mesh::new(3);
    let host_of = |at: usize| mesh.nodes[at].address.rsplit_once(':').expect("HOST:PORT").0.to_owned();
    for (at, node) in mesh.nodes.iter().enumerate() {
        // Make the link between two nodes one-way: the first node drops all packets from the
        // second.
        let deaf = if at == 0 { format!("ip saddr {} drop", host_of(1)) } else { String::new() };
        let rules = format!(
            "table ip bad {{\nchain arriving {{\ntype filter hook input priority 0\niifname lo accept\n{deaf}\nnumgen random mod 100 < 3 drop\n}}\n}}\n"
        );
        let _ = node.host.cmd("nft").args(["-f", "-"]).input(rules).ok();
    }
    for (from, to) in [(0, 1), (1, 0), (2, 1)] {
        let key = format!("{from}-{to}");
        let _ = mesh.nodes[from].put(&key, "it is here");
        eventually("the key is there", PATIENCE, || mesh.nodes[to].get(&key));
    }
    eventually("the third reaches both", PATIENCE, || (mesh.nodes[2].status()["alive"] == 3).then_some(()));
}

#[test]
#[ignore = "needs the binaries of an older version: run cargo xtask soak upgrade"]
fn an_older_node_and_new_ones_interoperate() {
    let other = PathBuf::from(std::env::var_os("SHOAL_OLDER").expect("SHOAL_OLDER")).join("shoal");
    let mesh = Mesh::new(2);
    let joiner = mesh.host(3, false);
    let old = |args: &[&str]| joiner.host.cmd(&other).args(args).deadline(PATIENCE);
    let token = mesh.nodes[0].token(&[]);
    let _ = old(&["mesh", "up", "--detach", "--name", "old", "--listen", &joiner.address, "--join", &token]).ok();
    eventually("all three see each other", PATIENCE, || {
        let all = mesh.nodes.iter().chain([&joiner]);
        all.map(super::Node::status).all(|status| status["alive"] == 3 && status["connections"] == 2).then_some(())
    });
    let refused = mesh.nodes[0].shoal(["mesh", "token", "create", "--role", "worker"]).run();
    assert!(refused.stderr.contains("node old runs a release without workers"), "{}", refused.stderr);
    let _ = old(&["kv", "put", "from", "old"]).ok();
    let _ = mesh.nodes[1].put("to", "old");
    let _ = mesh.nodes[0].shoal(["node", "update", "--label-add", "rack=1", "--availability", "drain", "old"]).ok();
    eventually("both keys are everywhere", PATIENCE, || mesh.nodes[0].get("from"));
    eventually("both keys are everywhere", PATIENCE, || old(&["kv", "get", "to"]).run().status.success().then_some(()));
    eventually("the old build drains", PATIENCE, || old(&["node", "ls"]).ok().contains("Drain").then_some(()));
    // Let the node that runs the older shoal version admit a fourth node and then evict it. The
    // nodes that run the current version must see both changes.
    let token = old(&["mesh", "token", "create"]).ok();
    let late = mesh.host(4, false);
    let _ = late.up_with(&["--join", token.split_whitespace().last().expect("a token")]).ok();
    eventually("four members", PATIENCE, || (mesh.nodes[1].status()["alive"] == 4).then_some(()));
    eventually("equal digests", PATIENCE, || {
        let roots: std::collections::BTreeSet<String> =
            mesh.nodes.iter().chain([&joiner, &late]).map(super::Node::root).collect();
        (roots.len() == 1).then_some(())
    });
    let _ = old(&["mesh", "evict", "n4", "--yes"]).ok();
    eventually("three members", PATIENCE, || (mesh.nodes[1].status()["alive"] == 3).then_some(()));
    let quarantined = mesh.nodes[0].status()["quarantined"].clone();
    assert!(quarantined.as_array().is_some_and(Vec::is_empty), "{quarantined}");
}

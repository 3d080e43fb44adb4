//! Tests a mesh with lossy and one-way links.

use super::{Mesh, PATIENCE};
use integration::eventually;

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

//! Tests that replicas and images do not end up on a single host.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::eventually;

fn create(node: &Node, name: &str, flags: &[&str]) {
    let create = node.shoal(["service", "create", "-d", "--stop-grace-period", "1s", "--name", name]);
    let _ = create.args(flags).args([IMAGE, "sleep", "1000"]).ok();
}

fn wait_for_containers(nodes: &[Node], each: usize) {
    let has_share = |node: &Node| node.shoal(["ps", "-q"]).ok().lines().count() == each;
    eventually(&format!("each node runs {each} containers"), 2 * PATIENCE, || {
        nodes.iter().all(has_share).then_some(())
    });
}

#[test]
fn services_spread_although_one_node_has_the_image() {
    let mesh = Mesh::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        create(&mesh.nodes[0], name, &[]);
    }
    wait_for_containers(&mesh.nodes, 2);
}

#[test]
fn replicas_spread_again_after_all_hosts_were_off() {
    let mesh = Mesh::with(&[&[], &[]]);
    create(
        &mesh.nodes[0],
        "web",
        &["--replicas", "2", "--rebalance-after", "2s", "--rebalance-max-moves-per-min", "60"],
    );
    wait_for_containers(&mesh.nodes, 1);
    mesh.nodes.iter().for_each(Node::kill);
    // The kernel of a host that is off does not answer either.
    mesh.lan.cable(2, false);
    mesh.nodes[0].up(None);
    wait_for_containers(&mesh.nodes[..1], 2);
    mesh.lan.cable(2, true);
    mesh.nodes[1].up(None);
    wait_for_containers(&mesh.nodes, 1);
}

#[test]
fn the_second_copy_of_an_image_survives_prune_and_is_made_again() {
    let mesh = Mesh::new();
    let has_image = |node: &Node| node.shoal(["images"]).ok().contains("localhost/mesh");
    create(&mesh.nodes[0], "web", &["--constraint", "node.hostname==n1"]);
    let others = &mesh.nodes[1..];
    let second = eventually("a second node has the image", PATIENCE, || others.iter().position(has_image));
    let _ = others[second].shoal(["image", "prune", "--all", "--force"]).ok();
    assert!(has_image(&others[second]));
    mesh.nodes[0].kill();
    eventually("the third node has the image", 2 * PATIENCE, || has_image(&others[1 - second]).then_some(()));
}

#[test]
fn an_image_has_its_tag_on_each_node_that_runs_it() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let is_tagged = || second.shoal(["image", "inspect", IMAGE]).run().status.success();
    create(first, "a", &["--mode", "global"]);
    wait_for_containers(&mesh.nodes, 1);
    assert!(is_tagged());
    // A node that is killed at the end of a fetch has the image only under its digest.
    let _ = second.shoal(["tag", IMAGE, "localhost/mesh:other"]).ok();
    let _ = second.shoal(["rmi", "--force", IMAGE]).ok();
    assert!(!is_tagged());
    create(first, "b", &["--mode", "global"]);
    wait_for_containers(&mesh.nodes, 2);
    assert!(is_tagged());
}

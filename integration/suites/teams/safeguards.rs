//! The limits that nodes put on the running containers of a project.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::eventually;

const CONFINED: &str = "--network none --stop-grace-period 0s --container-label shoal.project=test";

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

#[test]
fn overlapping_runs_stay_within_the_quota() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    shoal(node, "project create test --replicas 2");
    let flags = format!("--name test_job --overlap allow {CONFINED} {IMAGE} sleep 600");
    node.shoal(["job", "create", "--schedule", "@every 1s"]).args(flags.split(' ')).ok();
    let running = || shoal(node, "ps -q").lines().count();
    eventually("two runs overlap, and the next one waits", PATIENCE, || {
        assert!(running() <= 2);
        (shoal(node, "job history test_job").contains("queued") && running() == 2).then_some(())
    });
    shoal(node, "project update test --replicas 3");
    eventually("a third run starts", PATIENCE, || (running() == 3).then_some(()))
}

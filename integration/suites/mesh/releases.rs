//! Tests that bad releases fail with their cause, stop nothing early, and can be rolled back.

use crate::mesh::rig::{IMAGE, Mesh, Node};
use integration::Outcome;
use std::time::Duration;

const FAST: &str = "--stop-grace-period 0s --update-monitor 2s --rollback-monitor 100ms";
const UNAVAILABLE: &str = "service web will be unavailable";

fn shoal(node: &Node, line: &str) -> Outcome {
    node.shoal(line.split(' ')).deadline(Duration::from_secs(60)).run()
}

fn containers(node: &Node) -> String {
    node.shoal(["ps", "-q"]).ok()
}

fn assert_says(outcome: &Outcome, text: &str) {
    assert!(outcome.stderr.contains(text), "no {text:?} in: {}", outcome.stderr);
}

fn serve(node: &Node, name: &str, flags: &str) {
    let health = "--health-cmd true --health-interval 300ms";
    let line = format!("service create --name {name} {FAST} {health} {flags} {IMAGE} sleep 1000");
    let _ = shoal(node, &line).expect_success();
}

/// Starts a mesh of one node with the service `web`.
fn serving(flags: &str) -> Mesh {
    let mesh = Mesh::with(&[&[]]);
    serve(&mesh.nodes[0], "web", flags);
    mesh
}

#[test]
fn updates_that_cannot_start_leave_a_replica_with_a_volume_running() {
    let mesh = serving("--mount type=volume,source=data,target=/data");
    let node = &mesh.nodes[0];
    let before = containers(node);
    for (flags, cause) in [
        ("--image localhost/missing:1", "names no registry"),
        ("--mount-add type=bind,source=/no/such/path,target=/in,readonly", "/no/such/path does not exist"),
    ] {
        assert_says(&shoal(node, &format!("service update {flags} web")).expect_code(1), cause);
        assert_eq!(containers(node), before, "{flags}");
    }
    let rollback = shoal(node, "service rollback web").expect_success();
    assert_says(&rollback, &format!("rolling back to revision 1 ({IMAGE})"));
    assert!(!rollback.stderr.contains(UNAVAILABLE), "{}", rollback.stderr);
    assert_eq!(containers(node), before);

    assert_says(&shoal(node, "service restart web").expect_success(), UNAVAILABLE);
    assert_ne!(containers(node), before);
    let history = shoal(node, "service history --format {{.Revision}}:{{.Outcome}}:{{.Changes}} web").expect_success();
    let expected = "1:healthy:\n2:failed:image\n3:failed:mounts\n4:healthy:rollback to 1\n5:healthy (current):force";
    assert_eq!(history.stdout.trim(), expected);
}

#[test]
fn a_rollback_after_an_automatic_one_does_not_deploy_the_broken_version() {
    let mesh = serving("--update-failure-action rollback");
    let node = &mesh.nodes[0];
    let update = shoal(node, "service update --args false web").expect_code(1);
    assert_says(&shoal(node, "service rollback -d web").expect_code(5), "already runs the spec of revision 1");
    assert_says(&update, "web.1 failed on n1: exit code 1");
    let chosen = shoal(node, "service rollback --to 2 --dry-run web").expect_success();
    assert!(chosen.stdout.contains("\"false\""), "{}", chosen.stdout);
    assert_says(&chosen, UNAVAILABLE);
}

#[test]
fn a_drain_during_a_failed_update_keeps_the_replica_and_says_why() {
    let mesh = serving("--update-order start-first");
    let node = &mesh.nodes[0];
    let before = containers(node);
    let _ = shoal(node, "service update --args false web").expect_code(1);
    assert_says(&shoal(node, "node drain --wait --wait-timeout 3s n1").expect_failure(), "an update that failed");
    assert_eq!(containers(node), before);
}

#[test]
fn a_restore_updates_a_running_service_and_keeps_its_history() {
    let mesh = serving("--update-order stop-first");
    let node = &mesh.nodes[0];
    let backup = node.shoal(["backup", "mesh", "create", "-"]).ok();
    let _ = shoal(node, "service update --env-add A=1 web").expect_success();
    assert_says(&node.shoal(["backup", "mesh", "restore", "-"]).input(backup).run().expect_success(), UNAVAILABLE);
    assert_says(&shoal(node, "service rollback web").expect_success(), "rolling back to revision 2");
}

mod shared {
    use super::*;

    #[test]
    fn a_release_that_never_becomes_ready_is_rolled_back_at_the_deadline() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["service rm unready"]);
        let node = &mesh.nodes[0];
        serve(
            node,
            "unready",
            "--update-failure-action rollback --update-order start-first --constraint node.name==n1",
        );
        let replicas = || node.shoal(["ps", "-q", "--filter", "label=shoal.service=unready"]).ok();
        let before = replicas();
        let update =
            shoal(node, "service update --health-cmd false --health-start-period 1h --update-deadline 3s unready");
        assert_says(&update.expect_code(1), "rolled back: unready.1 was not ready within 3s");
        assert!(replicas().contains(before.trim()));
    }
}

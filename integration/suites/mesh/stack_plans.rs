//! Tests what `stack plan` and `stack deploy` say about a release that will not go well.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::Outcome;
use std::time::Duration;

#[test]
fn a_deploy_ends_at_a_crash_loop_with_its_count_and_its_error() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let command = "[sh, -c, 'echo FATAL no password; echo shut down; exit 1']";
    // The command waits for the services of the first stack, and for the release of the second.
    let deploy = |stack: &str, more: &str| {
        let file = format!("services:\n  db: {{image: '{IMAGE}', command: {command}}}\n{more}");
        let args = ["stack", "deploy", "--wait-timeout", "100s", "-c", "-", stack];
        node.shoal(args).input(file).deadline(Duration::from_secs(150))
    };
    let web = format!("  web: {{image: '{IMAGE}', depends_on: {{db: {{condition: service_healthy}}}}}}\n");
    let deploys = [deploy("plain", ""), deploy("staged", &web)];
    let outcomes = std::thread::scope(|scope| {
        deploys.map(|deploy| scope.spawn(move || deploy.run())).map(|run| run.join().expect("the deploy ends"))
    });
    for outcome in outcomes {
        let stderr = outcome.expect_code(1).stderr;
        assert!(stderr.contains("failed 6 times") && stderr.contains("FATAL no password"), "{stderr}");
    }
}

mod shared {
    use super::*;

    /// Runs `stack VERB` for the stack `planned`, whose service may have `limit` replicas.
    fn stack(node: &Node, verb: &str, version: u32, limit: u32) -> Outcome {
        let file = format!(
            "services:\n  web:\n    image: {IMAGE}\n    command: [sleep, '100{version}']\n    stop_grace_period: 0s\n    \
             deploy:\n      update_config: {{order: start-first}}\n      \
             placement: {{constraints: [node.name==n1], max_replicas_per_node: {limit}}}\n"
        );
        node.shoal(["stack", verb, "-c", "-", "planned"]).input(file).deadline(3 * PATIENCE).run()
    }

    #[test]
    fn a_deploy_ends_with_its_release_if_a_replica_finds_no_node() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm crowded"]);
        let file = format!(
            "services:\n  web:\n    image: {IMAGE}\n    command: [sleep, '100']\n    stop_grace_period: 0s\n    \
             x-mesh: {{update_deadline: 3s}}\n    deploy:\n      replicas: 2\n      \
             placement: {{constraints: [node.name==n1], max_replicas_per_node: 1}}\n"
        );
        let deploy = mesh.nodes[0].shoal(["stack", "deploy", "-c", "-", "crowded"]).input(file);
        let stderr = deploy.deadline(2 * PATIENCE).run().expect_code(1).stderr;
        assert!(stderr.contains("release 1 of stack crowded failed"), "{stderr}");
    }

    #[test]
    fn a_plan_names_a_falling_count_and_an_update_without_a_place() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm planned"]);
        let node = &mesh.nodes[0];
        let _ = stack(node, "deploy", 1, 2).expect_success();
        for verb in ["plan", "deploy"] {
            let stderr = stack(node, verb, 2, 1).expect_failure().stderr;
            assert!(stderr.contains("planned_web has no free place for start-first"), "{verb}: {stderr}");
        }
        let _ = stack(node, "plan", 1, 2).expect_code(0);
        node.shoal(["service", "scale", "--detach", "planned_web=2"]).ok();
        let stderr = stack(node, "plan", 1, 2).expect_code(10).stderr;
        assert!(stderr.contains("planned_web will fall from 2 to 1 replicas"), "{stderr}");
        let unnamed = node.shoal(["stack", "config", "-c", "-"]).input("services: {web: {image: a}}").ok();
        assert!(unnamed.contains("stack_web"), "{unnamed}");
    }
}

//! Tests that no side of a partition undoes a release that has succeeded on another.

use super::{SLOW, deploy, history};
use crate::mesh::rig::{IMAGE, Mesh, Node};
use integration::{Scratch, eventually};

/// Three nodes with the stack `shop`, whose second release waits for its migration.
struct Releasing {
    mesh: Mesh,
    state: Scratch,
}

impl Releasing {
    /// Begins a release of `version` through n1, and then cuts n3 off.
    fn and_cut(version: &str) -> Self {
        let mesh = Mesh::new();
        mesh.nodes.iter().for_each(Node::load_image);
        let this = Self { mesh, state: Scratch::new("release") };
        let first = &this.mesh.nodes[0];
        deploy(first, &this.file(1, "one"), &[]).ok();
        std::fs::write(this.state.join("hold"), "").expect("the scratch folder is writable");
        deploy(first, &this.file(2, version), &["--detach"]).ok();
        eventually("n3 knows that the migration runs", SLOW, || {
            let tasks = this.lone().shoal(["service", "ps", "shop_migrate"]).ok();
            (tasks.contains(" Running ") && history(this.lone()) == "1:succeeded 2:running").then_some(())
        });
        this.mesh.lan.cable(this.lone().plug, false);
        this
    }

    fn lone(&self) -> &Node {
        &self.mesh.nodes[2]
    }

    /// Returns the stack's file. While the file `unfit` exists, the migration fails on n3. Its
    /// mount is read-only, because a writable folder would tie it to the node of its first run.
    fn file(&self, schema: u32, version: &str) -> String {
        format!(
            r#"
x-mesh: {{on_failure: rollback}}
services:
  migrate:
    image: {IMAGE}
    command: [sh, -c, "cd /state; while [ -e hold ]; do [ $$NODE = n3 -a -e unfit ] && exit 1; sleep 0.1; done; true"]
    environment: {{SCHEMA: {schema}, NODE: "{{{{.Node.Hostname}}}}"}}
    volumes: ["{}:/state:ro"]
  web:
    image: {IMAGE}
    command: [sh, -c, "[ {version} != bad ] && exec probe serve 8000"]
    environment: {{VERSION: {version}}}
    ports: ["8086:8000"]
    stop_grace_period: 0s
    healthcheck: {{test: [CMD, probe, "true"], interval: 200ms}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy:
      update_config: {{order: start-first, monitor: 500ms}}
      rollback_config: {{order: start-first, monitor: 100ms}}
"#,
            self.state.path().display()
        )
    }

    /// Lets the migration end, and waits until n1 has the history `expected`.
    fn finish_migration(&self, expected: &str) {
        std::fs::remove_file(self.state.join("hold")).expect("the scratch folder is writable");
        eventually("the larger side ends the release", SLOW, || {
            (history(&self.mesh.nodes[0]) == expected).then_some(())
        });
    }

    /// Reconnects n3, and waits until every node has the history `expected` and serves `version`.
    fn heal(&self, expected: &str, version: &str) {
        self.mesh.lan.cable(self.lone().plug, true);
        self.mesh.all_alive();
        for node in &self.mesh.nodes {
            eventually(&format!("{} has the releases {expected} and serves {version}", node.name), SLOW, || {
                let serves = self.mesh.ask(node, 8086)?.contains(&format!(" {version} "));
                let is_merged = !node.shoal(["mesh", "conflicts", "ls"]).ok().contains("stack/");
                (serves && is_merged && history(node) == expected).then_some(())
            });
        }
    }
}

#[test]
fn a_node_that_is_cut_off_does_not_undo_a_release() {
    let releasing = Releasing::and_cut("two");
    let lone = releasing.lone();
    eventually("n1 has lost n3", SLOW, || {
        (releasing.mesh.nodes[0].json(&["mesh", "status"])["down"] == 1).then_some(())
    });
    std::fs::write(releasing.state.join("unfit"), "").expect("the scratch folder is writable");
    eventually("n3 has rolled back, or says why it does not", SLOW, || {
        let waits = lone.shoal(["mesh", "doctor"]).run().stdout.contains("no majority to take it over");
        (waits || history(lone).contains(" 3:")).then_some(())
    });
    assert_eq!(history(lone), "1:succeeded 2:running", "n3 has no majority, and must not roll the release back");
    releasing.finish_migration("1:succeeded 2:succeeded");
    releasing.heal("1:succeeded 2:succeeded", "two");
}

#[test]
fn a_deploy_on_the_smaller_side_outlasts_an_automatic_rollback_on_the_larger() {
    let releasing = Releasing::and_cut("bad");
    releasing.finish_migration("1:succeeded 2:failed 3:succeeded");
    deploy(releasing.lone(), &releasing.file(2, "three"), &[]).ok();
    releasing.heal("1:succeeded 2:replaced 3:succeeded 4:succeeded", "three");
}

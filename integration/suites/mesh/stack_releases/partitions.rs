//! Tests that no side of a partition undoes a release that has succeeded on another.

use super::{SLOW, deploy, history};
use crate::mesh::rig::{IMAGE, Mesh, Node};
use integration::{Scratch, eventually};
use std::time::Duration;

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

/// Cuts n3 off, and waits until both sides have noticed that.
fn cut(mesh: &Mesh) {
    mesh.lan.cable(mesh.nodes[2].plug, false);
    for (node, down) in [(&mesh.nodes[0], 1), (&mesh.nodes[2], 2)] {
        eventually("the node sees the cut", SLOW, || (node.json(&["mesh", "status"])["down"] == down).then_some(()));
    }
}

#[test]
fn of_two_deploys_that_meet_before_their_ends_one_succeeds() {
    let mesh = Mesh::new();
    mesh.nodes.iter().for_each(Node::load_image);
    let releasing = Releasing { mesh, state: Scratch::new("release") };
    let Releasing { mesh, state } = &releasing;
    let lone = releasing.lone();
    let file = |schema: u32, version: &str| {
        format!(
            r#"
services:
  web:
    image: {IMAGE}
    command: [probe, serve, "8000"]
    environment: {{VERSION: {version}}}
    ports: ["8086:8000"]
    stop_grace_period: 0s
    deploy: {{update_config: {{monitor: 100ms}}}}
  check:
    image: {IMAGE}
    command: [sh, -c, "while [ -e /state/hold ]; do sleep 0.1; done; echo {schema}"]
    volumes: ["{}:/state:ro"]
    depends_on: [web]
    deploy: {{mode: replicated-job}}
"#,
            state.path().display()
        )
    };
    deploy(&mesh.nodes[0], &file(1, "one"), &[]).ok();
    std::fs::write(state.join("hold"), "").expect("the scratch folder is writable");
    cut(mesh);
    // The table keeps the release with more edits, and the service of the larger side.
    for (node, version) in [(&mesh.nodes[0], "near"), (lone, "early"), (lone, "far")] {
        deploy(node, &file(2, version), &["--detach"]).ok();
        eventually("the release waits for its job", SLOW, || {
            let has = |name: &str, text: &str| {
                node.json(&["service", "inspect", name])[0]["service"]["spec"].to_string().contains(text)
            };
            (has("shop_web", version) && has("shop_check", "echo 2")).then_some(())
        });
    }
    mesh.lan.cable(lone.plug, true);
    eventually("the conflict about web is settled", SLOW, || {
        lone.json(&["service", "inspect", "shop_web"])[0]["service"].get("settled").map(drop)
    });
    std::fs::remove_file(state.join("hold")).expect("the scratch folder is writable");
    let ended = eventually("the release ends", SLOW, || Some(history(lone)).filter(|text| !text.ends_with("running")));
    assert_eq!(ended, "1:succeeded 2:replaced 3:succeeded");
    releasing.heal(&ended, "far");
}

#[test]
fn a_failed_deploy_on_a_lone_node_ends_no_running_one() {
    let releasing = Releasing { mesh: Mesh::new(), state: Scratch::new("release") };
    let Releasing { mesh, state } = &releasing;
    mesh.nodes.iter().for_each(Node::load_image);
    let first = &mesh.nodes[0];
    deploy(first, &releasing.file(1, "one"), &[]).ok();
    for name in ["hold", "unfit"] {
        std::fs::write(state.join(name), "").expect("the scratch folder is writable");
    }
    cut(mesh);
    let command = deploy(first, &releasing.file(2, "two").replace("= n3", "= none"), &[]);
    let command = std::thread::spawn(move || command.run());
    // The table keeps the row with more writes.
    for schema in [3, 4] {
        let _ = deploy(releasing.lone(), &releasing.file(schema, "lost"), &[]).run().expect_code(1);
    }
    releasing.heal("1:succeeded 2:running", "one");
    releasing.finish_migration("1:succeeded 2:succeeded");
    let _ = command.join().expect("the deploy ends").expect_success();
}

#[test]
fn services_end_with_the_current_value_after_a_rotation_on_both_sides() {
    let mesh = Mesh::new();
    mesh.nodes.iter().for_each(Node::load_image);
    let [first, _, lone] = &mesh.nodes[..] else { panic!("three nodes") };
    let _ = first.shoal(["secret", "create", "key", "-"]).input("one").ok();
    let create = ["service", "create", "--name", "web", "--secret", "key", "--stop-grace-period", "0s"];
    let _ = first.shoal(create).args([IMAGE, "sleep", "1000"]).deadline(SLOW).ok();
    let api = format!("{{image: '{IMAGE}', command: [sleep, '1000'], secrets: [key], stop_grace_period: 0s}}");
    deploy(first, &format!("services: {{api: {api}}}\nsecrets: {{key: {{external: true}}}}"), &[]).ok();
    let generation = |node: &Node| node.json(&["service", "inspect", "shop_api"])[0]["service"]["generation"].as_u64();
    let deployed = generation(first);
    cut(&mesh);
    // The record with more edits wins, although the other one is later.
    for (node, value) in [(lone, "early"), (lone, "far"), (first, "near")] {
        let _ = node.shoal(["secret", "update", "--detach", "key", "-"]).input(value).ok();
    }
    // A release updates the stack's service after the command. Without that, there is no conflict.
    for node in [first, lone] {
        eventually("the side has updated the stack's service", SLOW, || (generation(node) > deployed).then_some(()));
    }
    mesh.lan.cable(lone.plug, true);
    mesh.all_alive();
    let version = lone.json(&["secret", "inspect", "key"])[0]["version"].to_string();
    for name in ["web", "shop_api"] {
        eventually("the service has the current value after its conflict is settled", Duration::from_secs(25), || {
            let service = &first.json(&["service", "inspect", name])[0]["service"];
            let is_current = service.get("settled").is_some() && service["spec"].to_string().contains(&version);
            let value = first.shoal(["service", "exec", name, "cat", "/run/secrets/key"]).run().stdout;
            (is_current && value == "far").then_some(())
        });
    }
    super::assert_says(&first.shoal(["mesh", "conflicts", "show", "0"]).run().expect_failure(), "several conflicts");
}

#[test]
fn of_two_deploys_without_stages_only_the_one_in_effect_exits_with_zero() {
    let mesh = Mesh::new();
    mesh.nodes.iter().for_each(Node::load_image);
    let [first, _, lone] = &mesh.nodes[..] else { panic!("three nodes") };
    let state = Scratch::new("release");
    let file = |version: &str| {
        format!(
            r#"
services:
  web:
    image: {IMAGE}
    command: [sleep, "1000"]
    environment: {{VERSION: {version}}}
    volumes: ["{}:/state:ro"]
    stop_grace_period: 0s
    healthcheck: {{test: "test ! -e /state/hold -o {version} = one", interval: 200ms, retries: 10000}}
"#,
            state.path().display()
        )
    };
    let service = |node: &Node| node.json(&["service", "inspect", "shop_web"])[0]["service"].clone();
    let has = |node: &Node, version: &str| service(node)["spec"].to_string().contains(&format!("VERSION={version}"));
    deploy(first, &file("one"), &[]).ok();
    std::fs::write(state.join("hold"), "").expect("the scratch folder is writable");
    cut(&mesh);
    let commands = [(first, "near"), (lone, "far")].map(|(node, version)| {
        let command = deploy(node, &file(version), &[]);
        let thread = std::thread::spawn(move || command.run());
        eventually("the side has its version", SLOW, || has(node, version).then_some(()));
        (version, thread)
    });
    mesh.lan.cable(lone.plug, true);
    eventually("the conflict about web is settled", SLOW, || service(lone).get("settled").map(drop));
    std::fs::remove_file(state.join("hold")).expect("the scratch folder is writable");
    for (version, outcome) in commands.map(|(version, thread)| (version, thread.join().expect("the deploy ends"))) {
        assert_eq!(outcome.status.success(), has(first, version), "{version}: {}", outcome.stderr);
    }
}

#[test]
fn a_deploy_without_stages_returns_only_once_its_success_is_final() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    node.load_image();
    let web = format!("image: '{IMAGE}', command: [sleep, '1000'], stop_grace_period: 0s");
    deploy(node, &format!("services: {{web: {{{web}, deploy: {{update_config: {{monitor: 8s}}}}}}}}"), &[]).ok();
    assert_eq!(history(node), "1:succeeded");

    let job = format!("{web}, deploy: {{mode: global-job, placement: {{constraints: [node.name==none]}}}}");
    let app = format!("{web}, healthcheck: {{test: 'false', start_period: 1h}}");
    let command = deploy(node, &format!("services: {{job: {{{job}}}, app: {{{app}}}}}"), &[]);
    let command = std::thread::spawn(move || command.run());
    eventually("the job says why it waits", SLOW, || {
        node.shoal(["service", "explain", "shop_job"]).run().stdout.contains("meets its constraints").then_some(())
    });
    deploy(node, &format!("services: {{web: {{{web}}}}}"), &["--detach"]).ok();
    super::assert_says(&command.join().expect("the deploy ends").expect_code(1), "was replaced");
}

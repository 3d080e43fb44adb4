//! Tests that secrets and configs change with the releases of their stack, and only with them.

use super::{SLOW, assert_says};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Outcome, Scratch, eventually};

/// The stack `turn`, whose three services use the external secret `turn_key` and write to one log.
struct Stack<'a> {
    node: &'a Node,
    state: Scratch,
}

impl<'a> Stack<'a> {
    /// Deploys the first release, with the value `one`.
    fn new(node: &'a Node) -> Self {
        let stack = Self { node, state: Scratch::new("rotation") };
        node.shoal(["secret", "create", "turn_key", "-"]).input("one").ok();
        stack.deploy("true").ok();
        stack
    }

    /// Returns a deploy whose migration ends with the command `result`.
    fn deploy(&self, result: &str) -> Cmd {
        let file = format!(
            r#"
x-base: &base
  image: {IMAGE}
  volumes: ["{}:/state"]
  secrets: [key]
  stop_grace_period: 0s
  deploy: {{placement: {{constraints: ["node.name == n1"]}}, update_config: {{monitor: 100ms}}}}
services:
  db:
    <<: *base
    command: [sh, -c, "sleep 1; echo db $$(cat /run/secrets/key) >> /state/log; touch /ready; exec sleep 1000"]
    healthcheck: {{test: "test -e /ready", interval: 200ms, retries: 1000}}
  migrate:
    <<: *base
    command: [sh, -c, "echo migrate >> /state/log; {result}"]
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy: {{placement: {{constraints: ["node.name == n1"]}}}}
  web:
    <<: *base
    command: [sh, -c, "echo web $$(cat /run/secrets/key) >> /state/log; touch /ready; exec sleep 1000"]
    healthcheck: {{test: "test -e /ready", interval: 200ms, retries: 1000}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
secrets: {{key: {{external: true, name: turn_key}}}}
"#,
            self.state.path().display()
        );
        self.node.shoal(["stack", "deploy", "-c", "-", "turn"]).input(file).deadline(SLOW)
    }

    fn rotate(&self) -> Outcome {
        self.node.shoal(["secret", "update", "turn_key", "-"]).input("two").deadline(SLOW).run()
    }

    /// Returns the lines of the log since the last call.
    fn take_log(&self) -> Vec<String> {
        let log = std::fs::read_to_string(self.state.join("log")).expect("the services have written the log");
        std::fs::write(self.state.join("log"), "").expect("the scratch folder is writable");
        log.lines().map(str::to_owned).collect()
    }
}

#[test]
fn of_two_simultaneous_deploys_a_refused_one_changes_nothing() {
    let mesh = Mesh::new();
    let observer = &mesh.nodes[2];
    for round in 0..16 {
        // Half of the rounds are the first deploy of their stack.
        let stack = format!("race{}", round / 2);
        let versions = [format!("left{round}"), format!("right{round}")];
        let deploy = |node: &Node, version: &str| {
            let service = format!("image: '{IMAGE}', deploy: {{replicas: 0}}");
            let file = format!(
                "services:\n  web: {{{service}, environment: [VERSION={version}], configs: [site]}}\n  \
                 {version}: {{{service}}}\nconfigs: {{site: {{content: {version}}}}}\n"
            );
            node.shoal(["stack", "deploy", "--detach", "-c", "-", &stack]).input(file).deadline(SLOW)
        };
        let commands = [deploy(&mesh.nodes[0], &versions[0]), deploy(&mesh.nodes[1], &versions[1])];
        let outcomes = std::thread::scope(|scope| {
            let threads = commands.map(|command| scope.spawn(move || command.run()));
            threads.map(|thread| thread.join().expect("the command ends"))
        });
        let (accepted, refused): (Vec<_>, Vec<_>) =
            versions.iter().zip(&outcomes).partition(|(_, outcome)| outcome.status.success());
        eventually(&format!("web has the code and the config of one accepted deploy: {outcomes:?}"), PATIENCE, || {
            let web = observer.shoal(["service", "inspect", "-o", "json", &format!("{stack}_web")]).run().stdout;
            let views: serde_json::Value = serde_json::from_str(&web).ok()?;
            let spec = &views[0]["service"]["spec"];
            let (winner, _) = accepted.iter().find(|(version, _)| spec.to_string().contains(version.as_str()))?;
            let config = |flags: &[&str]| {
                observer.shoal(["config", "inspect", &format!("{stack}_site")]).args(flags).run().stdout
            };
            let is_current = config(&["-o", "json"]).contains(spec["template"]["files"][0]["version"].as_str()?);
            (is_current && config(&["--pretty"]).contains(winner.as_str())).then_some(())
        });
        for (version, outcome) in refused {
            assert_eq!(outcome.status.code(), Some(5), "{outcome:?}");
            assert!(!outcome.stderr.contains("network"), "{outcome:?}");
            assert!(!observer.shoal(["service", "ls"]).ok().contains(&format!("{stack}_{version} ")), "{outcome:?}");
        }
    }
}

mod shared {
    use super::*;

    #[test]
    fn a_rotation_keeps_the_order_of_the_stack_and_repeats_no_migration() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm turn", "secret rm turn_key"]);
        let stack = Stack::new(&mesh.nodes[0]);
        let _ = stack.deploy("false").run().expect_code(1);
        assert_eq!(stack.take_log(), ["db one", "migrate", "web one", "migrate"]);
        let rotation = stack.rotate();
        assert_eq!(stack.take_log(), ["db two", "web two"], "{rotation:?}");
        assert_says(&rotation.expect_success(), "release 3 of stack turn has succeeded");
    }
}

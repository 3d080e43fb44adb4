//! Canary and blue-green updates under load.

use super::nodes::{add_route, await_response, get};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Outcome, eventually};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

fn shoal(node: &Node, line: &str) -> Outcome {
    node.shoal(line.split(' ')).deadline(3 * PATIENCE).run()
}

/// Runs a command while a client uses the route and the published port. Returns its outcome, and
/// the versions that answered, with `failed` for any other result.
fn under_load(mesh: &Mesh, node: &Node, line: &str) -> (Outcome, Vec<&'static str>) {
    let is_done = AtomicBool::new(false);
    let version = |text: String| ["blue", "green"].into_iter().find(|word| text.contains(word)).unwrap_or("failed");
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut seen = BTreeSet::new();
            while !is_done.load(Ordering::Relaxed) {
                seen.extend(mesh.nodes.iter().map(|node| version(get(mesh, node))));
                seen.insert(version(mesh.ask(node, 8080).unwrap_or_default()));
            }
            seen.into_iter().collect()
        });
        let outcome = node.shoal(line.split(' ')).deadline(3 * PATIENCE).attempt();
        is_done.store(true, Ordering::Relaxed);
        (outcome.unwrap(), load.join().unwrap())
    })
}

#[test]
fn blue_green_switches_without_a_failed_request_and_a_bad_canary_is_reverted() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let flags = "--replicas 2 -p 8080:8000 -e VERSION=blue --update-monitor 200ms --rollback-monitor 200ms";
    let create = format!("service create -d --name web {flags} --rollout-strategy blue-green {IMAGE}");
    let _ = shoal(first, &format!("{create} {}", SERVE.join(" "))).expect_success();
    add_route(first, "web");
    for node in &mesh.nodes {
        await_response(&mesh, node, " blue ");
        eventually("the published port answers", PATIENCE, || mesh.ask(node, 8080));
    }
    assert!(shoal(first, "service promote web").expect_failure().stderr.contains("no canary or blue-green update"));

    let (update, seen) = under_load(&mesh, first, "service update --env-add VERSION=green web");
    assert!(update.expect_success().stderr.contains("shoal service promote web"));
    assert_eq!(seen, ["blue"]);
    let _ = shoal(second, "service wait web").expect_success();
    let (promotion, seen) = under_load(&mesh, second, "service promote web");
    let _ = promotion.expect_success();
    assert!(seen.contains(&"green") && !seen.contains(&"failed"), "{seen:?}");
    assert!(get(&mesh, first).contains(" green "));

    let canary = "--rollout-strategy canary --rollout-auto-promote 1m --rollout-min-requests 10";
    let (update, _) = under_load(&mesh, first, &format!("service update {canary} --env-add STATUS=500 web"));
    let stderr = update.expect_code(1).stderr;
    assert!(stderr.contains("rolled back: the canary failed") && stderr.contains("(100.0 %)"), "{stderr}");
    assert!(shoal(second, "service explain web").expect_success().stdout.contains("the canary failed"));
}

mod shared {
    use super::*;

    #[test]
    fn a_release_awaits_the_promotion_and_then_continues() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm staged"]);
        let node = &mesh.nodes[0];
        let deploy = |version: u32| {
            let common = format!(
                "image: {IMAGE}, command: [sleep, '100{version}'], stop_grace_period: 0s, \
                 deploy: {{update_config: {{monitor: 100ms}}, placement: {{constraints: [node.name==n1]}}}}"
            );
            let file = format!(
                "services:\n  api: {{{common}, x-mesh: {{rollout: {{canary: 1}}}}}}\n  \
                 web: {{{common}, depends_on: [api]}}\n"
            );
            node.shoal(["stack", "deploy", "-c", "-", "staged"])
                .input(file)
                .deadline(3 * PATIENCE)
                .run()
                .expect_success()
        };
        let _ = deploy(1);
        let stderr = deploy(2).stderr;
        assert!(
            stderr.contains("shoal service promote staged_api") && stderr.contains("after the promotion"),
            "{stderr}"
        );
        // No route leads to the canary.
        assert!(stderr.contains("nothing will judge the canary of service staged_api"), "{stderr}");
        assert!(stderr.contains("do not promote it untested") && !stderr.contains("finish it"), "{stderr}");
        let is_web_updated = || shoal(node, "service inspect staged_web").stdout.contains("1002");
        assert!(!is_web_updated());
        let stderr = shoal(node, "service promote -d staged_api").expect_success().stderr;
        assert!(stderr.contains("is not known to work"), "{stderr}");
        eventually("the release updates web", PATIENCE, || is_web_updated().then_some(()));
    }
}

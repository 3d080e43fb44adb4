//! Tests what readers can see, and the recovery from a stolen node.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, eventually};

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' '))
}

fn token(node: &Node, flags: &str) -> String {
    shoal(node, &format!("mesh token create {flags}")).ok().split_whitespace().last().unwrap().to_owned()
}

fn get_as_reader(node: &Node, path: &str) -> String {
    let curl = node.host.cmd("curl").args(["-sS", "--fail-with-body", "-H", "shoal-role: reader", "--unix-socket"]);
    curl.arg(node.host.root().join("run/node.sock")).arg(format!("http://node{path}")).deadline(PATIENCE).ok()
}

#[test]
fn readers_list_services_but_get_no_passwords() {
    let mesh = Mesh::with(&[&[]]);
    let member = &mesh.nodes[0];
    let refusal = shoal(member, "mesh token create --role reader").run().expect_failure().stderr;
    assert!(refusal.contains("--role worker") && refusal.contains("--api"), "{refusal}");
    let flags = "-e KEY=hunter2 --container-label traefik.http.middlewares.a.basicauth.users=ann:hunter2";
    let create = shoal(member, &format!("service create --name db --wait {flags} --health-interval 1s"));
    let _ = create.args(["--health-cmd", "true hunter2", IMAGE, "sh", "-c", "sleep 1000; : hunter2"]).ok();
    assert_eq!(shoal(member, "ps -q --filter label=com.docker.swarm.service.name=db").ok().lines().count(), 1);
    let container = format!("/v1/containers/{}", shoal(member, "ps -q").ok().trim());
    for path in ["/v1/services", "/v1/services/db", "/v1/rows/service", &container, "/metrics/cluster"] {
        let answer = get_as_reader(member, path);
        assert!(answer.contains("localhost/mesh") && !answer.contains("hunter2"), "{path}: {answer}");
    }
}

#[test]
fn a_stolen_founder_is_evicted_with_the_thiefs_node_all_tokens_and_the_keys() {
    let mesh = Mesh::with(&[&[], &[], &[], &[]]);
    let [stolen, own, kept, foreign] = &mesh.nodes[..] else { unreachable!() };
    let known_token = token(own, "--role member");
    let _ = token(own, "--api");
    let _ = shoal(own, "secret create password -").input("old").ok();
    let old_root = shoal(own, "route cert ca").ok();

    let refusal = shoal(own, "node rm --compromised --yes n1").run().expect_failure().stderr;
    assert!(refusal.contains(" n3 ") && refusal.contains(" n4 ") && refusal.contains("--keep"), "{refusal}");
    mesh.all_alive();
    let report = shoal(own, "node rm --compromised --keep n3 --evict-others --yes n1").ok();
    assert!(report.contains("\n  password\n") && report.contains("API tokens: 1"), "{report}");
    eventually("n3 knows of both evictions", PATIENCE, || {
        (kept.json(&["mesh", "members"]).as_array()?.len() == 2).then_some(())
    });
    assert_eq!(own.json(&["mesh", "token", "ls", "--api"]), serde_json::json!([]));
    assert!(!shoal(own, "route cert ca").ok().contains(old_root.trim()));
    let _ = shoal(stolen, "mesh leave --yes").ok();
    let refusal = shoal(stolen, &format!("mesh up --detach --join {known_token}")).run().expect_failure().stderr;
    assert!(refusal.contains("revoked"), "{refusal}");

    // An evicted node can found a new mesh from its own copy of the table.
    let backup = foreign.host.root().join("backup");
    let _ = shoal(foreign, "backup mesh create --passphrase-file -").arg(&backup).input("some words").ok();
    let _ = shoal(foreign, "mesh leave --yes").ok();
    foreign.up(None);
    let _ = shoal(foreign, "backup mesh restore --passphrase-file -").arg(&backup).input("some words").ok();
    assert!(shoal(foreign, "mesh rotate-keys --yes").ok().contains("\n  password\n"));
    assert!(!shoal(foreign, "route cert ca").ok().contains(old_root.trim()));
}

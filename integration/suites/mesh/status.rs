//! Tests `shoal status`: its risks, its advice, and its prediction against a real loss of power.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::eventually;
use serde_json::Value;

fn run(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).deadline(2 * PATIENCE).ok()
}

fn create(node: &Node, flags: &str) {
    let create = node.shoal(["service", "create", "--stop-grace-period", "1s"]);
    let _ = create.args(flags.split(' ')).arg(IMAGE).args(SERVE).deadline(2 * PATIENCE).ok();
}

/// Waits until the open risks are `wanted`, and returns the whole document.
fn with_risks(node: &Node, wanted: &str) -> Value {
    eventually(&format!("the open risks are: {wanted}"), PATIENCE, || {
        let result = node.shoal(["status", "-o", "name"]).run();
        let code = if wanted.is_empty() { 0 } else { 10 };
        (result.stdout.split_whitespace().eq(wanted.split_whitespace()) && result.status.code() == Some(code))
            .then_some(())
    });
    serde_json::from_str(&node.shoal(["status", "-o", "json"]).run().stdout).unwrap()
}

fn find<'a>(list: &'a Value, pointer: &str, wanted: &str) -> &'a Value {
    let found = list.as_array().unwrap().iter().find(|entry| entry.pointer(pointer).unwrap() == wanted);
    found.unwrap_or_else(|| panic!("no {wanted} in {list:#}"))
}

#[test]
fn its_advice_ends_the_risks_and_a_host_fails_as_predicted() {
    let mesh = Mesh::with(&[&["--site", "a"], &["--site", "b"], &["--site", "c"]]);
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    with_risks(first, "");
    create(first, "--name db --constraint node.name==n2 --mount source=data,target=/data");
    create(first, "--name web");
    create(first, "--name agent --replicas 3 --replicas-max-per-node 1");

    let status = with_risks(third, "no-backup/db no-receiver/mesh host-outage/db single-replica/web");
    assert_eq!(find(&status["failures"], "/name", "n2")["volumes"][0].get("copy_ms"), None);
    for kind in ["no-backup", "single-replica"] {
        let remedy = find(&status["risks"], "/kind", kind)["remedy"].as_str().unwrap();
        run(first, remedy.strip_prefix("shoal ").unwrap());
    }
    run(first, "volume backup n2:data");
    run(first, "volume recovery-key");
    run(first, "volume verify --from mesh");
    let typo = first.shoal(["status", "accept", "--reason", "x", "host-outage/web"]).run();
    assert!(typo.stderr.contains("no risk host-outage/web"), "{}", typo.stderr);
    run(first, "status accept --reason test host-outage/db no-receiver/mesh");
    with_risks(third, "");
    run(third, "status reopen no-receiver/mesh");

    let status = with_risks(first, "no-receiver/mesh");
    let cost = find(&status["failures"], "/name", "n2");
    assert!(cost["volumes"][0]["copy_ms"].is_u64(), "{cost:#}");
    let impacts = Vec::from_iter(cost["impacts"].as_array().unwrap().iter().map(|impact| {
        format!("{} {} {}", impact["subject"]["name"], impact["kind"], impact["replicas"]).replace('"', "")
    }));
    assert_eq!(impacts, ["db down 0", "agent reduced 2"]);

    second.kill();
    mesh.lan.cable(second.plug, false);
    eventually("the replicas are as predicted", PATIENCE, || {
        let list = run(first, "service ls --format {{.Name}}:{{.Replicas}}");
        ["agent:2/3", "db:0/1", "web:2/2"].iter().all(|row| list.contains(row)).then_some(())
    });
    let result = first.shoal(["status"]).run();
    assert!(result.status.code() == Some(1) && result.stdout.contains("node n2"), "{}", result.stdout);
}

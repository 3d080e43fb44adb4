//! Tests that replicas and plain containers appear in the catalog by Registrator's conventions.

use super::rig::{Api, mesh};
use crate::mesh::rig::{IMAGE, Node, PATIENCE, SERVE, ask};
use integration::eventually;
use serde_json::{Value, json};
use std::net::IpAddr;

/// Runs `shoal LINE` with a server from `image`.
fn start(node: &Node, line: &str, image: &str) {
    let _ = node.shoal(line.split_whitespace().chain([image]).chain(SERVE)).ok();
}

/// Waits until the query `health/service/QUERY` has `count` entries.
fn await_entries(api: &Api, query: &str, count: usize) -> Vec<Value> {
    eventually(&format!("{query} has {count} entries"), PATIENCE, || {
        api.get(&format!("/v1/health/service/{query}")).json().as_array().filter(|all| all.len() == count).cloned()
    })
}

/// Asserts that a program on the host of `node` reaches an entry.
#[track_caller]
fn assert_reaches(node: &Node, entry: &Value) {
    let address: IpAddr = entry["Service"]["Address"].as_str().unwrap().parse().unwrap();
    let port = entry["Service"]["Port"].as_u64().unwrap().try_into().unwrap();
    eventually(&format!("{} reaches {entry}", node.name), PATIENCE, || ask(&node.host.netns_path(), address, port));
}

#[test]
fn containers_register_themselves_at_addresses_that_every_host_reaches() {
    let mesh = mesh(2);
    let [first, second] = &mesh.nodes[..] else { unreachable!() };
    let apis = [first, second].map(|node| Api::of(&mesh, node));
    let api = &apis[1];
    let create = "service create -d --stop-grace-period 1s";
    let check = "-e SERVICE_CHECK_HTTP=/ -e SERVICE_CHECK_INTERVAL=1s";
    let tags = "traefik.http.routers.shop.rule=Host(`shop.test`)";
    start(first, &format!("{create} --name web --mode global -p 8080:8000 {check} -e SERVICE_TAGS={tags}"), IMAGE);
    let secrets = "-e SERVICE_REGION=eu -e SERVICE_PASSWORD=hunter2 -e OTHER=hunter2";
    start(first, &format!("run -d --name plain -p 9000:8000 -l SERVICE_NAME=db {check} {secrets}"), IMAGE);
    start(first, "run -d --name broken -p 9001:8000 -e SERVICE_CHECK_TTL=soon", IMAGE);
    let _ = first.shoal(["commit", "-c", "ENV SERVICE_8000_NAME=baked", "broken", "localhost/baked:1"]).ok();
    let local = "--constraint node.hostname==n1 -e SERVICE_CHECK_TTL=";
    start(first, &format!("{create} --name inner {local}"), "localhost/baked:1");

    let replicas = await_entries(api, "web?passing", 2);
    let plain = await_entries(api, "db?passing", 1);
    for entry in replicas.iter().chain(&plain) {
        mesh.nodes.iter().for_each(|node| assert_reaches(node, entry));
        assert!(entry["Checks"].as_array().unwrap().iter().any(|check| check["Type"] == "http"), "{entry}");
    }
    assert_eq!(replicas[0]["Service"]["Tags"], json!([tags]));
    assert_eq!(plain[0]["Service"]["ID"], "n1:plain:8000");
    assert_eq!(plain[0]["Service"]["Meta"], json!({"region": "eu"}));
    assert_eq!(await_entries(api, "baked?passing", 1)[0]["Service"]["Port"], 8000);
    await_entries(api, "inner", 0);
    // The bad check is skipped, and the container has the name of its image.
    await_entries(api, "mesh?passing", 1);
    eventually("the bad value is a condition", PATIENCE, || {
        let text = second.shoal(["mesh", "doctor"]).run().stdout;
        text.contains("broken on n1: SERVICE_CHECK_TTL: expected a duration").then_some(())
    });

    // An index of one node waits at the other, and ends with the next change.
    let known = eventually("both nodes have the same contents", PATIENCE, || {
        let known = apis[0].get("/v1/health/service/db").index();
        (api.get(&format!("/v1/health/service/db?index={known}&wait=50ms")).index() == known).then_some(known)
    });
    let waiting = api.begin("GET", &format!("/v1/health/service/db?index={known}"), "").unwrap();
    let _ = first.shoal(["rm", "-f", "plain"]).ok();
    assert!(Api::finish(waiting).unwrap().index() > known);
    await_entries(api, "db", 0);
    let _ = first.shoal(["service", "rm", "web"]).ok();
    await_entries(api, "web", 0);
}

//! Outside services and their checks: from the `consul` command, and from a granted container.

use super::rig::{self, Api};
use crate::mesh::rig::{IMAGE, Node, PATIENCE, SERVE, at};
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, TcpListener};

/// Waits until the checks of the service `name` have these states, and returns the checks.
#[track_caller]
fn await_checks(api: &Api, name: &str, expected: &[&str]) -> Vec<Value> {
    eventually(&format!("the checks of {name} are {expected:?}"), PATIENCE, || {
        let checks = api.get(&format!("/v1/health/checks/{name}")).json().as_array().cloned()?;
        checks.iter().map(|check| &check["Status"]).eq(expected).then_some(checks)
    })
}

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

#[test]
fn registrations_are_checked_with_the_rights_of_their_author_and_survive_a_restart() {
    let mesh = rig::mesh(2);
    let [first, second] = &mesh.nodes[..] else { unreachable!() };
    let [api, peer] = [first, second].map(|node| Api::of(&mesh, node));
    let consul = |line: &str| api.cli(&mesh.client, line.split(' ')).ok();
    let on_host = at(&first.host.netns_path(), || TcpListener::bind("127.0.0.1:7000").unwrap());

    let file = mesh.client.root().join("db.json");
    let check = json!({"tcp": "127.0.0.1:7000", "interval": "1s"});
    std::fs::create_dir_all(mesh.client.root()).unwrap();
    std::fs::write(&file, json!({"service": {"name": "db", "port": 7000, "check": check}}).to_string()).unwrap();
    consul(&format!("services register {}", file.display()));
    await_checks(&peer, "db", &["passing"]);
    consul("maint -enable -service db -reason disk");
    assert!(consul("maint").contains("disk"));
    await_checks(&peer, "db", &["critical", "passing"]);
    let far = r#"{"Node": "far", "Address": "192.0.2.9", "Service": {"Service": "mail"}}"#;
    assert_eq!(api.put("/v1/catalog/register", far).json(), true);
    assert!(!api.get("/v1/agent/members").body.contains("192.0.2.9"));

    // As Patroni does, a replica registers under a name that only its own network resolves.
    shoal(first, "network create -d overlay --internal back");
    let create = "service create --wait --stop-grace-period 0s --update-monitor 100ms --constraint node.hostname==n1";
    shoal(first, &format!("{create} --name pg --network back --consul write {IMAGE} {}", SERVE.join(" ")));
    shoal(first, &format!("{create} --name web {IMAGE} {}", SERVE.join(" ")));
    shoal(first, &format!("service create -d --name idle --replicas 0 {IMAGE} {}", SERVE.join(" ")));
    let id = shoal(first, "ps -q --no-trunc --filter label=shoal.service=pg");
    let netns = first.host.root().join("run/containers").join(id.trim()).join("netns");
    let inside = Api::in_namespace(netns, Ipv4Addr::LOCALHOST);
    let register = |body: Value| inside.put("/v1/agent/service/register", &body.to_string());
    let checks = json!([{"http": "http://u:hunter2@1.pg:8000/primary", "interval": "1.0s"}, check]);
    let reply = register(json!({"name": "main", "id": "main/1", "address": "1.pg", "checks": checks}));
    assert_eq!(reply.status, 200, "{reply:?}");
    let checks = await_checks(&peer, "main", &["passing", "critical"]);
    assert_eq!(checks[0]["Output"], "HTTP GET http://1.pg:8000/primary: 200 OK");
    eventually("the container cannot probe the host's loopback", PATIENCE, || {
        inside.get("/v1/agent/checks").json()["service:main/1:2"]["Output"].as_str()?.contains("refused").then_some(())
    });
    let address = &peer.get("/v1/catalog/service/main").json()[0]["ServiceAddress"];
    assert_eq!(address, &peer.get("/v1/catalog/service/pg").json()[0]["ServiceAddress"]);
    for reply in [
        register(json!({"name": "WEB"})),
        register(json!({"name": "idle"})),
        register(json!({"name": "db"})),
        inside.put("/v1/agent/service/deregister/db", ""),
        inside.put("/v1/agent/maintenance?enable=true", ""),
        inside.put("/v1/catalog/deregister", r#"{"Node": "far"}"#),
    ] {
        assert_eq!(reply.status, 403, "{reply:?}");
    }

    let _ = Cmd::new("kill").args(["-KILL", &first.agent().to_string()]).ok();
    eventually("the node has ended", PATIENCE, || api.attempt("GET", "/v1/agent/self", "").err());
    drop(on_host);
    first.up(None);
    await_checks(&api, "main", &["passing", "critical"]);
    await_checks(&peer, "db", &["critical", "critical"]);
    consul("maint -disable -service db");
    await_checks(&peer, "db", &["critical"]);
    consul("services deregister -id db");
    shoal(first, "service rm pg");
    for name in ["db", "main"] {
        await_checks(&peer, name, &[]);
    }
    shoal(first, "mesh leave --yes");
    assert_eq!(peer.get("/v1/health/service/mail?passing").json()[0]["Node"]["Address"], "192.0.2.9");
}

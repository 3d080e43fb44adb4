//! Tokens, browsers and granted containers.

use super::rig::{self, Api};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, eventually};
use std::net::Ipv4Addr;

/// The programs ask at once, so a socket that came late would fail them.
const STACK: &str = "
services:
  granted:
    image: localhost/mesh:1
    command: [sh, -c, 'wget -qO /dev/null http://$$CONSUL_HTTP_ADDR/v1/agent/self && exec sleep 1000']
    stop_grace_period: 0s
    networks: [closed]
    deploy: {restart_policy: {condition: none}}
    x-mesh: {consul: read}
  other:
    image: localhost/mesh:1
    command: [sleep, '1000']
    stop_grace_period: 0s
    labels: {shoal.consul: write}
    networks: [closed]
networks:
  closed: {internal: true}
";

/// Returns a client inside a container.
fn inside(node: &Node, filter: &str) -> (String, Api) {
    let id = node.shoal(["ps", "-q", "--no-trunc", "--filter", filter]).ok().trim().to_owned();
    let netns = node.host.root().join("run/containers").join(&id).join("netns");
    (id, Api::in_namespace(netns, Ipv4Addr::LOCALHOST))
}

#[test]
fn only_granted_containers_reach_the_api_and_keep_it_when_the_node_restarts() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let _ = node.shoal(["stack", "deploy", "-c", "-", "--wait", "s"]).input(STACK).ok();
    let run = |flags: &str| node.shoal(["run", "-d"]).args(flags.split(' ')).args([IMAGE, "sleep", "1000"]).run();
    let _ = run("--name plain --network none --annotation shoal.consul=write").expect_success();
    let refused = run("--network host --annotation shoal.consul=read").expect_failure();
    assert!(refused.stderr.contains("needs a network namespace"), "{refused:?}");

    let (granted_id, granted) = inside(node, "name=s_granted");
    let (_, mut other) = inside(node, "name=s_other");
    let (_, plain) = inside(node, "name=plain");
    let register = |api: &Api| api.put("/v1/agent/service/register", r#"{"Name": "outside"}"#).status;
    assert_eq!(granted.get("/v1/agent/self").json()["Config"]["NodeName"], "n1");
    assert_eq!((register(&granted), register(&plain)), (403, 200));
    assert_eq!(plain.get("/v1/services").status, 501, "the node's own API is not there");
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let neighbour = node.shoal(["inspect", "--format", format, &granted_id]).ok();
    for address in [neighbour.trim(), "127.0.0.1"] {
        other.address.set_ip(address.parse().unwrap());
        assert!(other.attempt("GET", "/v1/agent/self", "").is_err(), "{address}");
    }

    let _ = Cmd::new("kill").args(["-KILL", &node.agent().to_string()]).ok();
    eventually("the node has ended", PATIENCE, || plain.attempt("GET", "/v1/agent/self", "").err());
    node.up(None);
    for api in [&granted, &plain] {
        eventually("the API is back", PATIENCE, || api.attempt("GET", "/v1/agent/self", "").ok());
    }

    // An open connection must not keep the access, or the namespace, of a stopped container.
    let index = plain.get("/v1/catalog/nodes").index();
    let blocked = plain.begin("GET", &format!("/v1/catalog/nodes?index={index}"), "").unwrap();
    let _ = node.shoal(["restart", "-t", "0", "plain"]).ok();
    assert_ne!(Api::finish(blocked).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    assert_eq!(plain.get("/v1/agent/self").status, 200);
}

#[test]
fn the_address_needs_a_token_unless_the_node_says_otherwise() {
    let mesh = Mesh::with(&[&["--consul", "0.0.0.0:8500"]]);
    let node = &mesh.nodes[0];
    let api = Api::of(&mesh, node);
    let create = |role| node.shoal(["mesh", "token", "create", "--api", "--quiet", "--role", role]).ok();
    let token = create("reader").trim().to_owned();
    let reader = api.with_header(&format!("X-Consul-Token: {token}"));
    let id = node.json(&["mesh", "token", "ls", "--api"])[0]["id"].as_str().unwrap().to_owned();
    let operator_token = create("operator").trim().to_owned();
    let operator = api.with_header(&format!("Authorization: Bearer {operator_token}"));
    let read = |api: &Api| api.get("/v1/catalog/nodes").status;
    let write = |api: &Api| api.put("/v1/agent/service/register", r#"{"Name": "outside"}"#).status;
    assert_eq!([read(&api), read(&reader), write(&reader), write(&operator)], [403, 200, 403, 200]);
    assert_eq!(api.get(&format!("/v1/catalog/nodes?token={token}")).status, 200);

    let index = reader.get("/v1/catalog/nodes").index();
    let blocked = reader.begin("GET", &format!("/v1/catalog/nodes?index={index}"), "").unwrap();
    let _ = node.shoal(["mesh", "token", "revoke", "--api", &id]).ok();
    assert_eq!([Api::finish(blocked).unwrap().status, read(&reader)], [403, 403]);

    let restart = |flags: &[&str]| {
        let _ = node.shoal(["mesh", "down"]).ok();
        let _ = node.shoal(["mesh", "up", "--detach"]).args(flags).ok();
    };
    restart(&["--consul-anonymous", "read"]);
    assert_eq!([read(&api), write(&api)], [200, 403]);
    for header in ["Host: rebound.example:8500", "Origin: http://other.example"] {
        assert_eq!(read(&api.with_header(header)), 403, "{header}");
    }

    restart(&["--consul", "https://127.0.0.1:8501"]);
    let secure = node.host.cmd(rig::program("bin/consul")).args(["catalog", "nodes"]);
    let secure = secure.env("CONSUL_HTTP_ADDR", "https://127.0.0.1:8501");
    let secure = secure.env("CONSUL_CACERT", node.host.root().join("data/consul/certificate.pem"));
    assert!(secure.run().expect_failure().stderr.contains("Permission denied"));
    assert!(secure.env("CONSUL_HTTP_TOKEN", operator_token).ok().contains("n1"));
}

//! Validates the API's GET responses against its OpenAPI document, on a node with running services.

use crate::mesh::rig::{IMAGE, Node, PATIENCE};
use serde_json::{Value, json};

/// Values to substitute for path parameters.
const PARTS: [(&str, &str); 4] = [("{node}", "n1"), ("{table}", "instance"), ("{key}", "color"), ("{name}", "web")];

fn get(node: &Node, path: &str) -> String {
    let socket = node.host.root().join("run/node.sock");
    let curl =
        node.host.cmd("curl").args(["-sS", "--fail-with-body", "--max-time", "10", "--unix-socket"]).arg(&socket);
    curl.arg(format!("http://node{path}")).deadline(PATIENCE).ok()
}

/// Calls the GET endpoints and validates the responses. The mesh must run a service named `web`.
pub(crate) fn are_as_described(node: &Node) {
    let document: Value = serde_json::from_str(&get(node, "/v1/openapi.json")).expect("it is JSON");
    for kind in ["secret", "config"] {
        let _ = node.shoal([kind, "create", "web", "-"]).input("value").ok();
    }
    // A full id on this node needs no answer from other nodes, which may be late on a busy machine.
    let container = node.shoal(["create", IMAGE, "true"]).ok().trim().to_owned();
    let mut looked_at = 0;
    for (pattern, calls) in document["paths"].as_object().expect("calls by path") {
        // Skip the endpoints that need the name of an existing mirror, route or image. Also skip
        // `/v1/events`, because its response never ends.
        let skipped = ["/v1/mirrors/{name}", "/v1/http-routes/{name}", "/v1/images/pin", "/v1/events"];
        let upgrades = !calls["get"]["responses"]["101"].is_null();
        if calls["get"].is_null() || upgrades || skipped.contains(&pattern.as_str()) {
            continue;
        }
        if !calls["get"]["responses"]["101"].is_null() {
            continue;
        }
        let path = PARTS.iter().fold(pattern.clone(), |path, (part, name)| path.replace(part, name));
        let path = match path.as_str() {
            "/v1/containers/{id}" => format!("/v1/containers/{container}"),
            "/v1/observe/metrics" => format!("{path}?match=node_load1"),
            _ => path,
        };
        let said = get(node, &path);
        let schema = &calls["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        if schema.is_null() {
            continue;
        }
        let whole = json!({"allOf": [schema], "components": document["components"]});
        let validator = jsonschema::validator_for(&whole).unwrap_or_else(|error| panic!("{pattern}: {error}"));
        let said: Value = serde_json::from_str(&said).unwrap_or_else(|error| panic!("{path}: {error}: {said}"));
        let wrong: Vec<String> =
            validator.iter_errors(&said).map(|error| format!("{}: {error}", error.instance_path())).collect();
        assert!(wrong.is_empty(), "{path} answers something else than described: {wrong:#?}");
        looked_at += 1;
    }
    let _ = node.shoal(["rm", &container]).ok();
    assert!(looked_at >= 15, "{looked_at}");
}

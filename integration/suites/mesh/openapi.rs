//! Validates the API's GET responses against its OpenAPI document, on a node with running services.

use crate::mesh::rig::{IMAGE, Node, PATIENCE};
use serde_json::{Value, json};

/// Values to substitute for path parameters.
const PARTS: [(&str, &str); 4] = [("{node}", "n1"), ("{table}", "instance"), ("{key}", "color"), ("{name}", "web")];

/// Prints each violation of a schema. It uses Debian's python3-jsonschema, because the Rust crate
/// of that name takes long to compile.
const VALIDATE: &str = r#"
import json, sys
from jsonschema import Draft202012Validator as Validator
components, responses = json.load(sys.stdin)
for path, schema, body in responses:
    Validator.check_schema(schema)
    for error in Validator({"allOf": [schema], "components": components}).iter_errors(body):
        print(path, error.json_path, error.message)
"#;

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
    let _ = node.shoal(["create", "--name", "described", IMAGE, "true"]).ok();
    let _ = node.shoal(["project", "create", "described"]).ok();
    let mut responses = Vec::new();
    for (pattern, calls) in document["paths"].as_object().expect("calls by path") {
        // Skip the endpoints that need the name of an existing mirror, route or image. Also skip
        // `/v1/events`, because its response never ends.
        let skipped =
            ["/v1/mirrors/{name}", "/v1/jobs/{name}", "/v1/http-routes/{name}", "/v1/images/pin", "/v1/events"];
        let upgrades = !calls["get"]["responses"]["101"].is_null();
        let needs_stack = ["/v1/stacks/{name}/releases", "/v1/stacks/{name}/changes"].contains(&pattern.as_str());
        let needs_push = pattern == "/v1/registry/tags";
        let needs_job = pattern.starts_with("/v1/volume-backups/jobs/");
        if calls["get"].is_null()
            || upgrades
            || needs_stack
            || needs_push
            || needs_job
            || skipped.contains(&pattern.as_str())
        {
            continue;
        }
        if pattern == "/v1/consistent-kv" {
            let _ = node.shoal(["kv", "--consistent", "put", "color", "blue"]).ok();
        }
        if pattern.contains("{volume}") {
            let _ = node.shoal(["volume", "create", "inspected"]).ok();
        }
        let path = PARTS.iter().fold(pattern.clone(), |path, (part, name)| path.replace(part, name));
        let path = path.replace("{project}", "described").replace("{volume}", "inspected");
        let path = match path.as_str() {
            "/v1/containers/{id}" => "/v1/containers/described".to_owned(),
            "/v1/network-check" => format!("{path}?from=web&to=web"),
            "/v1/observe/metrics" => format!("{path}?match=node_load1"),
            "/v1/observe/query" => format!("{path}?query=node_load1"),
            "/v1/alert-rules/web" => "/v1/alert-rules/builtin".to_owned(),
            _ => path,
        };
        let body = get(node, &path);
        let schema = &calls["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        if schema.is_null() {
            continue;
        }
        let body: Value = serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body}"));
        responses.push(json!([path, schema, body]));
    }
    let _ = node.shoal(["rm", "described"]).ok();
    let _ = node.shoal(["project", "rm", "described"]).ok();
    let _ = node.shoal(["volume", "rm", "inspected"]).ok();
    assert!(responses.len() >= 15, "{}", responses.len());
    let input = json!([document["components"], responses]).to_string();
    let errors = integration::Cmd::new("/usr/bin/python3").args(["-c", VALIDATE]).input(input).ok();
    assert!(errors.is_empty(), "these responses differ from their description:\n{errors}");
}

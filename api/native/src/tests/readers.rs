//! Tests of the parts of responses that readers see.

use crate::handlers::endpoints;
use client::endpoint::Endpoint;
use client::payload::{JSON, Payload as _};
use client::public::MARK;
use client::redact::{Filter, Schemas};
use client::{Request as _, Text, request};
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn filter(endpoint: &'static Endpoint) -> Filter {
    Filter::new(endpoint, &access::Rights::of(access::Role::Reader)).unwrap()
}

fn text(endpoint: &'static Endpoint, response: &Value) -> String {
    let text = String::from_utf8(filter(endpoint).body(JSON, response.to_bytes())).unwrap();
    assert!(!text.contains("hunter2"), "{text}");
    text
}

fn schemas() -> impl Iterator<Item = (&'static str, Schemas)> {
    let public = endpoints().filter(|endpoint| endpoint.permission.is_for_readers());
    public.map(|endpoint| (endpoint.name, Schemas::of(endpoint)))
}

#[test]
fn readers_see_neither_token_nor_hook_of_a_floating_address() {
    let address = json!({"ip": "192.0.2.1", "token": "hunter2", "hook": "/hunter2", "holders": ["n1"]});
    let text = text(request::AddressList::ENDPOINT, &json!([address]));
    assert!(text.contains("192.0.2.1") && text.contains("n1"), "{text}");
}

#[test]
fn readers_see_no_credentials_of_routes() {
    let middlewares = json!([
        {"basic_auth": {"users": ["ann:hunter2"]}},
        {"forward_auth": {"address": "http://auth/?key=hunter2"}},
        {"headers": {"request": [["Authorization", "hunter2"]], "response": [["Server", "shop"]]}},
    ]);
    let text = text(request::HttpRouteGet::ENDPOINT, &json!({"route": {"middlewares": middlewares}}));
    assert!(text.contains(r#"["ann"]"#) && text.contains("shop") && text.contains("Authorization"), "{text}");
}

#[test]
fn readers_see_no_values_or_arguments_of_services_in_documents_rows_and_events() {
    let template = json!({
        "env": ["PASSWORD=hunter2", "EMPTY="], "args": ["hunter2"], "entrypoint": ["hunter2"], "new": "hunter2",
        "healthcheck": {"test": ["CMD", "hunter2"]}, "logging": {"options": {"token": "hunter2"}},
        "mounts": [{"driver_options": ["o=password=hunter2"]}],
    });
    let spec = json!({"template": template, "labels": {"key": "hunter2", "com.docker.stack.namespace": "shop"}});
    let service = json!({"spec": spec, "previous": spec});
    let row = json!({"table": "service", "body": service});
    let rows = json!([row, {"table": "conflict", "body": "hunter2"}, {"table": "service", "body": "hunter2"}]);
    for text in [
        text(request::ServiceGet::ENDPOINT, &json!({"service": service})),
        text(request::Rows::ENDPOINT, &rows),
        filter(request::Rows::ENDPOINT).event(&row.to_string()),
    ] {
        assert!(!text.contains("hunter2"), "{text}");
        assert!(text.contains(r#"["PASSWORD","EMPTY"]"#) && text.contains("shop"), "{text}");
    }
}

#[test]
fn readers_see_programs_without_arguments() {
    let details = json!({"command": ["db", "-p", "hunter2"], "processes": [{"command": "db -p hunter2"}]});
    let text = text(request::ContainerGet::ENDPOINT, &details);
    assert_eq!(text, r#"{"command":["db"],"processes":[{"command":"db"}]}"#);
}

#[test]
fn metrics_are_the_only_text_for_readers() {
    let media_type = Text::MEDIA_TYPE.split(';').next().unwrap();
    let public = schemas().filter(|(_, schemas)| schemas.content.get(media_type).is_some());
    let mut names: Vec<&str> = public.map(|(name, _)| name).collect();
    names.sort_unstable();
    assert_eq!(names, ["ClusterMetrics", "Metrics", "NodeMetrics"], "text is not redacted");
}

#[test]
fn every_type_with_text_states_whether_it_is_public() {
    fn has_unmarked_text(schema: &Value) -> bool {
        match schema {
            Value::Object(fields) if [MARK, "const", "enum"].iter().any(|key| fields.contains_key(*key)) => false,
            Value::Object(fields) => {
                fields.get("additionalProperties").is_some_and(Value::is_object)
                    || fields.values().any(has_unmarked_text)
            }
            Value::Array(items) => items.iter().any(has_unmarked_text),
            other => other == "string",
        }
    }
    let types = schemas().flat_map(|(_, schemas)| schemas.types.definitions);
    let unmarked = types.filter(|(_, schema)| has_unmarked_text(schema));
    let names: BTreeSet<String> = unmarked.map(|(name, _)| name).collect();
    assert!(names.is_empty(), "mark these types as node/client/src/public.rs describes: {names:?}");
}

#[test]
fn readers_can_only_compare_the_hashes_of_templates() {
    let history = json!({"template_hash": "hunter2", "trial": {"stage": "open", "stable": "hunter22"}});
    let view = json!({"revision": "hunter2", "rollout": {"revision": "hunter2"}, "service": {"history": history}});
    let shown: Value = serde_json::from_str(&text(request::ServiceGet::ENDPOINT, &view)).unwrap();
    assert_eq!(shown["revision"], shown["rollout"]["revision"]);
    assert_ne!(shown["revision"], shown["service"]["history"]["trial"]["stable"]);
    for (name, schema) in schemas().flat_map(|(_, schemas)| schemas.types.definitions) {
        let revision = &schema["properties"]["revision"];
        assert!(revision["type"] != "string" || revision[MARK] == "keyed", "{name}");
    }
}

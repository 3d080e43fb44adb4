//! Reduces the responses to readers to the parts that their types mark as public; see
//! [`client::public`]. All successful responses pass through here, so a new endpoint or field stays
//! hidden until it is marked. A project's viewers get what readers get. Its developers see the
//! objects in full whose type names their owner.

use crate::handlers::endpoints;
use access::{ProjectRole, Rights};
use axum::body::Body;
use client::endpoint::Endpoint;
use client::payload::{EVENTS, Payload as _};
use client::public::{MARK, Types, public_fields};
use client::{Text, request};
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::{Bytes, Frame};
use hyper::header::CONTENT_TYPE;
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use service::{FloatingAddress, InstanceRow, NodeFacts, NodePolicy, RolloutRow, ServiceRow, VolumeHome};
use std::collections::BTreeMap;
use std::sync::LazyLock;

static SCHEMAS: LazyLock<Schemas> = LazyLock::new(Schemas::generate);

struct Schemas {
    types: Types,
    /// The OpenAPI `content` of the response of each operation that readers may call.
    contents: BTreeMap<&'static str, Value>,
}

impl Schemas {
    fn generate() -> Self {
        let mut generator = SchemaGenerator::default();
        let public = endpoints().filter(|endpoint| endpoint.permission.is_for_readers());
        let contents = public.map(|endpoint| (endpoint.name, content(endpoint, &mut generator))).collect();
        let rows = json!({
            "service": generator.subschema_for::<ServiceRow>(),
            "rollout": generator.subschema_for::<RolloutRow>(),
            "rebalance": generator.subschema_for::<service::RebalanceRow>(),
            "instance": generator.subschema_for::<InstanceRow>(),
            "node-facts": generator.subschema_for::<NodeFacts>(),
            "node-policy": generator.subschema_for::<NodePolicy>(),
            "volume-home": generator.subschema_for::<VolumeHome>(),
            "volume-standby": generator.subschema_for::<service::StandbyRow>(),
            "loss": generator.subschema_for::<service::LossRow>(),
            "address": generator.subschema_for::<FloatingAddress>(),
            "audit": public_fields(&["at_ms", "who", "from", "what"]),
            "kv": {MARK: "all"},
        });
        Self { types: Types { definitions: generator.take_definitions(true), rows }, contents }
    }
}

/// Describes the responses of an operation, including the data of its events.
fn content(endpoint: &Endpoint, generator: &mut SchemaGenerator) -> Value {
    let mut content = (endpoint.response)(generator);
    if let Some(describe) = endpoint.events {
        content[EVENTS]["schema"] = describe(generator);
    }
    content
}

/// Returns the part of the response of `endpoint` that a caller with `rights` may see.
pub(crate) async fn answer(endpoint: &Endpoint, rights: Rights, response: Response<Body>) -> Response<Body> {
    if rights.is_operator() || endpoint.is_foreign || !endpoint.permission.is_for_readers() {
        return response;
    }
    let header = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let kind = header.unwrap_or_default();
    let content = SCHEMAS.contents.get(endpoint.name).unwrap_or(&Value::Null);
    let schema = &content[kind]["schema"];
    match kind {
        EVENTS => {
            let frame = move |frame: Frame<Bytes>| frame.map_data(|bytes| event(&bytes, schema, &rights));
            response.map(|body| Body::new(body.map_frame(frame)))
        }
        _ if kind == Text::MEDIA_TYPE || endpoint.is::<request::KvGet>() || endpoint.is::<request::ConsistentGet>() => {
            response
        }
        _ => {
            let (parts, body) = response.into_parts();
            let bytes = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            // A graph or a search can have megabytes, which would occupy a thread of the runtime.
            let redacted = tokio::task::spawn_blocking(move || document(&bytes, schema, &rights)).await;
            Response::from_parts(parts, redacted.unwrap_or_default().into())
        }
    }
}

/// Redacts a JSON document. Any other content becomes `null`.
fn document(bytes: &[u8], schema: &Value, rights: &Rights) -> String {
    let mut value: Value = serde_json::from_slice(bytes).unwrap_or_default();
    SCHEMAS.types.reduce(&mut value, schema, &|owner| rights.allows(ProjectRole::Developer, owner));
    value.to_string()
}

/// Redacts one server-sent event. Lines that begin with `data: ` contain JSON.
fn event(bytes: &[u8], schema: &Value, rights: &Rights) -> Bytes {
    let text = String::from_utf8_lossy(bytes);
    let lines = text.split('\n').map(|line| match line.strip_prefix("data: ") {
        Some(data) => format!("data: {}", document(data.as_bytes(), schema, rights)),
        None => line.to_owned(),
    });
    lines.collect::<Vec<_>>().join("\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply;
    use client::Request as _;

    async fn text(endpoint: &Endpoint, response: Response<Body>) -> String {
        let response = answer(endpoint, Rights::of(access::Role::Reader), response).await;
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        assert!(!text.contains("hunter2"), "{text}");
        text
    }

    #[tokio::test]
    async fn readers_see_neither_token_nor_hook_of_a_floating_address() {
        let address = json!({"ip": "192.0.2.1", "token": "hunter2", "hook": "/hunter2", "holders": ["n1"]});
        let text = text(request::AddressList::ENDPOINT, reply::ok(&json!([address]))).await;
        assert!(text.contains("192.0.2.1") && text.contains("n1"), "{text}");
    }

    #[tokio::test]
    async fn readers_see_no_credentials_of_routes() {
        let middlewares = json!([
            {"basic_auth": {"users": ["ann:hunter2"]}},
            {"forward_auth": {"address": "http://auth/?key=hunter2"}},
            {"headers": {"request": [["Authorization", "hunter2"]], "response": [["Server", "shop"]]}},
        ]);
        let text =
            text(request::HttpRouteGet::ENDPOINT, reply::ok(&json!({"route": {"middlewares": middlewares}}))).await;
        assert!(text.contains(r#"["ann"]"#) && text.contains("shop") && text.contains("Authorization"), "{text}");
    }

    #[tokio::test]
    async fn readers_see_no_values_or_arguments_of_services_in_documents_rows_and_events() {
        let template = json!({
            "env": ["PASSWORD=hunter2", "EMPTY="], "args": ["hunter2"], "entrypoint": ["hunter2"], "new": "hunter2",
            "healthcheck": {"test": ["CMD", "hunter2"]}, "logging": {"options": {"token": "hunter2"}},
            "mounts": [{"driver_options": ["o=password=hunter2"]}],
        });
        let spec = json!({"template": template, "labels": {"key": "hunter2", "com.docker.stack.namespace": "shop"}});
        let service = json!({"spec": spec, "previous": spec});
        let row = json!({"table": "service", "body": service});
        let rows = json!([row, {"table": "conflict", "body": "hunter2"}, {"table": "service", "body": "hunter2"}]);
        let event = node::operation::Event::Data { id: Some("7-1".into()), kind: "row".into(), json: row.to_string() };
        let events = Box::pin(futures::stream::iter([event]));
        for (endpoint, response) in [
            (request::ServiceGet::ENDPOINT, reply::ok(&json!({"service": service}))),
            (request::Rows::ENDPOINT, reply::ok(&rows)),
            (request::Rows::ENDPOINT, reply::events(events)),
        ] {
            let text = text(endpoint, response).await;
            assert!(text.contains(r#"["PASSWORD","EMPTY"]"#) && text.contains("shop"), "{text}");
        }
    }

    #[tokio::test]
    async fn readers_see_programs_without_arguments() {
        let details = json!({"command": ["db", "-p", "hunter2"], "processes": [{"command": "db -p hunter2"}]});
        let text = text(request::ContainerGet::ENDPOINT, reply::ok(&details)).await;
        assert_eq!(text, r#"{"command":["db"],"processes":[{"command":"db"}]}"#);
    }

    #[test]
    fn metrics_are_the_only_text_for_readers() {
        let media_type = Text::MEDIA_TYPE.split(';').next().unwrap();
        let public = SCHEMAS.contents.iter().filter(|(_, content)| content.get(media_type).is_some());
        let names: Vec<&str> = public.map(|(name, _)| *name).collect();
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
        let unmarked = SCHEMAS.types.definitions.iter().filter(|(_, schema)| has_unmarked_text(schema));
        let names: Vec<&String> = unmarked.map(|(name, _)| name).collect();
        assert!(names.is_empty(), "mark these types as node/client/src/public.rs describes: {names:?}");
    }
}

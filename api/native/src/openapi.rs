//! Generates the OpenAPI 3.1 document from the declared endpoints.

use client::ProblemDocument;
use client::endpoint::{Endpoint, QueryParameter};
use client::payload::{EVENTS, JSON};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};

/// The JSON pointer to the schema definitions in the document.
const SHAPES: &str = "/components/schemas";

/// Returns the OpenAPI 3.1 document for the whole API.
pub(crate) fn document(endpoints: impl Iterator<Item = &'static Endpoint>) -> Value {
    let mut paths = serde_json::Map::new();
    let mut shapes = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = SHAPES.into())
        .with_transform(RecursiveTransform(signed))
        .into_generator();
    for endpoint in endpoints {
        let path = endpoint.path.replace("{*", "{");
        let entry = paths.entry(path).or_insert_with(|| json!({}));
        entry[endpoint.method.to_lowercase()] = operation(endpoint, &mut shapes);
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "shoal node", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "x-foreign-routes": Vec::from_iter(crate::foreign::ROUTES.iter().map(|route| foreign(route.endpoint))),
        "components": {
            "schemas": shapes.take_definitions(true),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        // The empty `{}` entry makes authentication optional, because requests on the unix socket
        // need no token.
        "security": [{"token": []}, {}],
    })
}

/// Describes a route of another tool's API, whose own documents have the parameters.
fn foreign(Endpoint { method, path, permission, .. }: &Endpoint) -> Value {
    json!({"method": method, "path": path, "x-permission": permission.to_string()})
}

/// Rewrites unsigned integer formats to `int64`. OpenAPI defines only `int32` and `int64`, and code
/// generators treat other formats as `int32`.
fn signed(schema: &mut Schema) {
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.insert("format".to_owned(), "int64".into());
    }
}

fn operation(endpoint: &Endpoint, shapes: &mut SchemaGenerator) -> Value {
    let in_path = endpoint.path.split('/').filter_map(|part| part.strip_prefix('{'));
    let names = in_path.map(|name| name.trim_matches(['*', '}']));
    let mut parameters: Vec<Value> =
        names.map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})).collect();
    parameters.extend(endpoint.query.iter().map(parameter));
    let mut responses = json!({
        "default": {
            "description": "400: malformed request. 401: missing or invalid token. 403: insufficient role. 404: not found. \
                            409: already exists or changed concurrently. 422: rejected, see `detail`. 502: another node did not \
                            answer. 503: this node is shutting down, or a disk write timed out (check the result before retrying)",
            "content": {"application/problem+json": {"schema": shapes.subschema_for::<ProblemDocument>()}},
        },
    });
    let mut paragraphs = endpoint.docs.split(|line| line.is_empty()).map(|lines| lines.concat().trim().to_owned());
    let summary = paragraphs.next();
    if endpoint.protocol.is_some() {
        responses["101"] = json!({"description": paragraphs.next()});
    } else {
        let mut done = json!({"description": "done", "content": (endpoint.response)(shapes)});
        if endpoint.events.is_some() {
            done["content"][EVENTS] = json!({});
        }
        if endpoint.creates {
            responses["201"] = done.clone();
        }
        if !endpoint.creates || endpoint.query.iter().any(|parameter| parameter.name() == "dry_run") {
            responses["200"] = done;
        }
    }
    let mut operation = json!({
        "summary": summary,
        "operationId": endpoint.name,
        "parameters": parameters,
        "x-role": endpoint.permission.mesh_role().unwrap_or_default(),
        "x-permission": endpoint.permission.to_string(),
        "responses": responses,
    });
    if let Some(description) = paragraphs.next() {
        operation["description"] = description.into();
    }
    if let Some(describe) = endpoint.body {
        let mut content = describe(shapes);
        if let Ok(example) = serde_json::from_str(endpoint.example) {
            content[JSON]["example"] = example;
        }
        operation["requestBody"] = json!({"content": content, "required": endpoint.needs_body});
    }
    operation
}

fn parameter(parameter: &QueryParameter) -> Value {
    json!({
        "name": parameter.name(),
        "in": "query",
        "required": parameter.required,
        "description": parameter.description.trim(),
        "schema": {"type": parameter.kind},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handlers::endpoints;
    use crate::served::{Served, plain};

    #[test]
    fn examples_parse_as_request_bodies() {
        for Served { endpoint, decode, .. } in Served::all().into_iter().chain(client::connection_endpoints!(plain)) {
            let Endpoint { name, example, .. } = endpoint;
            let input = client::endpoint::Input { body: example.as_bytes().into(), ..Default::default() };
            if !example.is_empty() {
                assert_eq!(decode(&input).err(), None, "{name}");
            }
        }
    }

    #[test]
    fn document_has_every_route_and_referenced_schema() {
        let document = document(endpoints());
        let count: usize =
            document["paths"].as_object().unwrap().values().map(|path| path.as_object().unwrap().len()).sum();
        assert_eq!(count, endpoints().count());
        let text = document.to_string();
        let named = text.split("\"$ref\":\"#").skip(1).map(|rest| rest.split('"').next().unwrap());
        let missing: Vec<&str> = named.filter(|place| document.pointer(place).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
        assert!(document["components"]["schemas"].as_object().unwrap().len() > 40);
    }
}

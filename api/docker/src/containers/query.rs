//! Endpoints that describe containers: the list, `inspect`, `changes` and `top`.

use super::check;
use crate::context::Context;
use crate::document::{self, container::summary};
use crate::error::ApiError;
use crate::request::Request;
use crate::response::{JSON, Response};
use crate::version::Version;
use engine::Container;
use serde_json::{Value, json};
use std::io::Write;

/// The fields of the inspect document that docker leaves out when they are empty. Some clients
/// test only whether such a field is present.
const OPTIONAL: [(&str, &[&str]); 3] = [
    ("State", &["Health"]),
    ("Config", &["ExposedPorts", "Healthcheck", "MacAddress", "NetworkDisabled", "StopSignal", "StopTimeout"]),
    ("HostConfig", &["Annotations", "Init", "Mounts", "Sysctls", "Tmpfs"]),
];

pub(super) fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let engine = &context.engine;
    let last = request.number::<i64>("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|last| *last > 0);
    let mut conditions = request.filters()?;
    conditions.extend(["since", "before"].iter().filter_map(|key| Some(format!("{key}={}", request.query(key)?))));
    let row_text = |container: &Container| summary(engine, container).to_string();
    let rows = engine.list_cached(&context.rows, request.flag("all"), last, &check::filter(&conditions)?, row_text)?;
    let now = kernel::time::now();
    let size = request.flag("size");
    let mut body = Vec::with_capacity(rows.iter().map(|row| row.value.len() + 64).sum());
    body.push(b'[');
    for (at, row) in rows.iter().enumerate() {
        // Write the fields that change with time, then the cached object without its opening brace.
        body.extend_from_slice(if at == 0 { b"{\"Status\":" } else { b",{\"Status\":" });
        serde_json::to_writer(&mut body, &row.container.status_text(now)).map_err(std::io::Error::from)?;
        if size {
            let (own, whole) = engine.sizes(&row.container);
            write!(body, ",\"SizeRw\":{own},\"SizeRootFs\":{whole}")?;
        }
        body.push(b',');
        body.extend_from_slice(&row.value.as_bytes()[1..]);
    }
    body.extend_from_slice(b"]\n");
    Ok(Response::bytes(JSON, body))
}

pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let container = context.engine.find(request.name())?;
    let mut document = document::container::document(&context.engine, &container, request.flag("size"));
    document::container::sent::omit_zeros(&mut document["Config"]["Healthcheck"]);
    for (part, fields) in OPTIONAL {
        if let Some(part) = document[part].as_object_mut() {
            part.retain(|key, value| !(fields.contains(&key.as_str()) && is_empty(key, value)));
        }
    }
    if request.version < Version::v1(45) {
        add_id_to_aliases(&mut document, container.short_id());
    }
    Ok(Response::json(&document))
}

fn is_empty(field: &str, value: &Value) -> bool {
    match value {
        Value::Null => true,
        // For `Init`, docker tells `false` from "not set".
        Value::Bool(value) => !value && field != "Init",
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

/// Before version 1.45, `Aliases` includes the short id on each network that resolves names.
fn add_id_to_aliases(document: &mut Value, short_id: &str) {
    let networks = document["NetworkSettings"]["Networks"].as_object_mut();
    for endpoint in networks.into_iter().flat_map(|networks| networks.values_mut()) {
        if !endpoint["DNSNames"].is_null()
            && let Some(aliases) = endpoint["Aliases"].as_array_mut()
            && !aliases.iter().any(|alias| alias == short_id)
        {
            aliases.push(short_id.into());
        }
    }
}

pub(super) fn changes(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let kind = |letter: char| "CAD".find(letter);
    let changes = context.engine.diff(request.name())?;
    let changes: Vec<_> = changes.iter().map(|one| json!({"Path": one.path, "Kind": kind(one.kind)})).collect();
    Ok(Response::json(&(!changes.is_empty()).then_some(changes)))
}

pub(super) fn top(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let container = context.engine.find(request.name())?;
    if !container.state.status.is_active() {
        return Err(ApiError::conflict(format!("container {} is not running", container.id())));
    }
    let options: Vec<_> = request.query("ps_args").unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let mut rows = context.engine.top(&container, &options)?.into_iter();
    Ok(Response::json(&json!({"Titles": rows.next(), "Processes": rows.collect::<Vec<_>>()})))
}

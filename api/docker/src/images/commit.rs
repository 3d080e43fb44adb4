//! Creates an image from a container.

use super::names;
use crate::context::Context;
use crate::document::container::types::Words;
use crate::error::ApiError;
use crate::json;
use crate::request::Request;
use crate::response::Response;
use builder::plan::Instructions;
use engine::CommitOptions;
use hyper::StatusCode;
use oci::config::{ExecutionConfig, Healthcheck};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The members of the request's container config that an image can hold.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Body {
    user: String,
    exposed_ports: BTreeMap<String, Value>,
    env: Vec<String>,
    entrypoint: Option<Words>,
    cmd: Option<Words>,
    volumes: BTreeMap<String, Value>,
    working_dir: String,
    labels: BTreeMap<String, String>,
    stop_signal: String,
    healthcheck: Option<Healthcheck>,
    shell: Option<Words>,
    on_build: Vec<String>,
}

impl From<Body> for ExecutionConfig {
    fn from(body: Body) -> Self {
        let Body {
            user,
            exposed_ports,
            env,
            entrypoint,
            cmd,
            volumes,
            working_dir,
            labels,
            stop_signal,
            healthcheck,
            shell,
            on_build,
        } = body;
        // Clients decode the values of these two maps as empty objects, so store nothing else.
        let keys = |map: BTreeMap<String, Value>| map.into_keys().map(|key| (key, Map::new().into())).collect();
        Self {
            user,
            exposed_ports: keys(exposed_ports),
            env,
            entrypoint: entrypoint.map(|words| words.0),
            cmd: cmd.map(|words| words.0),
            volumes: keys(volumes),
            working_dir,
            labels,
            stop_signal: Some(stop_signal).filter(|signal| !signal.is_empty()),
            healthcheck,
            shell: shell.map(|words| words.0),
            on_build,
            extra: Map::new(),
        }
    }
}

/// Handles `POST /commit`.
pub(super) fn commit(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let body: Option<Body> = request.json_value()?.filter(|body| !body.is_null()).map(json::decode).transpose()?;
    let options = CommitOptions {
        name: names::new_name(request)?,
        author: request.query("author").unwrap_or_default().to_owned(),
        message: request.query("comment").unwrap_or_default().to_owned(),
        config: body.unwrap_or_default().into(),
        changes: Some(Arc::new(Instructions(request.queries("changes")))),
        no_pause: !request.flag_or("pause", true),
    };
    let id = context.engine.commit(request.query("container").unwrap_or_default(), &options)?;
    Ok(Response::json(&serde_json::json!({"Id": id})).status(StatusCode::CREATED))
}

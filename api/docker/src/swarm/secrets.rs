//! `/secrets` and `/configs`.

use super::filters::Filters;
use crate::context::Context;
use crate::document::secret::secret;
use crate::error::ApiError;
use crate::mesh_node::{check_version, connect, find_file, out_of_sequence, refuse};
use crate::request::Request;
use crate::response::Response;
use client::request::{ConfigData, SecretUpdate};
use client::view::{FileCreate, FileUpdate, FileView};
use client::{Client, ClientError};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;
use service::{FileKind, is_templated};
use std::collections::BTreeMap;

/// Docker's `SecretSpec` or `ConfigSpec`. It lacks `Debug`, so that the value cannot be logged.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct FileSpec {
    name: String,
    labels: BTreeMap<String, String>,
    /// The value, as base64.
    data: String,
    driver: Driver,
    templating: Driver,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Driver {
    name: String,
}

pub(super) fn list(kind: FileKind, context: &Context, request: &Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let filters = Filters::of(request, &["id", "name", "names", "label"])?;
    let mut views = client.list_files(kind)?;
    views.retain(|view| {
        filters.id_and_name(&view.id, &view.name)
            && filters.any("names", |name| name == view.name)
            && filters.labels("label", &view.labels)
    });
    // A config that this node cannot decrypt, or that was just removed, is listed without its
    // value.
    let document = |view: &FileView| secret(view, value(&client, kind, view).ok().flatten().as_deref());
    Ok(Response::json(&views.iter().map(document).collect::<Vec<_>>()))
}

pub(super) fn inspect(kind: FileKind, context: &Context, request: &Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_file(&client, kind, request.name())?;
    Ok(Response::json(&secret(&view, value(&client, kind, &view)?.as_deref())))
}

/// Returns the value of a config, or `None` for a secret.
fn value(client: &Client, kind: FileKind, view: &FileView) -> Result<Option<Vec<u8>>, ClientError> {
    match kind {
        FileKind::Secret => Ok(None),
        FileKind::Config => Ok(Some(client.call(&ConfigData { name: view.name.clone() })?.0)),
    }
}

pub(super) fn create(kind: FileKind, context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let FileSpec { name, labels, data, driver, templating } = request.json()?;
    refuse(&[(!driver.name.is_empty(), "Driver is not supported: the mesh stores the value itself")])?;
    let templated = is_templated(&templating.name).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let change = client.create_file(kind, FileCreate { name, labels, data, templated }, false)?;
    Ok(Response::json(&json!({"ID": change.file.id})).status(StatusCode::CREATED))
}

pub(super) fn update(kind: FileKind, context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let FileSpec { name, labels, data, driver, templating } = request.json()?;
    let view = find_file(&client, kind, request.name())?;
    check_version(request, &kind.to_string(), view.generation)?;
    let update =
        |body| SecretUpdate { name: view.name.clone(), generation: Some(view.generation), dry_run: false, body };
    // `docker stack deploy` sends the value again. The node never returns a secret's value, so ask
    // it whether storing the given one would change anything.
    let is_new_value = || {
        let update = update(FileUpdate { labels: None, data: Some(data.clone()) });
        client.update_file(kind, SecretUpdate { dry_run: true, ..update }).map(|change| change.changed)
    };
    if name != view.name
        || !driver.name.is_empty()
        || !templating.name.is_empty() && is_templated(&templating.name) != Ok(view.templated)
        || !data.is_empty() && is_new_value()?
    {
        return Err(ApiError::bad_request("only updates to Labels are allowed"));
    }
    match client.update_file(kind, update(FileUpdate { labels: Some(labels), data: None })) {
        Ok(_) => Ok(Response::empty(StatusCode::OK)),
        Err(ClientError::Refused { status: 409, .. }) => Err(out_of_sequence()),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn remove(kind: FileKind, context: &Context, request: &Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_file(&client, kind, request.name())?;
    match client.remove_file(kind, &view.name, false) {
        Ok(_) => Ok(Response::no_content()),
        // A service uses it. Docker reports that with status 400.
        Err(ClientError::Refused { status: 409, detail }) => Err(ApiError::bad_request(detail)),
        Err(error) => Err(error.into()),
    }
}

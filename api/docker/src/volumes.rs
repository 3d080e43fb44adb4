//! Endpoints for volumes.

use crate::connection::{delete, get, post};
use crate::context::Context;
use crate::document::volume::inspect as document;
use crate::error::ApiError;
use crate::mesh_node;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use axum::Router;
use engine::filter::{ListFilter, boolean};
use engine::host::objects::prune_filter;
use engine::volume::Error;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/volumes", get(list))
        .route("/volumes/{name}", get(inspect))
        .route("/volumes/create", post(create))
        .route("/volumes/prune", post(prune))
        .route("/volumes/{name}", delete(remove))
}

fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let volumes = context.engine.volumes();
    let found = context.engine.list_volumes(&ListFilter::volumes(&request.filters()?)?)?;
    let documents: Value = found.iter().map(|volume| document(&volumes, volume)).collect();
    Ok(Response::json(&json!({"Volumes": documents, "Warnings": null})))
}

fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let volumes = context.engine.volumes();
    Ok(Response::json(&document(&volumes, &volumes.require(request.name())?)))
}

/// The body of `POST /volumes/create`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Create {
    name: String,
    driver: String,
    driver_opts: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
    cluster_volume_spec: Option<Value>,
}

fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Create { name, driver, driver_opts, labels, cluster_volume_spec } = request.json()?;
    if !matches!(driver.as_str(), "" | "local") {
        return Err(ApiError::not_found(format!(
            "create {name}: plugin {driver:?} not found: the only driver is local"
        )));
    }
    if cluster_volume_spec.is_some() {
        return Err(ApiError::bad_request("cluster volumes (ClusterVolumeSpec) are not supported"));
    }
    let volume = context.engine.create_volume(&name, &driver_opts, &labels)?;
    Ok(Response::json(&document(&context.engine.volumes(), &volume)).status(StatusCode::CREATED))
}

fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let volumes = context.engine.volumes();
    let name = request.name();
    match context.engine.remove_volume(name) {
        Ok(volume) => {
            if volume.is_kept()
                && let Err(error) = mesh_node::client(context).forget_volume(name)
            {
                tracing::warn!("failed to tell the mesh that volume {name} is gone: {error}");
            }
            Ok(Response::no_content())
        }
        Err(Error::NotFound { .. }) if request.flag("force") => Ok(Response::no_content()),
        Err(Error::InUse { .. }) => {
            let users = volumes.users(name)?.join(", ");
            Err(ApiError::conflict(format!("remove {name}: volume is in use - [{users}]")))
        }
        Err(error) => Err(error.into()),
    }
}

fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    // Since version 1.42, named volumes are removed only with the filter `all=true`.
    let mut all = request.version < Version::v1(42);
    let mut conditions = Vec::new();
    for condition in request.filters()? {
        match condition.strip_prefix("all=") {
            Some(value) => all = boolean("all", value)?,
            None => conditions.push(condition),
        }
    }
    let (names, bytes) = context.engine.prune_volumes(all, &prune_filter(&conditions)?)?;
    Ok(Response::json(&json!({"VolumesDeleted": names, "SpaceReclaimed": bytes})))
}

//! Endpoints for images and registries.

mod archive;
mod build;
mod build_cache;
mod commit;
mod describe;
mod list;
mod names;
mod progress;
mod pull;
mod push;
mod registry;
mod remove;

pub(crate) use build_cache::usage as build_cache_usage;
pub(crate) use list::disk_usage;

use crate::connection::{delete, get, post};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use axum::Router;
use hyper::StatusCode;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/images/json", get(list::list))
        .route("/images/{name}/json", get(describe::inspect))
        .route("/images/{name}/history", get(describe::history))
        .route("/images/get", get(archive::save_many))
        .route("/images/{name}/get", get(archive::save_one))
        .route("/images/search", get(registry::search))
        .route("/images/create", post(create))
        .route("/images/load", post(archive::load))
        .route("/images/prune", post(remove::prune))
        .route("/images/{name}/push", post(push::push))
        .route("/images/{name}/tag", post(tag))
        .route("/images/{name}", delete(remove::remove))
        .route("/commit", post(commit::commit))
        .route("/auth", post(registry::login))
        .route("/distribution/{name}/json", get(registry::describe))
        .route("/build", post(build::build))
        .route("/session", post(build::session))
        .route("/build/prune", post(build_cache::prune))
}

fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    match (request.query("fromImage"), request.query("fromSrc")) {
        (Some(name), _) => pull::pull(context, request, name),
        (None, Some("-")) => archive::import(context, request),
        (None, Some(_)) => Err(ApiError::not_implemented(
            "importing from a URL is not supported: download the archive and send it with fromSrc=-",
        )),
        (None, None) => Err(ApiError::bad_request("either fromImage or fromSrc is required")),
    }
}

fn tag(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let target = names::new_name(request)?.ok_or_else(|| ApiError::bad_request("invalid reference format"))?;
    context.images()?.tag(request.name(), &target)?;
    Ok(Response::empty(StatusCode::CREATED))
}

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

use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use crate::router::Route;
use hyper::StatusCode;

pub(crate) const ROUTES: &[Route] = &[
    Route::get("/images/json", list::list),
    Route::get("/images/{name}/json", describe::inspect),
    Route::get("/images/{name}/history", describe::history),
    Route::get("/images/get", archive::save_many),
    Route::get("/images/{name}/get", archive::save_one),
    Route::get("/images/search", search),
    Route::post("/images/create", create),
    Route::post("/images/load", archive::load),
    Route::post("/images/prune", remove::prune),
    Route::post("/images/{name}/push", push::push),
    Route::post("/images/{name}/tag", tag),
    Route::delete("/images/{name}", remove::remove),
    Route::post("/commit", commit::commit),
    Route::post("/auth", registry::login),
    Route::get("/distribution/{name}/json", registry::describe),
    Route::post("/build", build::build),
    Route::post("/session", build::session),
    Route::post("/build/prune", build_cache::prune),
];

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

fn search(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Err(ApiError::not_implemented("shoal cannot search registries: use the registry's web site"))
}

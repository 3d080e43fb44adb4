//! Endpoints that create, list, start, stop and remove containers.

mod check;
pub(crate) mod create;
mod lifecycle;
mod query;
mod resources;
mod stats;

pub(crate) use create::networks::endpoint;

use crate::router::Route;

pub(crate) const ROUTES: &[Route] = &[
    Route::post("/containers/create", create::create),
    Route::get("/containers/json", query::list),
    Route::get("/containers/{name}/json", query::inspect),
    Route::get("/containers/{name}/changes", query::changes),
    Route::get("/containers/{name}/top", query::top),
    Route::get("/containers/{name}/stats", stats::stats),
    Route::post("/containers/{name}/start", lifecycle::start),
    Route::post("/containers/{name}/stop", lifecycle::stop),
    Route::post("/containers/{name}/restart", lifecycle::restart),
    Route::post("/containers/{name}/kill", lifecycle::kill),
    Route::post("/containers/{name}/pause", lifecycle::pause),
    Route::post("/containers/{name}/unpause", lifecycle::unpause),
    Route::post("/containers/{name}/rename", lifecycle::rename),
    Route::post("/containers/{name}/update", lifecycle::update),
    Route::delete("/containers/{name}", lifecycle::remove),
    Route::post("/containers/prune", lifecycle::prune),
];

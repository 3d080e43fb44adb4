//! Endpoints that create, list, start, stop and remove containers.

mod check;
pub(crate) mod create;
mod lifecycle;
mod query;
mod resources;
mod stats;

pub(crate) use create::networks::endpoint;

use crate::connection::{delete, get, post};
use axum::Router;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/containers/create", post(create::create))
        .route("/containers/json", get(query::list))
        .route("/containers/{name}/json", get(query::inspect))
        .route("/containers/{name}/changes", get(query::changes))
        .route("/containers/{name}/top", get(query::top))
        .route("/containers/{name}/stats", get(stats::stats))
        .route("/containers/{name}/start", post(lifecycle::start))
        .route("/containers/{name}/stop", post(lifecycle::stop))
        .route("/containers/{name}/restart", post(lifecycle::restart))
        .route("/containers/{name}/kill", post(lifecycle::kill))
        .route("/containers/{name}/pause", post(lifecycle::pause))
        .route("/containers/{name}/unpause", post(lifecycle::unpause))
        .route("/containers/{name}/rename", post(lifecycle::rename))
        .route("/containers/{name}/update", post(lifecycle::update))
        .route("/containers/{name}", delete(lifecycle::remove))
        .route("/containers/prune", post(lifecycle::prune))
}

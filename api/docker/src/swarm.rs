//! Swarm's endpoints, translated to the API of the local mesh node.

mod cluster;
mod container_spec;
mod filters;
mod logs;
mod merge;
mod nodes;
mod secrets;
mod services;
pub(crate) mod spec;
mod tasks;

pub(crate) use cluster::{info, ping_header};

use crate::connection::{delete, get, post};
use axum::Router;
use service::FileKind::{Config, Secret};

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/swarm", get(cluster::inspect))
        .route("/swarm/init", post(cluster::init))
        .route("/swarm/join", post(cluster::join))
        .route("/swarm/leave", post(cluster::leave))
        .route("/swarm/update", post(cluster::update))
        .route("/swarm/unlock", post(cluster::unlock))
        .route("/swarm/unlockkey", get(cluster::unlock))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{name}", get(services::inspect))
        .route("/services/{name}/update", post(services::update))
        .route("/services/{name}", delete(services::remove))
        .route("/services/{name}/logs", get(logs::of_service))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{name}", get(tasks::inspect))
        .route("/tasks/{name}/logs", get(logs::of_task))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{name}", get(nodes::inspect))
        .route("/nodes/{name}/update", post(nodes::update))
        .route("/nodes/{name}", delete(nodes::remove))
        .route("/secrets", get(|context, request| secrets::list(Secret, context, request)))
        .route("/secrets/create", post(|context, request| secrets::create(Secret, context, request)))
        .route("/secrets/{name}", get(|context, request| secrets::inspect(Secret, context, request)))
        .route("/secrets/{name}/update", post(|context, request| secrets::update(Secret, context, request)))
        .route("/secrets/{name}", delete(|context, request| secrets::remove(Secret, context, request)))
        .route("/configs", get(|context, request| secrets::list(Config, context, request)))
        .route("/configs/create", post(|context, request| secrets::create(Config, context, request)))
        .route("/configs/{name}", get(|context, request| secrets::inspect(Config, context, request)))
        .route("/configs/{name}/update", post(|context, request| secrets::update(Config, context, request)))
        .route("/configs/{name}", delete(|context, request| secrets::remove(Config, context, request)))
}

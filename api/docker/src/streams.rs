//! Endpoints that carry the input and output of containers: attach, exec, logs and wait.

mod attach;
mod exec;
pub(crate) mod frame;
mod logs;
mod relay;
mod wait;

use crate::connection::{get, post};
use axum::Router;

pub(crate) use attach::console_size;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/containers/{name}/attach", post(attach::attach))
        .route("/containers/{name}/resize", post(attach::resize))
        .route("/containers/{name}/wait", post(wait::wait))
        .route("/containers/{name}/logs", get(logs::logs))
        .route("/containers/{name}/exec", post(exec::create))
        .route("/exec/{name}/start", post(exec::start))
        .route("/exec/{name}/resize", post(exec::resize))
        .route("/exec/{name}/json", get(exec::inspect))
}

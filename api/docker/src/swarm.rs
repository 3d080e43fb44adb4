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

use crate::router::Route;
use service::FileKind::{Config, Secret};

pub(crate) const ROUTES: &[Route] = &[
    Route::get("/swarm", cluster::inspect),
    Route::post("/swarm/init", cluster::init),
    Route::post("/swarm/join", cluster::join),
    Route::post("/swarm/leave", cluster::leave),
    Route::post("/swarm/update", cluster::update),
    Route::post("/swarm/unlock", cluster::unlock),
    Route::get("/swarm/unlockkey", cluster::unlock),
    Route::get("/services", services::list),
    Route::post("/services/create", services::create),
    Route::get("/services/{name}", services::inspect),
    Route::post("/services/{name}/update", services::update),
    Route::delete("/services/{name}", services::remove),
    Route::get("/services/{name}/logs", logs::of_service),
    Route::get("/tasks", tasks::list),
    Route::get("/tasks/{name}", tasks::inspect),
    Route::get("/tasks/{name}/logs", logs::of_task),
    Route::get("/nodes", nodes::list),
    Route::get("/nodes/{name}", nodes::inspect),
    Route::post("/nodes/{name}/update", nodes::update),
    Route::delete("/nodes/{name}", nodes::remove),
    Route::get("/secrets", |context, request| secrets::list(Secret, context, request)),
    Route::post("/secrets/create", |context, request| secrets::create(Secret, context, request)),
    Route::get("/secrets/{name}", |context, request| secrets::inspect(Secret, context, request)),
    Route::post("/secrets/{name}/update", |context, request| secrets::update(Secret, context, request)),
    Route::delete("/secrets/{name}", |context, request| secrets::remove(Secret, context, request)),
    Route::get("/configs", |context, request| secrets::list(Config, context, request)),
    Route::post("/configs/create", |context, request| secrets::create(Config, context, request)),
    Route::get("/configs/{name}", |context, request| secrets::inspect(Config, context, request)),
    Route::post("/configs/{name}/update", |context, request| secrets::update(Config, context, request)),
    Route::delete("/configs/{name}", |context, request| secrets::remove(Config, context, request)),
];

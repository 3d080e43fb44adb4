//! Endpoints that carry the input and output of containers: attach, exec, logs and wait.

mod attach;
mod exec;
pub(crate) mod frame;
mod logs;
mod relay;
mod wait;

use crate::router::Route;

pub(crate) use attach::console_size;

pub(crate) const ROUTES: &[Route] = &[
    Route::post("/containers/{name}/attach", attach::attach),
    Route::post("/containers/{name}/resize", attach::resize),
    Route::post("/containers/{name}/wait", wait::wait),
    Route::get("/containers/{name}/logs", logs::logs),
    Route::post("/containers/{name}/exec", exec::create),
    Route::post("/exec/{name}/start", exec::start),
    Route::post("/exec/{name}/resize", exec::resize),
    Route::get("/exec/{name}/json", exec::inspect),
];

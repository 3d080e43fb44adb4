//! `GET /containers/{name}/stats`.

use crate::context::Context;
use crate::document::stats::document;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::{JSON, Response};
use engine::container::record::Status;
use engine::{Container, Engine, EngineError, Sample};
use std::time::Duration;

/// The time between two samples, as in docker.
const PERIOD: Duration = Duration::from_secs(1);

pub(super) fn stats(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let stream = request.flag_or("stream", true);
    let one_shot = request.flag("one-shot");
    if stream && one_shot {
        return Err(ApiError::bad_request("cannot have stream=true and one-shot=true"));
    }
    let engine = context.engine.clone();
    let hangup = request.hangup();
    let mut container = engine.find(request.name())?;
    let host_memory = kernel::machine::memory_bytes();
    let mut now = sample(&engine, &container);
    let mut before = None;
    if !stream {
        // The client needs two samples to compute the CPU usage.
        if !one_shot && now.is_some() && !hangup.wait(PERIOD) {
            container = engine.load(container.id())?;
            before = std::mem::replace(&mut now, sample(&engine, &container));
        }
        return Ok(Response::json(&document(&container, now.as_ref(), before.as_ref(), host_memory)));
    }
    // As in docker, the stream goes on while the container is stopped, and ends when it is removed.
    Ok(Response::stream(JSON, move |output| {
        while output.json_line(&document(&container, now.as_ref(), before.as_ref(), host_memory)).is_ok()
            && !hangup.wait(PERIOD)
        {
            let started = container.state.started;
            container = match engine.load(container.id()) {
                Err(EngineError::NoSuchContainer { .. }) => break,
                loaded => loaded?,
            };
            // A restart resets the counters, so the earlier sample cannot be compared with them.
            before = std::mem::replace(&mut now, sample(&engine, &container));
            before = before.filter(|_| container.state.started == started && now.is_some());
        }
        Ok(())
    }))
}

/// Returns `None` if the container has no process.
fn sample(engine: &Engine, container: &Container) -> Option<Sample> {
    matches!(container.state.status, Status::Running | Status::Paused).then(|| engine.sample(container))
}

//! Endpoints that start, stop, change and remove containers.

use super::{check, resources};
use crate::context::Context;
use crate::document::container::types::{HostConfig, Resources};
use crate::error::ApiError;
use crate::json::decode;
use crate::request::Request;
use crate::response::Response;
use engine::container::record::Status;
use engine::{Container, EngineError, Pruned};
use hyper::StatusCode;
use serde_json::{Value, json};
use std::io::Read;

/// The longest body that `start` accepts. As in docker, `{}` and `null` are allowed.
const START_BODY_BYTES_MAX: u64 = 7;

pub(super) fn start(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if std::io::copy(&mut request.body().take(START_BODY_BYTES_MAX + 1), &mut std::io::sink())? > START_BODY_BYTES_MAX {
        return Err(ApiError::bad_request(
            "starting container with non-empty request body was deprecated since API v1.22 and removed in v1.24",
        ));
    }
    if request.query("checkpoint").is_some() {
        return Err(ApiError::bad_request("starting a container from a checkpoint is not supported"));
    }
    let container = context.engine.find(request.name())?;
    match container.state.status {
        Status::Paused => return Err(ApiError::conflict("cannot start a paused container, try unpause instead")),
        Status::Running | Status::Restarting if container.monitored => {
            return Ok(Response::empty(StatusCode::NOT_MODIFIED));
        }
        _ => {}
    }
    match context.engine.start_if_stopped(container.id()) {
        Ok(None) => Ok(Response::empty(StatusCode::NOT_MODIFIED)),
        Ok(Some(warnings)) => Ok(started(&container, &warnings)),
        Err(error) => {
            if container.record.config.remove {
                // Docker also removes an `AutoRemove` container that fails to start.
                context.engine.remove(container.id(), false, true).ok();
            }
            Err(error.into())
        }
    }
}

/// Logs the warnings of a start, because docker's answer has no place for them.
fn started(container: &Container, warnings: &[String]) -> Response {
    for warning in warnings {
        tracing::warn!(container = container.name(), "{warning}");
    }
    Response::no_content()
}

pub(super) fn stop(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let timeout = timeout(request)?;
    let container = context.engine.find(request.name())?;
    let is_running = container.state.status.is_active();
    // Also stop a container whose monitor was killed, so that its restart policy no longer applies.
    if is_running || container.abandoned {
        match context.engine.stop(container.id(), signal(request)?, timeout) {
            // The container has exited and removed itself in the meantime.
            Ok(()) | Err(EngineError::NoSuchContainer { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Response::empty(if is_running { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED }))
}

pub(super) fn restart(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let timeout = timeout(request)?;
    let container = context.engine.find(request.name())?;
    Ok(started(&container, &context.engine.restart(container.id(), signal(request)?, timeout)?))
}

fn signal(request: &Request) -> Result<Option<&str>, ApiError> {
    request.query("signal").map(check::signal).transpose()
}

/// Reads the seconds to wait before SIGKILL. Every negative number means "wait forever".
fn timeout(request: &Request) -> Result<Option<i64>, ApiError> {
    Ok(request.number::<i64>("t")?.map(|seconds| seconds.max(-1)))
}

pub(super) fn kill(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let container = context.engine.find(request.name())?;
    let kill = |signal: Option<&str>| {
        context.engine.kill(container.id(), signal.unwrap_or("KILL")).map_err(|error| with_id(error, &container))
    };
    signal(request).and_then(kill).map_err(|ApiError { status, message }| {
        ApiError::new(status, format!("cannot kill container: {}: {message}", request.name()))
    })?;
    Ok(Response::no_content())
}

pub(super) fn pause(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let container = context.engine.find(request.name())?;
    context.engine.pause(container.id()).map_err(|error| with_id(error, &container))?;
    Ok(Response::no_content())
}

pub(super) fn unpause(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let container = context.engine.find(request.name())?;
    context.engine.unpause(container.id()).map_err(|error| with_id(error, &container))?;
    Ok(Response::no_content())
}

/// Converts an error. One about the container's state names the container by its id, as in docker.
fn with_id(error: EngineError, container: &Container) -> ApiError {
    match error {
        EngineError::State { reason, .. } => EngineError::State { name: container.id().to_owned(), reason }.into(),
        other => other.into(),
    }
}

pub(super) fn rename(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let name = request.query("name").ok_or_else(|| ApiError::bad_request("Neither old nor new names may be empty"))?;
    context.engine.rename(request.name(), check::name(name)?)?;
    Ok(Response::no_content())
}

pub(super) fn update(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let body: Value = request.json()?;
    let wanted: Resources = decode(body.clone())?;
    let host: HostConfig = decode(body)?;
    let mut warnings = resources::check(&wanted)?;
    let fixed = [
        ("CgroupParent", !host.cgroup_parent.is_empty()),
        ("Devices", !host.devices.is_empty()),
        ("DeviceCgroupRules", !host.device_cgroup_rules.is_empty()),
        ("DeviceRequests", host.device_requests.is_some_and(|requests| !requests.is_empty())),
        ("Ulimits", !host.ulimits.is_empty()),
    ];
    let fixed = fixed.iter().filter(|(_, is_set)| *is_set);
    warnings.extend(fixed.map(|(field, _)| format!("{field} cannot be updated and stays unchanged")));
    let restart = (!host.restart_policy.name.is_empty()).then(|| resources::restart_policy(&host.restart_policy));
    warnings.extend(context.engine.update(
        request.name(),
        &|limits| resources::apply(&wanted, limits),
        restart.transpose()?,
    )?);
    Ok(Response::json(&json!({"Warnings": (!warnings.is_empty()).then_some(warnings)})))
}

pub(super) fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if request.flag("link") {
        return Err(ApiError::bad_request("removing a link is not supported: create the container again without it"));
    }
    let engine = &context.engine;
    let name = request.name();
    let Err(error) = engine.remove(name, request.flag("force"), request.flag("v")) else {
        return Ok(Response::no_content());
    };
    let container = engine.find(name).ok().filter(|_| matches!(error, EngineError::State { .. }));
    let Some(container) = container.filter(|container| container.state.status.is_active()) else {
        return Err(error.into());
    };
    let reason = match container.state.status {
        Status::Paused => "paused and must be unpaused first".to_owned(),
        status => format!("{}: stop the container before removing or force remove", status.as_str()),
    };
    Err(ApiError::conflict(format!("cannot remove container {name:?}: container is {reason}")))
}

pub(super) fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let filters = request.filters()?;
    let mut keys = filters.iter().filter_map(|filter| filter.split('=').next());
    if let Some(key) = keys.find(|key| !["label", "label!", "until"].contains(key)) {
        return Err(check::invalid_filter(key));
    }
    let Pruned { removed, bytes, failures } = context.engine.prune(&filters)?;
    for failure in failures {
        tracing::warn!("failed to prune a container: {}", text::error::chain(&failure));
    }
    Ok(Response::json(&json!({"ContainersDeleted": (!removed.is_empty()).then_some(removed), "SpaceReclaimed": bytes})))
}

//! `POST /containers/create`.

pub(crate) mod body;
mod mounts;
pub(super) mod networks;
mod security;
#[cfg(test)]
mod tests;

pub(crate) use body::{health_check, ulimit};
pub(crate) use mounts::long_form;

use crate::context::Context;
use crate::error::ApiError;
use crate::overlays;
use crate::request::Request;
use crate::response::Response;
use body::Wanted;
use container::{Mount, MountKind, NetworkRef};
use engine::{Engine, EngineError};
use hyper::StatusCode;
use serde_json::json;
use text::error::chain;

pub(super) fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let engine = &context.engine;
    let body = request.json()?;
    let mut wanted = Wanted::parse(body, request.query("name"), request.query("platform"))?;
    let mut networks = wanted.config.networks.iter().filter_map(NetworkRef::name);
    networks.try_for_each(|name| overlays::check_attachable(engine, name))?;
    service::BackupPolicy::of_container(&wanted.config)
        .map_err(|error| ApiError::bad_request(format!("invalid backup policy: {}: {error}", error.key)))?;
    let created = complete(engine, &mut wanted).and_then(|()| engine.create(&wanted.config));
    let created = created.map_err(|error| refusal(error, &wanted.config.image))?;
    let sized = wanted.terminal_size.map_or(Ok(()), |size| engine.set_initial_size(&created.id, size));
    let saved = sized.and_then(|()| wanted.sent.save(engine, &created.id, wanted.config.remove));
    if let Err(error) = saved.and_then(|()| label_volumes(engine, &created.id, &wanted)) {
        engine.remove(&created.id, false, true).ok();
        return Err(error.into());
    }
    let warnings: Vec<_> = wanted.warnings.into_iter().chain(created.warnings).map(capitalized).collect();
    Ok(Response::json(&json!({"Id": created.id, "Warnings": warnings})).status(StatusCode::CREATED))
}

fn capitalized(mut text: String) -> String {
    text.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
    text
}

/// Adds the parts of the configuration that depend on the image or on other containers.
fn complete(engine: &Engine, wanted: &mut Wanted) -> Result<(), EngineError> {
    let config = &mut wanted.config;
    if wanted.needs_image_command {
        config.args = engine.image_of(config)?.defaults.cmd;
    }
    // As in docker, a shared namespace follows its container through a rename.
    for joined in config.joined_containers_mut() {
        if let Ok(other) = engine.find(joined) {
            other.id().clone_into(joined);
        }
    }
    // An entry of `Config.Volumes` gets an anonymous volume only if nothing else is mounted there.
    let mut taken = config.mounts.clone();
    for text in &config.volumes_from {
        let other = engine.find(text.split(':').next().unwrap_or_default())?;
        taken.extend(other.record.config.mounts.into_iter().filter(|mount| mount.kind != MountKind::Tmpfs));
    }
    let is_free = |own: &Mount| !taken.iter().any(|mount| is_same_path(&mount.target, &own.target));
    config.mounts.extend(wanted.volumes.drain(..).filter(is_free));
    Ok(())
}

fn is_same_path(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Applies `VolumeOptions.Labels` to the volumes that were created with the container `id`.
fn label_volumes(engine: &Engine, id: &str, wanted: &Wanted) -> Result<(), EngineError> {
    if wanted.volume_labels.is_empty() {
        return Ok(());
    }
    let volumes = engine.volumes();
    for mount in &engine.load(id)?.record.config.mounts {
        if let Some(labels) = wanted.volume_labels.get(&mount.target)
            && volumes.find(&mount.source)?.maker == id
        {
            labels.iter().try_for_each(|(key, value)| volumes.label(&mount.source, key, value))?;
        }
    }
    Ok(())
}

/// Converts the engine's error. Only a missing image gives status 404, because clients answer that
/// status with a pull.
fn refusal(error: EngineError, image: &str) -> ApiError {
    match error {
        EngineError::Image { missing: true, .. } => {
            let has_version = image.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
            ApiError::not_found(format!("No such image: {image}{}", if has_version { "" } else { ":latest" }))
        }
        EngineError::Image { .. } if image.parse::<oci::Reference>().is_err() => {
            ApiError::bad_request(format!("invalid reference format: {}", chain(&error)))
        }
        EngineError::NoSource { .. } => {
            ApiError::bad_request(format!("invalid mount config for type \"bind\": {}", chain(&error)))
        }
        other => match ApiError::from(other) {
            ApiError { status: StatusCode::NOT_FOUND, message } => ApiError::bad_request(message),
            error => error,
        },
    }
}

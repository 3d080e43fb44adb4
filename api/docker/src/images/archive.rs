//! Images in tar archives: save, load and import.

use super::{names, progress};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::{JSON, Response};
use builder::plan::Instructions;
use engine::host::images::Images;
use image::archive::{self, Format};
use image::change::Changes as _;
use image::policy::Policy;
use image::remote::environment;
use oci::Platform;
use oci::config::ExecutionConfig;
use serde_json::{Value, json};
use std::path::Path;

/// Handles `GET /images/{name}/get`.
pub(super) fn save_one(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    save(context, request, vec![request.name().to_owned()])
}

/// Handles `GET /images/get`.
pub(super) fn save_many(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    save(context, request, request.queries("names"))
}

fn save(context: &Context, request: &Request, given: Vec<String>) -> Result<Response, ApiError> {
    let images = context.images()?;
    let platform = names::platform(request)?;
    let wanted = given.into_iter().map(|name| expand(&images, name)).collect::<Result<Vec<_>, _>>()?.concat();
    if wanted.is_empty() {
        return Err(ApiError::bad_request("the parameter names must name at least one image"));
    }
    let mut selection = images.select(&wanted, &platform.clone().unwrap_or_else(Platform::host))?;
    if platform.is_some() {
        for name in &wanted {
            names::find(&images.store, name, platform.as_ref())?;
        }
        selection.iter_mut().for_each(|(image, _)| image.target = image.manifest.clone());
    }
    Ok(Response::stream("application/x-tar", move |output| {
        archive::save(&images.store, &selection, Format::Docker, output)?;
        images.saved(&selection);
        Ok(())
    }))
}

/// Expands the name of a repository to all its tags. Returns any other name or id unchanged.
fn expand(images: &Images, name: String) -> Result<Vec<String>, ApiError> {
    let tags = match name.parse() {
        Ok(repository) if names::is_repository(&name) => images.tags_of(&repository)?,
        _ => Vec::new(),
    };
    Ok(if tags.is_empty() { vec![name] } else { tags.iter().map(|(_, tag)| tag.to_string()).collect() })
}

/// Handles `POST /images/load`. As in docker, a bad archive is reported in a body with status 200.
pub(super) fn load(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if request.query("platform").is_some() {
        return Err(ApiError::not_implemented("loading a single platform of an archive is not supported"));
    }
    let images = context.images()?;
    let policy = Policy::of_host(environment).map_err(|error| ApiError::internal(&error))?;
    let loaded = archive::load_with_policy(&images.store, request.body(), None, policy.as_ref(), Path::new("-"));
    let messages: Vec<Value> = match loaded {
        Ok(loaded) => {
            let lines = loaded.iter().flat_map(|image| images.loaded(image));
            lines.map(|line| json!({"stream": line + "\n"})).collect()
        }
        Err(error) => vec![progress::failure(&error.into())],
    };
    Ok(Response::bytes(JSON, messages.iter().map(progress::line).collect::<String>()))
}

/// Handles `POST /images/create` with `fromSrc=-`.
pub(super) fn import(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let name = names::new_name(request)?;
    let platform = names::platform(request)?;
    let config = Instructions(request.queries("changes")).apply_to(ExecutionConfig::default());
    let config = config.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let message = request.query("message").unwrap_or("Imported from -").to_owned();
    let id = context.images()?.import(request.body(), name.as_ref(), config, message, platform)?;
    Ok(Response::bytes(JSON, progress::line(&json!({"status": id}))))
}

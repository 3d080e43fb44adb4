//! Pushes images to a registry.

use super::progress::{self, Reporter, Stages};
use super::{names, registry};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use engine::host::images::Images;
use image::push::{PushError, PushOptions, Pushed};
use image::remote;
use oci::{Platform, Reference};
use serde_json::json;

const STAGES: Stages =
    Stages { queued: "Preparing", exists: "Layer already exists", moving: "Pushing", done: "Pushed" };

/// Handles `POST /images/{name}/push`. As in docker, even a missing image is reported inside the
/// stream.
pub(super) fn push(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let reference = names::with_tag(request.name(), request.query("tag"))?;
    if reference.digest().is_some() {
        return Err(ApiError::bad_request("cannot push a digest reference"));
    }
    let all_tags = request.query("tag").is_none() && names::is_repository(request.name());
    let images = context.images()?;
    let platform = names::platform(request)?;
    let options = registry::settings(registry::identity(request))?;
    progress::stream(request.hangup(), &STAGES, async move |reporter| {
        reporter.send(json!({"status": format!("The push refers to repository [{}]", reference.name())}));
        let mut tags: Vec<Reference> = images.tags_of(&reference)?.into_iter().map(|(_, tag)| tag).collect();
        tags.retain(|tag| all_tags || *tag == reference);
        if tags.is_empty() {
            let name = if all_tags { reference.familiar_name() } else { reference.familiar() };
            return Err(ApiError::not_found(format!("An image does not exist locally with the tag: {name}")));
        }
        for tag in &tags {
            push_one(&images, tag, platform.as_ref(), &options, reporter).await?;
        }
        Ok(())
    })
}

async fn push_one(
    images: &Images,
    reference: &Reference,
    platform: Option<&Platform>,
    options: &PushOptions,
    reporter: &Reporter,
) -> Result<(), ApiError> {
    let image = names::find(&images.store, &reference.to_string(), platform)?;
    reporter.begin(None);
    let pushed = image::push::push(&images.store, &image.target, reference, options, reporter).await;
    let Pushed { digest, size } = pushed.map_err(|error| match error {
        PushError::Remote { source: source @ remote::Error::Unauthorized { .. }, .. } => {
            ApiError::forbidden(format!("unauthorized: {source}"))
        }
        error => ApiError::internal(&error),
    })?;
    images.transferred("push", reference);
    let tag = reference.identifier();
    reporter.send(json!({"status": format!("{tag}: digest: {digest} size: {size}")}));
    reporter.send(json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": size}}));
    Ok(())
}

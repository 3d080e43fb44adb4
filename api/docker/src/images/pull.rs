//! Pulls images from a registry.

use super::progress::{self, Reporter, Stages};
use super::{names, registry};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use engine::host::images::Images;
use image::pull::{PullError, PullOptions, pull_ready};
use oci::Reference;
use serde_json::json;
use text::error::chain;

const STAGES: Stages =
    Stages { queued: "Pulling fs layer", exists: "Already exists", moving: "Downloading", done: "Download complete" };

/// Handles `POST /images/create` with `fromImage`.
pub(super) fn pull(context: &Context, request: &Request, name: &str) -> Result<Response, ApiError> {
    let reference = names::with_tag(name, request.query("tag"))?;
    let all_tags = request.query("tag").is_none() && names::is_repository(name);
    let images = context.images()?;
    let options = registry::pull_options(request, names::platform(request)?)?;
    progress::stream(request.hangup(), &STAGES, async move |reporter| {
        let (wanted, shown) = match all_tags {
            true => (remote_tags(&reference, &options).await?, reference.familiar_name()),
            false => (vec![reference.clone()], reference.familiar()),
        };
        let mut is_newer = false;
        for reference in &wanted {
            is_newer |= pull_one(&images, reference, &options, reporter).await?;
        }
        let status = if is_newer { "Downloaded newer image" } else { "Image is up to date" };
        reporter.send(json!({"status": format!("Status: {status} for {shown}")}));
        Ok(())
    })
}

/// Asks the registry for all tags in the repository of `reference`.
async fn remote_tags(reference: &Reference, options: &PullOptions) -> Result<Vec<Reference>, ApiError> {
    let tags = async { options.repository(reference)?.tags().await };
    let tags = tags.await.map_err(|error| registry::read_error(reference, &error))?;
    tags.iter().map(|tag| Ok(reference.with_tag(tag)?)).collect()
}

/// Pulls one image. Returns true unless the store had the same image under this name before.
async fn pull_one(
    images: &Images,
    reference: &Reference,
    options: &PullOptions,
    reporter: &Reporter,
) -> Result<bool, ApiError> {
    let platform = options.platform.clone().unwrap_or_else(oci::Platform::host);
    let before = images.store.image_for(reference, &platform).ok().flatten();
    let heading = format!("Pulling from {}", reference.repository());
    reporter.begin(Some(json!({"status": heading, "id": reference.identifier()})));
    let pulled = pull_ready(&images.store, reference, options, reporter).await;
    let image = pulled.map_err(|error| pull_error(reference, &error))?;
    images.transferred("pull", reference);
    reporter.finish_layers("Pull complete");
    reporter.send(json!({"status": format!("Digest: {}", image.target.digest)}));
    if let (Some(wanted), Some(own)) = (&options.platform, images.store.platform(&image)?)
        && wanted.rank(&own).is_none()
    {
        let name = reference.familiar();
        reporter.send(json!({"status": format!("WARNING: image {name} is for {own}, not for {wanted}")}));
    }
    Ok(before.is_none_or(|before| (before.id, before.target.digest) != (image.id, image.target.digest)))
}

fn pull_error(reference: &Reference, error: &PullError) -> ApiError {
    match error {
        PullError::Remote { source, reference: _ } => registry::read_error(reference, source),
        PullError::Platform { platform, .. } => {
            ApiError::not_found(format!("no matching manifest for {platform} in the manifest list entries"))
        }
        PullError::Policy { .. } => ApiError::forbidden(chain(error)),
        PullError::Store { .. } | PullError::Peers { .. } | PullError::Image { .. } => ApiError::internal(error),
    }
}

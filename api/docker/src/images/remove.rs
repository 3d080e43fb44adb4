//! Removes and prunes images.

use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use engine::filter::boolean;
use engine::host::images::{ImageError, ImageFilter, Removal, Removed};
use engine::host::objects::prune_filter;
use serde_json::{Value, json};

/// Handles `DELETE /images/{name}`. The parameter `noprune` concerns parent images, which shoal
/// does not have.
pub(super) fn remove(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if request.query("platforms").is_some() {
        return Err(ApiError::not_implemented("removing single platforms of an image is not supported"));
    }
    let images = context.images()?;
    let removal = images.removal(request.name())?;
    if removal.name.is_none() {
        let is_running = |id: &String| context.engine.load(id).is_ok_and(|user| user.state.status.is_active());
        if let Some(user) = images.store.users(&removal.image)?.into_iter().find(is_running) {
            return Err(ApiError::conflict(format!(
                "conflict: unable to delete {} (cannot be forced) - image is being used by running container {user:.12}",
                removal.image.id.short()
            )));
        }
    }
    let effects =
        images.remove(&removal, request.flag("force")).map_err(|error| conflict(request.name(), &removal, error))?;
    image::gc::run(&images.store, image::gc::Options::default())?;
    super::build_cache::enforce_limit(context);
    Ok(Response::json(&documents(effects)))
}

/// Converts the error of a removal that needs `force` to docker's wording.
fn conflict(given: &str, removal: &Removal, error: ImageError) -> ApiError {
    let id = removal.image.id.short();
    ApiError::conflict(match (error, &removal.name) {
        (ImageError::SeveralNames { .. }, _) => {
            format!("conflict: unable to delete {id} (must be forced) - image is referenced in multiple repositories")
        }
        (ImageError::InUse { containers, .. }, Some(_)) => format!(
            "conflict: unable to remove repository reference {given:?} (must force) - container {} is using its \
             referenced image {id}",
            containers.join(", ")
        ),
        (ImageError::InUse { containers, .. }, None) => format!(
            "conflict: unable to delete {id} (must be forced) - image is being used by stopped container {}",
            containers.join(", ")
        ),
        (error, _) => return error.into(),
    })
}

/// Handles `POST /images/prune`. The filter `dangling=false` extends it to images with names.
pub(super) fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let mut all = false;
    let mut conditions = Vec::new();
    for condition in request.filters()? {
        match condition.strip_prefix("dangling=") {
            Some(value) => all = !boolean("dangling", value)?,
            None => conditions.push(condition),
        }
    }
    // Reject the conditions that are valid only for the list of images.
    prune_filter(&conditions)?;
    let images = context.images()?;
    let (effects, bytes) = images.prune(all, &ImageFilter::parse(&images.store, &conditions)?)?;
    super::build_cache::enforce_limit(context);
    Ok(Response::json(&json!({"ImagesDeleted": documents(effects), "SpaceReclaimed": bytes})))
}

fn documents(effects: Vec<Removed>) -> Value {
    let document = |effect| match effect {
        Removed::Untagged(name) => json!({"Untagged": name}),
        Removed::Deleted(id) => json!({"Deleted": id}),
    };
    effects.into_iter().map(document).collect()
}

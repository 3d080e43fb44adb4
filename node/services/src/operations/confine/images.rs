//! Keeps a member from running the private images of others.
//!
//! Nodes pull with their own credentials and share their stores. A store finds a digest only in the
//! repository that a reference names, so the check concerns that repository. The right to read
//! another project's repository can end, so a spec names an image there only by its digest.

use crate::Context;
use access::directory::Directory;
use access::rights::owns;
use client::Problem;
use cluster::hosted;
use host::traits::Images;
use images::{is_loopback, local_repository, pin};
use oci::Reference;
use operation::Call;
use scheduler::core::Core;
use service::ServiceSpec;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Checks the images of `specs`, and pins those that are public or of another project. An image
/// that the project already has needs no check, unless it is a tag that another project can move.
pub(super) async fn admit(
    context: &Context,
    call: &Call,
    project: &str,
    specs: &mut [ServiceSpec],
) -> Result<(), Problem> {
    let mut images: BTreeSet<String> = specs.iter().map(|spec| spec.template.container.image.clone()).collect();
    let movable: Vec<String> = images.iter().filter(|image| is_foreign_tag(context, project, image)).cloned().collect();
    let owner = project.to_owned();
    let query = move |core: &Core, _| {
        for (row, _) in core.services().filter(|(row, _)| owns(&owner, &row.spec.name)) {
            images.remove(&row.spec.template.container.image);
        }
        images.extend(movable);
        images
    };
    for image in context.query(query).await? {
        let Some(pinned) = check_image(context, call, project, &image).await? else { continue };
        for spec in specs.iter_mut().filter(|spec| spec.template.container.image == image) {
            spec.template.container.image.clone_from(&pinned);
        }
    }
    Ok(())
}

/// Fails if an earlier `spec` would run whatever another project has pushed since.
pub(super) fn check_earlier(context: &Context, project: &str, spec: &ServiceSpec) -> Result<(), Problem> {
    let image = &spec.template.container.image;
    if !is_foreign_tag(context, project, image) {
        return Ok(());
    }
    Err(Problem::forbidden(format!(
        "failed to roll back service {}: its image {image} is outside project {project} and has no digest; deploy \
         the image again instead",
        spec.name
    )))
}

/// Returns true if `image` has no digest, and is in a repository of the mesh outside `project`.
fn is_foreign_tag(context: &Context, project: &str, image: &str) -> bool {
    let Some(tag) = pin::unpinned(image) else { return false };
    if let Some(repository) = context.images.registry.repository_of(&tag) {
        return !owns(project, &repository);
    }
    let directory = context.fleet.identity().directory();
    local_repository(&tag).is_some_and(|name| !owns(project, name) && directory.owner(name).is_some())
}

/// Returns the name with its present digest, if `image` is a tag of another project.
async fn pin_foreign(context: &Context, project: &str, image: &str) -> Result<Option<String>, Problem> {
    let Some(tag) = pin::unpinned(image).filter(|_| is_foreign_tag(context, project, image)) else { return Ok(None) };
    let images: Arc<dyn Images> = context.engine();
    if context.images.claim_image(Some(project), image).await.is_some() {
        return Err(Problem::refused(format!("image: failed to use {image}: the registry is busy; try again")));
    }
    let pinned = match hosted::find(&context.mesh, image).await? {
        Some(found) => found.target.map(|target| tag.with_digest(target.digest).familiar()),
        None => pin::resolve(&context.mesh, &images, image, &[], Some(project)).await.ok().map(|found| found.image),
    };
    pinned.map(Some).ok_or_else(|| {
        Problem::refused(format!(
            "image: failed to use {image}: the tag was not found, and an image outside project {project} needs a \
             digest; push the image first"
        ))
    })
}

/// Returns the name with its digest for an image of another project. It does so for a public image
/// too, because a host may have a private image under that tag.
async fn check_image(context: &Context, call: &Call, project: &str, image: &str) -> Result<Option<String>, Problem> {
    let refused = |reason: &str| Problem::forbidden(format!("image: failed to use {image}: {reason}"));
    let reference = image.parse::<Reference>().ok().filter(|_| !is_id(image));
    let reference = reference.ok_or_else(|| refused("expected the name of an image, and not its id"))?;
    let directory = context.fleet.identity().directory();
    let may_pull = |name: &str| {
        let is_own = |project: &String| confinement::resolve(project, confinement::Reference::Repository, name).is_ok();
        call.rights.mesh.is_some()
            || call.rights.projects.keys().any(is_own)
            || is_public(&directory, name) == Some(true)
    };
    let foreign = || refused("it is not in a repository of your projects; `shoal registry ls` lists those");
    if let Some(repository) = context.images.registry.repository_of(&reference) {
        return if may_pull(&repository) { pin_foreign(context, project, image).await } else { Err(foreign()) };
    }
    let path = reference.repository();
    let is_hub = reference.registry() == "docker.io";
    let name = local_repository(&reference).unwrap_or(path);
    // Images that were built or loaded on a host have such names.
    let is_local = (is_hub && path.starts_with("library/")) || is_loopback(reference.registry());
    if is_local && (may_pull(name) || is_public(&directory, name).is_none()) {
        return pin_foreign(context, project, image).await;
    }
    if is_loopback(reference.registry()) {
        return Err(foreign());
    }
    let images: Arc<dyn Images> = context.engine();
    let is_own_build = is_hub && may_pull(name) && pin::held(&context.mesh, &images, image).await.is_some();
    if is_own_build {
        return pin_foreign(context, project, image).await;
    }
    let wanted = image.to_owned();
    let digest = pin::look_up(Some(project), move || images.resolve_public(&wanted)).await.map_err(|error| {
        // The cause stays in the log, because the registry may be any server that the host reaches.
        tracing::info!(image, "refused the image of a project's member: {error}");
        refused(
            "its registry is unreachable, lacks it, or does not serve it without credentials; push it to a repository \
             of your project in the mesh's registry, which an operator starts with `shoal registry enable`",
        )
    })?;
    Ok(Some(reference.with_digest(digest).familiar()))
}

/// Returns whether the project that owns `repository` is public, or `None` if none owns it.
fn is_public(directory: &Directory, repository: &str) -> Option<bool> {
    directory.owner(repository).map(|(_, project)| project.is_public)
}

/// Returns true if the store would take `image` for the beginning of an id or a digest.
fn is_id(image: &str) -> bool {
    let digits = image.strip_prefix("sha256:").unwrap_or(image);
    digits.len() >= 3 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_local_registries_are_recognised() {
        assert!(["abc", "sha256:0123", "0123456789ab"].into_iter().all(is_id));
        assert!(!["db", "abc:1", "nginx"].into_iter().any(is_id));
        assert!(["localhost", "localhost:5000", "127.0.0.2:80", "[::1]:5000"].into_iter().all(is_loopback));
        assert!(!["docker.io", "localhost.example.com", "10.0.0.1:5000"].into_iter().any(is_loopback));
    }
}

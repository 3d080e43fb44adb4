//! Resolves an image tag to a digest, so that all instances of a service run the same image.
//!
//! Asks the registry first, then the local store, then the peers. If all fail, the name is returned
//! unchanged with a warning. No layers are fetched.

use super::{blobs, hosted};
use crate::blocking;
use crate::error::HostError;
use crate::host::traits::Images;
use client::view::PinView;
use oci::{Digest, Reference};
use p2p::Mesh;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;

/// Timeout for the registry to resolve a tag. It is short because a user is waiting.
const REGISTRY_WITHIN: Duration = Duration::from_secs(4);
/// The registry name that marks an image as having no registry. Such an image can be fetched only
/// from other nodes of the mesh.
const NO_REGISTRY: &str = "localhost";

/// Pins an image name to its digest, or returns it unchanged with a warning.
pub(crate) async fn pin(mesh: &Mesh, images: &Arc<dyn Images>, image: &str) -> PinView {
    match resolve(mesh, images, image).await {
        Ok(image) => PinView { image, warning: None },
        Err(why) => PinView { image: image.to_owned(), warning: Some(warning(image, &why)) },
    }
}

/// Returns an image name with its digest. A name that is invalid or already pinned is returned
/// unchanged. Fails with the registry's error if no node has the image either.
pub(crate) async fn resolve(mesh: &Mesh, images: &Arc<dyn Images>, image: &str) -> Result<String, TagError> {
    let Some(reference) = image.parse::<Reference>().ok().filter(|reference| reference.digest().is_none()) else {
        return Ok(image.to_owned());
    };
    let found = match hosted::find(mesh, image).await.ok().flatten() {
        Some(hosted) => hosted.target.map(|target| target.digest).ok_or(TagError::NotPushed),
        None => registry(images, &reference, image).await,
    };
    let digest = match found {
        Ok(digest) => digest,
        Err(why) => held(mesh, images, image).await.ok_or(why)?,
    };
    Ok(pinned(&reference, digest))
}

/// Returns true for `localhost/` images, which can only come from the mesh.
pub(crate) fn names_no_registry(image: &str) -> bool {
    image.parse::<Reference>().is_ok_and(|reference| reference.registry() == NO_REGISTRY)
}

fn pinned(reference: &Reference, digest: Digest) -> String {
    reference.with_digest(digest).familiar()
}

/// Returns the warning for a tag that was not resolved to a digest, worded like docker's.
pub(crate) fn warning(image: &str, why: &TagError) -> String {
    format!(
        "image {image} could not be accessed on a registry to record its digest, and no node of the mesh holds it. Each node \
         will access {image} independently, possibly leading to different nodes running different versions of the image ({why})"
    )
}

/// An error from resolving a tag at its registry.
#[derive(Debug, Error)]
pub(crate) enum TagError {
    /// The image name starts with `localhost/`, so there is no registry to ask.
    #[error("{registry}/ names no registry", registry = NO_REGISTRY)]
    NoRegistry,
    /// The image belongs to the mesh's own registry, which lacks the tag.
    #[error("the mesh's registry has no such tag")]
    NotPushed,
    /// The registry refused, or could not be reached.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The registry took too long.
    #[error("its registry did not answer within {} s", REGISTRY_WITHIN.as_secs())]
    Late,
}

pub(crate) async fn registry(images: &Arc<dyn Images>, reference: &Reference, image: &str) -> Result<Digest, TagError> {
    if reference.registry() == NO_REGISTRY {
        return Err(TagError::NoRegistry);
    }
    let images = Arc::clone(images);
    let image = image.to_owned();
    let answer = tokio::time::timeout(REGISTRY_WITHIN, blocking(move || images.resolve(&image))).await;
    Ok(answer.map_err(|_| TagError::Late)??)
}

/// Returns the image's digest from the local store, or else the digest that most peers have.
pub(crate) async fn held(mesh: &Mesh, images: &Arc<dyn Images>, image: &str) -> Option<Digest> {
    let own = Arc::clone(images);
    let name = image.to_owned();
    let here = tokio::task::spawn_blocking(move || own.holds(&name)).await.ok().flatten();
    let target = match here {
        Some(target) => target,
        None => blobs::held(mesh, image).await?,
    };
    digest_of(&target)
}

/// Extracts the digest from an OCI descriptor in JSON form.
fn digest_of(target: &str) -> Option<Digest> {
    serde_json::from_str::<serde_json::Value>(target).ok()?["digest"].as_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_name_keeps_its_tag_and_unpinned_name_has_a_warning() {
        let digest = Digest::sha256(b"x");
        let shown = |name: &str| pinned(&name.parse().unwrap(), digest);
        assert_eq!(shown("localhost/mesh:1"), format!("localhost/mesh:1@{digest}"));
        assert_eq!(shown("nginx"), format!("nginx:latest@{digest}"));
        assert_eq!(shown("10.0.0.1:5000/a/b:v2"), format!("10.0.0.1:5000/a/b:v2@{digest}"));
        let warning = warning("a:1", &TagError::NoRegistry);
        assert!(warning.ends_with("versions of the image (localhost/ names no registry)"), "{warning}");
    }

    #[test]
    fn digest_is_read_from_a_descriptor() {
        let digest = Digest::sha256(b"x");
        assert_eq!(digest_of(&format!(r#"{{"mediaType":"a/b","digest":"{digest}","size":1}}"#)), Some(digest));
        assert_eq!(digest_of("{"), None);
    }
}

//! Resolves an image tag to a digest, so that all instances of a service run the same image.
//!
//! The registry decides. If it fails, a service keeps its deployed digest, unless a node has set
//! the tag since. A node's older tag would be a downgrade. No layers are fetched.

use super::{NO_REGISTRY, blobs};
use client::view::PinView;
use cluster::hosted;
use host::blocking;
use host::error::HostError;
use host::traits::Images;
use oci::{Digest, Reference};
use p2p::Mesh;
use serve::limiter::{Limiter, Party};
use service::history::RevisionOutcome;
use service::{Ms, ServiceRow};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use thiserror::Error;

/// Timeout for the registry to resolve a tag. It is short because a user is waiting.
const REGISTRY_WITHIN: Duration = Duration::from_secs(4);
/// Maximum number of questions to registries on behalf of projects. Each occupies two threads.
const LOOKUPS_MAX: usize = 24;

static LOOKUPS: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(LOOKUPS_MAX, 0));

/// Runs a blocking `question` to a registry, within the share of `project` if there is one.
pub async fn look_up<T: Send + 'static>(
    project: Option<&str>,
    question: impl FnOnce() -> Result<T, HostError> + Send + 'static,
) -> Result<T, HostError> {
    let permit = match project {
        Some(project) => Some(LOOKUPS.acquire(&Party::Project(project.to_owned())).await),
        None => None,
    };
    // The thread holds the permit, because it goes on if the client disconnects.
    let work = move || {
        let _permit = permit;
        question()
    };
    blocking(work).await
}

/// The digest that a tag stands for.
#[derive(Debug, PartialEq, Eq)]
pub struct Resolved {
    /// `NAME:TAG@DIGEST`.
    pub image: String,
    /// True if this is a deployed digest, because no newer one is known.
    pub is_kept: bool,
    /// Names the digest that was taken in place of the registry's answer.
    pub warning: Option<String>,
}

/// The digests that are known for a tag whose registry has failed.
#[derive(Debug, Clone, Copy)]
struct Known {
    /// The digest that services have, and the time of its first deploy.
    deployed: Option<(Digest, Ms)>,
    /// The digest in the stores of the nodes, and the time at which it got the tag.
    held: Option<(Digest, Ms)>,
    /// The digest in this site's copy of the registry.
    copied: Option<Digest>,
    /// The number of peers that did not say which digest they have.
    silent: usize,
}

/// Pins an image name to its digest, or returns it unchanged with a warning. `rows` are the
/// services that will get it.
pub async fn pin(
    mesh: &Mesh,
    images: &Arc<dyn Images>,
    image: &str,
    rows: &[ServiceRow],
    project: Option<&str>,
) -> PinView {
    match resolve(mesh, images, image, rows, project).await {
        Ok(Resolved { image, warning, is_kept: _ }) => PinView { image, warning },
        Err(why) => PinView { image: image.to_owned(), warning: Some(warning(image, &why)) },
    }
}

/// Returns an image name with its digest. A name that is invalid or already pinned is returned
/// unchanged. Fails with the registry's error if neither `rows` nor a node has the image.
pub async fn resolve(
    mesh: &Mesh,
    images: &Arc<dyn Images>,
    image: &str,
    rows: &[ServiceRow],
    project: Option<&str>,
) -> Result<Resolved, TagError> {
    let exact = |image| Resolved { image, is_kept: false, warning: None };
    let Some(reference) = unpinned(image) else {
        return Ok(exact(image.to_owned()));
    };
    let found = match hosted::find(mesh, image).await.map_err(HostError::of)? {
        Some(hosted) => hosted.target.map(|target| target.digest).ok_or(TagError::NotPushed),
        None => registry(images, &reference, image, project).await,
    };
    let why = match found {
        Ok(digest) => return Ok(exact(pinned(&reference, digest))),
        Err(why) => why,
    };
    let deployed = deployed(&reference, rows);
    let (held, silent) = newest(mesh, images, image, deployed.map_or(0, |(_, since)| since)).await?;
    let copied = nearby(images, image, project).await;
    substitute(&reference, Known { deployed, held, copied, silent }, &why).ok_or(why)
}

/// Returns the latest digest that `rows` have for a tag, and the time of its first deploy.
fn deployed(tag: &Reference, rows: &[ServiceRow]) -> Option<(Digest, Ms)> {
    let of = |row: &ServiceRow| {
        let image = &row.spec.template.container.image;
        let digest = *image.parse::<Reference>().ok().filter(|own| own.without_digest() == *tag)?.digest()?;
        let first = row.revisions(RevisionOutcome::Unknown).into_iter().find(|revision| revision.image == *image);
        Some((digest, first.map_or(row.updated_ms, |revision| revision.created_ms)))
    };
    rows.iter().filter_map(of).max_by_key(|(_, since)| *since)
}

/// Chooses a digest in place of the answer of a registry that has failed for the reason `why`.
fn substitute(tag: &Reference, known: Known, why: &TagError) -> Option<Resolved> {
    let Known { deployed, held, copied, silent } = known;
    let newer = held.filter(|(_, at)| deployed.is_none_or(|(_, since)| *at > since)).map(|(digest, _)| digest);
    let (digest, source) = match (deployed, copied) {
        (Some((digest, _)), _) if newer.is_none_or(|newer| newer == digest) => (digest, "the deployed digest"),
        (None, Some(digest)) => (digest, "the digest in this site's copy of the registry"),
        _ => (newer?, "the digest that a node has for this tag"),
    };
    let name = tag.familiar();
    let other = copied.into_iter().chain(held.map(|(digest, _)| digest)).find(|other| *other != digest);
    let choice = other.map(|other| {
        format!("; another image here has this tag and may be older; to use it, name {}", pinned(tag, other))
    });
    // The nodes are the only source of an image without a registry.
    let is_exact = matches!(why, TagError::NoRegistry) && held.is_some() && other.is_none() && silent == 0;
    let doubt = (silent > 0).then(|| format!("; {silent} of the nodes did not answer, and may have a newer image"));
    let notes: String = doubt.into_iter().chain(choice).collect();
    let warning = format!("failed to resolve image {name} ({why}); using {source}, {digest}{notes}");
    let is_kept = deployed.is_some_and(|(own, _)| own == digest) && newer.is_none();
    Some(Resolved { image: pinned(tag, digest), is_kept, warning: (!is_exact).then_some(warning) })
}

/// Parses the name of an image, unless it has a digest.
pub fn unpinned(image: &str) -> Option<Reference> {
    image.parse::<Reference>().ok().filter(|reference| reference.digest().is_none())
}

fn pinned(reference: &Reference, digest: Digest) -> String {
    reference.with_digest(digest).familiar()
}

/// Returns the warning for a tag that was not resolved to a digest, worded like docker's.
fn warning(image: &str, why: &TagError) -> String {
    format!(
        "image {image} could not be accessed on a registry to record its digest, and no node of the mesh holds it. Each node \
         will access {image} independently, possibly leading to different nodes running different versions of the image ({why})"
    )
}

/// An error from resolving a tag at its registry.
#[derive(Debug, Error)]
pub enum TagError {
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

/// Asks the image's own registry for the digest of its tag.
pub async fn registry(
    images: &Arc<dyn Images>,
    reference: &Reference,
    image: &str,
    project: Option<&str>,
) -> Result<Digest, TagError> {
    if reference.registry() == NO_REGISTRY {
        return Err(TagError::NoRegistry);
    }
    let images = Arc::clone(images);
    let image = image.to_owned();
    let answer = tokio::time::timeout(REGISTRY_WITHIN, look_up(project, move || images.resolve(&image))).await;
    Ok(answer.map_err(|_| TagError::Late)??)
}

/// Asks this site's copy of the registry.
async fn nearby(images: &Arc<dyn Images>, image: &str, project: Option<&str>) -> Option<Digest> {
    let images = Arc::clone(images);
    let image = image.to_owned();
    tokio::time::timeout(REGISTRY_WITHIN, look_up(project, move || Ok(images.resolve_nearby(&image))))
        .await
        .ok()?
        .ok()?
}

/// Returns the digest of a name in this node's store if it was set after `since`, and otherwise the
/// one that any node has set last. The second value is the number of peers that did not answer.
pub async fn newest(
    mesh: &Mesh,
    images: &Arc<dyn Images>,
    image: &str,
    since: Ms,
) -> Result<(Option<blobs::Tagged>, usize), HostError> {
    let own = Arc::clone(images);
    let name = image.to_owned();
    let here = blocking(move || own.tagged(&name)).await?;
    if here.is_some_and(|(_, at)| at > since) {
        return Ok((here, 0));
    }
    let (peers, silent) = blobs::tagged(mesh, image).await.map_err(HostError::of)?;
    Ok((peers.into_iter().chain(here).max_by_key(|(_, at)| *at), silent))
}

/// Returns the digest that this node or its peers are known to have for an image.
pub async fn held(mesh: &Mesh, images: &Arc<dyn Images>, image: &str) -> Option<Digest> {
    newest(mesh, images, image, 0).await.ok()?.0.map(|(digest, _)| digest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn abandoned_lookups_count_towards_their_project() {
        let mut gates = Vec::new();
        for _ in 0..LOOKUPS_MAX {
            let (gate, closed) = std::sync::mpsc::channel::<()>();
            gates.push(gate);
            assert!(look_up(Some("slow"), move || Ok(closed.recv().is_ok())).now_or_never().is_none());
        }
        look_up(Some("other"), || Ok(())).await.unwrap();
        let running = gates.iter().filter(|gate| gate.send(()).is_ok()).count();
        assert!((1..=LOOKUPS_MAX / 2).contains(&running), "{running}");
    }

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
    fn a_failed_registry_never_brings_an_older_tag_back() {
        let tag: Reference = "r.test/app:prod".parse().unwrap();
        let [old, running, built] = [b"1", b"2", b"3"].map(|bytes| Digest::sha256(bytes));
        let choose =
            |deployed, held, copied| substitute(&tag, Known { deployed, held, copied, silent: 0 }, &TagError::Late);
        for (deployed, held, copied, expected) in [
            (Some((running, 20)), Some((old, 10)), None, running),
            (Some((running, 20)), None, Some(old), running),
            (Some((running, 20)), Some((built, 30)), Some(old), built),
            (None, Some((old, 0)), None, old),
            (None, Some((old, 10)), Some(running), running),
        ] {
            let Resolved { image, is_kept, warning } = choose(deployed, held, copied).unwrap();
            assert_eq!(image, pinned(&tag, expected));
            assert_eq!(is_kept, deployed == Some((expected, 20)));
            let warning = warning.unwrap();
            assert!(warning.contains("did not answer") && warning.contains(&expected.to_string()), "{warning}");
        }
        assert_eq!(choose(None, None, None), None);
    }

    #[test]
    fn a_silent_peer_may_have_a_newer_image() {
        let tag: Reference = "localhost/app:1".parse().unwrap();
        let running = Digest::sha256(b"1");
        let known = Known { deployed: Some((running, 20)), held: Some((running, 10)), copied: None, silent: 1 };
        let warning = substitute(&tag, known, &TagError::NoRegistry).unwrap().warning.unwrap();
        assert!(warning.contains("1 of the nodes did not answer"), "{warning}");
    }

    #[test]
    fn an_image_without_a_registry_warns_only_if_its_tag_is_not_taken() {
        let tag: Reference = "localhost/app:1".parse().unwrap();
        let [old, running] = [b"1", b"2"].map(|bytes| Digest::sha256(bytes));
        let warns = |held| {
            let known = Known { deployed: Some((running, 20)), held, copied: None, silent: 0 };
            substitute(&tag, known, &TagError::NoRegistry).unwrap().warning.is_some()
        };
        assert_eq!(
            [Some((running, 10)), Some((old, 30)), Some((old, 10)), None].map(warns),
            [false, false, true, true]
        );
    }
}

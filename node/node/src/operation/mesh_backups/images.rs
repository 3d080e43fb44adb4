//! Selects the images that a backup of the mesh must hold, and restores them.

use super::{Context, Reporter};
use crate::backups::state::Staging;
use crate::error::HostError;
use crate::host::traits::Images;
use crate::images::{blobs, pin};
use client::Problem;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use oci::{Descriptor, Digest, Reference};
use service::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Number of registries that are asked at once.
const ASKED_AT_ONCE: usize = 8;
/// Size of one read from a blob.
const PART_BYTES: u64 = 1 << 20;

/// Returns true if the registry of an image is lost together with the members.
fn is_on_members(image: &Reference, nodes: &[Node]) -> bool {
    let registry = image.registry();
    let host = registry.rsplit_once(':').filter(|_| !registry.ends_with(']')).map_or(registry, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<std::net::IpAddr>() {
        Ok(ip) => ip.is_loopback() || nodes.iter().any(|node| node.facts.host_addresses.contains(&ip)),
        Err(_) => {
            let is_local = ["localhost", "mesh"].contains(&host.rsplit('.').next().unwrap_or(host));
            is_local || nodes.iter().any(|node| node.name() == host)
        }
    }
}

async fn held(images: &Arc<dyn Images>, image: &str) -> Option<Descriptor> {
    let images = Arc::clone(images);
    let image = image.to_owned();
    serde_json::from_str(&crate::spawn_blocking(move || images.holds(&image)).await.ok()??).ok()
}

/// Returns `None` if a registry has the image. Otherwise brings the image to this node.
async fn select(context: &Context, nodes: &[Node], image: &str) -> Result<Option<Descriptor>, String> {
    let images: Arc<dyn Images> = context.worker.engine();
    let reference: Reference = image.parse().map_err(|_| "its name is invalid")?;
    if !is_on_members(&reference, nodes)
        && let Ok(digest) = pin::registry(&images, &reference, image).await
    {
        let used = match reference.digest() {
            Some(pinned) => Some(*pinned),
            None => pin::held(&context.mesh, &images, image).await,
        };
        if used.is_none_or(|used| used == digest) {
            return Ok(None);
        }
    }
    if held(&images, image).await.is_none() {
        blobs::fetch(&context.mesh, &images, image, blobs::Reach::Mesh)
            .await
            .map_err(|error| format!("no registry has it, and {error}"))?;
    }
    held(&images, image).await.map(Some).ok_or_else(|| "it was removed meanwhile".to_owned())
}

/// Returns the images of the services that no outside registry is known to have. Adds those that
/// no node has either to `gaps`.
pub(super) async fn without_registry(
    context: &Context,
    nodes: &[Node],
    gaps: &mut Vec<String>,
) -> Result<BTreeMap<String, Descriptor>, Problem> {
    let used = context.query(|core, _| -> BTreeSet<String> {
        let specs = core.services().map(|(row, _)| &row.spec).filter(|spec| !spec.is_one_off());
        specs.map(|spec| spec.template.container.image.clone()).collect()
    });
    let check = |image: String| async move { (select(context, nodes, &image).await, image) };
    let selected: Vec<_> = futures::stream::iter(used.await?).map(check).buffered(ASKED_AT_ONCE).collect().await;
    let mut images = BTreeMap::new();
    for (target, image) in selected {
        match target {
            Ok(target) => images.extend(target.map(|target| (image, target))),
            Err(cause) => gaps.push(format!("image {image}: {cause}")),
        }
    }
    Ok(images)
}

/// Stores an image as one from a peer, which verifies its blobs and applies the signature policy.
fn load(images: &dyn Images, staging: &Staging, image: &str, target: &Descriptor) -> Result<(), HostError> {
    let part = |digest: Digest, range: Range<u64>| {
        let mut bytes = vec![0; usize::try_from((range.end - range.start).min(PART_BYTES)).map_err(HostError::of)?];
        staging.blob(&digest).map_err(HostError::of)?.read_exact_at(&mut bytes, range.start).map_err(HostError::of)?;
        Ok(bytes)
    };
    let read = |digest, range| -> BoxFuture<'_, Result<Vec<u8>, HostError>> {
        Box::pin(std::future::ready(part(digest, range)))
    };
    images.fetch(image, &serde_json::to_string(target).map_err(HostError::of)?, &read, true)
}

/// Loads the images that this node lacks. The other nodes fetch them from here.
pub(super) async fn restore(
    context: &Context,
    saved: &BTreeMap<String, Descriptor>,
    staging: Staging,
    dry_run: bool,
    out: &mut Reporter<'_>,
) -> Result<(), Problem> {
    let images: Arc<dyn Images> = context.worker.engine();
    let staging = Arc::new(staging);
    for (image, target) in saved {
        let result = if held(&images, image).await.is_some() {
            "exists"
        } else if dry_run {
            "would be restored"
        } else {
            let images = Arc::clone(&images);
            let staging = Arc::clone(&staging);
            let name = image.clone();
            let target = target.clone();
            if let Err(error) = crate::blocking(move || load(&*images, &staging, &name, &target)).await {
                out.report.failures.push(format!("failed to restore image {image}: {error}"));
                continue;
            }
            "restored"
        };
        out.step(format!("image {image}"), result, None).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_on_a_member_does_not_count() {
        let mut node = Node::default();
        node.facts.name = "n1".to_owned();
        node.facts.host_addresses.insert([10, 0, 0, 1].into());
        let is_lost = |image: &str| is_on_members(&image.parse().unwrap(), std::slice::from_ref(&node));
        assert!(
            ["localhost/a", "127.0.0.1:5000/a", "[::1]:5000/a", "10.0.0.1:5000/a", "n1:5000/a"]
                .into_iter()
                .all(is_lost)
        );
        assert!(!["nginx", "10.0.0.2:5000/a", "ghcr.io/a/b"].into_iter().any(is_lost));
    }
}

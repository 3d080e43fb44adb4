//! Answers the requests of other nodes about the registry.

use super::content;
use super::handle::MeshRegistry;
use super::protocol::{Apply, BATCH_MAX, Collect, IsPrivate, IsStored, Keep, Resolve, Sizes, Space, WORK_WITHIN};
use crate::Availability;
use crate::blobs::assigned_images;
use base::peers::Handlers;
use cluster::hosted;
use futures::future::join_all;
use image::repositories::Storage;
use oci::Digest;
use p2p::NodeId;
use p2p::membership::Role;
use p2p::mesh::{Error, Refusal};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;

/// Registers the handlers of both channels.
pub(super) async fn serve(registry: &MeshRegistry) -> Result<(), Error> {
    for handlers in [reads(), orders()] {
        let own = registry.clone();
        handlers.serve_if(&registry.mesh, move |_| own.clone().unless_worker()).await?;
    }
    Ok(())
}

fn reads() -> Handlers<MeshRegistry> {
    Handlers::<MeshRegistry>::default()
        .on(|own, peer, Resolve { image }| async move {
            require(own.may_name(peer, &image).await?)?;
            Ok(hosted::find(&own.mesh, &image).await?)
        })
        .on(|own, peer, IsPrivate { image }| async move {
            require(own.may_name(peer, &image).await?)?;
            Ok(own.is_private_name(&image).await)
        })
        .on(|own, peer, IsStored { image }| async move {
            // The work has ended, but only a node that has had the image knows its digest.
            let has_digest = image.parse::<oci::Reference>().is_ok_and(|name| name.digest().is_some());
            require(has_digest || own.trusts(peer).await?)?;
            Ok(own.availability(&image).await?)
        })
        .on(|own, peer, Sizes { repository, digests, renews }| async move {
            require(own.may_read(peer, Some(repository.as_str()), &digests).await?)?;
            if digests.len() > BATCH_MAX {
                return Err(Refusal::new("the request has too many digests"));
            }
            Ok(own.sizes(own.mesh.id(), &repository, &digests, renews).await?)
        })
        .on(|own, _, Space {}| async move { Ok(own.spare_bytes().await?) })
}

fn orders() -> Handlers<MeshRegistry> {
    Handlers::<MeshRegistry>::default()
        .on(|own, _, Keep { repository, digest, size, holders }| async move {
            let kept = tokio::time::timeout(WORK_WITHIN, own.keep(repository, digest, size, holders)).await;
            Ok(kept.ok().transpose()?.is_some())
        })
        .on(|own, _, Apply { repository, row, unlisted }| async move {
            Ok(own.take_over(&repository, row, unlisted).await?)
        })
        .on(|own, _, Collect {}| async move { Ok(own.begin_collection().await?) })
}

fn require(is_allowed: bool) -> Result<(), Refusal> {
    if is_allowed { Ok(()) } else { Err(Refusal::new("only members, and workers for their images, use the registry")) }
}

/// Returns the digests of an image and of everything that it needs. Only the repository's manifests
/// are followed: a blob that looks like one was never checked, and may name foreign content.
fn closure(storage: &Storage, repository: &str, image: Digest) -> io::Result<BTreeSet<Digest>> {
    let mut reached = BTreeSet::new();
    let mut next = vec![image];
    while let Some(digest) = next.pop() {
        if reached.insert(digest)
            && let Some(listed) = storage.manifest(repository, &digest)?
            && let Some(manifest) = content::manifest(storage, &listed)?
        {
            next.extend(manifest.children().map(|child| child.digest));
        }
    }
    Ok(reached)
}

impl MeshRegistry {
    async fn trusts(&self, node: NodeId) -> io::Result<bool> {
        self.mesh.role(node).await.map(Role::is_trusted).map_err(io::Error::other)
    }

    /// Fails if this node is a worker, which has no part in the registry.
    async fn unless_worker(self) -> Result<Self, Refusal> {
        require(self.trusts(self.mesh.id()).await?)?;
        Ok(self)
    }

    /// Returns whether live members have all content of `image`, or `None` if it belongs to another
    /// registry.
    pub(super) async fn availability(&self, image: &str) -> io::Result<Option<Availability>> {
        let Some(found) = hosted::find(&self.mesh, image).await? else { return Ok(None) };
        let Some(target) = found.target else { return Ok(Some(Availability::Deleted)) };
        let repository = found.repository.clone();
        let mut missing =
            Vec::from_iter(self.on_disk(move |storage| closure(storage, &repository, target.digest)).await?);
        // A manifest that this member lacks hides its blobs.
        if missing.len() == 1 {
            return Ok(Some(Availability::Unknown));
        }
        for member in self.live_members().await? {
            let mut sizes =
                self.sizes(member, &found.repository, &missing, false).await.unwrap_or_default().into_iter();
            missing.retain(|_| sizes.next().flatten().is_none());
            if missing.is_empty() {
                break;
            }
        }
        Ok(Some(if missing.is_empty() { Availability::Stored } else { Availability::Unknown }))
    }

    /// Returns true if `peer` is a member, or members have assigned the image to it.
    async fn may_name(&self, peer: NodeId, image: &str) -> io::Result<bool> {
        Ok(self.trusts(peer).await? || assigned_images(&self.handle, peer).await.contains(image))
    }

    /// Returns true if `peer` is a member, or the digests belong to images that are assigned to it.
    async fn may_read(&self, peer: NodeId, repository: Option<&str>, digests: &[Digest]) -> io::Result<bool> {
        if self.trusts(peer).await? {
            return Ok(true);
        }
        let images = assigned_images(&self.handle, peer).await;
        let mut roots = Vec::new();
        for image in &images {
            let found = hosted::find(&self.mesh, image).await?;
            let found = found.filter(|found| repository.is_none_or(|name| name == found.repository));
            roots.extend(found.and_then(|found| Some((found.repository, found.target?.digest))));
        }
        if roots.is_empty() {
            return Ok(false);
        }
        let read = move |storage: &Storage| roots.iter().map(|(name, image)| closure(storage, name, *image)).collect();
        let reached: Vec<BTreeSet<Digest>> = self.on_disk(read).await?;
        Ok(digests.iter().all(|digest| reached.iter().any(|image| image.contains(digest))))
    }

    /// Opens a blob of this node's part of the registry, for a member or else for `worker`.
    pub(crate) async fn open_blob(&self, worker: Option<NodeId>, digest: Digest) -> io::Result<Option<File>> {
        if !self.is_created() || !self.may_read(worker.unwrap_or_else(|| self.mesh.id()), None, &[digest]).await? {
            return Ok(None);
        }
        self.on_disk(move |storage| storage.blobs.open(&digest)).await
    }

    /// Starts a collection, and returns its result if it ends soon.
    async fn begin_collection(&self) -> io::Result<Option<(usize, u64)>> {
        let registry = self.clone();
        let task = self.handle.tasks.run("registry collection", async move { registry.collect().await });
        match tokio::time::timeout(2 * WORK_WITHIN, task).await {
            Ok(outcome) => outcome.map_err(|_| io::Error::other("the node is shutting down"))?.map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Has every member collect its garbage. Returns each one's name with its result.
    pub async fn collect_everywhere(&self) -> io::Result<Vec<(String, io::Result<Option<(usize, u64)>>)>> {
        let collect = |member: p2p::membership::Member| async move {
            let outcome = match member.is_self {
                true => self.begin_collection().await,
                false => self.ask(member.id, &Collect {}).await,
            };
            (member.name, outcome)
        };
        Ok(join_all(self.members().await?.into_iter().map(collect)).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::commit::tests::{index, storage};

    #[test]
    fn a_blob_that_looks_like_a_manifest_leads_nowhere() {
        let folder = tempfile::tempdir().unwrap();
        let storage = storage(folder.path());
        let private = index(&storage, "prod", Vec::new());
        let unchecked = index(&storage, "elsewhere", vec![private]);
        let top = index(&storage, "test", vec![unchecked.clone()]).digest;
        assert_eq!(closure(&storage, "test", top).unwrap(), BTreeSet::from([top, unchecked.digest]));
    }
}

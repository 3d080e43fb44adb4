//! Answers the requests of other nodes about the registry.

use super::content;
use super::handle::MeshRegistry;
use super::protocol::{BATCH_MAX, ORDERS, Order, READS, Read, WORK_WITHIN};
use crate::calls;
use crate::images::Availability;
use crate::images::hosted;
use futures::future::{BoxFuture, join_all};
use image::repositories::Storage;
use oci::Digest;
use p2p::NodeId;
use p2p::membership::Role;
use p2p::mesh::{Error, Handler, Refusal};
use scheduler::core::Core;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

type Answer = BoxFuture<'static, io::Result<Vec<u8>>>;

/// Registers the handlers of both protocols.
pub(super) async fn serve(registry: &MeshRegistry) -> Result<(), Error> {
    let reads = handler(registry, |own, peer, read: Read| Box::pin(async move { own.read(peer, read).await }));
    let orders = handler(registry, |own, peer, order: Order| Box::pin(async move { own.obey(peer, order).await }));
    registry.mesh.serve_workers_too(READS, reads).await?;
    registry.mesh.serve(ORDERS, orders).await
}

fn handler<T: serde::de::DeserializeOwned + Send + 'static>(
    registry: &MeshRegistry,
    answer: fn(MeshRegistry, NodeId, T) -> Answer,
) -> Handler {
    let registry = registry.clone();
    Arc::new(move |peer, bytes| {
        let registry = registry.clone();
        Box::pin(async move {
            let request = calls::read(&bytes)?;
            answer(registry, peer, request).await.map_err(|error| Refusal::new(error.to_string()))
        })
    })
}

fn denied() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "only members, and workers for their images, use the registry")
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
    async fn role(&self, node: NodeId) -> io::Result<Role> {
        self.mesh.role(node).await.map_err(io::Error::other)
    }

    async fn read(&self, peer: NodeId, read: Read) -> io::Result<Vec<u8>> {
        let me = self.mesh.id();
        let is_allowed = match self.role(peer).await? {
            Role::Member | Role::Operator => true,
            Role::Worker => self.is_for_work_of(peer, &read).await?,
        };
        if !is_allowed || !self.role(me).await?.is_trusted() {
            return Err(denied());
        }
        Ok(match read {
            Read::Resolve { image } => {
                serde_json::to_vec(&hosted::find(&self.mesh, &image).await.map_err(io::Error::other)?)?
            }
            Read::Private { image } => serde_json::to_vec(&self.is_private_name(&image).await)?,
            Read::Stored { image } => serde_json::to_vec(&self.availability(&image).await?)?,
            Read::Sizes { digests, .. } if digests.len() > BATCH_MAX => return Err(io::ErrorKind::InvalidInput.into()),
            Read::Sizes { repository, digests, renews } => {
                serde_json::to_vec(&self.sizes(me, &repository, &digests, renews).await?)?
            }
            Read::Space => serde_json::to_vec(&self.spare_bytes().await?)?,
            Read::Part { digest, offset, bytes } => self.part(digest, offset, bytes).await?,
        })
    }

    /// Returns whether live members have all content of `image`, or `None` if it belongs to another
    /// registry.
    pub(super) async fn availability(&self, image: &str) -> io::Result<Option<Availability>> {
        let Some(found) = hosted::find(&self.mesh, image).await.map_err(io::Error::other)? else { return Ok(None) };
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

    /// Returns true if `read` concerns only images that members have assigned to `worker`.
    async fn is_for_work_of(&self, worker: NodeId, read: &Read) -> io::Result<bool> {
        let images = move |core: &Core, _| -> BTreeSet<String> {
            core.open_assignments(&service::NodeId::new(worker)).map(|own| own.image.clone()).collect()
        };
        let images = self.handle.query(images).await.unwrap_or_default();
        let (repository, digests) = match read {
            Read::Resolve { image } | Read::Private { image } => return Ok(images.contains(image)),
            // The work has ended, but only a node that has had the image knows its digest.
            Read::Stored { image } => {
                return Ok(image.parse::<oci::Reference>().is_ok_and(|name| name.digest().is_some()));
            }
            Read::Sizes { repository, digests, .. } => (Some(repository), digests.as_slice()),
            Read::Space => return Ok(false),
            Read::Part { digest, .. } => (None, std::slice::from_ref(digest)),
        };
        let mut roots = Vec::new();
        for image in &images {
            let found = hosted::find(&self.mesh, image).await.map_err(io::Error::other)?;
            let found = found.filter(|found| repository.is_none_or(|name| *name == found.repository));
            roots.extend(found.and_then(|found| Some((found.repository, found.target?.digest))));
        }
        if roots.is_empty() {
            return Ok(false);
        }
        let read = move |storage: &Storage| roots.iter().map(|(name, image)| closure(storage, name, *image)).collect();
        let reached: Vec<BTreeSet<Digest>> = self.on_disk(read).await?;
        Ok(digests.iter().all(|digest| reached.iter().any(|image| image.contains(digest))))
    }

    async fn obey(&self, peer: NodeId, order: Order) -> io::Result<Vec<u8>> {
        if !self.role(peer).await?.is_trusted() || !self.role(self.mesh.id()).await?.is_trusted() {
            return Err(denied());
        }
        Ok(match order {
            Order::Copy { repository, digest, size, holders } => {
                let kept = tokio::time::timeout(WORK_WITHIN, self.keep(repository, digest, size, holders)).await;
                serde_json::to_vec(&kept.ok().transpose()?.is_some())?
            }
            Order::Apply { repository, row, unlisted } => {
                serde_json::to_vec(&self.take_over(&repository, row, unlisted).await?)?
            }
            Order::Collect => serde_json::to_vec(&self.begin_collection().await?)?,
        })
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
    pub(crate) async fn collect_everywhere(&self) -> io::Result<Vec<(String, io::Result<Option<(usize, u64)>>)>> {
        let collect = |member: p2p::membership::Member| async move {
            let outcome = match member.is_self {
                true => self.begin_collection().await,
                false => self.ask(member.id, ORDERS, &Order::Collect).await,
            };
            (member.name, outcome)
        };
        Ok(join_all(self.members().await?.into_iter().map(collect)).await)
    }
}

#[cfg(test)]
mod tests {
    use super::super::commit::tests::{index, storage};
    use super::*;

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

//! Finds the members that hold a blob or manifest, and fetches it from them.

use super::handle::MeshRegistry;
use super::protocol::Sizes;
use crate::blobs::{self, Reach};
use crate::sources::Sources;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _};
use image::deltas::{self, Layer};
use image::peers::fetch_one;
use image::repositories::Storage;
use kernel::sync::locked;
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest};
use oci::{Descriptor, Digest};
use p2p::NodeId;
use serve::limiter::Party;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The number of times that a holder is looked for. A download continues where the last one broke.
const ATTEMPTS: usize = 3;
/// The time that a further holder has to answer after the previous one.
const OTHERS_WITHIN: Duration = Duration::from_millis(50);
/// Maximum number of tags, and of their manifests, that are searched for the bases of a delta.
const SIMILAR_TAGS_MAX: usize = 4;
const SIMILAR_MANIFESTS_MAX: usize = 48;

/// The action under which a failed download is reported.
pub(super) const COPY: &str = "copy a blob from another node";

/// Returns a stored manifest, or `None` if its content is missing or is no manifest.
pub(super) fn manifest(storage: &Storage, descriptor: &Descriptor) -> io::Result<Option<Manifest>> {
    let Descriptor { digest, media_type, .. } = descriptor;
    let raw = image::source::read(&*storage.blobs, digest, MANIFEST_BYTES_MAX)?;
    Ok(raw.and_then(|raw| Manifest::parse_with(raw, Some(media_type), digest.algorithm()).ok()))
}

impl MeshRegistry {
    /// Answers [`Sizes`] for `member`, which may be this node.
    pub(super) async fn sizes(
        &self,
        member: NodeId,
        repository: &str,
        digests: &[Digest],
        renews: bool,
    ) -> io::Result<Vec<Option<u64>>> {
        let repository = ::registry::route::name(repository).map_err(io::Error::other)?;
        let digests = digests.to_vec();
        if member != self.mesh.id() {
            return self.ask(member, &Sizes { repository, digests, renews }).await;
        }
        let size = move |storage: &Storage, digest: &Digest| match storage.lists_blob(&repository, digest) {
            true if renews => storage.renew_blob(&repository, digest),
            false if storage.manifest(&repository, digest)?.is_none() => Ok(None),
            _ => storage.blobs.size(digest),
        };
        self.on_disk(move |storage| digests.iter().map(|digest| size(storage, digest)).collect()).await
    }

    /// Asks the other members at once, and yields each that has `digest` in `repository`, with the
    /// size.
    async fn ask_all<'a>(
        &'a self,
        repository: &'a str,
        digest: Digest,
    ) -> io::Result<impl Stream<Item = (NodeId, u64)> + Unpin + 'a> {
        let others = self.live_members().await?.into_iter().filter(|member| *member != self.mesh.id());
        let ask =
            |member| async move { Some((member, self.sizes(member, repository, &[digest], true).await.ok()?.pop()??)) };
        Ok(others.map(ask).collect::<FuturesUnordered<_>>().filter_map(std::future::ready))
    }

    /// Returns the first other member that has `digest` in `repository`, and the size.
    pub async fn locate(&self, repository: &str, digest: Digest) -> io::Result<Option<(NodeId, u64)>> {
        Ok(self.ask_all(repository, digest).await?.next().await)
    }

    /// Returns the other members that have `digest` in `repository` and answer soon, and the size.
    async fn locate_all(&self, repository: &str, digest: Digest) -> io::Result<(Vec<NodeId>, u64)> {
        let mut answers = self.ask_all(repository, digest).await?;
        let (first, size) = answers.next().await.ok_or_else(|| unheld(&digest))?;
        let mut holders = vec![first];
        while let Ok(Some((member, _))) = tokio::time::timeout(OTHERS_WITHIN, answers.next()).await {
            holders.push(member);
        }
        Ok((holders, size))
    }

    /// Returns the members that have `digest` in `repository`. If this node `is_member` and one of
    /// them, it is the only one.
    pub(crate) async fn holders(&self, repository: &str, digest: Digest, is_member: bool) -> io::Result<Vec<NodeId>> {
        let me = self.mesh.id();
        if is_member && self.sizes(me, repository, &[digest], true).await? != [None] {
            return Ok(vec![me]);
        }
        Ok(self.locate_all(repository, digest).await?.0)
    }

    /// Verifies a blob of this node's store. Returns true if it was damaged, and is now removed.
    pub(crate) async fn remove_if_damaged(&self, digest: Digest) -> io::Result<bool> {
        if !self.is_created() {
            return Ok(false);
        }
        let store = self.disk().await?.store.clone();
        host::spawn_blocking(move || store.remove_if_damaged(&digest).map_err(io::Error::other)).await?
    }

    /// Copies content of `repository` from other members into this node's store.
    pub async fn fetch(&self, repository: &str, digest: Digest) -> io::Result<()> {
        let mut outcome = Ok(());
        for _ in 0..ATTEMPTS {
            let (holders, size) = self.locate_all(repository, digest).await?;
            outcome = self.download(Some(repository), digest, size, holders).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Waits until the content is on this node's disk. All callers share one download, which goes
    /// on without them.
    pub(super) async fn download(
        &self,
        repository: Option<&str>,
        digest: Digest,
        size: u64,
        holders: Vec<NodeId>,
    ) -> io::Result<()> {
        let party = base::party::of_name(&self.mesh, repository).await;
        let mut result = self.join_download(party, repository.map(str::to_owned), digest, size, holders)?;
        if result.wait_for(Option::is_some).await.is_ok_and(|result| *result == Some(true)) {
            return Ok(());
        }
        Err(io::Error::other(format!("failed to copy {digest} between two nodes; `shoal mesh status` has the cause")))
    }

    fn join_download(
        &self,
        party: Party,
        repository: Option<String>,
        digest: Digest,
        size: u64,
        holders: Vec<NodeId>,
    ) -> io::Result<watch::Receiver<Option<bool>>> {
        let mut downloads = locked(&self.downloads);
        // A task that has ended has dropped its sender.
        downloads.retain(|_, result| result.has_changed().is_ok());
        if let Some(running) = downloads.get(&digest) {
            return Ok(running.clone());
        }
        let Some(queued) = self.queued.try_acquire(&party) else {
            return Err(io::Error::other("too many blobs are being copied; try again"));
        };
        let (done, result) = watch::channel(None);
        downloads.insert(digest, result.clone());
        let registry = self.clone();
        self.handle.tasks.spawn("registry download", async move {
            let _permits = (queued, registry.transfers.acquire(&party).await);
            let transfer =
                registry.transfer(repository, Descriptor::new("", digest, size), holders, party != Party::Operators);
            let outcome = base::request_slots::RequestSlots::of(&party).hold(transfer).await;
            if let Err(error) = &outcome {
                tracing::warn!(%digest, "failed to copy a blob of the registry: {error}");
            }
            registry.report_error(COPY, outcome.as_ref().err());
            locked(&registry.downloads).remove(&digest);
            done.send_replace(Some(outcome.is_ok()));
        });
        Ok(result)
    }

    async fn transfer(
        &self,
        repository: Option<String>,
        blob: Descriptor,
        holders: Vec<NodeId>,
        keeps_reserve: bool,
    ) -> io::Result<()> {
        let disk = self.disk().await?.clone();
        let sources = Arc::new(Sources::of(&self.mesh, &holders));
        let site = Arc::new(Sources::of(&self.mesh, &[]));
        let near = blobs::live_members(&self.mesh, Reach::Site).await?;
        let crosses = near.iter().all(|member| !holders.contains(&member.id));
        let transfer = async move || {
            // A manifest arrives before the row that protects it from garbage collection.
            if disk.storage.blobs.keep(&blob.digest)? {
                return Ok(());
            }
            let store = disk.store.clone().keeping_reserve(keeps_reserve).leased();
            let mut bases = Vec::new();
            for base in repository.filter(|_| crosses).iter().flat_map(|name| similar(&disk.storage, name, &blob)) {
                // Another member at this site may keep the earlier version.
                if store.hold(&base.digest).is_ok() && fetch_one(&store, &base, site.clone(), &[]).await.is_ok() {
                    bases.push(Layer::from(&base));
                }
            }
            fetch_one(&store, &blob, sources, &bases).await.map_err(io::Error::other)
        };
        host::spawn_blocking(move || host::block_on(transfer()).map_err(io::Error::other)?).await?
    }
}

/// Returns the layers that `blob` may be a new version of: those of the repository's newest images
/// that are nearest in size. The manifest of `blob` itself may not have been pushed yet.
fn similar(storage: &Storage, repository: &str, blob: &Descriptor) -> Vec<Descriptor> {
    let mut tags = storage.dated_tags(repository).unwrap_or_default();
    tags.sort_by_key(|(.., pushed)| Reverse(*pushed));
    let mut next = VecDeque::from_iter(tags.into_iter().take(SIMILAR_TAGS_MAX).map(|(_, descriptor, _)| descriptor));
    let mut layers: Vec<Descriptor> = Vec::new();
    for _ in 0..SIMILAR_MANIFESTS_MAX {
        let Some(found) = next.pop_front().and_then(|next| manifest(storage, &next).ok()?) else { continue };
        let is_listed = |child: &&Descriptor| storage.manifest(repository, &child.digest).is_ok_and(|it| it.is_some());
        next.extend(found.index().into_iter().flat_map(|index| &index.manifests).filter(is_listed).cloned());
        // A layer that is beside the blob in an image is not its earlier version.
        let own = found.image().map(|image| &image.layers);
        layers.extend(own.filter(|own| own.iter().all(|it| it.digest != blob.digest)).into_iter().flatten().cloned());
    }
    layers.retain(|layer| deltas::is_worthwhile(layer) && layer.size.abs_diff(blob.size) <= blob.size / 2);
    layers.sort_by_key(|layer| (layer.size.abs_diff(blob.size), layer.digest));
    layers.dedup_by_key(|layer| layer.digest);
    layers.truncate(deltas::BASES_MAX);
    layers
}

/// Returns the error for content that cannot be found.
pub(super) fn unheld(digest: &Digest) -> io::Error {
    io::Error::other(format!("no live member holds {digest}; start the members that are down, or push it again"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::tables::shared::PROJECTS;
    use serve::limiter::Limiter;

    #[tokio::test]
    async fn slow_copies_of_a_project_delay_only_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = testnode::bare_node(folder.path()).await;
        for name in ["shop", "bank"] {
            PROJECTS.put(name, &serde_json::json!({"v": 1})).apply(&node.mesh).await.unwrap();
        }
        let registry = crate::registry::start(&mut node).await.unwrap();
        // The copy of a stored blob takes its slots, but needs no other node.
        let store = &registry.disk().await.unwrap().store;
        let [own, other] = [b"a", b"b"].map(|bytes| store.put("", bytes).unwrap().digest);
        let copy = |repository: &'static str, digest: Digest| {
            tokio::time::timeout(Duration::from_secs(20), registry.download(Some(repository), digest, 1, Vec::new()))
        };
        let shop = Party::named("project:shop");
        let fill = |slots: &Limiter| std::iter::from_fn(|| slots.try_acquire(&shop)).collect::<Vec<_>>();

        let running = fill(&registry.transfers);
        let waiting = registry.join_download(shop.clone(), None, own, 1, Vec::new()).unwrap();
        let queued = fill(&registry.queued);
        let refusal = copy("shop/api", other).await.unwrap().unwrap_err().to_string();
        assert!(refusal.contains("too many blobs"), "{refusal}");
        for repository in ["bank/api", "tools"] {
            copy(repository, other).await.expect("another party has a slot").unwrap();
        }
        assert!(waiting.borrow().is_none(), "the copy exceeded the project's share");
        drop((running, queued));
        copy("shop/api", own).await.expect("the copy has its turn").unwrap();
    }
}

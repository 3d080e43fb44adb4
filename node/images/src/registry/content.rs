//! Finds the members that hold a blob or manifest, and fetches it from them.

use super::handle::MeshRegistry;
use super::protocol::{READS, Sizes};
use crate::blobs::{Holders, PART_BYTES};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use host::error::HostError;
use image::repositories::Storage;
use kernel::sync::locked;
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest};
use oci::{Descriptor, Digest};
use p2p::NodeId;
use serve::limiter::Party;
use std::io;
use std::os::unix::fs::FileExt as _;
use tokio::sync::watch;

/// The number of times that a holder is looked for. A download continues where the last one broke.
pub(super) const ATTEMPTS: usize = 3;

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

    /// Answers [`super::protocol::ReadPart`].
    pub(super) async fn part(&self, digest: Digest, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let read = move |storage: &Storage| {
            let file = storage.blobs.open(&digest)?.ok_or(io::ErrorKind::NotFound)?;
            let count = file.metadata()?.len().saturating_sub(offset).min(bytes).min(PART_BYTES);
            let mut part = vec![0; usize::try_from(count).map_err(io::Error::other)?];
            file.read_exact_at(&mut part, offset).map(|()| part)
        };
        self.on_disk(read).await
    }

    /// Returns the first other member that has `digest` in `repository`, and the size.
    pub async fn locate(&self, repository: &str, digest: Digest) -> io::Result<Option<(NodeId, u64)>> {
        let others = self.live_members().await?.into_iter().filter(|member| *member != self.mesh.id());
        let ask =
            |member| async move { Some((member, self.sizes(member, repository, &[digest], true).await.ok()?.pop()??)) };
        let mut answers: FuturesUnordered<_> = others.map(ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return Ok(answer);
            }
        }
        Ok(None)
    }

    /// Copies content of `repository` from another member into this node's store.
    pub async fn fetch(&self, repository: &str, digest: Digest) -> io::Result<()> {
        let mut outcome = Ok(());
        for _ in 0..ATTEMPTS {
            let (holder, size) = self.locate(repository, digest).await?.ok_or_else(|| unheld(&digest))?;
            outcome = self.download(Some(repository), digest, size, vec![holder]).await;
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
        let mut result = self.join_download(party, digest, size, holders)?;
        if result.wait_for(Option::is_some).await.is_ok_and(|result| *result == Some(true)) {
            return Ok(());
        }
        Err(io::Error::other(format!("failed to copy {digest} between two nodes; `shoal mesh status` has the cause")))
    }

    fn join_download(
        &self,
        party: Party,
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
            let transfer = registry.transfer(Descriptor::new("", digest, size), holders, party != Party::Operators);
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

    async fn transfer(&self, blob: Descriptor, holders: Vec<NodeId>, keeps_reserve: bool) -> io::Result<()> {
        let disk = self.disk().await?.clone();
        let holders = Holders::new(&self.mesh, READS, holders);
        let transfer = move || {
            // A manifest arrives before the row that protects it from garbage collection.
            if disk.storage.blobs.keep(&blob.digest).map_err(HostError::of)? {
                return Ok(());
            }
            let read = |digest, range| -> BoxFuture<'_, Result<Vec<u8>, HostError>> {
                let part = holders.read(digest, range);
                Box::pin(async move { Ok(part.await?) })
            };
            let store = disk.store.clone().keeping_reserve(keeps_reserve);
            host::block_on(image::peers::fetch_one(&store, &blob, &read))?
        };
        host::blocking::<(), HostError>(transfer).await.map_err(io::Error::other)
    }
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
    use std::time::Duration;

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
        let waiting = registry.join_download(shop.clone(), own, 1, Vec::new()).unwrap();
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

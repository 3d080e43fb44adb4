//! Serves the blobs of both stores of this node, and decides who may read them.
//!
//! A member may read every blob, and the pieces of running transfers. A worker may read only the
//! blobs of the stored images that are assigned to it.

use super::Transfers;
use crate::blobs::assigned_images;
use crate::sources::{Hello, Loopback, STREAMS};
use base::journal::{self, Subject};
use base::peers::{self, PeerStream};
use futures::future::BoxFuture;
use image::deltas::{Bases, Cache, Delta, Scratch, Whole};
use image::peers::Blobs;
use kernel::sync::locked;
use oci::Digest;
use p2p::NodeId;
use serve::limiter::Party;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tracing::{debug, warn};

/// Maximum number of streams of all nodes.
pub(super) const STREAMS_MAX: usize = 2048;
/// Maximum number of streams of one worker, and of one member. Each pull and copy needs one.
const WORKER_STREAMS_MAX: usize = 12;
const MEMBER_STREAMS_MAX: usize = 48;
/// The time that a node has for its first frame.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// The bytes that a stream from this node to itself buffers.
const LOOPBACK_BYTES: usize = 256 << 10;

/// The resources that last only while streams are open.
#[derive(Debug, Default)]
pub(super) struct Served {
    /// Each open stream of a node holds a clone.
    streams: HashMap<NodeId, Arc<()>>,
    deltas: Weak<Cache>,
}

/// The blobs of one stream.
struct Reader<'a> {
    transfers: &'a Transfers,
    /// `None` for a member.
    worker: Option<NodeId>,
    party: Party,
    deltas: Arc<Cache>,
}

impl Transfers {
    /// Serves one stream of another node until it ends.
    pub(super) async fn serve(self, peer: NodeId, mut stream: PeerStream) {
        let Ok(is_member) = self.mesh.role(peer).await.map(|role| role.is_trusted()) else { return };
        let slot = {
            let streams = &mut locked(&self.served).streams;
            streams.retain(|_, slot| Arc::strong_count(slot) > 1);
            Arc::clone(streams.entry(peer).or_default())
        };
        if Arc::strong_count(&slot) > 1 + if is_member { MEMBER_STREAMS_MAX } else { WORKER_STREAMS_MAX } {
            return;
        }
        let Ok(Ok(hello)) = tokio::time::timeout(HELLO_WITHIN, peers::read_frame(&mut stream, STREAMS)).await else {
            return;
        };
        let Ok(Hello { image, party }) = serde_json::from_slice(&hello) else { return };
        let reader = match is_member {
            true => self.reader(None, Party::named(&party)),
            false => self.reader(Some(peer), Party::Unknown),
        };
        let offered = image.filter(|_| is_member).and_then(|image| Some(self.queues.ticket(&image)?.offers.watch()));
        let cause = image::peers::serve(stream, &reader, offered).await;
        debug!(%peer, "a stream of blobs ended: {cause}");
    }

    /// Removes a blob from each store in which it is damaged, so that no node fetches it again.
    async fn remove_if_damaged(self, digest: Digest) -> io::Result<()> {
        let _turn = self.verifying.lock().await;
        let images = Arc::clone(&self.images);
        let of_host = host::blocking(move || images.remove_if_damaged(&digest)).await.map_err(io::Error::other)?;
        let of_registry = self.registry.remove_if_damaged(digest).await?;
        for (is_removed, text) in [
            (of_host, "of an image; if no other node has it, load, build or pull the image again"),
            (of_registry, "of the registry; if no other member has it, push the image again"),
        ] {
            if is_removed {
                let text = format!("removed the damaged blob {digest} {text}");
                journal::fault("image", Subject::Node(&self.mesh.id().to_string()), &text);
            }
        }
        Ok(())
    }

    fn reader(&self, worker: Option<NodeId>, party: Party) -> Reader<'_> {
        let mut served = locked(&self.served);
        let deltas = served.deltas.upgrade().unwrap_or_default();
        served.deltas = Arc::downgrade(&deltas);
        Reader { transfers: self, worker, party, deltas }
    }
}

impl Loopback for Transfers {
    fn open(&self) -> PeerStream {
        let (near, far) = tokio::io::duplex(LOOPBACK_BYTES);
        let own = self.clone();
        tokio::spawn(async move { image::peers::serve(far, &own.reader(None, Party::Operators), None).await });
        Box::new(near)
    }

    fn verify(&self, digest: Digest) -> BoxFuture<'_, ()> {
        // The check of a large blob outlasts the call.
        let check = self.handle.tasks.run("blob check", self.clone().remove_if_damaged(digest));
        Box::pin(async move {
            if let Ok(Err(error)) = check.await {
                warn!(%digest, "failed to verify a blob: {error}");
            }
        })
    }
}

impl Reader<'_> {
    async fn file(&self, digest: Digest) -> io::Result<File> {
        let Transfers { registry, images, handle, .. } = self.transfers;
        let cause = match registry.open_blob(self.worker, digest).await {
            Ok(Some(file)) => return Ok(file),
            Ok(None) => io::Error::other("it lacks the blob"),
            Err(error) => error,
        };
        let mut given = Vec::new();
        if let Some(worker) = self.worker {
            for name in assigned_images(handle, worker).await {
                let is_trusted = crate::trusts_all_entries(handle, &name).await;
                given.push((name, is_trusted));
            }
        }
        let worker = self.worker;
        let images = Arc::clone(images);
        let open = move || match worker {
            Some(_) if !crate::entitled::has_blob(&*images, &given, &digest.to_string()) => {
                Err(io::Error::other("it has the blob in no image that is assigned to this worker"))
            }
            _ => images.blob(&digest).map_err(io::Error::other)?.ok_or(cause),
        };
        host::spawn_blocking(open).await?
    }
}

impl Blobs for Reader<'_> {
    fn open(&self, blob: Digest) -> BoxFuture<'_, io::Result<File>> {
        Box::pin(self.file(blob))
    }

    fn delta(&self, digest: Digest, blob: File, bases: Bases) -> BoxFuture<'_, Result<Delta, Whole>> {
        let scratch = Scratch::in_folder(self.transfers.folder.clone());
        Box::pin(self.deltas.make(scratch, &self.party, digest, blob, bases))
    }
}

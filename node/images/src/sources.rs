//! Connects the fetcher of the crate `image` to the members of the mesh.

use crate::blobs::{self, Reach};
use crate::queue::Ticket;
use base::peers::{self, Channel, PeerStream};
use base::request_slots::current_party;
use futures::future::BoxFuture;
use image::peers::{Neighbours, Offers, Peer, Peers};
use image::progress::{Progress, Silent};
use oci::Digest;
use p2p::{Mesh, NodeId};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// The channel of the streams of blobs. A worker gets only the images of its work.
pub(crate) const STREAMS: Channel =
    Channel::among_members("blob-stream").also_from_workers().request_bytes(4096).writes_early();
/// Maximum number of members at this site that are asked for a blob before it crosses a site link.
const SITE_ASKED_MAX: usize = 32;

base::peer_calls! {
    /// Asks a member to verify a blob in both its stores, and to remove a damaged copy.
    pub(crate) struct Verify { digest: Digest } -> (), on Channel::among_members("blob-check");
}

/// The first frame of a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The image whose unfinished blobs are wanted too. A worker names none, and has no neighbours.
    pub(crate) image: Option<String>,
    /// The party whose share the work on deltas uses.
    pub(crate) party: String,
}

/// A function that returns the members that have a blob.
pub(crate) type Locate = Box<dyn Fn(Digest) -> BoxFuture<'static, io::Result<Vec<NodeId>>> + Send + Sync>;

/// This node's own server, which the mesh cannot call.
pub(crate) trait Loopback: Send + Sync {
    fn open(&self) -> PeerStream;
    /// Answers [`Verify`].
    fn verify(&self, digest: Digest) -> BoxFuture<'_, ()>;
}

/// The members from which one transfer fetches, for the party of the task that creates it.
pub struct Sources {
    pub(crate) mesh: Mesh,
    pub(crate) hello: Hello,
    pub(crate) locate: Locate,
    pub(crate) ticket: Option<Arc<Ticket>>,
    pub(crate) loopback: Option<Box<dyn Loopback>>,
}

impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Sources").field(&self.hello).finish()
    }
}

impl Sources {
    /// Fetches each blob from `holders`, or from a member at this site that happens to have it.
    pub fn of(mesh: &Mesh, holders: &[NodeId]) -> Self {
        let holders = Vec::from_iter(holders.iter().copied().filter(|holder| *holder != mesh.id()));
        Self {
            mesh: mesh.clone(),
            hello: Hello { image: None, party: current_party().name() },
            locate: Box::new(move |_| Box::pin(std::future::ready(Ok(holders.clone())))),
            ticket: None,
            loopback: None,
        }
    }

    async fn find(&self, blob: Digest) -> io::Result<Vec<Peer>> {
        let ids = (self.locate)(blob).await?;
        let members = self.mesh.members().await?;
        let site = members.iter().find(|member| member.is_self).map(|member| &member.site);
        let known = ids.iter().filter_map(|id| members.iter().find(|member| member.id == *id));
        let mut holders = Vec::from_iter(known.map(|member| blobs::peer(member, Some(&member.site) != site)));
        // Another image may have brought the layer to this site. Only the leader asks.
        let follows = self.neighbours().leader.is_some();
        if !follows && holders.iter().all(|holder| holder.is_far) {
            let near = blobs::live_members(&self.mesh, Reach::Site).await?;
            let others = near.iter().filter(|member| !member.is_self).take(SITE_ASKED_MAX);
            holders.extend(others.map(|member| blobs::peer(member, false)));
        }
        Ok(holders)
    }

    async fn connect(&self, node: NodeId) -> io::Result<PeerStream> {
        if let Some(loopback) = self.loopback.as_ref().filter(|_| node == self.mesh.id()) {
            return Ok(loopback.open());
        }
        if !blobs::live_members(&self.mesh, Reach::Mesh).await?.iter().any(|member| member.id == node) {
            return Err(io::Error::new(io::ErrorKind::HostUnreachable, "it is down"));
        }
        let stream = peers::open(&self.mesh, STREAMS, node).await;
        let mut stream = stream.map_err(|error| io::Error::other(error.reason()))?;
        peers::write_frame(&mut stream, STREAMS, &serde_json::to_vec(&self.hello)?).await?;
        Ok(stream)
    }
}

impl Peers for Sources {
    fn holders(&self, blob: Digest) -> BoxFuture<'_, io::Result<Vec<Peer>>> {
        Box::pin(self.find(blob))
    }

    fn open(&self, peer: u64) -> BoxFuture<'_, io::Result<PeerStream>> {
        Box::pin(self.connect(NodeId(peer)))
    }

    fn report_damage(&self, peer: u64, digest: Digest) -> BoxFuture<'_, ()> {
        match self.loopback.as_ref().filter(|_| NodeId(peer) == self.mesh.id()) {
            Some(loopback) => loopback.verify(digest),
            // A worker is refused. The next member that needs the blob reports it.
            None => Box::pin(async move { drop(peers::call(&self.mesh, NodeId(peer), &Verify { digest }).await) }),
        }
    }

    fn neighbours(&self) -> Neighbours {
        self.ticket
            .as_ref()
            .filter(|_| self.hello.image.is_some())
            .map(|ticket| ticket.neighbours())
            .unwrap_or_default()
    }

    fn offers(&self) -> Option<&Offers> {
        self.ticket.as_ref().map(|ticket| &ticket.offers)
    }

    fn progress(&self) -> &dyn Progress {
        self.ticket.as_ref().map_or(&Silent, |ticket| &ticket.tally)
    }
}

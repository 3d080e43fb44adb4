//! The other nodes, as the fetcher sees them, and the pieces that it offers to them.

use super::pieces::Pieces;
use crate::deltas::Whole;
use crate::progress::{Progress, Silent};
use futures::future::BoxFuture;
use oci::Digest;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub id: u64,
    pub name: Arc<str>,
    /// True if it is at another site.
    pub is_far: bool,
}

/// The nodes at this site that fetch the same image, or have just done so.
#[derive(Debug, Clone, Default)]
pub struct Neighbours {
    /// The id of this node.
    pub own: u64,
    pub peers: Vec<Peer>,
    /// The one of `peers` that fetches from other sites, unless this node does.
    pub leader: Option<Peer>,
}

/// The nodes from which one transfer fetches.
pub trait Peers: Send + Sync + 'static {
    /// Returns the nodes that may have all of a blob, the best first.
    ///
    /// # Errors
    /// Fails if the image has no right to the blob. That is the proof of an untrusted image.
    fn holders(&self, blob: Digest) -> BoxFuture<'_, io::Result<Vec<Peer>>>;
    /// Opens a stream that ends at [`serve`](super::serve). After an error of the kind
    /// `HostUnreachable`, the transfer does not try this peer again.
    fn open(&self, peer: u64) -> BoxFuture<'_, io::Result<Box<dyn serve::Stream>>>;
    /// Tells `peer` that its bytes of `blob` had another digest, and waits a while for its check.
    fn report_damage(&self, _peer: u64, _blob: Digest) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Returns the present neighbours. It is called often.
    fn neighbours(&self) -> Neighbours {
        Neighbours::default()
    }
    /// Returns the place for the pieces that the neighbours may read.
    fn offers(&self) -> Option<&Offers> {
        None
    }
    /// Returns the receiver of the transfer's progress.
    fn progress(&self) -> &dyn Progress {
        &Silent
    }
}

/// The source of an image whose blobs are all in the store already.
#[derive(Debug)]
pub struct NoPeers;

impl Peers for NoPeers {
    fn holders(&self, _: Digest) -> BoxFuture<'_, io::Result<Vec<Peer>>> {
        Box::pin(std::future::ready(Err(io::Error::other("its source lacks it"))))
    }

    fn open(&self, _: u64) -> BoxFuture<'_, io::Result<Box<dyn serve::Stream>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::HostUnreachable.into())))
    }
}

/// The unfinished blobs of one transfer. Dropping it tells the neighbours that no more will come.
#[derive(Debug, Default)]
pub struct Offers(watch::Sender<HashMap<Digest, Offer>>);

/// A view of [`Offers`] for [`serve`](super::serve).
#[derive(Debug)]
pub struct Offered(pub(super) watch::Receiver<HashMap<Digest, Offer>>);

#[derive(Debug, Clone)]
pub(super) enum Offer {
    /// The pieces are not verified yet.
    Partial { file: Arc<File>, size: u64, pieces: Pieces },
    /// The store has the blob, or this transfer will not offer it.
    Ended,
}

impl Offers {
    /// Returns a view that follows all changes.
    pub fn watch(&self) -> Offered {
        Offered(self.0.subscribe())
    }

    pub(super) fn set(&self, blob: Digest, offer: Offer) {
        self.0.send_modify(|offers| drop(offers.insert(blob, offer)));
    }

    pub(super) fn update(&self, blob: &Digest, new: Pieces) {
        self.0.send_if_modified(|offers| match offers.get_mut(blob) {
            Some(Offer::Partial { pieces, .. }) => std::mem::replace(pieces, new) != new,
            Some(Offer::Ended) | None => false,
        });
    }
}

/// The cost of a transfer.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// The bytes that came from this site, after compression.
    pub near: u64,
    /// The bytes that came from other sites, after compression.
    pub far: u64,
    /// The bytes that deltas have saved.
    pub saved: u64,
    /// The last reason why a layer came whole from another site.
    pub whole: Option<Whole>,
}

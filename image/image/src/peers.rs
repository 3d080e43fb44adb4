//! Fetches images from other nodes instead of a registry, and serves blobs to them.
//!
//! The caller supplies the image's descriptor and the [`Peers`]. As in a [`pull`](crate::pull),
//! only one process downloads each blob, interrupted downloads are resumed, digests are verified,
//! and the image is tagged last. `docs/reference/transfers.md` describes the design.

mod blobs;
mod fetcher;
mod link;
mod pieces;
mod server;
mod source;
#[cfg(test)]
pub(crate) mod tests;
mod wire;

pub use blobs::BlobError;
pub use server::{Blobs, serve};
pub use source::{Neighbours, NoPeers, Offered, Offers, Peer, Peers, Traffic};

use crate::deltas::{self, Layer};
use crate::fetch::BLOBS_IN_FLIGHT_MAX;
use crate::platform;
use crate::progress::Event;
use crate::proof::Claims;
use crate::pull::{DEPTH_MAX, PullError};
use crate::store::{ImageRecord, Store};
use blobs::Transfer;
use fetcher::{Order, Scope};
use futures::{StreamExt as _, TryStreamExt as _};
use oci::descriptor::Descriptor;
use oci::manifest::MANIFEST_BYTES_MAX;
use oci::platform::Platform;
use oci::reference::Reference;
use std::fs::File;
use std::sync::Arc;

/// Fetches the image `target` for this host's platform and tags it as `reference`. After a failure,
/// the next attempt reuses the data already received.
///
/// Unless the image `is_checked`, it gets no blob of the store that [`Peers::holders`] refuses.
pub async fn fetch(
    store: &Store,
    reference: &Reference,
    target: &Descriptor,
    peers: Arc<dyn Peers>,
    is_checked: bool,
) -> Result<Traffic, PullError> {
    let kept = |source| PullError::Store { reference: reference.to_string(), source };
    let failed = |error| match error {
        BlobError::Unavailable { .. } => PullError::Peers { cause: error.to_string() },
        BlobError::Store(source) => kept(source),
    };
    let unusable = |reason: String| PullError::Image { reference: reference.to_string(), reason };
    // Use a store handle with its own lease, which stops garbage collection from deleting the
    // fetched blobs before the image is tagged.
    let store = &if is_checked { store.leased() } else { store.downloading_apart(reference).leased() };
    let transfer = Transfer::new(store, Arc::clone(&peers));
    let platform = Platform::host();
    let mut next = target.clone();
    for _ in 0..DEPTH_MAX {
        if next.size > MANIFEST_BYTES_MAX {
            return Err(unusable(format!("its manifest {} has {} bytes", next.digest, next.size)));
        }
        transfer.blob(&next, &|_| Vec::new()).await.map_err(failed)?;
        let manifest = store.manifest(&next.digest, Some(&next.media_type)).map_err(kept)?;
        if let Some(found) = manifest.image() {
            let bases = |blob: &Descriptor| bases(store, reference, &found.layers, blob);
            let blobs = crate::fetch::blobs([&manifest]);
            for (blob, content) in &blobs {
                peers.progress().event(Event::Queued { digest: &blob.digest, content: *content, size: blob.size });
            }
            let blobs = blobs.into_iter().map(|(blob, _)| transfer.blob(blob, &bases));
            let blobs = futures::stream::iter(blobs).buffer_unordered(BLOBS_IN_FLIGHT_MAX);
            blobs.try_collect::<()>().await.map_err(failed)?;
            if !is_checked {
                let claims = Claims::of(store, reference, target, &next.digest).map_err(kept)?;
                for blob in claims.blobs() {
                    transfer.holders(blob.digest).await.map_err(failed)?;
                }
                claims.check_layers(store).map_err(kept)?;
            }
            store.tag_copy(reference, target).map_err(kept)?;
            return Ok(transfer.traffic());
        }
        let Some(index) = manifest.index() else { break };
        let chosen = platform::select(index, &platform).ok_or_else(|| PullError::Platform {
            reference: reference.to_string(),
            platform: platform.to_string(),
            available: platform::available(index),
        })?;
        next = chosen.clone();
    }
    Err(unusable("its indexes are nested too deep".to_owned()))
}

/// Returns the bases for one of `layers` among the stored images of the same repository.
fn bases(store: &Store, reference: &Reference, layers: &[Descriptor], blob: &Descriptor) -> Vec<Vec<Layer>> {
    let Some(position) = layers.iter().position(|layer| layer.digest == blob.digest) else { return Vec::new() };
    let is_sibling =
        |image: &ImageRecord| image.names.iter().chain(&image.digests).any(|name| name.name() == reference.name());
    let earlier = deltas::earlier_images(store, reference, is_sibling).unwrap_or_default();
    deltas::candidates(&earlier, None, &Vec::from_iter(layers.iter().map(Layer::from)), position)
}

/// Returns true if the stored image `target` gives a host of the platform `other` the same manifest
/// as this host. An untrusted pull has checked no other entry of an index.
pub fn is_same_for(store: &Store, target: &Descriptor, other: &Platform) -> bool {
    let manifest_for = |wanted: &Platform| {
        let mut next = target.clone();
        for _ in 0..DEPTH_MAX {
            let manifest = store.manifest(&next.digest, Some(&next.media_type)).ok()?;
            let Some(index) = manifest.index() else { return Some(next.digest) };
            next = platform::select(index, wanted)
                .filter(|child| oci::manifest::media::is_document(&child.media_type))?
                .clone();
        }
        None
    };
    manifest_for(other).is_some_and(|digest| manifest_for(&Platform::host()) == Some(digest))
}

/// Fetches one blob, unless the store has it. The caller must protect it from garbage collection.
/// From another site it comes as a delta, if the store has the layers `bases` and they resemble it.
pub async fn fetch_one(
    store: &Store,
    blob: &Descriptor,
    peers: Arc<dyn Peers>,
    bases: &[Layer],
) -> Result<(), BlobError> {
    let sets = |_: &Descriptor| Vec::from_iter((!bases.is_empty()).then(|| bases.to_vec()));
    Transfer::new(&store.leased(), peers).blob(blob, &sets).await
}

/// Returns a verified blob as a file. `store` lends its disk, and does not keep the blob.
pub async fn fetch_file(store: &Store, blob: &Descriptor, peers: Arc<dyn Peers>) -> Result<File, BlobError> {
    let store = store.leased();
    let transfer = Transfer::new(&store, peers);
    let holders = transfer.holders(blob.digest).await?;
    let order = |partial| Order { blob: blob.into(), bases: Vec::new(), partial, holders, scope: Scope::Mesh };
    transfer.transient(blob.into(), order).await
}

//! Finds the members that have an image.

use base::peers::{self, Channel, Handlers, PeerCall};
use base::poll::Attempts;
use base::request_slots::current_party;
use cluster::Handle;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use host::blocking;
use host::error::HostError;
use host::traits::Images;
use image::Store;
use image::peers::Peer;
use image::store::Layout;
use oci::{Digest, Platform};
use p2p::Mesh;
use p2p::membership::{Liveness, Member};
use p2p::mesh::{Error, Refusal};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;

/// The channel of the questions about images. A worker learns only of the images of its work.
const CHANNEL: Channel = Channel::among_members("blobs").also_from_workers();
/// Timeout for a peer to answer whether it has an image.
const FIND_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of times to ask the peers whether they have an image. The query is repeated if no
/// peer has the image but some did not respond, because those may be busy or still connecting.
const FIND_ROUNDS: usize = 4;
/// Delay between two rounds of asking peers for an image.
const FIND_AGAIN: Duration = Duration::from_millis(500);

base::peer_calls! {
    /// Returns the descriptor that an image name resolves to, as JSON. It is empty if the peer
    /// lacks the image, or has not checked its manifest for the platform `checked_for`.
    #[derive(Debug, PartialEq)]
    pub struct FindImage { image: String, checked_for: Option<Box<Platform>> }
        -> String, on CHANNEL.within(FIND_WITHIN);
    /// Returns the digest that an image name resolves to and the time at which it was set, as JSON.
    /// It is empty if the peer lacks the image.
    #[derive(Debug, PartialEq)]
    pub struct FindTag { image: String } -> String, on CHANNEL.within(FIND_WITHIN);
}

/// Registers the handler that names this host's images to peers.
pub(crate) async fn serve(mesh: &Mesh, handle: Handle, images: Arc<dyn Images>) -> Result<(), Error> {
    let handlers = Handlers::<Server>::default()
        .on(|own, peer, FindImage { image, checked_for }| async move {
            own.check_image(peer, &image).await?;
            let find = move || match checked_for {
                Some(platform) => own.images.holds_for(&image, &platform).unwrap_or_default(),
                None => own.images.holds(&image).unwrap_or_default(),
            };
            Ok(host::spawn_blocking(find).await?)
        })
        .on(|own, peer, FindTag { image }| async move {
            own.check_image(peer, &image).await?;
            let tagged = blocking(move || own.images.tagged(&image)).await?;
            Ok(tagged.map(|tagged| serde_json::json!(tagged).to_string()).unwrap_or_default())
        });
    handlers.serve(mesh, Server { mesh: mesh.clone(), handle, images }).await
}

#[derive(Clone)]
struct Server {
    mesh: Mesh,
    handle: Handle,
    images: Arc<dyn Images>,
}

impl Server {
    /// Fails if `peer` is a worker, and no instance that it was given has this image.
    async fn check_image(&self, peer: p2p::NodeId, image: &str) -> Result<(), Refusal> {
        let is_trusted = self.mesh.role(peer).await?.is_trusted();
        if is_trusted || assigned_images(&self.handle, peer).await.contains(image) {
            Ok(())
        } else {
            Err(not_given(peer))
        }
    }
}

pub(crate) fn not_given(worker: p2p::NodeId) -> Refusal {
    Refusal::new(format!("node {worker} was given no such image"))
}

/// Returns the images of the instances that members have assigned to `worker`.
pub(crate) async fn assigned_images(handle: &Handle, worker: p2p::NodeId) -> BTreeSet<String> {
    let node = service::NodeId::new(worker);
    let names = handle.query(move |core, _| core.open_assignments(&node).map(|own| own.image.clone()).collect());
    names.await.unwrap_or_default()
}

/// Failure to get an image from other nodes.
#[derive(Debug, Error)]
pub enum FetchError {
    /// Every other node said that it lacks the image.
    #[error("no peer holds it")]
    NotHeld,
    /// No peer reported having the image, and some did not answer.
    #[error("fetching from peers: {count} did not answer")]
    Silent {
        /// Number of peers that did not respond.
        count: usize,
    },
    /// The mesh has stopped.
    #[error("fetching from peers: {0}")]
    Mesh(#[from] Error),
    /// Downloading the image from the peers failed, or storing it on this host failed.
    #[error("fetching from peers: {0}")]
    Host(#[from] HostError),
}

impl FetchError {
    /// Returns true if this host would refuse the image from any peer.
    pub(crate) fn needs_registry(&self) -> bool {
        matches!(self, Self::Host(HostError::Unsigned { .. }))
    }
}

/// The peers that are asked for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reach {
    /// Those at this node's site.
    Site,
    Mesh,
}

/// Returns the members that are not known to be down. No worker is a source of images.
pub(crate) async fn live_members(mesh: &Mesh, reach: Reach) -> Result<Vec<Member>, Error> {
    let mut members = mesh.members().await?;
    let site = members.iter().find(|member| member.is_self).map(|member| member.site.clone());
    members.retain(|member| reach == Reach::Mesh || Some(&member.site) == site.as_ref());
    members.retain(|member| member.role.is_trusted() && matches!(member.liveness, Liveness::Alive | Liveness::Suspect));
    Ok(members)
}

/// Returns the key that orders the members for `subject`.
pub(crate) fn order(subject: &str, member: p2p::NodeId) -> Reverse<(u64, p2p::NodeId)> {
    let Reverse((hash, _)) = scheduler::steward::sort_key(subject, &service::NodeId::new(member));
    Reverse((hash, member))
}

pub(crate) fn peer(member: &Member, is_far: bool) -> Peer {
    Peer { id: member.id.0, name: member.name.as_str().into(), is_far }
}

/// Asks the live peers to resolve an image name. Returns the peers grouped by answer, the quickest
/// first, and the number that did not answer.
async fn find<C: PeerCall<Reply = String>>(
    mesh: &Mesh,
    want: &C,
    reach: Reach,
) -> Result<(BTreeMap<String, Vec<p2p::NodeId>>, usize), Error> {
    let queries = live_members(mesh, reach).await?.into_iter().filter(|member| !member.is_self).map(|member| {
        let call = peers::call_as(mesh, current_party(), member.id, want);
        async move { Some((call.await.ok()?, member.id)) }
    });
    let mut found: BTreeMap<String, Vec<p2p::NodeId>> = BTreeMap::new();
    let mut silent = 0;
    for answer in FuturesUnordered::from_iter(queries).collect::<Vec<_>>().await {
        match answer {
            Some((target, peer)) if !target.is_empty() => found.entry(target).or_default().push(peer),
            Some(_) => {}
            None => silent += 1,
        }
    }
    Ok((found, silent))
}

/// The digest of an image name, and the time at which it was set.
pub type Tagged = (Digest, u64);

/// Returns the digests that the live peers have for an image name, with the most common one last,
/// and the number of peers that did not answer.
pub(crate) async fn tagged(mesh: &Mesh, image: &str) -> Result<(Vec<Tagged>, usize), Error> {
    let (found, silent) = find(mesh, &FindTag { image: image.to_owned() }, Reach::Mesh).await?;
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|(_, peers)| peers.len());
    Ok((found.iter().filter_map(|(answer, _)| serde_json::from_str(answer).ok()).collect(), silent))
}

/// Returns true if the mesh has a member at another site than this node.
pub async fn has_other_sites(mesh: &Mesh) -> bool {
    mesh.members().await.is_ok_and(|members| members.windows(2).any(|pair| pair[0].site != pair[1].site))
}

/// Returns the descriptor of an image as JSON, and the peers that hold it. Unless the image
/// `is_trusted`, only those count that have checked the manifest for this host's platform.
pub async fn locate(
    mesh: &Mesh,
    image: &str,
    reach: Reach,
    is_trusted: bool,
) -> Result<(String, Vec<p2p::NodeId>), FetchError> {
    let checked_for = (!is_trusted).then(Platform::host).map(Box::new);
    let want = FindImage { image: image.to_owned(), checked_for };
    let (mut found, mut silent) = find(mesh, &want, reach).await?;
    let mut rounds = Attempts::at_most(FIND_ROUNDS, FIND_AGAIN);
    while found.is_empty() && silent > 0 && rounds.again().await {
        (found, silent) = find(mesh, &want, reach).await?;
    }
    // Peers may have different images under this name. Take the one that the most peers have.
    let common = found.into_iter().max_by_key(|(_, peers)| peers.len());
    common.ok_or(if silent > 0 { FetchError::Silent { count: silent } } else { FetchError::NotHeld })
}

/// Returns true if a peer has checked the entry for `platform` in the index `digest` of `image`.
pub async fn is_checked(mesh: &Mesh, image: &str, digest: Digest, platform: Platform) -> bool {
    let want = FindImage { image: image.to_owned(), checked_for: Some(Box::new(platform)) };
    let Ok((found, _)) = find(mesh, &want, Reach::Mesh).await else { return false };
    found.keys().any(|target| serde_json::from_str::<oci::Descriptor>(target).is_ok_and(|own| own.digest == digest))
}

/// Copies a blob of a backup into a store, and protects it for as long as that handle lives.
pub fn import(store: &Store, from: &Layout, digest: &Digest) -> std::io::Result<()> {
    store.hold(digest).map_err(std::io::Error::other)?;
    if !store.has(digest).map_err(std::io::Error::other)? {
        let mut ingest = store.ingest(Some(*digest), None).map_err(std::io::Error::other)?;
        std::io::copy(&mut from.open_blob(digest).map_err(std::io::Error::other)?, &mut ingest)?;
        ingest.commit().map_err(std::io::Error::other)?;
    }
    Ok(())
}

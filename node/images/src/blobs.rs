//! Fetches images from peers, and serves them to peers.
//!
//! Blobs are requested in parts, round-robin from all peers that have the image, and are verified
//! by the local store. A peer that fails is not asked again during that fetch, unless it is the
//! last one and only slow.

use base::peers::{self, Bytes, CallError, Channel, Handlers, PeerCall};
use base::poll::Attempts;
use base::request_slots::current_party;
use cluster::Handle;
use futures::future::BoxFuture;
use host::blocking;
use host::error::{HolderError, HostError};
use host::traits::Images;
use image::Store;
use image::store::Layout;
use oci::{Digest, Platform};
use p2p::Mesh;
use p2p::membership::{Liveness, Member, Role};
use p2p::mesh::{Error, Refusal};
use serve::limiter::Party;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use thiserror::Error;
use tracing::debug;

/// The channel of image transfers. A worker gets only the images of its work.
pub const CHANNEL: Channel = Channel::among_members("blobs").also_from_workers();
/// Timeout for a peer to answer whether it has an image.
const FIND_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of times to ask the peers whether they have an image. The query is repeated if no
/// peer has the image but some did not respond, because those may be busy or still connecting.
const FIND_ROUNDS: usize = 4;
/// Delay between two rounds of asking peers for an image.
const FIND_AGAIN: Duration = Duration::from_millis(500);
/// Maximum number of blob bytes fetched in one request. This is well below the message size limit
/// for requests between nodes.
pub const PART_BYTES: u64 = 1 << 20;
/// Timeout for downloading one chunk of a blob when other peers also have the image. A peer that
/// exceeds it is not used for the rest of the download.
const OTHERS_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of attempts to download one chunk of a blob. They give the last peer two
/// minutes, because it may first have to write the blob of a layer that it built.
const TRIES: usize = 12;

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
    /// Returns at most `bytes` of a blob, from `offset` on.
    #[derive(Debug, PartialEq)]
    pub struct ReadPart { digest: String, offset: u64, bytes: u64 } -> Bytes, on CHANNEL;
}

/// Registers the handler that serves this host's images to peers.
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
        })
        .on(|own, peer, ReadPart { digest, offset, bytes }| async move {
            own.check_blob(peer, digest.clone()).await?;
            Ok(Bytes(blocking(move || own.images.blob(&digest, offset, bytes.min(PART_BYTES))).await?))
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

    /// Fails if `peer` is a worker, and no image of an instance that it was given has this blob.
    async fn check_blob(&self, peer: p2p::NodeId, digest: String) -> Result<(), Refusal> {
        if self.mesh.role(peer).await?.is_trusted() {
            return Ok(());
        }
        let mut given = Vec::new();
        for name in assigned_images(&self.handle, peer).await {
            let is_trusted = super::trusts_all_entries(&self.handle, &name).await;
            given.push((name, is_trusted));
        }
        let images = Arc::clone(&self.images);
        let has_blob = host::spawn_blocking(move || super::entitled::has_blob(&*images, &given, &digest));
        if has_blob.await.unwrap_or(false) { Ok(()) } else { Err(not_given(peer)) }
    }
}

fn not_given(worker: p2p::NodeId) -> Refusal {
    Refusal::new(format!("node {worker} was given no such image"))
}

/// Returns the images of the instances that members have assigned to `worker`.
pub(crate) async fn assigned_images(handle: &Handle, worker: p2p::NodeId) -> BTreeSet<String> {
    let node = service::NodeId::new(worker);
    let names = handle.query(move |core, _| core.open_assignments(&node).map(|own| own.image.clone()).collect());
    names.await.unwrap_or_default()
}

/// The peers that have a given image. Download requests go to them in round-robin order.
#[derive(Debug)]
pub struct Holders {
    mesh: Mesh,
    channel: Channel,
    party: Party,
    peers: Mutex<Vec<p2p::NodeId>>,
    turn: AtomicUsize,
}

impl Holders {
    /// Uses `peers`, which answer [`ReadPart`] on `channel`, for the party of the current task.
    pub fn new(mesh: &Mesh, channel: Channel, peers: Vec<p2p::NodeId>) -> Self {
        Self {
            mesh: mesh.clone(),
            channel,
            party: current_party(),
            peers: Mutex::new(peers),
            turn: AtomicUsize::new(0),
        }
    }

    /// Charges the requests to `party`.
    pub fn for_party(self, party: Party) -> Self {
        Self { party, ..self }
    }

    /// Requests one chunk of a blob from `peer`. Uses the short timeout [`OTHERS_WITHIN`] if the
    /// peer is down, or if other peers could supply the chunk instead (`others`). Otherwise uses
    /// the normal request timeout.
    async fn part(&self, peer: p2p::NodeId, others: bool, want: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let mut call = peers::send(&self.mesh, self.channel, self.party.clone(), peer, want);
        loop {
            if let Ok(answer) = tokio::time::timeout(OTHERS_WITHIN, &mut call).await {
                return answer;
            }
            if others || self.is_down(peer).await {
                let reason = format!("no part within {} s", OTHERS_WITHIN.as_secs());
                return Err(Error::Call { peer, protocol: self.channel.name.to_owned(), reason }.into());
            }
        }
    }

    async fn is_down(&self, peer: p2p::NodeId) -> bool {
        let down = |member: &Member| member.id == peer && matches!(member.liveness, Liveness::Down | Liveness::Left);
        self.mesh.members().await.is_ok_and(|members| members.iter().any(down))
    }

    /// Downloads up to [`PART_BYTES`] of a blob from the start of `range`. If a peer fails, removes
    /// it from the list and tries the next one.
    pub async fn read(&self, digest: Digest, range: Range<u64>) -> Result<Vec<u8>, HolderError> {
        let requested = (range.end - range.start).min(PART_BYTES);
        let want = peers::encode(&ReadPart { digest: digest.to_string(), offset: range.start, bytes: requested });
        let mut failed = HolderError::NoneLeft;
        for _ in 0..TRIES {
            let (peer, others) = {
                let peers = self.peers.lock().expect("the lock is not poisoned");
                let Some(count) = std::num::NonZero::new(peers.len()) else { return Err(failed) };
                (peers[self.turn.fetch_add(1, Ordering::Relaxed) % count], count.get() > 1)
            };
            let answer = self.part(peer, others, want.clone()).await;
            let is_slow = answer.as_ref().is_err_and(CallError::is_silence) && !self.is_down(peer).await;
            failed = match answer {
                Ok(part) if !part.is_empty() && part.len() as u64 <= requested => return Ok(part),
                Ok(part) => HolderError::Length { peer, sent: part.len(), requested },
                Err(error) => error.into(),
            };
            let mut peers = self.peers.lock().expect("the lock is not poisoned");
            if !is_slow || peers.len() > 1 {
                debug!(%peer, "dropping a peer as image source: {failed}");
                peers.retain(|other| *other != peer);
            }
        }
        Err(failed)
    }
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

/// The peers that are asked for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Those at this node's site.
    Site,
    Mesh,
}

/// Asks the live peers to resolve an image name. Returns the peers grouped by answer, and the
/// number that did not answer.
async fn find<C: PeerCall<Reply = String>>(
    mesh: &Mesh,
    want: &C,
    reach: Reach,
) -> Result<(BTreeMap<String, Vec<p2p::NodeId>>, usize), Error> {
    let mut members = mesh.members().await?;
    let site = members.iter().find(|member| member.is_self).map(|member| member.site.clone());
    members.retain(|member| reach == Reach::Mesh || Some(&member.site) == site.as_ref());
    // Ask only peers that are not known to be down and that have at least the `Member` role.
    // Workers are not trusted as a source of images.
    let lives =
        |member: &Member| member.role >= Role::Member && matches!(member.liveness, Liveness::Alive | Liveness::Suspect);
    let queries = members.into_iter().filter(|member| !member.is_self && lives(member)).map(|member| {
        let call = peers::call_as(mesh, current_party(), member.id, want);
        async move { Some((call.await.ok()?, member.id)) }
    });
    let mut found: BTreeMap<String, Vec<p2p::NodeId>> = BTreeMap::new();
    let mut silent = 0;
    for answer in futures::future::join_all(queries).await {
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

/// Fetches an image from the peers that hold it.
pub async fn fetch(
    mesh: &Mesh,
    images: &Arc<dyn Images>,
    image: &str,
    reach: Reach,
    project: Option<&str>,
) -> Result<(), FetchError> {
    // Only an operator can put an image without a registry on a host.
    let is_trusted = project.is_none() || super::names_no_registry(image);
    let (target, peers) = locate(mesh, image, reach, is_trusted).await?;
    let project = project.map(str::to_owned);
    debug!(image, holders = peers.len(), "fetching the image from other nodes");
    let holders = Holders::new(mesh, CHANNEL, peers);
    let images = Arc::clone(images);
    let image = image.to_owned();
    let fetched = blocking(move || {
        let read = |digest, range| -> BoxFuture<'_, Result<Vec<u8>, HostError>> {
            let part = holders.read(digest, range);
            Box::pin(async move { Ok(part.await?) })
        };
        // The peers have checked the image before they gave it this name.
        images.fetch_checked(&image, &target, &read, project.as_deref())
    });
    Ok(fetched.await?)
}

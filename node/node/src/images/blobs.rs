//! Fetches images from peers, and serves them to peers.
//!
//! Blobs are requested in parts, round-robin from all peers that have the image, and are verified
//! by the local store. A peer that fails is not asked again during that fetch, unless it is the
//! last one and only slow.

use crate::error::{HolderError, HostError};
use crate::host::traits::Images;
use crate::request_slots::current_party;
use crate::{Handle, blocking, calls};
use futures::future::BoxFuture;
use image::Store;
use image::store::Layout;
use oci::{Digest, Platform};
use p2p::Mesh;
use p2p::membership::{Liveness, Member, Role};
use p2p::mesh::{Error, Refusal};
use serde::{Deserialize, Serialize};
use serve::limiter::Party;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use thiserror::Error;
use tracing::debug;

/// The image transfer protocol. A request is a [`Want`] as JSON. The response is blob data, or a
/// descriptor or a digest with its time as JSON (empty if the peer lacks the image).
pub const PROTOCOL: &str = "/shoal/blob/1";
/// Timeout for a peer to answer whether it has an image.
const FIND_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of times to ask the peers whether they have an image. The query is repeated if no
/// peer has the image but some did not respond, because those may be busy or still connecting.
const FIND_ROUNDS: usize = 4;
/// Delay between two rounds of asking peers for an image.
const FIND_AGAIN: Duration = Duration::from_millis(500);
/// Maximum number of blob bytes fetched in one request. This is well below the message size limit
/// for requests between nodes.
pub(crate) const PART_BYTES: u64 = 1 << 20;
/// Timeout for downloading one chunk of a blob when other peers also have the image. A peer that
/// exceeds it is not used for the rest of the download.
const OTHERS_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of attempts to download one chunk of a blob. They give the last peer two
/// minutes, because it may first have to write the blob of a layer that it built.
const TRIES: usize = 12;

/// An image request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Want {
    /// Requests the descriptor that an image name resolves to.
    Image {
        /// The image name, as written in the service.
        image: String,
        /// The caller's platform, if the peer must have checked the manifest for it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checked_for: Option<Box<Platform>>,
    },
    /// Requests the digest that an image name resolves to, and the time at which it was set.
    Tagged { image: String },
    /// Requests a byte range of a blob.
    Part {
        digest: String,
        /// Start of the range, in bytes.
        offset: u64,
        /// Maximum length of the range.
        bytes: u64,
    },
}

/// Registers the handler that serves this host's images to peers.
pub(crate) async fn serve(mesh: &Mesh, handle: Handle, images: Arc<dyn Images>) -> Result<(), Error> {
    let served = mesh.clone();
    mesh.serve_workers_too(
        PROTOCOL,
        Arc::new(move |peer, bytes| {
            let images = Arc::clone(&images);
            let mesh = served.clone();
            let handle = handle.clone();
            Box::pin(async move {
                let want: Want = calls::read(&bytes)?;
                match mesh.role(peer).await? {
                    Role::Member | Role::Operator => {}
                    Role::Worker if is_assigned(&handle, Arc::clone(&images), peer, want.clone()).await => {}
                    Role::Worker => return Err(Refusal::new(format!("node {peer} was given no such image"))),
                }
                let answer: Result<Vec<u8>, HostError> = match want {
                    Want::Image { image, checked_for: Some(platform) } => {
                        blocking(move || Ok(images.holds_for(&image, &platform).unwrap_or_default().into_bytes())).await
                    }
                    Want::Image { image, checked_for: None } => {
                        blocking(move || Ok(images.holds(&image).unwrap_or_default().into_bytes())).await
                    }
                    Want::Tagged { image } => {
                        let json = |tagged: (Digest, u64)| serde_json::json!(tagged).to_string().into_bytes();
                        blocking(move || images.tagged(&image)).await.map(|tagged| tagged.map(json).unwrap_or_default())
                    }
                    Want::Part { digest, offset, bytes } => {
                        blocking(move || images.blob(&digest, offset, bytes.min(PART_BYTES))).await
                    }
                };
                Ok(answer?)
            })
        }),
    )
    .await
}

/// Returns true if `want` belongs to the image of an instance that the worker `peer` was given.
async fn is_assigned(handle: &Handle, images: Arc<dyn Images>, peer: p2p::NodeId, want: Want) -> bool {
    let node = service::NodeId::new(peer);
    let names = handle.query(move |core, _| core.open_assignments(&node).map(|own| own.image.clone()).collect());
    let names: BTreeSet<String> = names.await.unwrap_or_default();
    match want {
        Want::Image { image, checked_for: _ } | Want::Tagged { image } => names.contains(&image),
        Want::Part { digest, .. } => {
            let mut given = Vec::new();
            for name in names {
                let is_trusted = super::trusts_all_entries(handle, &name).await;
                given.push((name, is_trusted));
            }
            crate::spawn_blocking(move || super::entitled::has_blob(&*images, &given, &digest)).await.unwrap_or(false)
        }
    }
}

/// The peers that have a given image. Download requests go to them in round-robin order.
pub(crate) struct Holders {
    mesh: Mesh,
    protocol: &'static str,
    party: Party,
    peers: Mutex<Vec<p2p::NodeId>>,
    turn: AtomicUsize,
}

impl Holders {
    /// Uses `peers`, which answer [`Want::Part`] on `protocol`, for the party of the current task.
    pub(crate) fn new(mesh: &Mesh, protocol: &'static str, peers: Vec<p2p::NodeId>) -> Self {
        Self {
            mesh: mesh.clone(),
            protocol,
            party: current_party(),
            peers: Mutex::new(peers),
            turn: AtomicUsize::new(0),
        }
    }

    /// Charges the requests to `party`.
    pub(crate) fn for_party(self, party: Party) -> Self {
        Self { party, ..self }
    }

    /// Requests one chunk of a blob from `peer`. Uses the short timeout [`OTHERS_WITHIN`] if the
    /// peer is down, or if other peers could supply the chunk instead (`others`). Otherwise uses
    /// the normal request timeout.
    async fn part(&self, peer: p2p::NodeId, others: bool, want: Vec<u8>) -> Result<Vec<u8>, Error> {
        let mut call = std::pin::pin!(self.mesh.call_for(self.party.clone(), peer, self.protocol, want));
        loop {
            if let Ok(answer) = tokio::time::timeout(OTHERS_WITHIN, &mut call).await {
                return answer;
            }
            if others || self.is_down(peer).await {
                let reason = format!("no part within {} s", OTHERS_WITHIN.as_secs());
                return Err(Error::Call { peer, protocol: self.protocol.to_owned(), reason });
            }
        }
    }

    async fn is_down(&self, peer: p2p::NodeId) -> bool {
        let down = |member: &Member| member.id == peer && matches!(member.liveness, Liveness::Down | Liveness::Left);
        self.mesh.members().await.is_ok_and(|members| members.iter().any(down))
    }

    /// Downloads up to [`PART_BYTES`] of a blob from the start of `range`. If a peer fails, removes
    /// it from the list and tries the next one.
    pub(crate) async fn read(&self, digest: Digest, range: Range<u64>) -> Result<Vec<u8>, HolderError> {
        let requested = (range.end - range.start).min(PART_BYTES);
        let want = Want::Part { digest: digest.to_string(), offset: range.start, bytes: requested };
        let want = serde_json::to_vec(&want).expect("the value serializes to JSON");
        let mut failed = HolderError::NoneLeft;
        for _ in 0..TRIES {
            let (peer, others) = {
                let peers = self.peers.lock().expect("the lock is not poisoned");
                let Some(count) = std::num::NonZero::new(peers.len()) else { return Err(failed) };
                (peers[self.turn.fetch_add(1, Ordering::Relaxed) % count], count.get() > 1)
            };
            let answer = self.part(peer, others, want.clone()).await;
            let is_slow = matches!(answer, Err(Error::Call { .. })) && !self.is_down(peer).await;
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
pub(crate) enum FetchError {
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
pub(crate) enum Reach {
    /// Those at this node's site.
    Site,
    Mesh,
}

/// Asks the live peers to resolve an image name. Returns the peers grouped by answer, and the
/// number that did not answer.
async fn find(mesh: &Mesh, want: &Want, reach: Reach) -> Result<(BTreeMap<String, Vec<p2p::NodeId>>, usize), Error> {
    let ask = serde_json::to_vec(want).expect("the value serializes to JSON");
    let mut members = mesh.members().await?;
    let site = members.iter().find(|member| member.is_self).map(|member| member.site.clone());
    members.retain(|member| reach == Reach::Mesh || Some(&member.site) == site.as_ref());
    // Ask only peers that are not known to be down and that have at least the `Member` role.
    // Workers are not trusted as a source of images.
    let lives =
        |member: &Member| member.role >= Role::Member && matches!(member.liveness, Liveness::Alive | Liveness::Suspect);
    let queries = members.into_iter().filter(|member| !member.is_self && lives(member)).map(|member| {
        let call = mesh.call_for(current_party(), member.id, PROTOCOL, ask.clone());
        async move {
            let answer = tokio::time::timeout(FIND_WITHIN, call).await.ok()?.ok()?;
            Some((String::from_utf8(answer).ok()?, member.id))
        }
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
pub(crate) type Tagged = (Digest, u64);

/// Returns the digests that the live peers have for an image name, with the most common one last,
/// and the number of peers that did not answer.
pub(crate) async fn tagged(mesh: &Mesh, image: &str) -> Result<(Vec<Tagged>, usize), Error> {
    let (found, silent) = find(mesh, &Want::Tagged { image: image.to_owned() }, Reach::Mesh).await?;
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|(_, peers)| peers.len());
    Ok((found.iter().filter_map(|(answer, _)| serde_json::from_str(answer).ok()).collect(), silent))
}

/// Returns true if the mesh has a member at another site than this node.
pub(crate) async fn has_other_sites(mesh: &Mesh) -> bool {
    mesh.members().await.is_ok_and(|members| members.windows(2).any(|pair| pair[0].site != pair[1].site))
}

/// Returns the descriptor of an image as JSON, and the peers that hold it. Unless the image
/// `is_trusted`, only those count that have checked the manifest for this host's platform.
pub(crate) async fn locate(
    mesh: &Mesh,
    image: &str,
    reach: Reach,
    is_trusted: bool,
) -> Result<(String, Vec<p2p::NodeId>), FetchError> {
    let checked_for = (!is_trusted).then(Platform::host).map(Box::new);
    let want = Want::Image { image: image.to_owned(), checked_for };
    let (mut found, mut silent) = find(mesh, &want, reach).await?;
    for _ in 1..FIND_ROUNDS {
        if !found.is_empty() || silent == 0 {
            break;
        }
        tokio::time::sleep(FIND_AGAIN).await;
        (found, silent) = find(mesh, &want, reach).await?;
    }
    // Peers may have different images under this name. Take the one that the most peers have.
    let common = found.into_iter().max_by_key(|(_, peers)| peers.len());
    common.ok_or(if silent > 0 { FetchError::Silent { count: silent } } else { FetchError::NotHeld })
}

/// Returns true if a peer has checked the entry for `platform` in the index `digest` of `image`.
pub(crate) async fn is_checked(mesh: &Mesh, image: &str, digest: Digest, platform: Platform) -> bool {
    let want = Want::Image { image: image.to_owned(), checked_for: Some(Box::new(platform)) };
    let Ok((found, _)) = find(mesh, &want, Reach::Mesh).await else { return false };
    found.keys().any(|target| serde_json::from_str::<oci::Descriptor>(target).is_ok_and(|own| own.digest == digest))
}

/// Copies a blob of a backup into a store, and protects it for as long as that handle lives.
pub(crate) fn import(store: &Store, from: &Layout, digest: &Digest) -> std::io::Result<()> {
    store.hold(digest).map_err(std::io::Error::other)?;
    if !store.has(digest).map_err(std::io::Error::other)? {
        let mut ingest = store.ingest(Some(*digest), None).map_err(std::io::Error::other)?;
        std::io::copy(&mut from.open_blob(digest).map_err(std::io::Error::other)?, &mut ingest)?;
        ingest.commit().map_err(std::io::Error::other)?;
    }
    Ok(())
}

/// Fetches an image from the peers that hold it.
pub(crate) async fn fetch(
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
    let holders = Holders::new(mesh, PROTOCOL, peers);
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

//! Brings one blob from other nodes into the store: from this site if it can, else as a delta, else
//! whole. After a wrong digest, it asks one holder after the other.

use super::fetcher::{End, Fetcher, Order, Scope};
use super::pieces::Pieces;
use super::source::{Offer, Peer, Peers, Traffic};
use crate::deltas::{self, Bases, Layer, Whole};
use crate::download::obtain;
use crate::progress::{Event, Silent};
use crate::store::{Claim, Partial, Store, StoreError};
use kernel::sync::locked;
use oci::{Descriptor, Digest};
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::warn;

/// Maximum number of times that a blob is fetched while its digest is wrong.
const ROUNDS_MAX: usize = 4;
/// Maximum number of holders that are asked for a delta while they lack its bases.
const DELTA_HOLDERS_MAX: usize = 3;
/// The pause and the number of attempts while another task fetches a blob that is not stored.
const BUSY_POLL: Duration = Duration::from_millis(100);
const BUSY_POLLS_MAX: usize = 300;

/// A function that returns the sets of bases for a blob, the best first.
type BaseSets<'a> = &'a (dyn Fn(&Descriptor) -> Vec<Vec<Layer>> + Sync);

/// Failure to fetch one blob.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// No node has sent the right bytes.
    #[error("failed to fetch {digest}: {cause}")]
    Unavailable { digest: Digest, cause: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The progress of one blob over its rounds.
#[derive(Default)]
struct Rounds {
    /// The node that has sent all bytes of the last round.
    sender: Option<Peer>,
    damaged: Vec<Peer>,
}

/// Fetches blobs from one group of nodes.
pub(super) struct Transfer<'a> {
    store: &'a Store,
    peers: Arc<dyn Peers>,
    fetcher: Fetcher,
    /// Held during the work on a delta, so that one image takes only one of the host's workers.
    turn: tokio::sync::Mutex<()>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(store: &'a Store, peers: Arc<dyn Peers>) -> Self {
        Self { store, fetcher: Fetcher::start(Arc::clone(&peers)), peers, turn: ().into() }
    }

    pub(super) fn traffic(&self) -> Traffic {
        locked(&self.fetcher.traffic).clone()
    }

    pub(super) async fn holders(&self, digest: Digest) -> Result<Vec<Peer>, BlobError> {
        self.peers.holders(digest).await.map_err(|error| BlobError::Unavailable { digest, cause: error.to_string() })
    }

    /// Stores `blob`, unless the store has it.
    pub(super) async fn blob(&self, blob: &Descriptor, bases: BaseSets<'_>) -> Result<(), BlobError> {
        // Two images can share a layer, and have different leaders. If each leader waited for the
        // follower on its own node, nobody would fetch that layer.
        let origin = || if self.peers.neighbours().leader.is_some() { "a neighbour" } else { "other nodes" };
        let rounds = Mutex::default();
        let fill = async |partial: &Arc<Partial>, round| self.fill(blob, bases, partial, round, &rounds).await;
        let outcome = obtain(self.store, blob, origin, ROUNDS_MAX, &Silent, fill).await;
        self.offer(blob.digest, Offer::Ended);
        self.peers.progress().event(Event::Done { digest: &blob.digest });
        outcome
    }

    fn offer(&self, digest: Digest, offer: Offer) {
        self.peers.offers().into_iter().for_each(|offers| offers.set(digest, offer.clone()));
    }

    async fn fill(
        &self,
        blob: &Descriptor,
        bases: BaseSets<'_>,
        partial: &Arc<Partial>,
        round: usize,
        rounds: &Mutex<Rounds>,
    ) -> Result<(), BlobError> {
        let digest = blob.digest;
        let mut scope = if round == 0 { Scope::Site } else { Scope::OneHolder };
        let offer = Offer::Partial { file: Arc::new(partial.reader()?), size: blob.size, pieces: Pieces::default() };
        self.offer(digest, if round == 0 { offer } else { Offer::Ended });
        let sender = locked(rounds).sender.take();
        if let Some(peer) = sender {
            warn!(%digest, "the copy of {} is damaged", peer.name);
            self.peers.report_damage(peer.id, digest).await;
            locked(rounds).damaged.push(peer);
        }
        let mut tried = locked(rounds).damaged.clone();
        let mut cause = Vec::from_iter(tried.iter().map(|peer| format!("{}: its copy is damaged", peer.name)));
        let is_new = partial.received() == 0;
        // A holder that answered late, or has just got the blob, is in a later list.
        loop {
            let mut holders = match self.holders(digest).await {
                Err(_) if !cause.is_empty() => Vec::new(),
                holders => holders?,
            };
            holders.retain(|peer| !tried.contains(peer));
            if holders.is_empty() && !cause.is_empty() {
                return Err(BlobError::Unavailable { digest, cause: cause.join("; ") });
            }
            let order = |scope| {
                let partial = Some(Arc::clone(partial));
                Order { blob: blob.into(), bases: Vec::new(), partial, holders: holders.clone(), scope }
            };
            let mut end = self.fetcher.run(order(scope)).await;
            if matches!(end, End::OnlyFar) {
                if partial.received() < blob.size / 2 && self.try_delta(blob, bases, &holders).await {
                    return Ok(());
                }
                scope = Scope::Mesh;
                end = self.fetcher.run(order(scope)).await;
            }
            match end {
                End::Filled(mut senders) => {
                    let is_relay = |peer: &Peer| round == 0 && self.peers.neighbours().peers.contains(peer);
                    let is_single = is_new && senders.len() == 1 && tried.len() == locked(rounds).damaged.len();
                    locked(rounds).sender = senders.pop_first().filter(|peer| is_single && !is_relay(peer));
                    return Ok(());
                }
                End::Store(error) => return Err(error.into()),
                End::Unavailable(text) => cause.push(text),
                End::OnlyFar | End::Delta(_) => unreachable!("the order reaches all sites, and has no bases"),
            }
            tried.extend(holders);
        }
    }

    /// Returns true if a delta has brought `blob` into the store.
    async fn try_delta(&self, blob: &Descriptor, bases: BaseSets<'_>, holders: &[Peer]) -> bool {
        if blob.size < deltas::LAYER_BYTES_MIN {
            return false;
        }
        let sets = Vec::from_iter(bases(blob).iter().map(|set| Vec::from_iter(set.iter().map(|base| base.digest))));
        let mut outcome = Err(Whole::NoBase);
        for holder in holders.iter().filter(|peer| peer.is_far && !sets.is_empty()).take(DELTA_HOLDERS_MAX) {
            outcome = self.delta(blob, &sets, holder).await;
            if outcome != Err(Whole::BaseGone) {
                break;
            }
        }
        let mut traffic = locked(&self.fetcher.traffic);
        match &outcome {
            Ok(size) => traffic.saved += blob.size - size,
            Err(reason) => traffic.whole = Some(reason.clone()),
        }
        outcome.is_ok()
    }

    /// Stores `blob` by a delta from `holder`, and returns the size of that delta.
    async fn delta(&self, blob: &Descriptor, sets: &[Vec<Digest>], holder: &Peer) -> Result<u64, Whole> {
        let order = |partial| {
            let holders = vec![holder.clone()];
            Order { blob: blob.into(), bases: sets.to_vec(), partial, holders, scope: Scope::OneHolder }
        };
        let delta = match self.fetcher.run(order(None)).await {
            End::Delta(delta) => delta?,
            end => return Err(Whole::failed(failure(blob.digest, end))),
        };
        if delta.size >= blob.size {
            return Err(Whole::LittleGain);
        }
        let file = self.transient(delta, order).await.map_err(Whole::failed)?;
        let named = deltas::check_header(&file, blob.into(), &sets.concat())?;
        let store = self.store.clone();
        let apply = move |scratch: &_| {
            let open = |base: Digest| Some((base, store.transient_blob(&base).ok()??));
            let bases: Bases = named.into_iter().filter_map(open).collect();
            Ok(deltas::store_blob(scratch, &store, &file, &bases)?)
        };
        let _turn = self.turn.lock().await;
        deltas::work(self.store, deltas::work_time(blob.size), apply).await.map(|()| delta.size)
    }

    /// Returns a verified blob as a file without a name, and stores nothing.
    pub(super) async fn transient(
        &self,
        blob: Layer,
        order: impl FnOnce(Option<Arc<Partial>>) -> Order,
    ) -> Result<File, BlobError> {
        let Layer { digest, size } = blob;
        let mut claim = self.store.claim(&digest, size)?;
        for _ in 0..BUSY_POLLS_MAX {
            if matches!(claim, Claim::Busy) {
                tokio::time::sleep(BUSY_POLL).await;
                claim = self.store.claim(&digest, size)?;
            }
        }
        let partial = match claim {
            Claim::Mine(partial) => Arc::new(partial),
            Claim::Present(_) => return Ok(self.store.open_blob(&digest)?),
            Claim::Busy => return Err(BlobError::Unavailable { digest, cause: "another task fetches it".to_owned() }),
        };
        match self.fetcher.run(order(Some(Arc::clone(&partial)))).await {
            End::Filled(_) => {
                let partial = Arc::into_inner(partial).expect("the fetcher has dropped it");
                Ok(tokio::task::block_in_place(|| partial.into_file())?)
            }
            end => Err(failure(digest, end)),
        }
    }
}

fn failure(digest: Digest, end: End) -> BlobError {
    match end {
        End::Store(error) => error.into(),
        End::Unavailable(cause) => BlobError::Unavailable { digest, cause },
        End::Filled(_) | End::OnlyFar | End::Delta(_) => unreachable!("the order cannot end like this"),
    }
}

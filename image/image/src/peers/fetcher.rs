//! Fills partial blobs from several nodes at once.
//!
//! The nodes of a site that need one image exchange its pieces. Only their leader asks another
//! site, and only for the pieces that no node at this site has.

use super::link::{Chunk, Event, Links, News};
use super::pieces::{Choice, Grid, Pieces};
use super::source::{Neighbours, Peer, Peers, Traffic};
use super::wire::{self, Reply, Request};
use crate::deltas::{self, Layer, Whole};
use crate::progress::{self, Progress};
use crate::remote::transport::random;
use crate::store::{Partial, StoreError};
use kernel::sync::locked;
use oci::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// Maximum number of holders at this site that are asked for one blob at once.
const NEAR_HOLDERS_MAX: usize = 4;
/// Maximum number of chunks and replies that wait for the disk.
const EVENTS_MAX: usize = 64;
/// The interval at which the time limits and the neighbours are checked.
const TICK: Duration = Duration::from_millis(50);
/// The time without a byte after which a node no longer waits for a neighbour's copy of a piece,
/// if the source is at this site, and if it is at another.
const NEAR_PATIENCE: Duration = Duration::from_secs(1);
const FAR_PATIENCE: Duration = Duration::from_secs(30);
/// The time after which a requested piece is also requested from an idle source at this site.
const OVERDUE: Duration = Duration::from_secs(3);
/// The time for which a source that is alive may owe bytes and send none.
const OWES_MAX: Duration = Duration::from_secs(20);
/// The time without a byte after which a node no longer leaves the other sites to its leader.
const FOLLOW_MAX: Duration = Duration::from_secs(1800);
/// That time if the leader does not answer. The site has its next leader by then.
const HANDOVER: Duration = Duration::from_secs(12);

/// The nodes that an order may ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The neighbours, and the holders at this site.
    Site,
    /// The neighbours and all holders.
    Mesh,
    /// One holder at a time, so that wrong bytes have a known source.
    OneHolder,
}

/// The work on one blob.
#[derive(Debug)]
pub(super) struct Order {
    pub(super) blob: Layer,
    /// Unless it is empty, the order is for a delta from one of these sets.
    pub(super) bases: Vec<Vec<Digest>>,
    /// The place for the bytes. Without one, the order asks only for the digest of the delta.
    pub(super) partial: Option<Arc<Partial>>,
    pub(super) holders: Vec<Peer>,
    pub(super) scope: Scope,
}

/// The result of an [`Order`].
#[derive(Debug)]
pub(super) enum End {
    /// All bytes have arrived, from these nodes.
    Filled(BTreeSet<Peer>),
    Delta(Result<Layer, Whole>),
    /// Only other sites have the rest, and the order does not reach them.
    OnlyFar,
    /// No source is left. The text names each with its cause.
    Unavailable(String),
    Store(StoreError),
}

/// A handle to the task of one transfer. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct Fetcher {
    orders: mpsc::Sender<(Order, oneshot::Sender<End>)>,
    pub(super) traffic: Arc<Mutex<Traffic>>,
    _task: JoinSet<()>,
}

impl Fetcher {
    /// Starts the task. It goes on while its caller blocks, for example to verify a blob.
    pub(super) fn start(peers: Arc<dyn Peers>) -> Self {
        let (orders, ordered) = mpsc::channel(1);
        let (events, arrived) = mpsc::channel(EVENTS_MAX);
        let traffic = Arc::default();
        let links = Links::new(Arc::clone(&peers), events);
        let driver = Driver { peers, links, jobs: BTreeMap::new(), slots: 0, traffic: Arc::clone(&traffic) };
        let mut task = JoinSet::new();
        task.spawn(driver.run(ordered, arrived));
        Self { orders, traffic, _task: task }
    }

    /// Works on `order`. The task has dropped its partial blob when this returns.
    pub(super) async fn run(&self, order: Order) -> End {
        let (done, end) = oneshot::channel();
        let _ = self.orders.send((order, done)).await;
        end.await.unwrap_or_else(|_| End::Unavailable("the transfer has ended".to_owned()))
    }
}

/// A node that was asked for a blob.
#[derive(Debug)]
struct Source {
    stream: u64,
    since: Instant,
    /// `None` until it has answered.
    pieces: Option<Pieces>,
}

#[derive(Debug)]
struct Job {
    slot: u32,
    order: Order,
    grid: Grid,
    missing: u128,
    sources: BTreeMap<Peer, Source>,
    /// The nodes that do not send the blob, with the cause.
    lacking: BTreeMap<Peer, String>,
    senders: BTreeSet<Peer>,
    last_chunk: Instant,
    end: Option<End>,
    done: oneshot::Sender<End>,
}

struct Driver {
    peers: Arc<dyn Peers>,
    links: Links,
    jobs: BTreeMap<u32, Job>,
    slots: u32,
    traffic: Arc<Mutex<Traffic>>,
}

impl Driver {
    async fn run(
        mut self,
        mut orders: mpsc::Receiver<(Order, oneshot::Sender<End>)>,
        mut events: mpsc::Receiver<Event>,
    ) {
        let mut arrived = Vec::new();
        loop {
            tokio::select! {
                Some((order, done)) = orders.recv() => {
                    self.slots += 1;
                    self.jobs.insert(self.slots, Job::new(self.slots, order, done));
                }
                _ = timeout(TICK, events.recv_many(&mut arrived, EVENTS_MAX)) => {}
            }
            arrived.drain(..).for_each(|(peer, stream, news)| self.handle(&peer, stream, news));
            let neighbours = self.peers.neighbours();
            for mut job in std::mem::take(&mut self.jobs).into_values() {
                let end = job.end.take().or_else(|| job.advance(&mut self.links, &neighbours));
                if let Some(offers) = self.peers.offers().filter(|_| job.order.scope != Scope::OneHolder) {
                    let claimed = if end.is_some() { 0 } else { job.requests(&mut self.links).claimed };
                    offers.update(&job.order.blob.digest, Pieces { held: job.grid.all() & !job.missing, claimed });
                }
                if end.is_none() && !job.done.is_closed() {
                    self.jobs.insert(job.slot, job);
                } else {
                    job.finish(&mut self.links, end);
                }
            }
        }
    }

    fn handle(&mut self, peer: &Peer, number: u64, news: News) {
        let Some(stream) = self.links.stream(peer, number) else { return };
        let slot = match &news {
            News::Broken(error) => return self.links.fail(peer, error),
            News::Opened(round_trip) => return stream.opened(*round_trip),
            News::Reply(Reply::Alive) => return,
            News::Reply(Reply::Has { slot, .. } | Reply::Lacks { slot, .. } | Reply::Delta { slot, .. }) => *slot,
            News::Chunk(chunk) => {
                stream.count(chunk);
                let mut traffic = locked(&self.traffic);
                *(if peer.is_far { &mut traffic.far } else { &mut traffic.near }) += chunk.sent;
                chunk.slot
            }
        };
        // The news of a forgotten slot may still be on its way.
        let Some(job) = self.jobs.get_mut(&slot) else { return };
        if job.sources.get(peer).is_none_or(|source| source.stream != number) {
            return;
        }
        let expected = job.order.partial.as_ref().map(|it| Layer { digest: *it.digest(), size: it.size() });
        let pieces = match news {
            News::Chunk(chunk) => return job.store(&mut self.links, peer, &chunk, self.peers.progress()),
            News::Reply(Reply::Lacks { cause, .. }) => return job.drop_source(&mut self.links, peer, cause),
            News::Reply(Reply::Has { pieces, .. }) if job.order.bases.is_empty() => pieces,
            News::Reply(Reply::Delta { delta: Ok(delta), .. }) if Some(delta) == expected => job.whole(),
            News::Reply(Reply::Delta { delta, .. }) if expected.is_none() => return job.end = Some(End::Delta(delta)),
            News::Reply(_) | News::Opened(_) | News::Broken(_) => {
                return job.drop_source(&mut self.links, peer, "it sent another answer than before".to_owned());
            }
        };
        let source = job.sources.get_mut(peer).expect("it was found above");
        if source.pieces.replace(pieces).is_none() {
            stream.begins_to_owe();
        }
    }
}

/// The open requests of one blob.
#[derive(Default)]
struct Requests {
    claimed: u128,
    /// The pieces that one source has owed for [`OVERDUE`], and no other owes.
    overdue: u128,
}

impl Job {
    fn new(slot: u32, order: Order, done: oneshot::Sender<End>) -> Self {
        let grid = Grid::new(order.partial.as_ref().map_or(0, |partial| partial.size()));
        let mut job = Self {
            slot,
            order,
            grid,
            missing: 0,
            sources: BTreeMap::new(),
            lacking: BTreeMap::new(),
            senders: BTreeSet::new(),
            last_chunk: Instant::now(),
            end: None,
            done,
        };
        job.count_missing();
        job
    }

    fn whole(&self) -> Pieces {
        Pieces { held: self.grid.all(), claimed: 0 }
    }

    fn count_missing(&mut self) {
        let Some(partial) = &self.order.partial else { return };
        self.missing = partial.missing().iter().fold(0, |pieces, gap| pieces | self.grid.touched(gap));
        if self.missing == 0 {
            self.end = Some(End::Filled(self.senders.clone()));
        }
    }

    fn store(&mut self, links: &mut Links, peer: &Peer, chunk: &Chunk, progress: &dyn Progress) {
        let Some(partial) = self.order.partial.clone().filter(|_| self.end.is_none()) else { return };
        if !links.accept(peer, chunk) {
            return;
        }
        self.senders.insert(peer.clone());
        self.last_chunk = Instant::now();
        let before = self.missing;
        let written = partial.write_at(chunk.offset, &chunk.bytes).and_then(|()| {
            self.count_missing();
            if self.missing == before { Ok(()) } else { partial.checkpoint() }
        });
        let digest = &self.order.blob.digest;
        progress.event(progress::Event::Moved { digest, done: partial.received(), size: partial.size() });
        if let Err(error) = written {
            self.end = Some(End::Store(error));
        }
    }

    fn drop_source(&mut self, links: &mut Links, peer: &Peer, cause: String) {
        if let Some(stream) = self.sources.remove(peer).and_then(|source| links.stream(peer, source.stream)) {
            stream.forget(self.slot);
        }
        self.lacking.insert(peer.clone(), cause);
    }

    fn finish(self, links: &mut Links, end: Option<End>) {
        let Self { slot, order, sources, done, .. } = self;
        for (peer, source) in sources {
            links.stream(&peer, source.stream).into_iter().for_each(|stream| stream.forget(slot));
        }
        drop(order);
        if let Some(end) = end {
            let _ = done.send(end);
        }
    }

    /// Asks further sources, and requests further pieces. Returns the result once there is one.
    fn advance(&mut self, links: &mut Links, neighbours: &Neighbours) -> Option<End> {
        let none = Neighbours::default();
        let neighbours = if self.order.scope == Scope::OneHolder { &none } else { neighbours };
        self.expire(links, neighbours);
        let is_usable = |peer: &&Peer| !self.lacking.contains_key(peer) && links.given_up(peer).is_none();
        let mut holders = Vec::from_iter(self.order.holders.iter().filter(is_usable).cloned());
        // A neighbour that lacks the rest may be waiting for this node.
        let has_more = |peer: &Peer| self.sources.get(peer)?.pieces.map(|pieces| pieces.held & self.missing != 0);
        holders.retain(|peer| !neighbours.peers.contains(peer) || has_more(peer) != Some(false));
        holders.sort_by_key(|peer| (!self.sources.contains_key(peer), links.failures(peer), peer.is_far));
        let leader = neighbours.leader.as_ref().filter(|leader| !self.lacking.contains_key(leader));
        let patience = |leader: &Peer| if is_usable(&leader) { FOLLOW_MAX } else { HANDOVER };
        let follows = leader.is_some_and(|leader| self.last_chunk.elapsed() < patience(leader));
        let near: Vec<Peer> = match self.order.scope {
            Scope::OneHolder => holders.iter().take(1).cloned().collect(),
            Scope::Site | Scope::Mesh => {
                let near = holders.iter().filter(|peer| !peer.is_far && !neighbours.peers.contains(peer));
                let near = near.take(NEAR_HOLDERS_MAX);
                near.chain(neighbours.peers.iter().filter(is_usable)).cloned().collect()
            }
        };
        near.iter().for_each(|peer| self.ask(links, peer));

        let near = || self.sources.iter().filter(|(peer, _)| !peer.is_far);
        let is_awaited = near().any(|(peer, source)| source.pieces.is_none() && links.failures(peer) == 0);
        let held = near().filter_map(|(_, source)| source.pieces).fold(0, |held, pieces| held | pieces.held);
        let crosses = !follows && !is_awaited && (self.missing & !held != 0 || self.order.partial.is_none());
        if crosses && holders.is_empty() {
            return Some(End::Unavailable(self.causes(links)));
        }
        match (holders.iter().find(|peer| peer.is_far && crosses), self.order.scope) {
            (Some(_), Scope::Site) => return Some(End::OnlyFar),
            (Some(far), Scope::Mesh) => self.ask(links, far),
            (Some(_), Scope::OneHolder) | (None, _) => {}
        }
        self.request(links, neighbours, crosses);
        None
    }

    /// Drops the sources whose streams have broken, or that are alive and do not deliver.
    fn expire(&mut self, links: &mut Links, neighbours: &Neighbours) {
        // A holder may first have to write the blob of a layer that it built, or to make a delta.
        let answer_within = 2 * deltas::work_time(self.order.blob.size);
        let mut dropped = Vec::new();
        self.sources.retain(|peer, source| {
            let Some(stream) = links.stream(peer, source.stream) else { return false };
            match source.pieces {
                None if source.since.elapsed() > answer_within => dropped.push((peer.clone(), "it did not answer")),
                None => {}
                Some(pieces) if pieces.held != self.grid.all() && !neighbours.peers.contains(peer) => {
                    dropped.push((peer.clone(), "it has only a part of the blob"));
                }
                Some(_) if stream.reads.iter().all(|read| read.slot != self.slot) => {}
                Some(_) if stream.owes_since.elapsed() < OWES_MAX => {}
                Some(_) => {
                    links.fail(peer, &wire::silent(OWES_MAX));
                    return false;
                }
            }
            true
        });
        dropped.into_iter().for_each(|(peer, cause)| self.drop_source(links, &peer, cause.to_owned()));
    }

    fn ask(&mut self, links: &mut Links, peer: &Peer) {
        if !self.sources.contains_key(peer)
            && let Some(stream) = links.connect(peer)
        {
            stream.send(Request::Want { slot: self.slot, blob: self.order.blob, bases: self.order.bases.clone() });
            self.sources.insert(peer.clone(), Source { stream: stream.number, since: Instant::now(), pieces: None });
        }
    }

    fn requests(&self, links: &mut Links) -> Requests {
        let mut requests = Requests::default();
        let mut twice = 0;
        for (peer, source) in &self.sources {
            let reads = links.stream(peer, source.stream).into_iter().flat_map(|stream| &stream.reads);
            for read in reads.filter(|read| read.slot == self.slot) {
                twice |= requests.claimed & 1 << read.piece;
                requests.claimed |= 1 << read.piece;
                requests.overdue |= u128::from(read.since.elapsed() > OVERDUE) << read.piece;
            }
        }
        Requests { claimed: requests.claimed & self.missing, overdue: requests.overdue & self.missing & !twice }
    }

    /// Returns the pieces that this node may take from its leader. While pieces cross, all
    /// followers hear of each at the same moment, and the leader's link suffices for one copy.
    fn share(&self, neighbours: &Neighbours) -> u128 {
        let near = self.sources.iter().filter(|(peer, _)| !peer.is_far);
        let answers = near.filter_map(|(peer, source)| Some((peer, source.pieces?.held)));
        if answers.clone().any(|(_, held)| held == self.grid.all()) {
            return u128::MAX;
        }
        let followers = answers.filter(|(peer, _)| neighbours.leader.as_ref() != Some(peer));
        let rank = followers.clone().filter(|(peer, _)| peer.id < neighbours.own).count();
        let turns = (0..u128::BITS).skip(rank).step_by(followers.clone().count() + 1);
        turns.fold(0, |pieces, piece| pieces | 1 << piece) & !followers.fold(0, |pieces, (_, held)| pieces | held)
    }

    /// Requests pieces from each source until its window is full.
    fn request(&self, links: &mut Links, neighbours: &Neighbours, crosses: bool) {
        let Some(partial) = &self.order.partial else { return };
        // Requests that do not wait for a holder's answer save a round trip.
        let offered = |peer: &Peer, source: &Source| {
            source.pieces.or_else(|| (!neighbours.peers.contains(peer)).then(|| self.whole())).unwrap_or_default()
        };
        let near = self.sources.iter().filter(|(peer, _)| !peer.is_far);
        let near = Vec::from_iter(near.map(|(peer, source)| offered(peer, source)));
        let share = self.share(neighbours);
        let Requests { mut claimed, mut overdue } = self.requests(links);
        for (peer, source) in self.sources.iter().filter(|(peer, _)| crosses || !peer.is_far) {
            let Some(stream) = links.stream(peer, source.stream) else { continue };
            let held = offered(peer, source).held;
            while held & self.missing != 0 && stream.has_capacity() {
                // Bytes that arrive in order are hashed at once.
                let first =
                    if neighbours.peers.is_empty() { 0 } else { u32::from(random().to_le_bytes()[0]) % u128::BITS };
                let respects_claims =
                    self.last_chunk.elapsed() < if peer.is_far { FAR_PATIENCE } else { NEAR_PATIENCE };
                let choice = Choice { near: &near, respects_claims, first };
                let keeps_to_share = respects_claims && neighbours.leader.as_ref() == Some(peer);
                let wanted = held & self.missing & !claimed & if keeps_to_share { share } else { u128::MAX };
                let again = held & overdue;
                let piece = match peer.is_far {
                    true => choice.far(wanted),
                    false if wanted == 0 && again != 0 && stream.reads.is_empty() => Some(again.trailing_zeros()),
                    false => choice.near(wanted),
                };
                let Some(piece) = piece else { break };
                let range = self.grid.range(piece);
                let gap = partial.missing().into_iter().find(|gap| gap.end > range.start);
                stream.read(self.slot, piece, gap.map_or(0, |gap| gap.start).max(range.start)..range.end);
                claimed |= 1 << piece;
                overdue &= !(1 << piece);
            }
        }
    }

    /// Names the first holders with the cause of their failure. Those at other sites come first,
    /// because the others may have been asked by chance.
    fn causes(&self, links: &Links) -> String {
        const NAMED_MAX: usize = 3;
        let mut holders = Vec::from_iter(&self.order.holders);
        holders.sort_by_key(|peer| !peer.is_far);
        let causes = holders.into_iter().take(NAMED_MAX).map(|peer| {
            let cause = self.lacking.get(peer).map(String::as_str).or_else(|| links.given_up(peer));
            format!("{}: {}", peer.name, cause.unwrap_or("it has only a part of the blob"))
        });
        let text = Vec::from_iter(causes).join("; ");
        if text.is_empty() { "no live node has it".to_owned() } else { text }
    }
}

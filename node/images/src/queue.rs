//! Lines up the members that need one image at the same time, so that only the first fetches it
//! from another site or from a registry.
//!
//! Each site has a queue, and the mesh has one for the first members of the sites. The member that
//! ranks first for the image keeps it. A node that cannot reach that member acts alone.

use crate::blobs::{self, Reach};
use base::peers::{Channel, Handlers};
use base::poll::Attempts;
use cluster::Handle;
use image::peers::{Neighbours, Offers};
use image::progress::Tally;
use kernel::sync::locked;
use oci::Platform;
use p2p::membership::{Liveness, Member};
use p2p::mesh::{Error, Refusal};
use p2p::{Mesh, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const CHANNEL: Channel = Channel::among_members("blob-queue").also_from_workers().within(WITHIN);
/// The time for an answer of the keeper.
const WITHIN: Duration = Duration::from_secs(2);
/// The time for which a member keeps its place without renewing it.
const LEASE: Duration = Duration::from_secs(5);
/// The first and the longest pause between two renewals. Most transfers are short.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(700)];
/// The time for which a place is believed while its keeper is silent.
const KEEPER_SILENT_MAX: Duration = Duration::from_secs(10);
/// A transfer that has not shown life for this long loses its place. Its disk may hang.
const HUNG_AFTER: Duration = Duration::from_secs(120);
/// Maximum number of neighbours in one answer.
const NEIGHBOURS_MAX: usize = 11;
/// Maximum number of neighbours of one transfer, with those that have left the queue.
const REMEMBERED_MAX: usize = 24;

/// The name of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Key {
    image: String,
    platform: String,
    reach: Reach,
}

/// The others in a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Place {
    /// The first member, unless the caller should act itself.
    leader: Option<NodeId>,
    neighbours: Vec<NodeId>,
    /// True if a leader has failed while the caller waited.
    acts_alone: bool,
}

base::peer_calls! {
    /// Takes or renews a place. A member that `leads` stays first when a new keeper takes over.
    /// A worker gets an answer but no place, because no node fetches from it.
    struct Join { key: Key, leads: bool, #[serde(default)] has_failed: bool } -> Place, on CHANNEL;
    /// Gives up a place.
    struct Leave { key: Key, has_failed: bool } -> (), on CHANNEL;
}

#[derive(Debug)]
struct Entry {
    node: NodeId,
    renewed: Instant,
    /// Set after a failure of the leader. If all waited for their turn to fail, the last would wait
    /// for as long as all attempts take.
    acts_alone: bool,
}

/// The queues that this node keeps. They do no I/O.
#[derive(Debug, Default)]
struct Lines(HashMap<Key, Vec<Entry>>);

impl Lines {
    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, entries| {
            entries.retain(|entry| now - entry.renewed < LEASE);
            !entries.is_empty()
        });
    }

    fn join(&mut self, key: &Key, node: NodeId, leads: bool, now: Instant) {
        let entries = self.0.entry(key.clone()).or_default();
        match entries.iter_mut().find(|entry| entry.node == node) {
            Some(entry) => entry.renewed = now,
            None => {
                entries.insert(if leads { 0 } else { entries.len() }, Entry { node, renewed: now, acts_alone: false })
            }
        }
    }

    /// Lets all others act at once, if `node` leads.
    fn fail(&mut self, key: &Key, node: NodeId) {
        let entries = self.0.get_mut(key).filter(|entries| entries.first().is_some_and(|first| first.node == node));
        entries.into_iter().flatten().for_each(|entry| entry.acts_alone = true);
    }

    fn leave(&mut self, key: &Key, node: NodeId, has_failed: bool) {
        if has_failed {
            self.fail(key, node);
        }
        self.0.get_mut(key).into_iter().for_each(|entries| entries.retain(|entry| entry.node != node));
    }

    fn place(&self, key: &Key, node: NodeId) -> Place {
        let entries = self.0.get(key).map_or(&[][..], Vec::as_slice);
        let acts_alone = entries.iter().any(|entry| entry.node == node && entry.acts_alone);
        let leader = entries.first().map(|first| first.node).filter(|first| *first != node && !acts_alone);
        let mut neighbours = Vec::from_iter(entries.iter().map(|entry| entry.node).filter(|other| *other != node));
        let subject = node.to_string();
        neighbours.sort_by_cached_key(|other| (Some(*other) != leader, blobs::order(&subject, *other)));
        neighbours.truncate(NEIGHBOURS_MAX);
        Place { leader, neighbours, acts_alone }
    }
}

/// A handle to the queues that this node keeps, and to its places in others.
#[derive(Debug, Clone)]
pub(crate) struct Queues {
    mesh: Mesh,
    handle: Handle,
    lines: Arc<Mutex<Lines>>,
    tickets: Arc<Mutex<HashMap<Key, Weak<Ticket>>>>,
}

/// This node's place in a queue. All its transfers of the image share one, and the last drops it.
#[derive(Debug)]
pub(crate) struct Ticket {
    /// `None` until the keeper has answered or failed.
    neighbours: watch::Receiver<Option<Neighbours>>,
    status: Arc<Status>,
    pub(crate) offers: Offers,
    pub(crate) tally: Tally,
    /// Held by the one transfer that fetches from other nodes, and so makes the offers.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

/// The state of a transfer, for the task that renews its place.
#[derive(Debug)]
struct Status {
    alive: Mutex<Instant>,
    has_failed: AtomicBool,
    acts_alone: AtomicBool,
}

impl Ticket {
    /// Waits for the first answer of the keeper.
    pub(crate) async fn placed(&self) {
        drop(self.neighbours.clone().wait_for(Option::is_some).await);
    }

    pub(crate) fn neighbours(&self) -> Neighbours {
        self.neighbours.borrow().clone().unwrap_or_default()
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        Some(self.neighbours.borrow().as_ref()?.leader.as_ref()?.id)
    }

    /// Shows that the transfer is alive.
    pub(crate) fn renew(&self) {
        *locked(&self.status.alive) = Instant::now();
    }

    /// Returns true if a leader has failed while this node waited.
    pub(crate) fn acts_alone(&self) -> bool {
        self.status.acts_alone.load(Ordering::Relaxed)
    }

    /// Lets all others act at once.
    pub(crate) fn fail(&self) {
        self.status.has_failed.store(true, Ordering::Relaxed);
    }
}

fn handlers() -> Handlers<Queues> {
    Handlers::<Queues>::default()
        .on(|own, peer, Join { key, leads, has_failed }| async move {
            let is_member = own.mesh.role(peer).await?.is_trusted();
            if !is_member && !blobs::assigned_images(&own.handle, peer).await.contains(&key.image) {
                return Err(blobs::not_given(peer));
            }
            let mut lines = locked(&own.lines);
            lines.expire(Instant::now());
            if is_member {
                lines.join(&key, peer, leads, Instant::now());
            }
            if has_failed {
                lines.fail(&key, peer);
            }
            Ok::<_, Refusal>(lines.place(&key, peer))
        })
        .on(|own, peer, Leave { key, has_failed }| async move {
            locked(&own.lines).leave(&key, peer, has_failed);
            Ok(())
        })
}

fn key(image: &str, reach: Reach) -> Key {
    Key { image: image.to_owned(), platform: Platform::host().to_string(), reach }
}

impl Queues {
    /// Starts answering other nodes.
    pub(crate) async fn start(mesh: &Mesh, handle: &Handle) -> Result<Self, Error> {
        let queues =
            Self { mesh: mesh.clone(), handle: handle.clone(), lines: Arc::default(), tickets: Arc::default() };
        handlers().serve(mesh, queues.clone()).await.map(|()| queues)
    }

    /// Takes a place in the queue of `image`. The keeper's answer comes later.
    pub(crate) fn join(&self, image: &str, reach: Reach) -> Arc<Ticket> {
        let key = key(image, reach);
        let mut tickets = locked(&self.tickets);
        tickets.retain(|_, ticket| ticket.strong_count() > 0);
        if let Some(ticket) = tickets.get(&key).and_then(Weak::upgrade) {
            return ticket;
        }
        let (sender, neighbours) = watch::channel(None);
        let status =
            Arc::new(Status { alive: Mutex::new(Instant::now()), has_failed: false.into(), acts_alone: false.into() });
        let ticket = Arc::new(Ticket {
            neighbours,
            status: Arc::clone(&status),
            offers: Offers::default(),
            tally: Tally::default(),
            turn: ().into(),
        });
        tickets.insert(key.clone(), Arc::downgrade(&ticket));
        self.handle.tasks.spawn("image queue", self.clone().hold(key, sender, status));
        ticket
    }

    /// Returns the place in this site's queue, while this node is getting `image`.
    pub(crate) fn ticket(&self, image: &str) -> Option<Arc<Ticket>> {
        locked(&self.tickets).get(&key(image, Reach::Site))?.upgrade()
    }

    /// Renews a place until its ticket is dropped.
    async fn hold(self, key: Key, neighbours: watch::Sender<Option<Neighbours>>, status: Arc<Status>) {
        let handlers = handlers();
        let mut keeper = None;
        let alone = || Neighbours { own: self.mesh.id().0, peers: Vec::new(), leader: None };
        let renew = async {
            let pauses = std::iter::successors(Some(PAUSES[0]), |pause| Some((*pause * 5 / 4).min(PAUSES[1])));
            let mut renewals = Attempts::with_pauses(pauses);
            let mut answered = Instant::now();
            let mut leads = false;
            let mut doubts_until = Instant::now();
            while renewals.next().await {
                let mut members = blobs::live_members(&self.mesh, key.reach).await.unwrap_or_default();
                let rank = |member: &&Member| (member.liveness != Liveness::Alive, blobs::order(&key.image, member.id));
                let earlier = std::mem::replace(&mut keeper, members.iter().min_by_key(rank).map(|member| member.id));
                // A new keeper's queue is empty until the members renew their places. A worker has
                // none, and would conclude that nobody fetches the image.
                if earlier.is_some() && earlier != keeper && !members.iter().any(|member| member.is_self) {
                    doubts_until = Instant::now() + LEASE;
                }
                let is_hung = locked(&status.alive).elapsed() > HUNG_AFTER;
                let has_failed = status.has_failed.load(Ordering::Relaxed);
                let mut place = None;
                if let Some(keeper) = keeper.filter(|_| !is_hung) {
                    place = handlers
                        .call(&self.mesh, &self, keeper, &Join { key: key.clone(), leads, has_failed })
                        .await
                        .ok();
                }
                if let Some(place) = &place {
                    answered = Instant::now();
                    leads = place.leader.is_none();
                    status.acts_alone.fetch_or(place.acts_alone, Ordering::Relaxed);
                }
                leads &= !is_hung;
                let place = place.or_else(|| (answered.elapsed() > KEEPER_SILENT_MAX).then(Place::default));
                let place = place.filter(|place| place.leader.is_some() || Instant::now() >= doubts_until);
                // A leader that is down keeps its place until its lease ends. If it did not count
                // meanwhile, all would take themselves for the leader.
                if let Some(leader) = place.as_ref().and_then(|place| place.leader) {
                    members.extend(self.mesh.member(leader).await.ok().flatten());
                }
                neighbours.send_modify(|known| learn(known.get_or_insert_with(alone), place, &members));
            }
        };
        tokio::select! {
            () = renew => {}
            () = neighbours.closed() => {}
        }
        if let Some(keeper) = keeper {
            // The place expires anyway.
            let leave = Leave { key, has_failed: status.has_failed.load(Ordering::Relaxed) };
            let _ = handlers.call(&self.mesh, &self, keeper, &leave).await;
        }
    }
}

/// Adds the keeper's answer to `known`. Earlier neighbours stay, because they leave with the image.
fn learn(known: &mut Neighbours, place: Option<Place>, members: &[Member]) {
    let Some(Place { leader, neighbours, acts_alone: _ }) = place else { return };
    let peer = |id: NodeId| members.iter().find(|member| member.id == id).map(|member| blobs::peer(member, false));
    known.leader = leader.and_then(peer);
    for peer in neighbours.into_iter().filter_map(peer) {
        if !known.peers.contains(&peer) && (known.peers.len() < REMEMBERED_MAX || known.leader.as_ref() == Some(&peer))
        {
            known.peers.push(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_member_leads_until_it_leaves_or_is_silent() {
        let key = key("app:1", Reach::Site);
        let start = Instant::now();
        let mut lines = Lines::default();
        let leaders = |lines: &Lines| [1, 2, 3, 4].map(|node| lines.place(&key, NodeId(node)).leader.map(|it| it.0));
        lines.join(&key, NodeId(2), false, start);
        for (node, leads) in [(3, false), (4, false), (1, true)] {
            lines.join(&key, NodeId(node), leads, start + LEASE);
        }
        assert_eq!(leaders(&lines), [None, Some(1), Some(1), Some(1)]);
        lines.leave(&key, NodeId(1), false);
        assert_eq!(leaders(&lines)[1..], [None, Some(2), Some(2)]);
        lines.expire(start + LEASE);
        assert_eq!(leaders(&lines)[2..], [None, Some(3)]);
        lines.join(&key, NodeId(1), false, start + LEASE);
        lines.leave(&key, NodeId(3), true);
        assert_eq!(leaders(&lines), [None, Some(4), Some(4), None], "all that have waited try at once");
        assert_eq!(lines.place(&key, NodeId(1)).neighbours, [NodeId(4)]);
    }
}

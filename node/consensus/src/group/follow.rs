//! The copy in the memory of a node that has users and no vote.
//!
//! The node keeps one request open at one voter, which answers with the entries that it applies.
//! Unlike a learner of Raft, such a copy needs no disk, and no majority to be added.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kernel::sync::locked;
use rand::seq::SliceRandom as _;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Node;
use crate::identity::GroupId;
use crate::machine::Replica;
use crate::message::{Reply, Request, SNAPSHOT_BYTES_MAX};
use crate::store::decode_snapshot;
use crate::voter::Voter;
use crate::{NodeId, Record};

/// The time after the last read at which a node without watchers stops following.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// The time for which a voter holds a request while nothing changes. The mesh allows ten seconds.
const HOLD_FOR: Duration = Duration::from_secs(5);
/// The time that a voter has for an answer that it does not hold.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The pause after a round without news. It is the polling interval at a voter that is too busy to
/// hold a request.
const PAUSE: Duration = Duration::from_millis(500);
/// The time that a linearizable read waits for a voter before the node turns to the leader.
const PATIENCE: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct Following {
    last_use: Mutex<Option<Instant>>,
    is_active: AtomicBool,
    used: Notify,
    /// The node has caught up with a voter, or has tried all of them.
    has_contact: watch::Sender<bool>,
    /// The highest position that a linearizable read waits for.
    wanted: watch::Sender<u64>,
}

impl Following {
    pub(crate) fn note_user(&self) {
        *locked(&self.last_use) = Some(Instant::now());
        if !self.is_active.load(Ordering::SeqCst) {
            self.used.notify_one();
        }
    }

    pub(crate) fn want(&self, position: u64) {
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, position) != position);
    }
}

impl Node {
    /// Waits until this node has a copy that is as current as the reachable voters allow.
    pub(crate) async fn first_contact(&self) {
        if !self.has_vote() {
            let _ = self.following.has_contact.subscribe().wait_for(|has_contact| *has_contact).await;
        }
    }

    fn has_vote(&self) -> bool {
        self.voter().is_some_and(|voter| voter.has_vote())
    }

    fn has_users(&self) -> bool {
        let is_read = locked(&self.following.last_use).is_some_and(|at| at.elapsed() < IDLE_AFTER);
        is_read || self.latest.position.receiver_count() > 0
    }

    /// Keeps the copy current while the node has users and no vote.
    pub(crate) async fn follow(self: &Arc<Self>) {
        let mut known = self.peers.known.subscribe();
        let mut voters = self.voter.subscribe();
        let mut copy = None;
        loop {
            let record = self.record();
            if let Some(record) = record.as_ref().filter(|_| self.has_users() && !self.has_vote()) {
                self.following.is_active.store(true, Ordering::SeqCst);
                self.follow_round(record, &mut copy).await;
                continue;
            }
            copy = None;
            self.following.is_active.store(false, Ordering::SeqCst);
            let is_split = record.is_none() && self.peers.known.borrow().generation() > 0;
            self.following.has_contact.send_replace(is_split || self.has_vote());
            tokio::select! {
                () = self.following.used.notified() => {}
                _ = known.changed() => {}
                _ = voters.changed() => {}
            }
        }
    }

    /// Follows each voter in turn for as long as it serves well, or until a read needs the leader.
    async fn follow_round(self: &Arc<Self>, record: &Record, copy: &mut Option<Replica>) {
        let members = self.members().await;
        let site = members.iter().find(|member| member.id == self.me).map(|member| &member.site);
        let mut sources: Vec<_> = record.voters.iter().map(|seat| seat.node).collect();
        sources.shuffle(&mut rand::rng());
        let leader = self.known_leader().filter(|_| self.is_behind());
        sources.sort_by_key(|source| {
            let member = members.iter().find(|member| member.id == *source);
            let is_alive = member.is_some_and(|member| member.is_alive);
            (leader != Some(*source), !is_alive, member.map(|member| &member.site) != site)
        });
        let mut source = None;
        for next in sources {
            source = Some(next);
            tokio::select! {
                _ = self.follow_voter(next, record.group, copy) => {}
                () = self.needs_other_than(source) => return,
            }
            if !self.has_users() || self.has_vote() {
                return;
            }
        }
        self.following.has_contact.send_replace(true);
        drop(timeout(PAUSE, self.needs_other_than(source)).await);
    }

    fn is_behind(&self) -> bool {
        *self.following.wanted.borrow() > *self.latest.position.borrow()
    }

    /// Returns when a read has waited too long for a `source` that is not the leader.
    async fn needs_other_than(&self, source: Option<NodeId>) {
        let mut wanted = self.following.wanted.subscribe();
        loop {
            let position = *wanted.borrow_and_update();
            sleep(PATIENCE).await;
            if position <= *self.latest.position.borrow() {
                let _ = wanted.changed().await;
            } else if self.known_leader().is_some_and(|leader| Some(leader) != source) {
                return;
            }
        }
    }

    async fn follow_voter(self: &Arc<Self>, source: NodeId, group: GroupId, copy: &mut Option<Replica>) -> Option<()> {
        let mut may_wait = false;
        while self.has_users() && !self.has_vote() {
            let Some(replica) = copy.clone().filter(|replica| replica.read().group == group) else {
                *copy = Some(self.fetch(source, group).await?);
                continue;
            };
            let after = replica.read().index();
            let within = if may_wait { HOLD_FOR + ANSWER_WITHIN } else { ANSWER_WITHIN };
            let began = Instant::now();
            let (entries, applied, has_leader) =
                match self.call(source, Request::Follow { group, after, may_wait }, within).await? {
                    Reply::Entries { entries, applied, has_leader } => (entries, applied, has_leader),
                    Reply::Purged => {
                        *copy = Some(self.fetch(source, group).await.filter(|new| new.read().index() > after)?);
                        continue;
                    }
                    _ => return None,
                };
            let index = replica.change(|machine| {
                for entry in entries {
                    if entry.log_id.index.checked_sub(1) == Some(machine.index()) {
                        machine.apply(entry);
                    }
                }
                machine.index()
            });
            if index >= applied {
                self.latest.offer(&replica);
                self.following.has_contact.send_replace(true);
                has_leader.then_some(())?;
            }
            if index == after && (may_wait || index < applied) && began.elapsed() < PAUSE {
                sleep(PAUSE).await;
            }
            may_wait = true;
        }
        Some(())
    }

    /// Downloads a voter's snapshot.
    async fn fetch(self: &Arc<Self>, source: NodeId, group: GroupId) -> Option<Replica> {
        let mut snapshot = Vec::new();
        let mut first_id = None;
        for chunk in 0.. {
            let reply = self.call(source, Request::Fetch { group, chunk }, ANSWER_WITHIN).await?;
            let Reply::Chunk { id, bytes } = reply else { return None };
            if *first_id.get_or_insert_with(|| id.clone()) != id || snapshot.len() > SNAPSHOT_BYTES_MAX {
                return None;
            }
            if bytes.is_empty() {
                break;
            }
            snapshot.extend(bytes);
        }
        let id: String = first_id?;
        let parse = move || decode_snapshot(&id, &snapshot).ok();
        tokio::task::spawn_blocking(parse).await.ok()?.filter(|machine| machine.group == group).map(Replica::new)
    }
}

impl Voter {
    pub(crate) async fn on_follow(&self, after: u64, may_wait: bool) -> Option<Reply> {
        let mut progress = self.storage.progress.applied.subscribe();
        if may_wait && let Ok(_slot) = self.held_requests.try_acquire() {
            drop(timeout(HOLD_FOR, progress.wait_for(|applied| *applied > after)).await);
        }
        let applied = *progress.borrow();
        let Some(entries) = self.storage.applied_entries(after, applied).await.ok()? else {
            return Some(Reply::Purged);
        };
        Some(Reply::Entries { entries, applied, has_leader: self.leader().is_some() })
    }

    pub(crate) async fn on_fetch(&self, chunk: u64) -> Option<Reply> {
        let (meta, bytes) = self.storage.store.snapshot(chunk..chunk.saturating_add(1)).await.ok()??;
        Some(Reply::Chunk { id: meta.snapshot_id, bytes })
    }
}

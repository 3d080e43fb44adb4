//! One run of openraft for this node's seat.
//!
//! openraft's own timers for heartbeats and elections are off. It derives the timeout of its calls
//! from the interval of heartbeats, and it has no pre-vote, so a voter that was cut off would
//! depose the leader when it returns.

mod leader;
mod network;
pub(crate) mod plan;
mod replace;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kernel::sync::locked;
use openraft::raft::AppendEntriesResponse;
use openraft::{Config, Raft, ServerState, SnapshotPolicy, Vote};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use self::network::{Contacts, Network};
use crate::batch::Batch;
use crate::identity::{GroupId, Membership, Seat, Types, is_majority};
use crate::machine::{FIRST_INDEX, Latest};
use crate::message::{CHUNK_BYTES, RaftMessage, Reply, Report, SNAPSHOT_BYTES_MAX};
use crate::peers::{PROBE_WITHIN, Peers};
use crate::store::raft::Storage;
use crate::store::{Meta, Store, StoreError};
use crate::{NodeId, Record};

/// The timeout of a call to a follower, which includes its sync to disk.
const CALL_MS: u64 = 1_500;
/// A voter counts on a leader for this long after its last message. It exceeds the time for which
/// openraft refuses to vote.
const LEADER_HEARD_WITHIN: Duration = Duration::from_millis(CALL_MS + 200);
/// The silence after which a voter asks the others whether they miss the leader too.
const CAMPAIGN_AFTER: Duration = Duration::from_secs(2);
/// The longest random addition to each pause, which keeps two voters from campaigning at once.
const CAMPAIGN_JITTER_MS: u64 = 400;
/// The time that an election gets before the next one. The votes must reach the disks.
const ELECTION_WITHIN: Duration = Duration::from_millis(CALL_MS);
/// A leader takes requests while a majority has answered within this time.
const MAJORITY_HEARD_WITHIN: Duration = Duration::from_secs(3);
/// The number of entries after which a voter takes a snapshot. The simulation needs more of them.
const SNAPSHOT_ENTRIES: u64 = if cfg!(test) { 40 } else { 2048 };
/// The size of the entries after which a voter takes a snapshot.
const SNAPSHOT_LOG_BYTES: usize = 64 << 20;
/// The number of entries that stay after a snapshot, for followers that are slightly behind.
const KEPT_ENTRIES: u64 = SNAPSHOT_ENTRIES / 32;
/// The interval at which a voter checks the size of its log.
const TIDY_EVERY: Duration = Duration::from_secs(1);
/// The number of requests of following nodes that a voter holds. The mesh serves 64 at once.
const HELD_REQUESTS_MAX: usize = 48;
/// The number of writes that a leader hands to openraft at once. openraft syncs them one by one,
/// and heartbeats and renewals wait in the same queue.
pub(crate) const WRITES_MAX: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalError {
    #[error("failed to use the log of locks: {0}")]
    Store(#[from] StoreError),
    #[error("failed to use the log of locks: {0}")]
    Raft(String),
}

/// The reason why a voter must be started again.
#[derive(Debug)]
pub(crate) enum End {
    Failed(LocalError),
    /// openraft has no other way to make a leader step down.
    LostMajority,
}

pub(crate) struct Voter {
    pub(crate) group: GroupId,
    pub(crate) seat: Seat,
    pub(crate) storage: Storage,
    pub(crate) held_requests: Semaphore,
    writes: Arc<Semaphore>,
    raft: Raft<Types>,
    peers: Arc<Peers>,
    contacts: Arc<Contacts>,
    started: Instant,
    /// The stored vote named another leader, which may still lead.
    had_leader: bool,
    /// The highest index that a learner has applied, as far as this seat has asked.
    pub(crate) committed: AtomicU64,
    /// The timers of the latest term in which this voter has led.
    timers: Mutex<(u64, locks::Timers)>,
    /// The index and the term at which a majority has confirmed this leader.
    confirmations: Batch<Option<(u64, u64)>>,
    exclusions: Mutex<replace::Exclusions>,
    /// Wakes the leader's task that replaces voters.
    replan: Notify,
}

impl fmt::Debug for Voter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Voter").field("seat", &self.seat).finish_non_exhaustive()
    }
}

impl Voter {
    pub(crate) async fn start(
        peers: &Arc<Peers>,
        latest: &Arc<Latest>,
        store: Store,
        group: GroupId,
        seat: Seat,
    ) -> Result<Self, LocalError> {
        let vote = store.get::<Vote<Seat>>(Meta::Vote).await?.filter(Vote::is_committed);
        let own_vote = vote.filter(|vote| vote.leader_id().voted_for() == Some(seat));
        // openraft would resume as the leader of the old term, and answer reads before it has
        // committed the last entries of that term again. A new term rules that out.
        if let Some(vote) = own_vote {
            store.set(Meta::Vote, Vote::new(vote.leader_id().term, seat)).await?;
        }
        let config = Config {
            heartbeat_interval: CALL_MS,
            election_timeout_min: CALL_MS + 1,
            election_timeout_max: CALL_MS + 2,
            enable_heartbeat: false,
            enable_elect: false,
            install_snapshot_timeout: 10_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
            snapshot_max_chunk_size: CHUNK_BYTES as u64,
            max_in_snapshot_log_to_keep: KEPT_ENTRIES,
            ..Config::default()
        };
        let storage = Storage::load(store, group, Arc::clone(latest)).await?;
        let contacts = Arc::new(Contacts::default());
        let replica = storage.replica.clone();
        let network = Network { peers: Arc::clone(peers), group, contacts: Arc::clone(&contacts), replica };
        let raft = Raft::new(seat, Arc::new(config), network, storage.clone(), storage.clone()).await;
        Ok(Self {
            group,
            seat,
            storage,
            held_requests: Semaphore::new(HELD_REQUESTS_MAX),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            raft: raft.map_err(|error| LocalError::Raft(error.to_string()))?,
            peers: Arc::clone(peers),
            contacts,
            started: Instant::now(),
            had_leader: vote != own_vote,
            committed: AtomicU64::new(0),
            timers: Mutex::default(),
            confirmations: Batch::default(),
            exclusions: Mutex::default(),
            replan: Notify::new(),
        })
    }

    pub(crate) async fn stop(&self) {
        let _ = self.raft.shutdown().await;
    }

    pub(crate) async fn run(&self) -> End {
        tokio::select! {
            end = self.take_roles() => end,
            end = self.tidy() => end,
            error = self.failure() => End::Failed(LocalError::Raft(error)),
        }
    }

    /// Returns the committed membership, as far as this voter has applied it.
    pub(crate) fn record(&self) -> Record {
        self.storage.replica.read().record()
    }

    /// Returns false for a learner.
    pub(crate) fn has_vote(&self) -> bool {
        self.storage.replica.read().membership.voter_ids().any(|seat| seat == self.seat)
    }

    /// Returns the node that leads a majority, as far as this voter can tell.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        if self.led_term().is_some() {
            return self.has_majority(MAJORITY_HEARD_WITHIN).then_some(self.seat.node);
        }
        locked(&self.contacts.leader).filter(|(_, at)| at.elapsed() < LEADER_HEARD_WITHIN).map(|(node, _)| node)
    }

    /// Returns the time since this voter has last known a leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        if self.leader().is_some() {
            return Duration::ZERO;
        }
        let heard = locked(&self.contacts.leader).map(|(_, at)| at);
        heard.max(*locked(&self.contacts.led)).unwrap_or(self.started).elapsed()
    }

    pub(crate) fn report(&self) -> Report {
        let leader = self.leader();
        let voters = self.membership().membership().get_joint_config().clone();
        let machine = self.storage.replica.read();
        // A group exists once it has committed an entry.
        let known = (machine.index() > FIRST_INDEX).then(|| machine.record()).into_iter().collect();
        Report {
            known,
            log: None,
            seat: Some(self.seat),
            applied: machine.index(),
            leader,
            voters,
            fence: machine.fence,
        }
    }

    /// Refuses a message from a log of another `origin`, which would overwrite committed entries.
    pub(crate) async fn on_message(&self, from: NodeId, origin: Option<u64>, message: RaftMessage) -> Option<Reply> {
        let own_origin = self.storage.replica.read().origin;
        if own_origin.zip(origin).is_some_and(|(own, theirs)| own != theirs) {
            // The refusal names the known groups, so the sender learns of both.
            self.peers.learn([self.record()]);
            return None;
        }
        let vote = match &message {
            RaftMessage::Append(request) => request.vote,
            RaftMessage::Vote(request) => request.vote,
            RaftMessage::Snapshot(request) => request.vote,
        };
        vote.leader_id().voted_for().filter(|sender| sender.node == from)?;
        let heard = || *locked(&self.contacts.leader) = Some((from, Instant::now()));
        match message {
            RaftMessage::Append(request) => {
                // A slow disk delays the answer, but the leader is alive.
                if vote == self.raft.metrics().borrow().vote {
                    heard();
                }
                let response = self.raft.append_entries(request).await.ok()?;
                if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                    heard();
                }
                Some(Reply::Appended(response))
            }
            RaftMessage::Vote(request) => {
                let response = self.raft.vote(request).await.ok()?;
                if response.vote_granted {
                    *locked(&self.contacts.voted) = Some(Instant::now());
                }
                Some(Reply::Voted(response))
            }
            // openraft allocates memory up to the offset.
            RaftMessage::Snapshot(request) if request.offset > SNAPSHOT_BYTES_MAX as u64 => None,
            RaftMessage::Snapshot(request) => {
                let response = self.raft.install_snapshot(request).await.ok()?;
                if response.vote <= vote {
                    heard();
                }
                Some(Reply::Installed(response))
            }
        }
    }

    /// Returns the latest membership in the log, which may not be committed.
    fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.raft.metrics().borrow().membership_config)
    }

    fn led_term(&self) -> Option<u64> {
        // `take_roles` waits for this channel. openraft updates its other metrics a moment later.
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id().term)
    }

    /// Returns true if the seats that pass `test` can commit an entry.
    fn is_quorum(&self, test: impl Fn(Seat) -> bool) -> bool {
        self.membership().membership().get_joint_config().iter().all(|voters| is_majority(voters, &test))
    }

    fn has_majority(&self, within: Duration) -> bool {
        self.is_quorum(|seat| seat == self.seat || self.contacts.silence(seat).is_some_and(|silence| silence < within))
    }

    async fn take_roles(&self) -> End {
        let mut changes = self.raft.server_metrics();
        loop {
            let term = self.led_term();
            let has_changed = async {
                while self.led_term() == term {
                    if changes.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
            };
            let role = async {
                match term {
                    Some(term) => self.lead(term).await,
                    None => self.campaign().await,
                }
            };
            tokio::select! {
                () = has_changed => {}
                end = role => return end,
            }
        }
    }

    /// Starts an election whenever the leader is silent and a majority would vote for this seat.
    async fn campaign(&self) -> End {
        let jitter = || Duration::from_millis(rand::random_range(0..CAMPAIGN_JITTER_MS));
        loop {
            let heard =
                locked(&self.contacts.leader).map(|(_, at)| at).or_else(|| self.had_leader.then_some(self.started));
            let latest = heard.max(*locked(&self.contacts.voted));
            if let Some(due) = latest.map(|at| at + CAMPAIGN_AFTER).filter(|due| *due > Instant::now()) {
                sleep_until(due + jitter()).await;
            } else if self.could_win().await {
                let _ = self.raft.trigger().elect().await;
                sleep(ELECTION_WITHIN + jitter()).await;
            } else if self.has_vote() {
                sleep(jitter() + jitter()).await;
            } else {
                sleep(CAMPAIGN_AFTER).await;
            }
        }
    }

    async fn could_win(&self) -> bool {
        // openraft publishes the membership only when its task has begun.
        let _ = self.raft.is_initialized().await;
        let voters: Vec<_> = self.membership().voter_ids().collect();
        if !voters.contains(&self.seat) {
            return false;
        }
        let Ok(end) = self.storage.store.end().await else { return false };
        if voters.len() == 1 && self.learn_committed().await > end.map_or(0, |end| end.index) {
            // Its disk was rolled back. As the leader, it would repeat fencing tokens.
            return false;
        }
        let others = voters.iter().filter(|seat| seat.node != self.seat.node);
        let mut reports: FuturesUnordered<_> = others.map(|seat| self.peers.probe(seat.node, PROBE_WITHIN)).collect();
        let mut supporters = BTreeSet::from([self.seat]);
        while !self.is_quorum(|seat| supporters.contains(&seat)) {
            let Some(report) = reports.next().await else { return false };
            let Some(report) = report else { continue };
            if report.leader.is_none() && report.log.map(|(_, end)| end) <= end {
                supporters.extend(report.seat);
            }
        }
        let has_voted = locked(&self.contacts.voted).is_some_and(|at| at.elapsed() < CAMPAIGN_AFTER);
        !has_voted && self.leader().is_none()
    }

    /// Asks the learners, and returns the highest index that one of them has applied.
    async fn learn_committed(&self) -> u64 {
        for seat in Vec::from_iter(self.membership().membership().learner_ids()) {
            let report = self.peers.probe(seat.node, PROBE_WITHIN).await;
            let is_of_group = |report: &Report| report.log.is_some_and(|(group, _)| group == self.group);
            self.committed.fetch_max(report.filter(is_of_group).map_or(0, |report| report.applied), Ordering::Relaxed);
        }
        self.committed.load(Ordering::Relaxed)
    }

    async fn tidy(&self) -> End {
        loop {
            sleep(TIDY_EVERY).await;
            if self.storage.progress.log_bytes.load(Ordering::Relaxed) > SNAPSHOT_LOG_BYTES {
                let _ = self.raft.trigger().snapshot().await;
            }
        }
    }

    /// Waits until openraft has stopped, and returns its reason.
    async fn failure(&self) -> String {
        let mut changes = self.raft.server_metrics();
        while changes.changed().await.is_ok() {}
        self.raft.is_initialized().await.err().map(|error| error.to_string()).unwrap_or_default()
    }
}

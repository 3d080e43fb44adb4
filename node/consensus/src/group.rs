//! [`Group`], the handle through which a node uses and serves the group.

mod follow;
mod formation;
mod local;
pub(crate) mod recovery;
mod requests;
pub(crate) mod status;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream};
use kernel::sync::locked;
use locks::{Command, Lease, Outcome, RequestId, State};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use self::follow::Following;
use self::formation::Attempt;
use self::local::Local;
use self::status::Diagnosis;
use crate::batch::Batch;
use crate::identity::GroupId;
use crate::machine::Latest;
use crate::message::{ANSWER_WITHIN, Ask, Reply, Report, Request, check, encode};
use crate::peers::{PROBE_WITHIN, Peers};
use crate::routes::Routes;
use crate::voter::Voter;
use crate::{Disk, Error, Host, Member, NodeId, Record};

/// The number of requests that a node forwards at once in each lane. The mesh allows 48.
const FORWARDED_MAX: usize = 32;
/// The time that a leaving node waits for its replacement.
const LEAVE_WITHIN: Duration = Duration::from_secs(15);
/// The pause between two attempts of a request.
pub(crate) const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// The age that the result of a read may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// This node's copy. It needs no majority, and may lack acknowledged writes.
    Stale,
    /// All writes that were acknowledged before the read began.
    Linearizable,
}

/// A cloneable handle to this node's part in the group.
#[derive(Debug, Clone)]
pub struct Group(pub(crate) Arc<Node>);

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) me: NodeId,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) local: Arc<tokio::sync::Mutex<Local>>,
    /// Wakes the task that starts and retires the voter.
    pub(crate) local_changed: Notify,
    pub(crate) voter: watch::Sender<Option<Arc<Voter>>>,
    /// The last error of the store or the voter, until it works again.
    pub(crate) fault: Mutex<Option<String>>,
    pub(crate) latest: Arc<Latest>,
    pub(crate) following: Following,
    /// The node that last answered as the leader.
    pub(crate) leader: Mutex<Option<NodeId>>,
    pub(crate) forwarded_writes: Semaphore,
    pub(crate) forwarded_others: Semaphore,
    pub(crate) searches: Batch<Option<NodeId>>,
    pub(crate) positions: Batch<Option<u64>>,
    pub(crate) diagnosis: tokio::sync::Mutex<Option<(Instant, Diagnosis)>>,
    pub(crate) lookups: Batch<Attempt>,
    pub(crate) formations: Batch<Attempt>,
}

impl Group {
    /// Creates the handle. It does no I/O; see [`Self::load`] and [`Self::run`].
    pub fn new(me: NodeId, host: Arc<dyn Host>, disk: Arc<dyn Disk>) -> Self {
        Self(Arc::new(Node {
            me,
            peers: Arc::new(Peers {
                routes: Routes::new(me, Arc::clone(&host)),
                host,
                known: watch::Sender::default(),
            }),
            disk,
            local: Arc::default(),
            local_changed: Notify::new(),
            voter: watch::Sender::default(),
            fault: Mutex::default(),
            latest: Arc::default(),
            following: Following::default(),
            leader: Mutex::default(),
            forwarded_writes: Semaphore::new(FORWARDED_MAX),
            forwarded_others: Semaphore::new(FORWARDED_MAX),
            searches: Batch::default(),
            positions: Batch::default(),
            diagnosis: tokio::sync::Mutex::default(),
            lookups: Batch::default(),
            formations: Batch::default(),
        }))
    }

    /// Takes a record that a leader has published.
    pub fn learn(&self, record: Record) {
        self.0.peers.learn([record]);
    }

    /// Loads this node's copy, if it has one. A failure becomes a [`crate::Trouble`].
    pub fn load(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.reconcile())
    }

    /// Does this node's work in the group, and never returns. Without a group it sets no timer.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.0.keep_seat(), self.0.drive_voter(), self.0.follow());
        })
    }

    /// Stops the voter and closes the store for good.
    pub async fn stop(&self) {
        self.0.close().await;
    }

    /// Answers a call from `from`, which the caller has authenticated as a member.
    pub async fn answer(&self, from: NodeId, request: &[u8]) -> Vec<u8> {
        let (from, request) = match postcard::from_bytes::<Request>(request) {
            Ok(Request::Relay(relayed)) if relayed.to == self.0.me => {
                (relayed.from, postcard::from_bytes::<Request>(&relayed.request))
            }
            Ok(Request::Relay(relayed)) if relayed.from == from => return self.0.peers.routes.pass_on(relayed).await,
            request => (from, request),
        };
        match request {
            Ok(request) => encode(&self.0.serve(from, request).await),
            Err(_) => encode(&Reply::Known(Vec::new())),
        }
    }

    /// Applies a command at most once. The first command forms the group.
    pub async fn apply(&self, command: Command) -> Result<Outcome, Error> {
        if let Err(refusal) = check(&command) {
            return Ok(Outcome::Refused(refusal));
        }
        self.0.form().await?;
        let is_key = matches!(command, Command::Key(_));
        match self.0.ask(Ask::Apply(RequestId(rand::random()), command)).await? {
            Reply::Outcome(outcome) => Ok(outcome),
            // Consul's clients know this answer from a lock delay, and try again.
            Reply::Fenced(_) if is_key => Ok(Outcome::Done(false)),
            Reply::Fenced(fence) => Err(Error::Fenced { seconds: fence.as_secs() }),
            _ => {
                Err(Error::Unavailable { reason: "the leader's answer is invalid".to_owned(), may_have_happened: true })
            }
        }
    }

    /// Gives a session or a lock its full lifetime again, counted from the start of this call.
    /// Returns false if it has ended.
    pub async fn renew(&self, lease: &Lease) -> Result<bool, Error> {
        if !self.0.exists().await? {
            return Ok(false);
        }
        Ok(matches!(self.0.ask(Ask::Renew(lease.clone())).await?, Reply::Done(true)))
    }

    /// Runs `read` on the state, which is empty while there is no group. `read` delays writes, so
    /// it must be quick.
    pub async fn read<T>(&self, consistency: Consistency, read: impl FnOnce(&State) -> T) -> Result<T, Error> {
        let node = &self.0;
        node.following.note_user();
        let exists = match consistency {
            Consistency::Stale => node.peers.known.borrow().generation() > 0,
            Consistency::Linearizable => node.exists().await?,
        };
        if !exists {
            // A worker never learns of a group, and must not pass the store off as empty.
            node.check_role()?;
            return Ok(read(&State::default()));
        }
        match consistency {
            Consistency::Stale => drop(timeout(ANSWER_WITHIN, node.first_contact()).await),
            Consistency::Linearizable => node.wait_for_leader(node.catch_up()).await.map_err(Error::unavailable)?,
        }
        match node.latest.get() {
            Some(replica) => Ok(read(&replica.read().state)),
            None => Err(Error::unavailable(node.diagnose().await.reason)),
        }
    }

    /// Returns a receiver of the position of this node's copy. Subscribe before you read. The node
    /// keeps its copy current while a receiver exists.
    pub fn watch(&self) -> watch::Receiver<u64> {
        let receiver = self.0.latest.position.subscribe();
        self.0.following.note_user();
        receiver
    }

    /// Returns true if this node leads the group, as far as it can tell without asking.
    pub fn is_leader(&self) -> bool {
        self.0.voter().is_some_and(|voter| voter.leader() == Some(self.0.me))
    }

    /// Returns within a second after [`Self::is_leader`] holds. It sets a timer only on a voter.
    pub async fn until_leader(&self) {
        let mut voters = self.0.voter.subscribe();
        while !self.is_leader() {
            drop(voters.wait_for(Option::is_some).await);
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the voters, as far as this node knows without asking. Without a group, or with
    /// several, there are none.
    pub fn voters(&self) -> Vec<NodeId> {
        self.0.record().iter().flat_map(|record| &record.voters).map(|seat| seat.node).collect()
    }

    /// Has the group do without the votes of `nodes`, which have gone or are about to go. Returns
    /// false if one of them may still be a voter.
    pub async fn dismiss(&self, nodes: &[NodeId]) -> bool {
        let dismiss = async {
            while let Ok(reply) = self.0.ask(Ask::Dismiss(nodes.to_vec())).await {
                if matches!(reply, Reply::Done(true)) {
                    return true;
                }
                sleep(AGAIN_AFTER).await;
            }
            false
        };
        timeout(LEAVE_WITHIN, dismiss).await.unwrap_or(false)
    }
}

impl Node {
    pub(crate) fn voter(&self) -> Option<Arc<Voter>> {
        self.voter.borrow().clone()
    }

    /// Returns the highest index that this node's voter has heard of from a learner.
    fn learnt_index(&self) -> u64 {
        self.voter().map_or(0, |voter| voter.committed.load(std::sync::atomic::Ordering::Relaxed))
    }

    /// Returns the group's record, unless there is no group or there are several.
    pub(crate) fn record(&self) -> Option<Record> {
        self.peers.known.borrow().only().cloned()
    }

    pub(crate) async fn members(&self) -> Vec<Member> {
        self.peers.host.members().await.unwrap_or_default()
    }

    pub(crate) fn check_role(&self) -> Result<(), Error> {
        if self.peers.host.is_worker() { Err(Error::Worker) } else { Ok(()) }
    }

    /// Calls a node, which may be this one.
    pub(crate) async fn call(self: &Arc<Self>, node: NodeId, request: Request, within: Duration) -> Option<Reply> {
        if node == self.me {
            return timeout(within, self.serve(node, request)).await.ok();
        }
        self.peers.call(node, request, within).await
    }

    pub(crate) async fn probe(&self, node: NodeId, within: Duration) -> Option<(NodeId, Report)> {
        if node == self.me {
            return Some((node, timeout(within, self.report()).await.ok()??));
        }
        Some((node, self.peers.probe(node, within).await?))
    }

    /// Probes nodes at once, and yields their reports as they arrive.
    pub(crate) fn probe_all<'a>(
        self: &'a Arc<Self>,
        nodes: &[NodeId],
    ) -> impl Stream<Item = (NodeId, Report)> + Send + Unpin + use<'a> {
        let probes = FuturesUnordered::new();
        for node in nodes {
            probes.push(self.probe(*node, PROBE_WITHIN));
        }
        probes.filter_map(std::future::ready)
    }

    fn serve(self: &Arc<Self>, from: NodeId, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            let reply = match request {
                Request::Found { oldest, take } => self.on_found(&oldest, take).await,
                Request::Probe(known) => {
                    self.peers.learn(known);
                    self.report().await.map(Reply::Report)
                }
                Request::Join { record, since } => self.on_join(record, since).await,
                Request::Refound { generation, fence } => self.on_refound(generation, fence).await,
                Request::Raft { group, origin, to, message } => {
                    match self.voter_of(group).filter(|voter| voter.seat == to) {
                        Some(voter) => voter.on_message(from, origin, message).await,
                        None => self.on_stray_message(group, to).await,
                    }
                }
                Request::Leader { group, ask } => {
                    let voter = self.voter_of(group).filter(|_| self.record().is_some());
                    async { voter?.on_ask(ask).await }.await
                }
                Request::Follow { group, after, may_wait } => {
                    async { self.voter_of(group)?.on_follow(after, may_wait).await }.await
                }
                Request::Fetch { group, chunk } => async { self.voter_of(group)?.on_fetch(chunk).await }.await,
                Request::Retire(seat) => self.on_retire(seat).await,
                Request::Ping => Some(Reply::Done(true)),
                // A route has at most one relay.
                Request::Relay(_) => None,
            };
            reply.unwrap_or_else(|| Reply::Known(self.peers.known.borrow().all()))
        })
    }

    /// Returns the voter if it belongs to `group`, and no later generation is known.
    fn voter_of(&self, group: GroupId) -> Option<Arc<Voter>> {
        self.voter().filter(|voter| voter.group == group && self.peers.known.borrow().generation() <= group.generation)
    }

    pub(crate) fn set_fault(&self, fault: Option<String>) {
        let mut current = locked(&self.fault);
        if let Some(fault) = fault.as_ref().filter(|_| *current != fault) {
            tracing::warn!("{fault}");
        }
        *current = fault;
    }
}

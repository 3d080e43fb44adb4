//! The calls between nodes, in postcard's encoding. Variants are sent by position: append only.

use std::collections::BTreeSet;
use std::time::Duration;

use locks::{Command, Lease, Outcome, Refusal, RequestId};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::identity::{GroupId, LogEntry, LogId, Seat, Types};
use crate::{Lane, NodeId, Record};

/// The time that a request waits for a leader. It covers an election. The diagnosis of a failure
/// takes one more second.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// The time that a request waits if a majority answers. An election can fail and be repeated.
pub(crate) const ELECTIONS_WITHIN: Duration = Duration::from_secs(12);
/// The size at which a batch of entries or a part of a snapshot ends. With one more entry of the
/// largest size, a message stays well below the mesh's limit of 4 MiB.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// The size of a snapshot that a node accepts. The limits of the state keep it far smaller.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks one of the oldest members for [`Reply::Begun`], and to take its seat in a founding.
    Found {
        oldest: Vec<NodeId>,
        take: Option<Record>,
    },
    /// Tells of the sender's groups, and asks for a [`Report`].
    Probe(Vec<Record>),
    /// Asks for a seat. Memberships up to the index `since` do not have it yet.
    Join {
        record: Record,
        since: u64,
    },
    /// Asks the node to found `generation` with its copy.
    Refound {
        generation: u32,
        fence: Option<Duration>,
    },
    Raft {
        group: GroupId,
        /// The origin of the sender's state.
        origin: Option<u64>,
        to: Seat,
        message: RaftMessage,
    },
    Leader {
        group: GroupId,
        ask: Ask,
    },
    /// Asks for the applied entries after the index `after`.
    Follow {
        group: GroupId,
        after: u64,
        may_wait: bool,
    },
    /// Asks for a part of the stored snapshot.
    Fetch {
        group: GroupId,
        chunk: u64,
    },
    /// Asks for any answer.
    Ping,
    Relay(Relayed),
    /// Tells the owner of a seat that its log lacks entries which it has acknowledged.
    Retire(Seat),
}

/// A request that travels through a third node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Relayed {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) lane: Lane,
    /// The time for which the sender waits.
    pub(crate) within: Duration,
    /// An encoded [`Request`].
    pub(crate) request: Vec<u8>,
}

impl Request {
    pub(crate) fn lane(&self) -> Lane {
        match self {
            Self::Leader { ask: Ask::Apply(..), .. } => Lane::Client,
            Self::Leader { .. } => Lane::Lease,
            Self::Follow { .. } | Self::Fetch { .. } => Lane::Follow,
            _ => Lane::Raft,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftMessage {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Seat>),
    Snapshot(InstallSnapshotRequest<Types>),
}

/// A request that only the leader answers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Ask {
    Apply(RequestId, Command),
    Renew(Lease),
    /// Asks for a position that covers all acknowledged writes.
    ReadPosition,
    /// Asks that nodes be replaced as voters. The answer is true once that is done.
    Dismiss(Vec<NodeId>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The node cannot serve the request now. The groups that it knows may be the reason.
    Known(Vec<Record>),
    /// The node knows of no group. It names the founding whose entries it has.
    Begun(Option<Record>),
    Done(bool),
    Report(Report),
    Seat(Seat),
    Refounded(Refounded),
    /// The addressed seat will never answer again.
    NoSeat,
    Appended(AppendEntriesResponse<Seat>),
    Voted(VoteResponse<Seat>),
    Installed(InstallSnapshotResponse<Seat>),
    Outcome(Outcome),
    Fenced(Duration),
    Position(u64),
    /// `applied` is the sender's index. Without `has_leader`, it may be far behind.
    Entries {
        entries: Vec<LogEntry>,
        applied: u64,
        has_leader: bool,
    },
    /// The log no longer has the entries.
    Purged,
    /// A part of the snapshot `id`. The part after the last one is empty.
    Chunk {
        id: String,
        bytes: Vec<u8>,
    },
}

/// A node's part in the group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) known: Vec<Record>,
    /// The group that the node's log belongs to, and the log's last entry.
    pub(crate) log: Option<(GroupId, LogId)>,
    /// The node's seat, if it takes part in the group.
    pub(crate) seat: Option<Seat>,
    pub(crate) applied: u64,
    /// The leader that it has just heard from. A leader names itself while a majority answers.
    pub(crate) leader: Option<NodeId>,
    /// The voters by its log. During a change there are two sets, and each needs a majority.
    pub(crate) voters: Vec<BTreeSet<Seat>>,
    pub(crate) fence: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Refounded {
    pub(crate) record: Record,
    pub(crate) keys: usize,
    pub(crate) ended: usize,
    pub(crate) fence: Duration,
}

/// Checks a command that comes from a client.
pub(crate) fn check(command: &Command) -> Result<(), Refusal> {
    match command {
        Command::Expire { .. } => Err(Refusal::Invalid("only the leader ends leases".to_owned())),
        _ => command.validate(),
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("all sequences have a known length")
}

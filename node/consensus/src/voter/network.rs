//! openraft's network traits on top of the node's calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kernel::sync::locked;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, EmptyNode, RaftNetwork, RaftNetworkFactory};
use tokio::time::Instant;

use crate::NodeId;
use crate::identity::{GroupId, Seat, Types};
use crate::machine::Replica;
use crate::message::{RaftMessage, Reply, Request};
use crate::peers::Peers;

/// The pause after a call has failed.
const BACKOFF: Duration = Duration::from_millis(250);

type Called<T, E = openraft::error::Infallible> = Result<T, RPCError<Seat, EmptyNode, RaftError<Seat, E>>>;

/// The times at which a voter has heard from the others. No guarantee depends on them.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    pub(super) leader: Mutex<Option<(NodeId, Instant)>>,
    /// The last time that this voter has led a majority.
    pub(super) led: Mutex<Option<Instant>>,
    /// The last vote for another seat.
    pub(super) voted: Mutex<Option<Instant>>,
    /// The last time that each seat has accepted this one as leader.
    pub(super) answers: Mutex<BTreeMap<Seat, Instant>>,
    /// The seats whose node has lost or discarded the log.
    pub(super) gone: Mutex<BTreeSet<Seat>>,
    /// The latest term in which each seat has acknowledged entries, and the highest index of those.
    pub(super) acknowledged: Mutex<BTreeMap<Seat, (u64, u64)>>,
}

impl Contacts {
    pub(super) fn silence(&self, seat: Seat) -> Option<Duration> {
        locked(&self.answers).get(&seat).map(Instant::elapsed)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Network {
    pub(super) peers: Arc<Peers>,
    pub(super) group: GroupId,
    pub(super) contacts: Arc<Contacts>,
    pub(super) replica: Replica,
}

pub(super) struct Link {
    network: Network,
    to: Seat,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: Seat, _: &EmptyNode) -> Link {
        Link { network: self.clone(), to }
    }
}

impl Link {
    async fn send(&self, message: RaftMessage, option: &RPCOption) -> Option<Reply> {
        let Network { peers, group, contacts, replica } = &self.network;
        let origin = replica.read().origin;
        let request = Request::Raft { group: *group, origin, to: self.to, message };
        let reply = peers.call(self.to.node, request, option.hard_ttl()).await?;
        if matches!(reply, Reply::NoSeat) {
            locked(&contacts.gone).insert(self.to);
        }
        Some(reply)
    }

    /// Returns true if the seat has confirmed in `term` that its disk has the entry at `index`.
    fn has_acknowledged(&self, term: u64, index: u64) -> bool {
        let latest = locked(&self.network.contacts.acknowledged).get(&self.to).copied();
        latest.is_some_and(|(latest, highest)| latest == term && index <= highest)
    }

    fn note_acknowledged(&self, term: u64, index: u64) {
        let mut acknowledged = locked(&self.network.contacts.acknowledged);
        let latest = acknowledged.entry(self.to).or_default();
        *latest = (term, index).max(*latest);
    }

    fn note_answer(&self, is_accepted: bool) {
        if is_accepted {
            locked(&self.network.contacts.answers).insert(self.to, Instant::now());
            locked(&self.network.contacts.gone).remove(&self.to);
        }
    }
}

fn no_answer() -> Unreachable {
    Unreachable::new(&AnyError::error("no answer"))
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Called<AppendEntriesResponse<Seat>> {
        let term = request.vote.leader_id().term;
        let previous = request.prev_log_id.map(|id| id.index);
        let last = request.entries.last().map(|entry| entry.log_id.index).or(previous);
        // Only an acknowledgement from before the request proves that a conflict is a loss.
        let must_match = previous.is_some_and(|index| self.has_acknowledged(term, index));
        match self.send(RaftMessage::Append(request), &option).await {
            // No follower of ours sends these two, and openraft would panic.
            Some(Reply::Appended(AppendEntriesResponse::PartialSuccess(_))) => Err(no_answer().into()),
            Some(Reply::Appended(AppendEntriesResponse::Conflict)) if previous.is_none() => Err(no_answer().into()),
            // Its disk was rolled back. openraft would count on the lost entries, or panic.
            Some(Reply::Appended(AppendEntriesResponse::Conflict)) if must_match => {
                self.network.peers.call(self.to.node, Request::Retire(self.to), option.hard_ttl()).await;
                Err(no_answer().into())
            }
            Some(Reply::Appended(response)) => {
                if let (AppendEntriesResponse::Success, Some(index)) = (&response, last) {
                    self.note_acknowledged(term, index);
                }
                self.note_answer(!matches!(response, AppendEntriesResponse::HigherVote(_)));
                Ok(response)
            }
            _ => Err(no_answer().into()),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Called<InstallSnapshotResponse<Seat>, InstallSnapshotError> {
        let vote = request.vote;
        let Some(Reply::Installed(response)) = self.send(RaftMessage::Snapshot(request), &option).await else {
            return Err(no_answer().into());
        };
        self.note_answer(response.vote <= vote);
        Ok(response)
    }

    async fn vote(&mut self, request: VoteRequest<Seat>, option: RPCOption) -> Called<VoteResponse<Seat>> {
        let Some(Reply::Voted(response)) = self.send(RaftMessage::Vote(request), &option).await else {
            return Err(no_answer().into());
        };
        self.note_answer(response.vote_granted);
        Ok(response)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}

//! The start of the group, whose first voters Raft takes as given.
//!
//! They are the three oldest members, so each of them computes the same first snapshot. Raft's
//! first election and commit are the agreement, and only then does anybody learn of the group. A
//! majority of all members would not do: one side of a partition can admit nodes until it has a
//! majority too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use locks::State;
use tokio::time::{Instant, sleep, timeout_at};

use super::local::Turn;
use super::{AGAIN_AFTER, Node};
use crate::host::listed;
use crate::identity::{Seat, is_majority};
use crate::machine::{FIRST_INDEX, Machine};
use crate::message::{ELECTIONS_WITHIN, Reply, Request};
use crate::peers::PROBE_WITHIN;
use crate::store::{Part, Standing};
use crate::voter::LocalError;
use crate::{Error, Member, NodeId, Record};

const FOUNDERS: usize = 3;
/// The time that a request waits for a majority of the founders.
const FORM_WITHIN: Duration = Duration::from_secs(5);

/// The founders that know of no group, each with the founding whose entries it has.
type Answers = BTreeMap<NodeId, Option<Record>>;

/// The result of one attempt to form or to find the group.
#[derive(Debug, Clone)]
pub(crate) enum Attempt {
    /// The group exists, or it was not to be founded and does not exist.
    Settled,
    /// A majority of the founders has answered, and has yet to elect a leader.
    Electing,
    /// There is no majority without these founders, which have not answered.
    Missing(Vec<NodeId>),
}

fn oldest_of(members: &[Member]) -> Vec<NodeId> {
    members.iter().take(FOUNDERS).map(|member| member.id).collect()
}

impl Node {
    /// Forms the group unless it exists.
    pub(crate) fn form(self: &Arc<Self>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.settle(true))
    }

    /// Returns false only if no write can have been acknowledged before the call.
    pub(crate) fn exists(self: &Arc<Self>) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            self.settle(false).await?;
            Ok(self.is_formed())
        })
    }

    fn is_formed(&self) -> bool {
        self.peers.known.borrow().generation() > 0
    }

    /// Returns true for a founding that another group has overtaken.
    pub(crate) fn is_overtaken(&self, part: &Part) -> bool {
        let known = self.peers.known.borrow();
        matches!(part, Part::Founding(own) if known.generation() > 0 && known.get(own.group).is_none())
    }

    async fn settle(self: &Arc<Self>, may_found: bool) -> Result<(), Error> {
        self.check_role()?;
        let batch = if may_found { &self.formations } else { &self.lookups };
        let mut missing = Vec::new();
        let began = Instant::now();
        let mut deadline = began + FORM_WITHIN;
        while !self.is_formed() && Instant::now() < deadline {
            (missing, deadline) = match timeout_at(deadline, batch.run(self.attempt(may_found))).await {
                Ok(Attempt::Settled) => return Ok(()),
                Ok(Attempt::Electing) => (Vec::new(), began + ELECTIONS_WITHIN),
                Ok(Attempt::Missing(nodes)) => (nodes, deadline),
                Err(_) => break,
            };
            sleep(AGAIN_AFTER).await;
        }
        if self.is_formed() {
            return Ok(());
        }
        let members = self.members().await;
        let oldest = listed(&members, oldest_of(&members));
        let cause = if missing.is_empty() { "they did not agree in time" } else { "missing: " };
        Err(Error::unavailable(format!(
            "locks and consistent keys have no group yet, and need a majority of the oldest members ({oldest}); \
             {cause}{}; bring them back, or remove a node that is lost for good with `shoal node rm NAME`",
            listed(&members, missing)
        )))
    }

    async fn attempt(self: &Arc<Self>, may_found: bool) -> Attempt {
        let members = self.members().await;
        let oldest = oldest_of(&members);
        let alive = members.iter().take(FOUNDERS).filter(|member| member.is_alive).map(|member| member.id);
        let answers = self.ask_founders(alive.collect(), &oldest, None).await;
        if self.is_formed() {
            return Attempt::Settled;
        }
        if answers.len() * 2 <= oldest.len() {
            return Attempt::Missing(oldest.into_iter().filter(|node| !answers.contains_key(node)).collect());
        }
        // A founding with entries may have acknowledged a write, so it goes on even if the oldest
        // members have changed since.
        let begun: Vec<_> = answers.values().flatten().cloned().collect();
        let can_commit = |record: &&Record| {
            let is_free = |node| answers.get(&node).and_then(Option::as_ref).is_none_or(|own| own == *record);
            is_majority(&record.voters, |seat| oldest.contains(&seat.node) && is_free(seat.node))
        };
        let record = match begun.iter().find(can_commit).cloned() {
            Some(record) => record,
            None if begun.is_empty() && may_found => Record::first(&oldest),
            None => {
                // If there is a founding, it has lost its majority and needs a recovery.
                self.peers.learn(begun);
                return Attempt::Settled;
            }
        };
        self.ask_founders(answers.into_keys().collect(), &oldest, Some(record)).await;
        Attempt::Electing
    }

    async fn ask_founders(self: &Arc<Self>, nodes: Vec<NodeId>, oldest: &[NodeId], take: Option<Record>) -> Answers {
        let request = || Request::Found { oldest: oldest.to_vec(), take: take.clone() };
        let calls: Vec<_> = nodes.iter().map(|node| self.call(*node, request(), PROBE_WITHIN)).collect();
        let replies = join_all(calls).await;
        let answer = |(node, reply)| match reply {
            Some(Reply::Begun(begun)) => Some((node, begun)),
            _ => None,
        };
        nodes.into_iter().zip(replies).filter_map(answer).collect()
    }

    /// Refuses a sender that knows other members, as one does that has only just joined.
    pub(crate) async fn on_found(self: &Arc<Self>, oldest: &[NodeId], take: Option<Record>) -> Option<Reply> {
        (oldest_of(&self.peers.host.members().await?) == oldest).then_some(())?;
        self.with_seat(move |turn| Box::pin(turn.found(take.filter(Record::is_valid)))).await?
    }
}

impl Turn {
    /// Takes this node's seat in `take`, unless it has entries of another founding. A node that
    /// knows of a group refuses, because it may have had that seat and lost the log.
    async fn found(&mut self, take: Option<Record>) -> Result<Option<Reply>, LocalError> {
        let own = self.open().map(|(_, standing)| standing.seat);
        let is_new = |seat: &Seat| seat.node == self.node.me && Some(*seat) != own;
        if let Some(record) = take
            && let Some(seat) = record.voters.iter().copied().find(is_new)
            && !self.node.is_formed()
            && self.begun().await?.is_none()
        {
            self.stop_voter().await;
            // An entry may have arrived before the voter stopped.
            if self.begun().await?.is_none() {
                let snapshot = Machine::founding(&record, State::default(), None);
                self.reset(Standing { seat, part: Part::Founding(record) }, Some(snapshot)).await?;
            }
            self.reconcile().await?;
        }
        let begun = self.begun().await?;
        Ok((!self.node.is_formed()).then_some(Reply::Begun(begun)))
    }

    /// Returns the record of this node's log, if that has an entry.
    async fn begun(&self) -> Result<Option<Record>, LocalError> {
        let Some((store, standing)) = self.open() else { return Ok(None) };
        Ok(store.end().await?.filter(|end| end.index > FIRST_INDEX).map(|_| standing.record().clone()))
    }
}

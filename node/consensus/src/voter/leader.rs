//! The leader's work: requests, heartbeats and the expiry of leases.

use std::sync::Arc;
use std::time::Duration;

use kernel::sync::locked;
use locks::{Command, KeyOperation, Outcome, State, Timers, Verb};
use tokio::time::{Instant, sleep, timeout};

use super::{End, Voter};
use crate::identity::Proposal;
use crate::message::{ANSWER_WITHIN, Ask, Reply, check};

/// Six heartbeats in a row must be missed before a voter campaigns.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(300);
/// A leader that no majority answers for this long steps down. Otherwise the voters that still
/// hear it would refuse to elect another.
const STEP_DOWN_AFTER: Duration = Duration::from_secs(6);
/// The shortest pause between two looks at the timers, each of which visits all leases.
const TIMERS_EVERY: Duration = Duration::from_millis(25);

impl Voter {
    pub(super) async fn lead(&self, term: u64) -> End {
        tracing::info!(term, "this node leads the group for locks");
        let heartbeats = async {
            let began = Instant::now();
            while began.elapsed() < STEP_DOWN_AFTER || self.has_majority(STEP_DOWN_AFTER) {
                let _ = self.raft.trigger().heartbeat().await;
                if self.leader() == Some(self.seat.node) {
                    *locked(&self.contacts.led) = Some(Instant::now());
                }
                sleep(HEARTBEAT_EVERY).await;
            }
        };
        let duties = async { tokio::join!(self.expire(term), self.lift_fence(), self.replace_voters()) };
        tokio::select! {
            () = heartbeats => {}
            _ = duties => {}
        }
        tracing::warn!("this node no longer leads the group for locks, because no majority answers");
        End::LostMajority
    }

    /// Returns `None` if this voter does not lead, or if the result is unknown.
    pub(crate) async fn on_ask(&self, ask: Ask) -> Option<Reply> {
        self.led_term().and_then(|_| self.leader())?;
        timeout(ANSWER_WITHIN, self.answer(ask)).await.ok()?
    }

    async fn answer(&self, ask: Ask) -> Option<Reply> {
        match ask {
            Ask::Apply(request, command) => {
                if let Err(refusal) = check(&command) {
                    return Some(Reply::Outcome(Outcome::Refused(refusal)));
                }
                if let Some(fence) = self.fence().filter(|_| takes_lock(&command)) {
                    return Some(Reply::Fenced(fence));
                }
                self.write(Proposal::Client(request, command)).await.map(Reply::Outcome)
            }
            Ask::Renew(lease) => {
                // Any later leader is elected after this confirmation began, and starts its timers
                // after that. The lease therefore lasts its lifetime from the client's request on.
                let (_, term) = self.confirm().await?;
                self.with_timers(term, |timers, state, now| timers.renew(state, &lease, now)).map(Reply::Done)
            }
            Ask::ReadPosition => self.confirm().await.map(|(index, _)| Reply::Position(self.group.position(index))),
            Ask::Dismiss(nodes) => Some(Reply::Done(self.let_leave(&nodes))),
        }
    }

    async fn write(&self, proposal: Proposal) -> Option<Outcome> {
        let slot = Arc::clone(&self.writes).acquire_owned().await.ok()?;
        let raft = self.raft.clone();
        // The write stays in openraft's queue if the caller gives up, so it must keep its slot.
        let write = async move {
            let _slot = slot;
            timeout(ANSWER_WITHIN, raft.client_write(proposal)).await.ok()?.ok()?.data
        };
        tokio::spawn(write).await.ok()?
    }

    /// Confirms with a majority that this voter leads, and applies all that was committed by then.
    async fn confirm(&self) -> Option<(u64, u64)> {
        let confirm = async {
            let read = self.raft.ensure_linearizable().await.ok()??;
            Some((read.index, read.leader_id.term))
        };
        self.confirmations.run(confirm).await
    }

    /// Runs `work` on the timers of `term`. Returns `None` if this voter has led a later term.
    fn with_timers<T>(&self, term: u64, work: impl FnOnce(&mut Timers, &State, Duration) -> T) -> Option<T> {
        let mut timers = locked(&self.timers);
        if timers.0 < term {
            *timers = (term, Timers::default());
        }
        let machine = self.storage.replica.read();
        (timers.0 == term).then(|| work(&mut timers.1, &machine.state, self.started.elapsed()))
    }

    async fn expire(&self, term: u64) {
        let mut applied = self.storage.progress.applied.subscribe();
        loop {
            applied.mark_unchanged();
            let polled = self.with_timers(term, |timers, state, now| {
                timers.sync(state, now);
                (timers.poll(now), timers.next_deadline().map(|deadline| deadline.saturating_sub(now)))
            });
            match polled.unwrap_or_default() {
                (Some(command), _) => drop(self.raft.client_write(Proposal::Expiry { term, command }).await),
                (None, Some(wait)) => drop(timeout(wait, applied.changed()).await),
                (None, None) => drop(applied.changed().await),
            }
            sleep(TIMERS_EVERY).await;
        }
    }

    fn fence(&self) -> Option<Duration> {
        self.storage.replica.read().fence
    }

    async fn lift_fence(&self) {
        while let Some(fence) = self.fence() {
            sleep(fence.max(TIMERS_EVERY)).await;
            let _ = self.raft.client_write(Proposal::LiftFence).await;
        }
    }
}

fn takes_lock(command: &Command) -> bool {
    let locks = |operation: &KeyOperation| matches!(operation.verb, Verb::Lock(..));
    match command {
        Command::Key(operation) => locks(operation),
        Command::Transaction(operations) => operations.iter().any(locks),
        Command::Acquire { .. } => true,
        Command::CreateSession { .. }
        | Command::DestroySession(_)
        | Command::Release { .. }
        | Command::Break { .. }
        | Command::Expire { .. } => false,
    }
}

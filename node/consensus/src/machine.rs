//! The replicated state, and this node's copies of it.

use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use kernel::sync::locked;
use locks::{Outcome, State};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::Record;
use crate::identity::{GroupId, LogEntry, LogId, Membership, Proposal};

/// The index at which a generation's log begins with a snapshot.
pub(crate) const FIRST_INDEX: u64 = 1;

/// The state with its place in the log. Its serialized form is the snapshot.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) group: GroupId,
    /// A random number from the first request in the log. It tells two groups apart that the same
    /// founders have formed, as they can after the loss of a log.
    pub(crate) origin: Option<u64>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Membership,
    /// After a recovery, the time for which a leader must grant no lock.
    pub(crate) fence: Option<Duration>,
    pub(crate) state: State,
}

impl Machine {
    /// Returns the first snapshot of a group. All of its first voters compute the same one.
    pub(crate) fn founding(record: &Record, state: State, fence: Option<Duration>) -> Self {
        let voters = openraft::Membership::new(vec![record.voters.clone()], ());
        let applied = Some(LogId { leader_id: Default::default(), index: FIRST_INDEX });
        Self { group: record.group, origin: None, applied, membership: Membership::new(applied, voters), fence, state }
    }

    pub(crate) fn apply(&mut self, entry: LogEntry) -> Option<Outcome> {
        let position = self.group.position(entry.log_id.index);
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => self.membership = Membership::new(self.applied, membership),
            EntryPayload::Normal(Proposal::Client(request, command)) => {
                self.origin = self.origin.or_else(|| request.0.first_chunk().copied().map(u64::from_le_bytes));
                return Some(self.state.apply_once(position, request, command));
            }
            EntryPayload::Normal(Proposal::Expiry { term, command }) => {
                if term == entry.log_id.leader_id.term {
                    self.state.apply(position, command);
                }
            }
            EntryPayload::Normal(Proposal::LiftFence) => self.fence = None,
        }
        None
    }

    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    pub(crate) fn position(&self) -> u64 {
        self.applied.map_or(0, |id| self.group.position(id.index))
    }

    pub(crate) fn record(&self) -> Record {
        Record::of(self.group, self.origin, &self.membership)
    }
}

/// A copy of the state that one task changes and many read.
#[derive(Debug, Clone)]
pub(crate) struct Replica(Arc<RwLock<Machine>>);

impl Replica {
    pub(crate) fn new(machine: Machine) -> Self {
        Self(Arc::new(RwLock::new(machine)))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Machine> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Machine) -> T) -> T {
        change(&mut self.0.write().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The most advanced copy on this node. Reads never go back when a node gains or loses its vote.
#[derive(Debug, Default)]
pub(crate) struct Latest {
    replica: Mutex<Option<Replica>>,
    pub(crate) position: watch::Sender<u64>,
}

impl Latest {
    /// Call this after each change of a replica.
    pub(crate) fn offer(&self, replica: &Replica) {
        let offered = replica.read().position();
        let mut latest = locked(&self.replica);
        if offered > 0 && offered >= *self.position.borrow() {
            *latest = Some(replica.clone());
            self.position.send_if_modified(|position| std::mem::replace(position, offered) != offered);
        }
    }

    pub(crate) fn get(&self) -> Option<Replica> {
        locked(&self.replica).clone()
    }
}

#[cfg(test)]
mod tests {
    use locks::{Claim, Command, Lease, LockKind, LockName, RequestId, SessionId};

    use super::*;
    use crate::identity::Seat;

    #[test]
    fn an_expiry_counts_only_in_the_term_that_decided_it() {
        let entry = |term, index, proposal| LogEntry {
            log_id: LogId::new(openraft::CommittedLeaderId::new(term, Seat::default()), index),
            payload: EntryPayload::Normal(proposal),
        };
        let name = LockName { kind: LockKind::Command, name: "a".to_owned() };
        let id = SessionId([1; 16]);
        let claim = Claim { id, node: String::new(), holder: String::new(), ttl: Duration::from_secs(1) };
        let command = Command::Expire { leases: vec![(Lease::Lock { name: name.clone(), id }, 2)], delays: Vec::new() };
        let mut machine = Machine::default();
        machine.apply(entry(1, 2, Proposal::Client(RequestId([0; 16]), Command::Acquire { name, claim })));
        machine.apply(entry(3, 3, Proposal::Expiry { term: 1, command: command.clone() }));
        assert_eq!(machine.state.locks().len(), 1);
        machine.apply(entry(3, 4, Proposal::Expiry { term: 3, command }));
        assert_eq!(machine.state.locks().len(), 0);
    }
}

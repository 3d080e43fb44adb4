//! The state that every voter derives from the log.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::keys::{Keys, NODE_KEYS};
use crate::limits::{
    ENTRY_OVERHEAD, MAX_KEYS, MAX_LOCK_DELAY, MAX_REMEMBERED, MAX_REMEMBERED_OUTCOME, MAX_SESSIONS, MIN_LOCK_DELAY,
};
use crate::{
    Behavior, Claim, Command, Entry, Lease, Lock, LockName, Outcome, Refusal, RequestId, Session, SessionConfig,
    SessionId,
};

/// Keys, sessions and locks. Its serialized form is the snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    index: u64,
    pub(crate) keys: Keys,
    sessions: BTreeMap<SessionId, Session>,
    session_index: u64,
    locks: BTreeMap<LockName, Lock>,
    lock_index: u64,
    /// The running lock delays, by a number that is never used again.
    pub(crate) delays: BTreeMap<u64, Duration>,
    pub(crate) delayed_keys: BTreeMap<String, u64>,
    delays_started: u64,
    outcomes: BTreeMap<RequestId, Outcome>,
    /// The keys of `outcomes`, oldest first.
    requests: VecDeque<RequestId>,
}

impl State {
    /// Applies the log entry at `index`, which must be above 1 and above all earlier ones.
    pub fn apply(&mut self, index: u64, command: Command) -> Outcome {
        self.index = index;
        if let Err(refusal) = command.validate() {
            return Outcome::Refused(refusal);
        }
        match command {
            Command::Key(operation) => self.operate(index, operation),
            Command::Transaction(operations) => self.transact(index, operations),
            Command::CreateSession { id, config } => self.create_session(id, config),
            Command::DestroySession(id) => Outcome::Done(self.end_session(id)),
            Command::Acquire { name, claim } => self.acquire(name, claim),
            Command::Release { name, id } => Outcome::Done(self.release(&name, id)),
            Command::Break { name, token, at_once } => Outcome::Done(self.revoke(&name, token, at_once)),
            Command::Expire { leases, delays } => {
                self.expire(leases, &delays);
                Outcome::Done(true)
            }
        }
    }

    /// Like [`Self::apply`], but a repetition of `request` only returns the first outcome.
    pub fn apply_once(&mut self, index: u64, request: RequestId, command: Command) -> Outcome {
        if let Some(outcome) = self.outcomes.get(&request) {
            self.index = index;
            return outcome.clone();
        }
        let outcome = self.apply(index, command);
        let size: usize = match &outcome {
            Outcome::Transaction(Ok(entries)) => {
                entries.iter().map(|(key, entry)| key.len() + entry.value.len() + ENTRY_OVERHEAD).sum()
            }
            Outcome::Transaction(Err(failed)) => failed.iter().map(|one| one.reason.len()).sum(),
            _ => 0,
        };
        let kept = if size > MAX_REMEMBERED_OUTCOME { Outcome::Forgotten } else { outcome.clone() };
        self.outcomes.insert(request, kept);
        self.requests.push_back(request);
        if self.requests.len() > MAX_REMEMBERED
            && let Some(oldest) = self.requests.pop_front()
        {
            self.outcomes.remove(&oldest);
        }
        outcome
    }

    /// Returns the index of the last command.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the entry of a key.
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.keys.get(key)
    }

    /// Returns the keys that start with `prefix`, in order. Those below [`NODE_KEYS`] need a prefix
    /// that begins with it, so that a client can export or delete all of its keys.
    pub fn list<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a String, &'a Entry)> {
        let is_for_nodes = prefix.starts_with(NODE_KEYS);
        self.keys.list(prefix).filter(move |(key, _)| is_for_nodes || !key.starts_with(NODE_KEYS))
    }

    /// Returns the part of the state that a backup holds: the keys that no session holds.
    pub fn saved_keys(&self) -> impl Iterator<Item = (&String, &Entry)> {
        // A new field must be saved, or be named here as one that ends with its mesh. Sessions and
        // locks belong to running programs, and the other fields to the log.
        let Self {
            keys,
            sessions: _,
            locks: _,
            delays: _,
            delayed_keys: _,
            index: _,
            session_index: _,
            lock_index: _,
            delays_started: _,
            outcomes: _,
            requests: _,
        } = self;
        keys.list("").filter(|(_, entry)| entry.session.is_none())
    }

    /// Returns a number of at least 1 that grows whenever the key is written or deleted.
    pub fn key_index(&self, key: &str) -> u64 {
        self.keys.key_index(key)
    }

    /// Returns a number of at least 1 that grows whenever a key with this prefix changes.
    pub fn prefix_index(&self, prefix: &str) -> u64 {
        self.keys.prefix_index(prefix)
    }

    /// Returns the number of keys.
    pub fn key_count(&self) -> usize {
        self.keys.count()
    }

    /// Returns the keys that were deleted, but whose lock delay still runs.
    pub fn deleted_in_delay(&self) -> impl Iterator<Item = &String> {
        self.delayed_keys.keys().filter(|key| self.keys.get(key).is_none())
    }

    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Returns a Consul session that has not ended.
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id)
    }

    /// Returns Consul's sessions. The holders of locks are not among them.
    pub fn sessions(&self) -> impl ExactSizeIterator<Item = &Session> {
        self.sessions.values()
    }

    /// Returns a number of at least 1 that grows whenever a session begins or ends.
    pub fn session_index(&self) -> u64 {
        self.session_index.max(1)
    }

    /// Returns a lock that is held.
    pub fn lock(&self, name: &LockName) -> Option<&Lock> {
        self.locks.get(name)
    }

    /// Returns the locks that are held, by kind and name.
    pub fn locks(&self) -> impl ExactSizeIterator<Item = (&LockName, &Lock)> {
        self.locks.iter()
    }

    /// Returns a number of at least 1 that grows whenever a lock is taken, broken or freed.
    pub fn lock_index(&self) -> u64 {
        self.lock_index.max(1)
    }

    fn create_session(&mut self, id: SessionId, config: SessionConfig) -> Outcome {
        if self.sessions.contains_key(&id) {
            return Outcome::Done(false);
        }
        if self.sessions.len() >= MAX_SESSIONS {
            return Outcome::Refused(Refusal::full(MAX_SESSIONS, "sessions"));
        }
        // Sessions that delete their keys could otherwise pile up delays without a bound.
        if self.delayed_keys.len() >= MAX_KEYS {
            return Outcome::Refused(Refusal::full(MAX_KEYS, "keys in their lock delay"));
        }
        self.sessions.insert(id, Session { id, config, create_index: self.index });
        self.session_index = self.index;
        Outcome::Done(true)
    }

    fn end_session(&mut self, id: SessionId) -> bool {
        let Some(Session { config, .. }) = self.sessions.remove(&id) else { return false };
        self.session_index = self.index;
        let held = self.keys.held_by(id);
        if config.lock_delay >= MIN_LOCK_DELAY && !held.is_empty() {
            self.delays_started += 1;
            self.delays.insert(self.delays_started, config.lock_delay.min(MAX_LOCK_DELAY));
            self.delayed_keys.extend(held.iter().map(|key| (key.clone(), self.delays_started)));
        }
        for key in held {
            let entry = self.keys.replace(&key, None);
            if config.behavior == Behavior::Release {
                let release = |entry| Entry { session: None, modify_index: self.index, ..entry };
                self.keys.replace(&key, entry.map(release));
            }
            self.keys.commit(key, self.index);
        }
        true
    }

    fn acquire(&mut self, name: LockName, claim: Claim) -> Outcome {
        if let Some(lock) = self.locks.get(&name) {
            // A repetition changes nothing, so it must not promise a longer TTL.
            if lock.claim.id == claim.id && claim.ttl <= lock.claim.ttl && !lock.revoked {
                return Outcome::Acquired { token: lock.token };
            }
            let Claim { id: _, node, holder, ttl } = lock.claim.clone();
            return Outcome::Held { node, holder, token: lock.token, ttl };
        }
        if self.locks.keys().filter(|other| other.kind == name.kind).count() >= MAX_SESSIONS {
            return Outcome::Refused(Refusal::full(MAX_SESSIONS, "locks"));
        }
        self.locks.insert(name, Lock { claim, token: self.index, revoked: false });
        self.lock_index = self.index;
        Outcome::Acquired { token: self.index }
    }

    fn release(&mut self, name: &LockName, id: SessionId) -> bool {
        let holds = self.locks.get(name).is_some_and(|lock| lock.claim.id == id);
        if holds {
            self.locks.remove(name);
            self.lock_index = self.index;
        }
        holds
    }

    fn revoke(&mut self, name: &LockName, token: u64, at_once: bool) -> bool {
        let Some(lock) = self.locks.get_mut(name).filter(|lock| lock.token == token) else {
            return false;
        };
        lock.revoked = true;
        if at_once {
            self.locks.remove(name);
        }
        self.lock_index = self.index;
        true
    }

    fn expire(&mut self, leases: Vec<(Lease, u64)>, delays: &[u64]) {
        for (lease, since) in leases {
            match lease {
                Lease::Session(id) => self.end_session(id),
                Lease::Lock { name, id: _ } => self.revoke(&name, since, true),
            };
        }
        for delay in delays {
            self.delays.remove(delay);
        }
        if !delays.is_empty() {
            self.delayed_keys.retain(|_, delay| self.delays.contains_key(delay));
        }
    }
}

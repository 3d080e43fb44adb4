//! The leader's deadlines for sessions, locks and lock delays.
//!
//! Deadlines are not replicated. Each term starts with new timers, which give every lease its full
//! time again. A change of leader can therefore lengthen a lease, but never shorten it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Command, Lease, State};

/// The number of leases, and of delays, that one log entry ends.
const MAX_BATCH: usize = 256;
/// An expiry that has not been applied after this time is proposed again.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Lease(Lease),
    Delay(u64),
}

#[derive(Debug, Clone, Copy)]
struct Timer {
    /// The index that created the lease. A holder may use its ID for a later acquisition too.
    since: u64,
    lifetime: Duration,
    deadline: Duration,
    /// The expiry was proposed, so it may be committed at any moment.
    fired: bool,
}

/// The timers of one term. `now` is the time on any monotonic clock.
#[derive(Debug, Default)]
pub struct Timers {
    timers: BTreeMap<Subject, Timer>,
    /// The state's indexes and number of delays at the last [`Self::sync`].
    seen: Option<(u64, u64, usize)>,
}

impl Timers {
    /// Starts and drops timers to match `state`. Call it after entries were applied. It returns at
    /// once if only keys changed.
    pub fn sync(&mut self, state: &State, now: Duration) {
        let seen = Some((state.session_index(), state.lock_index(), state.delays.len()));
        if std::mem::replace(&mut self.seen, seen) == seen {
            return;
        }
        let sessions = state.sessions().filter_map(|session| {
            let subject = Subject::Lease(Lease::Session(session.id));
            Some((subject, session.create_index, session.config.ttl?.saturating_mul(2)))
        });
        let locks = state.locks().map(|(name, lock)| {
            let lease = Lease::Lock { name: name.clone(), id: lock.claim.id };
            (Subject::Lease(lease), lock.token, lock.claim.ttl)
        });
        let delays = state.delays.iter().map(|(number, time)| (Subject::Delay(*number), 0, *time));
        let timers = sessions.chain(locks).chain(delays).map(|(subject, since, lifetime)| {
            let running = self.timers.get(&subject).filter(|timer| timer.since == since);
            let deadline = now.saturating_add(lifetime);
            let new = Timer { since, lifetime, deadline, fired: false };
            (subject, running.copied().unwrap_or(new))
        });
        self.timers = timers.collect();
    }

    /// Gives a lease its full time again. Returns `false` if it has ended or is about to.
    ///
    /// The caller must have confirmed its leadership with a majority after the request arrived,
    /// and `state` must hold all entries that were committed by then.
    pub fn renew(&mut self, state: &State, lease: &Lease, now: Duration) -> bool {
        self.sync(state, now);
        let renewable = match lease {
            Lease::Session(id) => state.session(*id).is_some(),
            Lease::Lock { name, id } => state.lock(name).is_some_and(|lock| lock.claim.id == *id && !lock.revoked),
        };
        match self.timers.get_mut(&Subject::Lease(lease.clone())) {
            Some(timer) if renewable && !timer.fired => {
                timer.deadline = now.saturating_add(timer.lifetime);
                true
            }
            Some(_) => false,
            // A session without a TTL has no timer.
            None => renewable,
        }
    }

    /// Returns the time at which [`Self::poll`] has something to do.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.values().map(|timer| timer.deadline).min()
    }

    /// Returns the [`Command::Expire`] for deadlines that have passed.
    pub fn poll(&mut self, now: Duration) -> Option<Command> {
        let mut leases = Vec::new();
        let mut delays = Vec::new();
        let due = self.timers.iter_mut().filter(|(_, timer)| timer.deadline <= now);
        for (subject, timer) in due.take(MAX_BATCH) {
            timer.fired = true;
            timer.deadline = now.saturating_add(RETRY);
            match subject {
                Subject::Lease(lease) => leases.push((lease.clone(), timer.since)),
                Subject::Delay(number) => delays.push(*number),
            }
        }
        (leases.len() + delays.len() > 0).then_some(Command::Expire { leases, delays })
    }
}

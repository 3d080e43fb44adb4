//! Shares a fixed number of slots between parties that do not trust each other.
//!
//! Operators can use every slot, and some slots are reserved for them. Any other party gets a slot
//! only while it holds fewer than remain unreserved. One party thus gets half of those slots, the
//! next a quarter, and so on. Waiting parties take turns, however long their queues are.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// The party whose share a slot counts towards.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// The operators, and the node itself.
    Operators,
    /// The readers of the whole mesh.
    Readers,
    Project(String),
    /// All callers and work without a known project.
    Unknown,
}

impl Party {
    /// Returns the party of the callers who are members of exactly these projects.
    pub fn of_projects<'a>(names: impl Iterator<Item = &'a String>) -> Self {
        let names: Vec<&str> = names.map(String::as_str).collect();
        if names.is_empty() { Self::Unknown } else { Self::Project(names.join(",")) }
    }

    /// Returns the name by which one node tells another whose work it asks for.
    pub fn name(&self) -> String {
        match self {
            Self::Operators => "operators".to_owned(),
            Self::Readers => "readers".to_owned(),
            Self::Project(project) => format!("project:{project}"),
            Self::Unknown => "unknown".to_owned(),
        }
    }

    /// Reverses [`Self::name`].
    pub fn named(name: &str) -> Self {
        match (name, name.strip_prefix("project:")) {
            (_, Some(project)) => Self::Project(project.to_owned()),
            ("operators", None) => Self::Operators,
            ("readers", None) => Self::Readers,
            (_, None) => Self::Unknown,
        }
    }
}

/// A set of slots. Clones share it.
#[derive(Debug, Clone)]
pub struct Limiter(Arc<Mutex<State>>);

/// Holds a slot until it is dropped.
#[derive(Debug)]
pub struct Permit {
    limiter: Limiter,
    party: Party,
    ticket: u64,
}

#[derive(Debug)]
struct State {
    total: usize,
    reserved: usize,
    /// The most slots of any party but the operators.
    share_max: usize,
    /// Counts requests and grants, to order them.
    sequence: u64,
    /// Has only the parties that hold or await a slot.
    shares: BTreeMap<Party, Share>,
}

#[derive(Debug, Default)]
struct Share {
    held: usize,
    /// The sequence number of the party's last grant, or else of its arrival.
    turn: u64,
    /// The waiting requests by their tickets.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Limiter {
    /// Creates `total` slots, of which only operators can use `reserved`.
    pub fn new(total: usize, reserved: usize) -> Self {
        assert!(reserved < total, "projects need a slot too");
        Self(Arc::new(Mutex::new(State { total, reserved, share_max: total, sequence: 0, shares: BTreeMap::new() })))
    }

    /// Also keeps each party but the operators to `share_max` slots, and at least one.
    #[must_use]
    pub fn with_share_max(self, share_max: usize) -> Self {
        self.state().share_max = share_max.max(1);
        self
    }

    /// Waits for a slot. Dropping the future leaves the queue.
    pub async fn acquire(&self, party: &Party) -> Permit {
        let (permit, granted) = self.request(party);
        granted.await.expect("only the permit withdraws its request");
        permit
    }

    /// Returns a slot, unless the party would have to wait.
    pub fn try_acquire(&self, party: &Party) -> Option<Permit> {
        let (permit, mut granted) = self.request(party);
        granted.try_recv().is_ok().then_some(permit)
    }

    fn request(&self, party: &Party) -> (Permit, oneshot::Receiver<()>) {
        let (sender, granted) = oneshot::channel();
        let mut state = self.state();
        state.sequence += 1;
        let ticket = state.sequence;
        let share = state.shares.entry(party.clone()).or_insert_with(|| Share { turn: ticket, ..Share::default() });
        share.waiting.insert(ticket, sender);
        state.grant();
        (Permit { limiter: self.clone(), party: party.clone(), ticket }, granted)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Gives each free slot to the waiting party that holds the fewest.
    fn grant(&mut self) {
        let taken: usize = self.shares.values().map(|share| share.held).sum();
        for held in taken..self.total {
            let of_operators = self.shares.get(&Party::Operators).map_or(0, |share| share.held);
            let remaining = (self.total - self.reserved - (held - of_operators)).min(self.share_max);
            let allowed =
                self.shares.iter_mut().filter(|(party, share)| **party == Party::Operators || share.held < remaining);
            let waiting = allowed.map(|(_, share)| share).filter(|share| !share.waiting.is_empty());
            let Some(share) = waiting.min_by_key(|share| (share.held, share.turn)) else { break };
            self.sequence += 1;
            share.turn = self.sequence;
            share.held += 1;
            if let Some((_, sender)) = share.waiting.pop_first() {
                // If the receiver is gone, its permit is about to return the slot.
                let _ = sender.send(());
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.limiter.state();
        let Some(share) = state.shares.get_mut(&self.party) else { return };
        if share.waiting.remove(&self.ticket).is_none() {
            share.held -= 1;
        }
        if share.held == 0 && share.waiting.is_empty() {
            state.shares.remove(&self.party);
        }
        state.grant();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn project(name: &str) -> Party {
        Party::Project(name.to_owned())
    }

    #[test]
    fn a_project_leaves_slots_to_other_projects_and_all_leave_the_reserve() {
        let limiter = Limiter::new(10, 2);
        let take_all = |party| std::iter::from_fn(|| limiter.try_acquire(&party)).collect::<Vec<_>>();
        let parties = [project("a"), project("b"), project("c"), Party::Readers, Party::Unknown, Party::Operators];
        assert_eq!(parties.map(take_all).map(|permits| permits.len()), [4, 2, 1, 1, 0, 2]);
        assert_eq!(take_all(Party::Operators).len(), 10);
    }

    #[test]
    fn a_long_queue_does_not_delay_another_party() {
        let limiter = Limiter::new(1, 0);
        let [first, second, mut third, mut other] = ["a", "a", "a", "b"].map(|name| limiter.request(&project(name)));
        drop((first, second));
        assert!(other.1.try_recv().is_ok() && third.1.try_recv().is_err());
        drop(other);
        assert!(third.1.try_recv().is_ok());
    }

    #[test]
    fn a_request_that_is_cancelled_before_or_after_its_grant_leaves_nothing() {
        let limiter = Limiter::new(1, 0);
        let [holder, granted, waiting] = ["a", "b", "c"].map(|name| limiter.request(&project(name)));
        drop((waiting, holder, granted));
        assert!(limiter.state().shares.is_empty());
    }

    #[test]
    fn a_party_keeps_its_identity_between_nodes() {
        for party in [Party::Operators, Party::Readers, project("operators"), Party::Unknown] {
            assert_eq!(Party::named(&party.name()), party);
        }
        assert_eq!(Party::named(""), Party::Unknown);
    }
}

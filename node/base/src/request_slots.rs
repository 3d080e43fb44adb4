//! Charges an API request to its party until the request and all of its threads have ended.
//!
//! A thread goes on after its client disconnects, so a limit on connections does not bound threads.
//! A request waits for its slot before it starts, and so never for a thread while it holds a lock.

use client::{Problem, ProblemKind};
use kernel::sync::locked;
use serve::limiter::{Limiter, Party, Permit};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Duration;
use tokio::task::futures::TaskLocalFuture;

/// The longest wait for one slot.
const ADMITTED_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of requests' calls of one protocol to one peer. The peer drops all above 48, also
/// those of the scheduler.
const CALLS_MAX: usize = 32;
/// The time for which an unanswered call keeps its slot, and the longest wait for one.
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of projects' queries that wait for the scheduler, and of those of one project.
/// The scheduler takes queries and events from one queue.
const QUERIES_MAX: usize = 32;
const QUERIES_EACH_MAX: usize = 4;

static QUERIES: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(QUERIES_MAX, 0).with_share_max(QUERIES_EACH_MAX));
/// The slots of the calls in progress, by peer and protocol.
static CALLS: Mutex<BTreeMap<String, Weak<Limiter>>> = Mutex::new(BTreeMap::new());

tokio::task_local! {
    static CURRENT: RequestSlots;
}

/// The slots that one request holds. Dropping the last clone returns them.
#[derive(Debug, Clone, Default)]
pub struct RequestSlots {
    permits: Vec<Arc<Permit>>,
    party: Option<Party>,
    /// Ends the unpacking of images on the request's threads once it is set.
    pub unwanted: Option<Arc<AtomicBool>>,
}

impl RequestSlots {
    /// Returns no slots, for work that only uses `party`'s shares of the scheduler and of peers.
    pub fn of(party: &Party) -> Self {
        Self { permits: Vec::new(), party: (*party != Party::Operators).then(|| party.clone()), unwanted: None }
    }

    /// Makes the request's threads stop reading a project's layers once `unwanted` is set.
    pub fn until(self, unwanted: &Arc<AtomicBool>) -> Self {
        Self { unwanted: Some(Arc::clone(unwanted)), ..self }
    }

    /// Waits for a further slot of `limiter`. Operators need none.
    pub async fn add(&mut self, limiter: &Limiter, party: &Party) -> Result<(), Problem> {
        if *party != Party::Operators {
            let permit = tokio::time::timeout(ADMITTED_WITHIN, limiter.acquire(party)).await.map_err(|_| {
                let detail = "your earlier requests still use your share of this node; try again, or use another node";
                Problem::new(ProblemKind::Unavailable, "busy", detail)
            })?;
            self.permits.push(Arc::new(permit));
            self.party = Some(party.clone());
        }
        Ok(())
    }

    /// Returns the slots of the request that this task serves, or none.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Holds the slots during `work`, and during the blocking work that the node starts for it.
    pub fn hold<F: Future>(self, work: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, work)
    }
}

/// Returns the party for which this task works.
pub fn current_party() -> Party {
    CURRENT.try_with(|slots| slots.party.clone()).ok().flatten().unwrap_or(Party::Operators)
}

/// Waits until this task may put a query into the scheduler's queue. Operators need no slot.
pub async fn query_slot() -> Option<Permit> {
    match current_party() {
        Party::Operators => None,
        party => Some(QUERIES.acquire(&party).await),
    }
}

/// A slot for a call to a peer. The peer works on after its caller has gone, so a dropped slot
/// stays taken for the time of a call.
#[derive(Debug)]
pub struct CallSlot(Option<tokio::task::AbortHandle>);

impl CallSlot {
    /// Waits for a slot if this task serves a member or a reader. Returns `None` after a timeout.
    pub async fn take(target: String) -> Option<Self> {
        let Some(party) = RequestSlots::current().party else { return Some(Self(None)) };
        let limiter = calls_to(target);
        let permit = tokio::time::timeout(CALL_WITHIN, limiter.acquire(&party)).await.ok()?;
        let holder = tokio::spawn(async move {
            tokio::time::sleep(CALL_WITHIN).await;
            drop((permit, limiter));
        });
        Some(Self(Some(holder.abort_handle())))
    }

    /// Returns the slot of a call that has ended.
    pub fn release(self) {
        if let Some(holder) = self.0 {
            holder.abort();
        }
    }
}

fn calls_to(target: String) -> Arc<Limiter> {
    let mut calls = locked(&CALLS);
    calls.retain(|_, limiter| limiter.strong_count() > 0);
    let entry = calls.entry(target).or_default();
    let limiter = entry.upgrade().unwrap_or_else(|| Arc::new(Limiter::new(CALLS_MAX, 0)));
    *entry = Arc::downgrade(&limiter);
    limiter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_calls_count_towards_a_share() {
        let party = Party::named("project:test");
        let slots = RequestSlots::of(&party);
        for _ in 0..CALLS_MAX / 2 {
            slots.clone().hold(CallSlot::take("peer".to_owned())).await.unwrap().release();
            assert!(slots.clone().hold(CallSlot::take("peer".to_owned())).await.is_some());
        }
        assert!(calls_to("peer".to_owned()).try_acquire(&party).is_none());
        assert!(calls_to("peer".to_owned()).try_acquire(&Party::Readers).is_some());
    }

    #[tokio::test]
    async fn a_project_has_few_queries_in_the_queue_of_the_scheduler() {
        use futures::FutureExt as _;
        let slot = |name: &str| RequestSlots::of(&Party::named(name)).hold(query_slot()).now_or_never();
        let held = Vec::from_iter((0..QUERIES_MAX).map_while(|_| slot("project:flood")));
        assert_eq!(held.len(), QUERIES_EACH_MAX);
        assert!(slot("project:other").is_some() && slot("operators").is_some());
    }
}

//! Limits the number of incoming streams.
//!
//! Members and unknown peers ("strangers") have separate limits, so strangers cannot lock members
//! out. Each stream needs a permit, which is granted or denied without waiting.
//!
//! Revoking a permit stops the task that reads the stream. This is needed because Yamux does not
//! wake that task when the local side closes the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, RwLock};

use tokio::sync::Notify;

use crate::id::NodeId;
use crate::membership::Role;

/// Maximum number of incoming streams per protocol from all non-members together. It is high enough
/// for many nodes to join at once, but bounds the resources that an attacker can use.
pub(crate) const STRANGERS_MAX: usize = 64;

/// The peers that are known cluster members. The mesh task updates this, and the tasks that handle
/// incoming streams read it.
#[derive(Debug, Default)]
pub(crate) struct AdmittedPeers {
    /// Nodes whose certificate is known.
    pub(crate) certified: BTreeSet<NodeId>,
    /// Peers that are connected and authenticated, with their roles. Requests from other peers are
    /// not served.
    pub(crate) linked: BTreeMap<NodeId, Role>,
    /// The random ids of the processes that use the key of a linked peer besides that peer.
    pub(crate) clones: BTreeMap<NodeId, u64>,
}

/// The list of known cluster members, shared between the mesh task and the tasks that handle
/// incoming streams.
pub(crate) type Admitted = Arc<RwLock<AdmittedPeers>>;

/// Limits the number of incoming streams of one protocol.
#[derive(Debug)]
pub(crate) struct StreamLimiter {
    standing: Admitted,
    per_member: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The open streams of each node, oldest first.
    slots: BTreeMap<NodeId, Vec<Slot>>,
    strangers: usize,
    next: u64,
}

#[derive(Debug)]
struct Slot {
    number: u64,
    stranger: bool,
    revoke: Arc<Notify>,
}

impl State {
    fn remove(&mut self, node: NodeId, gone: impl Fn(&Slot) -> bool) {
        let Some(slots) = self.slots.get_mut(&node) else { return };
        for slot in slots.extract_if(.., |slot| gone(slot)) {
            self.strangers -= usize::from(slot.stranger);
            // Notify the permit's holder of the revocation. `notify_one` stores the notification,
            // so it is not lost if the holder is not waiting yet.
            slot.revoke.notify_one();
        }
        if slots.is_empty() {
            self.slots.remove(&node);
        }
    }
}

/// Permission to keep one stream open, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limiter: Arc<StreamLimiter>,
    node: NodeId,
    number: u64,
    stranger: bool,
    revoke: Arc<Notify>,
}

impl StreamLimiter {
    /// Creates a limiter that allows each member `per_member` open streams.
    pub(crate) fn new(standing: Admitted, per_member: usize) -> Arc<Self> {
        Arc::new(Self { standing, per_member, state: Mutex::default() })
    }

    fn knows(&self, node: NodeId) -> bool {
        let standing = self.standing.read().expect("the lock is not poisoned");
        standing.certified.contains(&node) || standing.linked.contains_key(&node)
    }

    /// Returns a permit for one stream, or `None` if the limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, node: NodeId) -> Option<Permit> {
        self.acquire(node, false)
    }

    /// Returns a permit for one stream. If the member already has its maximum number of streams,
    /// its oldest permit is revoked, because that stream probably belongs to a dead connection.
    pub(crate) fn acquire_replacing_oldest(self: &Arc<Self>, node: NodeId) -> Option<Permit> {
        self.acquire(node, true)
    }

    fn acquire(self: &Arc<Self>, node: NodeId, replace: bool) -> Option<Permit> {
        let stranger = !self.knows(node);
        let mut state = self.state.lock().expect("the lock is not poisoned");
        if stranger {
            if state.strangers >= STRANGERS_MAX {
                return None;
            }
            state.strangers += 1;
        } else {
            let own = state.slots.get(&node).into_iter().flatten().filter(|slot| !slot.stranger);
            let (held, oldest) = own.fold((0, None), |(held, oldest), slot| (held + 1, oldest.or(Some(slot.number))));
            if held >= self.per_member {
                let oldest = oldest.filter(|_| replace)?;
                state.remove(node, |slot| slot.number == oldest);
            }
        }
        state.next += 1;
        let number = state.next;
        let revoke = Arc::new(Notify::new());
        state.slots.entry(node).or_default().push(Slot { number, stranger, revoke: Arc::clone(&revoke) });
        Some(Permit { limiter: Arc::clone(self), node, number, stranger, revoke })
    }

    /// Revokes all permits of a disconnected node. This stops the tasks that read its streams,
    /// which might otherwise wait for EOF forever.
    pub(crate) fn clear(&self, node: NodeId) {
        self.state.lock().expect("the lock is not poisoned").remove(node, |_| true);
    }
}

impl Permit {
    /// If the peer has become a known member since it got this permit, stops counting the permit
    /// towards the limit for non-members.
    pub(crate) fn refresh(&mut self) {
        if self.stranger && self.limiter.knows(self.node) {
            let mut state = self.limiter.state.lock().expect("the lock is not poisoned");
            let mut slots = state.slots.get_mut(&self.node).into_iter().flatten();
            if let Some(slot) = slots.find(|slot| slot.number == self.number) {
                slot.stranger = false;
                state.strangers -= 1;
            }
            self.stranger = false;
        }
    }

    /// Returns a future that completes when the permit is revoked.
    pub(crate) fn revoked(&self) -> impl Future<Output = ()> + Send + use<> {
        let revoke = Arc::clone(&self.revoke);
        async move { revoke.notified().await }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock().expect("the lock is not poisoned");
        state.remove(self.node, |slot| slot.number == self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_and_members_have_separate_limits() {
        let standing = Admitted::default();
        standing.write().unwrap().certified.insert(NodeId(1));
        let limiter = StreamLimiter::new(Arc::clone(&standing), 2);
        let mut strangers: Vec<Permit> =
            (10..10 + STRANGERS_MAX as u64).filter_map(|n| limiter.try_acquire(NodeId(n))).collect();
        assert_eq!(strangers.len(), STRANGERS_MAX);
        assert!(limiter.try_acquire(NodeId(9)).is_none(), "the strangers' limit is reached");
        let held = [limiter.try_acquire(NodeId(1)), limiter.try_acquire(NodeId(1))];
        assert!(held.iter().all(Option::is_some) && limiter.try_acquire(NodeId(1)).is_none(), "two each");
        // Once an unknown peer becomes a member, its stream no longer counts towards the limit for
        // non-members.
        standing.write().unwrap().linked.insert(NodeId(10), Role::Member);
        strangers[0].refresh();
        assert!(limiter.try_acquire(NodeId(9)).is_some());
        drop((held, strangers));
        assert_eq!(limiter.state.lock().unwrap().strangers, 0);
        assert!(limiter.state.lock().unwrap().slots.is_empty());
    }

    #[tokio::test]
    async fn stale_streams_do_not_block_new_ones() {
        let standing = Admitted::default();
        standing.write().unwrap().certified.insert(NodeId(1));
        let limiter = StreamLimiter::new(Arc::clone(&standing), 2);
        let held = [
            limiter.acquire_replacing_oldest(NodeId(1)).unwrap(),
            limiter.acquire_replacing_oldest(NodeId(1)).unwrap(),
        ];
        let third = limiter.acquire_replacing_oldest(NodeId(1)).expect("the newest is let in");
        held[0].revoked().await;
        drop(held);
        assert_eq!(limiter.state.lock().unwrap().slots[&NodeId(1)].len(), 1);
        // When a non-member disconnects, its permit becomes available to another non-member.
        let strangers: Vec<Permit> =
            (10..10 + STRANGERS_MAX as u64).filter_map(|n| limiter.try_acquire(NodeId(n))).collect();
        assert!(limiter.try_acquire(NodeId(9)).is_none());
        limiter.clear(NodeId(10));
        strangers[0].revoked().await;
        assert!(limiter.try_acquire(NodeId(9)).is_some());
        limiter.clear(NodeId(1));
        third.revoked().await;
        drop((strangers, third));
        assert_eq!(limiter.state.lock().unwrap().strangers, 0);
    }
}

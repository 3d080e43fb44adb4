//! Tracks how long members have been down, so that they can be evicted once the configured
//! `forget_after` time has passed.
//!
//! Downtime is measured on the monotonic clock and only while this node runs, so a jump of the
//! system clock cannot cause an eviction.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::id::NodeId;
use crate::membership::Liveness;

/// A member's downtime is carried over a restart of this node only if the member is found to be
/// down within this time after the restart. If it is found down later, its downtime starts from
/// zero.
const FOUND_WITHIN: Duration = Duration::from_secs(300);

/// Downtime per member, in milliseconds.
pub(crate) type Away = BTreeMap<NodeId, u64>;

/// Downtime tracking for the members that are currently down.
#[derive(Debug)]
pub(crate) struct Absent {
    /// Downtime after which a member is evicted. `None` disables eviction.
    after: Option<Duration>,
    began: Instant,
    /// The downtimes saved by this node's previous run.
    before: Away,
    /// For each member that is down: the time at which this process noticed it, and the downtime
    /// accumulated before this process started.
    since: BTreeMap<NodeId, (Instant, Duration)>,
}

impl Absent {
    pub(crate) fn new(after: Option<Duration>, before: Away, now: Instant) -> Self {
        Self { after, began: now, before, since: BTreeMap::new() }
    }

    /// Records a change in a member's liveness.
    pub(crate) fn turned(&mut self, node: NodeId, liveness: Liveness, now: Instant) {
        if liveness == Liveness::Down && self.after.is_some() {
            let before = self.before.remove(&node).filter(|_| now.duration_since(self.began) < FOUND_WITHIN);
            self.since.entry(node).or_insert_with(|| (now, Duration::from_millis(before.unwrap_or_default())));
        } else {
            self.since.remove(&node);
        }
    }

    /// Returns the members that are due for eviction.
    ///
    /// If at least half of the members are down, this node may be the isolated one. In that case
    /// the result is empty and all downtimes are reset.
    pub(crate) fn due(&mut self, now: Instant, members: usize) -> Vec<NodeId> {
        let Some(after) = self.after else { return Vec::new() };
        if self.since.len() * 2 >= members {
            self.since.values_mut().for_each(|since| *since = (now, Duration::ZERO));
            return Vec::new();
        }
        let is_due = |since: &Instant, before: &Duration| now.duration_since(*since) + *before >= after;
        self.since.iter().filter(|(_, (since, before))| is_due(since, before)).map(|(node, _)| *node).collect()
    }

    /// Returns the downtimes to save for the next run.
    pub(crate) fn away(&self, now: Instant) -> Away {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.since.iter().map(|(node, (since, before))| (*node, ms(now.duration_since(*since) + *before))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn long_absent_members_are_evicted_unless_this_node_is_isolated() {
        let began = Instant::now();
        let mut absent = Absent::new(Some(30 * DAY), Away::new(), began);
        absent.turned(NodeId(1), Liveness::Down, began);
        absent.turned(NodeId(2), Liveness::Down, began + DAY);
        absent.turned(NodeId(1), Liveness::Down, began + 2 * DAY);
        assert_eq!(absent.due(began + 29 * DAY, 5), []);
        assert_eq!(absent.due(began + 30 * DAY, 5), [NodeId(1)]);
        assert_eq!(absent.due(began + 30 * DAY, 5), [NodeId(1)], "stays due until it is evicted");
        assert_eq!(absent.due(began + 31 * DAY, 4), [], "half of them are away");
        assert_eq!(absent.due(began + 32 * DAY, 5), [], "it may have been this node that was away");
        absent.turned(NodeId(1), Liveness::Left, began + 30 * DAY);
        absent.turned(NodeId(2), Liveness::Alive, began + 30 * DAY);
        assert_eq!(absent.due(began + 90 * DAY, 5), []);
        let mut never = Absent::new(None, Away::new(), began);
        never.turned(NodeId(1), Liveness::Down, began);
        assert_eq!(never.due(began + 900 * DAY, 5), []);
    }

    #[test]
    fn downtimes_survive_a_restart() {
        let began = Instant::now();
        let mut absent = Absent::new(Some(30 * DAY), Away::new(), began);
        absent.turned(NodeId(1), Liveness::Down, began);
        absent.turned(NodeId(2), Liveness::Down, began);
        let mut next = Absent::new(Some(30 * DAY), absent.away(began + 20 * DAY), began);
        next.turned(NodeId(1), Liveness::Down, began + Duration::from_secs(10));
        // Node 2 is found down only a day after the restart, so its saved downtime is discarded and
        // counting starts from zero.
        next.turned(NodeId(2), Liveness::Down, began + DAY);
        assert_eq!(next.due(began + 11 * DAY, 9), [NodeId(1)]);
    }
}

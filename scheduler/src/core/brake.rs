//! The mass-failure brake: rate-limits the replacement of lost instances when many nodes go down at
//! once. Creating, scaling and updating services is never delayed.

use service::{Ms, NodeId};
use std::collections::BTreeMap;

/// Mass failures are detected only in meshes with at least this many nodes. In a smaller mesh, a
/// few ordinary node failures would already exceed the threshold.
const NODES_MIN: usize = 10;
/// The window in which node failures are counted. After a mass failure, replacement also pauses
/// this long, because a network partition often heals within seconds.
const WINDOW_MS: Ms = 30_000;
/// Interval between two replacements once the initial pause of [`WINDOW_MS`] is over.
const SLOT_EVERY_MS: Ms = 1_000;

/// Returns `true` if `downs` failed nodes in a mesh of `nodes` nodes count as a mass failure. That
/// is the case if more than a third failed, or if more than a fifth and at least four failed.
///
/// The threshold applies to the whole mesh and not to each site, because the replacement instances
/// are spread over all surviving nodes.
fn is_mass_failure(downs: usize, nodes: usize) -> bool {
    nodes >= NODES_MIN && (downs > (nodes / 5).max(3) || downs * 3 > nodes)
}

/// A period of rate-limited replacement after many nodes went down at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MassFailure {
    /// Time at which rate limiting started.
    pub since_ms: Ms,
    /// Time at which rate limiting ends, unless more nodes go down.
    pub until_ms: Ms,
    /// Number of nodes that went down within 30 s.
    pub downs: usize,
    /// Number of nodes in the mesh when the mass failure was detected.
    pub nodes: usize,
}

impl std::fmt::Display for MassFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { downs, nodes, .. } = self;
        write!(f, "{downs} of {nodes} nodes went down within 30 s: their slots are re-placed one a second, after 30 s")
    }
}

/// Rate-limits the replacement of lost instances after many nodes went down at once.
#[derive(Debug, Default)]
pub(super) struct Brake {
    /// The time of each node's last failure within [`WINDOW_MS`]. A node that flaps counts once.
    downs: BTreeMap<NodeId, Ms>,
    latest: Option<MassFailure>,
    /// Earliest time at which the next lost instance may be replaced.
    next: Ms,
}

impl Brake {
    /// Records that one node went down in a mesh of `nodes` nodes. Returns a [`MassFailure`] only
    /// if this failure is the one that turns rate limiting on.
    pub(super) fn count_down(&mut self, node: NodeId, now: Ms, nodes: usize) -> Option<MassFailure> {
        self.downs.insert(node, now);
        self.downs.retain(|_, at| *at + WINDOW_MS >= now);
        let downs = self.downs.len();
        if !is_mass_failure(downs, nodes) {
            return None;
        }
        let until_ms = now + 2 * WINDOW_MS;
        if self.is_on(now)
            && let Some(latest) = &mut self.latest
        {
            latest.until_ms = until_ms;
            return None;
        }
        self.latest = Some(MassFailure { since_ms: now, until_ms, downs, nodes });
        self.latest
    }

    /// Returns `true` while the replacement of lost instances is rate-limited.
    fn is_on(&self, now: Ms) -> bool {
        self.latest.is_some_and(|latest| now < latest.until_ms)
    }

    /// Returns the latest mass failure, even if it is over.
    pub(super) fn latest(&self) -> Option<MassFailure> {
        self.latest
    }

    /// Asks the rate limiter for permission to replace one lost instance. If permission is denied,
    /// the error is the time at which to retry.
    pub(super) fn take_turn(&mut self, now: Ms) -> Result<(), Ms> {
        let Some(latest) = self.latest.filter(|_| self.is_on(now)) else { return Ok(()) };
        let at = self.next.max(latest.since_ms + WINDOW_MS);
        if at > now {
            return Err(at);
        }
        self.next = now + SLOT_EVERY_MS;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_nodes_of_one_site_are_no_mass_failure_in_a_mesh_of_sixty() {
        let mut brake = Brake::default();
        assert!((0..4).all(|at| brake.count_down(NodeId::new(at), at, 60).is_none()));
        assert_eq!(brake.latest(), None);
        assert_eq!(brake.take_turn(4), Ok(()), "nothing is slowed");
    }

    #[test]
    fn a_fifth_of_the_mesh_turns_the_brake_on_once() {
        let mut brake = Brake::default();
        let on: Vec<MassFailure> = (0..20).filter_map(|at| brake.count_down(NodeId::new(at), at, 60)).collect();
        assert_eq!(on, [MassFailure { since_ms: 12, until_ms: 60_012, downs: 13, nodes: 60 }]);
        assert_eq!(brake.take_turn(20), Err(30_012), "nothing moves in the first 30 s");
        assert_eq!(brake.take_turn(30_012), Ok(()));
        assert_eq!(brake.take_turn(30_013), Err(31_012), "then one slot a second");
        assert_eq!(brake.take_turn(60_019), Ok(()));
        assert_eq!((brake.take_turn(60_020), brake.take_turn(60_020)), (Ok(()), Ok(())), "the brake is off");
    }

    #[test]
    fn failures_far_apart_and_small_meshes_have_no_brake() {
        let mut brake = Brake::default();
        assert!((0..20).all(|n| brake.count_down(NodeId::new(n), n * 31_000, 60).is_none()));
        assert!((0..5).all(|at| Brake::default().count_down(NodeId::new(at), at, 9).is_none()));
    }

    #[test]
    fn one_node_that_goes_down_repeatedly_is_no_mass_failure() {
        let mut brake = Brake::default();
        assert!((0..20).all(|at| brake.count_down(NodeId::new("worker"), at, 10).is_none()));
    }
}

//! Decides from a node's state whether its instances receive traffic.
//!
//! An instance may replace an older one only if it receives traffic. Using one decision for both
//! ensures that the old instance is never stopped before its replacement is serving.

use service::{Node, NodeLiveness};

/// Specifies whether a node's healthy instances receive traffic, and whether they count as
/// replacements for other instances of the same replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The node's instances receive traffic, and count as replacements for other instances of the
    /// same replica.
    Ready,
    /// The node's shoal process was stopped as planned, but its containers still run.
    ///
    /// Each of its instances receives traffic until the same replica is ready on another node.
    /// These instances never count as replacements for others, because nothing would restart them
    /// after a crash.
    Away,
    /// The node may have failed. Its instances receive traffic only if their service has no other
    /// instances, and they do not count as replacements.
    Doubtful,
    /// The node's instances get no connections.
    Gone,
}

impl Presence {
    /// Decides from this node's view of `node` whether the instances on `node` receive traffic.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        match node.liveness {
            NodeLiveness::Suspect | NodeLiveness::Down if node.away => Self::Away,
            NodeLiveness::Down | NodeLiveness::Left => Self::Gone,
            // The node has restarted after being down and has not yet confirmed which of its
            // containers still run.
            _ if node.has_stale_instances => Self::Gone,
            NodeLiveness::Suspect => Self::Doubtful,
            // The peer has just come back after being down. It may have restarted and lost its
            // containers.
            NodeLiveness::Alive if node.doubtful || node.is_remembered => Self::Doubtful,
            NodeLiveness::Alive => Self::Ready,
        }
    }
}

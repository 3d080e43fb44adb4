//! Derives from a node's state whether its instances get connections and replace others. Routing
//! and replacement share this decision, so an instance stops only if its replacement gets
//! connections. Pure.

use crate::model::{Node, NodeLiveness};

/// The effect of a node's state on its working instances: whether they get connections, and whether
/// other instances of their slots stop in their favour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The node's instances get connections, and other instances of their slots stop in their
    /// favour.
    Ready,
    /// The node's process stopped as announced, but its containers still run. Each gets connections
    /// until another instance of its slot is ready. They never displace another instance, because
    /// the node could not restart them.
    Away,
    /// The node's instances get connections only while their service has no others. No other
    /// instance stops in their favour.
    Doubtful,
    /// The node's instances get no connections.
    Gone,
}

impl Presence {
    /// Returns a node's presence as this node sees it.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        match node.liveness {
            NodeLiveness::Suspect | NodeLiveness::Down if node.away => Self::Away,
            NodeLiveness::Down | NodeLiveness::Left => Self::Gone,
            // The node was restarted and has not reported its instances yet.
            _ if node.unheard => Self::Gone,
            NodeLiveness::Suspect => Self::Doubtful,
            // The node may have restarted without this node knowing yet.
            NodeLiveness::Alive if node.doubtful => Self::Doubtful,
            NodeLiveness::Alive => Self::Ready,
        }
    }
}

//! The nodes that can evaluate rules, and the choice among them.

use scheduler::core::Core;
use scheduler::steward::{Rank, rank};
use service::{AbsenceKind, Node, NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};

/// The members of the mesh as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// This node, once it has caught up with the others after its start.
    me: Option<NodeId>,
    /// The names of the live members, which evaluate the rules.
    evaluators: BTreeMap<NodeId, String>,
    pub(super) names: BTreeSet<String>,
    /// The members that do not answer, by name.
    pub(super) silent: BTreeMap<String, Silence>,
}

/// The ways in which a member can be silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Silence {
    /// It has missed heartbeats, and may only be slow.
    Suspect,
    Down,
    /// It has announced a reboot or the end of its process.
    Planned,
}

impl Members {
    pub(super) fn of(core: &Core, me: NodeId) -> Self {
        let members = || core.nodes().filter(|node| node.liveness != NodeLiveness::Left);
        Self {
            me: core.knows_liveness().then_some(me),
            evaluators: core.acting().map(|node| (node.id.clone(), node.name().into())).collect(),
            names: members().map(|node| node.name().to_owned()).collect(),
            silent: members().filter_map(|node| Some((node.name().to_owned(), silence(node)?))).collect(),
        }
    }

    /// Returns true if this node evaluates the group with this key.
    pub(super) fn is_mine(&self, group: &str) -> bool {
        self.me.as_ref().is_some_and(|me| self.is_first(group, me))
    }

    /// Returns the name of the node that evaluates the group with this key.
    pub(crate) fn evaluator(&self, group: &str) -> Option<&String> {
        self.evaluators.iter().find(|(id, _)| self.is_first(group, id)).map(|(_, name)| name)
    }

    /// Returns true if a node answers that was down or stopped `before`.
    pub(super) fn has_regained(&self, before: &Self) -> bool {
        before.silent.iter().any(|(name, silence)| *silence != Silence::Suspect && !self.silent.contains_key(name))
    }

    fn is_first(&self, group: &str, node: &NodeId) -> bool {
        rank(group, node, self.evaluators.keys()) == Some(Rank::FIRST)
    }
}

fn silence(node: &Node) -> Option<Silence> {
    match node.liveness {
        NodeLiveness::Alive | NodeLiveness::Left => None,
        _ if node.away || node.announces(AbsenceKind::Reboot) => Some(Silence::Planned),
        NodeLiveness::Suspect => Some(Silence::Suspect),
        NodeLiveness::Down => Some(Silence::Down),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_was_down_counts_as_regained() {
        let with = |silence| Members { silent: [("n1".to_owned(), silence)].into(), ..Members::default() };
        assert!(Members::default().has_regained(&with(Silence::Down)));
        assert!(!Members::default().has_regained(&with(Silence::Suspect)));
        assert!(!with(Silence::Down).has_regained(&with(Silence::Planned)));
    }
}

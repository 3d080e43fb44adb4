//! The members of the mesh, and the ways in which some of them are silent.

use scheduler::core::Core;
use service::{AbsenceKind, Node, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};

/// The members of the mesh as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Members {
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
    pub(super) fn of(core: &Core) -> Self {
        let members = || core.nodes().filter(|node| node.liveness != NodeLiveness::Left);
        Self {
            names: members().map(|node| node.name().to_owned()).collect(),
            silent: members().filter_map(|node| Some((node.name().to_owned(), silence(node)?))).collect(),
        }
    }

    /// Returns true if a node answers that was down or stopped `before`.
    pub(super) fn has_regained(&self, before: &Self) -> bool {
        before.silent.iter().any(|(name, silence)| *silence != Silence::Suspect && !self.silent.contains_key(name))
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

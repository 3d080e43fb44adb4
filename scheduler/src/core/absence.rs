//! Tracks announced absences, in which a node's process stops but its containers keep running.
//!
//! Computes [`Node::away`](crate::model::Node::away) from node facts, liveness and probe results.
//! The instances of a node that is away keep their slots and still receive traffic.

use super::{Core, Known};
use crate::model::{AbsenceKind, Ms, NodeId, NodeLiveness, Path};
use crate::place::eligible;
use std::collections::BTreeMap;

/// Time for which a node counts as away without a probe result. It starts when the node goes silent
/// or when this node starts probing, whichever is later. A host without an overlay network is never
/// probed, but its containers are unreachable anyway.
const UNPROBED_MS: Ms = 3_000;
/// Maximum time a restarted node still counts as away, from its new facts until the membership
/// reports it alive.
const RETURN_MS: Ms = 10_000;

/// Timers of nodes that count as away.
#[derive(Debug, Default)]
pub(super) struct Absences {
    /// Nodes whose facts no longer announce an absence while the membership still has them suspect
    /// or down, each with the time this was first seen.
    returned: BTreeMap<NodeId, Ms>,
    /// For each node, the time at which to recompute `Node::away` if no event arrives first.
    due: BTreeMap<NodeId, Ms>,
}

impl Absences {
    /// Returns the time at which the next timer expires.
    pub(super) fn wake(&self) -> Option<Ms> {
        self.due.values().copied().min()
    }
}

impl Core {
    /// Recomputes `Node::away`. It is true while the node has announced that its process stops, the
    /// membership reports it suspect or down, and its kernel answers probes.
    pub(super) fn review_absence(&mut self, id: &NodeId) {
        let now = self.now;
        let probes_since = self.settled_since().unwrap_or(now);
        self.absences.due.remove(id);
        let Some(node) = self.nodes.get_mut(id) else {
            self.absences.returned.remove(id);
            return;
        };
        let announced = node.announces(AbsenceKind::Process);
        let missed = matches!(node.liveness, NodeLiveness::Suspect | NodeLiveness::Down);
        if announced || !missed {
            self.absences.returned.remove(id);
        }
        let until = match node.path {
            _ if !missed => 0,
            Path::Silent => 0,
            // A restarted node's facts may arrive before the membership reports it alive.
            _ if !announced && node.away => *self.absences.returned.entry(id.clone()).or_insert(now) + RETURN_MS,
            _ if !announced => 0,
            Path::Unknown => node.silent_since_ms.max(probes_since) + UNPROBED_MS,
            Path::Good | Path::SmallOnly => Ms::MAX,
        };
        let was_away = std::mem::replace(&mut node.away, now < until);
        if node.away && until < Ms::MAX {
            self.absences.due.insert(id.clone(), until);
        }
        if was_away == node.away {
            return;
        }
        let is_lost = was_away && missed;
        if is_lost {
            // The instances were serving until now, so the delay before replacing them starts now.
            node.silent_since_ms = now;
        }
        let name = node.name().to_owned();
        self.all_dirty();
        if is_lost {
            self.count_down();
            let text =
                format!("{name} stopped as announced, and its host no longer answers: its replicas are replaced");
            self.note("away", id, text);
        } else if !was_away {
            let text =
                format!("the node process of {name} stopped as announced: its replicas run on and keep their places");
            self.note("away", id, text);
        }
    }

    /// Returns whether this node is about to reboot and no other node may run the service. Waiting
    /// for a replacement would then be useless.
    pub(super) fn reboots_alone(&self, known: &Known) -> bool {
        let me = self.nodes.get(&self.me).is_some_and(|node| node.announces(AbsenceKind::Reboot));
        me && !self.placeable().any(|node| node.id != self.me && eligible(&known.service, node).is_ok())
    }

    /// Reviews the nodes whose timer has expired.
    pub(super) fn tick_absences(&mut self) {
        let now = self.now;
        let due: Vec<NodeId> =
            self.absences.due.iter().filter(|(_, at)| **at <= now).map(|(node, _)| node.clone()).collect();
        due.iter().for_each(|node| self.review_absence(node));
    }
}

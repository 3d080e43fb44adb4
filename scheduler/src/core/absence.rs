//! Tracks nodes that are "away": they announced that their shoal process would stop, but their
//! containers keep running.
//!
//! This module computes [`Node::away`](service::Node::away) from a node's announcement, its
//! liveness and network probes. Instances on such a node are not replaced and still receive
//! traffic.
//!
//! A node that [is only remembered](service::Node::is_remembered) counts as if it had announced its
//! stop, because nobody who could have heard the announcement is running.

use super::{Cluster, Core, Known};
use crate::place::eligible;
use service::{AbsenceKind, Ms, NodeId, NodeLiveness, Path};
use std::collections::{BTreeMap, BTreeSet};

/// Time for which the containers of a node are assumed to keep running after the node's shoal
/// process has made a planned stop. After this time, a network probe must confirm that the host is
/// up.
///
/// The time is counted from when the node stopped responding or from when this node started
/// probing, whichever is later.
const UNPROBED_MS: Ms = 3_000;
/// Replaces [`UNPROBED_MS`] for a remembered node, whose tunnel this node has yet to set up.
const REMEMBERED_UNPROBED_MS: Ms = 10_000;
/// Grace period for a node whose shoal process has restarted after a planned stop. The membership
/// protocol may still report the node as down, so its instances are protected from replacement for
/// this long.
const RETURN_MS: Ms = 10_000;

/// Timers for nodes whose shoal process was stopped deliberately while their containers keep
/// running.
#[derive(Debug, Default)]
pub(super) struct Absences {
    /// Nodes that have reported their return from a planned stop, but that the membership protocol
    /// still considers suspect or down. The value is the time at which the report was first seen.
    returned: BTreeMap<NodeId, Ms>,
    /// For each node, the time at which to recompute `Node::away` if no event arrives first.
    due: BTreeMap<NodeId, Ms>,
    /// Nodes that have announced a stop or a reboot, and have not been seen alive without that
    /// announcement since. A node withdraws it before the membership protocol reports its return.
    awaited: BTreeSet<NodeId>,
}

impl Absences {
    /// Returns the time at which the next timer expires.
    pub(super) fn wake(&self) -> Option<Ms> {
        self.due.values().copied().min()
    }

    /// Returns true if the node is in a planned absence, and so will return with its data.
    pub(super) fn awaits(&self, node: &NodeId) -> bool {
        self.awaited.contains(node)
    }
}

impl Cluster {
    /// Returns whether this node is about to reboot and no other node is eligible to run the
    /// service. In that case a local instance can stop immediately, because no replacement will
    /// come.
    pub(super) fn reboots_alone(&self, known: &Known) -> bool {
        let me = self.nodes.get(&self.me).is_some_and(|node| node.announces(AbsenceKind::Reboot));
        me && !self.nodes().any(|node| node.id != self.me && eligible(&known.service, node).is_ok())
    }
}

impl Core {
    /// Recomputes `Node::away` for one node. The flag is true if the node announced that its shoal
    /// process would stop, the node is now suspect or down, and its host still answers network
    /// probes.
    pub(super) fn review_absence(&mut self, id: &NodeId) {
        let now = self.now;
        let probes_since = self.startup.settled_since().unwrap_or(now);
        let is_probing = self.settled();
        self.absences.due.remove(id);
        let Some(node) = self.cluster.nodes.get_mut(id) else {
            self.absences.returned.remove(id);
            self.absences.awaited.remove(id);
            return;
        };
        match (node.liveness, node.facts.absence) {
            (NodeLiveness::Left, _) | (NodeLiveness::Alive, None) => {
                self.absences.awaited.remove(id);
            }
            (_, Some(_)) => {
                self.absences.awaited.insert(id.clone());
            }
            (NodeLiveness::Suspect | NodeLiveness::Down, None) => {}
        }
        let is_presumed = node.is_remembered && is_probing && !node.announces(AbsenceKind::Reboot);
        let announced = is_presumed || node.announces(AbsenceKind::Process);
        let missed = matches!(node.liveness, NodeLiveness::Suspect | NodeLiveness::Down);
        if announced || !missed {
            self.absences.returned.remove(id);
        }
        let until = match node.path {
            _ if !missed => 0,
            Path::Silent => 0,
            // The node has withdrawn its announcement of a planned stop, so it is running again.
            // The failure detector may not see it as alive yet. Keep the `away` flag set for a
            // short while, so that the node's instances are not replaced in the meantime.
            _ if !announced && node.away => *self.absences.returned.entry(id.clone()).or_insert(now) + RETURN_MS,
            _ if !announced => 0,
            Path::Unknown if is_presumed => probes_since + REMEMBERED_UNPROBED_MS,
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
            // The node no longer counts as `away` (shoal process stopped, containers still
            // serving). Its instances are replaced after a delay. Start that delay now, because the
            // containers were in use until now.
            node.silent_since_ms = now;
        }
        let name = node.name().to_owned();
        self.node_dirty(id);
        if is_presumed {
            return;
        }
        if is_lost {
            self.count_down(id);
            let text =
                format!("{name} stopped as announced, and its host no longer answers: its replicas are replaced");
            self.note("away", id, text);
        } else if !was_away {
            let text =
                format!("the node process of {name} stopped as announced: its replicas run on and keep their places");
            self.note("away", id, text);
        }
    }

    /// Recomputes `Node::away` for each node whose timer has expired.
    pub(super) fn tick_absences(&mut self) {
        let now = self.now;
        let due: Vec<NodeId> =
            self.absences.due.iter().filter(|(_, at)| **at <= now).map(|(node, _)| node.clone()).collect();
        due.iter().for_each(|node| self.review_absence(node));
    }
}

//! Protects the local instances while this node's table lacks rows that were lost from its disk.
//!
//! A missing row normally means that a service, an instance or a label was removed. During a repair
//! it means nothing.

use super::{Cluster, Core};
use service::{Availability, InstanceRow, Ms, Node};
use std::collections::BTreeSet;

/// Time that a node waits for a repair before it works with the rows that it has.
const REPAIR_MS_MAX: Ms = 15_000;
/// Delay of decisions after a repair, in which the last rows reach the scheduler and containers
/// without a row are removed.
const AFTER_REPAIR_MS: Ms = 2_000;

/// The progress of the repair of this node's table.
#[derive(Debug, Default)]
pub(super) struct Repair {
    pub(super) is_pending: bool,
    /// The end of the pause in which the node neither starts, stops nor routes anything.
    pub(super) paused_until: Option<Ms>,
    /// The services that have an instance here, but neither a row nor a known removal.
    pub(super) missing: BTreeSet<String>,
}

impl Cluster {
    /// Returns true if the row of a service is unreadable or lost, so that its instances must stay.
    pub(super) fn is_unreadable(&self, service: &str) -> bool {
        self.unreadable.contains(service)
            || (self.repair.missing.contains(service) && !self.services.contains_key(service))
    }

    /// Returns true if only a label that was lost may be the reason for instances to leave.
    pub(super) fn may_lack_labels(&self) -> bool {
        let stays = |node: &Node| node.policy.availability != Availability::Drain && node.facts.absence.is_none();
        self.repair.is_pending && self.nodes.get(&self.me).is_some_and(stays)
    }
}

impl Core {
    /// Returns true while this node's table is damaged, so that any row may be missing.
    #[must_use]
    pub fn awaits_repair(&self) -> bool {
        self.repair.is_pending
    }

    pub(super) fn repair_changed(&mut self, is_pending: bool) {
        self.cluster.repair.is_pending = is_pending;
        self.cluster.repair.paused_until = Some(self.now + if is_pending { REPAIR_MS_MAX } else { AFTER_REPAIR_MS });
        self.cluster.repair.missing.clear();
        self.all_dirty();
    }

    /// Remembers the service of a local instance if its row may have been lost.
    pub(super) fn note_missing_service(&mut self, row: &InstanceRow) {
        if self.cluster.repair.is_pending && row.node == self.me && !self.cluster.services.contains_key(&row.service) {
            self.cluster.repair.missing.insert(row.service.clone());
        }
    }

    /// Extends or ends the pause, and returns true while it lasts. A container without a row
    /// extends it, because its replacement could write to the same volume.
    pub(super) fn pauses_for_repair(&mut self) -> bool {
        let Some(until) = self.cluster.repair.paused_until else { return false };
        let until = if self.startup.runs_unknown_containers() { until.max(self.now + AFTER_REPAIR_MS) } else { until };
        self.cluster.repair.paused_until = Some(until).filter(|until| *until > self.now && !self.retired);
        self.cluster.repair.paused_until.is_some()
    }
}

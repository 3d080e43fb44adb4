//! Keeps the resources that instances and outstanding requests reserve on each node.

use super::{Cluster, Core, Pending, Usage};
use crate::place::Used;
use container::Amount;
use service::{InstanceRow, NodeId};
use std::collections::BTreeMap;

impl Cluster {
    /// Returns true if an instance has resources of its own. One that takes them over from a victim
    /// or a predecessor on its node has none until that one has ended.
    #[must_use]
    pub fn holds_resources(&self, row: &InstanceRow) -> bool {
        !row.phase.ended() && !self.takes_over(row) && !self.awaits_victims(row)
    }

    /// Returns true if a waiting successor was admitted with the resources of one that has not
    /// ended. That one keeps them even while it counts as lost or leaving.
    pub(super) fn takes_over(&self, row: &InstanceRow) -> bool {
        let is_predecessor = |other: &InstanceRow| {
            other.node == row.node && other.slot == row.slot && other.succession.is_none() && !other.phase.ended()
        };
        row.succession.is_some() && self.instances_of(&row.service_id).any(is_predecessor)
    }
}

impl Usage {
    /// Counts a node's reservations from scratch.
    pub(super) fn count_used(&self, cluster: &Cluster, node: &NodeId) -> Used {
        self.count_used_except(cluster, node, |_| false)
    }

    /// Like [`Self::count_used`], but leaves out some instances.
    pub(super) fn count_used_except(
        &self,
        cluster: &Cluster,
        node: &NodeId,
        is_ignored: impl Fn(&InstanceRow) -> bool,
    ) -> Used {
        let mut used = Used::default();
        let live = cluster.instances().filter(|row| row.node == *node && !row.phase.ended());
        live.filter(|row| !is_ignored(row)).for_each(|row| used.add(row));
        for pending in self.pending.values().filter(|pending| pending.node == *node) {
            used.add_instance(&pending.service, &pending.service_id, pending.amount);
            if let (Some(known), Some(node)) = (cluster.services.get(&pending.service), cluster.nodes.get(node)) {
                used.reserve_devices(&known.service, node);
            }
        }
        used
    }

    pub(super) fn add_pending(&mut self, cluster: &Cluster, id: String, pending: Pending, service: &service::Service) {
        let used = self.used.entry(pending.node.clone()).or_default();
        used.add_instance(&pending.service, &pending.service_id, pending.amount);
        if let Some(node) = cluster.nodes.get(&pending.node) {
            used.reserve_devices(service, node);
        }
        self.pending.insert(id, pending);
    }

    pub(super) fn remove_pending(&mut self, cluster: &Cluster, id: &str) -> Option<Pending> {
        let pending = self.pending.remove(id)?;
        self.release(cluster, &pending.node, &pending.service_id, pending.amount, false);
        Some(pending)
    }

    /// Takes a removed instance or request out of its node's totals.
    fn release(&mut self, cluster: &Cluster, node: &NodeId, service_id: &str, amount: Amount, had_ports: bool) {
        let Some(mut used) = self.used.remove(node) else { return };
        // Subtraction cannot undo a union of sets or a saturated sum.
        let is_saturated = used.amount.cpu_nanos.max(used.amount.memory_bytes) == u64::MAX;
        if is_saturated || had_ports || !used.devices.is_empty() {
            used = self.count_used(cluster, node);
        } else {
            used.remove_instance(service_id, amount);
        }
        if used != Used::default() {
            self.used.insert(node.clone(), used);
        }
    }

    /// Returns the reservations on all nodes, without those of the instances in `ignored`.
    pub(super) fn used_except(&self, cluster: &Cluster, ignored: &[&InstanceRow]) -> BTreeMap<NodeId, Used> {
        let mut used = self.used.clone();
        for InstanceRow { node, .. } in ignored {
            used.insert(
                node.clone(),
                self.count_used_except(cluster, node, |row| ignored.iter().any(|other| other.id == row.id)),
            );
        }
        used
    }
}

impl Core {
    /// Stores or removes an instance's record, and returns the previous one.
    pub(super) fn replace_instance(&mut self, id: &str, row: Option<InstanceRow>) -> Option<Box<InstanceRow>> {
        let is_same = self.instance(id).and_then(reservation) == row.as_ref().and_then(reservation);
        let old = self.cluster.instances.remove(id);
        if let Some(old) = old.as_ref().filter(|old| !is_same && !old.phase.ended()) {
            self.usage.release(&self.cluster, &old.node, &old.service_id, old.reserved, !old.host_ports.is_empty());
            self.sharing.has_freed = true;
        }
        let Some(row) = row else { return old };
        if !is_same && !row.phase.ended() {
            self.usage.used.entry(row.node.clone()).or_default().add(&row);
        }
        // The row may hold a device that was planned for a request, which then needs another one.
        let shifts_devices =
            (!is_same && !row.devices.is_empty() && !self.usage.pending.is_empty()).then(|| row.node.clone());
        self.cluster.instances.insert(id.to_owned(), Box::new(row));
        if let Some(node) = shifts_devices {
            self.usage.used.insert(node.clone(), self.usage.count_used(&self.cluster, &node));
        }
        old
    }
}

/// Returns the fields of a live instance that its node's totals depend on.
fn reservation(row: &InstanceRow) -> Option<impl PartialEq> {
    (!row.phase.ended()).then_some((&row.node, &row.service_id, row.reserved, &row.host_ports, &row.devices))
}

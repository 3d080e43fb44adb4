//! Replaces an instance that must stop before its successor starts.
//!
//! 1. The steward places the successor as if its predecessor had ended, and reserves it.
//! 2. The successor's node fetches the image, checks host paths, secrets and configs, and marks the
//!    instance as prepared. If that fails, the instance fails and the predecessor keeps running.
//!    The home of a volume with a standby copy first has other nodes confirm that it is the home.
//! 3. The steward stops the predecessor.
//! 4. The successor's node starts the container when it sees that the predecessor has ended.

use super::stewardship::Wake;
use super::volume_standby::HomeCheck;
use super::{Action, Cluster, Core, Known, Usage};
use crate::place::{Used, eligible};
use crate::presence::Presence;
use crate::reconcile::{NodeEffect, SlotView};
use crate::workload::Observed;
use service::{Availability, InstanceRow, Ms, NodeId, Phase, Release, Slot, Succession};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Interval at which a request to stop a predecessor is repeated, and its end is checked.
const RETRY_MS: Ms = 1_000;

impl Cluster {
    /// Returns the instances that must end before a successor of `slot` starts. An instance
    /// that only has to leave its node is not among them, unless it writes to the same data. The
    /// same holds for one that leaves a faulty disk, on which a stop may hang.
    pub(super) fn predecessors(&self, known: &Known, slot: &Slot) -> Vec<&InstanceRow> {
        let must_end = |row: &&InstanceRow| match self.standing_of(&known.service, row) {
            NodeEffect::Lost => false,
            NodeEffect::Good => !self.leaves_faulty_disk(row) || known.service.spec.stops_before_moving(),
            NodeEffect::Leaving => row.phase == Phase::Stopping || known.service.spec.stops_before_moving(),
        };
        self.instances_of(&known.row.id)
            .filter(|row| row.slot == *slot && !row.phase.ended())
            .filter(|row| row.succession.is_none() || row.revision != known.service.revision)
            .filter(must_end)
            .collect()
    }

    /// Returns true if the instance's node has a disk fault and does not hold its successor.
    fn leaves_faulty_disk(&self, row: &InstanceRow) -> bool {
        let is_successor =
            |other: &&InstanceRow| other.slot == row.slot && other.succession.is_some() && !other.phase.ended();
        self.nodes.get(&row.node).is_some_and(|node| node.disk_fault().is_some())
            && self.instances_of(&row.service_id).filter(is_successor).all(|other| other.node != row.node)
    }

    /// Returns true if a serving instance must not stop for an update, because its node could not
    /// start it again.
    pub(super) fn stays_on_faulty_disk(&self, row: &InstanceRow) -> bool {
        let may_stay = |known: &Known| self.standing_of(&known.service, row) == NodeEffect::Good;
        row.works()
            && self.nodes.get(&row.node).is_some_and(|node| node.disk_fault().is_some())
            && self.services.get(&row.service).map(Arc::as_ref).is_some_and(may_stay)
    }
}

impl Usage {
    /// Returns the resources that are reserved once the instances of `slot` have ended.
    pub(super) fn used_after(&self, cluster: &Cluster, known: &Known, slot: &Slot) -> BTreeMap<NodeId, Used> {
        let id = &known.row.id;
        let ending: Vec<_> = cluster.instances_of(id).filter(|row| row.slot == *slot && !row.phase.ended()).collect();
        let mut used = self.used_except(cluster, &ending);
        // For spreading, each other replica that is being replaced counts only on its new node.
        let others = || cluster.instances_of(id).filter(|row| row.slot != *slot && !row.phase.ended());
        let requested = self.pending.values().filter(|pending| pending.service_id == *id).map(|pending| &pending.slot);
        let replaced: BTreeSet<&Slot> =
            others().filter(|row| row.succession.is_some()).map(|row| &row.slot).chain(requested).collect();
        for row in others().filter(|row| row.succession.is_none() && replaced.contains(&row.slot)) {
            if let Some(count) = used.get_mut(&row.node).and_then(|on_node| on_node.per_service.get_mut(id)) {
                *count = count.saturating_sub(1);
            }
        }
        used
    }
}

impl Core {
    /// Stops the predecessors of all instances that are prepared.
    pub(super) fn hand_over(&mut self, known: &Known, slots: &BTreeMap<Slot, SlotView<'_>>, wake: &mut Wake) {
        for row in
            slots.values().flat_map(|view| &view.current).filter(|row| row.succession == Some(Succession::Prepared))
        {
            let host = self
                .cluster
                .nodes
                .get(&row.node)
                .map(|node| self.host_for(node, &known.service, &row.service_id, &row.slot));
            let can_start = host.is_some_and(|mut node| {
                // A paused node takes no further instances, but starts those that it has.
                if node.policy.availability == Availability::Pause {
                    node.to_mut().policy.availability = Availability::Active;
                }
                eligible(&known.service, &node).is_ok()
            });
            if can_start && !self.is_last_survivor(known, &row.slot) {
                self.release_predecessors(known, &row.slot, wake);
            }
        }
    }

    /// Returns true if `slot` serves, and all other serving replicas died with their nodes and can
    /// be replaced. The operator was not warned of an outage, so the replacements go first.
    fn is_last_survivor(&self, known: &Known, slot: &Slot) -> bool {
        let spec = &known.service.spec;
        let ready = self.instances_of(&known.row.id).filter(|row| row.works() && row.slot.belongs_to(spec.mode));
        let (own, others): (Vec<_>, Vec<_>) = ready.partition(|row| row.slot == *slot);
        let is_dead =
            |row: &&InstanceRow| self.nodes.get(&row.node).is_none_or(|node| Presence::of(node) == Presence::Gone);
        spec.replicas().is_some()
            && !own.iter().all(is_dead)
            && !others.is_empty()
            && others.iter().all(is_dead)
            && self.no_fit(&spec.name).is_none()
    }

    /// Asks the nodes of a slot's predecessors to stop them, but not for a revision that failed.
    pub(super) fn release_predecessors(&mut self, known: &Known, slot: &Slot, wake: &mut Wake) {
        // An automatic rollback may have replaced `known` during this evaluation.
        let rollout = self.current_rollout(known);
        let may_update = rollout.is_some_and(|rollout| !rollout.state.is_paused());
        let release = |row: &InstanceRow| {
            let message = if row.revision != known.service.revision {
                may_update.then_some("replaced by an update")?
            } else {
                (self.standing_of(&known.service, row) == NodeEffect::Leaving).then_some(super::leaving::MUST_LEAVE)?
            };
            let release = Release { id: row.id.clone(), message: message.to_owned(), generation: known.row.generation };
            Some(Action::Release(row.node.clone(), release))
        };
        let running = self.predecessors(known, slot).into_iter().filter(|row| row.phase != Phase::Stopping);
        let releases: Vec<Action> = running.filter_map(release).collect();
        if !releases.is_empty() {
            wake.at(self.now + RETRY_MS);
        }
        self.actions.extend(releases);
    }

    /// Makes a local instance a successor if it awaits the lease of a predecessor that must stop.
    /// This happens if the predecessor's node counted as lost, but returned before the lease ended.
    pub(super) fn succeed_lease_holder(&mut self, row: &mut InstanceRow, known: &Known) {
        let waits = row.succession.is_none() && row.lease.as_ref().is_some_and(|lease| lease.waits_for.is_some());
        let is_current = || self.services.get(&row.service).is_some_and(|it| it.service.revision == row.revision);
        if !waits || !is_current() || known.service.spec.mode.is_job() {
            return;
        }
        let must_stop = |other: &&InstanceRow| {
            other.revision != row.revision || self.standing_of(&known.service, other) == NodeEffect::Leaving
        };
        // On a faulty disk, a stop may hang, and only the end of the lease helps.
        let can_stop = |other: &InstanceRow| self.nodes.get(&other.node).is_some_and(|it| it.disk_fault().is_none());
        let mut holders = self.predecessors(known, &row.slot).into_iter().filter(must_stop);
        if holders.any(|other| other.fencing_token().is_some() && other.phase == Phase::Running && can_stop(other)) {
            row.succession = Some(Succession::Preparing);
            self.duties.own.entry(row.id.clone()).or_default().prepare_sent = false;
            self.put_if_changed(row.clone());
        }
    }

    /// Prepares a local successor, and ends its wait once its predecessors have ended.
    pub(super) fn drive_successor(&mut self, mut row: InstanceRow, known: &Known) {
        if row.succession == Some(Succession::Preparing) {
            if self.is_home_confirmed(known, &row)
                && !std::mem::replace(&mut self.duties.own.entry(row.id.clone()).or_default().prepare_sent, true)
            {
                row.phase = Phase::Preparing;
                self.put_if_changed(row.clone());
                self.actions.push_back(Action::Prepare(Box::new(row), Box::new(known.service.clone())));
            }
        } else if self.settled() && self.predecessors(known, &row.slot).is_empty() && !self.takes_over(&row) {
            // Only a confirmation under the lease rules out a promotion.
            self.duties.own.entry(row.id.clone()).or_default().home_check = HomeCheck::NotAsked;
            row.succession = None;
            self.put_if_changed(row);
        } else {
            // No event marks the moment at which a predecessor on a down node counts as lost.
            self.duties.wake_own(self.now + RETRY_MS);
        }
    }

    /// Records the result of an [`Action::Prepare`].
    pub(super) fn prepared(&mut self, id: &str, failure: Option<Observed>) {
        let is_preparing =
            |row: &&InstanceRow| row.succession == Some(Succession::Preparing) && row.phase < Phase::Stopping;
        let Some(row) = self.instance(id).filter(is_preparing).cloned() else { return };
        match failure {
            Some(failure) => self.container_seen(id, failure),
            // The message has named the wait for the image.
            None => self.put_if_changed(InstanceRow {
                succession: Some(Succession::Prepared),
                message: String::new(),
                ..row
            }),
        }
    }
}

/// Returns true if `row` is a successor and one of `others`, the other instances of its slot, is
/// further along. This happens if two nodes act as steward, or if a drain is cancelled.
pub(super) fn is_redundant(row: &InstanceRow, others: &[InstanceRow]) -> bool {
    let progress = |row: &InstanceRow| (row.succession.is_none(), row.succession, std::cmp::Reverse(row.id.clone()));
    row.succession.is_some()
        && others.iter().any(|other| other.revision == row.revision && progress(other) > progress(row))
}

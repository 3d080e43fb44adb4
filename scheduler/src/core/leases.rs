//! Starts the instances of `single` services only under a lease, and gives the lease up after them.
//!
//! [`crate::lease`] talks to the consensus group. This module also keeps instances with and without
//! a lease apart while a service changes its class.

use super::{Action, Cluster, Core, Known};
use crate::lease::{Earlier, Need, News, Task};
use crate::reconcile::NodeEffect;
use crate::workload::Observed;
use service::{InstanceRow, Ms, NodeLiveness, Phase, Slot, Succession};

/// The message of an instance that stops because its lease could not be renewed.
const LOST: &str = "its lease has ended";
/// Time for which a task waits for the row of an earlier instance of its attempt.
const EARLIER_ROW_MS: Ms = 5_000;
/// Interval at which an instance checks whether one of the former class counts as lost.
const RECHECK_MS: Ms = 1_000;

/// The lease of a local instance, as far as it is not in the instance's row.
#[derive(Debug, Clone, Default)]
pub(super) struct LocalLease {
    is_requested: bool,
    /// True if the renewals have stopped before the instance has ended.
    is_given_up: bool,
    /// The token, the earlier instances and the time of the grant, until the instance may start.
    grant: Option<(u64, Earlier, Ms)>,
    /// True from the moment at which the engine may have created a container.
    pub(super) may_have_container: bool,
}

impl Cluster {
    /// Returns an earlier instance that must end first, because only one of the two has a lease.
    /// Nothing stops an instance without a lease behind a partition, so it never counts as lost.
    fn of_other_class(&self, known: &Known, row: &InstanceRow) -> Option<&InstanceRow> {
        let may_run = |other: &InstanceRow| match other.lease {
            Some(_) => self.standing_of(&known.service, other) != NodeEffect::Lost,
            None => self.nodes.get(&other.node).is_some_and(|node| node.liveness != NodeLiveness::Left),
        };
        let is_earlier = |other: &InstanceRow| {
            other.phase >= Phase::Starting || other.service_id != row.service_id || other.generation < row.generation
        };
        let mut others =
            self.instances_named(&row.service).filter(|other| other.lease.is_some() != row.lease.is_some());
        others.find(|other| !other.phase.ended() && is_earlier(other) && may_run(other))
    }

    /// Returns true if a local instance of the former class keeps one of the new class waiting.
    pub(super) fn blocks_new_class(&self, known: &Known, row: &InstanceRow) -> bool {
        // A worker does not know the class of a revision that it does not run, so the rows tell.
        let waits = |other: &InstanceRow| {
            other.revision == known.service.revision
                && other.lease.is_some() != row.lease.is_some()
                && !other.phase.ended()
                && other.succession != Some(Succession::Preparing)
        };
        row.generation < known.row.generation && self.instances_of(&row.service_id).any(waits)
    }
}

impl Core {
    /// Decides whether the partition class lets a local instance start now.
    pub(super) fn may_start_in_class(&mut self, known: &Known, row: &InstanceRow) -> bool {
        if self.side.must_not_start(known) {
            return false;
        }
        if let Some(other) = self.of_other_class(known, row) {
            let node = self.name_of(&other.node);
            let reason = format!("{} on {node} has no lease and may still run", other.slot.task_name(&other.service));
            self.lease_changed(&row.id, News::Waiting(reason));
            self.duties.wake_own(self.now + RECHECK_MS);
            return false;
        }
        if row.lease.is_none() || row.fencing_token().is_some() {
            return true;
        }
        let scope = match row.slot {
            Slot::Run(_) => row.service_id.clone(),
            Slot::Number(_) | Slot::Node(_) => format!("{}/{}", row.service_id, row.revision),
        };
        let task = Task { scope, slot: row.slot.clone(), attempt: row.attempt };
        self.request_lease(row, known.service.spec.mode.is_job().then_some(task));
        self.use_grant(known, &row.id);
        // Writing the token to the row causes another evaluation.
        false
    }

    /// Goes on renewing a lease that an earlier node process has obtained.
    pub(super) fn resume_lease(&mut self, row: &InstanceRow) {
        if row.fencing_token().is_some() {
            self.request_lease(row, None);
        }
    }

    fn request_lease(&mut self, row: &InstanceRow, task: Option<Task>) {
        let Some(lease) = &row.lease else { return };
        let local = &mut self.duties.own.entry(row.id.clone()).or_default().lease;
        if std::mem::replace(&mut local.is_requested, true) {
            return;
        }
        local.may_have_container |= lease.token.is_some();
        let service = row.service.clone();
        let need = Need { service, instance: row.id.clone(), time_ms: lease.time_ms, token: lease.token, task };
        self.actions.push_back(Action::HoldLease(Box::new(need)));
    }

    /// Writes a granted token to the instance's row, unless its task may already have run.
    fn use_grant(&mut self, known: &Known, id: &str) {
        let Some((token, earlier, since)) = self.duties.own.get(id).and_then(|own| own.lease.grant.clone()) else {
            return;
        };
        let Some(mut row) = self.instance(id).cloned() else { return };
        let has_ended = |other: &String| self.instance(other).is_some_and(|other| other.phase.ended());
        if self.has_result(known, &row.slot) {
            self.stop(id, "its task has ended on another node");
        } else if !earlier.is_incomplete && earlier.instances.iter().all(has_ended) {
            if let Some(lease) = &mut row.lease {
                lease.token = Some(token);
                lease.waits_for = None;
            }
            self.put_if_changed(row);
        } else if self.now < since + EARLIER_ROW_MS {
            self.duties.wake_own(since + EARLIER_ROW_MS);
        } else {
            let message = "not started: another instance has begun this attempt, and its result is unknown".to_owned();
            self.container_seen(id, Observed::Ended { code: None, message });
        }
    }

    pub(super) fn lease_changed(&mut self, id: &str, news: News) {
        let Some(mut row) = self.instance(id).filter(|row| row.node == self.me && !row.phase.ended()).cloned() else {
            return;
        };
        let Some(lease) = &mut row.lease else { return };
        match news {
            News::Waiting(reason) => {
                lease.waits_for = Some(reason);
                self.put_if_changed(row);
            }
            News::Granted { token, earlier } => {
                self.duties.own.entry(row.id).or_default().lease.grant = Some((token, earlier, self.now));
                self.duties.dirty.insert(row.service);
            }
            News::Lost => self.stop(id, LOST),
        }
    }

    /// Gives up the lease of a local instance that has ended. Without an exit code its container
    /// may still run, so the lease must then run out.
    pub(super) fn end_lease(&mut self, id: &str, exit_code: Option<i32>) {
        let Some(local) = self.duties.own.get_mut(id).map(|own| std::mem::take(&mut own.lease)) else { return };
        if local.is_requested {
            let is_dead = exit_code.is_some() || !local.may_have_container;
            self.actions.push_back(Action::EndLease { id: id.to_owned(), is_dead });
        }
    }

    /// Stops renewing the lease of a local instance that may never end. The guard then kills its
    /// container before the lease runs out.
    pub(super) fn give_up_lease(&mut self, id: &str) {
        let Some(local) = self.duties.own.get_mut(id).map(|own| &mut own.lease) else { return };
        if local.is_requested && !std::mem::replace(&mut local.is_given_up, true) {
            self.actions.push_back(Action::EndLease { id: id.to_owned(), is_dead: false });
        }
    }
}

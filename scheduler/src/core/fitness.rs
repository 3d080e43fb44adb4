//! Takes the work off a node whose disk has failed; see [`NodeFitness`].
//!
//! Such a node still schedules, and its peers store its rows. But a start or a stop there may never
//! finish, so no decision here waits for one. Nothing stops unless another node can take over.

use super::{Cluster, Core, Known};
use crate::place::eligible;
use crate::reconcile::NodeEffect;
use crate::workload::Observed;
use service::{InstanceRow, Mode, Node, NodeFitness, Phase, Service, VolumeHome};

impl Cluster {
    /// Returns the effect that the failed disk of `node` has on its instance `row`, if any.
    pub(super) fn effect_of_failure(&self, service: &Service, node: &Node, row: &InstanceRow) -> Option<NodeEffect> {
        if !node.fitness().has_failed() || row.phase.ended() {
            return None;
        }
        let has_home = |test: &dyn Fn(&VolumeHome) -> bool| self.has_home(service, &row.service_id, &row.slot, test);
        if row.phase == Phase::Stopping {
            // Without a lease, only its end keeps it from a network file system of its successor.
            let shares_data = row.lease.is_none() && service.spec.stops_before_moving() && !has_home(&|_| true);
            return (!shares_data).then_some(NodeEffect::Lost);
        }
        // A started task would lose its work, and a global service has no other place.
        let can_move =
            row.phase < Phase::Running || row.lease.is_some() || matches!(service.spec.mode, Mode::Replicated { .. });
        let is_tied = has_home(&|home| home.home() == Some(&node.id));
        (can_move && !is_tied && self.nodes().any(|other| eligible(service, other).is_ok()))
            .then_some(NodeEffect::Leaving)
    }

    /// Returns true if the disk that has the volume has failed.
    pub(super) fn is_on_failed_disk(&self, home: &VolumeHome) -> bool {
        let node = home.home().and_then(|node| self.nodes.get(node));
        node.is_some_and(|node| node.fitness() == NodeFitness::VolumesFailed)
    }
}

impl Core {
    /// Returns the reason to stop a local instance whose lease keeps its standby from a promotion.
    pub(super) fn yields_to_standby(&self, known: &Known, row: &InstanceRow) -> Option<String> {
        row.lease.as_ref()?;
        let is_replaceable =
            |home: &&VolumeHome| self.is_on_failed_disk(home) && self.promotion_of(home, self.now).is_ok();
        let home = self.homes_of_slot(known, &row.slot).into_iter().find(is_replaceable)?;
        Some(format!("the disk of its volume {} has failed, and its standby can take over", home.volume))
    }

    /// Does without the reports of the engine that a local instance would await in vain.
    pub(super) fn release_from_failed_disk(&mut self, id: &str) {
        let has_failed = self.cluster.nodes.get(&self.me).is_some_and(|node| node.fitness().has_failed());
        let Some(row) = self.instance(id).filter(|row| has_failed && !row.phase.ended()) else { return };
        let is_stopping = row.phase == Phase::Stopping;
        // The exit code of a task is its result, which the monitor records when the disk continues.
        let needs_code = self.cluster.services.get(&row.service).is_some_and(|known| known.service.spec.mode.is_job());
        if !needs_code && self.duties.own.get(id).is_some_and(|own| own.has_exited) {
            let message = "its process has exited, and the failed disk hides its exit code".to_owned();
            self.container_seen(id, Observed::Ended { code: None, message });
        } else if is_stopping {
            self.give_up_lease(id);
        }
    }
}

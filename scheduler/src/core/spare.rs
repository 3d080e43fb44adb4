//! Checks that a `start-first` rollout has a place for a new instance beside the old ones.

use super::{Cluster, Core, Known};
use crate::place::allowed;
use crate::reconcile::NodeEffect;
use service::{InstanceRow, Node, NodeLiveness, Phase, RolloutState, Service, ServiceRow, Slot, UpdateOrder};

impl Cluster {
    /// Returns the cause and the remedy if `max_replicas_per_node` keeps the rollout of `row` from
    /// ever ending. `service` is its accepted spec. Nodes that are down or drained count as places,
    /// because they may return.
    #[must_use]
    pub fn lacks_spare_place(&self, row: &ServiceRow, service: &Service, state: RolloutState) -> Option<String> {
        let limit = u64::from(service.spec.placement.max_replicas_per_node);
        if limit == 0 {
            return None;
        }
        let service = self.scaled(row, service.clone());
        let spec = &service.spec;
        self.overlapping_slot(row, &service, state)?;
        let may_run = |node: &&Node| {
            node.liveness != NodeLiveness::Left && (node.facts.v == 0 || allowed(&service, node).is_ok())
        };
        let nodes = self.nodes().filter(may_run).count() as u64;
        let needed = match spec.replicas() {
            Some(replicas) if row.open_trial().is_some() => u64::from(replicas + spec.trial_replicas(replicas)),
            Some(replicas) => u64::from(replicas) + 1,
            None => 2 * nodes,
        };
        let places = nodes * limit;
        let strategy = if spec.rollout.is_rolling() { "" } else { "--rollout-strategy rolling " };
        let force = if state == RolloutState::RollbackStarted { "--force " } else { "" };
        (places < needed).then(|| {
            format!(
                "service {} has no free place for start-first: it needs {needed}, and max_replicas_per_node allows \
                 {places} in this mesh; add a node, raise that limit, or update with `{force}{strategy}--update-order \
                 stop-first` (compose: `update_config.order`)",
                spec.name
            )
        })
    }

    /// Returns a replica whose old instance stays until the new one is ready. An instance in a
    /// crash loop frees its place by itself.
    fn overlapping_slot(&self, row: &ServiceRow, service: &Service, state: RolloutState) -> Option<Slot> {
        let spec = &service.spec;
        let config = if state == RolloutState::RollbackStarted { &spec.rollback } else { &spec.update };
        if spec.order(config) != UpdateOrder::StartFirst {
            return None;
        }
        let stays = |old: &&InstanceRow| {
            old.revision != service.revision
                && old.phase == Phase::Running
                && (old.attempt == 0 || self.is_stable(old))
                && old.slot.belongs_to(spec.mode)
                && self.standing_of(service, old) == NodeEffect::Good
        };
        self.instances_of(&row.id).find(stays).map(|old| old.slot.clone())
    }
}

impl Core {
    /// Returns a warning if no node can take the first new instance of the rollout of `row` now.
    #[must_use]
    pub fn spare_place_warning(&self, row: &ServiceRow, service: &Service, state: RolloutState) -> Option<String> {
        let name = &row.spec.name;
        let next = Known { row: row.clone(), service: self.scaled(row, service.clone()) };
        let slot = self.overlapping_slot(row, &next.service, state)?;
        // The surplus replicas free their places.
        if next.service.spec.replicas() < self.services.get(name)?.service.spec.replicas() {
            return None;
        }
        let cause = self.no_fit_for(&next, &slot, &self.usage.used, None)?;
        Some(format!("service {name} has no free place for start-first now, so its rollout may have to wait: {cause}"))
    }
}

//! Gathers the facts with which a steward spreads the replicas of different services.
//!
//! The services of a stack, or of a lost node, have different stewards, which place at the same
//! moment. Each steward therefore repeats the choices of the stewards of older services first.

use super::homes::Affinity;
use super::{Cluster, Core, Known, Steward, Usage};
use crate::health::{Next, after_end};
use crate::place::{Placer, Used};
use crate::reconcile::NodeEffect;
use crate::rollout;
use crate::trial::has_candidate;
use service::{InstanceRow, Ms, NodeId, Phase, Slot, UpdateOrder};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of nodes that one prediction examines, summed over the replicas. It keeps a burst
/// of services in a large mesh from occupying the scheduler.
const EXAMINED_MAX: usize = 1_024;
/// The time for which a repeated failure on a node affects placement.
const FAILURE_MS: Ms = 10 * 60_000;

/// The choices that other stewards are expected to make. One forecast serves a batch of services,
/// which must ask in the order of their age.
pub(super) struct Forecast {
    /// The unsettled services that the forecast has not reached, the youngest first.
    ahead: Vec<Arc<Known>>,
    /// The services that it has passed, but whose starting instances are not in `planned` yet.
    passed: Vec<Arc<Known>>,
    /// The running instances and those of the passed services. The first prediction counts them.
    planned: Option<BTreeMap<NodeId, Used>>,
    expected: BTreeMap<NodeId, Used>,
    /// The number of predictions that are left.
    budget: usize,
}

impl Cluster {
    fn used_by_running(&self) -> BTreeMap<NodeId, Used> {
        let mut used: BTreeMap<NodeId, Used> = BTreeMap::new();
        for row in self.instances().filter(|row| matches!(row.phase, Phase::Running | Phase::Stopping)) {
            used.entry(row.node.clone()).or_default().add(row);
        }
        used
    }

    pub(super) fn plan_instance(&self, known: &Known, node: &NodeId, planned: &mut BTreeMap<NodeId, Used>) {
        if let Some(node) = self.nodes.get(node) {
            planned.entry(node.id.clone()).or_default().add_planned(&known.service, &known.row.id, node);
        }
    }

    fn predict(&self, known: &Known, slot: &Slot, planned: &BTreeMap<NodeId, Used>) -> Option<NodeId> {
        match self.affinity(known, slot) {
            Affinity::Free(but) => {
                Placer::new(&known.service, &known.row.id, self.nodes(), planned, &BTreeSet::new()).place_but(&but).ok()
            }
            Affinity::At(node, _) => Some(node),
            Affinity::Nowhere(_) => None,
        }
    }

    /// Returns, for each node, the last time at which a retry of the current revision failed there.
    pub(super) fn repeated_failures(&self, known: &Known) -> BTreeMap<NodeId, Ms> {
        let mut failures: BTreeMap<NodeId, Ms> = BTreeMap::new();
        for row in self.instances_of(&known.row.id).filter(|row| row.phase == Phase::Failed && row.attempt > 0) {
            let at = self.ended_at(row);
            if row.revision == known.service.revision && self.now < at + FAILURE_MS {
                let latest = failures.entry(row.node.clone()).or_default();
                *latest = at.max(*latest);
            }
        }
        failures
    }
}

impl Steward {
    fn forecast(&self, cluster: &Cluster) -> Forecast {
        let mut ahead: Vec<_> = self.unsettled.iter().filter_map(|name| cluster.services.get(name)).cloned().collect();
        ahead.sort_by(|a, b| age(b).cmp(&age(a)));
        let budget = EXAMINED_MAX / cluster.nodes.len().max(1);
        Forecast { ahead, passed: Vec::new(), planned: None, expected: BTreeMap::new(), budget }
    }
}

impl Usage {
    /// Returns the node of each instance that was requested or reserved, but does not run yet.
    fn starting<'a>(&'a self, cluster: &'a Cluster, known: &'a Known) -> impl Iterator<Item = &'a NodeId> {
        let starting = cluster.instances_of(&known.row.id).filter(|row| row.phase < Phase::Running);
        let pending = self.pending.values().filter(|pending| pending.service_id == known.row.id);
        starting.map(|row| &row.node).chain(pending.map(|pending| &pending.node))
    }

    /// Returns the numbered slots of a long-running service that wait for a node.
    fn unplaced<'a>(&'a self, cluster: &'a Cluster, known: &'a Known) -> impl Iterator<Item = Slot> + use<'a> {
        let spec = &known.service.spec;
        // A start-first update puts each replacement beside the old instance.
        let is_doubling = cluster.current_rollout(known).is_some_and(|row| {
            row.state.is_running() && rollout::order(&known.service, Some(row)) == UpdateOrder::StartFirst
        });
        let gets_successor = |slot: &Slot| known.row.open_trial().is_none() || has_candidate(&known.service, slot);
        let fills_slot = |row: &&InstanceRow| match row.phase.ended() {
            true => row.revision == known.service.revision && after_end(&spec.restart_policy(), row) == Next::Never,
            false if is_doubling && row.revision != known.service.revision && gets_successor(&row.slot) => false,
            false => cluster.standing_of(&known.service, row) == NodeEffect::Good,
        };
        let mut filled: BTreeSet<&Slot> =
            cluster.instances_of(&known.row.id).filter(fills_slot).map(|row| &row.slot).collect();
        filled.extend(
            self.pending.values().filter(|pending| pending.service_id == known.row.id).map(|pending| &pending.slot),
        );
        let replicas = spec.replicas().filter(|_| !spec.mode.is_job()).unwrap_or(0);
        (0..replicas).map(Slot::Number).filter(move |slot| !filled.contains(slot))
    }

    /// Returns the node of each outdated instance that ends once its successor works. That
    /// successor exists, has been requested, or is for one of the slots in `due`.
    pub(super) fn outgoing<'a>(
        &'a self,
        cluster: &'a Cluster,
        known: &'a Known,
        due: &[(Slot, u32)],
    ) -> Vec<&'a NodeId> {
        let id = &known.row.id;
        let live = cluster.instances_of(id).filter(|row| !row.phase.ended());
        let (current, outdated): (Vec<_>, Vec<_>) = live.partition(|row| row.revision == known.service.revision);
        let mut replaced: BTreeSet<&Slot> = due.iter().map(|(slot, _)| slot).collect();
        replaced.extend(current.iter().map(|row| &row.slot));
        replaced.extend(self.pending.values().filter(|pending| pending.service_id == *id).map(|pending| &pending.slot));
        outdated.into_iter().filter(|row| replaced.contains(&row.slot)).map(|row| &row.node).collect()
    }
}

impl Core {
    /// Predicts the replicas of services older than `known` that each node is about to get.
    pub(super) fn expected_before<'a>(
        &self,
        known: &Known,
        forecast: &'a mut Option<Forecast>,
    ) -> &'a BTreeMap<NodeId, Used> {
        let Forecast { ahead, passed, planned, expected, budget } =
            forecast.get_or_insert_with(|| self.steward.forecast(&self.cluster));
        while let Some(other) = ahead.pop_if(|other| age(other) < age(known)) {
            passed.push(Arc::clone(&other));
            for slot in self.usage.unplaced(&self.cluster, &other).take(*budget) {
                *budget -= 1;
                let planned = planned.get_or_insert_with(|| self.used_by_running());
                // Instances that have not started yet are added in the order of their services,
                // because the stewards of older services may not have seen them.
                for earlier in passed.drain(..) {
                    self.usage
                        .starting(&self.cluster, &earlier)
                        .for_each(|node| self.plan_instance(&earlier, node, planned));
                }
                let Some(node) = self.predict(&other, &slot, planned) else { break };
                self.plan_instance(&other, &node, planned);
                self.plan_instance(&other, &node, expected);
            }
        }
        expected
    }

    /// Returns true if no replica of the service waits for a node or for its start.
    pub(super) fn is_placed(&self, known: &Known) -> bool {
        self.usage.starting(&self.cluster, known).next().is_none()
            && self.usage.unplaced(&self.cluster, known).next().is_none()
    }
}

/// Returns the key by which all nodes order the services.
pub(super) fn age(known: &Known) -> (Ms, &str) {
    (known.row.created_ms, &known.row.spec.name)
}

//! Holds this node's knowledge of the mesh, and answers the basic questions about it.

use super::{Known, LISTEN_FIRST_MS, changes, preemption, quotas, repair, scale, volume_standby, workers};
use crate::reconcile::{NodeEffect, standing};
use service::{InstanceRow, Mode, Ms, Node, NodeId, NodeLiveness, RolloutRow, Service, ServiceRow, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The mesh as one node knows it: the replicated rows, their indexes, and their times of arrival.
///
/// Its methods only read. [`Core`](super::Core) keeps it current and dereferences to it.
#[derive(Debug, Default)]
pub struct Cluster {
    pub(super) me: NodeId,
    pub(super) now: Ms,
    pub(super) begun: Ms,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) services: BTreeMap<String, Arc<Known>>,
    /// The published ports of all services, each with its service's name.
    pub(super) by_port: BTreeSet<(u16, String)>,
    /// The rows are boxed, because the tree's nodes are half empty when ids arrive in order.
    pub(super) instances: BTreeMap<String, Box<InstanceRow>>,
    pub(super) by_service: BTreeMap<String, BTreeSet<String>>,
    /// The name of its service and the id of each instance.
    pub(super) by_name: BTreeSet<(String, String)>,
    pub(super) changes: changes::Changes,
    pub(super) rollouts: BTreeMap<String, RolloutRow>,
    pub(super) stacks: BTreeMap<String, service::stack::StackRow>,
    /// Records which node stores each volume, keyed by volume name and replica slot number.
    pub(super) homes: BTreeMap<(String, u32), VolumeHome>,
    pub(super) standbys: volume_standby::Standbys,
    /// For each running, healthy instance, the local time at which this node first saw it in that
    /// state.
    pub(super) works_since: BTreeMap<String, Ms>,
    /// For each exited instance, the local time at which this node learned of the exit.
    pub(super) ended_seen: BTreeMap<String, Ms>,
    pub(super) version: u64,
    pub(super) repair: repair::Repair,
    /// Names of services whose stored definition this version of shoal cannot parse or validate.
    pub(super) unreadable: BTreeSet<String>,
    /// Names of the services that are the target of a route with a check.
    pub(super) checked: BTreeSet<String>,
    pub(super) workers: BTreeMap<NodeId, workers::Worker>,
    /// The counts of autoscaled services, by name.
    pub(super) scales: BTreeMap<String, scale::Scale>,
    pub(super) priorities: preemption::Priorities,
    pub(super) quotas: quotas::Quotas,
}

impl Cluster {
    /// Returns a number that grows whenever a node, service, instance, rollout or volume changes,
    /// or the result of [`super::Core::knows_liveness`] or [`super::Core::is_current`].
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns all known nodes, ordered by id. They include workers, so use [`Self::trusted`] for
    /// any duty other than running instances.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns the mesh's IPv4 range, which follows from the subnet of any node.
    #[must_use]
    pub fn range(&self) -> ipnet::Ipv4Net {
        let claim = self.nodes.get(&self.me).into_iter().chain(self.nodes()).find_map(|node| node.facts.overlay);
        claim.map_or(container::overlay::DEFAULT_RANGE, |claim| service::subnets::range(claim.subnet))
    }

    /// Returns the services, ordered by name.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceRow, &Service)> {
        self.services.values().map(|known| (&known.row, &known.service))
    }

    /// Returns the service with this name.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<(&ServiceRow, &Service)> {
        self.services.get(name).map(|known| (&known.row, &known.service))
    }

    /// Returns an instance by its id.
    #[must_use]
    pub fn instance(&self, id: &str) -> Option<&InstanceRow> {
        self.instances.get(id).map(Box::as_ref)
    }

    /// Returns every instance, ordered by id.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceRow> {
        self.instances.values().map(Box::as_ref)
    }

    /// Returns the instances of the service with this id, ordered by instance id.
    pub fn instances_of<'a>(&'a self, service_id: &str) -> impl Iterator<Item = &'a InstanceRow> + use<'a> {
        self.by_service.get(service_id).into_iter().flatten().filter_map(|id| self.instance(id))
    }

    /// Returns the state of a service's latest rollout.
    #[must_use]
    pub fn rollout(&self, name: &str) -> Option<&RolloutRow> {
        self.rollouts.get(name)
    }

    /// Returns how the state of an instance's node affects the instance: it can stay, it must move
    /// to another node, or it is lost.
    #[must_use]
    pub fn standing_of(&self, service: &Service, row: &InstanceRow) -> NodeEffect {
        match self.nodes.get(&row.node) {
            // The instance's node is `away`: its shoal process is stopped, but its containers keep
            // running. That node cannot act on a request to stop the instance. If the instance is
            // outdated or belongs to a global service, count it as lost, so that the scheduler does
            // not wait for it to exit.
            Some(node) if node.away && (row.revision != service.revision || service.spec.mode == Mode::Global) => {
                NodeEffect::Lost
            }
            // Its lease ends without its node, so a later class must not keep its place.
            Some(node)
                if row.lease.is_some()
                    && node.liveness == NodeLiveness::Down
                    && self.now >= node.silent_since_ms.saturating_add(service.spec.lost_after_ms) =>
            {
                NodeEffect::Lost
            }
            Some(node) => {
                let effect = standing(service, &self.host_for(node, service, &row.service_id, &row.slot), self.now);
                match self.effect_of_failure(service, node, row).map_or(effect, |other| other.max(effect)) {
                    NodeEffect::Good if row.rebalancing && row.revision == service.revision => NodeEffect::Leaving,
                    effect => effect,
                }
            }
            None if self.now < self.begun + LISTEN_FIRST_MS => NodeEffect::Good,
            None => NodeEffect::Lost,
        }
    }

    /// Returns the services that publish this port number on every node, ordered by name.
    pub(super) fn publishers(&self, port: u16) -> impl Iterator<Item = &ServiceRow> {
        let entries = self.by_port.range((port, String::new())..).take_while(move |(other, _)| *other == port);
        entries.filter_map(|(_, name)| Some(&self.services.get(name)?.row))
    }
}

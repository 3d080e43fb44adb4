//! Chooses the moves that even out the load.
//!
//! The load of a node is, as for placement: the rank of its site for the service, the service's
//! replicas in each of the node's spread groups, then those on the node, then the instances of all
//! services on the node. A replica moves only if the target's load is lower than the source's load
//! without that replica. Each move thus lowers the sum of the ranks or the sums of the squared
//! counts, compared in that order, so moves cannot form a cycle.

use super::target;
use crate::core::homes::Affinity;
use crate::core::{Cluster, Core, Known};
use crate::place::filter::Obstacle;
use crate::place::{Used, admit};
use crate::reconcile::{NodeEffect, standing};
use container::{MountKind, NetworkRef};
use service::{
    Availability, InstanceRow, Node, NodeId, NodeLiveness, Phase, PortMode, RestartCondition, RolloutState,
    ServiceSpec, Slot,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use thiserror::Error;

/// The reason why no replica of a service moves.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum Reason {
    #[error("it is a job")]
    Job,
    #[error("it runs on every node")]
    Global,
    #[error("its rebalance.max_moves_per_min is 0")]
    SwitchedOff,
    #[error("it keeps data in a volume or a host folder")]
    Data,
    #[error("clients reach it at a port of its host, or at a fixed address")]
    Address,
    #[error("it is single, so a move would interrupt it")]
    Single,
    #[error("its restart policy allows no second start")]
    RunsOnce,
    #[error("its update has not completed")]
    Updating,
    #[error("not all of its replicas are healthy")]
    Unhealthy,
    #[error("a move failed: {0}")]
    Failed(String),
    #[error("the less loaded node {0} cannot take a replica: {1}")]
    Blocked(String, Obstacle),
    #[error("no other node is less loaded")]
    Even,
}

/// The replicas on all nodes. Each [`Self::step`] applies a move to this copy.
pub(super) struct Layout<'a> {
    core: &'a Core,
    /// The services that may move, the one with the oldest last change first.
    movable: VecDeque<Replicas<'a>>,
    /// The reason for each service that was found unable to move.
    pub(super) stays: BTreeMap<&'a str, Reason>,
    /// The number of instances on each node, without the tasks of jobs.
    totals: BTreeMap<&'a NodeId, u32>,
    used: BTreeMap<NodeId, Used>,
    /// The number of times that a service was compared on a node.
    pub(super) work: usize,
}

/// The move of one replica.
pub(super) struct Step<'a> {
    pub(super) row: &'a InstanceRow,
    pub(super) from: &'a NodeId,
    pub(super) to: &'a NodeId,
}

/// The counts that a move must even out.
#[derive(Clone, Copy)]
enum Goal {
    /// Those of the replica's own service.
    Service,
    /// Any of them, including the nodes' totals.
    Totals,
}

struct Replicas<'a> {
    known: &'a Known,
    /// Each replica's instance, and its node after the moves so far.
    placed: Vec<(&'a InstanceRow, &'a NodeId)>,
}

/// The load of one node, as one service sees it.
struct Load<'a> {
    node: &'a Node,
    site_rank: u32,
    /// For each spread preference, the replicas in the node's group, and the group's number.
    groups: Vec<(u32, usize)>,
    replicas: u32,
    total: u32,
}

impl Load<'_> {
    /// Returns the counts in the order of their weight, without one replica on `source`.
    fn without(&self, source: &Self) -> impl Iterator<Item = u32> {
        let is_source = u32::from(self.node.id == source.node.id);
        let groups = self.groups.iter().zip(&source.groups).map(|(own, other)| own.0 - u32::from(own.1 == other.1));
        let counts = groups.chain([self.replicas - is_source, self.total.saturating_sub(is_source)]);
        [self.site_rank].into_iter().chain(counts)
    }
}

impl<'a> Layout<'a> {
    pub(super) fn of(core: &'a Core) -> Self {
        let mut movable = Vec::new();
        let mut stays = BTreeMap::new();
        let mut totals = BTreeMap::new();
        for (name, known) in &core.services {
            let replicas = Replicas::of(core, known);
            if !known.service.spec.mode.is_job() {
                replicas.placed.iter().for_each(|(_, node)| *totals.entry(*node).or_default() += 1);
            }
            match pinned(&known.service.spec).or_else(|| replicas.hindrance(core)) {
                Some(reason) => drop(stays.insert(name.as_str(), reason)),
                None if replicas.placed.is_empty() => {}
                None => movable.push(replicas),
            }
        }
        // An instance id begins with a time, so a service that has just moved comes last.
        movable.sort_by_cached_key(|replicas| replicas.placed.iter().map(|&(row, _)| &row.id).max());
        Self { core, movable: movable.into(), stays, totals, used: core.usage.used.clone(), work: 0 }
    }

    /// Returns the next of the moves that `is_allowed` accepts, and applies it.
    pub(super) fn step(&mut self, is_allowed: impl Fn(&InstanceRow, &NodeId) -> bool) -> Option<Step<'a>> {
        // A service's own spread comes first. It changes the totals, which could otherwise send a
        // replica back that has just moved for their sake.
        for goal in [Goal::Service, Goal::Totals] {
            for index in 0..self.movable.len() {
                self.work += self.core.nodes.len();
                let known = self.movable[index].known;
                match self.best_move(&self.movable[index], goal, &is_allowed) {
                    Ok((replica, to)) => return self.apply(index, replica, to),
                    Err(reason) => drop(self.stays.insert(&known.row.spec.name, reason)),
                }
            }
        }
        None
    }

    /// Returns the names of the services that may become able to move without an operator.
    pub(super) fn unsettled(&self) -> BTreeSet<String> {
        let waiting = self.stays.iter().filter(|(_, reason)| matches!(reason, Reason::Updating | Reason::Unhealthy));
        waiting.map(|(name, _)| (*name).to_owned()).collect()
    }

    fn apply(&mut self, index: usize, replica: usize, to: &'a Node) -> Option<Step<'a>> {
        let mut replicas = self.movable.remove(index)?;
        let row = replicas.placed[replica].0;
        let from = std::mem::replace(&mut replicas.placed[replica].1, &to.id);
        self.totals.entry(from).and_modify(|total| *total -= 1);
        *self.totals.entry(&to.id).or_default() += 1;
        self.used.entry(from.clone()).or_default().remove_instance(&row.service_id, row.reserved);
        self.core.plan_instance(replicas.known, &to.id, &mut self.used);
        self.movable.push_back(replicas);
        Some(Step { row, from, to: &to.id })
    }

    /// Returns a replica's index and its target. The most loaded node that can give one does so.
    fn best_move(
        &self,
        replicas: &Replicas<'a>,
        goal: Goal,
        is_allowed: &impl Fn(&InstanceRow, &NodeId) -> bool,
    ) -> Result<(usize, &'a Node), Reason> {
        let known = replicas.known;
        let loads = self.loads(replicas);
        let may_give = |load: &&Load<'_>| load.replicas > 0 && load.node.policy.availability == Availability::Active;
        let mut sources: Vec<&Load<'a>> = loads.iter().filter(may_give).collect();
        sources.sort_by_cached_key(|load| Reverse(load.without(load).collect::<Vec<_>>()));
        let counts = match goal {
            Goal::Service => known.service.preferences.len() + 2,
            Goal::Totals => usize::MAX,
        };
        let shared = self.core.used_with_grants(known, &self.used);
        let used = shared.as_ref().unwrap_or(&self.used);
        let mut reason = Reason::Even;
        for source in sources {
            let is_lower = |load: &&Load<'_>| load.without(source).take(counts).lt(source.without(source).take(counts));
            let mut targets: Vec<&Load<'a>> = loads.iter().filter(is_lower).collect();
            targets.sort_by(|a, b| a.without(source).cmp(b.without(source)));
            for node in targets.into_iter().map(|load| load.node) {
                let is_candidate = |&(row, at): &(&InstanceRow, &NodeId)| {
                    *at == source.node.id && is_allowed(row, &node.id) && self.is_free_for(known, &row.slot, &node.id)
                };
                let Some(replica) = replicas.placed.iter().rposition(is_candidate) else { continue };
                match Self::admit(known, node, used) {
                    Ok(()) => return Ok((replica, node)),
                    Err(obstacle) if reason == Reason::Even => {
                        reason = Reason::Blocked(node.name().to_owned(), obstacle);
                    }
                    Err(_) => {}
                }
            }
        }
        Err(reason)
    }

    fn is_free_for(&self, known: &Known, slot: &Slot, node: &NodeId) -> bool {
        matches!(self.core.affinity(known, slot), Affinity::Free(but) if !but.contains_key(node))
    }

    fn admit(known: &Known, node: &Node, used: &BTreeMap<NodeId, Used>) -> Result<(), Obstacle> {
        // Clients would fail on a node whose containers they cannot reach.
        if node.liveness == NodeLiveness::Alive && (node.doubtful || node.path.trouble().is_some()) {
            return Err(Obstacle::Suspect);
        }
        let nothing = Used::default();
        admit(&known.service, &known.row.id, node, used.get(&node.id).unwrap_or(&nothing))
    }

    fn loads(&self, replicas: &Replicas<'a>) -> Vec<Load<'a>> {
        let mut counts: BTreeMap<&NodeId, u32> = BTreeMap::new();
        replicas.placed.iter().for_each(|(_, node)| *counts.entry(node).or_default() += 1);
        let load = |node: &'a Node| Load {
            node,
            site_rank: u32::try_from(replicas.known.service.spec.placement.site_rank(node)).unwrap_or(u32::MAX),
            groups: Vec::new(),
            replicas: counts.get(&node.id).copied().unwrap_or(0),
            total: self.totals.get(&node.id).copied().unwrap_or(0),
        };
        let core = self.core;
        let mut loads: Vec<_> = core.nodes().filter(|node| node.liveness != NodeLiveness::Left).map(load).collect();
        for preference in &replicas.known.service.preferences {
            // Each preference subdivides the groups of the one before it.
            let name = |load: &Load<'a>| (load.groups.last().map(|outer| outer.1), preference.value(load.node));
            let mut groups = BTreeMap::new();
            for load in &loads {
                let number = groups.len();
                groups.entry(name(load)).or_insert((0, number)).0 += load.replicas;
            }
            for load in &mut loads {
                load.groups.push(groups[&name(load)]);
            }
        }
        loads
    }
}

impl<'a> Replicas<'a> {
    /// Collects the instances that run or start. A moving replica counts once, on its target.
    fn of(cluster: &'a Cluster, known: &'a Known) -> Self {
        let is_active = |row: &&InstanceRow| {
            row.phase < Phase::Stopping && cluster.standing_of(&known.service, row) != NodeEffect::Lost
        };
        let active = || cluster.instances_of(&known.row.id).filter(is_active);
        let moving: BTreeSet<&Slot> = active().filter(|row| row.rebalancing).map(|row| &row.slot).collect();
        let counted = active().filter(|row| row.rebalancing || !moving.contains(&row.slot));
        let placed = counted.map(|row| (row, target(row).filter(|_| row.rebalancing).unwrap_or(&row.node))).collect();
        Self { known, placed }
    }

    /// Returns the reason why the service's current state allows no move.
    fn hindrance(&self, core: &Core) -> Option<Reason> {
        let service = &self.known.service;
        let rows = || self.placed.iter().map(|&(row, _)| row);
        let rollout = core.current_rollout(self.known).map(|rollout| rollout.state);
        let is_complete = matches!(rollout, None | Some(RolloutState::Completed | RolloutState::RollbackCompleted));
        if !is_complete || rows().any(|row| row.revision != service.revision) {
            return Some(Reason::Updating);
        }
        let serves = |row: &&InstanceRow| {
            let may_stay = |node| standing(service, node, core.now) == NodeEffect::Good;
            row.works() && core.is_on_live_node(row) && core.nodes.get(&row.node).is_some_and(may_stay)
        };
        let serving: BTreeSet<&Slot> = rows().filter(serves).map(|row| &row.slot).collect();
        let wanted = service.spec.replicas().unwrap_or(0) as usize;
        if serving.len() != wanted || self.placed.len() != wanted || core.unreadable.contains(&service.spec.name) {
            return Some(Reason::Unhealthy);
        }
        if rows().any(|row| !matches!(core.affinity(self.known, &row.slot), Affinity::Free(_))) {
            return Some(Reason::Data);
        }
        rows().find_map(|row| core.handover_failure(row)).map(|failure| Reason::Failed(failure.to_owned()))
    }
}

/// Returns the reason why the replicas of a spec never move.
pub(super) fn pinned(spec: &ServiceSpec) -> Option<Reason> {
    let container = &spec.template.container;
    let writes = container.mounts.iter().any(|mount| mount.kind != MountKind::Tmpfs && !mount.read_only);
    let is_on_host =
        spec.ports.iter().any(|port| port.mode == PortMode::Host) || container.networks.contains(&NetworkRef::Host);
    let reasons = [
        (spec.mode.is_job(), Reason::Job),
        (spec.replicas().is_none(), Reason::Global),
        (spec.rebalance.max_moves_per_min == 0, Reason::SwitchedOff),
        (writes, Reason::Data),
        (spec.is_single(), Reason::Single),
        (is_on_host || spec.excludes_overlap(), Reason::Address),
        (spec.template.restart.condition == RestartCondition::None, Reason::RunsOnce),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

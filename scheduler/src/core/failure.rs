//! Predicts a [`Failure`] with the functions that place, preempt and promote after a real one.
//!
//! The services take their turns by priority and then by age. Real stewards race, so if capacity is
//! short, another service of the same priority may be the one that is left out.

use super::disruption::runs_containers;
use super::homes::Affinity;
use super::{Cluster, Core, Known, spread};
use crate::condition::SubjectType;
use crate::failure::{Failure, Impact, ImpactKind, StoredVolume, change_advice};
use crate::home;
use crate::place::{Placer, Used, eligible};
use crate::preempt::choose_victims;
use service::{
    InstanceRow, Ms, Node, NodeId, NodeLiveness, PartitionClass, PartitionPolicy, ServiceSpec, Slot, StandbyPolicy,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;
use text::quantity::show_duration;

/// The usual time after which a silent host counts as down.
const DETECTION_MS: Ms = 4_000;
/// The part of an advised `max_loss` that covers the duration of renewals.
const RENEWALS_MS: Ms = 30_000;
/// The warning about the advice to use the class `single`.
const TWO_SITES: &str = " (with two sites, automatic failover works only if the one with fewer voters fails)";
/// The remedy for a lost majority.
const ADD_MEMBERS: &str = "bring back the members that are down, or add members until a majority survives the loss \
                           of any host or site; two sites need a member at a third; see: shoal node ls";

/// The reason why a replica does not run after the failure.
#[derive(Debug)]
enum Blocker {
    Locks,
    Minority,
    Global,
    NoMember,
    Volume { cause: String, remedy: String },
    Image,
    Placement(String),
}

/// The state of one prediction.
struct Prediction<'a> {
    core: &'a Core,
    failure: &'a Failure,
    now: Ms,
    has_locks: bool,
    has_majority: bool,
    /// False if only workers are left, which start nothing by themselves.
    has_member: bool,
    used: BTreeMap<NodeId, Used>,
    instances: BTreeMap<&'a NodeId, Vec<&'a InstanceRow>>,
    /// The ids of the instances that have given way to a higher priority.
    preempted: BTreeSet<&'a str>,
}

impl Core {
    /// Returns the impacts of `failure` on the services that serve now and on the group for locks,
    /// the heaviest first. A service that keeps serving and gets all its replicas back has none.
    #[must_use]
    pub fn failure_impacts(&self, failure: &Failure, now: Ms) -> Vec<Impact> {
        let is_alive = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.liveness == NodeLiveness::Alive);
        let voters = &failure.lock_voters;
        let remaining = voters.iter().filter(|id| is_alive(id) && !failure.lost.contains(*id)).count();
        let lost_members = self.trusted().filter(|node| runs_containers(node) && failure.lost.contains(&node.id));
        let mut prediction = Prediction {
            core: self,
            failure,
            now,
            has_locks: voters.is_empty() || 2 * remaining > voters.len(),
            has_majority: 2 * self.side.present.saturating_sub(lost_members.count()) > self.side.voters,
            has_member: self.trusted().any(|node| is_alive(&node.id) && !failure.lost.contains(&node.id)),
            used: self.usage.used.clone(),
            instances: BTreeMap::new(),
            preempted: BTreeSet::new(),
        };
        self.instances().for_each(|row| prediction.instances.entry(&row.node).or_default().push(row));
        let mut services: Vec<&Known> = self.services.values().map(|known| &**known).collect();
        services.retain(|known| !known.service.spec.mode.is_job());
        services.sort_by_key(|&known| (Reverse(known.service.spec.priority), spread::age(known)));
        let mut impacts: Vec<Impact> = services.into_iter().filter_map(|known| prediction.impact(known)).collect();
        impacts.extend((!prediction.has_locks).then(|| Impact {
            kind: ImpactKind::Down,
            subject: SubjectType::Mesh.named("locks"),
            replicas: 0,
            cause: "their group loses its majority".to_owned(),
            remedy: None,
        }));
        impacts.sort_by_key(|impact| Reverse(impact.kind));
        impacts
    }
}

impl<'a> Prediction<'a> {
    fn impact(&mut self, known: &'a Known) -> Option<Impact> {
        let core = self.core;
        let spec = &known.service.spec;
        let serves = |row: &&InstanceRow| row.works() && core.nodes.get(&row.node).is_some_and(runs_containers);
        let ends =
            |row: &&InstanceRow| self.failure.lost.contains(&row.node) || self.preempted.contains(row.id.as_str());
        let (ended, kept): (Vec<_>, Vec<_>) = core.instances_of(&known.row.id).filter(serves).partition(ends);
        if ended.is_empty() && kept.is_empty() {
            return None;
        }
        let impact = |kind, replicas, (cause, remedy)| {
            Some(Impact { kind, subject: SubjectType::Service.named(&spec.name), replicas, cause, remedy })
        };
        if spec.is_single() && !self.has_locks {
            return impact(ImpactKind::Down, 0, Blocker::Locks.explain());
        }
        if spec.partition.stop_after_ms.is_some() && !self.has_majority {
            return impact(ImpactKind::Down, 0, Blocker::Minority.explain());
        }
        let mut slots: BTreeSet<&Slot> = kept.iter().map(|row| &row.slot).collect();
        let mut blocker = None;
        for row in ended {
            if !slots.contains(&row.slot) {
                match self.replace(known, row) {
                    Ok(()) => drop(slots.insert(&row.slot)),
                    Err(reason) => blocker = Some(reason),
                }
            }
        }
        match blocker {
            Some(blocker) if slots.is_empty() => impact(ImpactKind::Down, 0, blocker.explain()),
            _ if kept.is_empty() => impact(ImpactKind::Interrupted, slots.len(), interruption(known)),
            // A global service still runs on each node that is left.
            Some(Blocker::Global) | None => None,
            Some(blocker) => impact(ImpactKind::Reduced, slots.len(), blocker.explain()),
        }
    }

    /// Reserves a node for the successor of the instance `row`.
    fn replace(&mut self, known: &'a Known, row: &InstanceRow) -> Result<(), Blocker> {
        let core = self.core;
        let failure = self.failure;
        let spec = &known.service.spec;
        let mut but = BTreeMap::new();
        let only = match core.affinity(known, &row.slot) {
            _ if matches!(row.slot, Slot::Node(_)) => return Err(Blocker::Global),
            _ if !self.has_member => return Err(Blocker::NoMember),
            _ if spec.partition.class == PartitionClass::Majority && !self.has_majority => {
                return Err(Blocker::Minority);
            }
            Affinity::Nowhere(wait) => return Err(Blocker::Placement(wait.problem())),
            Affinity::At(home, _) if !failure.lost.contains(&home) => Some(home),
            Affinity::At(_, volume) => Some(self.promoted(known, &volume, &row.slot)?),
            Affinity::Free(barred) => {
                but = barred;
                None
            }
        };
        let is_left = |node: &&Node| !failure.lost.contains(&node.id);
        let nodes = || core.nodes().filter(is_left).filter(|node| only.as_ref().is_none_or(|only| *only == node.id));
        let image = &spec.template.container.image;
        let holders = if (failure.names_no_registry)(image) { core.image_holders(image) } else { Vec::new() };
        if !holders.is_empty() && !holders.iter().any(is_left) {
            return Err(Blocker::Image);
        }
        let placed = Placer::new(&known.service, &known.row.id, nodes(), &self.used, &BTreeSet::new()).place_but(&but);
        let to = placed.or_else(|no_fit| {
            let open = nodes().filter(|node| !but.contains_key(&node.id));
            self.preempt(known, open).ok_or_else(|| Blocker::Placement(no_fit.to_string()))
        })?;
        self.used.entry(to).or_default().add(row);
        Ok(())
    }

    /// Returns the node whose standby copy would take over by itself, once the lease has ended.
    fn promoted(&self, known: &Known, volume: &str, slot: &Slot) -> Result<NodeId, Blocker> {
        let core = self.core;
        let home = slot.volume_number().and_then(|number| core.home(volume, number));
        let has_max_loss = known.service.spec.standby.is_some_and(|standby| standby.max_loss_ms.is_some());
        let Some(home) = home.filter(|_| has_max_loss) else {
            let sites: BTreeSet<&str> = core.trusted().map(|node| node.facts.site.as_str()).collect();
            let price = if sites.len() == 2 { TWO_SITES } else { "" };
            let cause = format!("no standby of volume {volume} takes over by itself{price}");
            return Err(Blocker::Volume { cause, remedy: self.standby_advice(known) });
        };
        let blocker = |reason: &dyn Display| Blocker::Volume {
            cause: format!("the standby of {volume} does not take over: {reason}"),
            remedy: "give it a node that fits, at another site if possible, or raise max_loss; see: shoal volume ls"
                .to_owned(),
        };
        core.standby_of(home).ok_or_else(|| blocker(&"it has no copy yet"))?;
        let plan = core.promotion_of(home, self.now).map_err(|error| blocker(&error))?;
        if self.failure.lost.contains(&plan.holder.node) {
            return Err(blocker(&"its node is lost too"));
        }
        let lease_ms = plan.lease.as_ref().map_or(0, |(_, lease_ms)| *lease_ms);
        let age_ms = self.now.saturating_sub(plan.copy.as_of_ms).saturating_add(lease_ms);
        plan.check_loss(&plan.copy.boot, plan.copy.uptime_ms.saturating_add(age_ms))
            .map_err(|error| blocker(&error))?;
        Ok(plan.holder.node)
    }

    /// Returns the change that gives a service an automatic promotion, or the obstacle to it.
    fn standby_advice(&self, known: &Known) -> String {
        let spec = &known.service.spec;
        let every_ms = spec.standby.map_or(60_000, |standby| standby.every_ms);
        let partition = if spec.is_single() { spec.partition } else { PartitionPolicy::of(PartitionClass::Single) };
        // The second lease is for a home that also leads the group for locks.
        let max_loss_ms = every_ms.saturating_add(2 * partition.lease().unwrap_or_default() + RENEWALS_MS);
        let standby = Some(StandbyPolicy { every_ms, max_loss_ms: Some(max_loss_ms) });
        if let Err(error) = (ServiceSpec { partition, standby, ..spec.clone() }).accept() {
            return format!("an automatic promotion needs the class `single` and a standby, but: {error}");
        }
        let is_spare = |node: &Node| !self.failure.lost.contains(&node.id) && eligible(&known.service, node).is_ok();
        if !self.core.trusted().any(is_spare) {
            return "a standby needs another member that meets its constraints; add one, or loosen them".to_owned();
        }
        let [every, max_loss] = [every_ms, max_loss_ms].map(|time| show_duration(Duration::from_millis(time)));
        change_advice(
            spec,
            &format!("x-mesh: {{partition: single, standby: {{every: {every}, max_loss: {max_loss}}}}}"),
            &format!("--partition single --standby-every {every} --standby-max-loss {max_loss}"),
        )
    }

    /// Ends the cheapest victims on one of `nodes`, and returns that node.
    fn preempt(&mut self, known: &Known, nodes: impl Iterator<Item = &'a Node>) -> Option<NodeId> {
        let core = self.core;
        let spec = &known.service.spec;
        let choose = |node: &'a Node| {
            let rows = self.instances.get(&node.id)?.iter().filter(|row| !self.preempted.contains(row.id.as_str()));
            let occupants = rows.filter_map(|&row| core.occupant(row, spec)).collect();
            Some((node, choose_victims(&known.service, &known.row.id, node, self.used.get(&node.id)?, occupants)?))
        };
        let choices = nodes.filter(|_| core.may_preempt(spec)).filter_map(choose);
        let (node, victims) =
            choices.min_by_key(|(_, victims)| (victims.iter().map(|each| each.priority).max(), victims.len()))?;
        let used = self.used.get_mut(&node.id)?;
        for row in victims.into_iter().map(|victim| victim.row) {
            self.preempted.insert(&row.id);
            used.remove_instance(&row.service_id, row.reserved);
            used.devices.retain(|device| !row.devices.contains(device));
        }
        Some(node.id.clone())
    }
}

impl Blocker {
    /// Returns the cause and the remedy.
    fn explain(self) -> (String, Option<String>) {
        let (cause, remedy) = match self {
            Self::Locks => ("the group for locks loses its majority".to_owned(), ADD_MEMBERS.to_owned()),
            Self::Minority => ("its class needs a majority of the members".to_owned(), ADD_MEMBERS.to_owned()),
            Self::Global => ("it runs on no other node".to_owned(), "add a node that meets its constraints".to_owned()),
            Self::Image => (
                "no other member has its image, which names no registry".to_owned(),
                "push the image to a registry, or load it on another member: shoal load".to_owned(),
            ),
            Self::Placement(reason) => {
                (reason, "add a node that fits, or loosen its constraints or reservations".to_owned())
            }
            Self::NoMember => ("no member is left to start a replica".to_owned(), ADD_MEMBERS.to_owned()),
            Self::Volume { cause, remedy } => (cause, remedy),
        };
        (cause, Some(remedy))
    }
}

/// Returns the cause and the remedy for a service whose replicas all end, and are replaced.
fn interruption(known: &Known) -> (String, Option<String>) {
    let spec = &known.service.spec;
    let delay_ms = spec.replace_after_ms().max(spec.partition.lease().unwrap_or(DETECTION_MS));
    let cause = format!("a new replica starts after about {}", show_duration(Duration::from_millis(delay_ms)));
    // Two replicas on one network volume could destroy its data.
    let has_data = home::kept(spec, &known.row.id, &Slot::Number(0)).iter().any(|kept| !kept.mount.read_only);
    let remedy = match spec.replicas() {
        _ if spec.is_single() || has_data => None,
        Some(1) if spec.autoscale.is_some() => Some("raise the minimum of its autoscaling to 2".to_owned()),
        Some(1) => Some(change_advice(spec, "deploy: {replicas: 2}", "--replicas 2")),
        _ => Some("as an operator, spread its replicas: shoal mesh rebalance".to_owned()),
    };
    (cause, remedy)
}

impl Cluster {
    /// Returns the local volumes and host paths to which services write, once for each service.
    #[must_use]
    pub fn stored_volumes(&self) -> Vec<StoredVolume> {
        let mut found = BTreeSet::new();
        // A service that is scaled down keeps the volumes of its former replicas.
        let numbers: BTreeSet<u32> = self.homes().map(|home| home.slot).collect();
        for (row, _) in self.services().filter(|(row, _)| !row.spec.template.container.mounts.is_empty()) {
            let mut add = |node: &NodeId, volume: &str, standby| {
                let name = self.volume_on(volume, node);
                found.insert(StoredVolume { service: row.spec.name.clone(), name, node: node.clone(), standby });
            };
            for &number in numbers.iter().filter(|_| row.spec.replicas().is_some()) {
                let written = home::kept(&row.spec, &row.id, &Slot::Number(number)).into_iter();
                let written = written.filter(|kept| !kept.mount.read_only);
                for home in written.filter_map(|kept| self.home(&kept.volume, number)) {
                    let standby = self.standby_of(home).map(|(holder, copy)| (holder.node.clone(), copy.as_of_ms));
                    home.home().into_iter().for_each(|node| add(node, &home.volume, standby.clone()));
                }
            }
            for volume in home::global_volumes(&row.spec, &row.id) {
                let started = self.instances_of(&row.id).filter(|it| it.container.is_some());
                started.for_each(|it| add(&it.node, &volume, None));
            }
        }
        found.into_iter().filter(|volume| !self.is_gone(&volume.node)).collect()
    }
}

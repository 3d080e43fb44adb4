//! Decides which snapshot of which volume goes to which node. The module does no I/O.
//!
//! Replicas that share a volume form a group, and all volumes of a group go to one node.

mod global;

use super::replicas::{self, Homes, Replica, former_name_on};
use crate::backups::delegate::Found;
use crate::backups::state::SavedNode;
use crate::operations::volume_backups::replicas::check_standby;
use backup::SnapshotInfo;
use scheduler::home::{self, Claim};
use scheduler::home::{global_volumes, name_on};
use scheduler::place::{Used, allowed, check_resources, filter::NoFit};
use service::{Availability, Ms, Node, NodeFacts, NodeId, Service, ServiceRow, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::show_total;

/// The home of a volume whose node is unknown. It keeps the replica from starting.
const NO_NODE: &str = "00000000000000000000000000000000";

/// The backup, and the mesh that it goes to.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) services: Vec<(ServiceRow, Service)>,
    pub(super) saved_nodes: Vec<SavedNode>,
    pub(super) saved_homes: Homes,
    /// Oldest first.
    pub(super) snapshots: Vec<SnapshotInfo>,
    /// The members that are not workers, with the labels that they will have.
    pub(super) nodes: Vec<Node>,
    /// The volumes of each member that answered.
    pub(super) found: BTreeMap<NodeId, BTreeMap<String, Found>>,
    /// The space for new volumes on each member that has measured it.
    pub(super) free_bytes: BTreeMap<NodeId, u64>,
    pub(super) homes: Homes,
    /// The node name and the time of the standby copy of each lost volume, by its name and slot.
    pub(super) standbys: BTreeMap<(String, u32), (String, Option<Ms>)>,
    /// The services that have an instance, each with its node.
    pub(super) running: BTreeSet<(String, NodeId)>,
    pub(super) replace: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// The rows that make replicas wait until their data is back.
    pub(super) waits: Vec<VolumeHome>,
    /// The volumes that stay as they are, as `NODE:VOLUME`.
    pub(super) kept: Vec<String>,
    /// The global services that would start without their data.
    pub(super) withheld: BTreeSet<String>,
    pub(super) warnings: Vec<String>,
    pub(super) failures: Vec<Failure>,
}

/// A volume that is not restored.
#[derive(Debug)]
pub(super) struct Failure {
    /// A replica such as `db.1`, or a global service.
    pub(super) owner: String,
    /// The name may have variables of the node.
    pub(super) volume: String,
    /// The effect, the cause and the remedy.
    pub(super) text: String,
}

/// One volume to restore.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) node: NodeId,
    pub(super) node_name: String,
    pub(super) name: String,
    /// An index of [`Facts::snapshots`], and the name of the volume in that snapshot.
    pub(super) source: (usize, String),
    /// True if an interrupted restore has already made the volume.
    pub(super) is_done: bool,
    /// The rows that get `node` as their home.
    pub(super) homes: Vec<VolumeHome>,
    /// The services that no row makes wait for the volume. They are left out if the step fails.
    pub(super) unguarded: Vec<String>,
}

/// Volumes by their former node and their name, each with its rows.
type Parts = BTreeMap<(NodeId, String), Vec<VolumeHome>>;

#[derive(Debug, Default)]
struct Group {
    replicas: Vec<Replica>,
    parts: Parts,
}

struct Planner<'a> {
    facts: &'a Facts,
    plan: Plan,
    /// The volumes that have a place.
    taken: BTreeSet<(NodeId, String)>,
    /// The replicas that each node gets, and the indexes of the snapshots that it must hold.
    load: BTreeMap<NodeId, (Used, BTreeSet<usize>)>,
}

pub(super) fn plan(facts: &Facts) -> Plan {
    let mut planner = Planner { facts, plan: Plan::default(), taken: BTreeSet::new(), load: BTreeMap::new() };
    let mut groups = facts.groups();
    // The groups with the least choice come first.
    groups.sort_by_cached_key(|group| {
        let suitable: Vec<&Node> = facts.nodes.iter().filter(|node| facts.suits(group, node)).collect();
        (facts.home_of(group).is_none(), !suitable.iter().any(|node| facts.was_on(group, node)), suitable.len())
    });
    groups.iter().for_each(|group| planner.add_group(group));
    for (row, service) in &facts.services {
        let volumes = global_volumes(&row.spec, &row.id);
        volumes.iter().for_each(|volume| planner.add_global(service, volume, &volumes));
        if let Some(no_fit) = facts.no_fit(service).filter(|_| !planner.plan.withheld.contains(&row.spec.name)) {
            let remark = if facts.replace { ", which each --replace brings back" } else { "" };
            let add = if volumes.is_empty() { "add such a node, or" } else { "a new node would start it empty, so" };
            let unmet = |node: &Node| {
                let unmet = service.constraints.iter().filter(|constraint| !constraint.holds(node));
                Vec::from_iter(unmet.map(|it| format!("--constraint-rm '{}'", it.to_string().replace('\'', r"'\''"))))
            };
            let able = facts.nodes.iter().filter(|node| !node.is_worker || row.spec.member_only_option().is_none());
            let name = &row.spec.name;
            let warning = match able.map(unmet).filter(|flags| !flags.is_empty()).min_by_key(Vec::len) {
                Some(flags) => {
                    format!(
                        "{no_fit}; {add} change the constraint{remark}: shoal service update {} {name}",
                        flags.join(" ")
                    )
                }
                None => format!("{no_fit}; for details, run: shoal service explain {name}"),
            };
            planner.plan.warnings.push(warning);
        }
    }
    for node in &facts.nodes {
        let restored: BTreeSet<&String> = planner.plan.steps.iter().map(|step| &step.name).collect();
        let is_unused = |name: &&String| {
            facts.found(node, name) == Some(&Found::Data)
                && !planner.taken.contains(&(node.id.clone(), (*name).clone()))
        };
        let warn = |name| format!("{}:{name} is not used, and may have newer data than the backup", node.name());
        planner.plan.warnings.extend(restored.into_iter().filter(is_unused).map(warn));
        let needed = planner.bytes_on(node, &[]);
        if let Some(free) = facts.free_bytes.get(&node.id).filter(|free| **free < needed) {
            planner.plan.warnings.push(format!(
                "{} has {} free, and its volumes need up to {}; if they fail, free space and repeat the command",
                node.name(),
                show_total(*free),
                show_total(needed)
            ));
        }
    }
    planner.plan
}

impl Facts {
    /// Replaces the mesh with empty hosts that are like the saved nodes, apart from their ids.
    pub(super) fn use_empty_hosts(&mut self) {
        let host = |saved: &SavedNode| {
            let SavedNode { id, name, site, os, arch, labels } = saved.clone();
            let facts = NodeFacts { name, site, os, arch, labels, ..NodeFacts::default() };
            Node { id: NodeId::new(format!("new-{id}")), facts, ..Node::default() }
        };
        self.nodes = self.saved_nodes.iter().map(host).collect();
        self.found = self.nodes.iter().map(|node| (node.id.clone(), BTreeMap::new())).collect();
    }

    fn node(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == *id)
    }

    fn former_name(&self, id: &NodeId) -> &str {
        self.saved_nodes.iter().find(|node| node.id == *id).map_or("", |node| &node.name)
    }

    fn found(&self, node: &Node, volume: &str) -> Option<&Found> {
        self.found.get(&node.id)?.get(&name_on(volume, node))
    }

    /// Returns the reasons if no member meets the constraints of a service.
    fn no_fit(&self, service: &Service) -> Option<NoFit> {
        let mut no_fit = NoFit::new(&service.spec.name);
        no_fit.total = self.nodes.len();
        for node in &self.nodes {
            no_fit.count(allowed(service, node).err()?);
        }
        Some(no_fit)
    }

    /// Returns the newest snapshot of `volume` that `is_source` accepts, and its name there.
    fn newest(&self, volume: &str, is_source: impl Fn(&SnapshotInfo) -> bool) -> Option<(usize, String)> {
        let mut sources = self.snapshots.iter().enumerate().rev().filter(|(_, snapshot)| is_source(snapshot));
        sources.find_map(|(at, snapshot)| {
            let unsaved = SavedNode { name: snapshot.host.clone(), ..SavedNode::default() };
            let hosts = self.saved_nodes.iter().filter(|node| node.name == snapshot.host).chain([&unsaved]);
            let mut names = hosts.map(|host| former_name_on(volume, host));
            names.find(|name| snapshot.volumes.contains_key(name)).map(|name| (at, name))
        })
    }

    fn owns(&self, replica: &Replica, snapshot: &SnapshotInfo) -> bool {
        let name = &self.services[replica.service].0.spec.name;
        snapshot.owner.as_ref().is_some_and(|owner| owner.service == *name && owner.slot == Some(replica.slot))
    }

    fn source(&self, group: &Group, (origin, volume): &(NodeId, String)) -> Option<(usize, String)> {
        self.newest(volume, |snapshot| match snapshot.owner {
            Some(_) => group.replicas.iter().any(|replica| self.owns(replica, snapshot)),
            None => snapshot.host == self.former_name(origin),
        })
    }

    /// Returns the former node and the present row of a volume. Returns `None` if it never had data
    /// on a node, or if the data was abandoned.
    fn part(&self, replica: &Replica, volume: &str) -> Option<(NodeId, VolumeHome)> {
        let key = (volume.to_owned(), replica.slot);
        let saved = self.saved_homes.get(&key).cloned().or_else(|| {
            // The replica first started after the state was saved.
            let host = &self.snapshots[self.newest(volume, |snapshot| self.owns(replica, snapshot))?.0].host;
            let node = self.saved_nodes.iter().find(|node| node.name == *host);
            let node = node.map_or_else(|| NO_NODE.into(), |node| node.id.clone());
            let Claim::Write(row) = home::claim(None, volume, replica.slot, &node, 0) else { return None };
            Some(*row)
        })?;
        let row = self.homes.get(&key).unwrap_or(&saved).clone();
        row.home().is_some().then_some((saved.node, row))
    }

    fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for replica in replicas::all(&self.services, &self.saved_homes) {
            let mut group = Group::default();
            for (origin, row) in replica.volumes.iter().filter_map(|volume| self.part(&replica, volume)) {
                group.parts.insert((origin, row.volume.clone()), vec![row]);
            }
            group.replicas.push(replica);
            let own: Vec<_> = group.parts.keys().cloned().collect();
            for other in groups.extract_if(.., |other| own.iter().any(|key| other.parts.contains_key(key))) {
                group.replicas.splice(..0, other.replicas);
                for (key, rows) in other.parts {
                    let all = group.parts.entry(key).or_default();
                    all.retain(|row| !rows.contains(row));
                    all.extend(rows);
                }
            }
            groups.extend(Some(group).filter(|group| !group.parts.is_empty()));
        }
        groups
    }

    /// Returns the member that is already the home of one of the volumes.
    fn home_of(&self, group: &Group) -> Option<&Node> {
        group.parts.values().flatten().find_map(|row| self.node(&row.node))
    }

    fn was_on(&self, group: &Group, node: &Node) -> bool {
        group.parts.keys().any(|(origin, _)| self.former_name(origin) == node.name())
    }

    fn accepts(&self, service: &Service, node: &Node) -> bool {
        let is_open = self.found.contains_key(&node.id) && node.policy.availability == Availability::Active;
        is_open && allowed(service, node).is_ok()
    }

    fn suits(&self, group: &Group, node: &Node) -> bool {
        group.replicas.iter().all(|replica| self.accepts(&self.services[replica.service].1, node))
    }

    fn is_restored(&self, node: &Node, volume: &str, snapshot: usize) -> bool {
        matches!(self.found(node, volume), Some(Found::Restored(id)) if *id == self.snapshots[snapshot].id)
    }

    fn has_data(&self, node: &Node, volume: &str) -> bool {
        self.found(node, volume).is_some_and(|found| *found != Found::Empty)
    }
}

impl<'a> Planner<'a> {
    /// Returns the size of the snapshots that a node gets, together with the `further` ones.
    fn bytes_on(&self, node: &Node, further: &[usize]) -> u64 {
        let planned = self.load.get(&node.id).into_iter().flat_map(|(_, snapshots)| snapshots);
        let all: BTreeSet<usize> = planned.chain(further).copied().collect();
        all.into_iter().fold(0, |sum: u64, at| sum.saturating_add(self.facts.snapshots[at].bytes))
    }

    /// Counts the planned replicas of a service in the group of `node`, such as its site, for each
    /// of its preferences. Each preference subdivides the groups of the one before it.
    fn neighbours(&self, (row, service): &(ServiceRow, Service), node: &Node) -> Vec<u32> {
        let mut group: Vec<&Node> = self.facts.nodes.iter().collect();
        let mut counts = Vec::new();
        for preference in &service.preferences {
            group.retain(|other| preference.value(other) == preference.value(node));
            let replicas = group.iter().filter_map(|other| self.load.get(&other.id)?.0.per_service.get(&row.id));
            counts.push(replicas.sum::<u32>());
        }
        counts
    }

    fn choose(&self, group: &Group) -> Option<&'a Node> {
        let facts = self.facts;
        let volumes = || group.parts.keys().map(|(_, volume)| volume);
        let is_free = |node: &Node| !volumes().any(|it| self.taken.contains(&(node.id.clone(), name_on(it, node))));
        let sources: Vec<_> =
            group.parts.keys().filter_map(|key| Some((&key.1, facts.source(group, key)?.0))).collect();
        let snapshots: Vec<usize> = sources.iter().map(|(_, snapshot)| *snapshot).collect();
        let nothing = Used::default();
        let cost = |node: &&'a Node| {
            let used = self.load.get(&node.id).map_or(&nothing, |(used, _)| used);
            let bytes = self.bytes_on(node, &snapshots);
            let services = || group.replicas.iter().map(|replica| &facts.services[replica.service]);
            (
                !sources.iter().any(|(volume, snapshot)| facts.is_restored(node, volume, *snapshot)),
                // A sparse file may take less than its size, so this excludes no node.
                facts.free_bytes.get(&node.id).is_some_and(|free| *free < bytes),
                !facts.was_on(group, node),
                volumes().any(|volume| facts.has_data(node, volume)),
                services().any(|(row, service)| check_resources(service, &row.id, node, used).is_err()),
                services().map(|(_, service)| service.spec.placement.site_rank(node)).sum::<usize>(),
                services().flat_map(|service| self.neighbours(service, node)).collect::<Vec<u32>>(),
                services().filter_map(|(row, _)| used.per_service.get(&row.id)).sum::<u32>(),
                (used.instances(), bytes, node.name()),
            )
        };
        facts.nodes.iter().filter(|node| facts.suits(group, node) && is_free(node)).min_by_key(cost)
    }

    fn fail(&mut self, owner: &str, volume: &str, text: String) {
        self.plan.failures.push(Failure { owner: owner.to_owned(), volume: volume.to_owned(), text });
    }

    fn add_group(&mut self, group: &Group) {
        let facts = self.facts;
        let node = facts.home_of(group).or_else(|| self.choose(group));
        for (key, rows) in &group.parts {
            let is_new = |row: &&VolumeHome| !facts.homes.contains_key(&(row.volume.clone(), row.slot));
            self.plan.waits.extend(rows.iter().filter(is_new).cloned());
            if let Err(cause) = self.add_part(group, key, rows, node) {
                let replica = &group.replicas[0];
                let task = format!("{}.{}", facts.services[replica.service].0.spec.name, u64::from(replica.slot) + 1);
                let text = format!("{} of {task} is not restored, so the replica waits: {cause}", key.1);
                self.fail(&task, &key.1, text);
            }
        }
        let Some(node) = node else { return };
        for (row, service) in group.replicas.iter().map(|replica| &facts.services[replica.service]) {
            self.load.entry(node.id.clone()).or_default().0.add_planned(service, &row.id, node);
        }
    }

    /// Returns the cause and the remedy if the volume cannot be restored.
    fn add_part(
        &mut self,
        group: &Group,
        key: &(NodeId, String),
        rows: &[VolumeHome],
        node: Option<&Node>,
    ) -> Result<(), String> {
        let facts = self.facts;
        let volume = &key.1;
        let home = rows.iter().find_map(|row| facts.node(&row.node));
        let node = home.or(node);
        let node_name = node.map_or("NODE", Node::name);
        let place = format!("{node_name}:{}", node.map_or_else(|| volume.clone(), |node| name_on(volume, node)));
        let service = &facts.services[group.replicas[0].service].1;
        let start_empty = format!("or start without it: shoal service update --force-new-volume {}", service.spec.name);
        self.taken.extend(node.map(|node| (node.id.clone(), name_on(volume, node))));
        if volume.starts_with('/') {
            let cause =
                format!("backups hold no host folders; copy it and run `shoal volume adopt {place}`, {start_empty}");
            return home.map(drop).ok_or(cause);
        }
        if home.is_some_and(|home| !facts.found.contains_key(&home.id)) {
            return Err(format!("its home {node_name} does not answer; start it, or run `shoal node rm {node_name}`"));
        }
        let source = facts.source(group, key);
        let is_home = home.is_some_and(|home| facts.found(home, volume).is_some());
        if is_home && !(facts.replace && source.is_some()) {
            self.plan.kept.push(place);
            return Ok(());
        }
        let source = source.ok_or_else(|| format!("it has no backup; add a repository with --from, {start_empty}"))?;
        let node = node.ok_or_else(|| match facts.no_fit(service) {
            Some(no_fit) => format!("{no_fit}; add such a node and repeat the command"),
            None => "no active node that fits is free to take it; add a node and repeat the command".to_owned(),
        })?;
        let is_done = !is_home && facts.is_restored(node, volume, source.0);
        if facts.has_data(node, volume) && !is_done && !facts.replace {
            return Err(format!("{place} has other data; use it with `shoal volume adopt {place}`, or add --replace"));
        }
        for row in rows.iter().filter(|_| !facts.replace) {
            let standby = facts.standbys.get(&(row.volume.clone(), row.slot));
            check_standby(volume, standby, facts.snapshots[source.0].time_ms)?;
        }
        let users = group.replicas.iter().filter(|_| is_home).map(|it| facts.services[it.service].0.spec.name.clone());
        self.push(node, volume, source, is_done, rows.to_vec(), users.collect());
        Ok(())
    }

    fn push(
        &mut self,
        node: &Node,
        volume: &str,
        source: (usize, String),
        is_done: bool,
        homes: Vec<VolumeHome>,
        unguarded: Vec<String>,
    ) {
        self.load.entry(node.id.clone()).or_default().1.extend((!is_done).then_some(source.0));
        let name = name_on(volume, node);
        let node_name = node.name().to_owned();
        self.taken.insert((node.id.clone(), name.clone()));
        self.plan.steps.push(Step { node: node.id.clone(), node_name, name, source, is_done, homes, unguarded });
    }
}

#[cfg(test)]
mod tests;

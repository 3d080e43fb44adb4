//! Finds the replicas that have a backup policy in the scheduler's state. The module does no I/O.

use crate::backups::choice;
use container::{Mount, MountKind};
use scheduler::core::{Cluster, Core};
use scheduler::placeholder::fill_for_slot;
use service::{BackupPolicy, InstanceRow, Ms, NodeId, NodeLiveness, Phase, ServiceRow, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The scheduler's state, as far as backups depend on it.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) replicas: Vec<Replica>,
    /// The mounts that a policy seems to cover and does not, by service.
    pub(super) uncovered: BTreeMap<String, BTreeSet<String>>,
    /// The members, each with true if it is alive.
    pub(super) members: BTreeMap<NodeId, bool>,
    /// The members whose stores take no backups, because they are drained or excluded.
    pub(super) retired: BTreeSet<NodeId>,
    /// False while this node has just started, and takes all members for alive.
    pub(super) knows_liveness: bool,
    /// False while this node may lack rows that were written when it was down.
    pub(super) is_current: bool,
}

/// The volumes of one replica on one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Replica {
    pub(super) service: String,
    pub(super) stack: String,
    pub(super) policy: Arc<BackupPolicy>,
    /// The replicas of a global service have no number.
    pub(super) slot: Option<u32>,
    pub(super) home: NodeId,
    pub(super) home_name: String,
    pub(super) volumes: BTreeSet<String>,
    /// The last change of the service or of the home.
    pub(super) changed_ms: Ms,
    /// The last time at which other data replaced one of the volumes, or zero.
    pub(super) replaced_ms: Ms,
    pub(super) activity: Activity,
    /// True if the service was scaled down below this replica.
    pub(super) is_spare: bool,
    /// True if the service has no access to the folders of hosts.
    pub(super) is_confined: bool,
    pub(super) project_id: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Activity {
    #[default]
    Stopped,
    /// The replica is not ready. It may have a running container.
    Starting(Option<String>),
    Ready(String),
    Moving,
}

impl Replica {
    /// Returns a name such as `db.1`, or `agent on n2`.
    pub(super) fn name(&self) -> String {
        match self.slot {
            Some(slot) => format!("{}.{}", self.service, u64::from(slot) + 1),
            None => format!("{} on {}", self.service, self.home_name),
        }
    }

    /// Returns the container in which the hooks run.
    pub(super) fn container(&self) -> Option<&String> {
        match &self.activity {
            Activity::Ready(container) | Activity::Starting(Some(container)) => Some(container),
            Activity::Stopped | Activity::Starting(None) | Activity::Moving => None,
        }
    }
}

impl Facts {
    pub(super) fn of(core: &Core) -> Self {
        let mut facts =
            Self { knows_liveness: core.knows_liveness(), is_current: core.is_current(), ..Self::default() };
        let mut services = core.services().filter(|(row, _)| row.spec.backup.is_some()).peekable();
        if services.peek().is_none() {
            return facts;
        }
        let members = core.nodes().filter(|node| !core.is_gone(&node.id));
        facts.members = members.map(|node| (node.id.clone(), node.liveness == NodeLiveness::Alive)).collect();
        let stores = choice::stores(choice::candidates(core));
        facts.retired = facts.members.keys().filter(|node| !stores.contains(node)).cloned().collect();
        let homes = Vec::from_iter(core.homes().map(|home| (home, (u64::from(home.slot) + 1).to_string())));
        let numbers: BTreeSet<u32> = core.homes().map(|home| home.slot).collect();
        for (row, service) in services {
            let Some(policy) = row.spec.backup.clone().map(Arc::new) else { continue };
            let count = service.spec.replicas();
            let slots: BTreeSet<Slot> = match count {
                Some(count) => {
                    let mounts = policy.mounts(&row.spec.template.container.mounts);
                    let with_homes = mounts.flat_map(|mount| numbers_with_homes(&homes, row, mount));
                    numbers.range(..count).copied().chain(with_homes).chain([0]).map(Slot::Number).collect()
                }
                None => core.instances_of(&row.id).map(|instance| instance.slot.clone()).collect(),
            };
            for slot in slots {
                let is_spare = slot.volume_number().zip(count).is_some_and(|(number, count)| number >= count.max(1));
                facts.add(core, row, &policy, &slot, is_spare);
            }
            // A policy that lists its volumes leaves the others out on purpose.
            let mounts = row.spec.template.container.mounts.iter().filter(|_| policy.volumes.is_empty());
            for mount in mounts.filter(|mount| mount.kind == MountKind::Bind && !mount.read_only) {
                facts.leave_out(row, format!("the host path {}", mount.source));
            }
        }
        facts
    }

    pub(super) fn is_alive(&self, node: &NodeId) -> bool {
        self.members.get(node) == Some(&true)
    }

    fn leave_out(&mut self, row: &ServiceRow, mount: String) {
        self.uncovered.entry(row.spec.name.clone()).or_default().insert(mount);
    }

    /// Adds the replica in `slot`, once for each node that has some of its volumes.
    fn add(&mut self, cluster: &Cluster, row: &ServiceRow, policy: &Arc<BackupPolicy>, slot: &Slot, is_spare: bool) {
        let number = slot.volume_number();
        let is_in_slot =
            |it: &&InstanceRow| it.slot == *slot || (number.is_some() && it.slot.volume_number() == number);
        let instances: Vec<_> =
            cluster.instances_of(&row.id).filter(is_in_slot).filter(|it| !it.phase.ended()).collect();
        let mut homes: BTreeMap<NodeId, Replica> = BTreeMap::new();
        for mount in policy.mounts(&row.spec.template.container.mounts) {
            let Some(found) = locate(cluster, row, mount, slot) else {
                let is_mounted = |it: &&InstanceRow| it.works() && it.created_ms >= row.updated_ms;
                if instances.iter().any(is_mounted) || is_shared(mount) {
                    self.leave_out(row, format!("the volume {}, which has no home on a node", mount.source));
                }
                continue;
            };
            let replica = homes.entry(found.node.clone()).or_insert_with(|| Replica {
                service: row.spec.name.clone(),
                stack: row.spec.stack().unwrap_or_default().to_owned(),
                policy: Arc::clone(policy),
                slot: number,
                home: found.node.clone(),
                home_name: cluster.name_of(&found.node),
                volumes: BTreeSet::new(),
                changed_ms: row.updated_ms,
                replaced_ms: 0,
                activity: activity(cluster, row, instances.iter().copied().filter(|it| it.node == found.node)),
                is_spare,
                is_confined: row.spec.project().is_some(),
                project_id: row.spec.project_id().map(str::to_owned),
            });
            replica.volumes.insert(cluster.volume_on(&found.volume, &found.node));
            replica.replaced_ms = replica.replaced_ms.max(found.replaced_ms.unwrap_or_default());
            replica.changed_ms = replica.changed_ms.max(found.since_ms);
            if found.is_moving {
                replica.activity = Activity::Moving;
            }
        }
        self.replicas.extend(homes.into_values());
    }
}

struct Location {
    volume: String,
    node: NodeId,
    since_ms: Ms,
    replaced_ms: Option<Ms>,
    is_moving: bool,
}

fn locate(cluster: &Cluster, row: &ServiceRow, mount: &Mount, slot: &Slot) -> Option<Location> {
    let volume = fill_for_slot(&mount.source, &row.spec, &row.id, slot)?;
    if let Slot::Node(node) = slot {
        // The volumes of a global service have no record of their home.
        let has_run = |it: &&InstanceRow| it.slot == *slot && it.container.is_some();
        let since_ms = cluster.instances_of(&row.id).filter(has_run).map(|it| it.created_ms).min()?;
        let location = Location { volume, node: node.clone(), since_ms, replaced_ms: None, is_moving: false };
        return (!is_shared(mount) && !cluster.is_gone(node)).then_some(location);
    }
    let home = cluster.home(&volume, slot.volume_number()?)?;
    Some(Location {
        node: home.home()?.clone(),
        since_ms: home.since_ms,
        replaced_ms: home.replaced_ms,
        is_moving: home.moving_to.is_some(),
        volume,
    })
}

/// Returns the slots in which `mount` has a home. `homes` are sorted by volume, and each comes with
/// the number by which names show its slot. Trying every slot of the mesh would take too long.
fn numbers_with_homes(homes: &[(&service::VolumeHome, String)], row: &ServiceRow, mount: &Mount) -> Vec<u32> {
    let last = Slot::Number(u32::MAX - 1);
    let pattern = fill_for_slot(&mount.source, &row.spec, &row.id, &last).unwrap_or_default();
    let parts = Vec::from_iter(pattern.split(&u32::MAX.to_string()));
    let first = homes.partition_point(|(home, _)| home.volume.as_str() < parts[0]);
    let alike =
        homes[first..].iter().map_while(|(home, number)| Some((home, number, home.volume.strip_prefix(parts[0])?)));
    let own = alike.filter(|(_, number, rest)| {
        parts[1..].iter().try_fold(*rest, |rest, part| rest.strip_prefix(number.as_str())?.strip_prefix(part))
            == Some("")
    });
    own.map(|(home, _, _)| home.slot).collect()
}

/// Returns true if the options of a volume name a network file system.
fn is_shared(mount: &Mount) -> bool {
    mount.driver_options.iter().any(|option| ["type=nfs", "type=nfs4", "type=cifs"].contains(&option.as_str()))
}

fn activity<'a>(cluster: &Cluster, row: &ServiceRow, instances: impl Iterator<Item = &'a InstanceRow>) -> Activity {
    let is_of_project = |it: &InstanceRow| {
        cluster.service(&it.service).is_some_and(|(_, current)| current.revision == it.revision)
            || row.specs().any(|spec| spec.project_id() == row.spec.project_id() && spec.revision() == it.revision)
    };
    match instances.max_by_key(|it| (it.works(), it.phase == Phase::Running)) {
        None => Activity::Stopped,
        // A member writes the hooks, which must not run in a replica from before the confinement.
        Some(it) if row.spec.project().is_some() && !is_of_project(it) => Activity::Starting(None),
        Some(it) if it.works() => Activity::Ready(it.container_name()),
        Some(it) => Activity::Starting((it.phase == Phase::Running).then(|| it.container_name())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use testnode::samples;

    #[test]
    fn hooks_run_in_no_replica_from_before_the_confinement() {
        let core = Core::new(scheduler::core::Config { me: "n1".into(), seed: 0 }, 0);
        for (before, now, runs_hooks) in
            [(None, None, true), (Some("web"), Some("web"), true), (None, Some("web"), false)]
        {
            let old = samples::service_row("a:1", before).spec;
            let instance = InstanceRow { revision: old.revision(), ..samples::row("i1", "n1", Phase::Running) };
            let row = ServiceRow { previous: Some(Box::new(old)), ..samples::service_row("a:2", now) };
            let replica = Replica { activity: activity(&core, &row, std::iter::once(&instance)), ..Replica::default() };
            assert_eq!(replica.container().is_some(), runs_hooks, "{before:?} to {now:?}");
        }
    }
}

//! Pins a replica that uses volumes to the node that stores their data. That node is called the
//! volume's home.
//!
//! [`VolumeHome`] records and the volume lists published by nodes determine whether a replica may
//! run on any node, on one node or on none. The result is never cached, so when a volume's home
//! changes, an instance on the wrong node is stopped.

use super::{Action, Core, Known};
use crate::home::{self, PersistentMount};
use crate::model::{
    AbsenceKind, InstanceRow, Node, NodeId, NodeLiveness, Phase, ServiceChange, ServiceRow, Slot, VolumeFacts,
    VolumeHome,
};
use crate::place::{Used, allowed, eligible, filter::Obstacle};
use container::MountKind;
use oci::quantity::show_memory;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes on which a replica can run, given where its volumes are stored.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Affinity {
    /// The replica can run on any node except the listed ones, each given with the reason for
    /// excluding it.
    Free(BTreeMap<NodeId, Obstacle>),
    /// The replica can run only on the given node, because that node stores the named volume.
    At(NodeId, String),
    /// The replica cannot run on any node. The string explains why.
    Nowhere(String),
}

impl Core {
    /// Returns the records of which node stores each volume, ordered by volume name and replica
    /// slot.
    pub fn homes(&self) -> impl Iterator<Item = &VolumeHome> {
        self.homes.values()
    }

    /// Returns the record of which node stores `volume` for the replica number `slot`.
    #[must_use]
    pub fn home(&self, volume: &str, slot: u32) -> Option<&VolumeHome> {
        self.homes.get(&(volume.to_owned(), slot))
    }

    /// Returns the location records of the service's volumes that are on a node that is down or has
    /// left the mesh. A host that still answers network probes does not count as down, because its
    /// containers may still be using the volume.
    pub fn homes_away(&self, service: &str) -> impl Iterator<Item = &VolumeHome> {
        let known = self.services.get(service);
        let slots = 0..known.and_then(|known| known.service.spec.replicas()).unwrap_or(0);
        let of = move |slot: u32| {
            let mounts = known.map(|known| kept(known, &Slot::Number(slot))).unwrap_or_default();
            mounts.into_iter().filter_map(move |kept| self.home(&kept.volume, slot))
        };
        let is_away = move |row: &&VolumeHome| {
            let node = row.home().map(|home| self.nodes.get(home));
            node.is_some_and(|node| node.is_none_or(is_lost))
        };
        slots.flat_map(of).filter(is_away)
    }

    pub(super) fn home_changed(&mut self, row: VolumeHome) {
        let key = (row.volume.clone(), row.slot);
        if self.homes.get(&key) == Some(&row) {
            return;
        }
        self.mounts_dirty();
        self.homes.insert(key, row);
    }

    /// Forgets the location of a removed volume. If a local instance still uses the volume, this
    /// node will register itself as the volume's owner again.
    pub(super) fn home_gone(&mut self, key: &str) {
        let Some((volume, slot)) = key.rsplit_once('/') else { return };
        let Ok(slot) = slot.parse() else { return };
        if self.homes.remove(&(volume.to_owned(), slot)).is_some() {
            self.own.values_mut().for_each(|own| own.claimed = false);
            self.mounts_dirty();
        }
    }

    fn mounts_dirty(&mut self) {
        let with = self.services.iter().filter(|(_, known)| !known.service.spec.template.container.mounts.is_empty());
        self.dirty.extend(with.map(|(name, _)| name.clone()));
        self.own_dirty = true;
    }

    fn name_of(&self, node: &NodeId) -> String {
        self.nodes.get(node).map_or_else(|| node.clone(), |node| node.name().to_owned())
    }

    /// Returns the nodes on which a replica may run, given where its volumes are stored.
    pub(super) fn affinity(&self, known: &Known, slot: &Slot) -> Affinity {
        let mounts = kept(known, slot);
        let (Slot::Number(number), Some(first)) = (slot, mounts.first()) else {
            return Affinity::Free(BTreeMap::new());
        };
        let task = slot.task_name(&known.row.spec.name);
        let mut at: Option<(&NodeId, &str)> = None;
        let mut but = BTreeMap::new();
        if let Some(row) = mounts.iter().find_map(|kept| self.moving(&kept.volume, *number)) {
            return Affinity::Nowhere(self.waits_for_move(&task, known, row));
        }
        for row in mounts.iter().filter_map(|kept| self.home(&kept.volume, *number)) {
            let volume = row.volume.as_str();
            let unseen =
                |change: &ServiceChange| change.service_id == known.row.id && change.generation > known.row.generation;
            if row.given_up.as_ref().is_some_and(unseen) {
                return Affinity::Nowhere(format!("{task} waits for the latest service update to be replicated"));
            }
            match (row.home(), at) {
                (Some(node), None) => at = Some((node, volume)),
                (Some(node), Some((other, first))) if node != other => {
                    let (node, other) = (self.name_of(node), self.name_of(other));
                    return Affinity::Nowhere(format!(
                        "{task} waits: its volume {first} is on node {other} and its volume {volume} on node {node}: copy one \
                         of them to the other's node (`shoal volume copy`), then remove it where it was"
                    ));
                }
                (Some(_), _) => {}
                (None, _) => but.extend(self.old_copies(known, row)),
            }
        }
        if let Some((node, volume)) = at {
            return Affinity::At(node.clone(), volume.to_owned());
        }
        if let Some(row) = self.on_older_node(known, slot) {
            return Affinity::At(row.node.clone(), first.volume.clone());
        }
        for kept in &mounts {
            match self.unclaimed(known, kept).as_slice() {
                [] => {}
                [(node, _)] if *number == 0 => return Affinity::At(node.id.clone(), kept.volume.clone()),
                [_] => {}
                several => return Affinity::Nowhere(which_copy(&task, &known.row.spec.name, &kept.volume, several)),
            }
        }
        let older = self.nodes.values().filter(|node| is_older(node));
        but.extend(older.map(|node| (node.id.clone(), Obstacle::Older)));
        Affinity::Free(but)
    }

    /// Returns the record of an ongoing move of `volume` between two nodes, if the replica `slot`
    /// must wait for the move to finish.
    ///
    /// A replica must wait if its data is on the source or the target node. A replica that has no
    /// data yet must also wait, because it might otherwise create the volume on the target node.
    fn moving(&self, volume: &str, slot: u32) -> Option<&VolumeHome> {
        let home = self.home(volume, slot).and_then(VolumeHome::home);
        let shares = |row: &VolumeHome, to| row.slot == slot || home.is_none_or(|home| *home == row.node || home == to);
        let rows = self.homes.range((volume.to_owned(), 0)..=(volume.to_owned(), u32::MAX));
        rows.map(|(_, row)| row).find(|row| row.moving_to.as_ref().is_some_and(|to| shares(row, to)))
    }

    fn waits_for_move(&self, task: &str, known: &Known, row: &VolumeHome) -> String {
        let to = row.moving_to.as_ref().map(|to| self.name_of(to)).unwrap_or_default();
        let (volume, from) = (&row.volume, self.name_of(&row.node));
        let waits = format!("{task} waits: its volume {volume} is being moved from {from} to {to}");
        if self.nodes.get(&row.node).is_some_and(|node| !is_lost(node)) {
            return waits;
        }
        let service = &known.row.spec.name;
        format!(
            "{waits}, and {from} is down: wait until it is back, or start with a new volume (`shoal service update \
             --force-new-volume {service}`)"
        )
    }

    /// Returns the nodes that must not run a replica because they hold an old copy of its volume.
    /// This applies after an operator has abandoned the volume's data.
    ///
    /// Nodes that used to own the volume (`row.left`) are always returned. Other nodes with a copy
    /// are returned only if the replica could instead run on a node without a copy.
    fn old_copies(&self, known: &Known, row: &VolumeHome) -> BTreeMap<NodeId, Obstacle> {
        let has_it = |node: &Node| has(node, &row.volume).is_some();
        let has_new = self.placeable().any(|node| !has_it(node) && eligible(&known.service, node).is_ok());
        let barred = self.placeable().filter(|node| has_it(node) && (has_new || row.left.contains(&node.id)));
        barred.map(|node| (node.id.clone(), Obstacle::GivenUp(row.volume.clone()))).collect()
    }

    /// Returns the latest instance of a replica that was placed on a node with an older shoal
    /// release, preferring running instances.
    ///
    /// Older releases do not record which node stores a volume. The node of this instance is
    /// therefore the only hint of where the replica's data is.
    fn on_older_node(&self, known: &Known, slot: &Slot) -> Option<&InstanceRow> {
        let ran = |row: &&InstanceRow| row.slot == *slot && (row.phase >= Phase::Running || row.container.is_some());
        let is_there = |row: &&InstanceRow| self.nodes.get(&row.node).is_some_and(is_older);
        let rows = self.instances_of(&known.row.id).filter(ran).filter(is_there);
        rows.max_by_key(|row| (!row.phase.ended(), row.id.as_str()))
    }

    /// Returns the nodes that have a copy of the volume, if no [`VolumeHome`] records its location.
    /// This happens when the volume was created by an older shoal release or outside of a service.
    fn unclaimed(&self, known: &Known, kept: &PersistentMount<'_>) -> Vec<(&Node, &VolumeFacts)> {
        let of_it = (kept.volume.clone(), 0)..=(kept.volume.clone(), u32::MAX);
        if kept.mount.read_only || kept.mount.kind != MountKind::Volume || self.homes.range(of_it).next().is_some() {
            return Vec::new();
        }
        let may = self.placeable().filter(|node| allowed(&known.service, node).is_ok());
        may.filter_map(|node| Some((node, has(node, &kept.volume)?))).collect()
    }

    /// Returns the volumes that exist on several nodes with no record of which copy to use.
    /// Services that mount such a volume wait until an operator picks a copy.
    #[must_use]
    pub fn disputed(&self) -> Vec<String> {
        let mut disputed = Vec::new();
        for known in self.services.values() {
            for kept in kept(known, &Slot::Number(0)) {
                if self.unclaimed(known, &kept).len() > 1 && !disputed.contains(&kept.volume) {
                    disputed.push(kept.volume);
                }
            }
        }
        disputed
    }

    /// Returns a message that explains why a replica cannot start on the node that stores its
    /// volume, and what the operator can do about it.
    pub(super) fn waits_for(&self, known: &Known, slot: &Slot, node: &NodeId, volume: &str, why: &Obstacle) -> String {
        let (name, service) = (self.name_of(node), &known.row.spec.name);
        let task = slot.task_name(service);
        let anew = format!("start with a new volume (`shoal service update --force-new-volume {service}`)");
        let back = format!("wait until {name} is back, {anew}, or restore a backup");
        let known_node = self.nodes.get(node);
        if known_node.is_some_and(|node| node.away || (node.liveness == NodeLiveness::Down && node.answers())) {
            return format!(
                "{task} waits for node {name}, which has its volume {volume} but whose node process is stopped: start it \
                 there (`shoal mesh up`), or switch the host off"
            );
        }
        let reboots = known_node.is_some_and(|node| node.announces(AbsenceKind::Reboot));
        let (state, choices) = match (known_node.map(|node| node.liveness), why) {
            (None | Some(NodeLiveness::Left), _) => {
                ("is no longer a member".to_owned(), format!("{anew}, or restore a backup"))
            }
            (_, Obstacle::Leaving) => {
                let what = if reboots { "is about to reboot" } else { "is about to stop" };
                (what.to_owned(), format!("it starts there again when {name} is back"))
            }
            (_, Obstacle::Down | Obstacle::Suspect | Obstacle::Unknown) => {
                let what = if reboots { " for a reboot" } else { "" };
                (format!("is {why}{what}"), back)
            }
            (_, Obstacle::Draining | Obstacle::Paused) => (
                format!("is {why}"),
                format!(
                    "make it active again (`shoal node update --availability active {name}`), or move the volume (`shoal \
                     node drain --move-volumes {name}`)"
                ),
            ),
            (_, Obstacle::Disk(kind)) => (
                format!("has a {kind} disk"),
                format!("make the disk writable, or move the volume (`shoal node drain --move-volumes {name}`)"),
            ),
            (_, Obstacle::Older) => (format!("runs {why}"), "upgrade it".to_owned()),
            (_, Obstacle::Refused) => ("refused it a moment ago".to_owned(), "retrying".to_owned()),
            _ => (
                format!("does not fit ({why})"),
                "free resources there, or change the service's requirements".to_owned(),
            ),
        };
        format!("{task} waits for node {name}, which has its volume {volume} and {state}: {choices}")
    }

    /// Returns the reason why a local instance must stop because of one of its volumes: the volume
    /// belongs to another node, is being moved, or was abandoned by the operator.
    pub(super) fn away(&self, known: &Known, row: &InstanceRow) -> Option<String> {
        let Slot::Number(number) = row.slot else { return None };
        let made_from = self.known_for(row).or_else(|| self.former(row));
        let known = made_from.as_ref().unwrap_or(known);
        let mounts = kept(known, &row.slot);
        mounts.iter().filter_map(|kept| self.home(&kept.volume, number)).find_map(|home| {
            let volume = &home.volume;
            match home.home() {
                _ if home.moving_to.is_some() => Some(format!("its volume {volume} is being moved")),
                Some(node) if *node != self.me => {
                    Some(format!("the data of its volume {volume} is on node {}", self.name_of(node)))
                }
                None if home.left.contains(&self.me) => Some(format!("its volume {volume} was given up")),
                _ => None,
            }
        })
    }

    /// Returns whether an instance runs on the node that stores its volumes. Volumes without a
    /// recorded location are ignored.
    pub(super) fn is_at_home(&self, known: &Known, row: &InstanceRow) -> bool {
        let Slot::Number(number) = row.slot else { return true };
        let homes = kept(known, &row.slot);
        let mut homes = homes.iter().filter_map(|kept| self.home(&kept.volume, number)?.home());
        homes.all(|home| *home == row.node)
    }

    /// Returns an explanation if the location of a replica's volumes currently prevents the replica
    /// from starting.
    pub(super) fn barred(
        &self,
        known: &Known,
        slot: &Slot,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<String> {
        match self.affinity(known, slot) {
            Affinity::Free(_) => None,
            Affinity::Nowhere(why) => Some(why),
            Affinity::At(node, volume) => {
                let obstacle = self.obstacle_at_home(known, &node, used, avoid)?;
                Some(self.waits_for(known, slot, &node, &volume, &obstacle))
            }
        }
    }

    /// Returns the reason, if any, why a replica cannot start on `node`, the node that stores its
    /// volumes.
    pub(super) fn obstacle_at_home(
        &self,
        known: &Known,
        node: &NodeId,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<Obstacle> {
        let older = self.nodes.get(node).is_some_and(is_older);
        match self.obstacle(known, node, used, avoid) {
            None if older => Some(Obstacle::Older),
            obstacle => obstacle,
        }
    }

    /// Records that a local instance's volumes are stored on this node, unless their location is
    /// already recorded. The record can be missing if an older shoal release started the instance.
    pub(super) fn claim_homes(&mut self, row: &InstanceRow) {
        let began = row.phase >= Phase::Running || row.container.is_some();
        if !began || self.own.get(&row.id).is_none_or(|own| own.claimed) {
            return;
        }
        let Some(known) = self.known_for(row).or_else(|| self.former(row)) else { return };
        self.own.entry(row.id.clone()).or_default().claimed = true;
        let Slot::Number(number) = row.slot else { return };
        let lacks = |kept: &PersistentMount<'_>| self.home(&kept.volume, number).is_none();
        if kept(&known, &row.slot).iter().any(lacks) {
            self.actions.push_back(Action::Claim(Box::new(row.clone()), Box::new(known.service)));
        }
    }

    /// Returns the service with its previous spec, if the instance was created from that spec.
    fn former(&self, row: &InstanceRow) -> Option<Known> {
        let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id)?;
        let service = known.row.previous.as_deref()?.clone().accept().ok()?;
        let spec = service.spec.clone();
        (service.revision == row.revision).then(|| Known { row: ServiceRow { spec, ..known.row.clone() }, service })
    }
}

/// Returns true if both the node and its containers appear to be down.
fn is_lost(node: &Node) -> bool {
    match node.liveness {
        NodeLiveness::Alive | NodeLiveness::Suspect => false,
        NodeLiveness::Down => !node.answers(),
        NodeLiveness::Left => !node.away,
    }
}

fn kept<'a>(known: &'a Known, slot: &Slot) -> Vec<PersistentMount<'a>> {
    home::kept(&known.row.spec, &known.row.id, slot)
}

/// Returns whether a node runs an older shoal release that does not record volume locations. Such a
/// release omits the `volumes` field from its `NodeFacts`.
fn is_older(node: &Node) -> bool {
    node.facts.v != 0 && node.facts.volumes.is_none()
}

/// Returns the details that `node` has published about its copy of `volume`, or `None` if it
/// reports no such volume.
fn has<'a>(node: &'a Node, volume: &str) -> Option<&'a VolumeFacts> {
    node.facts.volumes.as_ref()?.get(volume)
}

/// Returns a message that lists the nodes with a copy of a volume and tells how to choose one.
fn which_copy(task: &str, service: &str, volume: &str, copies: &[(&Node, &VolumeFacts)]) -> String {
    let each = copies.iter().map(|(node, facts)| {
        let bytes = facts.bytes.map(show_memory);
        let changed = facts.changed.as_ref().map(|changed| format!("changed {changed}"));
        let more: Vec<String> = bytes.into_iter().chain(changed).collect();
        if more.is_empty() { node.name().to_owned() } else { format!("{} ({})", node.name(), more.join(", ")) }
    });
    let each: Vec<String> = each.collect();
    format!(
        "{task} waits: several nodes have a volume {volume} with data: {}; choose one with `shoal service update \
         --constraint-add node.name==NODE {service}`, or remove the others with `shoal volume rm {volume}` there",
        each.join(", ")
    )
}

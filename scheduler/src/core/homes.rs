//! Pins a replica that uses volumes to the node that stores their data. That node is called the
//! volume's home.
//!
//! [`VolumeHome`] records and the volume lists published by nodes determine whether a replica may
//! run on any node, on one node or on none. The result is never cached, so when a volume's home
//! changes, an instance on the wrong node is stopped.

use super::{Action, Cluster, Core, Duties, Known};
use crate::condition::{TEXT_CHARS_MAX, one_line};
use crate::home::{self, PersistentMount};
use crate::place::{Used, allowed, eligible, filter::Obstacle};
use crate::volume_wait::{NamedNode, VolumeCause, VolumeCopy, VolumeWait};
use container::MountKind;
use service::{
    AbsenceKind, InstanceRow, LossRow, Ms, Node, NodeFitness, NodeId, NodeLiveness, Phase, Service, ServiceChange,
    ServiceRow, Slot, VolumeFacts, VolumeHome,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The nodes on which a replica can run, given where its volumes are stored.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Affinity {
    /// The replica can run on any node except the listed ones, each given with the reason for
    /// excluding it.
    Free(BTreeMap<NodeId, Obstacle>),
    /// The replica can run only on the given node, because that node stores the named volume.
    At(NodeId, String),
    /// The replica cannot run on any node.
    Nowhere(Box<VolumeWait>),
}

impl Cluster {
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

    /// Returns the records of the service's volumes whose data [is lost](Self::is_data_lost).
    pub fn homes_away(&self, service: &str) -> impl Iterator<Item = &VolumeHome> {
        let rows =
            self.services.get(service).into_iter().flat_map(|known| self.homes_of(&known.service, &known.row.id));
        rows.filter(|row| self.is_data_lost(row))
    }

    /// Returns the records of the service's volumes that were given up for an update that this node
    /// has not seen.
    pub fn homes_awaiting_update(&self, service: &str) -> Vec<&VolumeHome> {
        let Some(known) = self.services.get(service) else { return Vec::new() };
        self.homes_of(&known.service, &known.row.id).into_iter().filter(|row| self.awaits_update(row)).collect()
    }

    /// Returns true if the volume was given up for an update that this node has not seen. All
    /// services that share the volume wait for it, because it may constrain the volume's place.
    fn awaits_update(&self, row: &VolumeHome) -> bool {
        let Some(ServiceChange { service_id, generation }) = &row.given_up else { return false };
        self.services.values().any(|known| known.row.id == *service_id && known.row.generation < *generation)
    }

    /// Describes each of [`Self::homes_away`], also if a replica has lost several volumes.
    #[must_use]
    pub fn lost_volumes(&self, service: &str) -> Vec<VolumeWait> {
        let Some(known) = self.services.get(service) else { return Vec::new() };
        let cause = |row: &VolumeHome| {
            self.missing_data(row).unwrap_or_else(|| self.cause_at_home(&row.node, &row.volume, Obstacle::Down))
        };
        self.homes_away(service).map(|row| self.wait(known, &Slot::Number(row.slot), &row.volume, cause(row))).collect()
    }

    pub(super) fn homes_of(&self, service: &Service, service_id: &str) -> Vec<&VolumeHome> {
        let of_slot = |slot: u32| {
            let mounts = home::kept(&service.spec, service_id, &Slot::Number(slot));
            mounts.into_iter().filter_map(move |kept| self.home(&kept.volume, slot))
        };
        self.numbers_with_homes(service).into_iter().flat_map(of_slot).collect()
    }

    /// Returns true if the volume's home is down, has left the mesh, lacks the data or has it on a
    /// failed disk. A host that still answers network probes does not count as down, because its
    /// containers may still be using the volume.
    #[must_use]
    pub fn is_data_lost(&self, row: &VolumeHome) -> bool {
        row.home().is_some_and(|home| self.has_lost_volumes(home)) || self.missing_data(row).is_some()
    }

    fn has_lost_volumes(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_none_or(|node| is_lost(node) || node.fitness() == NodeFitness::VolumesFailed)
    }

    /// Returns true if the node has left this mesh or was never a member.
    #[must_use]
    pub fn is_gone(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_none_or(|node| node.liveness == NodeLiveness::Left && !node.away)
    }

    pub(super) fn missing_data(&self, row: &VolumeHome) -> Option<VolumeCause> {
        let home = self.nodes.get(row.home()?).filter(|node| node.liveness == NodeLiveness::Alive)?;
        let mut data = home.facts.missing_volumes.get(&home::name_on(&row.volume, home))?.clone();
        data.reason = one_line(&data.reason, TEXT_CHARS_MAX);
        Some(VolumeCause::DataMissing { home: self.named(&home.id), data, copies: self.unused_copies(&row.volume) })
    }

    /// Returns the name that a volume has on a node. Its variables stay if the node is unknown.
    #[must_use]
    pub fn volume_on(&self, volume: &str, node: &NodeId) -> String {
        self.nodes.get(node).map_or_else(|| volume.to_owned(), |node| home::name_on(volume, node))
    }

    /// Returns the members' non-empty volumes of this name that belong to no replica.
    #[must_use]
    pub fn unused_copies(&self, volume: &str) -> Vec<VolumeCopy> {
        let is_home = |node: &Node| self.rows_of(volume).any(|row| row.home() == Some(&node.id));
        let nodes = self.nodes().filter(|node| !self.is_gone(&node.id) && !is_home(node));
        nodes
            .filter_map(|node| Some(VolumeCopy { node: self.named(&node.id), facts: has(node, volume)?.clone() }))
            .collect()
    }

    pub(super) fn rows_of<'a>(&'a self, volume: &str) -> impl Iterator<Item = &'a VolumeHome> + use<'a> {
        self.homes.range((volume.to_owned(), 0)..=(volume.to_owned(), u32::MAX)).map(|(_, row)| row)
    }

    /// Returns a volume whose home fails a constraint that `next` adds to its service, with that
    /// constraint. A home whose data is lost does not count.
    #[must_use]
    pub fn excluded_home(&self, next: &Service) -> Option<(&VolumeHome, String)> {
        let known = self.services.get(&next.spec.name)?;
        let current: BTreeSet<String> = known.service.constraints.iter().map(ToString::to_string).collect();
        self.homes_of(next, &known.row.id).into_iter().filter(|row| !self.is_data_lost(row)).find_map(|row| {
            let node = self.nodes.get(row.moving_to.as_ref().or_else(|| row.home())?)?;
            let mut failed =
                next.constraints.iter().filter(|constraint| !constraint.holds(node)).map(ToString::to_string);
            Some((row, failed.find(|constraint| !current.contains(constraint))?))
        })
    }

    /// Returns the local volumes of `next` that have no home yet, if it has constraints and they or
    /// its mounts are new.
    #[must_use]
    pub fn constrained_volumes(&self, next: &Service) -> BTreeSet<String> {
        let spec = &next.spec;
        let known = self.services.get(&next.spec.name);
        let is_unchanged = known.is_some_and(|known| {
            known.service.constraints == next.constraints
                && known.row.spec.template.container.mounts == spec.template.container.mounts
        });
        let slots = spec.replicas().filter(|_| !is_unchanged && !next.constraints.is_empty());
        let id = known.map_or("", |known| known.row.id.as_str());
        (0..slots.map_or(0, |count| count.max(1)))
            .flat_map(|slot| home::kept(spec, id, &Slot::Number(slot)))
            .filter(|kept| kept.mount.kind == MountKind::Volume && kept.mount.driver_options.is_empty())
            .map(|kept| kept.volume)
            .filter(|volume| self.rows_of(volume).next().is_none())
            .collect()
    }

    fn wait(&self, known: &Known, slot: &Slot, volume: &str, cause: VolumeCause) -> VolumeWait {
        let home = slot.volume_number().and_then(|number| self.home(volume, number));
        // A promotion is refused while the home is only suspect.
        let lost = home.filter(|home| self.is_data_lost(home));
        let standby = lost.and_then(|home| self.standby_of(home)).map(|(row, _)| self.named(&row.node));
        VolumeWait {
            service: known.row.spec.name.clone(),
            slot: slot.clone(),
            volume: home.map_or_else(|| volume.to_owned(), |home| self.volume_on(volume, &home.node)),
            cause,
            standby,
        }
    }

    fn named(&self, node: &NodeId) -> NamedNode {
        NamedNode { id: node.clone(), name: self.name_of(node) }
    }

    /// Returns a node's name, or its id if the node is unknown.
    #[must_use]
    pub fn name_of(&self, node: &str) -> String {
        self.nodes.get(node).map_or_else(|| node.to_owned(), |node| node.name().to_owned())
    }

    /// Returns the nodes on which a replica may run, given where its volumes are stored.
    pub(super) fn affinity(&self, known: &Known, slot: &Slot) -> Affinity {
        let mounts = kept(known, slot);
        let (Some(number), Some(first)) = (&slot.volume_number(), mounts.first()) else {
            return Affinity::Free(BTreeMap::new());
        };
        let nowhere = |volume: &str, cause| Affinity::Nowhere(Box::new(self.wait(known, slot, volume, cause)));
        let mut at: Option<(&NodeId, &str)> = None;
        let mut but = BTreeMap::new();
        if let Some(row) = mounts.iter().find_map(|kept| self.moving(&kept.volume, *number)) {
            return nowhere(&row.volume, self.cause_of_move(row));
        }
        for row in mounts.iter().filter_map(|kept| self.home(&kept.volume, *number)) {
            let volume = row.volume.as_str();
            if self.awaits_update(row) {
                return nowhere(volume, VolumeCause::UpdatePending);
            }
            if let Some(cause) = self.missing_data(row) {
                return nowhere(volume, cause);
            }
            match (row.home(), at) {
                (Some(node), None) => at = Some((node, volume)),
                (Some(node), Some((other, first))) if node != other => {
                    // The volumes of a lost node are restored one by one, which is no split.
                    let mut homes = [(other, first), (node, volume)].into_iter();
                    if let Some((home, volume)) = homes.find(|(home, _)| self.has_lost_volumes(home)) {
                        return nowhere(volume, self.cause_at_home(home, volume, Obstacle::Down));
                    }
                    let other_volume = volume.to_owned();
                    let cause =
                        VolumeCause::Split { home: self.named(other), other_volume, other_home: self.named(node) };
                    return nowhere(first, cause);
                }
                (Some(_), _) => {}
                (None, _) => but.extend(self.old_copies(known, row)),
            }
        }
        if let Some((node, volume)) = at {
            return Affinity::At(node.clone(), volume.to_owned());
        }
        let runs = |row: &InstanceRow| row.slot == *slot && row.phase == Phase::Running;
        if self.repair.is_pending && !self.instances_of(&known.row.id).any(runs) {
            return nowhere(&first.volume, VolumeCause::TableIncomplete);
        }
        for kept in &mounts {
            match self.unclaimed(known, kept).as_slice() {
                [] => {}
                [copy] if *number == 0 => return Affinity::At(copy.node.id.clone(), kept.volume.clone()),
                [_] => {}
                several => return nowhere(&kept.volume, VolumeCause::SeveralCopies { copies: several.to_vec() }),
            }
        }
        let unlisted = self.nodes.values().filter(|node| lacks_volume_list(node));
        but.extend(unlisted.map(|node| (node.id.clone(), Obstacle::VolumesUnlisted)));
        self.bar_for_other_users(known, &mounts, *number, &mut but);
        Affinity::Free(but)
    }

    /// Adds to `but` the nodes on which the other services that use a given-up volume may not run,
    /// because they must follow its new home. If no node suits them all, it adds none.
    fn bar_for_other_users(
        &self,
        known: &Known,
        mounts: &[PersistentMount<'_>],
        number: u32,
        but: &mut BTreeMap<NodeId, Obstacle>,
    ) {
        let given_up: Vec<&VolumeHome> = mounts.iter().filter_map(|kept| self.home(&kept.volume, number)).collect();
        if given_up.is_empty() {
            return;
        }
        let mut barred = but.clone();
        for other in self.services.values().filter(|other| other.row.id != known.row.id) {
            let has_slot = other.service.spec.replicas().is_some_and(|count| number < count.max(1));
            let volumes = volume_names(other, &Slot::Number(number));
            if !has_slot || !given_up.iter().any(|row| volumes.contains(&row.volume)) {
                continue;
            }
            for node in self.nodes() {
                if let Err(obstacle) = allowed(&other.service, node) {
                    barred.entry(node.id.clone()).or_insert(obstacle);
                }
            }
        }
        if self.nodes().any(|node| !barred.contains_key(&node.id) && eligible(&known.service, node).is_ok()) {
            *but = barred;
        }
    }

    /// Returns the record of an ongoing move of `volume` between two nodes, if the replica `slot`
    /// must wait for the move to finish.
    ///
    /// A replica must wait if its data is on the target node, or on the source once that has ended
    /// its first copy. A replica without data must also wait, or it might create the volume there.
    fn moving(&self, volume: &str, slot: u32) -> Option<&VolumeHome> {
        let home = self.home(volume, slot).and_then(VolumeHome::home);
        let shares = |row: &VolumeHome, to| row.slot == slot || home.is_none_or(|home| *home == row.node || home == to);
        let runs_on = |row: &VolumeHome| row.is_copying && home == Some(&row.node);
        self.rows_of(volume)
            .filter(|row| !runs_on(row))
            .find(|row| row.moving_to.as_ref().is_some_and(|to| shares(row, to)))
    }

    fn cause_of_move(&self, row: &VolumeHome) -> VolumeCause {
        match (&row.moving_to, self.nodes.get(&row.node).map(|node| node.liveness)) {
            (Some(to), Some(NodeLiveness::Alive | NodeLiveness::Suspect)) => {
                VolumeCause::Moving { home: self.named(&row.node), to: self.named(to) }
            }
            _ => self.cause_at_home(&row.node, &row.volume, Obstacle::Down),
        }
    }

    /// Returns the nodes that must not run a replica because they hold an old copy of its volume.
    /// This applies after an operator has abandoned the volume's data.
    ///
    /// After `--force-new-volume`, these are all nodes with a copy, except the new home of a
    /// replica that shared the abandoned volume. After `volume rm`, a copy that was never abandoned
    /// is used if the replica fits on no other node.
    fn old_copies(&self, known: &Known, row: &VolumeHome) -> BTreeMap<NodeId, Obstacle> {
        let has_it = |node: &Node| has(node, &row.volume).is_some();
        let has_new = self.nodes().any(|node| !has_it(node) && eligible(&known.service, node).is_ok());
        let is_renewed = |node: &Node| {
            let shared = |other: &VolumeHome| other.node == row.node || other.left.contains(&row.node);
            self.rows_of(&row.volume).any(|other| other.home() == Some(&node.id) && shared(other))
        };
        let is_old = |node: &Node| match row.given_up {
            Some(_) => !is_renewed(node),
            None => has_new || row.left.contains(&node.id),
        };
        let barred = self.nodes().filter(|node| has_it(node) && is_old(node));
        barred.map(|node| (node.id.clone(), Obstacle::GivenUp(row.volume.clone()))).collect()
    }

    /// Returns the nodes that have a copy of the volume, if no [`VolumeHome`] records its location.
    /// This happens when the volume was created outside of a service.
    fn unclaimed(&self, known: &Known, kept: &PersistentMount<'_>) -> Vec<VolumeCopy> {
        if kept.mount.read_only || kept.mount.kind != MountKind::Volume || self.rows_of(&kept.volume).next().is_some() {
            return Vec::new();
        }
        let mut copies = self.unused_copies(&kept.volume);
        copies.retain(|copy| self.nodes.get(&copy.node.id).is_some_and(|node| allowed(&known.service, node).is_ok()));
        copies
    }

    /// Returns the volumes for which an operator must pick a copy: those that exist on several
    /// nodes without a home, and those whose home is gone.
    #[must_use]
    pub fn disputed(&self) -> Vec<String> {
        let orphans = self.homes().filter(|row| row.home().is_some_and(|home| self.is_gone(home)));
        let mut disputed: Vec<String> = orphans.map(|row| row.volume.clone()).collect();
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
        self.wait(known, slot, volume, self.cause_at_home(node, volume, why.clone())).to_string()
    }

    fn cause_at_home(&self, id: &NodeId, volume: &str, obstacle: Obstacle) -> VolumeCause {
        let Some(node) = self.nodes.get(id).filter(|_| !self.is_gone(id)) else {
            return VolumeCause::HomeGone { copies: self.unused_copies(volume) };
        };
        let home = self.named(id);
        match obstacle {
            _ if node.away || (node.liveness == NodeLiveness::Down && node.answers()) => {
                VolumeCause::HomeStopped { home }
            }
            _ if node.fitness() == NodeFitness::VolumesFailed => {
                VolumeCause::HomeFailed { home, is_stalled: node.is_stalled() }
            }
            Obstacle::Down | Obstacle::Suspect | Obstacle::Unknown => {
                VolumeCause::HomeDown { home, obstacle, reboots: node.announces(AbsenceKind::Reboot) }
            }
            _ => VolumeCause::HomeUnfit { home, obstacle },
        }
    }

    /// Returns whether an instance runs on the node that stores its volumes. Volumes without a
    /// recorded location are ignored.
    pub(super) fn is_at_home(&self, known: &Known, row: &InstanceRow) -> bool {
        let Some(number) = row.slot.volume_number() else { return true };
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
        self.volume_wait(known, slot, used, avoid).map(|wait| wait.to_string())
    }

    fn volume_wait(
        &self,
        known: &Known,
        slot: &Slot,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<VolumeWait> {
        match self.affinity(known, slot) {
            Affinity::Free(_) => None,
            Affinity::Nowhere(wait) => Some(*wait),
            Affinity::At(node, volume) => {
                let obstacle = self.obstacle_at_home(known, slot, &node, used, avoid)?;
                Some(self.wait(known, slot, &volume, self.cause_at_home(&node, &volume, obstacle)))
            }
        }
    }

    /// Returns the reason, if any, why a replica cannot start on `node`, the node that stores its
    /// volumes.
    pub(super) fn obstacle_at_home(
        &self,
        known: &Known,
        slot: &Slot,
        node: &NodeId,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<Obstacle> {
        let Some(view) = self.nodes.get(node) else { return Some(Obstacle::Down) };
        let view = self.host_for(view, &known.service, &known.row.id, slot);
        let nothing = Used::default();
        crate::place::admit(&known.service, &known.row.id, &view, used.get(node).unwrap_or(&nothing))
            .err()
            .or_else(|| avoid.contains(node).then_some(Obstacle::Refused))
            .or_else(|| lacks_volume_list(&view).then_some(Obstacle::VolumesUnlisted))
    }

    /// Returns the loss of the writes under the record `lost`, which a concurrent write has
    /// replaced, if its node has claimed the volume beside the present home and has data.
    #[must_use]
    pub fn lost_claim(&self, lost: &VolumeHome, now: Ms) -> Option<LossRow> {
        // Moves and promotions are corrected by themselves.
        let node = lost.home().filter(|_| lost.moved_from.is_empty() && !lost.is_promoted())?;
        let row = self.home(&lost.volume, lost.slot)?;
        let home = row.home().filter(|home| *home != node)?;
        let volume = self.volume_on(&lost.volume, node);
        let has_data = volume.starts_with('/') || has(self.nodes.get(node)?, &volume).is_some();
        if !has_data || row.left.contains(node) || row.moved_from.contains_key(node) {
            return None;
        }
        let [home, loser] = [home, node].map(|node| self.name_of(node));
        let cause = format!(
            "{home} and {loser} have both started a replica on a volume {volume} of their own, and {home} is its \
             home; {loser} keeps its writes under that name"
        );
        let loss = LossRow::new(&volume, &format!("claim {node} {}", lost.since_ms), cause, now.max(lost.since_ms));
        Some(LossRow { from_ms: Some(lost.since_ms), keeper: Some(node.clone()), volumes: [volume].into(), ..loss })
    }

    /// Returns the service with the earlier spec that the instance was created from.
    pub(super) fn former(&self, row: &InstanceRow) -> Option<Arc<Known>> {
        let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id)?;
        let service = known.row.specs().find(|spec| spec.revision() == row.revision)?.clone().accept().ok()?;
        let spec = service.spec.clone();
        Some(Arc::new(Known { row: ServiceRow { spec, ..known.row.clone() }, service }))
    }
}

impl Duties {
    /// Returns true if a local instance of a removed service may still use a volume of a replica.
    pub(super) fn has_removed_user(&self, cluster: &Cluster, known: &Known, slot: &Slot) -> bool {
        let wanted = volume_names(known, slot);
        let is_removed = |row: &InstanceRow| {
            let is_listed = cluster.services.get(&row.service).is_some_and(|now| now.row.id == row.service_id);
            !is_listed && row.service_id != known.row.id && !cluster.is_unreadable(&row.service)
        };
        !wanted.is_empty()
            && self.own.iter().any(|(id, own)| {
                // The service of an instance that has just been reserved may be on its way.
                own.reserved_with.is_none()
                    && own.volumes.as_ref().is_none_or(|volumes| !volumes.is_disjoint(&wanted))
                    && cluster.instance(id).is_some_and(|row| !row.phase.ended() && is_removed(row))
            })
    }
}

impl Core {
    /// Returns the volumes that have a live home elsewhere, and whose records do not name this
    /// node. A home that is out of reach may have handed its volume over to this node.
    #[must_use]
    pub fn foreign_volumes(&self) -> BTreeSet<String> {
        let is_alive = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.liveness == NodeLiveness::Alive);
        let is_foreign = |row: &VolumeHome| {
            row.home().is_some_and(|home| *home != self.me && is_alive(home))
                && row.moving_to.as_ref() != Some(&self.me)
                && !row.left.contains(&self.me)
        };
        let rows = self.homes().filter(|row| self.is_current() && self.rows_of(&row.volume).all(is_foreign));
        rows.map(|row| row.volume.clone()).collect()
    }

    /// Returns the replicas of a service that cannot start because of a volume.
    #[must_use]
    pub fn volume_waits(&self, service: &str) -> Vec<VolumeWait> {
        let has_mounts = |known: &&Arc<Known>| !known.service.spec.template.container.mounts.is_empty();
        let Some(known) = self.services.get(service).filter(has_mounts) else { return Vec::new() };
        let is_active = |row: &&InstanceRow| {
            row.phase < Phase::Stopping && self.nodes.get(&row.node).is_some_and(|node| !is_lost(node))
        };
        let mut occupied = self.finished(service);
        occupied.extend(self.instances_of(&known.row.id).filter(is_active).map(|row| row.slot.clone()));
        let used = &self.usage.used;
        let empty = self.open_slots(known).into_iter().filter(|slot| !occupied.contains(slot));
        empty.filter_map(|slot| self.volume_wait(known, &slot, used, &BTreeSet::new())).collect()
    }

    pub(super) fn home_changed(&mut self, row: VolumeHome) {
        let key = (row.volume.clone(), row.slot);
        if self.rejects_home(&row) || self.cluster.homes.get(&key) == Some(&row) {
            return;
        }
        self.mounts_dirty();
        let is_promoted = row.promotions.is_some();
        if self.cluster.homes.insert(key, row).is_some_and(|before| before.promotions.is_some()) || is_promoted {
            self.review_superseded();
        }
    }

    /// Forgets the location of a removed volume. If a local instance still uses the volume, this
    /// node will register itself as the volume's owner again.
    pub(super) fn home_gone(&mut self, key: &str) {
        let Some((volume, slot)) = key.rsplit_once('/') else { return };
        let Ok(slot) = slot.parse() else { return };
        if self.cluster.homes.remove(&(volume.to_owned(), slot)).is_some() {
            self.duties.own.values_mut().for_each(|own| own.claimed = false);
            self.mounts_dirty();
        }
    }

    fn mounts_dirty(&mut self) {
        let with =
            self.cluster.services.iter().filter(|(_, known)| !known.service.spec.template.container.mounts.is_empty());
        self.steward.dirty.extend(with.map(|(name, _)| name.clone()));
        self.all_own_dirty();
    }

    /// Returns the reason why a local instance must stop because of one of its volumes: the volume
    /// belongs to another node, is being moved, is missing, or was abandoned by the operator.
    pub(super) fn away(&self, known: &Known, row: &InstanceRow) -> Option<String> {
        let number = row.slot.volume_number()?;
        let made_from = self.duties.known_for(&self.cluster, row).or_else(|| self.former(row));
        let known = made_from.as_deref().unwrap_or(known);
        let mounts = kept(known, &row.slot);
        mounts.iter().filter_map(|kept| self.home(&kept.volume, number)).find_map(|home| {
            let volume = &home.volume;
            match home.home() {
                _ if home.is_handing_over() => Some(format!("its volume {volume} is being moved")),
                Some(node) if *node != self.me => {
                    Some(format!("the data of its volume {volume} is on node {}", self.name_of(node)))
                }
                Some(_) if row.phase < Phase::Running && self.missing_data(home).is_some() => {
                    Some(format!("the data of its volume {volume} is missing"))
                }
                // A new instance may start on the former home. Its claim fails on old data.
                None if home.left.contains(&self.me) && row.phase >= Phase::Running => {
                    Some(format!("its volume {volume} was given up"))
                }
                _ => None,
            }
        })
    }

    /// Records that a local instance's volumes are stored on this node, unless their location is
    /// already recorded. The record can be missing if it was removed while the instance ran.
    pub(super) fn claim_homes(&mut self, row: &InstanceRow) {
        let began = (row.phase >= Phase::Running && row.succession.is_none()) || row.container.is_some();
        if !began || self.duties.own.get(&row.id).is_none_or(|own| own.claimed) {
            return;
        }
        let Some(known) = self.duties.known_for(&self.cluster, row).or_else(|| self.former(row)) else { return };
        self.duties.own.entry(row.id.clone()).or_default().claimed = true;
        let Some(number) = row.slot.volume_number() else { return };
        let lacks = |kept: &PersistentMount<'_>| self.home(&kept.volume, number).is_none();
        if kept(&known, &row.slot).iter().any(lacks) {
            self.actions.push_back(Action::Claim(Box::new(row.clone()), Box::new(known.service.clone())));
        }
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

/// Returns the names of a replica's volumes and writable host folders, also in a global service.
pub(super) fn volume_names(known: &Known, slot: &Slot) -> BTreeSet<String> {
    let names = kept(known, slot).into_iter().map(|kept| kept.volume);
    names.chain(home::global_volumes(&known.row.spec, &known.row.id)).collect()
}

/// Returns true if a node has described itself, but has failed to list its volumes. Any of them may
/// then hold a replica's data.
fn lacks_volume_list(node: &Node) -> bool {
    node.facts.v != 0 && node.facts.volumes.is_none()
}

/// Returns the details that `node` has published about its copy of `volume`, or `None` if it
/// reports no such volume.
fn has<'a>(node: &'a Node, volume: &str) -> Option<&'a VolumeFacts> {
    node.facts.volumes.as_ref()?.get(volume)
}

//! Predicts where a node's instances would go if the node were drained, without changing any state.

use super::homes::Affinity;
use super::leaving::DrainWait;
use super::{Cluster, Core, Known};
use crate::home;
use crate::place::Placer;
use crate::relocate::SlotWithData;
use service::{Availability, InstanceRow, Node, NodeId, NodeLiveness, Phase, Service, Slot, VolumeHome};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The predicted effect of a drain on one instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// Name of the instance, such as `web.1`.
    pub instance: String,
    /// Name of the node that would take the instance. Among equally suitable nodes the drain may
    /// choose another one.
    pub to: Option<String>,
    /// The reason why no node would take the instance.
    pub why: Option<String>,
    /// Name of the instance's service.
    pub service: String,
    /// True if the instance keeps running until a replacement is ready.
    pub awaits_replacement: bool,
    /// True if the drain leaves the service without a serving replica, at least for a while.
    pub interrupts_service: bool,
}

impl Cluster {
    /// Returns a service that serves from a volume on `node` and whose update has failed. A move
    /// would replace its instance with one of the failed revision. See [`Self::slots_to_move`].
    #[must_use]
    pub fn unmovable_service(&self, node: &NodeId, only: Option<&str>) -> Option<&str> {
        let is_unmovable = |slot: &SlotWithData<'_>| {
            let mut serving = self.instances_of(slot.service_id).filter(|row| row.node == *node && row.works());
            self.is_paused(&slot.service.spec.name) && serving.any(|row| row.revision != slot.service.revision)
        };
        self.slots_to_move(node, only).into_iter().find(is_unmovable).map(|slot| slot.service.spec.name.as_str())
    }

    /// Like [`Self::slots_with_data`], but with `only` just those that move with that volume.
    #[must_use]
    pub fn slots_to_move(&self, node: &NodeId, only: Option<&str>) -> Vec<SlotWithData<'_>> {
        let slots = self.slots_with_data(node);
        let Some(only) = only else { return slots };
        let has_volume = |group: &Vec<&SlotWithData<'_>>| group.iter().any(|slot| slot.volumes.contains(only));
        crate::relocate::groups(&slots).into_iter().find(has_volume).into_iter().flatten().cloned().collect()
    }

    /// Returns the replicas that have volumes at home on `node`.
    #[must_use]
    pub fn slots_with_data(&self, node: &NodeId) -> Vec<SlotWithData<'_>> {
        let mut slots = Vec::new();
        for (row, service) in self.services().filter(|(row, _)| !row.spec.template.container.mounts.is_empty()) {
            for number in self.numbers_with_homes(service) {
                let is_here = |volume: &String| self.home(volume, number).is_some_and(|row| row.home() == Some(node));
                let mounts = home::kept(&row.spec, &row.id, &Slot::Number(number));
                let volumes: BTreeSet<String> = mounts.into_iter().map(|kept| kept.volume).filter(is_here).collect();
                let standby =
                    volumes.iter().find_map(|volume| Some(&self.standby_of(self.home(volume, number)?)?.0.node));
                slots.push(SlotWithData { service, service_id: &row.id, volumes, standby });
            }
        }
        slots.retain(|slot| !slot.volumes.is_empty());
        slots
    }

    /// Returns `node` as a replica sees it. A drain does not apply to a replica while the node
    /// copies its volumes, so the replica keeps running and is restarted there.
    pub(super) fn host_for<'a>(
        &self,
        node: &'a Node,
        service: &Service,
        service_id: &str,
        slot: &Slot,
    ) -> Cow<'a, Node> {
        let is_copied = |row: &VolumeHome| row.node == node.id && row.moving_to.is_some() && row.is_copying;
        if node.policy.availability != Availability::Drain || !self.has_home(service, service_id, slot, is_copied) {
            return Cow::Borrowed(node);
        }
        let mut active = node.clone();
        active.policy.availability = Availability::Active;
        Cow::Owned(active)
    }

    /// Returns true if an instance stops for a move, and no other one could take its traffic.
    /// Waiting for the routes to change would only prolong the outage.
    #[must_use]
    pub fn hands_over_alone(&self, row: &InstanceRow) -> bool {
        let moves =
            |known: &Known| self.has_home(&known.service, &row.service_id, &row.slot, VolumeHome::is_handing_over);
        self.services.get(&row.service).is_some_and(|known| moves(known))
            && !self.instances_of(&row.service_id).any(|other| other.id != row.id && other.works())
    }

    /// Returns true if the record of one of a replica's volumes passes `test`.
    pub(super) fn has_home(
        &self,
        service: &Service,
        service_id: &str,
        slot: &Slot,
        test: impl Fn(&VolumeHome) -> bool,
    ) -> bool {
        let kept = home::kept(&service.spec, service_id, slot);
        kept.iter().filter_map(|kept| self.home(&kept.volume, slot.volume_number()?)).any(test)
    }

    /// Returns true if a drain starts the instance's replacement before it stops the instance.
    fn overlaps(&self, known: &Known, row: &InstanceRow) -> bool {
        !self.stops_unreplaced(known, row, true) && !known.service.spec.stops_before_moving()
    }

    /// Returns true if no replica of the service keeps serving while `drained` is drained.
    fn is_interrupted(&self, known: &Known, drained: &NodeId) -> bool {
        let keeps_serving = |row: &InstanceRow| {
            let node = self.nodes.get(&row.node).filter(|node| node.liveness == NodeLiveness::Alive || node.away);
            let stays = |node: &Node| node.id != *drained && node.policy.availability != Availability::Drain;
            row.works() && node.is_some_and(|node| stays(node) || self.overlaps(known, row))
        };
        !known.service.spec.mode.is_job() && !self.instances_of(&known.row.id).any(keeps_serving)
    }
}

impl Core {
    /// Simulates draining a node and returns the outcome for each of its instances. `targets` maps
    /// the volumes that would move to their new nodes. The nodes in `excluded` take no instance.
    #[must_use]
    pub fn moves(&self, from: &NodeId, targets: &BTreeMap<String, NodeId>, excluded: &BTreeSet<NodeId>) -> Vec<Move> {
        let mut nodes: Vec<Node> = self.nodes().cloned().collect();
        for node in nodes.iter_mut().filter(|node| node.id == *from || excluded.contains(&node.id)) {
            node.policy.availability = Availability::Drain;
        }
        let mut used = self.usage.used.clone();
        let avoid = BTreeSet::new();
        let mut destination = |known: &Known, row: &InstanceRow| match self.affinity(known, &row.slot) {
            _ if matches!(row.slot, Slot::Node(_)) => {
                Err("its service runs once on each node, and every other node has its own".to_owned())
            }
            Affinity::At(_, volume) => targets.get(&volume).cloned().ok_or_else(|| match known.service.spec.standby {
                Some(_) => format!("its volume {volume} stays on this node, and no standby takes over"),
                None => format!("its volume {volume} exists only on this node"),
            }),
            Affinity::Nowhere(wait) => Err(wait.problem()),
            Affinity::Free(but) => {
                let mut placer = Placer::new(&known.service, &known.row.id, nodes.iter(), &used, &avoid);
                let to = placer.place_but(&but).map_err(|no_fit| no_fit.to_string())?;
                used.entry(to.clone()).or_default().add(row);
                Ok(to)
            }
        };
        let runs = |row: &&InstanceRow| row.node == *from && row.phase < Phase::Stopping;
        let mut rows: Vec<&InstanceRow> = self.instances().filter(runs).collect();
        rows.sort_by(|a, b| (&a.service, &a.slot).cmp(&(&b.service, &b.slot)));
        let each = rows.into_iter().map(|row| {
            let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id);
            let wait =
                self.drain_wait(row).filter(|_| known.is_some_and(|known| !self.stops_unreplaced(known, row, true)));
            let outcome = match (known, &wait) {
                (None, _) => Err("its service was removed".to_owned()),
                (Some(known), None | Some(DrainWait::Starting | DrainWait::NoFit(_))) => destination(known, row),
                (Some(_), Some(blocked)) => Err(blocked.to_string()),
            };
            Move {
                instance: row.slot.task_name(&row.service),
                to: outcome.as_ref().ok().map(|to| self.name_of(to)),
                awaits_replacement: wait.is_some()
                    && (outcome.is_err() || known.is_some_and(|known| self.overlaps(known, row))),
                why: outcome.err(),
                service: row.service.clone(),
                interrupts_service: row.works() && known.is_some_and(|known| self.is_interrupted(known, from)),
            }
        });
        each.collect()
    }
}

//! Decides about standby copies of volumes: their nodes, their removal and their promotion.
//!
//! The *home* of volumes sends a copy to a *holder* at an interval. Each of them publishes a
//! [`StandbyRow`]. The controller `volume_standby` of the crate `data` asks this module for work.

mod promotion;
mod renewal;
mod returning;

pub use promotion::{LossError, Promotion, PromotionError, UnfinishedPromotion, promoted};
pub use renewal::{Refusals, Renewal, RenewalError, TargetError};
pub(super) use returning::HomeCheck;
pub use returning::{Confirmation, Superseded, supersedes};

use super::{Cluster, Core, Known};
use crate::home;
use crate::relocate::{self, SlotWithData};
use service::{InstanceRow, Ms, NodeId, NodeLiveness, Slot, StandbyCopy, StandbyOrigin, StandbyRow, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};

/// The problem that a holder publishes if it cannot promote its copy, because that is gone.
pub const COPY_MISSING: &str = "the copy is missing on its node, so only its home or a backup has the data";

/// The rows about standby copies, and their effects on instances.
#[derive(Debug, Default)]
pub(super) struct Standbys {
    rows: BTreeMap<(NodeId, String), StandbyRow>,
    /// The true rows of the instances that get no traffic, because their volumes were superseded.
    withheld: BTreeMap<String, InstanceRow>,
    /// The home records of the table that would undo a promotion, by their keys.
    outdated: BTreeMap<String, VolumeHome>,
}

/// The replicas of one node that share volumes, and so have one standby copy.
struct Group<'a> {
    slots: Vec<SlotWithData<'a>>,
    /// The volumes, each with the number of the first replica that uses it.
    volumes: BTreeMap<String, u32>,
}

impl Group<'_> {
    /// Returns the shortest interval that one of the services asks for.
    fn every_ms(&self) -> Option<Ms> {
        self.slots.iter().filter_map(|slot| Some(slot.service.spec.standby?.every_ms)).min()
    }
}

impl Cluster {
    /// Returns the rows of all homes and holders.
    pub fn standby_rows(&self) -> impl Iterator<Item = &StandbyRow> {
        self.standbys.rows.values()
    }

    /// Returns the rows that this node has written.
    pub fn own_standby_rows(&self) -> impl Iterator<Item = &StandbyRow> {
        self.standby_rows().filter(|row| row.node == self.me)
    }

    /// Returns the newest standby copy of a volume, with the row of its holder. A copy on a live
    /// node comes first.
    #[must_use]
    pub fn standby_of(&self, home: &VolumeHome) -> Option<(&StandbyRow, &StandbyCopy)> {
        let node = home.home()?;
        let copies = self.copies_of(home).filter(|(row, _)| row.node != *node);
        copies.max_by_key(|(row, copy)| (self.is_alive(&row.node), is_current(row, copy, home), origin(copy, home)))
    }

    /// Returns the origin of the newest copy that the present home has sent.
    #[must_use]
    pub fn newest_origin(&self, home: &VolumeHome) -> Option<StandbyOrigin> {
        let current = self.copies_of(home).filter(|(row, copy)| is_current(row, copy, home));
        current.map(|(_, copy)| origin(copy, home)).max()
    }

    /// Returns all complete copies of a volume on members, also those from its earlier homes.
    fn copies_of<'a>(&'a self, home: &VolumeHome) -> impl Iterator<Item = (&'a StandbyRow, &'a StandbyCopy)> {
        let rows = self.standby_rows().filter(|row| self.is_about(row, home) && !self.is_gone(&row.node));
        rows.filter_map(|row| Some((row, row.copy.as_ref()?)))
    }

    /// Returns true if `row` is about the data of `home`. Replicas on one node share a volume.
    fn is_about(&self, row: &StandbyRow, home: &VolumeHome) -> bool {
        let named = row.volumes.get(&home.volume).and_then(|slot| self.home(&home.volume, *slot));
        named.is_some_and(|named| named.node == home.node)
    }

    /// Returns the home records of the volumes in `row`.
    fn homes_in<'a>(&'a self, row: &'a StandbyRow) -> impl Iterator<Item = &'a VolumeHome> {
        row.volumes.iter().filter_map(|(volume, slot)| self.home(volume, *slot))
    }

    /// Returns the row in which the home of a volume reports its renewals.
    pub(super) fn renewal_of(&self, home: &VolumeHome) -> Option<&StandbyRow> {
        self.standby_rows().find(|row| row.is_of_home() && row.node == home.node && self.is_about(row, home))
    }

    /// Returns the home records of a replica's volumes.
    pub(super) fn homes_of_slot(&self, known: &Known, slot: &Slot) -> Vec<&VolumeHome> {
        let mounts = home::kept(&known.row.spec, &known.row.id, slot);
        mounts.iter().filter_map(|kept| self.home(&kept.volume, slot.volume_number()?)).collect()
    }

    fn groups_at(&self, node: &NodeId) -> Vec<Group<'_>> {
        let slots = self.slots_with_data(node);
        let group = |slots: Vec<&SlotWithData<'_>>| {
            let names: BTreeSet<&String> = slots.iter().flat_map(|slot| &slot.volumes).collect();
            let mut volumes = BTreeMap::new();
            for row in self.homes().filter(|row| row.home() == Some(node) && names.contains(&row.volume)) {
                volumes.entry(row.volume.clone()).or_insert(row.slot);
            }
            // A host folder of a service without a standby stays behind.
            volumes.retain(|volume: &String, _| !volume.starts_with('/'));
            volumes
        };
        let groups = relocate::groups(&slots).into_iter();
        groups
            .map(|slots| Group { volumes: group(slots.clone()), slots: slots.into_iter().cloned().collect() })
            .collect()
    }

    fn group_of(&self, home: &VolumeHome) -> Option<Group<'_>> {
        self.groups_at(home.home()?).into_iter().find(|group| group.volumes.contains_key(&home.volume))
    }

    fn is_alive(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|node| node.liveness == NodeLiveness::Alive)
    }

    /// Returns true if the volume's home is alive and does not miss the data.
    fn is_intact(&self, home: &VolumeHome) -> bool {
        home.home().is_some_and(|node| self.is_alive(node)) && !self.is_data_lost(home)
    }
}

impl Core {
    pub(super) fn volume_standby_changed(&mut self, node: NodeId, key: String, row: Option<StandbyRow>) {
        self.cluster.version += 1;
        if node == self.me && row.is_none() {
            // An instance may no longer need a confirmation.
            self.all_own_dirty();
        }
        match row {
            Some(row) => drop(self.cluster.standbys.rows.insert((node, key), row)),
            None => drop(self.cluster.standbys.rows.remove(&(node, key))),
        }
    }

    /// Returns the node name and the time of the standby copy of a volume that has lost its data.
    /// The time is unknown if the home may still renew the copy on the other side of a partition.
    #[must_use]
    pub fn remaining_copy(&self, home: &VolumeHome) -> Option<(String, Option<Ms>)> {
        let (row, copy) = self.standby_of(home).filter(|_| self.is_data_lost(home))?;
        let is_known = self.is_alive(&row.node) || self.side.is_majority();
        Some((self.name_of(&row.node), is_known.then_some(copy.as_of_ms)))
    }
}

/// Returns true if a copy was sent by the volume's present home.
fn is_current(row: &StandbyRow, copy: &StandbyCopy, home: &VolumeHome) -> bool {
    home.home() == Some(&row.home) && origin(copy, home).since_ms >= home.since_ms
}

/// Orders the copies of a volume by age, without comparing the clocks of their holders.
fn origin(copy: &StandbyCopy, home: &VolumeHome) -> StandbyOrigin {
    copy.origins.get(&home.volume).copied().unwrap_or_default()
}

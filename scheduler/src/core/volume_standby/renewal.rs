//! Chooses the holder of a standby copy, and decides which copies may be replaced or removed.

use super::{Group, is_current, origin};
use crate::core::{Cluster, Core};
use crate::home;
use crate::place::allowed;
use crate::relocate;
use service::{
    Availability, Ms, Node, NodeId, NodeLiveness, Slot, StandbyOrigin, StandbyOrigins, StandbyRow, VolumeHome,
};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;

/// A holder that is down keeps its place this long, so that a reboot causes no second full copy.
const HOLDER_DOWN_MS: Ms = 120_000;

/// The reason why each of these nodes has just refused a copy.
pub type Refusals = BTreeMap<NodeId, String>;

/// Local volumes that need a standby copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// This node's row about them. It is new if the table has none.
    pub row: StandbyRow,
    pub every_ms: Ms,
    /// The origin that each volume has before its first renewal at this home.
    pub first: StandbyOrigins,
    /// The images that the holder needs to start the replicas.
    pub images: BTreeSet<String>,
    /// True if there is no copy, if its holder's disk has gone back to an earlier state, or if
    /// another volume there would block its promotion.
    pub is_urgent: bool,
}

/// The reason why no node can take a standby copy now.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TargetError {
    #[error("the volumes have no replica")]
    NoReplica,
    #[error("the replica has no volume")]
    NoVolume,
    #[error("its node {holder} does not answer")]
    HolderSilent { holder: String },
    #[error("the mesh has no other node")]
    NoOtherNode,
    #[error("{}", reasons.join("; "))]
    NoneFits { reasons: Vec<String> },
}

/// The reason why the data of a node must not replace a standby copy.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RenewalError {
    #[error("{sender} is not the home of volume {volume}")]
    NotHome { sender: String, volume: String },
    #[error("{sender} misses the data of volume {volume}")]
    DataMissing { sender: String, volume: String },
    #[error("volume {volume} on {sender} is older than its standby on {holder}, which is kept")]
    Older { sender: String, volume: String, holder: String },
}

impl Cluster {
    /// Returns the groups of local volumes that need a standby copy.
    #[must_use]
    pub fn renewals(&self) -> Vec<Renewal> {
        if self.services.values().all(|known| known.service.spec.standby.is_none()) {
            return Vec::new();
        }
        let renewal = |group: Group<'_>| {
            let every_ms = group.every_ms()?;
            let images = group.slots.iter().map(|slot| slot.service.spec.template.container.image.clone()).collect();
            let node = self.me.clone();
            let home = self.me.clone();
            let new = StandbyRow { v: 1, node, home, volumes: group.volumes, target: None, copy: None, problem: None };
            let first_of =
                |home: &VolumeHome| (home.volume.clone(), StandbyOrigin { since_ms: home.since_ms, serial: 0 });
            let first: StandbyOrigins = self.homes_in(&new).map(first_of).collect();
            let stored = self.standbys.rows.get(&(self.me.clone(), new.key()));
            let row = stored.filter(|stored| stored.volumes == new.volumes).cloned().unwrap_or(new);
            let is_blocked = |id| self.nodes.get(id).is_some_and(|node| self.has_namesake(&row, node).is_some());
            let lacks_copy = |home: &VolumeHome| {
                self.standby_of(home).is_none_or(|(holder, copy)| copy.has_gone_back || is_blocked(&holder.node))
            };
            let is_urgent = self.homes_in(&row).any(lacks_copy);
            (!first.is_empty()).then_some(Renewal { row, every_ms, first, images, is_urgent })
        };
        self.groups_at(&self.me).into_iter().filter_map(renewal).collect()
    }

    /// Returns true while the volumes of `row` are moved or installed, and so need no renewal.
    #[must_use]
    pub fn is_in_transit(&self, row: &StandbyRow) -> bool {
        self.homes_in(row).any(|home| home.moving_to.is_some() || self.is_being_promoted(home))
    }

    /// Returns true if the home could replace this node's copy in `row`, and is not moving there.
    #[must_use]
    pub fn can_renew(&self, row: &StandbyRow) -> bool {
        let is_elsewhere = |home: &VolumeHome| home.node != self.me && home.moving_to.as_ref() != Some(&self.me);
        self.homes_in(row).all(|home| self.is_intact(home) && is_elsewhere(home))
    }

    /// Returns the reason why `node` could not turn a copy of the volumes in `row` into volumes.
    pub(super) fn has_namesake(&self, row: &StandbyRow, node: &Node) -> Option<String> {
        // A move of these very volumes does not count, because their home may fail before it ends.
        let arrives = |home: &VolumeHome| home.moving_to.as_ref() == Some(&node.id) && home.node != row.home;
        let names = |home: &VolumeHome| home.home() == Some(&node.id) || arrives(home);
        let is_taken = |volume: &&String| {
            node.facts.volumes.as_ref().is_some_and(|volumes| volumes.contains_key(*volume))
                || self.homes().any(|home| home.volume == **volume && names(home))
        };
        row.volumes.keys().find(is_taken).map(|volume| format!("it has another volume {volume}"))
    }

    /// Checks that the node `row.home` may replace the standby copies of the volumes in `row`, with
    /// data that has the given `origins`. Both the home and the holder check this.
    ///
    /// # Errors
    /// The reason why the data must not replace them.
    pub fn check_renewal(&self, row: &StandbyRow, origins: &StandbyOrigins) -> Result<(), RenewalError> {
        let sender = self.name_of(&row.home);
        for (volume, slot) in &row.volumes {
            let home = self.home(volume, *slot).filter(|home| home.home() == Some(&row.home));
            let offered = origins.get(volume).copied().unwrap_or_default();
            let home = home.filter(|home| home.since_ms <= offered.since_ms);
            let Some(home) = home else { return Err(RenewalError::NotHome { sender, volume: volume.clone() }) };
            if self.missing_data(home).is_some() {
                return Err(RenewalError::DataMissing { sender, volume: volume.clone() });
            }
            let mut copies = self.copies_of(home).filter(|(holder, copy)| is_current(holder, copy, home));
            if let Some((holder, _)) = copies.find(|(_, copy)| origin(copy, home) > offered) {
                return Err(RenewalError::Older { sender, volume: volume.clone(), holder: self.name_of(&holder.node) });
            }
        }
        Ok(())
    }

    /// Returns this node's rows that can be deleted, together with their copies.
    #[must_use]
    pub fn obsolete_standbys(&self) -> Vec<StandbyRow> {
        if self.own_standby_rows().next().is_none() || self.repair.is_pending || !self.unreadable.is_empty() {
            return Vec::new();
        }
        let renewals = self.renewals();
        let is_obsolete = |row: &&StandbyRow| match row.is_of_home() {
            true => renewals.iter().all(|renewal| renewal.row.key() != row.key()),
            false => self.is_copy_obsolete(row),
        };
        self.own_standby_rows().filter(is_obsolete).cloned().collect()
    }

    /// A copy is removed only while the home is known to have the data, or after `volume rm`.
    fn is_copy_obsolete(&self, row: &StandbyRow) -> bool {
        // `volume rm` leaves a record without a home if a former home still has old data.
        let is_removed = |home: &VolumeHome| home.home().is_none() && home.given_up.is_none();
        let homes: Vec<&VolumeHome> = self.homes_in(row).filter(|home| !is_removed(home)).collect();
        let is_safe =
            |home: &&VolumeHome| self.is_intact(home) && home.moving_to.is_none() && !self.is_being_promoted(home);
        if !homes.iter().all(is_safe) {
            return false;
        }
        let Some(copy) = &row.copy else {
            let is_sent = |other: &StandbyRow| other.key() == row.key() && other.target.as_ref() == Some(&self.me);
            return !homes.iter().filter_map(|home| self.renewal_of(home)).any(is_sent);
        };
        let has_newer = |home: &VolumeHome| {
            self.copies_of(home).any(|(other, newer)| {
                let is_newer = !is_current(row, copy, home) || origin(newer, home) > origin(copy, home);
                self.is_alive(&other.node) && is_current(other, newer, home) && is_newer
            })
        };
        homes.iter().all(|home| home.node == self.me || !self.wants_standby(home) || has_newer(home))
    }

    /// Returns true if a service with a standby mounts the volume, even if it is scaled to zero.
    fn wants_standby(&self, home: &VolumeHome) -> bool {
        let mounts = |row: &service::ServiceRow| {
            home::kept(&row.spec, &row.id, &Slot::Number(home.slot)).iter().any(|kept| kept.volume == home.volume)
        };
        self.services().any(|(row, _)| row.spec.standby.is_some() && mounts(row))
            || self.group_of(home).is_some_and(|group| group.every_ms().is_some())
    }
}

impl Core {
    /// Chooses the node for the next copy of the volumes in this node's `row`. The last target
    /// stays while it qualifies, but yields to a node at another site if it is at this one.
    ///
    /// # Errors
    /// The reason why no node can take the copy now.
    pub fn standby_target(&self, row: &StandbyRow, refusals: &Refusals, now: Ms) -> Result<NodeId, TargetError> {
        let homes: Vec<&VolumeHome> = self.homes_in(row).collect();
        let group = homes.first().and_then(|home| self.group_of(home)).ok_or(TargetError::NoReplica)?;
        let refusal = |node: &Node| refusals.get(&node.id).cloned().or_else(|| self.has_namesake(row, node));
        let holder = homes.first().and_then(|home| self.standby_of(home)).map(|(holder, _)| &holder.node);
        let keeps_place = |node: &&Node| {
            let is_back_soon = node.liveness != NodeLiveness::Left && now < node.silent_since_ms + HOLDER_DOWN_MS;
            (node.liveness == NodeLiveness::Alive || is_back_soon)
                && node.policy.availability != Availability::Drain
                && !node.fitness().has_failed()
                && group.slots.iter().all(|slot| allowed(slot.service, node).is_ok())
                && refusal(node).is_none()
        };
        let mut slots = group.slots.clone();
        for slot in &mut slots {
            slot.volumes.retain(|volume| row.volumes.contains_key(volume));
        }
        let site = self.nodes.get(&self.me).map(|node| &node.facts.site);
        let choose = |is_elsewhere: bool| {
            let fits = |node: &&Node| node.id != self.me && (!is_elsewhere || Some(&node.facts.site) != site);
            let nodes: Vec<&Node> =
                self.trusted().filter(|it| it.liveness != NodeLiveness::Left).filter(fits).collect();
            relocate::plan(&slots, nodes.iter().copied(), &mut self.usage.used.clone(), |node, _| refusal(node))
        };
        let present = row.target.iter().chain(holder).filter_map(|id| self.nodes.get(id)).find(keeps_place);
        let plan = match present {
            Some(node) if Some(&node.facts.site) != site => return stay_on(node),
            Some(node) => match choose(true) {
                Err(_) => return stay_on(node),
                plan => plan,
            },
            None => choose(true).or_else(|_| choose(false)),
        };
        match plan {
            Ok(plan) => plan.into_values().next().ok_or(TargetError::NoVolume),
            Err(error) if error.source.total == 0 => Err(TargetError::NoOtherNode),
            Err(error) => {
                Err(TargetError::NoneFits { reasons: [vec![error.source.to_string()], error.refusals].concat() })
            }
        }
    }
}

fn stay_on(holder: &Node) -> Result<NodeId, TargetError> {
    match holder.liveness {
        NodeLiveness::Alive => Ok(holder.id.clone()),
        _ => Err(TargetError::HolderSilent { holder: holder.name().to_owned() }),
    }
}

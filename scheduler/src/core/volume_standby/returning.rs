//! Keeps a home from serving its old data after its standby copy was promoted.
//!
//! - A home starts no replica on a volume with a standby before other nodes have confirmed that it
//!   is still the home, and that no copy is newer than its data. Its own table may be outdated.
//! - Nodes that know of the promotion send no traffic to a container that still runs there.
//! - A record that the former home's side wrote without knowing of the promotion does not undo it.
//! - The former home renames its volume, and keeps it. So does the source of a move that could not
//!   do that at once, because its disk was read-only.

use crate::core::{Cluster, Core, Duties, Known};
use service::{InstanceRow, Ms, NodeFitness, NodeId, Phase, VolumeHome};
use std::collections::BTreeSet;

/// The progress of the confirmation that a local instance needs before it starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::core) enum HomeCheck {
    #[default]
    NotAsked,
    Awaited {
        since_ms: Ms,
    },
    Confirmed,
}

/// The question whether this node is still the home of an instance's volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Confirmation {
    pub instance: String,
    /// The name of the service, if the instance has a lease.
    pub single: Option<String>,
    /// The records in this node's table.
    pub homes: Vec<VolumeHome>,
    /// The other members that are alive, the holders first.
    pub peers: Vec<NodeId>,
    /// The members that may have a copy.
    pub holders: BTreeSet<NodeId>,
    /// The number of members, with this node.
    members: usize,
}

impl Confirmation {
    /// Returns true if it is enough that the nodes in `agreed` know of no promotion: they are all
    /// the holders, or more than half of the members together with this node.
    #[must_use]
    pub fn is_enough(&self, agreed: &BTreeSet<NodeId>) -> bool {
        self.holders.is_subset(agreed) || 2 * (agreed.len() + 1) > self.members
    }
}

/// A volume that has another home now. A local volume of its name may be this node's old copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superseded {
    pub volume: String,
    /// The name of the present home.
    pub by: String,
    /// The `since_ms` of the present home. A standby mark from before it proves an old copy.
    pub since_ms: Ms,
    /// The end of this node's time as the home, or 0 if that is forgotten. A service's volume that
    /// was created before it is an old copy too.
    pub left_ms: Ms,
    /// True if the data has left by a move, and not by a promotion.
    pub has_moved: bool,
    /// True if this node has data under that name. It can return late, with its disk.
    pub is_listed: bool,
}

/// Returns the time at which the home that began at `since_ms` was followed by the next one.
fn end_of(home: &VolumeHome, since_ms: Ms) -> Ms {
    let promoted = home.promotions.iter().flat_map(|all| all.replaced.values().chain([&all.last_ms]));
    home.moved_from.values().chain(promoted).copied().filter(|at| *at > since_ms).min().unwrap_or(home.since_ms)
}

/// Returns true if `later` records a promotion that has replaced the home in `mine`, or a home
/// that has since moved its data there.
#[must_use]
pub fn supersedes(later: &VolumeHome, mine: &VolumeHome) -> bool {
    let mut homes = mine.moved_from.iter().chain([(&mine.node, &mine.since_ms)]);
    (&later.volume, later.slot) == (&mine.volume, mine.slot)
        && homes.any(|(node, since_ms)| later.replaced(node) == Some(*since_ms))
}

impl Cluster {
    fn local_homes(&self, known: &Known, row: &InstanceRow) -> Vec<&VolumeHome> {
        let mut homes = self.homes_of_slot(known, &row.slot);
        homes.retain(|home| home.home() == Some(&self.me));
        homes
    }

    fn runs_on_superseded(&self, row: &InstanceRow) -> bool {
        let is_superseded = |home: &&VolumeHome| home.node != row.node && home.replaced(&row.node).is_some();
        let known = self.services.get(&row.service).filter(|_| row.node != self.me && row.phase == Phase::Running);
        known.is_some_and(|known| self.homes_of_slot(known, &row.slot).iter().any(is_superseded))
    }

    /// Returns the records of the table that would undo a promotion, each with the right one.
    #[must_use]
    pub fn outdated_homes(&self) -> Vec<(VolumeHome, VolumeHome)> {
        let pair = |row: &VolumeHome| Some((row.clone(), self.home(&row.volume, row.slot)?.clone()));
        self.standbys.outdated.values().filter_map(pair).collect()
    }

    /// Returns the local volumes that must be renamed. Until the new home has the data, they keep
    /// their names, so that `volume adopt` can put them to use again.
    #[must_use]
    pub fn superseded_volumes(&self) -> Vec<Superseded> {
        let me = self.nodes.get(&self.me);
        let listed = me.and_then(|node| node.facts.volumes.as_ref());
        // A copy that an operator has given up keeps its name too.
        let needs_name = |home: &VolumeHome| {
            home.home() == Some(&self.me)
                || home.moving_to.as_ref() == Some(&self.me)
                || (home.left.contains(&self.me) && home.replaced(&self.me).is_none())
        };
        let superseded = |home: &VolumeHome| {
            // A node that has been the home again since its replacement is no longer in `left`.
            let is_replaced = home.left.contains(&self.me);
            let had = if is_replaced { home.replaced(&self.me) } else { home.moved_from.get(&self.me).copied() };
            let is_listed = listed.is_some_and(|volumes| volumes.contains_key(&home.volume));
            // A promotion forgets the moves before it.
            let may_be_old = had.is_some() || (is_listed && home.promotions.is_some());
            let is_due = may_be_old && self.is_intact(home) && !self.rows_of(&home.volume).any(needs_name);
            is_due.then(|| Superseded {
                volume: home.volume.clone(),
                by: self.name_of(&home.node),
                since_ms: home.since_ms,
                left_ms: had.map_or(0, |since_ms| end_of(home, since_ms)),
                has_moved: had.is_some() && !is_replaced,
                is_listed,
            })
        };
        // The rename is tried only once.
        let can_rename = me.is_none_or(|node| node.fitness() == NodeFitness::Fit);
        self.homes().filter(|_| can_rename).filter_map(superseded).collect()
    }
}

impl Duties {
    pub(in crate::core) fn home_confirmed(&mut self, cluster: &Cluster, id: &str) {
        if let (Some(own), Some(row)) = (self.own.get_mut(id), cluster.instances.get(id)) {
            own.home_check = HomeCheck::Confirmed;
            self.dirty.insert(row.service.clone());
        }
    }

    /// Returns the local instances that wait for a confirmation, each with the start of its wait.
    pub(in crate::core) fn unconfirmed<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> impl Iterator<Item = (&'a InstanceRow, Ms)> {
        self.own.iter().filter_map(|(id, own)| match own.home_check {
            HomeCheck::Awaited { since_ms } => {
                Some((cluster.instance(id).filter(|row| row.phase < Phase::Running)?, since_ms))
            }
            HomeCheck::NotAsked | HomeCheck::Confirmed => None,
        })
    }
}

impl Core {
    /// Returns false while a local instance waits for [`Event::HomeConfirmed`](crate::core::Event).
    pub(in crate::core) fn is_home_confirmed(&mut self, known: &Known, row: &InstanceRow) -> bool {
        let has_standby = |home: &&VolumeHome| {
            known.service.spec.standby.is_some() || self.renewal_of(home).is_some() || self.is_being_promoted(home)
        };
        if !self.local_homes(known, row).iter().any(has_standby) {
            self.duties.own.entry(row.id.clone()).or_default().home_check = HomeCheck::NotAsked;
            return true;
        }
        let check = &mut self.duties.own.entry(row.id.clone()).or_default().home_check;
        if *check == HomeCheck::NotAsked {
            *check = HomeCheck::Awaited { since_ms: self.cluster.now };
            self.cluster.version += 1;
        }
        *check == HomeCheck::Confirmed
    }

    /// Returns the confirmations that local instances wait for.
    #[must_use]
    pub fn confirmations(&self) -> Vec<Confirmation> {
        let confirmation = |(row, _): (&InstanceRow, Ms)| {
            let known = self.duties.known_for(&self.cluster, row).or_else(|| self.former(row))?;
            let homes = self.local_homes(&known, row);
            if homes.is_empty() || homes.iter().any(|home| self.is_being_promoted(home)) {
                return None;
            }
            let targets = homes.iter().filter_map(|home| self.renewal_of(home)?.target.as_ref());
            let copies = homes.iter().flat_map(|home| self.copies_of(home)).map(|(holder, _)| &holder.node);
            // An evicted holder counts, because it may have been the home in between.
            let holders: BTreeSet<NodeId> = targets.chain(copies).filter(|node| **node != self.me).cloned().collect();
            let members: Vec<&NodeId> = self.trusted().map(|node| &node.id).filter(|id| !self.is_gone(id)).collect();
            let is_peer = |id: &&NodeId| **id != self.me && self.is_alive(id);
            let mut peers: Vec<NodeId> = members.iter().copied().filter(is_peer).cloned().collect();
            peers.sort_by_key(|id| !holders.contains(id));
            Some(Confirmation {
                instance: row.id.clone(),
                single: row.lease.as_ref().map(|_| row.service.clone()),
                homes: homes.into_iter().cloned().collect(),
                peers,
                holders,
                members: members.len(),
            })
        };
        self.duties.unconfirmed(&self.cluster).filter_map(confirmation).collect()
    }

    /// Returns the row of another node's instance as this node treats it. An instance on a
    /// superseded home counts as stopping, which takes it out of all routes, before its node knows.
    pub(in crate::core) fn withhold_if_superseded(&mut self, row: InstanceRow) -> InstanceRow {
        self.cluster.standbys.withheld.remove(&row.id);
        if !self.runs_on_superseded(&row) {
            return row;
        }
        let shown =
            InstanceRow { phase: Phase::Stopping, message: "its standby was promoted".to_owned(), ..row.clone() };
        self.cluster.standbys.withheld.retain(|id, _| self.cluster.instances.contains_key(id));
        self.cluster.standbys.withheld.insert(row.id.clone(), row);
        shown
    }

    /// Applies [`Self::withhold_if_superseded`] again after a promotion has appeared or vanished.
    pub(in crate::core) fn review_superseded(&mut self) {
        let withheld =
            self.cluster.standbys.withheld.values().filter(|row| self.cluster.instances.contains_key(&row.id));
        let rows: Vec<InstanceRow> =
            self.instances().filter(|row| self.runs_on_superseded(row)).chain(withheld).cloned().collect();
        rows.into_iter().for_each(|row| self.instance_changed(row));
    }

    /// Returns true if a new record was written without knowing of a promotion, and notes that.
    /// The table prefers the later write, even that of a cut-off home which gives up a move.
    pub(in crate::core) fn rejects_home(&mut self, row: &VolumeHome) -> bool {
        let key = VolumeHome::key(&row.volume, row.slot);
        let last_ms = |home: &VolumeHome| home.promotions.as_ref().map(|all| all.last_ms);
        // That side may also have adopted other data. Only the present home can tell such a record
        // from that of a new volume, because it would have seen the removal of the old one.
        let is_unaware = |known: &VolumeHome| known.home() == Some(&self.me) && last_ms(row) < last_ms(known);
        let is_outdated =
            self.home(&row.volume, row.slot).is_some_and(|known| supersedes(known, row) || is_unaware(known));
        if is_outdated {
            self.cluster.standbys.outdated.insert(key, row.clone());
            self.cluster.version += 1;
        } else {
            self.cluster.standbys.outdated.remove(&key);
        }
        is_outdated
    }
}

//! Resolves conflicts between concurrent edits of a service.
//!
//! The scheduler remembers each version that lost a conflict until an operator acknowledges it, and
//! emits [`Action::Settle`] to write the winning version. Nodes wait for different times before
//! they do so, so that normally only one of them writes.

use super::{Action, Core, Known};
use crate::condition::{Condition, Kind, SubjectType};
use crate::conflict::{LostVersion, settle, settled};
use crate::steward::{PATIENCE_MS, Rank};
use service::{Ms, Node, NodeLiveness, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of discarded service versions that the scheduler keeps in memory. The limit does
/// not affect the replicated conflict table.
const LOST_MAX: usize = 1_024;
/// Delay before writing a conflict's winning version again, if the first write has not taken
/// effect.
const SETTLE_AGAIN_MS: Ms = 2_000;

/// Tracks the versions of services that lost a conflict with a concurrent edit.
#[derive(Debug, Default)]
pub(super) struct Conflicts {
    lost: BTreeMap<String, LostVersion>,
    /// The ids of the table's conflicts about other rows than services.
    pub(super) others: BTreeSet<String>,
    /// Services with an unresolved edit conflict, each with the time at which this node will write
    /// the winning version.
    pub(super) open: BTreeMap<String, Ms>,
}

impl Core {
    pub(super) fn conflict_seen(&mut self, version: LostVersion) {
        if self.conflicts.lost.contains_key(&version.id) {
            return;
        }
        let name = version.service.clone();
        let writer = self.name_of(&version.writer);
        let what = if version.row.is_some() { "a version" } else { "the removal" };
        let id = version.id.clone();
        let counts = self.cluster.services.get(&name).is_none_or(|known| version.counts(&known.row));
        self.conflicts.lost.insert(id.clone(), version);
        while self.conflicts.lost.len() > LOST_MAX {
            self.conflicts.lost.pop_first();
        }
        if counts {
            let text = format!(
                "{what} of {name} written on {writer} lost to another one written at the same time; compare them: \
                 shoal mesh conflicts inspect {id}"
            );
            self.note("conflict", &name, text);
        }
        self.touch(&name);
    }

    pub(super) fn conflict_gone(&mut self, id: &str) {
        self.conflicts.others.remove(id);
        if let Some(version) = self.conflicts.lost.remove(id) {
            self.touch(&version.service);
        }
    }

    /// Returns the versions of a service that lost an edit conflict and that no operator has
    /// acknowledged yet.
    pub fn conflicts(&self, name: &str) -> impl Iterator<Item = &LostVersion> {
        let stands = self.services.get(name).map(|known| &known.row);
        let of_it = self.conflicts.lost.values().filter(move |version| version.service == name);
        of_it.filter(move |version| stands.is_none_or(|row| version.counts(row)))
    }

    /// Returns the condition for all conflicts that no existing service shows.
    pub(super) fn other_conflicts(&self) -> Option<Condition> {
        let of_removed = self.lost_versions().filter(|version| !self.services.contains_key(&version.service));
        let count = self.conflicts.others.len() + of_removed.count();
        (count > 0).then(|| {
            let cause = format!("{count} write conflicts are unresolved, besides any that are listed for services");
            Condition::new(Kind::WriteConflict, SubjectType::Mesh.named("mesh"), &cause)
                .remedy("review them: shoal mesh conflicts ls; then, for each: shoal mesh conflicts resolve ID")
        })
    }

    /// Returns true while the winner of a conflict between edits of a service is not written.
    #[must_use]
    pub fn has_open_conflicts(&self) -> bool {
        self.conflicts.open.keys().any(|name| self.services.contains_key(name))
    }

    /// Returns the versions of all services, also of removed ones, that lost an edit conflict.
    pub fn lost_versions(&self) -> impl Iterator<Item = &LostVersion> {
        self.conflicts.lost.values()
    }

    /// Adds the data needed for conflict resolution to a new version of a service: the number of
    /// mesh members that this node sees alive, and the earlier conflicting edits that the new
    /// version supersedes. Also sets the row's format version.
    pub fn sign(&self, row: &mut ServiceRow) {
        row.set_version();
        // A node that has just started takes all members for alive, although it has reached none.
        let is_seen = |node: &&Node| node.liveness == NodeLiveness::Alive && !self.startup.is_behind;
        let alive = self.nodes.values().filter(|node| is_seen(node) || node.id == self.me);
        row.seen_alive = u32::try_from(alive.filter(|node| self.is_trusted(&node.id)).count()).unwrap_or(u32::MAX);
        row.settled = settled(self.conflicts.lost.values().filter(|version| version.service == row.spec.name));
    }

    /// Resolves a conflict between concurrent edits of the service by writing the winning version.
    ///
    /// Every node calls this. To avoid duplicate writes, a node first waits for a time proportional
    /// to `rank`, its position in the service's failover order.
    ///
    /// Returns the time of the next attempt, or `None` if there is no conflict. The caller suspends
    /// rolling updates until that time.
    pub(super) fn settle_conflict(&mut self, known: &Known, rank: Rank) -> Option<Ms> {
        let name = known.row.spec.name.clone();
        let now = self.now;
        let lost = self.conflicts.lost.values().filter(|version| version.service == name);
        let members = self.trusted().filter(|node| node.liveness != NodeLiveness::Left).count();
        let Some(settlement) = settle(&known.row, lost, members) else {
            self.conflicts.open.remove(&name);
            return None;
        };
        let turn = rank.turn_at(now, PATIENCE_MS);
        let at = self.conflicts.open.entry(name.clone()).or_insert(turn);
        if now < *at {
            return Some(*at);
        }
        let again = now + SETTLE_AGAIN_MS;
        *at = again;
        let which = if settlement.lost.is_some() { "is restored" } else { "is kept" };
        let anew = if settlement.anew { "; its replicas are placed anew" } else { "" };
        let text = format!(
            "two versions were written at the same time: the one whose writer saw {} members alive {which}{anew}",
            settlement.row.seen_alive
        );
        self.note("conflict", &name, text);
        self.actions.push_back(Action::Settle(Box::new(known.row.clone()), Box::new(settlement)));
        Some(again)
    }
}

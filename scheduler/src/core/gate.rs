//! Delays decisions after startup, so that state that has not arrived yet is not mistaken for
//! missing state.
//!
//! A node manages its own instances once it has loaded its tables and listed its containers
//! ([`Core::ready`]). It places instances and routes traffic once it has also heard from the other
//! nodes ([`Core::settled`]).

use super::{Core, Event};
use crate::model::{InstanceRow, Ms, Node, NodeLiveness, Phase};
use crate::port::Observed;

/// Maximum time that a starting node waits for the rows of other live nodes before it places
/// instances and routes traffic.
const SETTLE_MS_MAX: Ms = 3_000;
/// Extra wait after the last node's facts arrive, so that the rows sent with them arrive too.
const SETTLE_MS: Ms = 250;

/// Time before a container without a row is removed. The row may have been lost from the local
/// disk, in which case other nodes replicate it back. For a running container, the time counts only
/// from when another node is reachable.
const UNKNOWN_CONTAINER_MS: Ms = 10_000;

/// Startup progress of this node.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// True once all rows on the local disk are loaded.
    tables_read: bool,
    /// True once the engine has reported all local containers.
    listed: bool,
    /// Deferred reports of containers that have no row yet.
    early: Vec<(String, Observed)>,
    /// Time since which another node has been reachable. Updated only while `early` is not empty.
    heard_since: Option<Ms>,
    /// True once the warning about containers without a row has been published.
    told: bool,
    /// Time at which the facts of all live nodes had arrived.
    told_since: Option<Ms>,
    /// Time at which this node first knew everything it needs for placing and routing.
    settled_since: Option<Ms>,
    /// Time of the next check.
    pub(super) wake: Option<Ms>,
}

impl Core {
    /// Returns true once this node has loaded its rows and listed its containers. The scheduler
    /// makes no decisions before that.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.gate.tables_read && self.gate.listed
    }

    /// Returns true once the other nodes' rows have arrived, or the wait for them has timed out.
    #[must_use]
    pub fn settled(&self) -> bool {
        self.gate.settled_since.is_some()
    }

    /// Returns the time at which this node began to place and route.
    pub(super) fn settled_since(&self) -> Option<Ms> {
        self.gate.settled_since
    }

    pub(super) fn containers_listed(&mut self) {
        self.gate.listed = true;
        if self.ready() {
            self.missing_containers();
        }
    }

    pub(super) fn tables_read(&mut self) {
        self.gate.tables_read = true;
        self.judge_early();
        if self.ready() {
            self.missing_containers();
        }
    }

    /// Reprocesses the deferred reports of containers without a row.
    fn judge_early(&mut self) {
        for (id, seen) in std::mem::take(&mut self.gate.early) {
            self.container_seen(&id, seen);
        }
    }

    /// Defers a container report if the container's row may still arrive. Returns true if deferred.
    pub(super) fn too_early(&mut self, id: &str, seen: &Observed) -> bool {
        let judged = self.gate.tables_read && self.judged_at(seen).is_some_and(|at| self.now >= at);
        if judged || self.instances.contains_key(id) {
            return false;
        }
        self.gate.early.retain(|(known, _)| known != id);
        self.gate.early.push((id.to_owned(), seen.clone()));
        true
    }

    /// Returns the time at which a container without a row counts as orphaned. Returns `None` for a
    /// running container while no other node is reachable.
    fn judged_at(&self, seen: &Observed) -> Option<Ms> {
        let runs = !matches!(seen, Observed::Ended { .. } | Observed::NoImage { .. });
        let since = if runs { self.gate.heard_since } else { Some(self.begun) };
        since.map(|since| since + UNKNOWN_CONTAINER_MS)
    }

    /// Removes containers without a row whose grace period has expired.
    fn check_unknown_containers(&mut self) {
        let heard = |node: &Node| node.id != self.me && node.liveness == NodeLiveness::Alive && node.facts.v != 0;
        if !self.nodes.values().any(heard) {
            self.gate.heard_since = None;
        } else if self.gate.heard_since.is_none() {
            self.gate.heard_since = Some(self.now);
        }
        let next = |core: &Self| core.gate.early.iter().filter_map(|(_, seen)| core.judged_at(seen)).min();
        if next(self).is_some_and(|at| self.now >= at) {
            self.judge_early();
        }
        self.gate.wake = next(self);
        let count = self.gate.early.len();
        if count > 0 && self.gate.wake.is_none() && self.now >= self.begun + UNKNOWN_CONTAINER_MS && !self.gate.told {
            self.gate.told = true;
            let text = "running service containers are missing from this node's table: they are left alone until \
                        another node is reached";
            let me = self.me.clone();
            self.note("stranger", &me, format!("{count} {text}"));
        }
    }

    /// Handles the row of a local instance that another node sent after startup, for example after
    /// a disk restore. Adopts the instance's container, or ends the instance if the container is
    /// gone.
    pub(super) fn late_row(&mut self, row: &InstanceRow) {
        if row.node == self.me
            && let Some(at) = self.gate.early.iter().position(|(id, _)| *id == row.id)
        {
            let (id, seen) = self.gate.early.remove(at);
            self.container_seen(&id, seen);
            return;
        }
        let had_one = matches!(row.phase, Phase::Running | Phase::Stopping);
        if self.ready() && row.node == self.me && had_one && !self.own.get(&row.id).is_some_and(|own| own.seen) {
            let message = "its container is gone".to_owned();
            let seen = Observed::Ended { code: None, message };
            self.handle(self.now, Event::Container { id: row.id.clone(), seen });
        }
    }

    /// Checks whether this node has enough state to start placing instances and routing traffic.
    pub(super) fn settle(&mut self) {
        self.gate.wake = None;
        if self.ready() && !self.gate.early.is_empty() {
            self.check_unknown_containers();
        }
        if self.settled() || !self.ready() {
            return;
        }
        let mut others = self
            .nodes
            .values()
            .filter(|node| node.id != self.me && matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
            .peekable();
        let alone = others.peek().is_none();
        let told = others.all(|node| node.facts.v != 0);
        if told {
            self.gate.told_since.get_or_insert(self.now);
        } else {
            self.gate.told_since = None;
        }
        let latest = self.begun + SETTLE_MS_MAX;
        let at = self.gate.told_since.map_or(latest, |since| latest.min(since + SETTLE_MS));
        if alone || self.now >= at {
            self.gate.settled_since = Some(self.now);
            self.all_dirty();
        } else {
            self.gate.wake = Some(self.gate.wake.map_or(at, |wake| wake.min(at)));
        }
    }
}

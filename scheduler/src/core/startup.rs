//! Delays decisions after startup, so that state that has not arrived yet is not mistaken for
//! missing state.
//!
//! A node watches its own instances once it has loaded its tables and listed its containers
//! ([`Core::ready`]). Everything else that acts by itself waits for one of two states:
//!
//! - [`Core::settled`] for work that keeps services alive. A node that reaches nobody gets there
//!   too, after [`ALONE_WAIT_MS`].
//! - [`Core::is_current`] for work that cannot be taken back, such as a deletion. It needs another
//!   member, and so do jobs.

use super::{Cluster, Core, Event, Known};
use crate::workload::Observed;
use service::{AbsenceKind, InstanceRow, Ms, Node, NodeId, NodeLiveness, Phase};
use std::collections::BTreeSet;

/// Time after which a starting node that reaches no member trusts the table on its own disk. It
/// allows for a network that comes up late.
pub(super) const ALONE_WAIT_MS: Ms = 20_000;
/// Further wait of a node that reaches its first member late. The other members follow in this
/// time, and must not count as lost.
const RECONNECT_MS: Ms = 2_000;
/// Maximum time that a starting node waits to receive the state of the other live nodes. After
/// that, it schedules instances and routes traffic anyway.
const SETTLE_MS_MAX: Ms = 3_000;
/// Extra wait at startup after every live node's `NodeFacts` have arrived, because those nodes'
/// instance records may still be in transit.
const SETTLE_MS: Ms = 250;
/// The time in which a node that has settled finds out which of the others are down.
const LISTEN_MS: Ms = 5_000;

/// Grace period before removing a service container that has no instance record. If the record was
/// lost from the local disk, other nodes can replicate it back in this time. For a running
/// container, the period starts only once another node is reachable.
const UNKNOWN_CONTAINER_MS: Ms = 10_000;

/// Startup progress of this node.
#[derive(Debug, Default)]
pub(super) struct Startup {
    /// True once the replicated tables have been loaded from the local disk.
    tables_read: bool,
    /// True once the engine has reported all local containers.
    listed: bool,
    /// Reported states of containers that have no instance record yet. They are processed when the
    /// record arrives or a grace period expires.
    early: Vec<(String, Observed)>,
    /// Time since which at least one other node has been reachable. Only tracked while some
    /// container is waiting for its instance record.
    peer_reachable_since: Option<Ms>,
    /// True once this node has warned about running containers that have no instance record.
    has_warned: bool,
    /// Time at which this node had received the `NodeFacts` of all other live nodes.
    all_facts_since: Option<Ms>,
    /// Time at which this node finished waiting for the other nodes' state and began to schedule
    /// instances and route traffic.
    settled_since: Option<Ms>,
    /// Time from which this node knows the liveness of the others.
    pub(super) listened_from: Option<Ms>,
    /// True while the table has not been compared with that of another member.
    pub(super) is_behind: bool,
    /// Time before which this node starts nothing, because its table is or was behind.
    held_until: Ms,
    /// The services whose rows were written since this node started, while its table is behind.
    written: BTreeSet<String>,
    /// Time at which to re-check the startup timeouts.
    pub(super) wake: Option<Ms>,
}

impl Startup {
    /// Records that a row of a service has changed. While the table is behind, this node writes no
    /// row of a job by itself, so the change shows that somebody still wants the job.
    pub(super) fn row_written(&mut self, service: &str) {
        if self.is_behind && self.tables_read {
            self.written.insert(service.to_owned());
        }
    }

    /// Returns true if no instance of the service may start, because it may have been removed.
    pub(super) fn waits_for_table(&self, cluster: &Cluster, known: &Known) -> bool {
        let spec = &known.service.spec;
        let is_job = spec.mode.is_job() || spec.schedule.is_some();
        cluster.now < self.held_until || (is_job && self.is_behind && !self.written.contains(&spec.name))
    }

    /// Returns the time at which this node finished starting up and began to schedule instances and
    /// route traffic.
    pub(super) fn settled_since(&self) -> Option<Ms> {
        self.settled_since
    }

    /// Defers the handling of a container's state if its instance record is missing but may still
    /// be loaded or replicated. Returns true if the state was deferred.
    pub(super) fn too_early(&mut self, cluster: &Cluster, id: &str, seen: &Observed) -> bool {
        let is_grace_over = self.tables_read && self.grace_ends_at(cluster, seen).is_some_and(|at| cluster.now >= at);
        if is_grace_over || cluster.instances.contains_key(id) {
            return false;
        }
        self.early.retain(|(known, _)| known != id);
        self.early.push((id.to_owned(), seen.clone()));
        true
    }

    /// Returns the time at which a container without an instance record counts as orphaned. Returns
    /// `None` for a running container while no other node is reachable, because another node may
    /// still have the record.
    fn grace_ends_at(&self, cluster: &Cluster, seen: &Observed) -> Option<Ms> {
        let since = if runs(seen) { self.peer_reachable_since } else { Some(cluster.begun) };
        since.filter(|_| !cluster.repair.is_pending).map(|since| since + UNKNOWN_CONTAINER_MS)
    }

    /// Returns true if a running container has no instance record.
    pub(super) fn runs_unknown_containers(&self) -> bool {
        self.early.iter().any(|(_, seen)| runs(seen))
    }
}

impl Core {
    /// Returns true once this node has loaded the replicated tables from disk and listed its
    /// containers. The scheduler makes no decisions before that.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.startup.tables_read && self.startup.listed
    }

    /// Returns true once this node has received the other nodes' state after startup, or has timed
    /// out waiting for it.
    #[must_use]
    pub fn settled(&self) -> bool {
        self.startup.settled_since.is_some()
    }

    /// Returns true once this node has settled and has had time to notice the nodes that are down.
    /// A starting node takes all members for alive.
    #[must_use]
    pub fn knows_liveness(&self) -> bool {
        self.startup.listened_from.is_some_and(|at| self.now >= at)
    }

    /// Returns true if this node has reason to think its table current: the table is complete, and
    /// has equalled that of another member since the start, if there is one.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.knows_liveness() && !self.startup.is_behind && !self.repair.is_pending
    }

    pub(super) fn catch_up_changed(&mut self, is_behind: bool, remembered: &BTreeSet<NodeId>) {
        if !self.settled() {
            self.startup.held_until = match is_behind {
                true => self.cluster.begun + ALONE_WAIT_MS,
                false if self.now < self.cluster.begun + SETTLE_MS_MAX => 0,
                false => self.startup.held_until.min(self.now + RECONNECT_MS),
            };
        }
        self.startup.is_behind = is_behind;
        if !is_behind {
            self.startup.written.clear();
        }
        let mut changed = Vec::new();
        for node in self.cluster.nodes.values_mut().filter(|node| node.is_remembered != remembered.contains(&node.id)) {
            node.is_remembered = !node.is_remembered;
            node.away &= node.announces(AbsenceKind::Process);
            changed.push(node.id.clone());
        }
        changed.iter().for_each(|node| self.review_absence(node));
        self.all_dirty();
    }

    pub(super) fn containers_listed(&mut self) {
        self.startup.listed = true;
        if self.ready() {
            self.missing_containers();
        }
    }

    pub(super) fn tables_read(&mut self) {
        self.startup.tables_read = true;
        self.judge_early();
        if self.ready() {
            self.missing_containers();
        }
    }

    /// Reprocesses the container states that were deferred because the container had no instance
    /// record.
    fn judge_early(&mut self) {
        for (id, seen) in std::mem::take(&mut self.startup.early) {
            self.container_seen(&id, seen);
        }
    }

    /// Removes the containers that still have no instance record at the end of their grace period.
    fn check_unknown_containers(&mut self) {
        let is_reachable_peer =
            |node: &Node| node.id != self.me && node.liveness == NodeLiveness::Alive && has_reported(node);
        // After a repair, no record can still arrive, even if the node is alone.
        let mut sources = self.cluster.nodes.values().filter(|node| !node.is_worker);
        let has_source = self.cluster.repair.paused_until.is_some() || sources.any(is_reachable_peer);
        if self.cluster.repair.is_pending || !has_source {
            self.startup.peer_reachable_since = None;
        } else if self.startup.peer_reachable_since.is_none() {
            self.startup.peer_reachable_since = Some(self.now);
        }
        let next = |core: &Self| {
            core.startup.early.iter().filter_map(|(_, seen)| core.startup.grace_ends_at(&core.cluster, seen)).min()
        };
        if next(self).is_some_and(|at| self.now >= at) {
            self.judge_early();
        }
        self.startup.wake = next(self);
        let count = self.startup.early.len();
        if count > 0
            && self.startup.wake.is_none()
            && self.now >= self.cluster.begun + UNKNOWN_CONTAINER_MS
            && !self.startup.has_warned
        {
            self.startup.has_warned = true;
            let text = "running service containers are missing from this node's table: they are left alone until \
                        another node is reached";
            let me = self.me.clone();
            self.note("stranger", &me, format!("{count} {text}"));
        }
    }

    /// Handles the case in which this node learns about one of its own instances from another node,
    /// for example after its disk was restored from a backup. Adopts the instance's container if it
    /// exists, and otherwise marks the instance as exited.
    pub(super) fn late_row(&mut self, row: &InstanceRow) {
        if row.node == self.me
            && let Some(at) = self.startup.early.iter().position(|(id, _)| *id == row.id)
        {
            let (id, seen) = self.startup.early.remove(at);
            self.container_seen(&id, seen);
            return;
        }
        let had_one = matches!(row.phase, Phase::Running | Phase::Stopping);
        if self.ready() && row.node == self.me && had_one && !self.duties.own.get(&row.id).is_some_and(|own| own.seen) {
            let message = "its container is gone".to_owned();
            let seen = Observed::Ended { code: None, message };
            self.handle(self.now, Event::Container { id: row.id.clone(), seen });
        }
    }

    /// Checks whether this node has enough state to start placing instances and routing traffic.
    pub(super) fn settle(&mut self) {
        self.startup.wake = None;
        let is_paused = self.pauses_for_repair();
        if self.ready() && !self.startup.early.is_empty() {
            self.check_unknown_containers();
        }
        if is_paused || self.settled() || !self.ready() {
            return;
        }
        let mut others = self
            .cluster
            .nodes
            .values()
            .filter(|node| node.id != self.me && matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
            .peekable();
        let alone = others.peek().is_none();
        let has_all_facts = others.all(has_reported);
        if has_all_facts {
            self.startup.all_facts_since.get_or_insert(self.now);
        } else {
            self.startup.all_facts_since = None;
        }
        let latest = self.cluster.begun + SETTLE_MS_MAX;
        let at = self.startup.all_facts_since.map_or(latest, |since| latest.min(since + SETTLE_MS));
        let at = self.startup.held_until.max(if alone { 0 } else { at });
        if self.now < at {
            self.startup.wake = Some(self.startup.wake.map_or(at, |wake| wake.min(at)));
            return;
        }
        self.startup.settled_since = Some(self.now);
        self.startup.listened_from = Some(if alone { self.now } else { self.now + LISTEN_MS });
        let remembered: Vec<NodeId> =
            self.nodes().filter(|node| node.is_remembered).map(|node| node.id.clone()).collect();
        remembered.iter().for_each(|node| self.review_absence(node));
        self.all_dirty();
        if self.startup.is_behind {
            let text = "this node has reached no other member: it starts the services in its own table, but no job";
            let me = self.me.clone();
            self.note("alone", &me, text.to_owned());
        }
    }
}

/// Returns true if the node's facts have arrived since this node started.
fn has_reported(node: &Node) -> bool {
    node.facts.v != 0 && !node.is_remembered
}

fn runs(seen: &Observed) -> bool {
    matches!(seen, Observed::Preparing | Observed::Starting | Observed::Running { .. })
}

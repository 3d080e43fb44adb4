//! Decides whether this node is on the side of a partition that has more than half of the voters.
//!
//! The voters are recorded in a row, and only a side with a majority adds nodes to it. A smaller
//! side therefore gains nothing from nodes that join it. A node that has left is no voter.

use super::{Action, Cluster, Core, Known};
use crate::release::{Majority, Stage, Standing};
use service::{FailureAction, Ms, Node, NodeId, NodeLiveness, PartitionClass, VotersRow};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of recorded voters, which keeps their row below the size limit of rows.
const VOTERS_MAX: usize = 4_000;
/// The time in which a node that has regained the majority receives the rows that it has missed.
const REGAIN_MS: Ms = 5_000;

/// This node's side of the mesh.
#[derive(Debug, Default)]
pub(super) struct Side {
    recorded: Option<BTreeSet<NodeId>>,
    /// True if a node or a class has changed since the other fields were computed.
    pub(super) is_stale: bool,
    pub(super) voters: usize,
    /// Number of voters that are alive, or whose host answers while their node process is stopped.
    pub(super) present: usize,
    /// The time since which at least half of the voters are down, and not only suspect.
    pub(super) minority_since: Option<Ms>,
    /// The time from which this node may act on its latest majority.
    decides_from: Ms,
}

impl Side {
    pub(super) fn is_majority(&self) -> bool {
        2 * self.present > self.voters
    }

    /// Returns true if a majority knows the service's update, and may roll it back without this
    /// side. This side must then not report its success.
    pub(super) fn may_be_overruled(&self, known: &Known) -> bool {
        known.row.spec.update.failure_action == FailureAction::Rollback
            && 2 * self.present < self.voters
            && 2 * known.row.seen_alive as usize > self.voters
    }

    /// Returns true if this side must start no instance of the service.
    pub(super) fn must_not_start(&self, known: &Known) -> bool {
        known.service.spec.partition.class == PartitionClass::Majority && !self.is_majority()
    }

    /// Returns true if this side must neither advance nor fail an update of the service.
    pub(super) fn must_not_update(&self, known: &Known) -> bool {
        let class = known.service.spec.partition.class;
        matches!(class, PartitionClass::Majority | PartitionClass::Single) && !self.is_majority()
    }
}

impl Cluster {
    /// Returns the name of a node that may miss a change, if there is one.
    #[must_use]
    pub fn unreachable_node(&self) -> Option<&str> {
        self.nodes().find(|node| !matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Left)).map(Node::name)
    }
}

impl Core {
    pub(super) fn voters_changed(&mut self, row: Option<VotersRow>) {
        self.side.recorded = row.map(|row| row.voters);
        self.all_dirty();
    }

    /// Counts the voters again if necessary, and records them when it is this node's turn.
    pub(super) fn review_side(&mut self) {
        if !std::mem::take(&mut self.side.is_stale) {
            return;
        }
        let members = || self.trusted().filter(|node| node.liveness != NodeLiveness::Left);
        let is_recorded = |node: &&Node| self.side.recorded.as_ref().is_some_and(|ids| ids.contains(&node.id));
        let recorded: Vec<&Node> = members().filter(is_recorded).collect();
        let is_first_record = recorded.is_empty();
        let voters = if is_first_record { members().collect() } else { recorded };
        let count = voters.len();
        // A remembered node may be running on the other side.
        let is_stopped = |node: &Node| node.away && !node.is_remembered;
        let present = voters.iter().filter(|node| node.liveness == NodeLiveness::Alive || is_stopped(node)).count();
        let down = voters.iter().filter(|node| node.liveness == NodeLiveness::Down && !is_stopped(node)).count();

        let is_majority_class = |known: &Known| known.service.spec.partition.class == PartitionClass::Majority;
        let is_needed =
            self.side.recorded.is_some() || self.cluster.services.values().any(|known| is_majority_class(known));
        let may_record = is_needed && (is_first_record || 2 * present > count) && self.settled() && !self.retired;
        let next = (may_record && self.is_first_for(VotersRow::KEY)).then(|| {
            let joined = members().filter(|node| node.liveness == NodeLiveness::Alive && !is_recorded(node));
            voters.iter().copied().chain(joined).take(VOTERS_MAX).map(|node| node.id.clone()).collect::<BTreeSet<_>>()
        });

        if !self.side.is_majority() {
            self.side.decides_from = self.now + if count > 1 { REGAIN_MS } else { 0 };
        }
        self.side.voters = count;
        self.side.present = present;
        self.side.minority_since =
            (down > 0 && 2 * down >= count).then(|| self.side.minority_since.unwrap_or(self.now));
        if let Some(voters) = next.filter(|next| self.side.recorded.as_ref() != Some(next)) {
            let row = VotersRow { v: 1, voters };
            self.actions.push_back(Action::PutVoters(row.clone()));
            self.voters_changed(Some(row));
        }
    }

    /// Says whether this node may take a release over, or undo a change by itself.
    #[must_use]
    pub fn majority(&self, now: Ms) -> Majority {
        match self.side.minority_since {
            Some(_) => Majority::Absent,
            None if self.side.is_majority() && now >= self.side.decides_from => Majority::Present,
            None => Majority::Unsure,
        }
    }

    /// Returns the reason to stop a local instance, once its service's `stop_after` has passed.
    pub(super) fn outvoted(&mut self, known: &Known) -> Option<String> {
        let at = self.side.minority_since?.saturating_add(known.service.spec.partition.stop_after_ms?);
        if at > self.now {
            self.duties.wake_own(at);
        }
        (at <= self.now).then(|| "its side of the mesh has no majority".to_owned())
    }

    /// Keeps a release from failing on a side that must not update one of its services.
    pub(super) fn suspend_failures(&self, standings: &mut BTreeMap<String, Standing>) {
        if !standings.keys().filter_map(|name| self.services.get(name)).any(|known| self.side.must_not_update(known)) {
            return;
        }
        for standing in standings.values_mut().filter(|standing| standing.stage != Stage::Ready) {
            let detail = "waits until this side of the mesh has a majority".to_owned();
            *standing = Standing { stage: Stage::Pending, detail, deadline_ms: None };
        }
    }
}

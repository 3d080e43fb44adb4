//! Decides when an instance stops that must leave its node or whose replica was scaled away.
//!
//! A serving instance stays until another one is ready to take its traffic, however long that
//! takes. Only a reboot limits the wait.

use super::causes::reason;
use super::homes::Affinity;
use super::{Cluster, Core, Duties, Known, NOT_CHECKED};
use crate::presence::Presence;
use crate::reconcile::NodeEffect;
use crate::rollout;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{AbsenceKind, Availability, InstanceRow, Mode, Ms, Phase, Slot};
use std::collections::BTreeSet;
use thiserror::Error;

/// Maximum time that an instance waits for its replacement if it does not serve, or if its host is
/// about to reboot.
const WAIT_MS_MAX: Ms = 30_000;
/// Interval at which a surplus instance checks whether the remaining replicas are stable.
const RECHECK_MS: Ms = 1_000;
/// The status message of an instance that was stopped to leave its node.
pub(super) const MUST_LEAVE: &str = "it may no longer run on this node";

/// The reason why a serving instance stays on a node that it has to leave.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(extend("x-public" = true))]
pub enum DrainWait {
    #[error("its replacement is starting")]
    Starting,
    #[error("no node can run its replacement: {0}")]
    NoFit(String),
    #[error("its replacement is not ready: {0}")]
    NotReady(String),
    #[error("its replacement fails: {0}")]
    Failing(String),
    #[error("its replacement would run an update that failed ({0}); roll the service back first")]
    UpdateFailed(String),
}

impl DrainWait {
    /// Returns true if the wait may not end without an operator.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        *self != Self::Starting
    }
}

impl Cluster {
    /// Returns true if an instance that has to leave its node does not wait for a replacement.
    pub(super) fn stops_unreplaced(&self, known: &Known, row: &InstanceRow, assume_drain: bool) -> bool {
        let mode = known.service.spec.mode;
        let node = self.nodes.get(&row.node);
        let is_emptied = assume_drain
            || node.is_some_and(|node| {
                node.policy.availability == Availability::Drain || node.announces(AbsenceKind::Reboot)
            });
        mode.is_job()
            || mode == Mode::Global
            || (is_emptied && matches!(self.affinity(known, &row.slot), Affinity::At(..)))
    }
}

impl Duties {
    /// Returns the reason to stop a local instance now, if it has to leave this node. `replaced` is
    /// true if its replacement is ready.
    pub(super) fn leaving(
        &mut self,
        cluster: &Cluster,
        row: &InstanceRow,
        known: &Known,
        replaced: bool,
    ) -> Option<String> {
        let now = cluster.now;
        let is_leaving = cluster.standing_of(&known.service, row) == NodeEffect::Leaving && !cluster.may_lack_labels();
        if is_leaving && (replaced || row.succession.is_some() || cluster.stops_unreplaced(known, row, false)) {
            return Some(MUST_LEAVE.to_owned());
        }
        let reboots = cluster.nodes.get(&cluster.me).is_some_and(|node| node.announces(AbsenceKind::Reboot));
        let has_no_wait = reboots && (known.service.spec.excludes_overlap() || cluster.reboots_alone(known));
        let own = self.own.entry(row.id.clone()).or_default();
        if !is_leaving || (row.works() && !reboots) {
            own.leaving_since = None;
            return None;
        }
        let until = *own.leaving_since.get_or_insert(now) + WAIT_MS_MAX;
        if has_no_wait || now >= until {
            return Some(MUST_LEAVE.to_owned());
        }
        self.wake_own(until);
        None
    }
}

impl Core {
    /// Returns the reason why an instance stays on a node that it has to leave, or would stay if
    /// the node were drained. Returns `None` if it does not serve or stops without a replacement.
    #[must_use]
    pub fn drain_wait(&self, row: &InstanceRow) -> Option<DrainWait> {
        let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id)?;
        let is_prediction = self.standing_of(&known.service, row) != NodeEffect::Leaving;
        if !row.works() || self.stops_unreplaced(known, row, is_prediction) {
            return None;
        }
        let mut successors = self.others(row, known);
        // Until a promotion, the successor of an old instance is an old one too.
        let trial = known.row.open_trial().filter(|trial| !trial.is_candidate(row));
        let revision = trial.map_or(&known.service.revision, |trial| &trial.stable);
        successors.retain(|other| other.revision == *revision);
        if successors.iter().any(|other| self.is_stable(other)) {
            return Some(DrainWait::Starting);
        }
        let is_outdated = row.revision != known.service.revision && trial.is_none();
        if let Some(rollout) = self.current_rollout(known).filter(|rollout| is_outdated && rollout.state.is_paused()) {
            return Some(DrainWait::UpdateFailed(rollout.message.clone()));
        }
        if let Some(cause) =
            successors.iter().filter_map(|other| other.unready.clone()).find(|cause| cause != NOT_CHECKED)
        {
            return Some(DrainWait::NotReady(cause));
        }
        if successors.is_empty()
            && let Some(cause) = self.no_fit_for(known, &row.slot, &self.usage.used, Some(&row.node))
        {
            return Some(DrainWait::NoFit(cause));
        }
        let is_successor = |last: &&InstanceRow| is_outdated || (!is_prediction && last.id > row.id);
        let failed = self.last_end(known, &row.slot).filter(|last| last.phase == Phase::Failed).filter(is_successor);
        Some(failed.map_or(DrainWait::Starting, |last| DrainWait::Failing(reason(last))))
    }

    /// Returns true if a local instance whose replica was scaled away must keep serving, because
    /// an unfinished update has left too few of the remaining replicas ready.
    pub(super) fn covers_for_update(&mut self, row: &InstanceRow, known: &Known) -> bool {
        let Mode::Replicated { replicas } = known.service.spec.mode else { return false };
        let rollout = self.cluster.rollouts.get(&row.service).filter(|rollout| rollout.service_id == row.service_id);
        if !row.works() || !rollout.is_some_and(|rollout| rollout.state.is_running() || rollout.state.is_paused()) {
            return false;
        }
        let settle_ms = rollout::settle_ms(&known.service, rollout::config(&known.service, rollout));
        let serving: BTreeSet<&Slot> = self
            .instances_of(&row.service_id)
            .filter(|other| other.slot < row.slot && self.stable_at(other, settle_ms).is_some_and(|at| at <= self.now))
            .filter(|other| {
                self.cluster.nodes.get(&other.node).is_some_and(|node| Presence::of(node) == Presence::Ready)
            })
            .map(|other| &other.slot)
            .collect();
        let is_needed = serving.len() < replicas as usize;
        if is_needed {
            self.duties.wake_own(self.now + RECHECK_MS);
        }
        is_needed
    }
}

//! Decides the steps of a canary or blue-green update until its promotion, and which of its
//! instances get traffic.
//!
//! Both strategies start candidates beside the old instances and stop none of those. After the
//! promotion, [`rollout`] finishes the update with `start-first`.

pub mod meter;

use crate::presence::Presence;
use crate::rollout::{self, Facts, Step};
use meter::Verdict;
use service::{
    InstanceRow, Ms, Node, NodeId, Path, RolloutState, RolloutStrategy, Service, ServiceRow, Slot, TrialStage,
};
use std::collections::{BTreeMap, BTreeSet};

/// Begins the message of an update that awaits its promotion without a passing verdict.
const UNPROVEN: &str = "not known to work: ";
/// Takes the place of [`UNPROVEN`] once the automatic promotion is due.
pub(crate) const BLOCKED: &str = "not known to work, so it is not promoted automatically: ";

/// The inputs that only the steward has, because only it reads the counters of the proxies.
#[derive(Debug)]
pub struct Review<'a> {
    pub verdict: &'a Verdict,
    /// The time for which the update has awaited its promotion.
    pub waited_ms: Ms,
}

/// Returns the commands that end the wait of an update. `message` is that of its rollout. Only a
/// passing verdict recommends the promotion.
pub(crate) fn remedy(row: &ServiceRow, message: &str) -> String {
    let name = &row.spec.name;
    let promote = format!("shoal service promote {name}");
    let abort = format!("abort it: shoal service rollback {name}");
    if message.is_empty() && row.spec.rollout.error_limit().is_some() {
        format!("finish it: {promote}; or {abort}")
    } else {
        format!("do not promote it untested; {abort}; or, after a test of your own: {promote}")
    }
}

/// Returns true if the replica gets a candidate before the promotion.
#[must_use]
pub fn has_candidate(service: &Service, slot: &Slot) -> bool {
    let spec = &service.spec;
    matches!(slot, Slot::Number(number) if *number < spec.trial_replicas(spec.replicas().unwrap_or_default()))
}

/// Decides the next step of the open trial of `row`. `facts.wanted` lists only the replicas that
/// get a candidate. Without a `review`, the node only places candidates and reacts to their exits.
#[must_use]
pub fn step(row: &ServiceRow, facts: &Facts<'_>, review: Option<&Review<'_>>) -> Step {
    let enter = |state, message: &str| Step { state: Some((state, message.to_owned())), ..Step::default() };
    let rollout = facts.rollout.filter(|rollout| rollout.revision == facts.service.revision);
    let Some(rollout) = rollout.filter(|rollout| rollout.state.is_running() || rollout.state.is_paused()) else {
        return enter(RolloutState::Updating, "");
    };
    if let Some(Review { verdict: Verdict::Failing(figures), .. }) = review
        && rollout::automatic_target(row).is_some()
    {
        return Step { roll_back: true, ..enter(RolloutState::RollbackStarted, figures) };
    }
    if rollout.state.is_paused() {
        return Step::default();
    }
    if let Some(step) = rollout::failure(facts, rollout.state) {
        return step;
    }
    let is_vacant = |slot: &&Slot| {
        facts.slots[*slot].current.is_empty() && !facts.pending.contains(slot) && !facts.resting.contains(slot)
    };
    let place = Step { replace: facts.wanted.iter().filter(is_vacant).cloned().collect(), ..Step::default() };
    let Some(review) = review else { return place };
    let is_ready = facts.wanted.iter().map(|slot| &facts.slots[slot]).all(|view| {
        view.current.iter().chain(&view.leaving).any(|own| own.revision == facts.service.revision && own.works())
    });
    let is_due = row.spec.rollout.auto_promote_ms.is_some_and(|delay_ms| review.waited_ms >= delay_ms);
    let lead = if is_due { BLOCKED } else { UNPROVEN };
    let message = match review.verdict {
        _ if facts.wanted.is_empty() => format!("{lead}the service has no replicas"),
        Verdict::Unknown(reason) => format!("{lead}{reason}"),
        Verdict::Failing(_) => format!("{lead}the canary fails too many requests"),
        Verdict::Passing => String::new(),
    };
    match (rollout.state == RolloutState::AwaitingPromotion, is_ready) {
        (false, true) if facts.monitored => return enter(RolloutState::AwaitingPromotion, &message),
        (false, _) => return place,
        (true, false) => return enter(RolloutState::Updating, ""),
        (true, true) => {}
    }
    if is_due && message.is_empty() && facts.monitored {
        return Step { promote: true, ..enter(RolloutState::Updating, "") };
    }
    if message == rollout.message { place } else { enter(RolloutState::AwaitingPromotion, &message) }
}

/// Returns true if an instance of the service gets no traffic, even if no other instance does.
#[must_use]
pub fn is_withheld(service: &ServiceRow, instance: &InstanceRow) -> bool {
    let is_blue_green = service.spec.rollout.strategy == RolloutStrategy::BlueGreen;
    // The row of a candidate can arrive before the change of the service that began its trial.
    if is_blue_green && instance.generation > service.generation && instance.revision != service.spec.revision() {
        return service.open_trial().is_none_or(|trial| trial.is_candidate(instance));
    }
    service.history.trial.as_ref().is_some_and(|trial| match trial.stage {
        TrialStage::Open => is_blue_green && trial.is_candidate(instance),
        TrialStage::Promoted => false,
        TrialStage::Aborted => trial.is_candidate(instance),
    })
}

/// Removes the instances that a trial keeps from traffic. `services` are keyed by id.
///
/// After a blue-green promotion, an old instance serves only while its replica has no other.
pub fn with_traffic<'a>(
    working: impl Iterator<Item = &'a InstanceRow>,
    services: &BTreeMap<&str, &ServiceRow>,
    nodes: &BTreeMap<NodeId, &Node>,
) -> Vec<&'a InstanceRow> {
    let service = |row: &InstanceRow| services.get(row.service_id.as_str());
    let is_promoted = |row: &InstanceRow| {
        let service = service(row).filter(|service| service.spec.rollout.strategy == RolloutStrategy::BlueGreen)?;
        let trial = service.history.trial.as_ref().filter(|trial| trial.stage == TrialStage::Promoted)?;
        Some(trial.is_candidate(row))
    };
    let is_reachable =
        |node: &&Node| Presence::of(node) == Presence::Ready && !matches!(node.path, Path::SmallOnly | Path::Silent);
    let mut rows: Vec<&InstanceRow> =
        working.filter(|row| !service(row).is_some_and(|service| is_withheld(service, row))).collect();
    let switched: BTreeSet<(&String, &Slot)> = (rows.iter().copied())
        .filter(|row| is_promoted(row) == Some(true) && nodes.get(&row.node).is_some_and(is_reachable))
        .map(|row| (&row.service_id, &row.slot))
        .collect();
    rows.retain(|row| !switched.contains(&(&row.service_id, &row.slot)) || is_promoted(row) != Some(false));
    rows
}

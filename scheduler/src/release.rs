//! Decides the next step of a stack's release.
//!
//! All progress is in the stack's row, so any node can continue a release. The row names one node
//! as the driver, because two nodes that create a job at the same time would run it twice. Another
//! node claims the release when the driver is down, but only on a side with a majority. Every step
//! may be repeated.

use crate::steward::{PATIENCE_MS, Rank};
use service::stack::{Dependency, Milestone, StackRow};
use service::{Ms, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use text::quantity::show_duration;

/// A node that did not begin a release waits this long before it acts on it. Meanwhile it receives
/// the last writes of the former driver, and the claims of other nodes.
pub const TAKEOVER_MS: Ms = 3_000;
/// A failure must last this long, because the rows that explain it away may be in transit.
pub const FAILURE_MS: Ms = 2_000;
/// The time that the rows of another side have to arrive, before an undone release counts as
/// impossible to apply again.
const REPETITION_MS: Ms = 30_000;
/// After a longer gap between two decisions, another node may have continued the release.
const PAUSE_MS: Ms = 5_000;
/// The time that a node has after such a gap to receive the rows that it has missed.
const CATCH_UP_MS: Ms = 5_000;

/// The state of a service, as far as a release cares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Some replicas do not run yet, or a rolling update is under way.
    Pending,
    /// All replicas run, but some are not ready. For a job, a task has started.
    Started,
    /// All replicas are ready, or the job has completed.
    Ready,
    /// The service will not become ready without help.
    Failed,
}

/// The observation of a service that a release has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    pub stage: Stage,
    /// The progress, or the cause of the failure.
    pub detail: String,
    /// The time for which the service may stay unready. Rolling updates have their own deadline.
    pub deadline_ms: Option<Ms>,
}

/// The standing of a node's side of the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Majority {
    /// More than half of the voters answer, and the node has had time to receive their rows.
    Present,
    /// Voters are suspect, or have only just returned. This state lasts for seconds.
    Unsure,
    /// At least half of the voters are down.
    Absent,
}

/// The inputs of [`Driver::decide`] besides the stack's row.
#[derive(Debug, Clone)]
pub struct Facts {
    pub me: NodeId,
    /// This node's turn to claim the release, or `None` if it may not act at present.
    pub rank: Option<Rank>,
    pub driver_is_alive: bool,
    pub majority: Majority,
    /// The services whose step is done. Only the driver needs them.
    pub services: BTreeMap<String, Standing>,
}

/// The next step of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Name this node as the driver.
    Claim,
    /// Store the networks, secrets, configs and quota.
    Prepare,
    /// Give the new secrets and configs to the services outside the stack that use them.
    Share,
    /// Create or update these services, and record their generations.
    Apply(Vec<String>),
    /// Remove the obsolete services and networks.
    Prune,
    /// End the release. The text names the optional services that failed.
    Succeed(String),
    /// End the release, and roll it back if it asks for that.
    Fail { service: String, cause: String },
}

/// One node's timers for the current release of one stack.
#[derive(Debug, Default)]
pub struct Driver {
    /// The id of the release that the timers belong to.
    release: Option<String>,
    /// The time from which this node may act, while the row names it as the driver.
    acts_at: Option<Ms>,
    orphaned_since: Option<Ms>,
    /// The time of this node's last decision as the driver.
    decided_at: Option<Ms>,
    /// The time until which no service counts as failed, because this node was paused.
    catches_up_until: Option<Ms>,
    /// The first refusal to apply a release again that another side has undone.
    refused_since: Option<Ms>,
    /// For each service, the start of its present failure.
    failed_since: BTreeMap<String, Ms>,
    /// For each service, the time from which its deadline counts.
    unready_since: BTreeMap<String, Ms>,
    /// The cause for each service whose step was refused.
    refusals: BTreeMap<String, String>,
}

impl Driver {
    /// Returns the driver of a release that this node has just stored. It acts at once.
    #[must_use]
    pub fn begin(row: &StackRow) -> Self {
        Self { release: Some(row.current.id.clone()), acts_at: Some(0), ..Self::default() }
    }

    /// Returns true if the driver follows no release, and waits for no repetition.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.release.is_none() && self.refused_since.is_none()
    }

    /// Notes that a release of another side cannot be applied again now. Returns true if that has
    /// lasted too long for missing rows to explain it.
    pub fn gives_up_repetition(&mut self, now: Ms) -> bool {
        now >= self.refused_since.get_or_insert(now).saturating_add(REPETITION_MS)
    }

    /// Notes that the step of `service` was refused. The release then fails, but only after the
    /// steps that do not wait for this one.
    pub fn refuse(&mut self, service: String, cause: String) {
        self.refusals.insert(service, cause);
    }

    /// Returns the next step, or `None` if the release has to wait.
    pub fn decide(&mut self, now: Ms, row: &StackRow, facts: &Facts) -> Option<Action> {
        let release = row.is_running().then_some(&row.current.id);
        if self.release.as_ref() != release {
            *self = Self { release: release.cloned(), ..Self::default() };
        }
        release?;
        if row.driver != facts.me {
            return self.claim(now, facts);
        }
        self.orphaned_since = None;
        if self.acts_at.is_none() && facts.rank.is_some() {
            self.acts_at = Some(now.saturating_add(TAKEOVER_MS));
        }
        if now < self.acts_at? {
            return None;
        }
        let mut failures = self.failures(now, &facts.services);
        if self.catches_up(now) {
            failures.clear();
        }
        next(row, &facts.services, &failures, &self.refusals)
    }

    /// Notes a decision. Returns true if its facts may date from before a pause of this node.
    fn catches_up(&mut self, now: Ms) -> bool {
        let was_paused = self.decided_at.replace(now).is_some_and(|last| now.saturating_sub(last) > PAUSE_MS);
        self.catches_up_until = match self.catches_up_until {
            // The wait is not extended, or a release with slow rounds could never fail.
            Some(until) => (now < until).then_some(until),
            None => was_paused.then_some(now.saturating_add(CATCH_UP_MS)),
        };
        self.catches_up_until.is_some()
    }

    fn claim(&mut self, now: Ms, facts: &Facts) -> Option<Action> {
        self.acts_at = None;
        self.failed_since.clear();
        self.unready_since.clear();
        self.refusals.clear();
        let Some(rank) = facts.rank.filter(|_| !facts.driver_is_alive && facts.majority == Majority::Present) else {
            self.orphaned_since = None;
            return None;
        };
        let since = *self.orphaned_since.get_or_insert(now);
        (now >= rank.turn_at(since, PATIENCE_MS)).then_some(Action::Claim)
    }

    /// Returns the cause for each service that has failed for good or has missed its deadline.
    fn failures<'a>(&mut self, now: Ms, services: &'a BTreeMap<String, Standing>) -> BTreeMap<&'a str, String> {
        // A step that is taken again starts with new timers.
        self.failed_since.retain(|name, _| services.contains_key(name));
        self.unready_since.retain(|name, _| services.contains_key(name));
        let mut failures = BTreeMap::new();
        for (name, Standing { stage, detail, deadline_ms }) in services {
            let failed_ms = lasted(&mut self.failed_since, name, *stage == Stage::Failed, now);
            let unready_ms = lasted(&mut self.unready_since, name, deadline_ms.is_some(), now);
            if failed_ms >= FAILURE_MS {
                failures.insert(name.as_str(), detail.clone());
            } else if let Some(deadline_ms) = deadline_ms.filter(|deadline_ms| unready_ms >= *deadline_ms) {
                let deadline = show_duration(Duration::from_millis(deadline_ms));
                failures.insert(name.as_str(), format!("not ready within {deadline}: {detail}"));
            }
        }
        failures
    }
}

/// Returns the time for which a state of the service `name` has held without a break.
fn lasted(since: &mut BTreeMap<String, Ms>, name: &str, holds: bool, now: Ms) -> Ms {
    if !holds {
        since.remove(name);
        return 0;
    }
    now.saturating_sub(*since.entry(name.to_owned()).or_insert(now))
}

fn next(
    row: &StackRow,
    services: &BTreeMap<String, Standing>,
    failures: &BTreeMap<&str, String>,
    refusals: &BTreeMap<String, String>,
) -> Option<Action> {
    if row.prepares {
        return Some(Action::Prepare);
    }
    if !row.shares.is_empty() {
        return Some(Action::Share);
    }
    let waiting = || row.steps.iter().filter(|(_, step)| step.generation.is_none());
    if row.prunes && !row.current.staged && waiting().next().is_none() {
        return Some(Action::Prune);
    }
    if let Some((service, cause)) = failures.iter().find(|(name, _)| !is_optional(row, name)) {
        return Some(Action::Fail { service: (*service).to_owned(), cause: cause.clone() });
    }
    let stage = |name: &str| services.get(name).map(|standing| standing.stage);
    // A failure that is not yet confirmed holds back the whole release.
    if row.steps.keys().any(|name| stage(name) == Some(Stage::Failed) && !is_optional(row, name)) {
        return None;
    }
    let allows = |(name, dependency): (&String, &Dependency)| {
        is_met(*dependency, services.get(name)) || failures.contains_key(name.as_str())
    };
    let due = waiting().filter(|(name, step)| !refusals.contains_key(*name) && step.depends_on.iter().all(allows));
    let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();
    if !due.is_empty() {
        return Some(Action::Apply(due));
    }
    let is_done = |name: &String| stage(name) == Some(Stage::Ready) || failures.contains_key(name.as_str());
    if waiting().next().is_some() {
        let (service, cause) = refusals.first_key_value().filter(|_| services.keys().all(is_done))?;
        return Some(Action::Fail { service: service.clone(), cause: cause.clone() });
    }
    let is_complete = row.steps.keys().all(is_done);
    if row.prunes && is_complete {
        return Some(Action::Prune);
    }
    let remarks = failures.iter().map(|(name, cause)| format!("the optional service {name} failed: {cause}"));
    is_complete.then(|| Action::Succeed(remarks.collect::<Vec<_>>().join("; ")))
}

/// Returns true if services depend on `name`, and none of them requires it.
fn is_optional(row: &StackRow, name: &str) -> bool {
    let mut dependencies = row.steps.values().filter_map(|step| step.depends_on.get(name)).peekable();
    dependencies.peek().is_some() && dependencies.all(|dependency| dependency.optional)
}

/// Returns true if a service with `standing` has reached the condition of `dependency`.
#[must_use]
pub fn is_met(dependency: Dependency, standing: Option<&Standing>) -> bool {
    match standing.map(|standing| standing.stage) {
        Some(Stage::Ready) => true,
        Some(Stage::Started) => dependency.condition == Milestone::Started,
        Some(Stage::Pending | Stage::Failed) | None => false,
    }
}

#[cfg(test)]
mod tests;

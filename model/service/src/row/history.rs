//! The earlier revisions of a service, and the choice of the one that a rollback restores.
//!
//! The history is part of the service's row, so one write changes both, and the winner of a
//! conflict brings its own history.

use super::ServiceRow;
use super::trial::Trial;
use crate::level::Level;
use crate::spec::{Mode, ServiceSpec};
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use strum_macros::IntoStaticStr;
use thiserror::Error;

/// Number of revisions that a service keeps besides the current one.
pub const REVISIONS_MAX: usize = 10;
/// Size of a service row above which old revisions are dropped. The table accepts 256 KiB, and the
/// data for conflict resolution is added later.
const ROW_BYTES_MAX: usize = 240 * 1024;

/// The revisions of a service. Every change of the spec, except of the replica count, makes one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ServiceHistory")]
#[schemars(extend("x-public" = true))]
pub struct History {
    /// The origin of the current spec. Absent until the first change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<RevisionOrigin>,
    /// The hash of the template that `current` describes. If the service has another template, it
    /// was changed by the resolution of a conflict.
    #[serde(default)]
    #[schemars(extend("x-public" = "keyed"))]
    template_hash: String,
    /// The earlier revisions, oldest first. Copies of a row share the list.
    #[serde(default, serialize_with = "write_shared", deserialize_with = "read_shared")]
    past: Arc<Vec<Revision>>,
    /// The trial of the latest update, if that was a canary or blue-green update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
}

/// The change that created a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevisionOrigin {
    /// The revision's number, which is the service's generation after the change.
    pub number: u64,
    /// Time of the change, in ms since 1970.
    pub created_ms: Ms,
    /// The number of the restored revision, if the change was a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
}

/// An earlier spec of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Revision {
    #[serde(flatten)]
    pub origin: RevisionOrigin,
    pub outcome: RevisionOutcome,
    /// The level that a node needs to restore the spec. Absent for the first level.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    pub spec: ServiceSpec,
}

/// The result of running a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum RevisionOutcome {
    /// The rollout ended, and replicas were ready.
    Healthy,
    /// The rollout failed, or all replicas did.
    Failed,
    /// The rollout did not end, or no replica became ready.
    Unfinished,
    /// The service had no replicas, or the result was not recorded.
    #[serde(other)]
    Unknown,
}

/// A revision without its spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RevisionSummary {
    /// The revision's number, which is the service's generation after the change.
    pub number: u64,
    /// Time of the change, in ms since 1970.
    pub created_ms: Ms,
    /// The number of the restored revision, if the change was a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
    pub outcome: RevisionOutcome,
    pub image: String,
    /// True for the service's current spec.
    pub current: bool,
    /// The names of the fields that differ from the revision before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
}

/// The reason why a service cannot be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RollbackError {
    #[error("it has not been changed yet")]
    Unchanged,
    #[error("none of its earlier revisions was healthy")]
    NoneHealthy,
    #[error("it already runs the spec of revision {number}, the last healthy one")]
    AlreadyRestored { number: u64 },
    #[error("it has no earlier revision {number}")]
    NoSuchRevision { number: u64 },
    #[error("revision {number} needs level {level}; upgrade shoal on this node")]
    Level { number: u64, level: Level },
}

impl History {
    /// Returns true if no change was recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.current.is_none() && self.past.is_empty() && self.trial.is_none()
    }

    /// Returns the number of the newest revision that a rollback has made.
    #[must_use]
    pub fn last_rollback(&self) -> Option<u64> {
        let origins = self.past.iter().map(|past| past.origin).chain(self.current);
        origins.filter(|origin| origin.restores.is_some()).map(|origin| origin.number).max()
    }

    /// Drops the earlier revisions, from a copy of a row that is sent but never stored.
    pub fn omit_past(&mut self) {
        self.past = Arc::default();
    }
}

impl RevisionOutcome {
    /// Returns the display name.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.into()
    }
}

impl Revision {
    fn new(origin: RevisionOrigin, outcome: RevisionOutcome, spec: &ServiceSpec) -> Self {
        Self { origin, outcome, level: spec.level(), spec: spec.clone() }
    }

    /// Returns the revision without its spec and without a list of changes.
    #[must_use]
    pub fn summary(&self) -> RevisionSummary {
        let RevisionOrigin { number, created_ms, restores } = self.origin;
        let outcome = self.outcome;
        let image = self.spec.template.container.image.clone();
        RevisionSummary { number, created_ms, restores, outcome, image, current: false, changes: Vec::new() }
    }

    /// Returns true if a rollback may choose this revision by default.
    fn is_candidate(&self) -> bool {
        matches!(self.outcome, RevisionOutcome::Healthy | RevisionOutcome::Unknown)
    }
}

/// A worker compares revisions only with its own, the current one and the stable one of a trial.
fn alias(revision: &str, current: &str, trial: Option<&Trial>) -> &'static str {
    if revision == current {
        "current"
    } else if trial.is_some_and(|trial| trial.stable == revision) {
        "stable"
    } else {
        "other"
    }
}

impl ServiceRow {
    /// Returns the current spec and all earlier ones that are kept, newest first.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let past = self.history.past.iter().rev().map(|revision| &revision.spec);
        std::iter::once(&self.spec).chain(self.previous.as_deref()).chain(past)
    }

    /// Returns the name of `revision` for a worker that does not run it. The hash would let the
    /// worker test guesses of the template. `current` is the revision of the row's spec.
    #[must_use]
    pub fn alias_of(&self, revision: &str, current: &str) -> &'static str {
        alias(revision, current, self.history.trial.as_ref())
    }

    /// Replaces each spec whose revision is not `is_given` with a [`ServiceSpec::withheld`] one,
    /// and each such revision with its alias.
    pub fn withhold(&mut self, is_given: impl Fn(&str) -> bool) {
        let current = self.spec.revision();
        let trial = self.history.trial.clone();
        let past = Arc::make_mut(&mut self.history.past).iter_mut().map(|revision| &mut revision.spec);
        for spec in std::iter::once(&mut self.spec).chain(self.previous.as_deref_mut()).chain(past) {
            let revision = spec.revision();
            if !is_given(&revision) {
                *spec = spec.withheld(alias(&revision, &current, trial.as_ref()));
            }
        }
        let stable = self.history.trial.as_mut().map(|own| &mut own.stable);
        for revision in stable.into_iter().chain([&mut self.history.template_hash]) {
            if !revision.is_empty() && !is_given(revision.as_str()) {
                *revision = alias(revision, &current, trial.as_ref()).to_owned();
            }
        }
        self.extra.clear();
        self.set_version();
    }

    /// Lists the revisions, oldest first. The last is the current one, which has `outcome`.
    #[must_use]
    pub fn revisions(&self, outcome: RevisionOutcome) -> Vec<RevisionSummary> {
        let revisions = self.all_revisions(outcome);
        let summary = |(index, revision): (usize, &Revision)| {
            let changes = revisions[..index].last().map(|before| changed_fields(&before.spec, &revision.spec));
            let current = index + 1 == revisions.len();
            RevisionSummary { current, changes: changes.unwrap_or_default(), ..revision.summary() }
        };
        revisions.iter().enumerate().map(summary).collect()
    }

    /// Returns the earlier revision `number`, or without a number the last healthy one.
    pub fn rollback_target(&self, number: Option<u64>) -> Result<Revision, RollbackError> {
        let unrecorded = self.unrecorded();
        let mut earlier = self.history.past.iter().chain(&unrecorded);
        let target = match number {
            Some(number) => {
                earlier.rfind(|past| past.origin.number == number).ok_or(RollbackError::NoSuchRevision { number })?
            }
            None if self.previous.is_none() && self.history.past.is_empty() => return Err(RollbackError::Unchanged),
            None => earlier.rfind(|past| past.is_candidate()).ok_or(RollbackError::NoneHealthy)?,
        };
        if target.level > Level::OWN {
            return Err(RollbackError::Level { number: target.origin.number, level: target.level });
        }
        if number.is_none() && target.spec.equals_except_scale(&self.spec) {
            return Err(RollbackError::AlreadyRestored { number: target.origin.number });
        }
        Ok(target.clone())
    }

    /// Returns the row after a change to `spec`. `outcome` is that of the spec that it replaces.
    #[must_use]
    pub fn updated(&self, spec: ServiceSpec, outcome: RevisionOutcome, now: Ms) -> Self {
        if spec.equals_except_scale(&self.spec) {
            return Self { spec, generation: self.generation.saturating_add(1), updated_ms: now, ..self.clone() };
        }
        self.with_revision(spec, None, outcome, now)
    }

    /// Returns the row after a rollback to `target`. The current replica count is kept, as far as
    /// the class `single` allows. `outcome` is that of the spec that it replaces.
    #[must_use]
    pub fn restored(&self, target: Revision, outcome: RevisionOutcome, now: Ms) -> Self {
        let mut spec = target.spec;
        spec.name.clone_from(&self.spec.name);
        if std::mem::discriminant(&spec.mode) == std::mem::discriminant(&self.spec.mode) {
            spec.mode = match self.spec.mode {
                Mode::Replicated { replicas: 2.. } if spec.is_single() => Mode::Replicated { replicas: 1 },
                Mode::ReplicatedJob { completions: completions @ 2.., .. } if spec.is_single() => {
                    Mode::ReplicatedJob { completions, max_concurrent: 1 }
                }
                mode => mode,
            };
        }
        spec.number_job_run(&self.spec);
        self.with_revision(spec, Some(target.origin.number), outcome, now)
    }

    fn with_revision(&self, spec: ServiceSpec, restores: Option<u64>, outcome: RevisionOutcome, now: Ms) -> Self {
        let generation = self.generation.saturating_add(1);
        let history = History {
            current: Some(RevisionOrigin { number: generation, created_ms: now, restores }),
            template_hash: spec.revision(),
            past: Arc::new(self.all_revisions(outcome)),
            trial: None,
        };
        let mut next = Self { spec, generation, updated_ms: now, history, ..self.clone() };
        // `previous` is the spec that a rollout replaces, so a change that leaves an unfinished
        // rollout running does not replace it.
        let is_unfinished = matches!(outcome, RevisionOutcome::Unfinished | RevisionOutcome::Failed);
        let keeps_rollout = is_unfinished && restores.is_none() && next.history.template_hash == self.spec.revision();
        if !keeps_rollout || self.previous.is_none() {
            next.previous = Some(Box::new(self.spec.clone()));
            next.rolled_back = restores.is_some();
        }
        next.history.trial = self.next_trial(&next, restores.is_some());
        next.trim_history();
        next.set_version();
        next
    }

    /// Drops the oldest revisions until their number and the row's size are within the limits. The
    /// last healthy revision is always kept.
    pub fn trim_history(&mut self) {
        let is_too_large = |row: &Self| serde_json::to_vec(row).is_ok_and(|bytes| bytes.len() > ROW_BYTES_MAX);
        while !self.history.past.is_empty() && (self.history.past.len() > REVISIONS_MAX || is_too_large(self)) {
            let past = Arc::make_mut(&mut self.history.past);
            let target = past.iter().rposition(Revision::is_candidate);
            if let Some(index) = (0..past.len()).find(|index| Some(*index) != target) {
                past.remove(index);
            } else {
                // The row has space for only two specs.
                self.previous = past.pop().map(|revision| Box::new(revision.spec));
                self.history = History { trial: self.history.trial.take(), ..History::default() };
            }
        }
    }

    fn all_revisions(&self, outcome: RevisionOutcome) -> Vec<Revision> {
        // A revision that was never promoted must not become the target of a rollback.
        let is_unproven = self.open_trial().is_some() && outcome != RevisionOutcome::Failed;
        let outcome = if is_unproven { RevisionOutcome::Unfinished } else { outcome };
        let latest = RevisionOrigin { number: self.generation, created_ms: self.updated_ms, restores: None };
        let inferred = if self.previous.is_some() { latest } else { self.creation() };
        let current = Revision::new(self.recorded_origin().unwrap_or(inferred), outcome, &self.spec);
        self.history.past.iter().cloned().chain(self.unrecorded()).chain([current]).collect()
    }

    /// Returns the previous spec as a revision, if the change that replaced it was not recorded.
    fn unrecorded(&self) -> Option<Revision> {
        let spec = self.previous.as_deref().filter(|_| self.recorded_origin().is_none())?;
        let outcome = if self.rolled_back { RevisionOutcome::Failed } else { RevisionOutcome::Unknown };
        Some(Revision::new(self.history.current.unwrap_or_else(|| self.creation()), outcome, spec))
    }

    fn recorded_origin(&self) -> Option<RevisionOrigin> {
        self.history.current.filter(|_| self.history.template_hash == self.spec.revision())
    }

    fn creation(&self) -> RevisionOrigin {
        RevisionOrigin { number: 1, created_ms: self.created_ms, restores: None }
    }
}

impl ServiceSpec {
    fn equals_except_scale(&self, other: &Self) -> bool {
        *self == Self { mode: self.mode, docker_spelling: self.docker_spelling.clone(), ..other.clone() }
    }
}

/// Returns the names of the fields in which two specs or their templates differ.
fn changed_fields(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let before = serde_json::to_value(before).unwrap_or_default();
    let after = serde_json::to_value(after).unwrap_or_default();
    let mut names = BTreeSet::new();
    for (before, after) in [(&before, &after), (&before["template"], &after["template"])] {
        let keys = [before, after].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
        names.extend(keys.filter(|key| before.get(key.as_str()) != after.get(key.as_str())));
    }
    names
        .into_iter()
        .filter(|name| !matches!(name.as_str(), "template" | "mode" | "docker_spelling"))
        .cloned()
        .collect()
}

fn write_shared<S: Serializer>(past: &Arc<Vec<Revision>>, serializer: S) -> Result<S::Ok, S::Error> {
    past.as_slice().serialize(serializer)
}

fn read_shared<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Vec<Revision>>, D::Error> {
    Vec::deserialize(deserializer).map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::RevisionOutcome::{Failed, Healthy, Unfinished};
    use super::*;
    use crate::row::tests::service;
    use crate::{PartitionClass, PartitionPolicy};

    /// Changes the image once for each outcome, so that revision N has the image `a:N`.
    fn after(mut row: ServiceRow, outcomes: &[RevisionOutcome]) -> ServiceRow {
        for outcome in outcomes {
            let mut spec = row.spec.clone();
            spec.template.container.image = format!("a:{}", row.generation + 1);
            row = serde_json::from_slice(&serde_json::to_vec(&row.updated(spec, *outcome, 0)).unwrap()).unwrap();
        }
        row
    }

    fn web() -> ServiceRow {
        service("web")
    }

    fn target(row: &ServiceRow) -> Result<u64, RollbackError> {
        row.rollback_target(None).map(|revision| revision.origin.number)
    }

    #[test]
    fn a_rollback_skips_bad_revisions_and_is_not_repeated() {
        assert_eq!(target(&web()), Err(RollbackError::Unchanged));
        assert_eq!(target(&after(web(), &[Failed])), Err(RollbackError::NoneHealthy));
        let row = after(web(), &[Healthy, Healthy, Failed, Unfinished]);
        assert_eq!(target(&row), Ok(2));
        let row = row.restored(row.rollback_target(None).unwrap(), Failed, 0);
        assert_eq!(target(&row), Err(RollbackError::AlreadyRestored { number: 2 }));
        assert_eq!(row.rollback_target(Some(3)).unwrap().outcome, Failed);
        assert_eq!(row.rollback_target(Some(9)), Err(RollbackError::NoSuchRevision { number: 9 }));
    }

    #[test]
    fn a_rollback_to_the_class_single_runs_one_instance() {
        let job = |completions, max_concurrent| Mode::ReplicatedJob { completions, max_concurrent };
        let replicated = |replicas| Mode::Replicated { replicas };
        for (one, several) in [(replicated(1), replicated(3)), (job(3, 1), job(3, 3))] {
            let mut row = web();
            let available = ServiceSpec { mode: several, ..row.spec.clone() };
            (row.spec.mode, row.spec.partition) = (one, PartitionPolicy::of(PartitionClass::Single));
            let row = row.updated(available, Healthy, 0);
            assert_eq!(row.restored(row.rollback_target(None).unwrap(), Failed, 0).spec.mode, one);
        }
    }

    #[test]
    fn scaling_makes_no_revision() {
        let row = after(web(), &[Healthy]);
        let scaled =
            row.updated(ServiceSpec { mode: Mode::Replicated { replicas: 7 }, ..row.spec.clone() }, Healthy, 0);
        assert_eq!(scaled.revisions(Healthy), row.revisions(Healthy));
        assert_eq!(row.revisions(Healthy)[1].changes, ["image"]);
    }

    #[test]
    fn the_last_healthy_revision_survives_the_limits_of_number_and_size() {
        for (bytes, kept) in [(1, REVISIONS_MAX), (45_000, 3), (100_000, 1)] {
            let mut first = web();
            first.spec.template.container.args = vec!["x".repeat(bytes)];
            let row = after(after(first.clone(), &[Healthy]), &[Failed; 12]);
            assert_eq!(row.rollback_target(None).unwrap().spec, first.spec);
            assert_eq!(row.revisions(Failed).len(), kept + 1);
            assert!(serde_json::to_vec(&row).unwrap().len() <= ROW_BYTES_MAX);
        }
    }

    #[test]
    fn a_change_that_the_history_lacks_can_be_rolled_back() {
        let mut row = after(web(), &[Healthy]);
        row.previous = Some(Box::new(row.spec.clone()));
        row.spec.template.force += 1;
        row.generation += 1;
        assert_eq!(target(&row), Ok(2));
        row.rolled_back = true;
        assert_eq!(target(&row), Ok(1));
    }
}

//! The trial of a new revision in a canary or blue-green update.
//!
//! The trial is part of the service's row. One write therefore changes the spec and holds its
//! instances back, and one more promotes or aborts them on every node.

use super::ServiceRow;
use crate::instance::InstanceRow;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The trial of a service's latest canary or blue-green update. Its new instances are called
/// candidates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Trial {
    pub stage: TrialStage,
    /// The hash of the last healthy template, which replaces lost old instances.
    #[schemars(extend("x-public" = "keyed"))]
    pub stable: String,
    /// The service generation that began the trial.
    pub first_generation: u64,
    /// The service generation before the abort.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_generation: Option<u64>,
}

/// The stage of a trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TrialStage {
    /// The candidates run beside the old instances, which all stay.
    Open,
    /// The candidates replace the old instances.
    Promoted,
    /// The candidates get no traffic and stop.
    Aborted,
}

impl Trial {
    /// Returns true if the instance was started for this trial.
    #[must_use]
    pub fn is_candidate(&self, instance: &InstanceRow) -> bool {
        let generations = self.first_generation..=self.last_generation.unwrap_or(u64::MAX);
        generations.contains(&instance.generation) && instance.revision != self.stable
    }
}

impl ServiceRow {
    /// Returns the trial of the current spec, if it has not been promoted.
    #[must_use]
    pub fn open_trial(&self) -> Option<&Trial> {
        self.history.trial.as_ref().filter(|trial| trial.stage == TrialStage::Open)
    }

    /// Returns the row after the promotion of its open trial.
    #[must_use]
    pub fn promoted(&self, now: Ms) -> Option<Self> {
        let trial = Trial { stage: TrialStage::Promoted, ..self.open_trial()?.clone() };
        let mut next = Self { generation: self.generation.saturating_add(1), updated_ms: now, ..self.clone() };
        next.history.trial = Some(trial);
        Some(next)
    }

    /// Returns the trial of `next`, the row that follows this one.
    pub(super) fn next_trial(&self, next: &Self, is_rollback: bool) -> Option<Trial> {
        let open = self.open_trial();
        let is_rolling = next.spec.rollout.is_rolling();
        if is_rolling && self.history.trial.is_none() {
            return None;
        }
        let revision = next.spec.revision();
        if revision == self.spec.revision() {
            let released = open.filter(|_| is_rolling);
            let promoted = released.map(|trial| Trial { stage: TrialStage::Promoted, ..trial.clone() });
            return promoted.or_else(|| self.history.trial.clone());
        }
        let target = next.rollback_target(None).ok().filter(|_| !is_rolling && !is_rollback);
        let Some(stable) = target.map(|target| target.spec.revision()).filter(|stable| *stable != revision) else {
            let last_generation = Some(self.generation);
            return open.map(|trial| Trial { stage: TrialStage::Aborted, last_generation, ..trial.clone() });
        };
        let first_generation = open.map_or(next.generation, |trial| trial.first_generation);
        Some(Trial { stage: TrialStage::Open, stable, first_generation, last_generation: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::RevisionOutcome::{self, Failed, Healthy};
    use crate::row::tests::service;
    use crate::spec::{RolloutStrategy, ServiceSpec};

    fn changed(row: &ServiceRow, outcome: RevisionOutcome, image: &str, strategy: RolloutStrategy) -> ServiceRow {
        let mut spec: ServiceSpec = row.spec.clone();
        spec.template.container.image = image.to_owned();
        spec.rollout.strategy = strategy;
        row.updated(spec, outcome, 0)
    }

    fn stage(row: &ServiceRow) -> Option<TrialStage> {
        row.history.trial.as_ref().map(|trial| trial.stage)
    }

    #[test]
    fn a_trial_needs_a_new_template_and_a_healthy_old_one() {
        let first = service("web");
        assert_eq!(stage(&changed(&first, Healthy, "b", RolloutStrategy::Canary)), Some(TrialStage::Open));
        assert_eq!(stage(&changed(&first, Healthy, "a", RolloutStrategy::Canary)), None);
        assert_eq!(stage(&changed(&first, Failed, "b", RolloutStrategy::Canary)), None);
        assert_eq!(stage(&changed(&first, Healthy, "b", RolloutStrategy::Rolling)), None);
    }

    #[test]
    fn later_changes_continue_promote_or_abort_a_trial() {
        let open = changed(&service("web"), Healthy, "b", RolloutStrategy::Canary);
        let again = changed(&open, Healthy, "c", RolloutStrategy::BlueGreen);
        assert_eq!(again.open_trial(), open.open_trial(), "a candidate never becomes the stable revision");
        assert_eq!(stage(&changed(&open, Healthy, "b", RolloutStrategy::Rolling)), Some(TrialStage::Promoted));
        assert_eq!(stage(&changed(&open, Healthy, "a", RolloutStrategy::Canary)), Some(TrialStage::Aborted));
        let back = again.restored(again.rollback_target(None).unwrap(), Healthy, 0);
        assert_eq!((stage(&back), back.spec.template.container.image.as_str()), (Some(TrialStage::Aborted), "a"));
        assert_eq!(open.promoted(0).unwrap().promoted(0), None);
    }
}

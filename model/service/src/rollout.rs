//! A row of the table `rollout`: the progress of a rolling update.

use crate::instance::Slot;
use crate::run::RunLog;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The progress of a service's rolling update.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RolloutRow {
    /// Format version, 1.
    pub v: u32,
    /// The service's random id.
    pub service_id: String,
    /// The target revision.
    #[schemars(extend("x-public" = "keyed"))]
    pub revision: String,
    /// The service generation that started the update.
    pub generation: u64,
    /// The current state.
    pub state: RolloutState,
    /// The reason why the update was paused or rolled back, or why its canaries cannot be judged.
    #[serde(default)]
    pub message: String,
    /// The kind of failure that `message` describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<RolloutFailure>,
    /// Start time of the update.
    pub started_ms: Ms,
    /// Time of the last change of `state`.
    pub changed_ms: Ms,
    /// Replicas that have exited at this revision and must not be restarted. They are stored here
    /// because an instance's own record is deleted when its node leaves the mesh.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub done: BTreeSet<Slot>,
    /// Tasks of a job that failed at this revision and are not retried. The completed tasks are in
    /// `done`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed: BTreeSet<Slot>,
    /// The runs of a scheduled job, whatever their revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunLog>,
}

/// The state of a rolling update. All but `awaiting_promotion` are named as in docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Replicas are being updated.
    Updating,
    /// The new instances of a canary or blue-green update are ready. The old ones stay until the
    /// update is promoted.
    AwaitingPromotion,
    /// The update is paused because too many new instances failed. It stays paused until the
    /// service is changed again.
    Paused,
    /// All replicas have been updated.
    Completed,
    /// A rollback to the previous template is in progress.
    RollbackStarted,
    /// The rollback failed too and is paused.
    RollbackPaused,
    /// All replicas have been rolled back to the previous spec.
    RollbackCompleted,
}

impl RolloutState {
    /// Returns true while an update or a rollback replaces instances or awaits its promotion.
    #[must_use]
    pub fn is_running(self) -> bool {
        matches!(self, Self::Updating | Self::AwaitingPromotion | Self::RollbackStarted)
    }

    /// Returns true if an update or a rollback has failed and waits for an operator.
    #[must_use]
    pub fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }
}

/// The reason why a rollout was paused or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutFailure {
    /// A new instance exited, was unhealthy or could not be prepared.
    InstanceFailed,
    /// A new instance was not ready at the deadline.
    NotReady,
    /// No node had taken a new instance at the deadline.
    NoFit,
    /// The canaries failed too many requests.
    ErrorRatio,
    /// The update failed on a side without a majority. It may have succeeded on another side.
    NoMajority,
    /// A reason written by a newer version of shoal that this version does not recognize.
    #[serde(other)]
    Other,
}

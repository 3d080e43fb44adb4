//! The plan of a disruptive command: its effects on everything that the mesh runs or keeps.
//!
//! [`Core`](crate::core::Core) predicts the effects on replicas, volumes and standby copies. The
//! operation `disruption` of the crate `members` adds those of the other features, and carries the
//! handovers out. `docs/reference/disruptions.md` describes the plans for users.

use crate::condition::{Subject, TEXT_CHARS_MAX, one_line};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Begins the last part of an effect's text, if that advice works only before the command.
pub const PRIOR_ADVICE: &str = "; before this command, ";

/// The way in which a node stops to work for the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// Only the node process stops, for a while.
    Stop,
    /// The host stops, for a while.
    Reboot,
    /// The node runs on without replicas.
    Drain,
    /// The node leaves the mesh or is evicted.
    Removal,
}

/// The class of an [`Effect`], in rising order of its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EffectKind {
    /// An ordinary consequence. Only a dry run shows it.
    Detail,
    /// The command first gives something to another node.
    Handover,
    /// Nothing stops now, but the operator should know.
    Warning,
    /// The change does not finish until an obstacle is gone.
    Wait,
    /// A service is unavailable, and comes back by itself.
    Interruption,
    /// Something stops until the node returns, or until an operator acts.
    Outage,
    /// Data is lost to the mesh.
    Loss,
}

/// One effect of a disruptive command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Effect {
    pub kind: EffectKind,
    pub subject: Subject,
    /// One line that stands alone. Any advice follows the first semicolon.
    pub text: String,
}

impl Effect {
    /// Creates an effect. The text may quote other nodes.
    #[must_use]
    pub fn new(kind: EffectKind, subject: Subject, text: &str) -> Self {
        Self { kind, subject, text: one_line(text, TEXT_CHARS_MAX) }
    }

    /// Returns the effect without the advice that comes too late once the command goes ahead.
    #[must_use]
    pub fn without_prior_advice(&self) -> Self {
        let text = self.text.split(PRIOR_ADVICE).next().unwrap_or_default().to_owned();
        Self { text, ..self.clone() }
    }

    /// Returns true if the effect needs the operator's confirmation.
    #[must_use]
    pub fn is_harm(&self) -> bool {
        self.kind >= EffectKind::Outage
    }
}

/// The effects of a disruptive command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DisruptionPlan {
    /// The id of the node, or the name of the service.
    pub subject: String,
    /// The effects, the heaviest last.
    pub effects: Vec<Effect>,
}

impl DisruptionPlan {
    /// Creates a plan, and puts its effects in order.
    #[must_use]
    pub fn new(subject: String, mut effects: Vec<Effect>) -> Self {
        effects.sort_by_key(|effect| effect.kind);
        Self { subject, effects }
    }

    /// Returns true if the command needs the operator's confirmation.
    #[must_use]
    pub fn has_harm(&self) -> bool {
        self.effects.iter().any(Effect::is_harm)
    }
}

/// Returns the texts of the effects that are more than ordinary consequences.
#[must_use]
pub fn warnings(effects: &[Effect]) -> Vec<String> {
    effects.iter().filter(|effect| effect.kind >= EffectKind::Warning).map(|effect| effect.text.clone()).collect()
}

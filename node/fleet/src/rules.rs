//! Asks the nodes that evaluate rules for the results of their last evaluations.

use super::{Caller, Fleet, FleetError, Request, plain};
use client::view::RuleEvaluation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::MutexGuard;

/// The last evaluation of each rule that a node evaluates, by the key of the rule.
pub type Evaluations = BTreeMap<String, Evaluated>;

/// The last evaluation of one rule.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Evaluated {
    /// The file and the rule, as `FILE/RULE`.
    pub name: String,
    pub evaluation: RuleEvaluation,
}

/// Asks a node for its [`Evaluations`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct List {}

impl Request for List {
    const KIND: &'static str = "rule-evaluations";
    type Answer = Evaluations;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<Evaluations, FleetError> {
        Ok(own(fleet).clone())
    }
}

/// Locks the evaluations of this node.
pub fn own(fleet: &Fleet) -> MutexGuard<'_, Evaluations> {
    fleet.0.evaluations.lock().expect("the lock is not poisoned")
}

/// Asks the node that `evaluators` names for each group, by the prefix of its rules' keys. The
/// rules of a node that does not answer are missing from the result.
pub async fn ask(
    fleet: &Fleet,
    evaluators: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, RuleEvaluation>, FleetError> {
    let mut nodes = fleet.nodes(None).await?;
    nodes.retain(|node| evaluators.values().any(|name| *name == node.name));
    let mut all = BTreeMap::new();
    for (node, evaluations) in fleet.ask_all(nodes, &List {}).await?.answers {
        for (key, Evaluated { mut evaluation, .. }) in evaluations {
            let group = evaluators.range(..=key.clone()).next_back();
            if group.is_some_and(|(prefix, name)| key.starts_with(prefix) && *name == node.name) {
                evaluation.error = evaluation.error.as_deref().map(plain);
                all.insert(key, evaluation);
            }
        }
    }
    Ok(all)
}

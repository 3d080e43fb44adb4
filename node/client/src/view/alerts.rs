//! Current alerts, and the rules that make them.

use crate::permission::{Rights, Visible};
use alerts::alert::{ALERTNAME, NODE, SEVERITY, annotation};
use alerts::{Alert, State};
use promql::series::{Labels, Millis};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A pending or firing alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct AlertView {
    /// Alertmanager's hash of the labels.
    pub fingerprint: String,
    pub state: State,
    #[serde(flatten)]
    pub alert: Alert,
    /// The ids of the silences that match the alert.
    pub silenced_by: Vec<String>,
    /// The fingerprints of the alerts that inhibit the alert.
    pub inhibited_by: Vec<String>,
}

impl AlertView {
    /// Returns the label that ties the alert to a project, with its value.
    #[must_use]
    pub fn object(&self) -> Option<(&'static str, &str)> {
        ["service", "route", "loss"].into_iter().find_map(|label| Some((label, self.alert.labels.get(label)?.as_str())))
    }
}

/// A member sees the alerts whose object is of the project. An operator's rule can put any data
/// into labels and annotations, so only those remain that cannot name another project.
impl Visible for AlertView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Some((label, object)) = self.object().filter(|(_, name)| rights.sees(name)) else { return false };
        let next = match label {
            "route" => "shoal route ls".to_owned(),
            "loss" => "shoal volume ls".to_owned(),
            _ => format!("shoal service ps {object}"),
        };
        let Alert { labels, annotations, active_ms: _, fired_ms: _, value } = &mut self.alert;
        labels.retain(|name, _| [ALERTNAME, SEVERITY, NODE, label].contains(&name.as_str()));
        annotations.retain(|name, _| name == annotation::EXIT_CODE);
        annotations.insert(annotation::NEXT.to_owned(), next);
        value.clear();
        true
    }
}

/// A loaded rule file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RuleFileView {
    pub name: String,
    /// The reason why this node cannot read the file. It then lists no groups.
    pub error: Option<String>,
    pub groups: Vec<RuleGroupView>,
}

/// Rules that one node evaluates in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RuleGroupView {
    pub name: String,
    pub interval_ms: Millis,
    /// The number of series above which a rule fails, or 0.
    pub limit: usize,
    /// The name of the node that evaluates the group.
    pub evaluator: Option<String>,
    pub rules: Vec<RuleView>,
}

/// An alerting or recording rule with the result of its last evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RuleView {
    /// The name of the alert or of the recorded metric.
    pub name: String,
    pub kind: RuleKind,
    /// The PromQL expression or the log search.
    pub query: String,
    /// A log search fires if it finds more lines than this within `within_ms`.
    pub above: Option<u64>,
    pub within_ms: Option<Millis>,
    pub for_ms: Millis,
    pub keep_firing_for_ms: Millis,
    pub labels: Labels,
    pub annotations: BTreeMap<String, String>,
    pub alerts: Vec<Alert>,
    /// Absent if the evaluator has not evaluated the rule yet, or does not answer.
    pub evaluation: Option<RuleEvaluation>,
}

/// The kinds of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RuleKind {
    /// An alert for each series of a PromQL expression.
    Alert,
    /// An alert if a log search finds too many lines.
    Search,
    /// A metric that stores the series of a PromQL expression.
    Record,
}

/// The last evaluation of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RuleEvaluation {
    /// In ms since 1970.
    pub at_ms: Millis,
    pub took_ms: Millis,
    pub error: Option<String>,
}

/// The text of a rule file, in the format of Prometheus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RuleFileText {
    pub text: String,
}

/// One alerting rule. It needs either `expr` or `search`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewRule {
    /// The name of the alert, and of the rule file that holds it.
    pub name: String,
    /// A PromQL expression. Each of its series is an alert.
    pub expr: Option<String>,
    /// A log query, as for `shoal grep`.
    pub search: Option<String>,
    /// The search fires if it finds more lines than this. The default is 0.
    pub above: Option<u64>,
    /// The time over which the search counts lines. The default is `5m`.
    pub within: Option<String>,
    /// The time for which the alert is pending before it fires, such as `2m`.
    pub r#for: Option<String>,
    /// The time between evaluations. The default is `1m`.
    pub interval: Option<String>,
    #[serde(default)]
    pub labels: Labels,
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
}

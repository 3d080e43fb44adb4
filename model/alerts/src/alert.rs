//! An alert: one problem that a rule or a health condition has found.

use promql::series::{Labels, Millis};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The label that holds the name of the rule.
pub const ALERTNAME: &str = "alertname";
/// The label that holds the urgency, by convention `critical`, `warning` or [`SEVERITY_NONE`].
pub const SEVERITY: &str = "severity";
/// The severity of an alert that reports no problem, such as the built-in `Watchdog`.
pub const SEVERITY_NONE: &str = "none";
/// The label that holds the name of the node that an alert is about.
pub const NODE: &str = "node";

/// The annotations that shoal's own alerts have.
pub mod annotation {
    /// One line that says what is wrong and why. For a failed replica it has the exit code.
    pub const SUMMARY: &str = "summary";
    /// The services that suffer from the problem, separated by commas.
    pub const AFFECTS: &str = "affects";
    /// The exit code of the instance that failed.
    pub const EXIT_CODE: &str = "exit_code";
    /// The last or the matching log lines, oldest first.
    pub const LOGS: &str = "logs";
    /// One line that says what to do next.
    pub const NEXT: &str = "next";
}

/// A pending or firing alert. A resolved alert no longer exists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Alert {
    /// The labels identify the alert. They include `alertname`.
    pub labels: Labels,
    pub annotations: BTreeMap<String, String>,
    /// The time at which the problem was first seen, in ms since 1970.
    pub active_ms: Millis,
    /// The time at which the alert began to fire, in ms since 1970. It is absent while the alert is
    /// pending.
    pub fired_ms: Option<Millis>,
    /// The value of the rule's expression when the annotations were written.
    pub value: String,
}

/// The states of an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "AlertState")]
pub enum State {
    /// The problem has not yet lasted as long as the rule's `for`.
    Pending,
    Firing,
}

/// A hash of a set of labels, which identifies an alert. It prints as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint(pub u64);

impl Alert {
    /// Returns the value of a label, which is empty if the alert lacks it.
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    /// Returns the label `alertname`.
    pub fn name(&self) -> &str {
        self.label(ALERTNAME)
    }

    /// Returns whether the alert is pending or firing.
    pub fn state(&self) -> State {
        if self.fired_ms.is_some() { State::Firing } else { State::Pending }
    }

    /// Returns the hash of all labels.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.labels)
    }
}

impl Fingerprint {
    /// Hashes the labels with SHA-256. A project chooses some labels, and must not be able to give
    /// its alert the identity of another.
    pub fn of(labels: &Labels) -> Self {
        let digest = oci::Digest::sha256(&Vec::from_iter(Self::bytes(labels)));
        Self(digest.hash()[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Returns the hash that Alertmanager shows for these labels. Anybody can forge it.
    pub fn of_alertmanager(labels: &Labels) -> Self {
        Self(text::hash::fnv64(Self::bytes(labels)))
    }

    fn bytes(labels: &Labels) -> impl Iterator<Item = u8> {
        labels.iter().flat_map(|(name, value)| [name, value]).flat_map(|text| text.bytes().chain([0xff]))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "pending",
            Self::Firing => "firing",
        })
    }
}

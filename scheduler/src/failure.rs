//! The predicted cost of a failure: the sudden loss of some hosts, without any handover.
//!
//! [`Core::failure_impacts`](crate::core::Core::failure_impacts) makes the prediction, and
//! `docs/reference/status.md` describes it for users.

use crate::condition::Subject;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{Ms, NodeId};
use std::collections::BTreeSet;
use strum_macros::Display;

/// A failure, with the facts about it that the scheduler's rows lack.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The nodes whose hosts stop.
    pub lost: BTreeSet<NodeId>,
    /// The voters of the group for locks, if that exists.
    pub lock_voters: Vec<NodeId>,
    /// Returns true for an image that only members can have.
    pub names_no_registry: fn(&str) -> bool,
}

/// The effect of a failure on one service, floating address or the group for locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Impact {
    pub kind: ImpactKind,
    pub subject: Subject,
    /// The number of a service's replicas that serve once the scheduler has done all it can.
    pub replicas: usize,
    /// One line that gives the reason.
    pub cause: String,
    /// One line that says how to prevent the impact. Absent if its subject is as safe as it can be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// The class of an [`Impact`], in rising order of its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum ImpactKind {
    /// The service keeps serving, but some replicas get no replacement.
    Reduced,
    /// No replica serves until the scheduler has started a new one.
    Interrupted,
    /// Nothing serves until a host returns or an operator acts.
    Down,
}

/// A volume or a host path on one node, to which a service writes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredVolume {
    pub service: String,
    /// The volume's name, or the absolute path.
    pub name: String,
    pub node: NodeId,
    /// The node of its standby copy, and the moment of that copy in ms since 1970.
    pub standby: Option<(NodeId, Ms)>,
}

/// Returns the advice to change a service. That of a stack needs the compose file's `keys`, because
/// the next deploy would undo `service update` with `flags`.
#[must_use]
pub fn change_advice(spec: &service::ServiceSpec, keys: &str, flags: &str) -> String {
    match spec.stack() {
        Some(stack) => {
            let key = spec.name.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_')).unwrap_or(&spec.name);
            format!("set for {key} in the compose file: {keys}")
        }
        None => format!("shoal service update {flags} {}", spec.name),
    }
}

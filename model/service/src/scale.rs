//! A row of the table `scale`: the current replica count of one autoscaled service.
//!
//! The count is apart from the service's row, so a scaling step never competes with a user's edit.

use crate::node_id::NodeId;
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The replica count that autoscaling has chosen. The limits in the service's spec override it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ScaleRow {
    /// Format version, 1.
    pub v: u32,
    /// The row does not apply to another service with the same name.
    pub service_id: String,
    pub replicas: u32,
    /// Time of the last change of the count, in ms since 1970.
    pub changed_ms: Ms,
    /// The cause of the last change of the count.
    pub reason: String,
    /// The node whose proxy held a request, if the last change woke the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub woken_by: Option<NodeId>,
    /// The reason why the count does not follow the load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hindrance: Option<Hindrance>,
}

/// A reason why the replica count of a service does not follow its load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[schemars(extend("x-public" = true))]
pub enum Hindrance {
    /// The load needs more replicas than the maximum.
    Maximum,
    /// The stack's quota allows no further replica.
    Quota { refusal: String },
    /// These nodes, or their proxies, report no metrics.
    Silent { nodes: Vec<String> },
    /// No route leads to the service, so no proxy counts its requests.
    NoRoute,
    /// The service's PromQL expression has no single value. `problem` completes "its query".
    Query { problem: String },
    /// A reason of a newer release.
    #[serde(other)]
    Other,
}

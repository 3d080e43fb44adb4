//! The requests with which a service's steward starts and stops instances on other nodes.

use crate::instance::Slot;
use crate::row::ServiceRow;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request to run one instance, sent to the node that shall run it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Reserve {
    /// The id that the new instance will have.
    pub id: String,
    /// The replica of the service that the new instance will run as.
    pub slot: Slot,
    /// Number of consecutive times this replica has failed so far.
    pub attempt: u32,
    /// True if the new instance must wait until the replica's other instances have ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_successor: bool,
    /// True if the instance fits nowhere, so the receiver may stop instances of a lower priority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preempt: bool,
    /// The service's definition, included in case it has not been replicated to the receiver yet.
    pub service: ServiceRow,
}

/// A request to stop one instance, sent to the node that runs it (stop-first updates).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Release {
    /// The instance id.
    pub id: String,
    /// The reason for the stop. It becomes the instance's status message.
    pub message: String,
    /// The service generation known to the sender, or 0 if not given.
    #[serde(default)]
    pub generation: u64,
}

/// A node's answer to a request to run or stop an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// The request was accepted.
    Accepted,
    /// The request was refused, for this reason.
    Refused(String),
}

//! The responses about the quotas of stacks.

use scheduler::quota::Usage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::Quota;

/// The quota of a stack, and the sum of what its services ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct QuotaView {
    pub stack: String,
    pub quota: Quota,
    pub used: Usage,
    /// A description of the resources in which the stack exceeds its quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excess: Option<String>,
}

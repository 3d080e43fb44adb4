//! A row of the table `quota`: the limits of one stack.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Limits for the sum of a stack's services. An absent field means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quota {
    /// CPU in billionths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_nanos: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
}

/// The stored quota of a stack. Its key is the stack's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRow {
    /// Format version, 1.
    pub v: u32,
    pub quota: Quota,
}

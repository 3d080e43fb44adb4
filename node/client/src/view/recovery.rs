//! The requests and responses of the recovery from a compromised node.

use peers::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The operator's decision on the nodes that a compromised node could have admitted.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RecoveryRequest {
    /// The nodes that stay: names, ids or id prefixes. The node that answers always stays.
    pub keep: Vec<String>,
    /// Evict the suspects that are not kept. If false, the request fails while there are any.
    pub evict_others: bool,
}

/// The effects of evicting a compromised node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Recovery {
    pub node: CertifiedNode,
    /// The nodes that are evicted with it.
    pub suspects: Vec<CertifiedNode>,
    /// The nodes that stay in the mesh.
    pub remaining: Vec<CertifiedNode>,
    /// In a dry run, the effects of losing these nodes. Nothing is handed over from them.
    #[serde(default)]
    pub effects: Vec<scheduler::disruption::Effect>,
    /// The number of join tokens that were revoked.
    pub join_tokens: usize,
    /// The number of API tokens that were revoked.
    pub api_tokens: usize,
    /// The number of deleted passwords, personal tokens, robot accounts and session keys.
    #[serde(default)]
    pub credentials: usize,
    /// Absent in a dry run.
    pub rotation: Option<KeyRotation>,
}

/// A node that has a certificate of the mesh.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CertifiedNode {
    pub id: NodeId,
    /// The id, if the node was evicted or has never connected.
    pub name: String,
    pub role: peers::role::Role,
    pub addresses: Vec<String>,
}

/// The keys that shoal has replaced, and the credentials that the operator must replace.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct KeyRotation {
    /// True if the internal authority has a new root.
    pub new_authority: bool,
    /// The ACME certificates that are being ordered again.
    pub reordered: Vec<String>,
    pub uploaded_certificates: Vec<String>,
    pub secrets: Vec<String>,
    pub configs: Vec<String>,
    /// The services and routes, whose definitions may contain passwords.
    pub definitions: Vec<String>,
    /// The steps that are incomplete, each with its remedy.
    pub failures: Vec<String>,
}

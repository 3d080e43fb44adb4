//! The members of a mesh, and the tokens with which they join.

use crate::id::NodeId;
use crate::role::Role;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum_macros::Display;

/// The liveness of a member, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The member responds to the nodes that monitor it (its observers).
    Alive,
    /// At least one of the nodes that monitor the member cannot reach it. No new traffic should be
    /// routed to the member.
    Suspect,
    /// The member is considered failed. Of the four nodes that monitor it, either three or all that
    /// are still alive cannot reach it. Its service containers are replaced after the `lost_after`
    /// delay.
    Down,
    /// The member left or was evicted and cannot rejoin with the same key.
    Left,
}

/// One member as this node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The node id.
    pub id: NodeId,
    /// The node name. Uniqueness is not guaranteed.
    pub name: String,
    /// True if the member started using this name recently.
    #[serde(default)]
    pub name_is_new: bool,
    /// The member's site: a named group of nearby nodes, such as a datacenter.
    pub site: String,
    /// The member's permissions.
    pub role: Role,
    /// The member's liveness as seen by this node.
    pub liveness: Liveness,
    /// The member's multiaddresses, best first.
    pub addresses: Vec<String>,
    /// Labels that the member was started with. Labels set by operators are in the `node-policy`
    /// table.
    pub labels: std::collections::BTreeMap<String, String>,
    /// A counter that increases each time the member starts.
    pub epoch: u64,
    /// The member's shoal version.
    pub version: String,
    /// The level that the member announces, which tells the options and tables that it knows.
    pub level: u16,
    /// Admission time in Unix milliseconds, by the admitting node's clock; 0 until the member's
    /// certificate is known.
    #[serde(default)]
    pub joined_ms: u64,
    /// True if this entry describes the local node.
    pub is_self: bool,
    /// True if this node is currently connected to the member.
    pub connected: bool,
    /// Round-trip time from this node in microseconds, if measured.
    pub rtt_us: Option<u64>,
    /// The member's system clock minus this node's in milliseconds, if measured.
    pub clock_offset_ms: Option<i64>,
    /// Time of the last liveness change in Unix milliseconds, by this node's clock.
    pub since_ms: u64,
}

/// A join token as stored in the `token` table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenRow {
    /// The role granted to the joining node.
    pub role: Role,
    /// Expiry time in Unix milliseconds; 0 means never.
    pub expires_ms: u64,
    /// Maximum number of uses; 0 means unlimited.
    pub uses: u32,
    /// Number of times the token has been used.
    pub used: u32,
    /// True if the token was revoked.
    pub revoked: bool,
    /// The node that created the token.
    pub issuer: NodeId,
    /// The public key of the token, as hex.
    pub key: String,
    /// Unknown fields written by newer versions, preserved on rewrite.
    #[serde(flatten)]
    pub other: serde_json::Map<String, serde_json::Value>,
}

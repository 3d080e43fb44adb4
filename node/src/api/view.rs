//! The API's request and response types, shared with its clients.

pub use crate::pin::PinView;

use crate::capacity::HostCapacity;
use container::Amount;
use p2p::NodeId;
use p2p::table::{Scope, Version};
use scheduler::core::causes::Cause;
use scheduler::mirror::{Policy, State};
use scheduler::model::{Absence, InstanceRow, NodeLiveness, Path, RolloutRow, ServiceRow};
use scheduler::port::VolumeSeen;
use scheduler::route::table::Backend;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// A service and its current status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceView {
    /// The service's desired state.
    pub service: ServiceRow,
    /// The hash of the current template.
    pub revision: String,
    /// Number of working instances. For a service scaled to 0, the number that have not ended yet.
    pub running: usize,
    /// Desired number of instances.
    pub wanted: usize,
    /// Number of slots with a working instance of the current template.
    pub current: usize,
    /// Number of slots whose one-off task has completed.
    #[serde(default)]
    pub finished: usize,
    /// The progress of the latest update.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rollout: Option<RolloutRow>,
    /// The reason why a slot could not be placed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub no_fit: Option<String>,
    /// Reasons why the service does not run as requested, each distinct one once: first that no
    /// node fits, then failures, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub causes: Vec<Cause>,
    /// A description of the service's behaviour during a network partition.
    pub guarantee: String,
    /// The durability of the request's write: `replicated`, `local`, or `unchanged` if nothing was
    /// written.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
    /// Warnings about the requested change.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub warnings: Vec<String>,
    /// Virtual addresses that the service's name resolves to; empty if the name resolves to the
    /// instances' own addresses.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub virtual_addresses: Vec<IpAddr>,
    /// One message for each published port that routes to an older service instead.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub lost_ports: Vec<String>,
    /// Versions that lost to a concurrent one and that nobody has acknowledged yet.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub conflicts: Vec<ServiceConflict>,
}

/// A version of a service that lost to a concurrent one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceConflict {
    /// Id of the conflict, as `mesh conflicts` shows it.
    pub id: String,
    /// Name of the node that wrote the version.
    pub writer: String,
    /// Time of the write, in ms since 1970.
    pub at_ms: u64,
    /// Number of members that the writer saw alive; 0 if unknown.
    pub seen_alive: u32,
    /// Image of the losing version; absent if that version removed the service.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub image: Option<String>,
}

impl ServiceView {
    /// Returns true if every slot runs the current template or has finished, and no other instance
    /// works.
    #[must_use]
    pub fn converged(&self) -> bool {
        self.current + self.finished == self.wanted && self.running == self.current
    }
}

/// A mirror policy and its current status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MirrorView {
    /// The mirror's configuration.
    pub policy: Policy,
    /// The name of the node with the current or most recent run.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node_name: Option<String>,
    /// The state of the current or most recent run.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub state: Option<State>,
    /// The durability of the request's write: `replicated` or `local`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
}

/// An instance with its display name and the state of its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InstanceView {
    /// The instance as reported by its node.
    pub instance: InstanceRow,
    /// The task name, such as `web.1`.
    pub name: String,
    /// The name of the instance's node.
    pub node_name: String,
    /// The liveness of the instance's node.
    pub node_liveness: NodeLiveness,
    /// State of the path from the answering node to the instance's node. While the path is broken,
    /// the answering node sends connections to other instances.
    #[serde(default)]
    pub path: Path,
    /// True while the node's process is stopped as announced and the instance keeps running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_away: bool,
    /// True unless the instance has ended, is stopping or was lost with its node.
    pub desired: bool,
    /// Milliseconds since the last phase change, by the responding node's clock.
    pub age_ms: u64,
}

/// A node with its state and resources.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeView {
    /// The node's id.
    pub id: String,
    /// The node's name.
    pub name: String,
    /// The site that the node belongs to.
    pub site: String,
    /// The node's liveness, as seen by the responding node.
    pub liveness: NodeLiveness,
    /// The node's announced absence, while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
    /// `active`, `pause` or `drain`.
    pub availability: scheduler::model::Availability,
    /// The node's labels, including changes by operators.
    pub labels: BTreeMap<String, String>,
    /// True if the node is a read-only member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reader: bool,
    /// The CPU architecture, such as `amd64`.
    pub arch: String,
    /// The resources that services may reserve on the node.
    pub capacity: Amount,
    /// The resources currently reserved on the node.
    pub reserved: Amount,
    /// Number of instances that have not ended.
    pub instances: usize,
    /// The node's shoal version.
    pub version: String,
    /// The addresses at which the node is reachable.
    pub addresses: Vec<String>,
    /// True for the responding node.
    pub is_self: bool,
    /// The host's measured free resources. Known only for nodes of the same site.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub means: Option<HostCapacity>,
    /// Volumes and host folders with data that no other node has, each with the tasks that use it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub volumes: BTreeMap<String, Vec<String>>,
}

/// A mesh member with its host's free resources.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberView {
    #[serde(flatten)]
    pub member: p2p::membership::Member,
    /// The member's announced absence, while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
    /// The host's measured free resources. Known only for nodes of the same site.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub means: Option<HostCapacity>,
    /// State of the path from the answering node to the member, through the network between
    /// containers.
    #[serde(default)]
    pub path: Path,
}

/// The status of a node and its view of the mesh.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StatusView {
    #[serde(flatten)]
    pub status: p2p::mesh::Status,
    /// Time (ms since 1970) at which a mass failure started to rate-limit replacements, while it
    /// lasts.
    #[serde(default)]
    pub brake_since_ms: Option<u64>,
    /// The API's TLS endpoint, if enabled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub api: Option<super::tls::ApiEndpoint>,
}

/// A row of any table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RowView {
    /// The table's name.
    pub table: String,
    /// The row's key within the table.
    pub id: String,
    /// The set of nodes to which the row is replicated.
    pub scope: Scope,
    /// The node that wrote this version.
    pub writer: NodeId,
    /// The row's version.
    pub version: Version,
    /// True if this version is a deletion.
    pub deleted: bool,
    /// The content, if it is JSON or UTF-8 text.
    pub body: Option<Value>,
    /// The size of the content in bytes.
    pub bytes: usize,
}

/// A conflict between concurrent writes to one row.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConflictView {
    /// The id used to show and resolve the conflict.
    pub id: String,
    /// The key of the affected row.
    pub key: String,
    /// The losing version.
    pub lost: RowView,
    /// The current version, if the row exists.
    pub stands: Option<RowView>,
}

/// An admission token without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    /// The id used to revoke the token.
    pub id: String,
    #[serde(flatten)]
    pub row: p2p::admission::TokenRow,
}

/// A token for the API over TLS, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokenView {
    /// The id used to revoke the token.
    pub id: String,
    /// The role that the token grants.
    pub role: super::Role,
    /// Expiry time in ms since 1970, or 0 for no expiry.
    pub expires_ms: u64,
    /// Creation time in ms since 1970.
    pub created_ms: u64,
    /// The caller that created the token.
    pub issuer: String,
    /// The node on which the token was created. Evicting that node invalidates the token.
    pub node: String,
    /// Unknown fields written by a newer version.
    #[serde(flatten)]
    pub other: serde_json::Map<String, Value>,
}

/// Volumes of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumesView {
    /// The volumes, ordered by name and node.
    pub volumes: Vec<VolumeView>,
    /// Nodes that did not list their volumes: name → reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub silent: BTreeMap<String, String>,
}

/// A volume of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeView {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub node_name: String,
    /// The volume as reported by the node.
    #[serde(flatten)]
    pub volume: VolumeSeen,
    /// Numbers of the slots that have their data in this copy of the volume.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub slots: Vec<u32>,
    /// The reason why the volume is no longer needed; absent if it may still be.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub unneeded: Option<String>,
}

/// The log output of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogView {
    /// The instance's full name, such as `web.1.ID`.
    pub task: String,
    /// The name of the instance's node.
    pub node: String,
    /// The lines, oldest first.
    pub lines: Vec<String>,
    /// The reason why the log could not be read.
    pub error: Option<String>,
    /// Position after the last line. `after=ID=POSITION,…` in a later request continues from there.
    /// Absent if the node runs an older version.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<String>,
    /// True if older lines that the request asked for are missing.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub gap: bool,
}

/// The published ports and services, with their backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RoutesView {
    /// Ports that are published on every node.
    pub ports: Vec<RouteView>,
    /// Service → its working instances.
    pub services: BTreeMap<String, Vec<Backend>>,
}

/// The treatment of services whose volume is on a drained node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumesAtDrain {
    /// The volume is copied to another node, and the service starts there.
    Move,
    /// The service stops, and starts again once the drained node is active again.
    Leave,
}

/// A change of a node that operators ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodePatch {
    /// The new availability.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub availability: Option<scheduler::model::Availability>,
    /// The treatment of volumes whose only data is on the drained node. If absent, they stay there.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub volumes: Option<VolumesAtDrain>,
    /// Labels to add.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub label_add: BTreeMap<String, String>,
    /// Labels to remove.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub label_rm: Vec<String>,
}

/// A request to create an admission token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenAsk {
    /// Lifetime in milliseconds; unlimited if absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ttl_ms: Option<u64>,
    /// Maximum number of joins; unlimited if absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub uses: Option<u32>,
    /// The role of nodes that join with the token. Defaults to `member`.
    #[serde(default)]
    pub role: p2p::membership::Role,
}

/// A request to create a token for the API over TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApiTokenAsk {
    /// The role that the token grants. Defaults to `reader`.
    #[serde(default)]
    pub role: super::Role,
    /// Lifetime in milliseconds; unlimited if absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ttl_ms: Option<u64>,
}

/// A newly created token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenMade {
    /// The token, including its secret. It cannot be retrieved again.
    pub token: String,
    /// The id used to revoke the token.
    #[serde(default)]
    pub id: String,
}

impl std::fmt::Debug for TokenMade {
    /// Omits the token, which is a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenMade").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KvView {
    /// The key.
    pub key: String,
    /// The value when it is UTF-8, else absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub value: Option<String>,
    /// The size of the value in bytes.
    pub bytes: usize,
    /// Counts the writes of the key.
    pub generation: u64,
    /// The version id to pass as `over=` in a conditional write.
    #[serde(default)]
    pub version: String,
    /// The node that wrote the value.
    pub writer: String,
    /// The durability of the request's write: `replicated` or `local`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
}

/// The response of a successful health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HealthView {
    /// Always `ok`.
    pub status: String,
}

/// The response to a write that returns no other data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WriteResult")]
pub struct Done {
    /// The name or id of the affected object.
    pub subject: String,
    /// The durability of the write, `replicated` or `local`, if applicable.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
    /// Number of rows written, for requests that can write several.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub count: Option<usize>,
}

/// A published port with its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RouteView {
    /// The port number on the hosts.
    pub published: u16,
    /// `tcp` or `udp`.
    pub protocol: container::Protocol,
    #[serde(flatten)]
    pub ingress: scheduler::route::table::Ingress,
}

//! The requests and responses about nodes, tokens, rows and volumes.

use super::capacity::HostCapacity;
use container::{Amount, DeviceCatalog};
use peers::id::NodeId;
use peers::row::{Scope, Version};
use scheduler::condition::Condition;
use scheduler::workload::VolumeSeen;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;
use service::mirror::{Policy, State};
use service::{Absence, NodeLiveness, Path};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A mirror policy and its current status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MirrorView {
    /// The mirror's configuration.
    pub policy: Policy,
    /// The name of the node that is running this mirror, or that ran it most recently.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node_name: Option<String>,
    /// The state of the current or most recent run.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub state: Option<State>,
    /// In the response to a write: `replicated` if peers have confirmed the change, or `local` if
    /// it is only known to be stored on this node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
}

/// A node with its state and resources.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeView {
    /// The node's id.
    pub id: service::NodeId,
    /// The node's name.
    pub name: String,
    /// The site that the node belongs to.
    pub site: String,
    /// The node's liveness, as seen by the node that serves this API request.
    pub liveness: NodeLiveness,
    /// The planned stop or reboot that the node has announced, if it is still in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
    /// The health conditions of the node and of the paths to it, the most severe first.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// `active`, `pause` or `drain`.
    pub availability: service::Availability,
    /// The node's labels, including changes by operators.
    pub labels: BTreeMap<String, String>,
    /// True if the node only runs the replicas that it is given.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub worker: bool,
    /// The CPU architecture, such as `amd64`.
    pub arch: String,
    /// The resources that services may reserve on the node.
    pub capacity: Amount,
    /// The resources currently reserved on the node.
    pub reserved: Amount,
    /// The node's GPUs and other CDI devices.
    #[serde(default, skip_serializing_if = "DeviceCatalog::is_empty")]
    pub devices: DeviceCatalog,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub generic_resources: Vec<String>,
    /// Number of instances that have not ended.
    pub instances: usize,
    /// The node's shoal version.
    pub version: String,
    /// The addresses at which the node is reachable.
    pub addresses: Vec<String>,
    /// True if this is the node that serves this API request.
    pub is_self: bool,
    /// The host's measured free resources. Present only if the host is in the same site as the node
    /// that serves this API request.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub means: Option<HostCapacity>,
    /// The volumes and bind-mounted directories that are stored only on this node, each mapped to
    /// the service replicas that use it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub volumes: BTreeMap<String, Vec<String>>,
}

/// A mesh member with its host's free resources.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MemberView {
    #[serde(flatten)]
    pub member: peers::member::Member,
    /// The planned stop or reboot that the member has announced, if it is still in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
    /// The host's measured free resources. Present only if the host is in the same site as the node
    /// that serves this API request.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub means: Option<HostCapacity>,
    /// Connectivity of the container overlay network, from the node that serves this API request to
    /// this member.
    #[serde(default)]
    pub path: Path,
    /// The tunnel to this member. Absent for the answering node, and for a member without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<super::TunnelView>,
}

/// The status of a node and its view of the mesh.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct StatusView {
    #[serde(flatten)]
    pub status: peers::status::Status,
    /// When many nodes fail at once, the scheduler limits how fast it replaces their instances.
    /// This is the time at which that limit took effect (ms since 1970), or absent if it is not
    /// active.
    #[serde(default)]
    pub brake_since_ms: Option<u64>,
    /// The API's TLS endpoint, if enabled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub api: Option<ApiEndpoint>,
    /// The URL on which the node serves Consul's API, if enabled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub consul: Option<String>,
    /// The members that commands on this node are stopping or removing right now.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub departing: Vec<DepartingNode>,
}

/// A background task of a node, which works in repeated passes.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ControllerView {
    pub name: String,
    /// The name of the member that acts. Absent if every node runs passes.
    pub node: Option<String>,
    /// The start of the pass that is in progress on this node, in ms since 1970.
    pub running_since_ms: Option<u64>,
    /// The end of the last pass on this node, in ms since 1970.
    pub last_pass_ms: Option<u64>,
    /// The end of the last failed pass on this node, in ms since 1970.
    pub last_error_ms: Option<u64>,
    /// The error of the last failed pass. A later success does not remove it.
    #[schemars(extend("x-public" = false))]
    pub last_error: Option<String>,
}

/// A member whose stop or removal has begun.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DepartingNode {
    pub node: service::NodeId,
    /// The nodes to which it is about to hand volumes.
    pub heirs: Vec<service::NodeId>,
}

/// One row of a replicated table, as returned by the API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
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
    #[schemars(extend("x-public" = "row"))]
    pub body: Option<Value>,
    /// The size of the content in bytes.
    pub bytes: usize,
}

/// A conflict between concurrent writes to the same row of a replicated table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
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

/// A token for joining the mesh, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TokenView {
    /// The id used to revoke the token.
    pub id: String,
    #[serde(flatten)]
    pub row: peers::member::TokenRow,
}

/// A token for the API over TLS, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ApiTokenView {
    /// The id used to revoke the token.
    pub id: String,
    /// The role that the token grants.
    pub role: access::Role,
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
#[schemars(extend("x-public" = true))]
pub struct VolumesView {
    /// The volumes, ordered by name and node.
    pub volumes: Vec<VolumeView>,
    /// The nodes whose volumes could not be listed, as a map from node name to error message.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub silent: BTreeMap<String, String>,
    /// The standby copies of the volumes that are not listed, because their home is away or has
    /// lost them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub standbys: Vec<super::VolumeStandby>,
}

/// A volume of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumeView {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub node_name: String,
    /// The volume as reported by the node.
    #[serde(flatten)]
    pub volume: VolumeSeen,
    /// Zero-based indexes of the service replicas that keep their data in this volume on this node.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub slots: Vec<u32>,
    /// The reason why the volume can be removed. Absent if the volume may still be needed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub unneeded: Option<String>,
    /// The name of an unacknowledged loss, if this volume may be the only copy of its data.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub loss: Option<String>,
    /// The newest standby copy, if this node is the volume's home.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub standby: Option<super::VolumeStandby>,
    /// The name of the home, if this volume is the copy that an unfinished move from there has
    /// delivered. It stands in for a standby copy on this node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub copy_of: Option<String>,
    /// The scheduled backups that hold this volume.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub backups: Vec<super::BackupStatus>,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restored {
    #[serde(flatten)]
    pub done: Done,
    /// The entries that a dry run would write, such as `service/web`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub planned: Vec<String>,
    /// One line for each volume whose data a replica waits for, with the next command.
    #[serde(default)]
    pub waiting: Vec<String>,
    /// One line for each part that is left out or changed, and the warnings of updates.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// One line for each part that was refused, such as the update of a service that exists.
    #[serde(default)]
    pub failures: Vec<String>,
}

/// Specifies what happens to a service when the node that stores its volume is drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumesAtDrain {
    /// The volume is copied to another node, and the service starts there.
    Move,
    /// The service stops, and starts again once the drained node is active again.
    Leave,
}

/// A request to change a node's availability or labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodePatch {
    /// The new availability.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub availability: Option<service::Availability>,
    /// Specifies what a drain does with service volumes that are stored only on this node. A
    /// drain without it is refused if replicas use such volumes.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub volumes: Option<VolumesAtDrain>,
    /// Labels to add.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub label_add: BTreeMap<String, String>,
    /// Labels to remove.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub label_rm: Vec<String>,
}

/// A request to create a token for joining the mesh.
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
    #[serde(default, deserialize_with = "role_of_node")]
    pub role: peers::role::Role,
}

/// Reads the role of a node. The error for `reader`, a role of API tokens, names the alternatives.
fn role_of_node<'de, D: Deserializer<'de>>(deserializer: D) -> Result<peers::role::Role, D::Error> {
    let name = String::deserialize(deserializer)?;
    if name == "reader" {
        return Err(de::Error::custom(
            "a node cannot have the role `reader`: use `worker`, or /v1/api-tokens for read-only access",
        ));
    }
    peers::role::Role::deserialize(de::value::StrDeserializer::<D::Error>::new(&name))
}

/// A request to create a token for the API over TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApiTokenAsk {
    /// The role that the token grants. Defaults to `reader`.
    #[serde(default)]
    pub role: access::Role,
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
#[schemars(extend("x-public" = true))]
pub struct KvView {
    /// The key.
    pub key: String,
    /// The value when it is UTF-8, else absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub value: Option<String>,
    /// The size of the value in bytes.
    pub bytes: usize,
    /// A counter that increases with each write to the key.
    pub generation: u64,
    /// The id of this version of the value. A write with the query parameter `over=ID` succeeds
    /// only if the key still has this version.
    #[serde(default)]
    pub version: String,
    /// The node that wrote the value.
    pub writer: String,
    /// In the response to a write: `replicated` if peers have confirmed the change, or `local` if
    /// it is only known to be stored on this node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
}

/// The response of a successful health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct HealthView {
    /// Always `ok`.
    pub status: String,
}

/// The response to a write that returns no other data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WriteResult")]
#[schemars(extend("x-public" = true))]
pub struct Done {
    /// The name or id of the affected object.
    pub subject: String,
    /// `replicated` if peers have confirmed the write, or `local` if it is only known to be stored
    /// on this node. Not every endpoint reports this.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
    /// Number of rows written, for requests that can write several.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub count: Option<usize>,
}

/// The result of adopting a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct AdoptedVolume {
    #[serde(flatten)]
    pub done: Done,
    /// One line for each replica that cannot run on the new home, and for a replaced standby.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// Progress of a copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "VolumeCopy")]
#[schemars(extend("x-public" = true))]
pub struct CopyState {
    /// The name of the source volume.
    pub volume: String,
    /// The id of the destination node.
    pub to: service::NodeId,
    /// The number of the pass, from 1, while a move copies with its replicas running. Otherwise 0.
    #[serde(default)]
    pub pass: u32,
    /// Number of bytes that were sent or found unchanged in this pass.
    #[serde(default)]
    pub done: u64,
    /// Estimated total number of bytes.
    #[serde(default)]
    pub total: u64,
    /// True once the copy has succeeded or failed.
    #[serde(default)]
    pub ended: bool,
    /// The reason why the copy failed or has not started yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The details that a client needs to connect to the API over TLS.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ApiEndpoint {
    /// The URL on which the API listens.
    pub url: String,
    /// The hash of the public key, in the format of `curl --pinnedpubkey`.
    pub pin: String,
    /// The path of the certificate on this host, for `curl --cacert`.
    pub certificate: PathBuf,
}

/// A member that serves the API over TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ApiMember {
    pub name: String,
    /// The addresses that the mesh knows, each as `https://IP:PORT`. Loopback is left out.
    pub urls: Vec<String>,
    /// The hash of the public key, in the format of `curl --pinnedpubkey`.
    pub pin: String,
}

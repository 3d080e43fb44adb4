//! The replicated rows that the scheduler reads and writes, and its view of a node.
//!
//! Rows are plain data stored as JSON: version 1 of the tables `service`, `instance`, `rollout`,
//! `node-policy` and `node-facts`. `row_version.rs` describes version 2 of a service row.

pub mod history;

use crate::disk::{DiskFault, TableRepair};
use crate::service::{Mode, ServiceSpec};
use container::{Amount, DeviceCatalog, HealthStatus};
use history::History;
use routes::declared::Readiness;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// A node's id: the text form of its peer id.
pub type NodeId = String;
/// A time or duration in milliseconds. Times from different nodes' clocks are not comparable.
pub type Ms = u64;

/// The desired state of one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ServiceRow {
    /// Format version: 2 if `features` is not empty, and otherwise 1.
    pub v: u32,
    /// The names of the features that a node must know to act on this row.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// A random id, which changes if the service is removed and recreated.
    pub id: String,
    /// Incremented on every change of the spec.
    pub generation: u64,
    /// The current spec.
    pub spec: ServiceSpec,
    /// The spec before the last change. Older releases roll back to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<ServiceSpec>>,
    /// The service's revisions. The API's service views omit the earlier ones.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub history: History,
    /// True if the last change was a rollback, so that its rollout is reported as one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// Creation time, in ms since 1970 on the node that handled the request.
    pub created_ms: Ms,
    /// Time of the last change.
    pub updated_ms: Ms,
    /// Number of live mesh members, including itself, that the editing node saw when it changed the
    /// service. Used to pick a winner among concurrent edits; see [`Self::alive`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub seen_alive: u32,
    /// The edit for which `seen_alive` was recorded. Older shoal releases edit a service without
    /// updating either field, so if this is not the current edit, `seen_alive` is stale.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<Edit>,
    /// Concurrent edits of the service whose conflicts have already been resolved. They are
    /// remembered so that no conflict is resolved twice.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub settled: BTreeSet<Edit>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// Predicate for serde's `skip_serializing_if`.
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl ServiceRow {
    /// Returns how many mesh members the node that wrote this version saw alive, including itself.
    /// Returns 0 if an older shoal release wrote it. When two edits conflict, the one with the
    /// higher number wins.
    #[must_use]
    pub fn alive(&self) -> u32 {
        if self.signed == Some(self.edit()) { self.seen_alive } else { 0 }
    }

    /// Returns the edit that produced this version.
    #[must_use]
    pub fn edit(&self) -> Edit {
        Edit { generation: self.generation, at_ms: self.updated_ms }
    }
}

/// Identifies one edit of a service. The timestamp distinguishes concurrent edits that have the
/// same generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Edit {
    /// The service's generation.
    pub generation: u64,
    /// Time of the edit in Unix milliseconds, by the editing node's clock.
    pub at_ms: Ms,
}

/// Identifies one replica of a service: by number if the service is replicated, by node if it is
/// global.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slot {
    /// The zero-based replica number of a replicated service.
    Number(u32),
    /// The replica of a global service that runs on the given node.
    Node(NodeId),
}

impl Slot {
    /// Returns the name of the slot's task as docker writes it: `web.1` for slot 0, `web.NODE` for
    /// a global one.
    #[must_use]
    pub fn task_name(&self, service: &str) -> String {
        match self {
            Self::Number(number) => format!("{service}.{}", u64::from(*number) + 1),
            Self::Node(node) => format!("{service}.{node}"),
        }
    }

    /// Returns whether this slot is valid for a service with the given mode: a number below the
    /// replica count for a replicated service, or a node for a global one.
    #[must_use]
    pub fn belongs_to(&self, mode: Mode) -> bool {
        match (self, mode.replicas()) {
            (Self::Number(number), Some(replicas)) => *number < replicas,
            (Self::Node(_), None) => true,
            _ => false,
        }
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Node(node) => write!(f, "@{node}"),
        }
    }
}

/// An error from parsing a [`Slot`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{text:?} is not a slot")]
pub struct SlotError {
    pub text: String,
}

impl FromStr for Slot {
    type Err = SlotError;
    fn from_str(text: &str) -> Result<Self, SlotError> {
        match text.strip_prefix('@') {
            Some(node) if !node.is_empty() => Ok(Self::Node(node.to_owned())),
            _ => text.parse().map(Self::Number).map_err(|_| SlotError { text: text.to_owned() }),
        }
    }
}

impl JsonSchema for Slot {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Slot".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "x-public": true, "description": "A number from 0, or `@` and a node's id"})
    }
}

impl Serialize for Slot {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Slot {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The lifecycle phase of an instance. An instance never returns to an earlier phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The node has accepted the instance but not started it yet.
    Reserved,
    /// The image is being pulled.
    Preparing,
    /// The container is being created.
    Starting,
    /// The container is running.
    Running,
    /// The instance is stopping and gets no new connections.
    Stopping,
    /// The scheduler stopped the instance because it was no longer needed.
    Shutdown,
    /// The container exited with code 0.
    Complete,
    /// The container exited with a non-zero code, was unhealthy, or failed to start.
    Failed,
}

impl Phase {
    /// Returns true if the phase is final.
    #[must_use]
    pub fn ended(self) -> bool {
        matches!(self, Self::Shutdown | Self::Complete | Self::Failed)
    }

    /// Returns the name that docker prints for this phase.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Reserved => "Assigned",
            Self::Preparing => "Preparing",
            Self::Starting => "Starting",
            Self::Running => "Running",
            Self::Stopping => "Shutting down",
            Self::Shutdown => "Shutdown",
            Self::Complete => "Complete",
            Self::Failed => "Failed",
        }
    }
}

/// A kind of failure that a retry cannot fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The registry has no such image, and no node of the mesh holds it.
    MissingImage,
    /// The registry refused this node's login, or the node has none.
    RefusedLogin,
    /// The image has no such program, or it is not executable.
    MissingProgram,
    /// The node lacks the source of a bind mount, or a device. Another node may have it.
    MissingSource,
    /// A failure kind written by a newer version of shoal that this version does not recognize.
    #[serde(other)]
    Other,
}

/// The state of an instance that may start only after the instance that it replaces has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Standby {
    /// The node is fetching the image and checking host paths, secrets and configs.
    Preparing,
    /// The node has all that the container needs, so the old instance may stop.
    Prepared,
}

/// The processes of one container that the kernel has killed for lack of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OomKills {
    pub count: u64,
    /// Time at which the node noticed the last kill, in ms since 1970.
    pub last_ms: Ms,
}

/// The replicated record of one service instance. Only the node that runs the instance writes it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct InstanceRow {
    /// Format version, 1.
    pub v: u32,
    /// The instance id. It starts with a timestamp, so older instances sort first.
    pub id: String,
    /// The node that runs the instance.
    pub node: NodeId,
    /// The service's name.
    pub service: String,
    /// The service's random id.
    pub service_id: String,
    /// The replica of the service that this instance runs as.
    pub slot: Slot,
    /// The hash of the template that the instance was created from.
    pub revision: String,
    /// The service's generation when the instance was scheduled. A rolling update uses it to ignore
    /// failures of instances from before the update.
    #[serde(default)]
    pub generation: u64,
    /// The image reference as written in the template.
    pub image: String,
    /// The resources reserved for the instance.
    pub reserved: Amount,
    /// The host ports that the instance occupies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<crate::service::Port>,
    /// The full names of the CDI devices that are reserved for the instance, and its generic
    /// resources with the prefix `generic:`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// The current lifecycle phase.
    pub phase: Phase,
    /// Set until the instance that this one replaces has ended, if the two must not overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
    /// The result of the health check.
    #[serde(default)]
    pub health: HealthStatus,
    /// The readiness check of the template that the instance was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<Readiness>,
    /// The reason why a readiness check keeps traffic away. While it is set, `health` is at best
    /// `starting`, so that nodes of older releases send no traffic either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unready: Option<String>,
    /// Number of consecutive times this replica had failed before this instance was created.
    #[serde(default)]
    pub attempt: u32,
    /// The container's id, once there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// The instance's IP addresses in the mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<std::net::IpAddr>,
    /// The exit code, once the container has exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// The reason why the instance failed or was stopped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// True if the instance failed because its node could not pull the image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_image: bool,
    /// True while the node hands the replica over to an emptier node. The instance serves until its
    /// replacement works.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebalancing: bool,
    /// The kind of failure, if a retry cannot fix it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureKind>,
    /// The last line that the container printed, if the instance has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_log: Option<String>,
    /// Present if the kernel has killed a process of the running container for lack of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oom: Option<OomKills>,
    /// The TCP ports on which the container accepts connections from outside. Absent if it was
    /// started without a published or routed TCP port, or if they could not be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listening: Option<BTreeSet<u16>>,
    /// True while the container is frozen by `shoal pause`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Total run time in milliseconds, set when the instance ends.
    #[serde(default)]
    pub ran_ms: Ms,
    /// Time at which the node accepted the instance, by that node's clock.
    pub created_ms: Ms,
    /// Time of the last change of `phase`, by the node's clock.
    pub changed_ms: Ms,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

impl InstanceRow {
    /// Returns true if the instance is running and its health check, if any, passes.
    #[must_use]
    pub fn works(&self) -> bool {
        self.phase == Phase::Running && matches!(self.health, HealthStatus::None | HealthStatus::Healthy)
    }

    /// Returns true if the container listens on no TCP port, or on none that `spec` publishes.
    #[must_use]
    pub fn refuses_connections(&self, spec: &ServiceSpec) -> bool {
        let mut published = spec.ports.iter().filter(|port| port.protocol == container::Protocol::Tcp).peekable();
        self.listening.as_ref().is_some_and(|open| {
            open.is_empty() || (published.peek().is_some() && !published.any(|port| open.contains(&port.target)))
        })
    }

    /// Returns true if the container ran and then vanished without an exit code, as in a power cut.
    /// That says nothing about its program.
    #[must_use]
    pub fn has_vanished(&self) -> bool {
        self.phase == Phase::Failed && self.container.is_some() && self.exit_code.is_none()
    }

    /// Returns true if this instance should be kept and its duplicate `other` stopped. The instance
    /// that is further along wins, in the order healthy, running, starting, reserved. If both are
    /// equally far, the older one wins.
    #[must_use]
    pub fn beats(&self, other: &Self) -> bool {
        let worth = |row: &Self| match row.phase {
            _ if row.works() => 4,
            Phase::Running => 3,
            Phase::Starting => 2,
            Phase::Preparing | Phase::Reserved => 1,
            _ => 0,
        };
        (worth(self), std::cmp::Reverse(&self.id)) > (worth(other), std::cmp::Reverse(&other.id))
    }
}

/// The progress of a service's rolling update.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RolloutRow {
    /// Format version, 1.
    pub v: u32,
    /// The service's random id.
    pub service_id: String,
    /// The target revision.
    pub revision: String,
    /// The service generation that started the update.
    pub generation: u64,
    /// The current state.
    pub state: RolloutState,
    /// The reason why the update was paused or rolled back.
    #[serde(default)]
    pub message: String,
    /// The kind of failure that `message` describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<RolloutFailure>,
    /// Start time of the update.
    pub started_ms: Ms,
    /// Time of the last change of `state`.
    pub changed_ms: Ms,
    /// Replicas that have exited at this revision and must not be restarted. They are stored here
    /// because an instance's own record is deleted when its node leaves the mesh.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub done: BTreeSet<Slot>,
    /// Tasks of a job that failed at this revision and are not retried. The completed tasks are in
    /// `done`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed: BTreeSet<Slot>,
}

/// The state of a rolling update, named as in docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Replicas are being updated.
    Updating,
    /// The update is paused because too many new instances failed. It stays paused until the
    /// service is changed again.
    Paused,
    /// All replicas have been updated.
    Completed,
    /// A rollback to the previous template is in progress.
    RollbackStarted,
    /// The rollback failed too and is paused.
    RollbackPaused,
    /// All replicas have been rolled back to the previous spec.
    RollbackCompleted,
}

impl RolloutState {
    /// Returns true while an update or a rollback replaces instances.
    #[must_use]
    pub fn is_running(self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }

    /// Returns true if an update or a rollback has failed and waits for an operator.
    #[must_use]
    pub fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }
}

/// The reason why a rollout was paused or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutFailure {
    /// A new instance exited, was unhealthy or could not be prepared.
    InstanceFailed,
    /// A new instance was not ready at the deadline.
    NotReady,
    /// No node had taken a new instance at the deadline.
    NoFit,
    /// A reason written by a newer version of shoal that this version does not recognize.
    #[serde(other)]
    Other,
}

/// Records which node stores a replica's local volume. The record is kept after the service is
/// removed, and services that mount the same volume name share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumeHome {
    /// Format version, 1.
    pub v: u32,
    /// The volume's name, or the absolute path of a writable host folder.
    pub volume: String,
    /// The zero-based number of the replica that uses the volume.
    pub slot: u32,
    /// The node that stores the volume's data.
    pub node: NodeId,
    /// The node to which the volume is being moved. The replica does not run during the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<NodeId>,
    /// The failure of the latest move. The next change of the node's availability clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_failure: Option<MoveFailure>,
    /// Nodes that hold a copy of the volume that an operator abandoned with `--force-new-volume`.
    /// Only `volume adopt` puts such a copy to use again.
    ///
    /// If `node` is in this set, the volume has no owner, and the next node to start the replica
    /// becomes the owner.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left: BTreeSet<NodeId>,
    /// The service update that was current when the volume's data was abandoned. A node does not
    /// start the replica until it has seen this update, because the update may constrain where the
    /// new volume goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_up: Option<ServiceChange>,
    /// Time at which `node` became the volume's owner, in Unix milliseconds by the writing node's
    /// clock.
    pub since_ms: Ms,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

impl VolumeHome {
    /// Returns the table key of a volume's ownership record, `VOLUME/SLOT`. Examples are `data/0`
    /// for a named volume and `/srv/data/0` for a bind mount. The two kinds cannot collide, because
    /// volume names contain no slash.
    #[must_use]
    pub fn key(volume: &str, slot: u32) -> String {
        format!("{volume}/{slot}")
    }

    /// Returns the node that owns the volume, and on which the replica must therefore run. Returns
    /// `None` if that node's copy was abandoned.
    #[must_use]
    pub fn home(&self) -> Option<&NodeId> {
        Some(&self.node).filter(|node| !self.left.contains(*node))
    }
}

/// A move of a volume that its home gave up. The data stayed at the home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MoveFailure {
    /// The name of the target node.
    pub to: String,
    pub message: String,
    /// Time of the failure in Unix milliseconds, by the home's clock.
    pub at_ms: Ms,
}

/// Identifies one change of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ServiceChange {
    /// The service's random id.
    pub service_id: String,
    /// The service's generation after the change.
    pub generation: u64,
}

/// The reachability of another node over the overlay network, as measured by pings from this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "NodePath")]
pub enum Path {
    /// There is no probe result yet, or the node has no overlay network.
    #[default]
    Unknown,
    /// The node replies to both small and MTU-sized pings.
    Good,
    /// The node replies to small pings but not to MTU-sized ones, so a link on the path has too
    /// small an MTU.
    SmallOnly,
    /// The node does not reply to any pings.
    Silent,
}

/// A human-readable description of a problem in reaching a node over the overlay network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathTrouble {
    /// The symptom on this node.
    pub what: &'static str,
    /// The likely cause and its remedy.
    pub hint: &'static str,
}

impl Path {
    /// Describes the problem in reaching the node over the overlay network. Returns `None` if the
    /// node is reachable or has not been probed yet.
    #[must_use]
    pub fn trouble(self) -> Option<PathTrouble> {
        match self {
            Self::Unknown | Self::Good => None,
            Self::SmallOnly => Some(PathTrouble {
                what: "large packets to containers there are lost",
                hint: "the MTU of a link on the way is likely below 1,500 bytes: raise it, or let fragments pass",
            }),
            Self::Silent => Some(PathTrouble {
                what: "containers there cannot be reached from here",
                hint: "port 4790/udp is likely closed on the way: open it between the hosts, in both directions",
            }),
        }
    }
}

/// The settings that operators have applied to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodePolicy {
    /// Format version, 1.
    pub v: u32,
    /// The node's availability for services.
    #[serde(default)]
    pub availability: Availability,
    /// Labels added by operators. They override the node's own labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Keys of the node's own labels that operators have removed.
    #[serde(default)]
    pub hidden_labels: Vec<String>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// A node's availability for services, ordered from least to most restrictive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// The node accepts new instances.
    #[default]
    Active,
    /// The node keeps its instances but accepts no new ones.
    Pause,
    /// The node's instances move to other nodes.
    Drain,
}

impl Availability {
    /// Returns the capitalized name that docker prints.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Active => "Active",
            Self::Pause => "Pause",
            Self::Drain => "Drain",
        }
    }
}

/// The properties that a node publishes about itself. They rarely change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeFacts {
    /// Format version, 1.
    pub v: u32,
    /// The node's name, which defaults to the host name.
    pub name: String,
    /// The site that the node belongs to.
    #[serde(default)]
    pub site: String,
    /// Labels set on the node itself.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Operating system, `linux`.
    #[serde(default)]
    pub os: String,
    /// CPU architecture in OCI notation, such as `amd64`.
    #[serde(default)]
    pub arch: String,
    /// The resources that services may reserve on the node.
    #[serde(default)]
    pub capacity: Amount,
    /// The node's shoal version.
    #[serde(default)]
    pub version: String,
    /// The names of the service features that the node knows. Release 0.2.0 lists none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<String>,
    /// The addresses at which the node is reachable.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// The node's overlay network settings; absent if it has no overlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlay: Option<OverlayFacts>,
    /// Digests and names of the node's images (see [`image_key`]). A very long list is
    /// truncated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub images: BTreeSet<String>,
    /// The names of the node's container networks; absent if not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub networks: Option<BTreeSet<String>>,
    /// The host's GPUs and other CDI devices.
    #[serde(default, skip_serializing_if = "DeviceCatalog::is_empty")]
    pub devices: DeviceCatalog,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub generic_resources: BTreeSet<String>,
    /// The non-empty named volumes stored locally on this host. A very long list is truncated.
    ///
    /// Older shoal releases omit this field. They do not track volume locations, so replicas with
    /// volumes are not scheduled on them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<BTreeMap<String, VolumeFacts>>,
    /// The volumes and host folders that have their home on this node but whose data is absent,
    /// each with the Unix time in milliseconds at which the node noticed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub missing_volumes: BTreeMap<String, Ms>,
    /// The node's announcement of a planned stop or reboot. Cleared when its shoal process starts
    /// again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
    /// Present while the node cannot write to its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_fault: Option<DiskFault>,
    /// Present if the node found its table damaged at its last start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_repair: Option<TableRepair>,
    /// Addresses of the host's interfaces, one of which is the source of its overlay packets. A
    /// very long list is truncated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub host_addresses: BTreeSet<std::net::IpAddr>,
    /// Absent if the node runs a release without HTTP routes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyFacts>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// The facts about a node's standalone containers that affect the HTTP routes of other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ProxyFacts {
    /// The name of a running Traefik container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traefik: Option<String>,
    /// The service ports that the routes of these containers use. Other nodes let the proxy reach
    /// them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub endpoints: BTreeSet<routes::upstream::Endpoint>,
}

/// The size and modification time of a node's copy of a volume. They are measured only when several
/// nodes have a copy, to help the operator choose one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VolumeFacts {
    /// Bytes on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Time of the latest change to a file in the volume, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<String>,
}

/// A planned stop or reboot that a node announced to the mesh in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Absence {
    /// Specifies whether only the shoal process stops or the whole host.
    pub kind: AbsenceKind,
    /// Time of the announcement in Unix milliseconds, by the announcing node's clock.
    pub since_ms: Ms,
}

/// The kind of planned downtime that a node announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AbsenceKind {
    /// Only the shoal process stops. Containers keep running and receiving connections.
    Process,
    /// The whole host stops, including its containers.
    Reboot,
}

/// Length of a shortened digest. 64 bits are enough to distinguish a few hundred images.
const SHORT_DIGEST_CHARS: usize = 16;

/// Returns the first 16 hex digits of a digest, as stored in [`NodeFacts::images`].
#[must_use]
pub fn short_digest(digest: &str) -> String {
    let hex = digest.split_once(':').map_or(digest, |(_, hex)| hex);
    hex.chars().take(SHORT_DIGEST_CHARS).collect()
}

/// Returns the entry of [`NodeFacts::images`] that stands for an image: its shortened digest or, if
/// the name has no digest, a hash of the full name.
#[must_use]
pub fn image_key(image: &str) -> String {
    if let Some((_, digest)) = image.split_once('@') {
        return short_digest(digest);
    }
    let name = image.parse::<oci::Reference>().map_or_else(|_| image.to_owned(), |name| name.to_string());
    format!("{:016x}", crate::random::mix("image", &name))
}

/// A node's settings in the overlay network that connects containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct OverlayFacts {
    /// The subnet of the node's containers.
    #[schemars(with = "String")]
    pub subnet: ipnet::Ipv4Net,
    /// The host address to which peers send overlay packets.
    pub underlay: std::net::Ipv4Addr,
    /// Time at which the node claimed the subnet, in ms since 1970. In a conflict the older claim
    /// wins.
    pub since_ms: Ms,
}

/// The liveness of a node, as reported to this node by the membership protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeLiveness {
    /// The node responds.
    #[default]
    Alive,
    /// The node has not responded recently. It gets no new instances, and routing avoids it.
    Suspect,
    /// The node's neighbours agree that it does not respond.
    Down,
    /// The node left the mesh gracefully.
    Left,
}

impl NodeLiveness {
    /// Returns the display name.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "gone",
        }
    }
}

/// The scheduler's view of a node: its published properties, its operator settings and its
/// liveness.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub facts: NodeFacts,
    pub policy: NodePolicy,
    pub liveness: NodeLiveness,
    /// Local time of the last change of `liveness`.
    pub since_ms: Ms,
    /// Local time at which the node stopped responding. Its instances are replaced once their
    /// service's `lost_after` delay has passed since then.
    pub silent_since_ms: Ms,
    /// True if the node restarted after being down and has not yet published new [`NodeFacts`].
    /// Until it does, its instance records may describe containers that no longer run.
    pub unheard: bool,
    /// True if the node has just come back after being down, and it is not known yet whether it
    /// restarted and lost its containers. Until that is known, traffic is routed to other nodes if
    /// possible.
    pub doubtful: bool,
    /// The node's reachability from the local node over the overlay network.
    pub path: Path,
    /// True while the node's shoal process is stopped as planned and its host still answers pings.
    /// Its containers are then assumed to be running.
    pub away: bool,
}

impl Node {
    /// Returns the value of a label. Operator labels override the node's own.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        if let Some(value) = self.policy.labels.get(key) {
            return Some(value);
        }
        if self.policy.hidden_labels.iter().any(|hidden| hidden == key) {
            return None;
        }
        self.facts.labels.get(key).map(String::as_str)
    }

    /// Returns the reason why the node cannot write to its disk, if it has reported one.
    #[must_use]
    pub fn disk_fault(&self) -> Option<&DiskFault> {
        self.facts.disk_fault.as_ref()
    }

    /// Returns whether the node's host answers pings over the overlay network. If so, its
    /// containers may still be running even if its shoal process does not respond.
    #[must_use]
    pub fn answers(&self) -> bool {
        self.away || matches!(self.path, Path::Good | Path::SmallOnly)
    }

    /// Returns whether the node has announced planned downtime of the given kind.
    #[must_use]
    pub fn announces(&self, kind: AbsenceKind) -> bool {
        self.facts.absence.is_some_and(|absence| absence.kind == kind)
    }

    /// Returns the node's announced stop or reboot, if that explains why the node is currently not
    /// responding.
    #[must_use]
    pub fn absence(&self) -> Option<Absence> {
        let missed = matches!(self.liveness, NodeLiveness::Suspect | NodeLiveness::Down);
        self.facts.absence.filter(|absence| self.away || (missed && absence.kind == AbsenceKind::Reboot))
    }

    /// Returns the node's name, or the first 12 characters of its id if the name is not known yet.
    #[must_use]
    pub fn name(&self) -> &str {
        if self.facts.name.is_empty() { &self.id[..self.id.len().min(12)] } else { &self.facts.name }
    }
}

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
    pub standby: bool,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_round_trip_through_text() {
        for slot in [Slot::Number(0), Slot::Number(41), Slot::Node("12D3".to_owned())] {
            assert_eq!(slot.to_string().parse::<Slot>().unwrap(), slot);
        }
        assert!("x".parse::<Slot>().is_err());
        assert!("@".parse::<Slot>().is_err());
        assert_eq!(Slot::Number(0).task_name("web"), "web.1");
    }

    #[test]
    fn operators_labels_win() {
        let mut node = Node::default();
        node.facts.labels.insert("disk".to_owned(), "hdd".to_owned());
        assert_eq!(node.label("disk"), Some("hdd"));
        node.policy.labels.insert("disk".to_owned(), "ssd".to_owned());
        assert_eq!(node.label("disk"), Some("ssd"));
        node.policy.labels.clear();
        node.policy.hidden_labels.push("disk".to_owned());
        assert_eq!(node.label("disk"), None);
    }
}

//! A row of the table `instance`: one run of one replica on one node.

use crate::node_id::NodeId;
use crate::partition::InstanceLease;
use crate::rebalance::Handover;
use crate::run::RunId;
use crate::spec::{Mode, Port, ServiceSpec};
use crate::time::Ms;
use container::{Amount, HealthStatus};
use routes::declared::Readiness;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// Identifies one replica of a service: by number if the service is replicated, by node if it is
/// global, and by run if it is a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slot {
    /// The zero-based replica number of a replicated service.
    Number(u32),
    /// The replica of a global service that runs on the given node.
    Node(NodeId),
    /// One run of a scheduled job.
    Run(RunId),
}

impl Slot {
    /// Returns the name of the slot's task as docker writes it: `web.1` for slot 0, `web.NODE` for
    /// a global one.
    #[must_use]
    pub fn task_name(&self, service: &str) -> String {
        match self {
            Self::Number(number) => format!("{service}.{}", u64::from(*number) + 1),
            Self::Node(node) => format!("{service}.{node}"),
            Self::Run(run) => format!("{service}.{run}"),
        }
    }

    /// Returns the replica number under which the homes of the slot's volumes are recorded. All
    /// runs of a job share their volumes.
    #[must_use]
    pub fn volume_number(&self) -> Option<u32> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Run(_) => Some(0),
            Self::Node(_) => None,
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
            Self::Run(run) => run.fmt(f),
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
            Some(node) if !node.is_empty() => Ok(Self::Node(node.into())),
            _ if text.ends_with('Z') => text.parse().map(Self::Run).map_err(|_| SlotError { text: text.to_owned() }),
            _ => text.parse().map(Self::Number).map_err(|_| SlotError { text: text.to_owned() }),
        }
    }
}

impl JsonSchema for Slot {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Slot".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "x-public": true, "description": "A number from 0, `@` and a node's id, or a run's id"})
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
    /// This node's signature policy refuses the image. Another node may have another policy.
    RefusedByPolicy,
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
pub enum Succession {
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
    #[schemars(extend("x-public" = "keyed"))]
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
    pub host_ports: Vec<Port>,
    /// The full names of the CDI devices that are reserved for the instance, and its generic
    /// resources with the prefix `generic:`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// The current lifecycle phase.
    pub phase: Phase,
    /// Set until the instance that this one replaces has ended, if the two must not overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// The ids of the instances on this node whose resources this one takes over. It starts when
    /// they have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaits: Vec<String>,
    /// The name of the service of a higher priority for which this instance was stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preempted_by: Option<String>,
    /// The result of the health check.
    #[serde(default)]
    pub health: HealthStatus,
    /// The readiness check of the template that the instance was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<Readiness>,
    /// The reason why a readiness check keeps traffic away. While it is set, `health` is at best
    /// `starting`, the state that proxies, DNS and updates wait for.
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
    /// Present if an outage affected the instance's place, or if it has begun a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Box<Handover>>,
    /// Present if the instance may run only under a lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Box<InstanceLease>>,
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
    /// Returns the name of the instance's container, `web.1.ID`.
    #[must_use]
    pub fn container_name(&self) -> String {
        format!("{}.{}", self.slot.task_name(&self.service), self.id)
    }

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

    /// Returns the fencing token of the instance's lease, once it has been granted.
    #[must_use]
    pub fn fencing_token(&self) -> Option<u64> {
        self.lease.as_ref()?.token
    }

    /// Returns true if this instance should be kept and its duplicate `other` stopped. The instance
    /// that is further along wins, in the order healthy, running, starting, reserved. If both are
    /// equally far, the older one wins. A later lease overrides all that.
    #[must_use]
    pub fn beats(&self, other: &Self) -> bool {
        let progress = |row: &Self| match row.phase {
            _ if row.works() => 4,
            Phase::Running => 3,
            Phase::Starting => 2,
            Phase::Preparing | Phase::Reserved => 1,
            _ => 0,
        };
        let rank = |row: &Self| (row.fencing_token(), progress(row));
        (rank(self), std::cmp::Reverse(&self.id)) > (rank(other), std::cmp::Reverse(&other.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_round_trip_through_text() {
        for slot in [Slot::Number(0), Slot::Number(41), Slot::Node("12D3".into()), Slot::Run(RunId::at(7))] {
            assert_eq!(slot.to_string().parse::<Slot>().unwrap(), slot);
        }
        assert!("x".parse::<Slot>().is_err());
        assert!("@".parse::<Slot>().is_err());
        assert_eq!(Slot::Number(0).task_name("web"), "web.1");
    }
}

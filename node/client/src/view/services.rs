//! The responses about services and their instances.

use scheduler::condition::Condition;
use scheduler::core::causes::Cause;
use scheduler::core::jobs::JobStatus;
use scheduler::core::runs::ScheduleStatus;
use scheduler::discovery::table::Backend;
use scheduler::disruption::Effect;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::history::RevisionSummary;
use service::{InstanceRow, NodeLiveness, Path, RolloutRow, ServiceRow};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// A service and its current status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/service/spec/name"))]
pub struct ServiceView {
    /// The service's desired state.
    pub service: ServiceRow,
    /// The hash of the service's current container template. Instances are replaced when it
    /// changes.
    #[schemars(extend("x-public" = "keyed"))]
    pub revision: String,
    /// Number of instances that are running and ready. If the service is scaled to 0, this counts
    /// all instances that have not exited yet.
    pub running: usize,
    /// Desired number of instances.
    pub wanted: usize,
    /// Number of replicas that are running and ready with the service's current container template.
    pub current: usize,
    /// Number of replicas that ran to completion and will not be restarted.
    #[serde(default)]
    pub finished: usize,
    /// The progress of a job. Absent for other services.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub job: Option<JobStatus>,
    /// The next times of a scheduled job. Its runs are left out.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub schedule: Option<ScheduleStatus>,
    /// The latest decision of autoscaling. Absent before the first one, and for other services.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub scale: Option<service::ScaleRow>,
    /// The progress of the latest update.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rollout: Option<RolloutRow>,
    /// The revision that a rollback restores by default. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rollback: Option<RevisionSummary>,
    /// The number of the newest revision that a rollback has made.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub last_rollback: Option<u64>,
    /// The reason why a replica could not be scheduled on any node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub no_fit: Option<String>,
    /// The distinct reasons why the service is not in its desired state. Scheduling problems come
    /// first, followed by instance failures from newest to oldest.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub causes: Vec<Cause>,
    /// The health conditions that affect the service: the most severe root cause first, and
    /// consequences last.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// A description of the service's behaviour during a network partition.
    pub guarantee: String,
    /// In the response to a write: `replicated` if peers have confirmed the change, `local` if it
    /// is only known to be stored on this node, or `unchanged` if there was nothing to write.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub durability: Option<String>,
    /// Warnings about the requested change.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub warnings: Vec<String>,
    /// In the dry run of an update or a rollback: its effects. `warnings` has their texts too.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub effects: Vec<Effect>,
    /// Virtual addresses that the service's name resolves to; empty if the name resolves to the
    /// instances' own addresses. The name has the IPv6 ones only on networks with IPv6.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub virtual_addresses: Vec<IpAddr>,
    /// One message for each published port that this service cannot use, because an older service
    /// publishes the same port.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub lost_ports: Vec<String>,
    /// Updates of this service that were overwritten by a concurrent update, and that no operator
    /// has reviewed yet.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub conflicts: Vec<ServiceConflict>,
    /// The scheduled backups of the replicas. Only the request for one service lists them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub backups: Vec<super::BackupStatus>,
}

impl ServiceView {
    /// Returns the time of the write that this view answers, in ms since 1970, if there was one.
    pub fn written_ms(&self) -> Option<u64> {
        self.durability.as_deref().filter(|durability| *durability != "unchanged").map(|_| self.service.updated_ms)
    }

    /// Returns true if the service is in its desired state: every replica is up to date and ready
    /// (or has run to completion), and no surplus instance is still serving.
    #[must_use]
    pub fn converged(&self) -> bool {
        match self.job {
            Some(_) if self.schedule.is_some() => true,
            Some(job) => job.completed == job.total && self.running == 0,
            None => self.current + self.finished == self.wanted && self.running == self.current,
        }
    }

    /// Returns true if the new instances of a canary or blue-green update are ready, and the update
    /// has not been promoted.
    #[must_use]
    pub fn awaits_promotion(&self) -> bool {
        let rollout = self.rollout.as_ref().filter(|rollout| rollout.revision == self.revision);
        self.service.open_trial().is_some()
            && rollout.is_some_and(|rollout| rollout.state == service::RolloutState::AwaitingPromotion)
    }
}

/// A scheduled job with its runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/name"))]
pub struct JobView {
    /// The id of the job's service.
    pub id: String,
    pub name: String,
    pub image: String,
    pub schedule: service::Schedule,
    pub status: ScheduleStatus,
    /// The health conditions that affect the job.
    pub conditions: Vec<Condition>,
}

/// The request for a one-off task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskCreate {
    /// The command. Without one, the task runs that of the service.
    pub args: Vec<String>,
    /// Replaces the entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Further environment variables, as `KEY=VALUE`.
    pub env: Vec<String>,
}

/// An update of a service that was overwritten by a concurrent update on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ServiceConflict {
    /// Id of the conflict, as `mesh conflicts` shows it.
    pub id: String,
    /// Name of the node that made the overwritten update.
    pub writer: String,
    /// Time of the write, in ms since 1970.
    pub at_ms: u64,
    /// Number of mesh members that the writing node considered alive at the time, or 0 if unknown.
    /// A low number suggests that the node was cut off by a network partition.
    pub seen_alive: u32,
    /// True if the service has the spec of the overwritten update anyway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_effect: bool,
    /// The image that the overwritten update specified. Absent if that update removed the service.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub image: Option<String>,
}

/// An instance with its display name and the state of its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/instance/service"))]
pub struct InstanceView {
    /// The instance as reported by its node.
    pub instance: InstanceRow,
    /// The task name, such as `web.1`.
    pub name: String,
    /// The name of the instance's node.
    pub node_name: String,
    /// The liveness of the instance's node.
    pub node_liveness: NodeLiveness,
    /// Overlay network connectivity from the node that serves this API request to the instance's
    /// node. While it is broken, the serving node routes traffic to other instances.
    #[serde(default)]
    pub path: Path,
    /// True if the shoal process on the instance's node was stopped on purpose. The instance's
    /// container keeps running in the meantime.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_away: bool,
    /// True if the instance is supposed to be running. False if it has exited or is stopping, or if
    /// its node is down or has left.
    pub desired: bool,
    /// Milliseconds since the instance entered its current lifecycle phase, measured with the clock
    /// of the node that serves this API request.
    pub age_ms: u64,
}

/// The log output of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LogView {
    /// The instance's full name, such as `web.1.ID`.
    pub task: String,
    /// The name of the instance's node.
    pub node: String,
    /// The lines, oldest first.
    pub lines: Vec<String>,
    /// The indexes of the lines that the container wrote to its standard error, in ascending order.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub stderr: Vec<usize>,
    /// The reason why the log could not be read.
    pub error: Option<String>,
    /// The log position after the last returned line. Pass it as `after=INSTANCE_ID=POSITION` in
    /// the next request to continue from there. Absent if the log could not be read.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<String>,
    /// True if older lines that the request asked for are missing.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub gap: bool,
}

/// The published ports and services, with their backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RoutesView {
    /// Ports that are published on every node.
    pub ports: Vec<RouteView>,
    /// The ready instances of each service, by service name.
    pub services: BTreeMap<String, Vec<Backend>>,
}

/// A published port with its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RouteView {
    /// The port number on the hosts.
    pub published: u16,
    /// `tcp` or `udp`.
    pub protocol: container::Protocol,
    /// The only host address on which the port is published. Absent for all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<std::net::IpAddr>,
    #[serde(flatten)]
    pub ingress: scheduler::discovery::table::Ingress,
}

/// An image name pinned to its current digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PinView {
    /// `NAME:TAG@DIGEST`, or the original name if the tag could not be resolved.
    pub image: String,
    /// A warning that explains why the tag could not be resolved to a digest.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub warning: Option<String>,
}

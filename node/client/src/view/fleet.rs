//! The API's answers about the containers, images, tasks, metrics and logs of all nodes.
//!
//! Times are milliseconds since 1970, by the clock of the node that serves the API request.

use container::{HealthStatus, Limits, Mount};
use promql::series::Millis;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{Availability, NodeLiveness, Phase};
use std::collections::BTreeMap;

/// The stored events of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct EventsView {
    /// Oldest first.
    pub events: Vec<EventView>,
    /// The time at which the request arrived.
    pub now_ms: u64,
    /// A message for each reason why events may be missing.
    pub warnings: Vec<String>,
}

/// An entry of a node's journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct EventView {
    /// Unique among the events of one node.
    #[serde(default)]
    pub id: String,
    /// The name of the node that has recorded the event.
    #[serde(default)]
    pub node: String,
    pub time_ms: u64,
    pub kind: String,
    /// The type of the subject, such as `service`.
    #[serde(default, rename = "type")]
    pub of_type: String,
    pub subject: String,
    pub message: String,
}

/// The series of a graph.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MetricsView {
    #[serde(flatten)]
    pub answer: telemetry::metrics::MetricsAnswer,
    /// The name of the node that served the request.
    pub answered_by: String,
}

/// The result of a search in the logs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LogsView {
    #[serde(flatten)]
    pub answer: telemetry::answer::Answer,
    /// The name of the node that served the request.
    pub answered_by: String,
}

/// The containers of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ContainersView {
    /// The containers, newest first.
    pub containers: Vec<ContainerView>,
    /// The name of the node that served the request.
    pub answered_by: String,
    /// The reasons why the answer may be incomplete, such as nodes that did not answer.
    pub warnings: Vec<String>,
}

/// A container on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ContainerView {
    /// The container's id: 64 hexadecimal digits.
    pub id: String,
    pub name: String,
    /// The name of the container's node.
    pub node: String,
    /// The id of the container's node.
    pub node_id: String,
    /// The image as the user named it.
    pub image: String,
    /// The digest of the image's configuration.
    pub image_id: String,
    /// `created`, `running`, `paused`, `restarting`, `removing`, `exited`, `dead` or `removed`.
    pub status: String,
    pub health: HealthStatus,
    pub created_ms: Millis,
    /// The time of the last start.
    pub started_ms: Option<Millis>,
    /// The time of the last exit.
    pub finished_ms: Option<Millis>,
    pub removed_ms: Option<Millis>,
    /// The code of the last exit, unless the container runs or has never run.
    pub exit_code: Option<i32>,
    /// True if the kernel has killed one of its processes for lack of memory since its last start.
    pub oom_killed: bool,
    /// The number of restarts by its restart policy.
    pub restart_count: u32,
    /// The service of the mesh or of the compose project that the container belongs to.
    pub service: Option<String>,
    /// The replica of the service: a number from 1, or the node's id in a global service.
    pub slot: Option<String>,
    /// The id of the instance, if the container belongs to a service of the mesh.
    pub instance: Option<String>,
    pub stack: Option<String>,
    /// The compose project.
    pub project: Option<String>,
}

/// A container with its configuration and processes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/service"))]
pub struct ContainerDetails {
    #[serde(flatten)]
    pub container: ContainerView,
    /// The entrypoint followed by its arguments.
    #[schemars(extend("x-public" = "program"))]
    pub command: Vec<String>,
    /// The environment as `NAME=VALUE`. Readers see only the names.
    #[schemars(extend("x-public" = "names"))]
    pub env: Vec<String>,
    #[schemars(extend("x-public" = "names"))]
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    /// The ports to publish, as given to `--publish`.
    pub ports: Vec<String>,
    /// The container's IP addresses.
    pub addresses: Vec<String>,
    /// The limits of CPU, memory and processes. Zero means no limit.
    pub limits: Limits,
    /// The error of the last start or exit, or an empty text.
    pub error: String,
    /// The latest exits that the host's event log still holds, oldest first.
    pub exits: Vec<Exit>,
    /// The running processes.
    pub processes: Vec<Process>,
    /// The name of the node that served the request.
    pub answered_by: String,
    /// The reasons why the answer may be incomplete.
    pub warnings: Vec<String>,
}

/// One exit of a container's main process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ContainerExit")]
pub struct Exit {
    pub at_ms: Millis,
    /// The exit code, or 128 plus the number of the signal that ended the process.
    pub code: i32,
}

/// A process in a container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ContainerProcess")]
#[schemars(extend("x-public" = true))]
pub struct Process {
    /// The process id on the host.
    pub pid: u32,
    pub user: String,
    /// The state as `ps` prints it, such as `S`.
    pub state: String,
    /// The CPU time as a percentage of the process's lifetime.
    pub cpu_percent: f64,
    /// The resident memory.
    pub memory_bytes: u64,
    #[schemars(extend("x-public" = "program"))]
    pub command: String,
}

/// The result of starting, stopping or restarting a container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerChange {
    /// The container's id.
    pub id: String,
    pub name: String,
    /// The name of the container's node.
    pub node: String,
    /// Messages to show to the user.
    pub warnings: Vec<String>,
}

/// The images of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ImagesView {
    /// The images, newest first.
    pub images: Vec<ImageView>,
    /// The name of the node that served the request.
    pub answered_by: String,
    /// The reasons why the answer may be incomplete, such as nodes that did not answer.
    pub warnings: Vec<String>,
}

/// An image and the nodes that have it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ImageView {
    /// The digest of the image's configuration.
    pub id: String,
    /// The digest of the manifest or index, as in `NAME@DIGEST`.
    pub digest: String,
    /// The tags that the image has on any node.
    pub tags: Vec<String>,
    /// The repositories that the image came from. An image that was pulled by digest has no tag.
    pub repositories: Vec<String>,
    /// The uncompressed size if it is known, and otherwise the compressed size.
    pub size_bytes: u64,
    pub created_ms: Option<Millis>,
    pub nodes: Vec<ImageCopy>,
}

/// An image on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ImageCopy {
    /// The node's name.
    pub node: String,
    /// The tags that the image has on this node.
    pub tags: Vec<String>,
    /// The number of containers that use the image, including stopped ones.
    pub containers: usize,
    /// The number of those containers that run.
    pub running: usize,
}

/// The result of removing an image.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ImageRemoval {
    /// The names of the nodes that removed the tag or the image.
    pub nodes: Vec<String>,
    /// A message for each node that may still have the image.
    pub warnings: Vec<String>,
}

/// The nodes and their tasks at one time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TasksView {
    /// The time that the answer describes.
    pub at_ms: Millis,
    /// The earliest time in the history of the node that served the request.
    pub oldest_ms: Millis,
    pub nodes: Vec<NodeState>,
    /// The instances of all services, including ended ones that the mesh still listed.
    pub tasks: Vec<Task>,
    /// The name of the node that served the request.
    pub answered_by: String,
    /// The reasons why the answer may be incomplete.
    pub warnings: Vec<String>,
}

impl crate::permission::Visible for TasksView {
    fn restrict(&mut self, rights: &access::Rights) -> bool {
        let Self { at_ms: _, oldest_ms: _, nodes: _, tasks, answered_by: _, warnings: _ } = self;
        tasks.retain(|task| rights.sees(&task.service));
        // The message may name the service that took the task's place.
        tasks.iter_mut().for_each(|task| task.message.clear());
        true
    }
}

/// The state of a node at one time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeState {
    pub id: String,
    pub name: String,
    pub site: String,
    pub liveness: NodeLiveness,
    pub availability: Availability,
}

/// The state of an instance of a service at one time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Task {
    /// The id of the instance.
    pub id: String,
    /// The task name, such as `web.1`.
    pub name: String,
    pub service: String,
    /// The id of the instance's node. If that node is down, `phase` is its last report.
    pub node_id: String,
    pub phase: Phase,
    pub health: HealthStatus,
    /// The hash of the template that the instance was created from.
    #[schemars(extend("x-public" = "keyed"))]
    pub revision: String,
    pub image: String,
    /// The id of the container, once there is one.
    pub container: Option<String>,
    pub exit_code: Option<i32>,
    /// The reason why the instance failed or was stopped, or an empty text.
    pub message: String,
}

/// One version of a service's spec.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Deployment {
    /// The service's id.
    pub id: String,
    /// The number of the version, which grows with each change.
    pub generation: u64,
    /// The time of the change, by the clock of the node that made it.
    pub at_ms: u64,
    /// The hash of the template. It stays the same if the service was only scaled.
    #[schemars(extend("x-public" = "keyed"))]
    pub revision: String,
    pub image: String,
    /// The desired number of replicas, unless the service runs on every node.
    pub replicas: Option<u32>,
    /// True if the change was a rollback.
    pub rolled_back: bool,
}

/// Targets with common labels, in the form that Prometheus reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TargetGroup {
    /// Addresses as `HOST:PORT`.
    pub targets: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

/// The kind of targets that Prometheus discovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetKind {
    Nodes,
    /// The containers that ask to be scraped.
    Programs,
}

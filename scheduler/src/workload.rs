//! Data types exchanged between the scheduler and the local container engine. The functions that
//! use them are in the crates `host` and `replicas`.

use container::HealthStatus;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{FailureKind, InstanceRow, NodeFacts, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The container label that holds the instance id. Every service container has it.
pub const LABEL_INSTANCE: &str = "shoal.instance";
/// The label with the service's name.
pub const LABEL_SERVICE: &str = "shoal.service";
/// The label with the id of the node that created the container. A node adopts only its own
/// containers.
pub const LABEL_NODE: &str = "shoal.node";
/// The container label that lists the service's ports, such as `8000/tcp,53/udp`. An instance
/// without a health check counts as ready only once it listens on them.
pub const LABEL_LISTEN: &str = "shoal.listen";

/// The state of a container as reported by the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observed {
    /// The image is being pulled.
    Preparing,
    /// The container is being created.
    Starting,
    /// The container is running.
    Running {
        /// The container's id.
        container: String,
        health: HealthStatus,
        /// The container's IP addresses in the mesh.
        addresses: Vec<IpAddr>,
        details: RunDetails,
    },
    /// This node could not get the image.
    NoImage {
        /// The kind of failure, if a retry cannot fix it.
        kind: Option<FailureKind>,
        message: String,
    },
    /// This node lacks a host path that the container needs, so no container was created.
    NoSource { path: String },
    /// The guard of the container's lease has ended the container.
    Fenced { code: i32, message: String },
    /// The container exited, failed to start or no longer exists.
    Ended {
        /// The exit code, when there is one.
        code: Option<i32>,
        /// Details beyond the exit code, or empty.
        message: String,
    },
}

/// The signs that a running container does not serve, apart from its health check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunDetails {
    /// Number of the container's processes that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// See [`InstanceRow::listening`].
    pub listening: Option<BTreeSet<u16>>,
    /// A closed TCP port that keeps the container from being ready, although others are open.
    pub awaited_port: Option<u16>,
    pub paused: bool,
    /// True if the container's process has exited, but its monitor has not recorded that.
    pub has_exited: bool,
    /// True if another program has deleted a network link of the container.
    pub has_lost_link: bool,
}

/// The inputs for creating the container of a local instance.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceConfig {
    /// The container's name, `web.1.ID`.
    pub name: String,
    /// The container's labels, including those that the scheduler adds.
    pub labels: BTreeMap<String, String>,
    pub instance: InstanceRow,
    pub service: Service,
    pub node: NodeFacts,
}

impl InstanceConfig {
    /// Creates the configuration, deriving the container's name and labels.
    #[must_use]
    pub fn new(instance: InstanceRow, service: Service, node: NodeFacts) -> Self {
        let mut labels = service.spec.template.container.labels.clone();
        // The engine and the monitor read these labels, and know nothing of the service.
        let is_for_host = |key: &str| key.starts_with("prometheus.io/") || key == service::ONE_OFF_LABEL;
        for (key, value) in service.spec.labels.iter().filter(|(key, _)| is_for_host(key)) {
            labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
        labels.insert(LABEL_INSTANCE.to_owned(), instance.id.clone());
        labels.insert(LABEL_SERVICE.to_owned(), instance.service.clone());
        labels.insert(LABEL_NODE.to_owned(), instance.node.to_string());
        let name = instance.container_name();
        let of_swarm = [
            ("node.id", instance.node.to_string()),
            ("service.id", instance.service_id.clone()),
            ("service.name", instance.service.clone()),
            ("task", String::new()),
            ("task.id", instance.id.clone()),
            ("task.name", name.clone()),
        ];
        labels.extend(of_swarm.map(|(key, value)| (format!("com.docker.swarm.{key}"), value)));
        let ports: Vec<String> =
            service.spec.ports.iter().map(|port| format!("{}/{}", port.target, port.protocol.name())).collect();
        if !ports.is_empty() {
            labels.insert(LABEL_LISTEN.to_owned(), ports.join(","));
        }
        Self { name, labels, instance, service, node }
    }
}

/// The images, networks, volumes and addresses present on a host. A part that could not be listed
/// is empty or `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Digests of the named images in the host's store.
    pub images: Vec<String>,
    /// The names of those images.
    pub image_names: Vec<String>,
    pub networks: Option<Vec<String>>,
    /// GPUs and other CDI devices.
    pub devices: container::DeviceCatalog,
    /// See [`service::NodeFacts::lacks_user_namespaces`].
    pub lacks_user_namespaces: bool,
    /// Named volumes whose data exists on this host alone.
    pub volumes: Option<Vec<String>>,
    /// Addresses of the host's interfaces, without link-local ones and those of container bridges.
    pub addresses: Option<BTreeSet<IpNet>>,
    /// See [`service::NodeFacts::bindable_addresses`].
    pub bindable_addresses: Option<BTreeSet<IpAddr>>,
    /// True if the WireGuard device is up, and its process runs if it needs one.
    pub has_tunnel: bool,
    /// The destinations of the host's routes outside the mesh, each with its interface.
    pub routes: Vec<(IpNet, String)>,
    /// A message for each part that could not be listed.
    pub errors: Vec<String>,
}

/// The owner that a volume stores. Its name alone gives it to no project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(extend("x-public" = true))]
pub enum VolumeOwner {
    /// No project owns the volume.
    #[default]
    Operators,
    /// The volume is a folder or a device of a host, or came from one by a move or a promotion.
    Host,
    /// A label gives the volume to the project that owns its name, which is yet to use it.
    Offered,
    /// The project with this id owns the volume.
    Project(String),
}

impl VolumeOwner {
    /// Returns true if the project with this id, which owns the volume's name, may use its data.
    #[must_use]
    pub fn admits(&self, project_id: &str) -> bool {
        match self {
            Self::Operators | Self::Host => false,
            Self::Offered => true,
            Self::Project(id) => id == project_id,
        }
    }

    fn is_operators(&self) -> bool {
        *self == Self::Operators
    }
}

/// A volume of one host, as reported by the host's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HostVolume")]
pub struct VolumeSeen {
    /// The volume's name.
    pub name: String,
    #[serde(default, skip_serializing_if = "VolumeOwner::is_operators")]
    pub owner: VolumeOwner,
    /// Name of the service that last used the volume; empty if none did.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// If the volume was moved to another node and this is the leftover copy, the node to which it
    /// was moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<String>,
    /// If this is the data of a former home, the node whose standby copy was promoted instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub superseded_by: Option<String>,
    /// True while a container runs with the volume.
    #[serde(default)]
    pub running: bool,
    /// Number of containers that mount the volume, including stopped ones.
    #[serde(default)]
    pub containers: usize,
    /// Bytes on disk.
    #[serde(default)]
    pub bytes: u64,
    /// True if `bytes` is the full size. Otherwise `bytes` is a lower bound.
    #[serde(default)]
    pub whole: bool,
    /// Time of the latest change to the content, in ms since 1970.
    #[serde(default)]
    pub changed_ms: u64,
    /// Time when a container last ran with the volume or its content last changed, in ms since
    /// 1970.
    #[serde(default)]
    pub used_ms: u64,
}

/// Selects the lines to read from a container's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogQuery {
    /// Maximum number of lines, counted from the end.
    pub tail: usize,
    /// Skip lines before this time, in nanoseconds since 1970.
    pub since: Option<u64>,
    /// Prefix each line with its timestamp and a space.
    pub times: bool,
    /// A cursor from [`LogPart::next`] of an earlier response. If set, the lines after the cursor
    /// are returned, oldest first, and `tail` is ignored.
    pub after: Option<String>,
}

/// A section of a container's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPart {
    /// The lines, oldest first, without their line ends.
    pub lines: Vec<String>,
    /// The indexes of the lines that the container wrote to its standard error, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stderr: Vec<usize>,
    /// An opaque cursor to pass as [`LogQuery::after`] to read the following lines. It is valid
    /// only on the node that returned it.
    pub next: String,
    /// True if some lines before these were skipped, either because there were too many or because
    /// log rotation removed them since the last read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gap: bool,
}

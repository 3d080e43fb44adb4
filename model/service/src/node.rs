//! The rows of the tables `node-facts` and `node-policy`, and the scheduler's view of a node.

use crate::disk::{DiskFault, DiskFaultKind, NodeFitness, TableRepair};
use crate::node_id::NodeId;
use crate::time::Ms;
use container::{Amount, DeviceCatalog};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use strum_macros::IntoStaticStr;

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
                hint: "shoal is trying smaller packets; if this lasts, raise the MTU of the link on the way",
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
    /// True if this node cannot parse a row of the policy, so that labels may be missing.
    #[serde(skip)]
    pub is_unreadable: bool,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// A node's availability for services, ordered from least to most restrictive.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, IntoStaticStr,
)]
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
        self.into()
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
    /// True if the host cannot run the replicas of projects in user namespaces.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_user_namespaces: bool,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub generic_resources: BTreeSet<String>,
    /// The non-empty named volumes stored locally on this host. A very long list is truncated.
    ///
    /// Absent until the node has succeeded in listing them. Replicas with volumes are not scheduled
    /// on it until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<BTreeMap<String, VolumeFacts>>,
    /// The volumes and host folders of this node's replicas that have lost their data, by the names
    /// that they have on this node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub missing_volumes: BTreeMap<String, MissingData>,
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
    /// All global addresses on which the host can publish a port. Absent if they are unknown or too
    /// many, or if the host can bind addresses that it does not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bindable_addresses: Option<BTreeSet<std::net::IpAddr>>,
    /// The subnets of the host's interfaces. A very long list is truncated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "BTreeSet<String>")]
    pub lans: BTreeSet<ipnet::IpNet>,
    /// Absent if the node has no overlay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TunnelFacts>,
    /// The floating addresses that the node holds.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub floating: BTreeSet<std::net::IpAddr>,
    #[serde(default)]
    pub proxy: ProxyFacts,
    /// Present if the node serves the API over TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<ApiFacts>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// A node's TLS listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ApiFacts {
    /// The address on which it listens, which may be unspecified.
    pub address: std::net::SocketAddr,
    /// The hash of its public key, in the format of `curl --pinnedpubkey`.
    pub pin: String,
}

/// A node's end of the WireGuard tunnels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct TunnelFacts {
    /// The public key, in hexadecimal.
    pub key: String,
    /// True if the operator allows plain traffic to the nodes of this site that allow it too.
    pub is_lan_trusted: bool,
    /// The peers to which the node has no direct path, by the index of their subnet.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub indirect: BTreeSet<u16>,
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

/// The loss of a volume's data, as its node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct MissingData {
    /// The time at which the node noticed, in Unix milliseconds.
    pub since_ms: Ms,
    pub reason: String,
    /// True if the volume exists, so that an operator can adopt its present content.
    pub has_folder: bool,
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
    pub has_stale_instances: bool,
    /// True if the node has just come back after being down, and it is not known yet whether it
    /// restarted and lost its containers. Until that is known, traffic is routed to other nodes if
    /// possible.
    pub doubtful: bool,
    /// The node's reachability from the local node over the overlay network.
    pub path: Path,
    /// True while the node's shoal process is stopped as planned and its host still answers pings.
    /// Its containers are then assumed to be running.
    pub away: bool,
    /// True if the node's facts and instances come only from the copies on the local disk, because
    /// no running node has had them since the local one started.
    pub is_remembered: bool,
    /// True if the node has the role `worker`.
    pub is_worker: bool,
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

    /// Returns the node's fitness to serve. A node that is down cannot report a repair, so its disk
    /// no longer counts as failed.
    #[must_use]
    pub fn fitness(&self) -> NodeFitness {
        match (self.disk_fault(), self.liveness) {
            (None, _) => NodeFitness::Fit,
            (Some(_), NodeLiveness::Down | NodeLiveness::Left) => NodeFitness::Impaired,
            (Some(fault), NodeLiveness::Alive | NodeLiveness::Suspect) => fault.fitness.max(NodeFitness::Impaired),
        }
    }

    /// Returns true if a write to the node's disk has not finished for a while.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.disk_fault().is_some_and(|fault| fault.kind == DiskFaultKind::Stalled)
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

#[cfg(test)]
mod tests {
    use super::*;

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

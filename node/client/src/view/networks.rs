//! Overlay networks, tunnels and floating addresses.

use container::overlay::Overlay;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::FloatingAddress;

/// An overlay network with its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/network/name"))]
pub struct NetworkView {
    pub network: Overlay,
    /// The names of the services on the network.
    pub services: Vec<String>,
    /// The running containers outside services, each as `NAME on NODE`.
    pub containers: Vec<String>,
    /// Remarks on the request that created the network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The result of removing an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RemovedNetwork {
    #[serde(flatten)]
    pub done: super::Done,
    /// One line if this node's host may still have the network.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The networks that exist on one host only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct HostNetworksView {
    /// Ordered by node.
    pub networks: Vec<HostNetwork>,
    /// A message for each node that gave no answer.
    pub warnings: Vec<String>,
}

/// A bridge or macvlan network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct HostNetwork {
    /// The node's name.
    pub node: String,
    pub name: String,
    pub driver: String,
    pub subnets: Vec<String>,
    /// True if the network gives its containers no way to the outside.
    pub internal: bool,
    /// The names of the running containers on the network.
    pub containers: Vec<String>,
}

/// The way in which containers' packets travel from the answering node to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TunnelView {
    pub is_encrypted: bool,
    /// The name of the node that forwards the packets, if there is no direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The largest packet between containers, in bytes.
    pub mtu: u32,
}

impl std::fmt::Display for TunnelView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_encrypted { "encrypted" } else { "plain" })?;
        self.via.as_ref().map_or(Ok(()), |via| write!(f, " via {via}"))
    }
}

/// The result of trying a path. It ends with the first step that failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct PathCheck {
    pub steps: Vec<CheckStep>,
}

/// One step of a [`PathCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct CheckStep {
    /// `sender`, `network`, `name`, `replicas`, `path`, `egress` or `connection`.
    pub step: String,
    /// One line that says what was found.
    pub finding: String,
    /// One line that says what to do next. Present only if the step failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// A floating address with the nodes that hold it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AddressView {
    /// The address, without its token.
    #[serde(flatten)]
    pub address: FloatingAddress,
    /// The names of the live nodes that hold the address. There is one, except after a fault.
    #[schemars(extend("x-public" = true))]
    pub holders: Vec<String>,
    /// The names of the nodes that take part in its election.
    #[schemars(extend("x-public" = true))]
    pub candidates: Vec<String>,
}

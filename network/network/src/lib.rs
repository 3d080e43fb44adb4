//! Container networks: bridges, overlays, addresses, published ports, the firewall and DNS.
//!
//! All I/O is in [`host`]. The other modules hold data types and pure logic.

pub mod dns;
pub mod host;
pub(crate) mod names;
pub mod overlay;
mod overlays;
pub mod plan;
pub mod publish;
pub(crate) mod record;
pub mod resolv;
pub(crate) mod services;
pub mod usernet;

pub use container::port::{PortError, PortMapping};
pub use overlays::Overlays;
pub use publish::PublishedPort;
pub use record::{Create, Driver, Network, Subnet};
pub use services::ServicePorts;
pub use usernet::UsernetError;

use container::overlay::Memberships;
use container::{NetworkRef, Protocol};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

/// Name of the default network.
pub const DEFAULT: &str = "bridge";

/// An error from a network operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No network has this name or id.
    #[error("network {name} not found")]
    NotFound { name: String },
    /// The prefix matches several network ids.
    #[error("network id {name} is ambiguous: {count} networks begin with it")]
    Ambiguous { name: String, count: usize },
    /// A network with this name already exists.
    #[error("network with name {name} already exists")]
    Exists { name: String },
    /// The request is invalid or conflicts with existing state.
    #[error("{reason}")]
    Invalid { reason: String },
    /// The network cannot be removed because containers are still attached to it.
    #[error("network {name} has active endpoints: {containers}; stop or disconnect them first")]
    InUse {
        name: String,
        /// Names of the containers.
        containers: String,
    },
    /// The predefined network cannot be removed.
    #[error("{name} is a pre-defined network and cannot be removed")]
    Predefined { name: String },
    /// No subnet is free.
    #[error("no free subnet for network {name}: every candidate overlaps a route of this host; give one with --subnet")]
    NoSubnet { name: String },
    /// The wanted address is held by another container or by the network itself.
    #[error("address {address} is already in use on network {network} by {holder}")]
    AddressTaken { address: IpAddr, network: String, holder: String },
    /// Every address in the network's subnet is already assigned.
    #[error("no free address left in {subnet} of network {network}")]
    Exhausted { network: String, subnet: IpNet },
    /// A host port is taken by another container.
    #[error("host port {port} is already allocated by {holder}")]
    PortTaken {
        /// The port as `ADDRESS:PORT/PROTOCOL`.
        port: String,
        /// A description of the holder, such as "container web".
        holder: String,
    },
    /// A host port is used by a mesh service.
    #[error(
        "host port {port} is used by the service {service} of the mesh: publish another port, or remove the port from the service"
    )]
    PortOfService {
        /// The port as `PORT/PROTOCOL`.
        port: String,
        service: String,
    },
    /// A host port is taken by a program of the host.
    #[error("host port {port} is in use by a program of this host")]
    PortBusy {
        /// The port as `ADDRESS:PORT/PROTOCOL`.
        port: String,
    },
    /// The user may not bind a privileged host port.
    #[error(
        "host port {port} requires root: use a higher port, or lower the sysctl net.ipv4.ip_unprivileged_port_start"
    )]
    PortPrivileged {
        /// The port as `ADDRESS:PORT/PROTOCOL`.
        port: String,
    },
    /// No free port in the range.
    #[error("no free host port in {low}-{high} for {protocol}")]
    NoFreePort { low: u16, high: u16, protocol: Protocol },
    /// pasta or slirp4netns, which provide rootless networking, failed.
    #[error(transparent)]
    Usernet(#[from] UsernetError),
    /// A kernel or file system operation failed.
    #[error("failed to {step}: {source}")]
    Io {
        /// Description of the failed operation.
        step: String,
        source: io::Error,
    },
    /// A stored record is malformed or has an unsupported version.
    #[error("{path}: {reason}", path = path.display())]
    Record { path: PathBuf, reason: String },
}

/// An extension trait that adds context to I/O errors.
pub trait Step<T> {
    /// Wraps an I/O error with a description of the failed operation.
    fn step(self, step: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> Step<T> for io::Result<T> {
    fn step(self, step: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Io { step: step(), source })
    }
}

/// A finding about the host's network that needs the administrator.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Advice {
    pub cause: String,
    /// The next step, which ends in a command if there is one.
    pub remedy: String,
}

impl std::fmt::Display for Advice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

/// The network mode selected with `--network`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The host's own namespace.
    Host,
    /// A namespace with nothing but loopback.
    None,
    /// The namespace of another container.
    Container(String),
    /// Attach to the named networks. The default `bridge` network also uses this variant.
    Networks(Vec<String>),
}

impl Mode {
    /// Combines the values of `--network`.
    pub fn parse(values: &[NetworkRef]) -> Result<Self, Error> {
        let invalid = |reason: String| Err(Error::Invalid { reason });
        let mut names = Vec::new();
        for value in values {
            match value {
                NetworkRef::Host | NetworkRef::None if values.len() > 1 => {
                    return invalid(format!("network {value} cannot be combined with other networks"));
                }
                NetworkRef::Host => return Ok(Self::Host),
                NetworkRef::None => return Ok(Self::None),
                NetworkRef::Default => names.push(DEFAULT.to_owned()),
                NetworkRef::Container(name) if name.is_empty() => {
                    return invalid("--network container: needs a container's name or id".to_owned());
                }
                NetworkRef::Container(_) if values.len() > 1 => {
                    return invalid("another container's network cannot be combined with other networks".to_owned());
                }
                NetworkRef::Container(name) => return Ok(Self::Container(name.clone())),
                NetworkRef::Named(name) if name.is_empty() => return invalid("--network needs a name".to_owned()),
                NetworkRef::Named(name) if names.contains(name) => {
                    return invalid(format!("network {name} is given twice"));
                }
                NetworkRef::Named(name) => names.push(name.clone()),
            }
        }
        if names.is_empty() {
            names.push(DEFAULT.to_owned());
        }
        Ok(Self::Networks(names))
    }
}

/// Splits the link `NAME[:ALIAS]` into the name and the alias.
pub fn split_link(text: &str) -> (&str, &str) {
    text.split_once(':').unwrap_or((text, text))
}

/// The compose project of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    pub name: String,
    /// The DNS names in its file, in lower case. They never lead to a container outside it.
    pub declared: BTreeSet<String>,
}

impl Project {
    /// Returns the project of a container, if it has one.
    pub fn of(config: &container::ContainerConfig) -> Option<Self> {
        let list = config.annotations.get(container::DECLARED_NAMES).into_iter().flat_map(|list| list.split(','));
        let name = config.labels.get("com.docker.compose.project")?.clone();
        Some(Self { name, declared: list.map(str::to_owned).collect() })
    }
}

/// A request to attach a container to a network.
#[derive(Debug, Clone, Default)]
pub struct Attach {
    /// The container's full id.
    pub container: String,
    /// The container's name: resolvable on the network.
    pub name: String,
    /// The container's host name, which is resolvable on the network.
    pub hostname: String,
    /// The namespace: `/proc/PID/ns/net` or a bind mount of one.
    pub netns: PathBuf,
    pub ip: Option<Ipv4Addr>,
    pub ip6: Option<Ipv6Addr>,
    pub mac: Option<[u8; 6]>,
    pub interface: container::InterfaceSettings,
    /// Names that other networks of the container will give their interfaces.
    pub reserved_names: Vec<String>,
    /// Additional DNS names (`--network-alias`).
    pub aliases: Vec<String>,
    /// Links to other containers, as `NAME[:ALIAS]`.
    pub links: Vec<String>,
    pub project: Option<Project>,
    /// The project of the mesh whose limits apply to the container's outgoing traffic.
    pub confined_to: Option<String>,
    /// The id of the project in `confined_to`.
    pub owner_id: Option<String>,
    /// Domain name (`--domainname`).
    pub domain: String,
    /// Upstream DNS servers (`--dns`).
    pub dns: Vec<IpAddr>,
    /// True if the container's default route should use this network. Set for only one of the
    /// container's networks.
    pub default_route: bool,
    /// Ports to publish (`-p`, `-P`). Set for only one of the container's networks.
    pub ports: Vec<PortMapping>,
    /// All overlay networks of the container, unless that is `mesh` alone. They share an interface,
    /// and replace `ip`, `ip6` and `aliases`.
    pub overlays: Memberships,
}

/// A container's connection to a network. It is stored in the container's record and holds
/// everything needed to detach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Format version.
    pub version: u32,
    /// The container's full id.
    pub container: String,
    /// The network's name.
    pub network: String,
    /// The network's id.
    pub network_id: String,
    /// The network's driver.
    pub driver: Driver,
    /// Interface name inside the container.
    pub interface: String,
    /// Name of the host end of the veth pair. Empty for macvlan networks.
    pub host_interface: String,
    /// The MAC address of the container's interface.
    pub mac: String,
    /// Addresses with their prefix lengths, IPv4 first.
    pub addresses: Vec<IpNet>,
    /// The gateways that the container's default routes use.
    pub gateways: Vec<IpAddr>,
    /// Upstream servers for this container's queries, replacing the host's (`--dns`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// Addresses of the network's resolver, for the container's `resolv.conf`. Empty if the
    /// container uses the host's servers directly, as is usual on the default network.
    pub nameservers: Vec<IpAddr>,
    /// Additional DNS names on the network.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Links to other containers, as `NAME[:ALIAS]`. Only this container resolves the aliases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<String>,
    /// The container's host name, which is resolvable on the network.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// The container's DNS domain. When the container looks up `NAME`, the resolver tries
    /// `NAME.DOMAIN` first.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub domain: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Project>,
    /// The project of the mesh whose limits apply to the container's outgoing traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confined_to: Option<String>,
    /// The id of the project in `confined_to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_id: Option<String>,
    /// The published ports.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// The overlay networks behind this attachment to `mesh`, unless that is the only one.
    #[serde(default, skip_serializing_if = "Memberships::is_empty")]
    pub overlays: Memberships,
    /// Warnings to show to the user. Not stored.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// Unknown fields written by a newer version, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// Format version of the JSON form of [`Attachment`] and [`Member`].
pub const ATTACHMENT_VERSION: u32 = 1;

impl Attachment {
    /// Returns true if container names resolve on the network. See [`Network::has_names`].
    pub fn has_names(&self) -> bool {
        self.network != DEFAULT && self.driver != Driver::Macvlan && !usernet::is_usernet(self)
    }

    /// Returns the overlay networks behind an attachment to `mesh`.
    pub fn memberships(&self) -> Memberships {
        let own = container::overlay::Membership { aliases: self.aliases.clone(), ip: None, ip6: None };
        if self.overlays.is_empty() { [(self.network.clone(), own)].into() } else { self.overlays.clone() }
    }

    /// Returns the first IPv4 address.
    pub fn ipv4(&self) -> Option<Ipv4Addr> {
        self.addresses.iter().find_map(|net| match net.addr() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })
    }

    /// Returns the first IPv6 address.
    pub fn ipv6(&self) -> Option<Ipv6Addr> {
        self.addresses.iter().find_map(|net| match net.addr() {
            IpAddr::V6(address) => Some(address),
            IpAddr::V4(_) => None,
        })
    }
}

/// The folder with the parts of the mesh's DNS names, in the runtime directory of `mesh`.
pub(crate) const DIRECTORY_FOLDER: &str = "directory";
/// Format version of the files in that folder.
pub(crate) const DIRECTORY_VERSION: u32 = 1;

/// The contents of a file in [`DIRECTORY_FOLDER`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DirectoryFile<D> {
    pub(crate) version: u32,
    pub(crate) directory: D,
}

/// An attached container, stored in `members/CONTAINER.json` for the resolver and
/// `network inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The container's name.
    pub name: String,
    #[serde(flatten)]
    pub attachment: Attachment,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_modes_and_rejects_conflicts() {
        let mode = |values: &[&str]| Mode::parse(&values.iter().map(NetworkRef::from).collect::<Vec<_>>());
        assert_eq!(mode(&[]).expect("the default"), Mode::Networks(vec!["bridge".to_owned()]));
        assert_eq!(mode(&["host"]).expect("host"), Mode::Host);
        assert_eq!(mode(&["container:web"]).expect("a container"), Mode::Container("web".to_owned()));
        assert_eq!(mode(&["a", "b"]).expect("two"), Mode::Networks(vec!["a".to_owned(), "b".to_owned()]));
        for wrong in [&["host", "a"][..], &["a", "a"], &["container:"], &["a", "container:b"], &[""]] {
            assert!(mode(wrong).is_err(), "{wrong:?}");
        }
    }
}

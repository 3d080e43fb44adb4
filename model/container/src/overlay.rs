//! The address plan of the mesh's overlay, and a container's place on its networks. They are
//! defined here because the monitor and the tunnel need them and do not link the crate `service`.

pub mod directory;
mod record;

pub use record::{ENCRYPTED_OPTION, Overlay, Subnet, SubnetError, overlap};

use ipnet::{IpNet, Ipv4Net};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The IPv4 range of a mesh that was created without `--range`. A mesh's range holds all its
/// containers and virtual addresses, and always has this size.
pub const DEFAULT_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 208, 0, 0), 12);
/// The prefix length of the overlay's IPv6 range.
pub const PREFIX6: u8 = 48;
/// The name of the network that a service joins if it names no other. The local bridge that carries
/// all overlay networks has this name too.
pub const NETWORK: &str = "mesh";
/// The label of a container that names the project to which it is confined.
pub const PROJECT_LABEL: &str = "shoal.project";
/// The label of a container or a volume with the id of its project.
pub const PROJECT_ID_LABEL: &str = "shoal.project-id";
/// The UDP port of all traffic between the overlays of two hosts.
pub const PORT: u16 = 4790;
/// The MTU of the containers' interfaces: 1,500 bytes less the 50 of VXLAN.
pub const MTU: u32 = 1450;
/// The addresses inside the WireGuard tunnels, from the block that RFC 1112 reserves.
pub const TUNNEL_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(247, 0, 0, 0), 8);
/// The name of the kernel's WireGuard device.
pub const WIREGUARD_DEVICE: &str = "sh-wg";
/// The MTU inside a WireGuard tunnel: 1,500 bytes less the 60 of WireGuard over IPv4.
pub const WIREGUARD_MTU: u32 = 1440;
/// The name of the TAP device of `shoal-tunnel`. It starts with the name of the VXLAN device, so
/// that one firewall rule matches both.
pub const TAP_DEVICE: &str = "sh-vxlan-tap";

/// A protocol that shares [`PORT`] with VXLAN, so that users have only one port to open.
///
/// Its socket listens on a port of its own. The firewall tells the protocols apart by the first
/// byte of a datagram, and rewrites the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Channel {
    /// The port of the socket. Only root can bind it, and RPC clients choose higher ones.
    pub local_port: u16,
    /// The upper five bits of the first byte. VXLAN has the bit 0x08 set.
    pub tag: u8,
}

impl Channel {
    /// WireGuard, whose message types are 1 to 4.
    pub const WIREGUARD: Self = Self { local_port: 479, tag: 0x00 };
    /// The probes that look for a direct path between two hosts.
    pub const PROBES: Self = Self { local_port: 480, tag: 0x10 };
    /// The heartbeats of the candidates for a floating address.
    pub const HEARTBEATS: Self = Self { local_port: 481, tag: 0x20 };
    /// All protocols apart from VXLAN.
    pub const ALL: [Self; 3] = [Self::WIREGUARD, Self::PROBES, Self::HEARTBEATS];
}

/// The blocks that are not the internet. The single address is Azure's service for its hosts.
const PRIVATE: [&str; 14] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "224.0.0.0/3",
    "::/3",
    "4000::/2",
    "8000::/1",
];

/// Returns the blocks that the containers of projects do not reach by default.
pub fn private_blocks() -> impl Iterator<Item = IpNet> {
    PRIVATE.into_iter().map(|text| text.parse().expect("the constant is a subnet"))
}

/// Returns true if none of the [`private_blocks`] contains `range`.
pub fn is_public(range: IpNet) -> bool {
    !private_blocks().any(|block| block.contains(&range))
}

/// Returns the range of the mesh to which a container's or a node's address belongs.
pub fn range_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { DEFAULT_RANGE.prefix_len() } else { PREFIX6 }).trunc()
}

/// The index of a node's /24 within the mesh's /12, below 4,096.
pub type Slot = u16;

/// Returns the slot of a node's subnet.
pub fn slot(subnet: Ipv4Net) -> Slot {
    let [_, high, low, _] = subnet.network().octets();
    u16::from_be_bytes([high, low]) & 0xfff
}

/// Returns the MAC address of a node's overlay devices. It is derived from the subnet, so nodes
/// need not exchange it.
pub fn mac(subnet: Ipv4Net) -> [u8; 6] {
    let [a, b, c, d] = subnet.network().octets();
    [0x02, 0x76, a, b, c, d]
}

/// An address in [`TUNNEL_RANGE`]: a node, as it is reached through the tunnel to `via`.
///
/// Each peer owns the /20 of all addresses that have it as `via`. A node can therefore use any
/// peer as a relay, without a change to the configuration of the other two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelAddress {
    pub via: Slot,
    pub node: Slot,
}

impl TunnelAddress {
    /// Returns a node's own address.
    pub fn of(node: Slot) -> Self {
        Self { via: node, node }
    }

    /// Splits an address. Returns `None` if it lies outside [`TUNNEL_RANGE`].
    pub fn parse(address: Ipv4Addr) -> Option<Self> {
        let [_, high, middle, low] = address.octets();
        let via = u16::from_be_bytes([high, middle]) >> 4;
        TUNNEL_RANGE.contains(&address).then_some(Self { via, node: u16::from_be_bytes([middle, low]) & 0xfff })
    }

    /// Returns the IPv4 address.
    pub fn ip(self) -> Ipv4Addr {
        (u32::from(TUNNEL_RANGE.network()) | u32::from(self.via) << 12 | u32::from(self.node)).into()
    }
}

/// A container's place on one overlay network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetworkMembership", extend("x-public" = true))]
pub struct Membership {
    /// Further DNS names on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The IPv4 address in the network's own subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip: Option<Ipv4Addr>,
    /// The IPv6 address in the network's own subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip6: Option<Ipv6Addr>,
}

/// The overlay networks of a container or a service, by name. Without any, it is on [`NETWORK`].
pub type Memberships = BTreeMap<String, Membership>;

/// Returns true if the container or service is on no other network than [`NETWORK`].
pub fn is_on_mesh_alone(memberships: &Memberships) -> bool {
    memberships.keys().all(|name| name == NETWORK)
}

/// Returns the project to which a container is confined.
pub fn confined_to(config: &crate::ContainerConfig) -> Option<String> {
    config.labels.get(PROJECT_LABEL).filter(|name| !name.is_empty()).cloned()
}

/// Returns the id of the project to which a container is confined, or its name if it has no id.
pub fn owner_id(config: &crate::ContainerConfig) -> Option<String> {
    let label = |key: &str| config.labels.get(key).filter(|value| !value.is_empty());
    label(PROJECT_LABEL).map(|name| label(PROJECT_ID_LABEL).unwrap_or(name).clone())
}

impl Membership {
    /// Returns the addresses in the network's own subnets, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ip.map(IpAddr::V4).into_iter().chain(self.ip6.map(IpAddr::V6))
    }

    /// Sets the address of one family.
    pub fn set(&mut self, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.ip = Some(address),
            IpAddr::V6(address) => self.ip6 = Some(address),
        }
    }
}

impl From<&crate::Endpoint> for Membership {
    fn from(endpoint: &crate::Endpoint) -> Self {
        Self { aliases: endpoint.aliases.clone(), ip: endpoint.ip, ip6: endpoint.ip6 }
    }
}

/// The clients outside a container's networks to which one of its ports is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// The port is published, so every node forwards connections to it.
    Anyone,
    /// A route leads to the port. Only members run proxies.
    Members,
}

/// The facts from which one host's firewall decides who may talk to whom.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Isolation {
    /// False while all containers of the mesh are on [`NETWORK`] alone. Only `trusted` is then set.
    pub is_needed: bool,
    /// The addresses of the containers and services on each network.
    pub networks: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The subnets that networks have of their own.
    pub subnets: BTreeSet<IpNet>,
    /// The addresses of containers in those subnets, each with the subnet of its node.
    pub owners: BTreeMap<IpAddr, Ipv4Net>,
    /// This host's containers, except those that are on [`NETWORK`] alone.
    pub containers: BTreeSet<Isolated>,
    /// The addresses of the projects' replicas on other nodes, each with the project's id.
    pub remote_projects: BTreeMap<IpAddr, String>,
    /// The container subnets of the other members, which check the packets that they send.
    pub trusted: BTreeSet<IpNet>,
    pub egress: Egress,
}

/// The facts that decide what the containers of projects reach outside their networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Egress {
    /// The addresses of the other hosts.
    pub hosts: BTreeSet<IpAddr>,
    /// The addresses of the other members, each with its container subnet of that IP version.
    pub proxies: BTreeMap<IpAddr, IpNet>,
    /// The TCP ports on which this host's proxy listens at all addresses.
    pub proxy_ports: BTreeSet<u16>,
    /// The subnets of the hosts' interfaces.
    pub lans: BTreeSet<IpNet>,
    /// The ranges that an operator has allowed, by the project's id.
    pub allowed: BTreeMap<String, BTreeSet<IpNet>>,
}

impl Isolation {
    /// Returns the project's id for each address of a confined container, on any node.
    pub fn projects(&self) -> BTreeMap<IpAddr, &str> {
        let mut all: BTreeMap<IpAddr, &str> = self.remote_projects.iter().map(|(ip, id)| (*ip, id.as_str())).collect();
        for own in &self.containers {
            let Some(id) = own.project.as_deref() else { continue };
            all.extend(own.addresses.iter().map(|ip| (*ip, id)));
        }
        all
    }

    /// Adds the addresses and containers of `other`.
    pub fn add(&mut self, other: &Self) {
        for (network, addresses) in &other.networks {
            self.networks.entry(network.clone()).or_default().extend(addresses);
        }
        self.owners.extend(&other.owners);
        self.remote_projects.extend(other.remote_projects.clone());
        self.containers.extend(other.containers.iter().cloned());
    }

    /// Removes the addresses and containers of `other`.
    pub fn remove(&mut self, other: &Self) {
        for (network, addresses) in &other.networks {
            let Some(own) = self.networks.get_mut(network) else { continue };
            for address in addresses {
                own.remove(address);
            }
            if own.is_empty() {
                self.networks.remove(network);
            }
        }
        for address in other.owners.keys() {
            self.owners.remove(address);
        }
        for address in other.remote_projects.keys() {
            self.remote_projects.remove(address);
        }
        for container in &other.containers {
            self.containers.remove(container);
        }
    }
}

/// A local container with its overlay networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Isolated {
    /// The name of the host's end of its veth pair.
    pub port: String,
    pub mac: [u8; 6],
    pub addresses: BTreeSet<IpAddr>,
    pub networks: BTreeSet<String>,
    /// True if all its networks are internal.
    pub is_internal: bool,
    /// The id of the project to which the container is confined.
    pub project: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_know_a_container_by_the_id_of_its_project() {
        let owner = |name: &str, id: &str| {
            let labels =
                [(PROJECT_LABEL, name), (PROJECT_ID_LABEL, id)].map(|(key, it)| (key.to_owned(), it.to_owned()));
            owner_id(&crate::ContainerConfig { labels: labels.into(), ..Default::default() })
        };
        assert_eq!(owner("test", "1").as_deref(), Some("1"));
        assert_eq!(owner("test", "").as_deref(), Some("test"));
        assert_eq!(owner("", "1"), None);
    }

    #[test]
    fn slots_and_tunnel_addresses_are_unique_within_a_range() {
        let subnets = DEFAULT_RANGE.subnets(24).unwrap();
        assert_eq!(subnets.map(slot).collect::<Vec<_>>(), (0..4096).collect::<Vec<_>>());
        for (via, node) in [(0, 0), (1, 4095), (4095, 1), (0x123, 0x456)] {
            let address = TunnelAddress { via, node };
            assert_eq!(TunnelAddress::parse(address.ip()), Some(address));
        }
        assert_eq!(TunnelAddress::parse(Ipv4Addr::new(10, 0, 0, 1)), None);
    }
}

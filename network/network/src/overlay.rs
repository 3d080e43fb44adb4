//! The desired state of the overlay network between hosts: one VXLAN device, a route per peer, and
//! ports published on every node. The caller chooses the peers and backends, and sets up
//! WireGuard for the peers whose packets are encrypted.
//!
//! Containers see the real client address. When a client connects to a published port on node A, A
//! rewrites only the destination and forwards the packets to a container on node B. B recognizes A
//! by the source MAC address of the inner frame and records this in the conntrack mark. B uses the
//! mark to route replies back through A, and A reverses the DNAT.

use crate::{Create, Driver};
use container::overlay::{Audience, Isolation, MTU, Slot, TunnelAddress, range_of, slot};
use container::{HostPort, Protocol};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Interface name of the overlay's VXLAN device.
pub const DEVICE: &str = "sh-vxlan";
/// The nf_tables table's name; the family is inet.
pub const TABLE: &str = "shoal-mesh";
/// Base value of the conntrack mark that records which peer node forwarded a connection. The top
/// byte identifies the mark as shoal's. The low 12 bits hold the index of the peer's subnet.
pub(crate) const MARK: u32 = 0x5a00_0000;
/// The bits of a conntrack or packet mark that shoal uses: the top byte and the low 12 bits.
pub(crate) const MARK_MASK: u32 = 0xff00_0fff;
/// Base id of the routing tables that send replies back through the peer node that forwarded a
/// connection. A peer's table id is this value plus the index of the peer's subnet.
pub(crate) const TABLE_BASE: u32 = 0x5a00_0000;
/// Priority of shoal's routing rules, unless another program has a rule at or ahead of it.
pub(crate) const RULE_PRIORITY: u32 = 5270;

/// The TCP ports of the namespace from which a node probes: one for peers, and the published one.
pub(crate) const PROBE_PORTS: [u16; 2] = [4790, 4791];

/// Returns the address in a node's subnet from which it probes. No container gets it.
pub(crate) fn probe_address(subnet: IpNet) -> IpAddr {
    match subnet.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 254).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | 254).into(),
    }
}

/// The overlay network settings of the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    /// The addresses of this node's containers.
    pub subnet: Ipv4Net,
    /// The IPv6 subnet of this node's containers, if IPv6 is enabled.
    pub subnet6: Option<Ipv6Net>,
    /// Name of the bridge that connects this node's containers.
    pub bridge: String,
    /// The bridge's MAC address.
    pub bridge_mac: [u8; 6],
    /// The VXLAN network identifier, below 2^24.
    pub vni: u32,
}

/// The overlay network addresses of another cluster node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The IPv4 subnet of the peer's containers.
    pub subnet: Ipv4Net,
    /// The IPv6 subnet of the peer's containers, if IPv6 is also enabled on this node.
    pub subnet6: Option<Ipv6Net>,
    pub carrier: Carrier,
    /// The largest packet that reaches the peer's containers, in bytes.
    pub mtu: u32,
}

/// The way in which VXLAN frames travel to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Carrier {
    /// Unencrypted, between two host addresses.
    Plain { remote: Ipv4Addr, local: Ipv4Addr },
    /// Through the kernel's WireGuard device. The frames are dropped while there is none.
    Kernel,
    /// Through `shoal-tunnel`, whose TAP device has this index.
    Process(u32),
}

impl Peer {
    /// Returns the peer's address inside the WireGuard tunnel.
    pub(crate) fn tunnel_address(&self) -> Ipv4Addr {
        TunnelAddress::of(slot(self.subnet)).ip()
    }
}

/// A container that serves a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The container's address, on any node. It serves only clients of the same address family.
    pub address: IpAddr,
    pub port: u16,
}

/// A container port open to clients, as (container address, protocol, container port, clients).
pub type OpenPort = (IpAddr, Protocol, u16, Audience);

/// The complete desired state of the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// The overlay network settings of this node.
    pub local: Local,
    /// The other nodes that are alive.
    pub peers: BTreeSet<Peer>,
    /// Maps each host address of the other cluster nodes to that node's container subnet. A node
    /// may have several host addresses.
    pub members: BTreeMap<IpAddr, Ipv4Net>,
    /// The backends that accept new connections, by published port. Traffic to a port without
    /// backends is left untranslated.
    pub ports: BTreeMap<HostPort, BTreeSet<Backend>>,
    /// Addresses of all service containers that may still have open connections. This includes
    /// containers that are stopping and accept no new ones. When a container leaves this set, its
    /// connections through published ports are terminated.
    pub standing: BTreeSet<IpAddr>,
    /// The ports of local containers that their services publish. The firewall blocks external
    /// clients from all other container ports.
    pub published: BTreeSet<OpenPort>,
    /// Virtual addresses of services.
    pub services: Services,
    pub isolation: Isolation,
    /// The peers between which the kernel may relay WireGuard packets.
    pub relayed: BTreeSet<Slot>,
}

impl Wanted {
    /// Removes the ports, addresses and containers of `old`, and adds those of `new`.
    pub(crate) fn replace(&mut self, old: &Self, new: &Self) {
        for port in old.ports.keys() {
            self.ports.remove(port);
        }
        for address in &old.standing {
            self.standing.remove(address);
        }
        for port in &old.published {
            self.published.remove(port);
        }
        for address in old.services.addresses.keys() {
            self.services.addresses.remove(address);
        }
        self.isolation.remove(&old.isolation);
        self.ports.extend(new.ports.clone());
        self.standing.extend(&new.standing);
        self.published.extend(&new.published);
        self.services.addresses.extend(new.services.addresses.clone());
        self.isolation.add(&new.isolation);
    }

    /// Returns true if a TCP connection to the published `port` should be terminated because its
    /// target, `container`, has been removed. `before` is the previously applied state, if there is
    /// one.
    pub(crate) fn has_lost(&self, before: Option<&Self>, port: u16, container: IpAddr) -> bool {
        let existed = || match before {
            Some(before) => before.standing.contains(&container),
            // With no previous state, infer from the address whether this was a service container.
            // An address in another node's subnet always counts. A local address could belong to a
            // standalone container, so it counts only if a service publishes the port.
            None if self.local.owns(container) => {
                self.ports.keys().any(|own| own.overlaps(&HostPort::any(port, Protocol::Tcp)))
            }
            None => self.local.subnets().any(|subnet| range_of(subnet.addr()).contains(&container)),
        };
        !self.standing.contains(&container) && existed()
    }
}

/// Virtual addresses of services. A connection from a container of this node to such an address
/// goes to a random container of the service, on any port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Services {
    /// The subnets from which virtual IPs are allocated. Connections to an address in them are
    /// refused if no container serves that address.
    pub subnets: Vec<IpNet>,
    /// Maps each virtual IP to the addresses of the containers that accept new connections for it.
    /// These are of the same IP family as the virtual IP.
    pub addresses: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
}

impl Local {
    /// Returns true if the address lies in a subnet of this node's containers.
    fn owns(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.subnet.contains(&address),
            IpAddr::V6(address) => self.subnet6.is_some_and(|subnet| subnet.contains(&address)),
        }
    }

    /// Returns the subnets of this node's containers, IPv4 first.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = IpNet> + use<> {
        std::iter::once(IpNet::V4(self.subnet)).chain(self.subnet6.map(IpNet::V6))
    }
}

/// Returns the request that creates the bridge network that carries all overlay networks.
pub fn bridge_network(subnet: Ipv4Net, subnet6: Option<Ipv6Net>) -> Create {
    let options = [
        ("com.docker.network.bridge.gateway_mode_ipv4", "routed"),
        ("com.docker.network.driver.mtu", &MTU.to_string()),
    ];
    Create {
        name: container::overlay::NETWORK.to_owned(),
        driver: Driver::Bridge,
        subnets: std::iter::once(IpNet::V4(subnet)).chain(subnet6.map(IpNet::V6)).collect(),
        options: options.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..Create::default()
    }
}

/// Returns the conntrack mark of the connections that a node has forwarded.
pub(crate) fn mark(subnet: Ipv4Net) -> u32 {
    MARK | u32::from(slot(subnet))
}

/// Returns the IPv4 address of a node's overlay device: the subnet's network address, which is
/// never given to a container.
pub(crate) fn device_address(subnet: Ipv4Net) -> Ipv4Addr {
    subnet.network()
}

/// Returns the SNAT address for a connection that this node forwards back to the host it came from.
/// This happens when host A connects to a published port here and the chosen container runs on A.
/// The result is this node's own overlay address, because every peer can route replies to it.
pub(crate) fn source_towards_home(local: &Local, ipv4: bool) -> Option<IpAddr> {
    if ipv4 {
        return Some(device_address(local.subnet).into());
    }
    // For IPv6, use the network address of this node's subnet as the SNAT address. No interface has
    // that address, but none needs it: conntrack restores the original address in replies before
    // they are routed.
    local.subnet6.map(|subnet| subnet.network().into())
}

/// Returns the link-local IPv6 address used as the next hop towards a node. It need not be assigned
/// to any interface.
pub(crate) fn device_address6(subnet: Ipv4Net) -> Ipv6Addr {
    let [a, b, c, d] = subnet.network().octets();
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x76, u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::overlay::mac;

    fn net(text: &str) -> Ipv4Net {
        text.parse().expect("a network")
    }

    #[test]
    fn slots_and_macs_are_unique_within_the_mesh_prefix() {
        let slots: BTreeSet<Slot> = (0..4096u32)
            .map(|n| slot(Ipv4Net::new(Ipv4Addr::from(0x0ad0_0000 + (n << 8)), 24).expect("a /24")))
            .collect();
        assert_eq!(slots.len(), 4096);
        assert_ne!(mac(net("10.208.1.0/24")), mac(net("10.208.2.0/24")));
    }

    #[test]
    fn connections_end_when_their_container_is_gone_and_not_while_it_stops() {
        let [old, new, plain] =
            ["10.208.1.2", "10.208.2.2", "10.208.1.9"].map(|text| text.parse().expect("an address"));
        let wanted = |standing: &[IpAddr]| Wanted {
            local: Local {
                subnet: net("10.208.1.0/24"),
                subnet6: None,
                bridge: String::new(),
                vni: 1,
                bridge_mac: [0; 6],
            },
            peers: BTreeSet::new(),
            members: BTreeMap::new(),
            ports: BTreeMap::from([(HostPort::any(80, Protocol::Tcp), BTreeSet::new())]),
            standing: standing.iter().copied().collect(),
            published: BTreeSet::new(),
            services: Services::default(),
            isolation: Isolation::default(),
            relayed: BTreeSet::new(),
        };
        let both = wanted(&[old, new]);
        let after = wanted(&[new]);
        assert!(!both.has_lost(Some(&both), 80, old), "a stopping container keeps its connections");
        assert!(after.has_lost(Some(&both), 80, old));
        assert!(!after.has_lost(Some(&both), 80, new) && !after.has_lost(Some(&both), 81, plain));
        // Pass `None` as the previous state, as happens after the node process restarts.
        assert!(after.has_lost(None, 80, old) && wanted(&[old]).has_lost(None, 81, new));
        assert!(!after.has_lost(None, 81, plain), "not a service container");
        assert!(!after.has_lost(None, 80, "172.17.0.2".parse().expect("an address")), "not a mesh container");
    }
}

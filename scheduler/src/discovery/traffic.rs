//! The desired state of one node's overlay network.

use crate::discovery::parts::Parts;
use container::HostPort;
use container::overlay::{Isolation, Slot};
use ipnet::{Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The route to another node's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRoute {
    /// IPv6 subnet of the other node's containers.
    pub subnet6: Ipv6Net,
    /// The peer's host address and this host's, if the packets travel without encryption.
    pub plain: Option<(Ipv4Addr, Ipv4Addr)>,
    /// The largest packet that reaches the peer's containers, in bytes.
    pub mtu: u32,
}

/// The complete desired state of the overlay network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traffic {
    pub frame: Frame,
    pub parts: Parts,
}

/// The state of the overlay network that does not depend on single services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The interface index of the TAP device, if WireGuard runs in user space.
    pub tap: Option<u32>,
    /// The peers between which this node may relay.
    pub relayed: BTreeSet<Slot>,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The route to each reachable node, keyed by that node's container subnet.
    pub peers: BTreeMap<Ipv4Net, PeerRoute>,
    /// Maps each host address of the other mesh members to that member's container subnet. Overlay
    /// packets are accepted only from these addresses.
    pub members: BTreeMap<IpAddr, Ipv4Net>,
    /// The published ports that are not forwarded, because something on this host holds them.
    pub held: BTreeSet<HostPort>,
    /// The networks from which services get their virtual addresses.
    pub virtual_subnets: (Ipv4Net, Ipv6Net),
    /// The fields that list addresses and containers are empty, because the parts have them.
    pub isolation: Isolation,
}

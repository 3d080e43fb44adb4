//! The name and the address ranges of the mesh's overlay network. They are defined here because
//! the monitor needs them and does not link the crate `service`, which divides the ranges.

use ipnet::Ipv4Net;
use std::net::Ipv4Addr;

/// The IPv4 range of the overlay network. It holds all containers and virtual addresses.
pub const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 208, 0, 0), 12);
/// The prefix length of the overlay network's IPv6 range.
pub const PREFIX6: u8 = 48;
/// Name of the local bridge network that connects service containers to the mesh's overlay network.
pub const NETWORK: &str = "mesh";

//! Lists the addresses that this host uses to talk to other machines. Loopback, the overlay device
//! and container bridges are excluded.

use crate::overlay::DEVICE;
use crate::plan::BRIDGE_PREFIX;
use container::overlay::WIREGUARD_DEVICE;
use ipnet::IpNet;
use kernel::netlink::link::{self, Link};
use kernel::netlink::route::{self, HostAddress};
use kernel::netlink::{Family, Socket};
use std::collections::BTreeSet;
use std::io;

/// Returns the addresses of the host's interfaces, with their prefix lengths. Leaves out loopback,
/// link-local and floating addresses, the overlay's devices and container bridges.
pub fn host_addresses() -> io::Result<BTreeSet<IpNet>> {
    let mut socket = Socket::open(Family::Route)?;
    let addresses = route::host_addresses(&mut socket)?;
    let links = links(&mut socket, addresses.iter().map(|found| found.interface))?;
    Ok(outward(&links, &addresses).filter_map(|(_, found)| IpNet::new(found.address, found.prefix_len).ok()).collect())
}

/// Returns the global addresses of all interfaces, or `None` if the host can bind others too.
pub fn bindable_addresses() -> io::Result<Option<BTreeSet<std::net::IpAddr>>> {
    let binds_any = |family: &str| {
        std::fs::read(format!("/proc/sys/net/{family}/ip_nonlocal_bind")).is_ok_and(|value| value.starts_with(b"1"))
    };
    if binds_any("ipv4") || binds_any("ipv6") {
        return Ok(None);
    }
    let addresses = route::host_addresses(&mut Socket::open(Family::Route)?)?;
    Ok(Some(addresses.iter().map(|found| found.address).collect()))
}

/// Returns a warning if a host with these addresses has only IPv6, which the tunnels cannot use.
pub fn lack_of_ipv4(addresses: impl Iterator<Item = std::net::IpAddr>) -> Option<&'static str> {
    let mut addresses = addresses.peekable();
    (addresses.peek().is_some() && addresses.all(|address| address.is_ipv6())).then_some(
        "the host has only IPv6, so its containers reach none on other hosts; give it an IPv4 address that they reach",
    )
}

/// Returns the destinations of this host's routes with their interfaces, except those of the mesh,
/// whose bridge is `bridge`. Routes wider than a /8 stand for a default route and are left out.
pub fn foreign_routes(bridge: &str) -> io::Result<Vec<(IpNet, String)>> {
    let mut socket = Socket::open(Family::Route)?;
    let routes = route::list(&mut socket)?;
    let links = links(&mut socket, routes.iter().map(|route| route.interface))?;
    let foreign = routes.into_iter().filter_map(|route| {
        let name = &links.iter().find(|link| link.index == route.interface)?.name;
        let is_foreign = route.destination.prefix_len() >= 8 && name != bridge && !is_of_overlay(name);
        is_foreign.then(|| (route.destination, name.clone()))
    });
    Ok(foreign.collect())
}

/// Returns at least the links with these indexes, and the ports of foreign bridges among them.
/// Listing all links is slow on a host with many containers.
pub(crate) fn links(socket: &mut Socket, indexes: impl Iterator<Item = u32>) -> io::Result<Vec<Link>> {
    let indexes: BTreeSet<u32> = indexes.filter(|index| *index != 0).collect();
    let links: Vec<Link> =
        indexes.into_iter().filter_map(|index| link::by_index(socket, index).transpose()).collect::<io::Result<_>>()?;
    let is_foreign_bridge = |link: &Link| link.kind == "bridge" && !link.name.starts_with(BRIDGE_PREFIX);
    if links.iter().any(is_foreign_bridge) { link::list(socket) } else { Ok(links) }
}

fn is_of_overlay(interface: &str) -> bool {
    interface.starts_with(DEVICE) || interface == WIREGUARD_DEVICE
}

/// Pairs each of the host's IP addresses with its interface. Skips the interfaces that do not lead
/// to other machines directly: loopback, the VXLAN overlay device and container bridges.
pub(crate) fn outward<'a>(
    links: &'a [Link],
    addresses: &'a [HostAddress],
) -> impl Iterator<Item = (&'a Link, &'a HostAddress)> + use<'a> {
    let leads_out = |link: &&Link| !is_of_overlay(&link.name) && !is_container_bridge(link, links);
    addresses
        .iter()
        .filter(|found| !found.address.is_loopback() && !found.is_leased)
        .filter_map(move |found| Some((links.iter().find(|link| link.index == found.interface)?, found)))
        .filter(move |(link, _)| leads_out(link))
}

/// Returns true if the link is a bridge whose ports all belong to containers or virtual machines
/// (`veth`, `tun`). Such a bridge leads to no other machine.
fn is_container_bridge(link: &Link, links: &[Link]) -> bool {
    let mut ports = links.iter().filter(|port| port.master == link.index);
    link.kind == "bridge" && ports.all(|port| ["veth", "tun"].contains(&port.kind.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, name: &str, kind: &str, master: u32) -> Link {
        let name = name.to_owned();
        let kind = kind.to_owned();
        Link { index, name, kind, master, address: Vec::new(), mtu: 1500, up: true, has_carrier: true, group: 0 }
    }

    fn address(interface: u32, address: &str) -> HostAddress {
        HostAddress {
            interface,
            address: address.parse().expect("an address"),
            permanent: true,
            is_leased: false,
            prefix_len: 24,
        }
    }

    #[test]
    fn addresses_of_container_bridges_and_of_the_overlay_are_left_out() {
        let links = [
            link(1, "lo", "", 0),
            link(2, "eth0", "", 0),
            link(3, "docker0", "bridge", 0),
            link(4, "veth1", "veth", 3),
            link(5, "vmbr0", "bridge", 0),
            link(6, "eth1", "", 5),
            link(7, "tap0", "tun", 5),
            link(8, "sh-vxlan", "vxlan", 0),
        ];
        let addresses = [
            address(1, "::1"),
            address(2, "192.0.2.1"),
            address(2, "2001:db8::1"),
            address(3, "172.17.0.1"),
            address(5, "192.0.2.9"),
            address(8, "10.208.1.0"),
            address(9, "192.0.2.10"),
        ];
        let found: Vec<String> = outward(&links, &addresses).map(|(_, found)| found.address.to_string()).collect();
        assert_eq!(found, ["192.0.2.1", "2001:db8::1", "192.0.2.9"]);
    }
}

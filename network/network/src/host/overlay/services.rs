//! Virtual addresses of services. A connection from a local container to a virtual address goes to
//! a random container of the service. This module manages the required sets and chains in the table
//! `shoal-mesh`, and the routes that reject packets to unused addresses.
//!
//! The node that runs the client rewrites only the destination address (DNAT), so every port and
//! protocol works. If the client and the chosen container share a bridge, the hairpin rules in the
//! table `shoal` also rewrite the source address. Otherwise the container would reply directly over
//! the bridge and bypass the reverse translation.

use super::balancer::Balancer;
use super::guard::{V4, V6, Version};
use crate::host::firewall::conntrack;
use crate::overlay::{Local, Services};
use crate::{Error, Step};
use kernel::netlink::{Socket, route};
use kernel::nftables::{Batch, Hook, IPV4, IPV6, R1, Rule, Ruleset, Verdict, ifname, meta, octets};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Name of the nftables chain that checks whether a packet is addressed to a service's virtual IP.
/// It runs before the chains that handle published ports.
const CHAIN: &str = "services";
const PRIORITY: i32 = -102;
/// Name of the nftables chain that rejects connections to virtual IPs that no container serves.
pub(super) const REFUSE: &str = "refuse";
const AFTER_TRANSLATION: i32 = -90;

fn balancer(version: &'static Version) -> Balancer {
    Balancer { version, has_address: true, has_port: false }
}

/// Creates the chain that passes the packets of containers to the balancers.
pub(super) fn frame(batch: &mut Batch<'_>, local: &Local) {
    batch.chain(CHAIN, Some(Hook { kind: "nat", number: 0, priority: PRIORITY }));
    for version in [&V4, &V6] {
        let from_container = version.rule().interface(meta::IIFNAME, &local.bridge);
        batch.rule(CHAIN, &from_container.verdict(Verdict::Jump(&balancer(version).name())));
    }
}

/// Adds rules that reject packets from containers to unused virtual IPs, with a TCP reset or ICMP
/// "port unreachable". Connection attempts then fail immediately.
///
/// Linux before 5.9 does not support these rules. On those kernels, an `unreachable` route makes
/// the attempt fail after about a second.
pub(super) fn refuse(batch: &mut Batch<'_>, local: &Local, services: &Services) {
    batch.chain(REFUSE, Some(Hook { kind: "filter", number: 0, priority: AFTER_TRANSLATION }));
    let bridge = ifname(&local.bridge);
    for subnet in &services.subnets {
        let (family, offset, length) = if subnet.addr().is_ipv4() { (IPV4, 16, 4) } else { (IPV6, 24, 16) };
        let unused = || {
            let from_container = Rule::new().meta(meta::IIFNAME, R1).equals(R1, &bridge).family(family);
            let to_subnet = from_container.network_header(offset, length, R1).mask(R1, &octets(subnet.netmask()));
            to_subnet.equals(R1, &octets(subnet.network())).has_no_route()
        };
        batch.rule(REFUSE, &unused().reset()).rule(REFUSE, &unused().reject());
    }
}

/// Returns the maps and chains for the virtual addresses. One without containers is not translated.
pub(super) fn rules(services: &Services) -> Ruleset {
    let mut rules = Ruleset::default();
    for version in [&V4, &V6] {
        let own = services.addresses.iter().filter(|(address, _)| Version::of(**address).family == version.family);
        balancer(version)
            .add(&mut rules, own.map(|(address, all)| (octets(*address), all.iter().map(|own| (*own, 0)))));
    }
    rules
}

/// Returns virtual addresses of `applied`, apart from `old`, that together use all maps that stay.
pub(super) fn neighbours(applied: &Services, old: &Services) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
    let mut shapes = BTreeSet::new();
    let staying = applied.addresses.iter().filter(|(address, _)| !old.addresses.contains_key(address));
    let first = staying.filter(|(address, all)| shapes.insert((address.is_ipv4(), all.len())));
    first.map(|(address, all)| (*address, all.clone())).collect()
}

/// Adds an `unreachable` route for each subnet of virtual addresses. Packets to an unused address
/// then never leave by the host's uplink, even after all firewall tables were flushed.
pub(super) fn close_routes(socket: &mut Socket, services: &Services) -> Result<(), Error> {
    let each = services.subnets.iter();
    each.copied().try_for_each(|subnet| {
        route::refuse(socket, subnet).step(|| format!("refuse packets to unused addresses of {subnet}"))
    })
}

/// Deletes the conntrack entries of UDP flows whose container is no longer behind the virtual
/// address. Conntrack would keep sending such a flow to its first container.
pub(super) fn forget_gone(before: Option<&Services>, wanted: &Services) -> Result<(), Error> {
    let has_lost = |(address, containers): &(&IpAddr, &BTreeSet<IpAddr>)| match before {
        // On the first call we do not know which containers have been removed, so check the UDP
        // flows of every virtual IP.
        None => true,
        Some(before) => before.addresses.get(*address).is_some_and(|old| !old.is_subset(containers)),
    };
    let changed: BTreeMap<IpAddr, BTreeSet<IpAddr>> =
        wanted.addresses.iter().filter(has_lost).map(|(address, containers)| (*address, containers.clone())).collect();
    if changed.is_empty() {
        return Ok(());
    }
    conntrack::forget_udp_behind(&changed)
        .map(|_| ())
        .step(|| "delete conntrack entries of removed containers".to_owned())
}

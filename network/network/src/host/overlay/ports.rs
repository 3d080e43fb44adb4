//! Published ports of services in the table `shoal-mesh`. Sets list the ports, and a [`Balancer`]
//! translates the destination to a random backend.

use super::balancer::Balancer;
use super::guard::{V4, V6, Version};
use crate::host::firewall::{conntrack, host_ports};
use crate::overlay::{Backend, Local, TABLE};
use crate::{Error, Step};
use container::{HostPort, Protocol};
use kernel::nftables::{Batch, Element, Kind, R1, Rule, Ruleset, Type, Verdict, octets, part};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The set of ports on all host addresses, keyed by protocol and port.
const ON_ALL: &str = "ingress";
/// The sets of ports on one IPv4 or IPv6 address, keyed by address, protocol and port.
const ON_ONE4: &str = "ingress4";
const ON_ONE6: &str = "ingress6";

type Ports = BTreeMap<HostPort, BTreeSet<Backend>>;

/// Returns the host ports that the firewall forwards to services, also for an earlier process.
pub fn forwarded_ports() -> Vec<HostPort> {
    host_ports(TABLE, &[ON_ALL, ON_ONE4, ON_ONE6])
}

/// Returns the set and the balancer of the ports on one address, or on all.
fn kind(version: &'static Version, has_address: bool) -> (&'static str, Balancer) {
    let on_one = if version.family == V4.family { ON_ONE4 } else { ON_ONE6 };
    (if has_address { on_one } else { ON_ALL }, Balancer { version, has_address, has_port: true })
}

/// Extends `rule` to forward the packets to the ports that are published on one address, or on all.
pub(super) fn forward(rule: Rule, version: &'static Version, has_address: bool) -> Rule {
    let (set, balancer) = kind(version, has_address);
    balancer.load(rule.destined_here()).0.in_set(set, R1).verdict(Verdict::Jump(&balancer.name()))
}

/// Adds the rules for the ports that are published on a single host address.
pub(super) fn frame(batch: &mut Batch<'_>, local: &Local) {
    // In the `prerouting` chain, do not forward packets addressed to 127.0.0.0/8. Another machine
    // on the LAN can send such a packet, and DNAT would rewrite it before the kernel rejects it.
    // That machine could then reach a port published only on loopback. The host's own packets are
    // not affected, because they pass through the `output` chain instead.
    let not_loopback = V4.rule().network_header(16, 1, R1).differs(R1, &[127]);
    batch.rule("prerouting", &forward(not_loopback, &V4, true)).rule("output", &forward(V4.rule(), &V4, true));
    if local.subnet6.is_some() {
        for chain in ["prerouting", "output"] {
            batch.rule(chain, &forward(V6.rule(), &V6, true));
        }
    }
}

/// Returns the sets and chains for `ports`.
pub(super) fn rules(ports: &Ports) -> Ruleset {
    let key = |HostPort { port, protocol, address }: &HostPort| {
        [address.map(octets).unwrap_or_default(), part(&[protocol.number()]), part(&port.to_be_bytes())].concat()
    };
    let mut rules = Ruleset::default();
    for (version, has_address) in [(&V4, false), (&V6, false), (&V4, true), (&V6, true)] {
        let (set, balancer) = kind(version, has_address);
        let family = has_address.then_some(version.family);
        let own = ports.iter().filter(|(port, _)| port.address.map(|address| Version::of(address).family) == family);
        rules.set(set, Type::concat(&balancer.key()), Kind::Set, own.clone().map(|(port, _)| Element::key(key(port))));
        balancer.add(&mut rules, own.map(|(port, all)| (key(port), all.iter().map(|own| (own.address, own.port)))));
    }
    rules
}

/// Returns ports of `applied`, apart from `old`, that together use all the maps that stay.
pub(super) fn neighbours(applied: &Ports, old: &Ports) -> Ports {
    let mut shapes = BTreeSet::new();
    let is_first = |(port, backends): &(&HostPort, &BTreeSet<Backend>)| {
        let ipv4 = backends.iter().filter(|backend| backend.address.is_ipv4()).count();
        !old.contains_key(port) && shapes.insert((port.address.map(|own| own.is_ipv4()), ipv4, backends.len()))
    };
    applied.iter().filter(is_first).map(|(port, backends)| (*port, backends.clone())).collect()
}

/// Deletes stale UDP conntrack entries for each published port whose set of backend containers has
/// changed. Entries that point to a current backend are kept.
///
/// Without this, an existing UDP flow would keep going to a removed container, or to the host
/// itself if the flow began while the port had no backend.
pub(super) fn forget_gone(before: Option<&Ports>, wanted: &Ports) -> Result<(), Error> {
    let changed = changed_udp(before, wanted);
    if changed.is_empty() {
        return Ok(());
    }
    conntrack::forget_udp_beside(&changed).map(|_| ()).step(|| "delete conntrack entries of gone backends".to_owned())
}

/// Returns the number of each changed UDP port, with the backends whose conntrack entries may be
/// kept. If the port is no longer published on some host address, none are kept, because any of
/// them could belong to a flow to that address.
fn changed_udp(before: Option<&Ports>, wanted: &Ports) -> BTreeMap<u16, BTreeSet<IpAddr>> {
    let is_udp = |port: &&HostPort| port.protocol == Protocol::Udp;
    let mut changed = BTreeMap::new();
    for port in wanted.keys().filter(is_udp).filter(|port| before.and_then(|old| old.get(port)) != wanted.get(port)) {
        let same_number = wanted.iter().filter(|(other, _)| is_udp(other) && other.port == port.port);
        changed.insert(port.port, same_number.flat_map(|(_, all)| all).map(|backend| backend.address).collect());
    }
    let closed = before.into_iter().flat_map(Ports::keys).filter(is_udp).filter(|port| !wanted.contains_key(port));
    changed.extend(closed.map(|port| (port.port, BTreeSet::new())));
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricting_a_udp_port_to_one_address_ends_its_flows() {
        let backend = Backend { address: IpAddr::from([10, 208, 0, 2]), port: 53 };
        let on = |address: &str| {
            let port = HostPort { port: 53, protocol: Protocol::Udp, address: address.parse().ok() };
            Ports::from([(port, BTreeSet::from([backend]))])
        };
        assert!(changed_udp(Some(&on("")), &on("")).is_empty());
        assert_eq!(changed_udp(None, &on("127.0.0.1"))[&53], BTreeSet::from([backend.address]));
        assert_eq!(changed_udp(Some(&on("")), &on("127.0.0.1"))[&53], BTreeSet::new());
    }
}

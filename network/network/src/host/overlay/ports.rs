//! Published ports of services in the table `shoal-mesh`. Each port has a chain that translates the
//! destination to a random backend, and an entry in a verdict map that jumps to this chain.

use super::ELEMENTS_MAX;
use crate::host::firewall::{conntrack, host_ports};
use crate::overlay::{Backend, Local, TABLE, spread};
use crate::{Error, Step};
use container::{HostPort, Protocol};
use kernel::nftables::{Batch, Data, Element, IPV4, IPV6, Kind, R1, R2, R32, Rule, Type, meta, octets, part};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The verdict map of ports on all host addresses, keyed by protocol and port.
pub(super) const ON_ALL: &str = "ingress";
/// The verdict maps of ports on one IPv4 or IPv6 address, keyed by address, protocol and port.
const ON_ONE4: &str = "ingress4";
const ON_ONE6: &str = "ingress6";

type Ports = BTreeMap<HostPort, BTreeSet<Backend>>;

/// Returns the host ports that the firewall forwards to services, also for an earlier process.
pub fn forwarded_ports() -> Vec<HostPort> {
    host_ports(TABLE, &[ON_ALL, ON_ONE4, ON_ONE6])
}

/// Creates the verdict maps for ports that are published on a single host address, and the rules
/// that look up each packet's destination in these maps.
pub(super) fn frame(batch: &mut Batch<'_>, local: &Local) {
    let key = |address| Type::concat(&[address, Type::PROTOCOL, Type::PORT]);
    batch.set(ON_ONE4, key(Type::IPV4_ADDR), Kind::VerdictMap).set(ON_ONE6, key(Type::IPV6_ADDR), Kind::VerdictMap);
    let look_up = |rule: Rule, (offset, length): (u32, u32), map| {
        let next = R32 + length / 4;
        let address = rule.destined_here().network_header(offset, length, R1);
        address.meta(meta::L4PROTO, next).transport_header(2, 2, next + 1).map(map, R1, 0)
    };
    // In the `prerouting` chain, do not forward packets addressed to 127.0.0.0/8. Another machine
    // on the LAN can send such a packet, and DNAT would rewrite it before the kernel rejects it.
    // That machine could then reach a port published only on loopback. The host's own packets are
    // not affected, because they pass through the `output` chain instead.
    let not_loopback = Rule::new().family(IPV4).network_header(16, 1, R1).differs(R1, &[127]);
    batch
        .rule("prerouting", &look_up(not_loopback, (16, 4), ON_ONE4))
        .rule("output", &look_up(Rule::new().family(IPV4), (16, 4), ON_ONE4));
    if local.subnet6.is_some() {
        for chain in ["prerouting", "output"] {
            batch.rule(chain, &look_up(Rule::new().family(IPV6), (24, 16), ON_ONE6));
        }
    }
}

/// Updates the chains and maps from `before` to `wanted`.
pub(super) fn change(batch: &mut Batch<'_>, before: &Ports, wanted: &Ports) {
    for (port, backends) in wanted {
        match before.get(port) {
            None => open(batch, port, backends),
            Some(old) if old == backends => {}
            Some(_) => {
                let name = chain_name(port);
                batch.chain_flush(&name).set_flush(&name).set_flush(&six(&name));
                fill(batch, &name, backends);
            }
        }
    }
    before.keys().filter(|port| !wanted.contains_key(port)).for_each(|port| close(batch, port));
}

/// Returns the name of a port's chain, such as `tcp-80` or `tcp-80-on-127.0.0.1`. The map of the
/// port's IPv4 backends has the same name. Colons in an IPv6 address become dots, because the `nft`
/// tool cannot parse names with colons.
fn chain_name(HostPort { port, protocol, address }: &HostPort) -> String {
    match address {
        Some(address) => format!("{protocol}-{port}-on-{address}").replace(':', "."),
        None => format!("{protocol}-{port}"),
    }
}

/// Returns the name of a port's IPv6 backend map.
fn six(chain: &str) -> String {
    format!("{chain}-6")
}

/// Returns the verdict map of a port and the port's entry in it.
fn entry(HostPort { port, protocol, address }: &HostPort, data: Data) -> (&'static str, Element) {
    let map = match address {
        None => ON_ALL,
        Some(IpAddr::V4(_)) => ON_ONE4,
        Some(IpAddr::V6(_)) => ON_ONE6,
    };
    let key = [address.map(octets).unwrap_or_default(), part(&[protocol.number()]), part(&port.to_be_bytes())];
    (map, Element { key: key.concat(), data, range_end: false })
}

fn open(batch: &mut Batch<'_>, port: &HostPort, backends: &BTreeSet<Backend>) {
    let name = chain_name(port);
    let of = |address| Kind::Map(Type::concat(&[address, Type::PORT]));
    batch.set(&name, Type::INTEGER, of(Type::IPV4_ADDR)).set(&six(&name), Type::INTEGER, of(Type::IPV6_ADDR));
    batch.chain(&name, None);
    fill(batch, &name, backends);
    let (map, jump) = entry(port, Data::Jump(name));
    batch.add(map, &[jump], false);
}

fn fill(batch: &mut Batch<'_>, chain: &str, backends: &BTreeSet<Backend>) {
    for (family, map) in [(IPV4, chain.to_owned()), (IPV6, six(chain))] {
        fill_map(batch, chain, family, &map, &spread(backends, family == IPV4));
    }
}

/// Fills the backend map of one address family and adds a rule that picks a random entry. Does
/// nothing if there are no backends.
fn fill_map(batch: &mut Batch<'_>, chain: &str, family: u8, map: &str, list: &[Backend]) {
    let Ok(count @ 1..) = u32::try_from(list.len()) else { return };
    let elements: Vec<Element> = (0u32..)
        .zip(list)
        .map(|(number, backend)| {
            let value = [octets(backend.address), part(&backend.port.to_be_bytes())].concat();
            Element::value(number.to_ne_bytes().to_vec(), value)
        })
        .collect();
    for some in elements.chunks(ELEMENTS_MAX) {
        batch.add(map, some, false);
    }
    // The map lookup loads the backend's address and then its port into consecutive nftables
    // registers. The port's register therefore depends on the length of the address.
    let port = if family == IPV4 { R32 + 1 } else { R2 };
    batch.rule(chain, &Rule::new().family(family).random(count, R1).map(map, R1, R1).dnat(family, R1, port));
}

fn close(batch: &mut Batch<'_>, port: &HostPort) {
    let name = chain_name(port);
    let (map, element) = entry(port, Data::None);
    batch.remove(map, &[element]).chain_flush(&name).chain_remove(&name).set_remove(&name).set_remove(&six(&name));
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
        let backend = Backend { address: IpAddr::from([10, 208, 0, 2]), port: 53, weight: 1 };
        let on = |address: &str| {
            let port = HostPort { port: 53, protocol: Protocol::Udp, address: address.parse().ok() };
            Ports::from([(port, BTreeSet::from([backend]))])
        };
        assert!(changed_udp(Some(&on("")), &on("")).is_empty());
        assert_eq!(changed_udp(None, &on("127.0.0.1"))[&53], BTreeSet::from([backend.address]));
        assert_eq!(changed_udp(Some(&on("")), &on("127.0.0.1"))[&53], BTreeSet::new());
    }
}

//! Virtual addresses of services. A connection from a local container to a virtual address goes to
//! a random container of the service. This module manages the required sets and chains in the table
//! `shoal-mesh`, and the routes that reject packets to unused addresses.
//!
//! The node that runs the client rewrites only the destination address (DNAT), so every port and
//! protocol works. If the client and the chosen container share a bridge, the hairpin rules in the
//! table `shoal` also rewrite the source address. Otherwise the container would reply directly over
//! the bridge and bypass the reverse translation.

use super::ELEMENTS_MAX;
use crate::host::firewall::conntrack;
use crate::overlay::{Local, Services};
use crate::{Error, Step};
use kernel::netlink::{Socket, route};
use kernel::nftables::{Batch, Data, Element, Hook, IPV4, IPV6, Kind, R1, Rule, Type, ifname, meta, octets};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Names of the IPv4 and IPv6 nftables maps that send each service's virtual IP to that service's
/// load-balancing chain.
const MAPS: [&str; 2] = ["services4", "services6"];
/// Name of the nftables chain that checks whether a packet is addressed to a service's virtual IP.
/// It runs before the chains that handle published ports.
const CHAIN: &str = "services";
const PRIORITY: i32 = -102;
/// Name of the nftables chain that rejects connections to virtual IPs that no container serves.
const REFUSE: &str = "refuse";
const AFTER_TRANSLATION: i32 = -90;

fn map_of(address: IpAddr) -> &'static str {
    MAPS[usize::from(address.is_ipv6())]
}

/// Returns the name of the nftables chain for a virtual IP. The map of its backend containers has
/// the same name. Colons in IPv6 addresses are replaced with dots, because the `nft` tool cannot
/// parse names with colons.
fn name(address: IpAddr) -> String {
    format!("service-{address}").replace(':', ".")
}

/// Creates the nftables maps from each service's virtual IP to its load-balancing chain, and the
/// chain that looks up packets in those maps.
pub(super) fn frame(batch: &mut Batch<'_>, local: &Local) {
    batch
        .set(MAPS[0], Type::IPV4_ADDR, Kind::VerdictMap)
        .set(MAPS[1], Type::IPV6_ADDR, Kind::VerdictMap)
        .chain(CHAIN, Some(Hook { kind: "nat", number: 0, priority: PRIORITY }));
    let bridge = ifname(&local.bridge);
    let from_container = |family| Rule::new().meta(meta::IIFNAME, R1).equals(R1, &bridge).family(family);
    batch
        .rule(CHAIN, &from_container(IPV4).network_header(16, 4, R1).map(MAPS[0], R1, 0))
        .rule(CHAIN, &from_container(IPV6).network_header(24, 16, R1).map(MAPS[1], R1, 0));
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

/// Updates the nftables maps and chains for the services' virtual IPs from the state `before` to
/// the state `wanted`. Pass `None` for `before` if the table is new and empty.
pub(super) fn change(batch: &mut Batch<'_>, before: Option<&Services>, wanted: &Services) {
    let none = BTreeMap::new();
    let before = before.map_or(&none, |before| &before.addresses);
    for (address, containers) in &wanted.addresses {
        match before.get(address) {
            None => open(batch, *address, containers),
            Some(old) if old == containers => {}
            Some(_) => {
                let name = name(*address);
                batch.chain_flush(&name).set_flush(&name);
                fill(batch, *address, containers);
            }
        }
    }
    for address in before.keys().filter(|address| !wanted.addresses.contains_key(address)) {
        let name = name(*address);
        let element = Element { key: octets(*address), data: Data::None, range_end: false };
        batch.remove(map_of(*address), &[element]).chain_flush(&name).chain_remove(&name).set_remove(&name);
    }
}

fn open(batch: &mut Batch<'_>, address: IpAddr, containers: &BTreeSet<IpAddr>) {
    let name = name(address);
    let of_family = if address.is_ipv4() { Type::IPV4_ADDR } else { Type::IPV6_ADDR };
    batch.set(&name, Type::INTEGER, Kind::Map(of_family)).chain(&name, None);
    fill(batch, address, containers);
    batch.add(map_of(address), &[Element { key: octets(address), data: Data::Jump(name), range_end: false }], false);
}

/// Writes the backend containers of a virtual IP into its nftables map, and adds a DNAT rule that
/// picks one at random. If there are no containers, no rule is added, so packets hit the subnet's
/// `unreachable` route and are rejected.
fn fill(batch: &mut Batch<'_>, address: IpAddr, containers: &BTreeSet<IpAddr>) {
    let Ok(count @ 1..) = u32::try_from(containers.len()) else { return };
    let name = name(address);
    let elements: Vec<Element> = (0u32..)
        .zip(containers)
        .map(|(number, container)| Element::value(number.to_ne_bytes().to_vec(), octets(*container)))
        .collect();
    for some in elements.chunks(ELEMENTS_MAX) {
        batch.add(&name, some, false);
    }
    let family = if address.is_ipv4() { IPV4 } else { IPV6 };
    batch.rule(&name, &Rule::new().random(count, R1).map(&name, R1, R1).dnat_address(family, R1));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::overlay::commit;
    use crate::overlay::TABLE;
    use kernel::netlink::Family;
    use nix::sched::{CloneFlags, unshare};

    fn services(addresses: &[(&str, &[&str])]) -> Services {
        let ip = |text: &&str| text.parse::<IpAddr>().expect("an address");
        Services {
            subnets: ["10.223.0.0/16", "fd00:0:0:ffff::/64"].map(|text| text.parse().expect("a network")).to_vec(),
            addresses: addresses.iter().map(|(own, all)| (ip(own), all.iter().map(ip).collect())).collect(),
        }
    }

    /// Applies a series of virtual IP changes and checks that the kernel accepts each one. The
    /// caller must have entered a new network namespace.
    fn change_all() {
        let local = Local {
            subnet: "10.208.1.0/24".parse().expect("a network"),
            subnet6: None,
            bridge: "sh-test".to_owned(),
            vni: 1,
            bridge_mac: [0; 6],
        };
        let states = [
            services(&[("10.223.0.1", &["10.208.1.2", "10.208.2.2"]), ("fd00:0:0:ffff::1", &["fd00::1"])]),
            services(&[("10.223.0.1", &[]), ("10.223.0.2", &["10.208.1.2"])]),
            services(&[("10.223.0.1", &["10.208.1.2"])]),
            services(&[]),
        ];
        let mut before = None;
        for wanted in &states {
            let mut batch = Batch::new(TABLE);
            if before.is_none() {
                batch.table(true);
                frame(&mut batch, &local);
                refuse(&mut batch, &local, wanted);
            }
            change(&mut batch, before, wanted);
            commit(batch, "change the services").expect("the kernel accepts the change");
            forget_gone(before, wanted).expect("the kernel accepts the change");
            before = Some(wanted);
        }
        let mut socket = Socket::open(Family::Route).expect("a socket");
        for _ in 0..2 {
            close_routes(&mut socket, &states[0]).expect("adding the routes is idempotent");
        }
        let closed =
            |socket: &mut Socket| route::networks_in_use(socket).expect("a list").contains(&states[0].subnets[0]);
        assert!(closed(&mut socket));
        route::refuse_no_more(&mut socket).expect("the kernel accepts the change");
        assert!(!closed(&mut socket));
    }

    #[test]
    fn kernel_accepts_all_virtual_address_changes() {
        let thread = std::thread::spawn(|| match unshare(CloneFlags::CLONE_NEWNET) {
            Ok(()) => change_all(),
            // Skip the test if creating a network namespace is not permitted, because that requires
            // root.
            Err(errno) => assert_eq!(errno, nix::errno::Errno::EPERM),
        });
        thread.join().expect("no change was refused");
    }
}

//! Chooses the SNAT address for outgoing container traffic on each host interface, and stores it in
//! the nftables maps `sources4` and `sources6`.
//!
//! Plain `masquerade` drops all connections as soon as their interface goes down, even briefly.
//! SNAT to a fixed address avoids that, but would keep using the address after the host has lost
//! it. The map entries therefore have a timeout, and the node and one monitor renew them. If they
//! expire, the rules fall back to `masquerade`.

use super::addresses::outward;
use super::firewall::{Firewall, conntrack, table};
use crate::{Error, Step};
use kernel::netlink::link::{self, Link};
use kernel::netlink::route::{self, HostAddress};
use kernel::netlink::tolerate;
use kernel::netlink::{Family, Socket};
use kernel::nftables::{Batch, Element, ifname, octets};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Interval at which the SNAT addresses are rewritten to reset their timeout. It is a third of
/// `LEASE`, so one missed renewal does not make them expire.
pub(super) const RENEW_EVERY: Duration = Duration::from_secs(20);

/// The SNAT address for outgoing container traffic on each host interface. The key is the interface
/// name and the address family (true for IPv4).
type Fixed = BTreeMap<(String, bool), IpAddr>;

/// The SNAT addresses that this process last wrote to nftables, and the time of that write.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    fixed: Fixed,
    written: Option<Instant>,
}

impl Sources {
    /// Writes the SNAT addresses to nftables if they have changed or are due for renewal. Also
    /// deletes the conntrack entries of connections that use an address the host no longer has.
    pub(crate) fn maintain(&mut self, has_mesh: bool) -> Result<(), Error> {
        let mut socket = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        let addresses = route::host_addresses(&mut socket).step(|| "list addresses".to_owned())?;
        let mut indexes: Vec<u32> = addresses.iter().map(|found| found.interface).collect();
        for (name, _) in self.fixed.keys() {
            indexes.extend(link::find(&mut socket, name).step(|| format!("look up {name}"))?.map(|link| link.index));
        }
        let links = super::addresses::links(&mut socket, indexes.into_iter()).step(|| "list links".to_owned())?;
        let fixed = fixed(&self.fixed, &links, &addresses);
        let is_fresh = self.written.is_some_and(|written| written.elapsed() < RENEW_EVERY);
        if is_fresh && fixed == self.fixed {
            return Ok(());
        }
        for name in has_mesh.then_some(crate::overlay::TABLE).into_iter().chain([table::TABLE]) {
            write(name, &fixed).step(|| format!("write source addresses to table inet {name}"))?;
        }
        let lost = lost(&self.fixed, &fixed, &addresses);
        if !lost.is_empty() {
            conntrack::forget_from(&lost).step(|| "delete conntrack entries of a former address".to_owned())?;
        }
        (self.fixed, self.written) = (fixed, Some(Instant::now()));
        Ok(())
    }

    /// Forces the next [`Self::maintain`] to write the SNAT addresses even if they are unchanged.
    /// Call this after the nftables table has been recreated.
    pub(crate) fn rewrite(&mut self) {
        self.written = None;
    }
}

/// Fills the empty maps of the table `shoal`, because a container connects before a monitor has
/// begun to maintain them.
pub(crate) fn seed(host: &mut Socket, firewall: &mut Firewall) -> std::io::Result<()> {
    if !firewall.keys("sources4")?.is_empty() || !firewall.keys("sources6")?.is_empty() {
        return Ok(());
    }
    let addresses = route::host_addresses(host)?;
    let links = super::addresses::links(host, addresses.iter().map(|found| found.interface))?;
    let fixed = fixed(&Fixed::new(), &links, &addresses);
    if fixed.is_empty() { Ok(()) } else { firewall.commit(replacement(table::TABLE, &fixed)) }
}

/// Chooses the SNAT address for each interface and IP family. An interface gets one only if it has
/// exactly one address of that family and that address is permanent.
///
/// An interface that currently has no address keeps its entry from `before`, so that connections
/// survive a brief outage.
fn fixed(before: &Fixed, links: &[Link], addresses: &[HostAddress]) -> Fixed {
    let mut found: BTreeMap<(String, bool), Vec<&HostAddress>> = BTreeMap::new();
    for (link, address) in outward(links, addresses) {
        found.entry((link.name.clone(), address.address.is_ipv4())).or_default().push(address);
    }
    let exists = |name: &str| links.iter().any(|link| link.name == name);
    let kept = before.iter().filter(|(key, _)| !found.contains_key(key) && exists(&key.0));
    let kept: Fixed = kept.map(|(key, address)| (key.clone(), *address)).collect();
    let alone = found.into_iter().filter_map(|(key, addresses)| match addresses[..] {
        [one] if one.permanent => Some((key, one.address)),
        _ => None,
    });
    alone.chain(kept).collect()
}

/// Returns the addresses from `before` that this host no longer has.
fn lost(before: &Fixed, now: &Fixed, addresses: &[HostAddress]) -> BTreeSet<IpAddr> {
    let is_here = |address: &IpAddr| {
        now.values().any(|other| other == address) || addresses.iter().any(|other| other.address == *address)
    };
    before.values().copied().filter(|address| !is_here(address)).collect()
}

/// Replaces all SNAT addresses in the nftables table `name` in one transaction. Does nothing if the
/// table does not exist.
fn write(name: &str, fixed: &Fixed) -> std::io::Result<()> {
    let Some(mut firewall) = Firewall::present()? else { return Ok(()) };
    tolerate(firewall.commit(replacement(name, fixed)), &[libc::ENOENT])
}

fn replacement<'a>(name: &'a str, fixed: &Fixed) -> Batch<'a> {
    let mut batch = Batch::new(name);
    for (set, ipv4) in [("sources4", true), ("sources6", false)] {
        let elements = fixed.iter().filter(|((_, of_ipv4), _)| *of_ipv4 == ipv4);
        let elements: Vec<Element> =
            elements.map(|((name, _), address)| Element::value(ifname(name), octets(*address))).collect();
        batch.set_flush(set);
        if !elements.is_empty() {
            batch.add(set, &elements, false);
        }
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, name: &str) -> Link {
        let kind = String::new();
        Link {
            index,
            name: name.to_owned(),
            kind,
            master: 0,
            address: Vec::new(),
            mtu: 1500,
            up: true,
            has_carrier: true,
            group: 0,
        }
    }

    fn address(interface: u32, address: &str, permanent: bool) -> HostAddress {
        HostAddress {
            interface,
            address: address.parse().expect("an address"),
            permanent,
            is_leased: false,
            prefix_len: 24,
        }
    }

    #[test]
    fn only_a_single_permanent_address_is_fixed() {
        let links = [link(2, "eth0"), link(3, "eth1"), link(4, "eth2")];
        let addresses = [
            address(2, "192.0.2.1", true),
            address(2, "2001:db8::1", false),
            address(3, "198.51.100.1", true),
            address(3, "198.51.100.2", true),
            address(4, "203.0.113.1", false),
        ];
        let found = fixed(&Fixed::new(), &links, &addresses);
        let eth0 = ("eth0".to_owned(), true);
        assert_eq!(found, Fixed::from([(eth0.clone(), addresses[0].address)]));

        // Test three cases in turn: eth0 loses its address, eth0 disappears, and eth0 gets a new
        // address.
        assert_eq!(fixed(&found, &links, &[]), found);
        assert!(fixed(&found, &links[1..], &[]).is_empty());
        let moved = [address(2, "192.0.2.9", true)];
        let after = fixed(&found, &links, &moved);
        assert_eq!(after[&eth0], moved[0].address);
        assert_eq!(lost(&found, &after, &moved), BTreeSet::from([addresses[0].address]));
        assert!(lost(&found, &found, &[]).is_empty());
        // If eth0 gains a second address, the first must not be reported as lost, because that
        // would terminate its connections.
        let both = [addresses[0], moved[0]];
        assert!(lost(&found, &fixed(&found, &links, &both), &both).is_empty());
    }
}

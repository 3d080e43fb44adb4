//! The overlay's devices, and the routes, neighbour entries and routing rules that lead to peers.

use crate::host::interface::{is, set};
use crate::overlay::{
    Carrier, DEVICE, Local, MARK, MARK_MASK, Peer, RULE_PRIORITY, TABLE_BASE, Wanted, device_address, device_address6,
    mark,
};
use crate::{Error, Step};
use container::overlay::{MTU, PORT, TAP_DEVICE, TUNNEL_RANGE, TunnelAddress, mac, slot};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use kernel::netlink::route::{self, ListedRule, Route, Via};
use kernel::netlink::{Socket, link};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::{fs, io};

/// IPv6 needs links that carry this many bytes (RFC 8200, section 5).
const MTU6_MIN: u32 = 1280;

/// Rules below this priority stay ahead of shoal's. The kernel needs free numbers for new rules.
const PRIORITY_MIN: u32 = 10;

/// Routes by their table and destination.
type Table = BTreeMap<(Option<u32>, IpNet), Route>;

/// The routes that this process has added.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The index of the VXLAN device, once it is set up.
    vxlan: Option<u32>,
    tap: Option<u32>,
    peers: BTreeSet<Peer>,
    routes: Table,
    /// The priority of the routing rules.
    priority: u32,
    /// False if the kernel may have routes or rules that are not in `peers` and `routes`.
    is_clean: bool,
    /// The devices that still lack `route_localnet`.
    new_devices: Vec<&'static str>,
}

impl Routes {
    /// Adds all missing routes. If the kernel rejects one, adds the others and returns that error
    /// inside `Ok`.
    pub(super) fn add(&mut self, socket: &mut Socket, wanted: &Wanted) -> Result<Option<Error>, Error> {
        let vxlan = self.devices(socket, wanted)?;
        let mut refused = None;
        for peer in wanted.peers.difference(&self.peers) {
            let added = add_peer(socket, &wanted.local, vxlan, peer, self.priority);
            refused = refused.or_else(|| added.step(|| format!("add the route to {}", peer.subnet)).err());
        }
        let routes = all(socket, wanted, vxlan).step(|| format!("look up bridge {}", wanted.local.bridge))?;
        for (_, route) in routes.iter().filter(|(key, route)| self.routes.get(key) != Some(route)) {
            let added = route::route_add(socket, route);
            refused = refused.or_else(|| added.step(|| format!("add the route to {}", route.destination)).err());
        }
        self.is_clean &= self.routes.keys().all(|key| routes.contains_key(key));
        (self.peers, self.routes) = (wanted.peers.clone(), routes);
        Ok(refused)
    }

    /// Sets up the devices that are new to this process. Returns the index of the VXLAN device.
    fn devices(&mut self, socket: &mut Socket, wanted: &Wanted) -> Result<u32, Error> {
        let local = &wanted.local;
        let tap = tap_of(wanted);
        if let Some(index) = tap.filter(|_| tap != self.tap) {
            set_up_tap(socket, local, index).step(|| format!("set up {TAP_DEVICE}"))?;
            self.tap = tap;
            self.new_devices.push(TAP_DEVICE);
        }
        if let Some(index) = self.vxlan {
            return Ok(index);
        }
        self.priority = priority(&route::rules(socket).step(|| "list the routing rules".to_owned())?);
        // Without a WireGuard device, frames for encrypted peers must not take the default route.
        route::refuse(socket, TUNNEL_RANGE.into()).step(|| format!("refuse packets to {TUNNEL_RANGE}"))?;
        let step = || format!("create device {DEVICE} on UDP port {PORT} (is another vxlan on that port?)");
        let index = make_vxlan(socket, local).step(step)?;
        configure(socket, local, DEVICE, index).step(|| format!("set up {DEVICE}"))?;
        self.new_devices.push(DEVICE);
        Ok(*self.vxlan.insert(index))
    }

    /// Describes the first difference between the kernel and the last [`Self::add`].
    pub(super) fn fault(&self, socket: &mut Socket, wanted: &Wanted) -> io::Result<Option<String>> {
        let mut devices = vec![(DEVICE, self.vxlan)];
        if let Some(index) = tap_of(wanted) {
            // The tunnel's process has ended. Its successor brings a new device and new routes.
            if link::by_index(socket, index)?.is_none() {
                return Ok(None);
            }
            devices.push((TAP_DEVICE, self.tap));
        }
        for (name, index) in devices {
            let Some(found) = link::find(socket, name)?.filter(|found| found.up && Some(found.index) == index) else {
                return Ok(Some(format!("{name} is down or missing")));
            };
            if !route::addresses(socket, found.index)?.contains(&own_address(&wanted.local)) {
                return Ok(Some(format!("{name} lacks its address")));
            }
            let has_mode = |mode| is(&rp_filter(name), mode) || is(&rp_filter("all"), mode);
            if has_mode("1") && !has_mode("2") {
                return Ok(Some("the sysctl rp_filter has changed".to_owned()));
            }
        }
        let rules = route::rules(socket)?;
        if priority(&rules) < self.priority || !self.rules().is_subset(&BTreeSet::from_iter(rules)) {
            return Ok(Some("the routing rules have changed".to_owned()));
        }
        let listed: BTreeSet<_> = route::list(socket)?.iter().map(|own| (own.table, own.destination)).collect();
        let main = u32::from(libc::RT_TABLE_MAIN);
        let lost = self.routes.keys().filter(|(table, to)| !listed.contains(&(table.unwrap_or(main), *to)));
        let refused = route::refused(socket)?;
        let unused = wanted.services.subnets.iter().copied().chain([IpNet::V4(TUNNEL_RANGE)]);
        let mut missing = lost.map(|(_, to)| *to).chain(unused.filter(|to| !refused.contains(to)));
        Ok(missing.next().map(|to| format!("the route to {to} is missing")))
    }

    fn rules(&self) -> BTreeSet<ListedRule> {
        let all = self.peers.iter().flat_map(|peer| gateways(peer).map(move |at| (at.is_ipv6(), mark(peer.subnet))));
        all.map(|(ipv6, mark)| ListedRule { ipv6, priority: self.priority, mark, table: table_of(mark) }).collect()
    }

    /// Enables `route_localnet`, so that host programs reach a remote container through a port on
    /// 127.0.0.1. Without the firewall rules, it would expose the host's loopback addresses.
    pub(super) fn allow_loopback(&mut self) -> Result<(), Error> {
        self.new_devices.drain(..).try_for_each(|name| {
            let written = fs::write(format!("/proc/sys/net/ipv4/conf/{name}/route_localnet"), "1");
            written.step(|| format!("enable route_localnet on {name}"))
        })
    }

    /// Removes the routes and rules that the last [`Self::add`] did not want, even those of an
    /// earlier process.
    pub(super) fn remove_obsolete(&mut self, socket: &mut Socket, local: &Local) -> Result<(), Error> {
        if !self.is_clean {
            self.remove_others(socket, local).step(|| "remove obsolete overlay routes".to_owned())?;
            self.is_clean = true;
        }
        Ok(())
    }

    fn remove_others(&self, socket: &mut Socket, local: &Local) -> io::Result<()> {
        let links = link::list(socket)?;
        for listed in route::list(socket)? {
            let Some(link) = links.iter().find(|link| link.index == listed.interface) else { continue };
            let destination = listed.destination;
            let is_to_one = destination.prefix_len() == destination.max_prefix_len();
            let is_ours = if link.name == local.bridge {
                is_to_one
            } else {
                link.name.starts_with(DEVICE) && listed.gateway.is_some()
            };
            let table = Some(listed.table).filter(|table| table & 0xff00_0000 == TABLE_BASE);
            let is_in_our_table = table.is_some() || listed.table == u32::from(libc::RT_TABLE_MAIN);
            if is_ours && is_in_our_table && !self.routes.contains_key(&(table, destination)) {
                route::route_remove(socket, &Route { table, ..Route::new(destination, Via::Link, link.index) })?;
            }
        }
        let mut wanted = self.rules();
        for rule in route::rules(socket)?.iter().filter(|rule| is_own_rule(rule) && !wanted.remove(*rule)) {
            route::rule_remove(socket, &back_rule(local, rule.mark, rule.ipv6, rule.priority))?;
        }
        Ok(())
    }
}

/// Removes the VXLAN device and all routes and rules of the overlay.
pub(super) fn remove_all(socket: &mut Socket, local: &Local) -> Result<(), Error> {
    Routes::default().remove_obsolete(socket, local)?;
    link::remove(socket, DEVICE).step(|| format!("remove {DEVICE}"))?;
    route::refuse_no_more(socket).step(|| "remove the routes that refuse unused addresses".to_owned())
}

/// Returns the index of the VXLAN device. Replaces the device if the node's subnet has changed.
fn make_vxlan(socket: &mut Socket, local: &Local) -> io::Result<u32> {
    match link::find(socket, DEVICE)? {
        Some(found) if found.address == mac(local.subnet) => return Ok(found.index),
        Some(_) => link::remove(socket, DEVICE)?,
        None => {}
    }
    socket.acknowledged(&link::vxlan_request(DEVICE, mac(local.subnet), PORT, MTU))?;
    Ok(link::find(socket, DEVICE)?.ok_or(io::ErrorKind::NotFound)?.index)
}

/// Makes the TAP device a twin of the VXLAN device.
fn set_up_tap(socket: &mut Socket, local: &Local, index: u32) -> io::Result<()> {
    // Setting the address again would delete the neighbour entries.
    if link::find(socket, TAP_DEVICE)?.is_some_and(|tap| tap.address != mac(local.subnet)) {
        link::set_mac(socket, index, mac(local.subnet))?;
    }
    link::mtu(socket, index, MTU)?;
    configure(socket, local, TAP_DEVICE, index)
}

fn tap_of(wanted: &Wanted) -> Option<u32> {
    wanted.peers.iter().find_map(|peer| match peer.carrier {
        Carrier::Process(index) => Some(index),
        Carrier::Plain { .. } | Carrier::Kernel => None,
    })
}

fn own_address(local: &Local) -> IpNet {
    IpAddr::V4(device_address(local.subnet)).into()
}

fn rp_filter(device: &str) -> String {
    format!("/proc/sys/net/ipv4/conf/{device}/rp_filter")
}

/// Strict reverse path filtering would drop the packets that other nodes forward from their
/// clients. The kernel uses the higher of a device's value and that of `all`; 2 is the loose mode.
fn wanted_rp_filter() -> &'static str {
    if is(&rp_filter("all"), "0") { "0" } else { "2" }
}

fn configure(socket: &mut Socket, local: &Local, name: &str, index: u32) -> io::Result<()> {
    let own = own_address(local);
    route::address_add(socket, index, own)?;
    // The TAP device outlives a change of the node's subnet.
    for former in route::addresses(socket, index)?.into_iter().filter(|at| *at != own && at.prefix_len() == 32) {
        route::address_remove(socket, index, former)?;
    }
    set(&rp_filter(name), wanted_rp_filter())?;
    // The overlay has no routers to discover, and the nodes' subnets keep addresses unique.
    let ipv6 = ["accept_ra", "autoconf", "accept_dad", "disable_ipv6"].iter().filter(|_| local.subnet6.is_some());
    ipv6.into_iter().try_for_each(|key| fs::write(format!("/proc/sys/net/ipv6/conf/{name}/{key}"), "0"))?;
    link::up(socket, index)
}

/// Returns the addresses of a peer's overlay device, one for each address family in use.
fn gateways(peer: &Peer) -> impl Iterator<Item = IpAddr> {
    let six = peer.subnet6.map(|_| IpAddr::V6(device_address6(peer.subnet)));
    std::iter::once(IpAddr::V4(device_address(peer.subnet))).chain(six)
}

/// Returns the route to `destination` through a peer, unless the peer lacks that address family.
fn through(local: &Local, vxlan: u32, peer: &Peer, destination: IpNet) -> Option<Route> {
    let gateway = gateways(peer).find(|gateway| gateway.is_ipv4() == destination.addr().is_ipv4())?;
    let tunnel = |remote, own| Via::Tunnel { id: local.vni.into(), remote, local: own, gateway };
    let (via, interface) = match peer.carrier {
        Carrier::Plain { remote, local } => (tunnel(remote, local), vxlan),
        Carrier::Kernel => (tunnel(peer.tunnel_address(), TunnelAddress::of(slot(local.subnet)).ip()), vxlan),
        Carrier::Process(tap) => (Via::OnLink(gateway), tap),
    };
    let mtu = if gateway.is_ipv4() { peer.mtu } else { peer.mtu.max(MTU6_MIN) };
    Some(Route { mtu: Some(mtu).filter(|mtu| *mtu < MTU), ..Route::new(destination, via, interface) })
}

/// Returns the routes to each peer's subnets, a default route in each peer's own table, and a route
/// to each container in the subnets that local containers are in.
fn all(socket: &mut Socket, wanted: &Wanted, vxlan: u32) -> io::Result<Table> {
    let Wanted { local, peers, isolation, .. } = wanted;
    let mut routes = Vec::new();
    for peer in peers {
        let via = |destination| through(local, vxlan, peer, destination);
        let table = Some(table_of(mark(peer.subnet)));
        let defaults = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())].into_iter().filter_map(via);
        routes.extend(defaults.map(|route| Route { table, ..route }));
        routes.extend(peer.subnet6.map(IpNet::V6).into_iter().chain([peer.subnet.into()]).filter_map(via));
    }
    let hosted = || isolation.owners.iter().filter(|(_, owner)| **owner == local.subnet).map(|(address, _)| address);
    for subnet in isolation.subnets.iter().filter(|subnet| hosted().any(|address| subnet.contains(address))) {
        let bridge = link::find(socket, &local.bridge)?.ok_or(io::ErrorKind::NotFound)?.index;
        for (address, owner) in isolation.owners.range(subnet.network()..=subnet.broadcast()) {
            routes.extend(match peers.iter().find(|peer| peer.subnet == *owner) {
                Some(peer) => through(local, vxlan, peer, (*address).into()),
                None => next_hop(wanted, *address).map(|hop| Route::new((*address).into(), Via::Gateway(hop), bridge)),
            });
        }
    }
    Ok(routes.into_iter().map(|route| ((route.table, route.destination), route)).collect())
}

/// Returns the address on the bridge of the local container that has `address` in a network's own
/// subnet. The neighbour cache would keep the MAC address of that address's previous holder.
fn next_hop(wanted: &Wanted, address: IpAddr) -> Option<IpAddr> {
    let container = wanted.isolation.containers.iter().find(|own| own.addresses.contains(&address))?;
    let subnet = wanted.local.subnets().find(|subnet| subnet.addr().is_ipv4() == address.is_ipv4())?;
    container.addresses.iter().copied().find(|own| subnet.contains(own))
}

pub(in crate::host) fn is_own_rule(rule: &ListedRule) -> bool {
    rule.mark & 0xff00_0000 == MARK && rule.table == table_of(rule.mark)
}

/// Returns a priority ahead of the rules of other programs. A VPN's rules would take the replies
/// that must return through a peer, while shoal's rules match nothing else.
fn priority(rules: &[ListedRule]) -> u32 {
    let others = rules.iter().filter(|rule| !is_own_rule(rule) && rule.priority >= PRIORITY_MIN);
    others.map(|rule| rule.priority - 1).fold(RULE_PRIORITY, u32::min)
}

fn table_of(mark: u32) -> u32 {
    TABLE_BASE + (mark & !MARK)
}

/// Returns the rule that sends the replies of local containers back through the peer that forwarded
/// their connection, which has `mark`.
fn back_rule(local: &Local, mark: u32, ipv6: bool, priority: u32) -> route::Rule<'_> {
    route::Rule { ipv6, interface: &local.bridge, mark, mask: MARK_MASK, table: table_of(mark), priority }
}

/// Adds a peer's neighbour entries and routing rules. The entries depend only on the peer's subnet,
/// so they never become wrong and are not removed.
fn add_peer(socket: &mut Socket, local: &Local, vxlan: u32, peer: &Peer, priority: u32) -> io::Result<()> {
    let device = if let Carrier::Process(tap) = peer.carrier { tap } else { vxlan };
    gateways(peer).try_for_each(|gateway| {
        route::neighbour_add(socket, device, gateway, mac(peer.subnet))?;
        route::rule_add(socket, &back_rule(local, mark(peer.subnet), gateway.is_ipv6(), priority))
    })
}

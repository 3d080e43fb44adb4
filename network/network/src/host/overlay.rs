//! Applies the desired overlay state ([`Wanted`]) to the kernel: the VXLAN device, neighbour
//! entries, routes, routing rules and the table `shoal-mesh`.
//!
//! Applying is idempotent. The first call also removes obsolete state left by an earlier process.

mod balancer;
mod census;
mod guard;
mod isolation;
mod ports;
mod probes;
mod routes;
mod services;
mod tunnel;

pub use census::{Census, TableHealth};
pub use ports::forwarded_ports;
pub(super) use probes::publish_endpoint;
pub(super) use routes::is_own_rule;

use super::firewall::table::LEASE;
use super::firewall::{GETRULE, conntrack};
use super::sources::Sources;
use crate::overlay::{DEVICE, Local, MARK, OpenPort, Peer, TABLE, Wanted, mark, source_towards_home};
use crate::plan::BRIDGE_PREFIX;
use crate::{Error, Step};
use container::overlay::{mac, slot};
use ipnet::IpNet;
use kernel::netlink::link::BRIDGE_GROUP;
use kernel::netlink::message::{Buffer, DUMP};
use kernel::netlink::{Family, Socket};
use kernel::nftables::{
    Batch, Element, Hook, INET, IPV4, IPV6, Kind, R1, R2, R32, Rule, Type, Verdict, ct, ifname, meta, octets,
};
use routes::Routes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

/// Time after which a port opened by [`Overlay::open`] is closed again if it has not appeared in
/// the state passed to [`Overlay::apply`]. Without this limit, the port of a container that exits
/// immediately would stay open forever.
const OPENED_MAX: Duration = Duration::from_secs(30);

/// The overlay state that this process last applied.
#[derive(Debug, Default)]
pub struct Overlay {
    applied: Option<Wanted>,
    routes: Routes,
    /// The ports in `applied` that only [`Overlay::open`] has asked for so far, each with the time
    /// at which it was opened.
    opened: BTreeMap<OpenPort, Instant>,
    /// Addresses of removed containers whose TCP connections still have to be terminated with
    /// [`end_connections`].
    gone: BTreeSet<IpAddr>,
    sources: Sources,
    /// True if the kernel has rejected nftables rules that use conntrack zones, so that the rules
    /// are now built without them.
    unzoned: bool,
    /// True if `applied` has changed since the last [`Overlay::save`].
    is_unsaved: bool,
}

impl Overlay {
    /// Creates an empty state. The first [`Overlay::apply`] reconciles with the kernel.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the desired state. After a failure, the next call reconciles with the kernel again.
    ///
    /// If the kernel rejects a peer, the other peers are still configured and the error is returned
    /// at the end.
    pub fn apply(&mut self, wanted: &Wanted) -> Result<(), Error> {
        self.opened.retain(|port, since| !wanted.published.contains(port) && since.elapsed() < OPENED_MAX);
        let mut wanted = wanted.clone();
        wanted.published.extend(self.opened.keys());
        if self.applied.is_none() {
            super::interface::set("/proc/sys/net/ipv4/ip_forward", "1").step(|| "enable IP forwarding".to_owned())?;
        }
        self.make(&wanted)
    }

    /// Replaces some ports, addresses and containers of the applied state, at a cost that does not
    /// depend on the others. `old` and `new` list them, and have the applied state's other fields.
    ///
    /// Returns false if the kernel is unchanged, and the caller must call [`Self::apply`].
    pub fn patch(&mut self, mut old: Wanted, mut new: Wanted) -> Result<bool, Error> {
        let Some(applied) = &self.applied else { return Ok(false) };
        let Some(containers) = isolation::neighbours(&applied.isolation, &old.isolation, &new.isolation) else {
            return Ok(false);
        };
        // Both states need the chains and maps that other entries keep in use.
        let ports = ports::neighbours(&applied.ports, &old.ports);
        let addresses = services::neighbours(&applied.services, &old.services);
        let senders = isolation::connections::neighbours(&applied.isolation, &old.isolation, &new.isolation);
        for state in [&mut old, &mut new] {
            state.isolation.remote_projects.extend(senders.clone());
            state.isolation.containers.extend(containers.iter().cloned());
            state.ports.extend(ports.clone());
            state.services.addresses.extend(addresses.clone());
        }
        self.opened.retain(|port, since| {
            let is_kept = !new.published.contains(port) && since.elapsed() < OPENED_MAX;
            // The kernel has the port, so it is either removed or not added again.
            old.published.extend((!is_kept).then_some(*port));
            is_kept
        });
        if firewall(Some(&old), &new, !self.unzoned).is_err() {
            self.applied = None;
            return Ok(false);
        }
        self.is_unsaved |= old != new;
        self.applied.iter_mut().for_each(|applied| applied.replace(&old, &new));
        self.forget_gone(Some(&old), &new).map(|()| true)
    }

    /// Opens the firewall for the ports of a container that has just started. This cannot wait for
    /// the next [`Self::apply`], because other nodes may already be sending connections to the
    /// container.
    pub fn open(&mut self, ports: &BTreeSet<OpenPort>) -> Result<(), Error> {
        let is_new = |port: &&OpenPort| self.applied.as_ref().is_none_or(|applied| !applied.published.contains(port));
        let ports: BTreeSet<OpenPort> = ports.iter().filter(is_new).copied().collect();
        if let Some(applied) = self.applied.as_mut().filter(|_| !ports.is_empty()) {
            let mut batch = Batch::new(TABLE);
            guard::open(&mut batch, &ports);
            commit(batch, "open ports of a container in table inet shoal-mesh")?;
            applied.published.extend(&ports);
            self.is_unsaved = true;
        }
        self.opened.extend(ports.into_iter().map(|port| (port, Instant::now())));
        Ok(())
    }

    /// Returns true if the service container with this address still exists and may have open
    /// connections, according to the state last passed to [`Self::apply`].
    pub fn is_standing(&self, container: IpAddr) -> bool {
        self.applied.as_ref().is_some_and(|applied| applied.standing.contains(&container))
    }

    /// Returns the addresses of the containers that were removed since the last call. The caller
    /// should terminate their TCP connections with [`end_connections`].
    pub fn take_gone(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.gone)
    }

    fn make(&mut self, wanted: &Wanted) -> Result<(), Error> {
        let before = self.applied.take();
        let same_node = before.as_ref().is_some_and(|before| before.local == wanted.local);
        let before = before.filter(|_| same_node);
        let mut socket = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        // Add routes before the firewall changes, and remove old ones only afterwards. This way the
        // firewall never forwards a connection to a container that has no route.
        if before.is_none() {
            self.routes = Routes::default();
        }
        let refused = self.routes.add(&mut socket, wanted)?;
        services::close_routes(&mut socket, &wanted.services)?;
        if before.is_none() {
            self.sources.rewrite();
        }
        let changed = firewall(before.as_ref(), wanted, !self.unzoned);
        self.is_unsaved |= before.as_ref() != Some(wanted);
        if changed.is_err() && before.is_none() && !self.unzoned {
            firewall(None, wanted, false)?;
            self.unzoned = true;
        } else {
            changed?;
        }
        self.routes.allow_loopback()?;
        if refused.is_none() {
            self.applied = Some(wanted.clone());
        }
        // The new routes and firewall rules are now in effect. Remove the obsolete routes and
        // conntrack entries. If that fails, return the error, but do not undo the new
        // configuration.
        let cleaned = self.clean_up(&mut socket, before.as_ref(), wanted);
        refused.map_or(cleaned, Err)
    }

    /// Removes the routes to nodes that are no longer peers, and the UDP conntrack entries of
    /// removed containers. Runs every step and returns the first error.
    ///
    /// On the first call (`before` is `None`), this also terminates TCP connections to removed
    /// containers. Later calls only add those containers to `self.gone`, and the caller terminates
    /// the connections.
    fn clean_up(&mut self, socket: &mut Socket, before: Option<&Wanted>, wanted: &Wanted) -> Result<(), Error> {
        let routes = self.routes.remove_obsolete(socket, &wanted.local);
        let ended = before.map_or_else(|| end_lost(wanted), |_| Ok(()));
        let flows = self.forget_gone(before, wanted);
        routes.and(ended).and(flows)
    }

    /// Notes the containers that are gone, and deletes the UDP flows to former backends.
    fn forget_gone(&mut self, before: Option<&Wanted>, wanted: &Wanted) -> Result<(), Error> {
        if let Some(before) = before {
            self.gone.extend(before.standing.difference(&wanted.standing));
            self.gone.retain(|address| !wanted.standing.contains(address));
        }
        let flows = ports::forget_gone(before.map(|before| &before.ports), &wanted.ports);
        let services = services::forget_gone(before.map(|before| &before.services), &wanted.services);
        flows.and(services)
    }

    /// Refreshes the expiring map entries that select the SNAT address for outgoing traffic.
    pub fn maintain(&mut self) {
        if self.applied.is_some() {
            // Ignore a failure to refresh the SNAT addresses. Their map entries then expire, and
            // outgoing traffic falls back to `masquerade` until a later refresh succeeds.
            let _ = self.sources.maintain(true);
        }
    }

    /// Passes `write` the transaction that replaces the tables, if they have changed.
    pub(super) fn save(&mut self, write: impl FnOnce(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let Some(applied) = self.applied.as_ref().filter(|_| self.is_unsaved) else { return Ok(()) };
        let mut batch = transaction(None, applied, !self.unzoned);
        // Older kernels lack this chain, and would refuse the whole transaction with it.
        if has_rules(services::REFUSE)? {
            services::refuse(&mut batch, &applied.local, &applied.services);
        }
        isolation::change(&mut batch, None, applied);
        write(batch.finish().0.bytes())?;
        self.is_unsaved = false;
        Ok(())
    }

    /// Writes the tables anew, after another program has deleted a part of them.
    pub fn restore(&mut self) -> Result<(), Error> {
        let Some(wanted) = self.applied.take() else { return Ok(()) };
        let done = self.make(&wanted);
        // If `make` failed, `self.applied` is still `None`. Put the desired state back, so that the
        // next call of this function tries again to recreate the nftables table.
        self.applied.get_or_insert(wanted);
        done
    }

    /// Restores the devices, routes and routing rules if another program has changed them. Returns
    /// the fault that it has repaired.
    pub fn repair_routes(&mut self) -> Result<Option<String>, Error> {
        let Some(wanted) = &self.applied else { return Ok(None) };
        let mut socket = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        let fault = self.routes.fault(&mut socket, wanted).step(|| "read the host's routes".to_owned())?;
        if fault.is_none() {
            return Ok(None);
        }
        self.routes = Routes::default();
        let refused = self.routes.add(&mut socket, wanted)?;
        services::close_routes(&mut socket, &wanted.services)?;
        self.routes.allow_loopback()?;
        self.routes.remove_obsolete(&mut socket, &wanted.local)?;
        refused.map_or(Ok(fault), Err)
    }

    /// Removes the overlay's device, routes and table when the node leaves the mesh.
    pub fn remove(&mut self, local: &Local) -> Result<(), Error> {
        self.applied = None;
        let mut socket = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        self.routes = Routes::default();
        routes::remove_all(&mut socket, local)?;
        remove_tables()
    }
}

/// Removes the tables `shoal-mesh` of both families.
pub(super) fn remove_tables() -> Result<(), Error> {
    isolation::remove_bridge_table();
    let mut batch = Batch::new(TABLE);
    batch.table(false).table_remove();
    commit(batch, "remove table inet shoal-mesh")
}

fn commit(batch: Batch<'_>, what: &str) -> Result<(), Error> {
    let committed = Socket::open(Family::Netfilter).and_then(|mut socket| super::firewall::commit(&mut socket, batch));
    committed.step(|| what.to_owned())
}

/// Returns true if the table has its rules. `nft flush table` leaves it with empty chains.
pub(super) fn is_present() -> io::Result<bool> {
    Ok(!super::firewall::is_dormant(TABLE)? && has_rules("postrouting")?)
}

fn has_rules(chain: &str) -> io::Result<bool> {
    let mut b = Buffer::message(GETRULE, DUMP, &[INET, 0, 0, 0]);
    b.text(1, TABLE);
    b.text(2, chain);
    Ok(kernel::file::absent(Socket::open(Family::Netfilter)?.query(&b))?.is_some_and(|rules| !rules.is_empty()))
}

/// Builds the transaction of [`firewall`]. It must end with [`isolation::change`].
fn transaction(before: Option<&Wanted>, wanted: &Wanted, zones: bool) -> Batch<'static> {
    let mut batch = Batch::new(TABLE);
    if before.is_none() {
        // Create the table so that deleting it cannot fail, then delete and recreate it. The
        // transaction is atomic, so packets never see a missing table.
        batch.table(false).table_remove().table(true);
    }
    ports::rules(&wanted.ports).write(&before.map(|own| ports::rules(&own.ports)).unwrap_or_default(), &mut batch);
    let translated = before.map(|own| services::rules(&own.services)).unwrap_or_default();
    services::rules(&wanted.services).write(&translated, &mut batch);
    match before {
        None => {
            frame(&mut batch, &wanted.local, zones);
            services::frame(&mut batch, &wanted.local);
            guard::frame(&mut batch, &wanted.local, wanted.local.subnets().flat_map(probes::to_endpoint));
            guard::fill(&mut batch, None, wanted);
            tunnel::frame(&mut batch);
            probes::frame(&mut batch, &wanted.local);
            peers(&mut batch, &wanted.peers);
            homes(&mut batch, wanted);
        }
        Some(before) => {
            let same_homes = before.members == wanted.members && before.peers == wanted.peers;
            guard::fill(&mut batch, Some(before), wanted);
            if !same_homes {
                batch.set_flush("homes4").set_flush("homes6");
                homes(&mut batch, wanted);
            }
            if before.peers != wanted.peers {
                batch.set_flush("peers").set_flush("zones");
                peers(&mut batch, &wanted.peers);
            }
        }
    }
    tunnel::relay(wanted).write(&before.map(tunnel::relay).unwrap_or_default(), &mut batch);
    batch
}

/// Updates the table from `before` to `wanted` in one transaction. Without `before`, replaces the
/// whole table, using conntrack zones if `zones` is set.
fn firewall(before: Option<&Wanted>, wanted: &Wanted, zones: bool) -> Result<(), Error> {
    if before == Some(wanted) {
        return Ok(());
    }
    let mut batch = transaction(before, wanted, zones);
    let has_bridge_table = isolation::change(&mut batch, before, wanted);
    if batch.next_sequence() != Batch::new(TABLE).next_sequence() {
        commit(batch, "change table inet shoal-mesh")?;
    }
    if before.is_none() {
        if !has_bridge_table {
            isolation::remove_bridge_table();
        }
        let mut batch = Batch::new(TABLE);
        services::refuse(&mut batch, &wanted.local, &wanted.services);
        // Ignore a failure, because Linux before 5.9 does not support these reject rules. On those
        // kernels, `unreachable` routes reject connections to unused service addresses instead.
        let _ = commit(batch, "refuse connections to unused addresses");
    }
    Ok(())
}

fn frame(batch: &mut Batch<'_>, local: &Local, zones: bool) {
    let hook = |kind, number, priority| Some(Hook { kind, number, priority });
    batch
        .set("peers", Type::ETHER_ADDR, Kind::Map(Type::MARK))
        .set("zones", Type::ETHER_ADDR, Kind::Map(Type::ZONE))
        .set("homes4", Type::concat(&[Type::IPV4_ADDR, Type::IPV4_ADDR]), Kind::Set)
        .set("homes6", Type::concat(&[Type::IPV6_ADDR, Type::IPV6_ADDR]), Kind::Set)
        .set("sources4", Type::IFNAME, Kind::Leased(Type::IPV4_ADDR, LEASE))
        .set("sources6", Type::IFNAME, Kind::Leased(Type::IPV6_ADDR, LEASE))
        .chain("marks", hook("filter", 0, -150))
        .chain("prerouting", hook("nat", 0, -101))
        .chain("output", hook("nat", 3, -101))
        .chain("postrouting", hook("nat", 4, 99));
    // The name is also a prefix of the TAP device's.
    let device = DEVICE.as_bytes().to_vec();
    let bridge = ifname(&local.bridge);
    let from = |name: &[u8]| Rule::new().meta(meta::IIFNAME, R1).equals(R1, name);
    const NEW: u32 = 8;
    if zones {
        // Keep the connections from each peer node in a separate conntrack zone, identified by the
        // peer's slot.
        //
        // A client may connect to two nodes from the same source port, and both may forward it to
        // the same container here. Without zones, conntrack would treat the two connections as one.
        // With zones, it tracks both and gives the second a different source port.
        batch
            .chain("zones", hook("filter", 0, -300))
            .rule("zones", &from(&device).source_mac().map("zones", R1, R1).ct_zone_of_origin(R1));
    }
    batch
        .rule("marks", &from(&device).ct_any(ct::STATE, NEW).source_mac().map("peers", R1, R1).ct_set(ct::MARK, R1))
        .rule(
            "marks",
            &from(&bridge)
                .ct(ct::MARK, R1)
                .mask(R1, &0xff00_0000_u32.to_ne_bytes())
                .equals(R1, &MARK.to_ne_bytes())
                .ct(ct::MARK, R1)
                .meta_set(meta::MARK, R1),
        );
    // Add the rules for ports published on one specific host address first. They then take
    // precedence over the rules added by `questions`, which exempt local DNS queries from port
    // forwarding.
    ports::frame(batch, local);
    questions(batch, local);
    for chain in ["prerouting", "output"] {
        batch.rule(chain, &ports::forward(guard::V4.rule(), &guard::V4, false));
        if local.subnet6.is_some() {
            let six = || Rule::new().family(IPV6);
            // Skip DNAT for packets from a link-local address (fe80::/10) and for packets to ::1,
            // because a container's replies could not be routed back.
            let of_link = six().network_header(8, 2, R1).mask(R1, &[0xff, 0xc0]).equals(R1, &[0xfe, 0x80]);
            let loopback = six().network_header(24, 16, R1).equals(R1, &Ipv6Addr::LOCALHOST.octets());
            batch
                .rule(chain, &of_link.verdict(Verdict::Return))
                .rule(chain, &loopback.verdict(Verdict::Return))
                .rule(chain, &ports::forward(six(), &guard::V6, false));
        }
    }
    homeward(batch, local);
    // Masquerade packets that enter the overlay with a loopback source address, because the remote
    // container could not reply to it. This happens when the host connects to a published port on
    // 127.0.0.1.
    let loopback =
        |rule: Rule| rule.family(IPV4).network_header(12, 4, R1).mask(R1, &[255, 0, 0, 0]).equals(R1, &[127, 0, 0, 0]);
    batch.rule("postrouting", &loopback(Rule::new().meta(meta::OIFNAME, R1).equals(R1, &device)).masquerade());
    // Apply source NAT only to container traffic that leaves the cluster. `leaves` excludes packets
    // to the overlay device or the local bridge, which go to other containers.
    let leaves =
        |rule: Rule| rule.meta(meta::OIFNAME, R1).differs(R1, &device).meta(meta::OIFNAME, R1).differs(R1, &bridge);
    let mut out = |family, (offset, length), subnet: IpNet, sources| {
        let from = || {
            let source = Rule::new().family(family).network_header(offset, length, R1);
            leaves(source.mask(R1, &octets(subnet.netmask())).equals(R1, &octets(subnet.network())))
        };
        batch
            .rule("postrouting", &from().map(sources, R1, R1).snat(family, R1))
            .rule("postrouting", &from().masquerade());
    };
    out(IPV4, (12, 4), IpNet::V4(local.subnet), "sources4");
    if let Some(subnet) = local.subnet6 {
        out(IPV6, (8, 16), IpNet::V6(subnet), "sources6");
    }
}

/// Keeps local DNS working when a service publishes port 53.
///
/// These DNS queries are not forwarded to the service:
/// - Queries from a container to its gateway.
/// - Queries from the host to this node's container subnet.
/// - Queries from the host to loopback addresses other than 127.0.0.1, such as systemd-resolved's
///   127.0.0.53.
fn questions(batch: &mut Batch<'_>, local: &Local) {
    let question = || Rule::new().transport_header(2, 2, R1).equals(R1, &53_u16.to_be_bytes());
    let to = |bits: u8, network: Ipv4Addr| {
        let mask = u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0).to_be_bytes();
        question().family(IPV4).network_header(16, 4, R1).mask(R1, &mask).equals(R1, &network.octets())
    };
    let of_container = question().meta(meta::IIFNAME, R1).equals(R1, BRIDGE_PREFIX.as_bytes());
    let of_named_bridge = question().meta(meta::IIFGROUP, R1).equals(R1, &BRIDGE_GROUP.to_ne_bytes());
    let own = to(8, Ipv4Addr::new(127, 0, 0, 0)).network_header(16, 4, R1).differs(R1, &Ipv4Addr::LOCALHOST.octets());
    batch
        .rule("prerouting", &of_named_bridge.destined_to_its_interface().verdict(Verdict::Return))
        .rule("prerouting", &of_container.destined_to_its_interface().verdict(Verdict::Return))
        .rule("output", &to(local.subnet.prefix_len(), local.subnet.network()).verdict(Verdict::Return))
        .rule("output", &own.verdict(Verdict::Return));
}

/// Adds SNAT rules for connections that are forwarded back to the host they came from.
///
/// This happens when host A connects to a published port on this node, and the chosen container
/// runs on A. Without SNAT, A would receive packets with its own address as the source and drop
/// them.
fn homeward(batch: &mut Batch<'_>, local: &Local) {
    let leaves = || Rule::new().interface_prefix(meta::OIFNAME, DEVICE);
    if let Some(source) = source_towards_home(local, true) {
        let subnet = local.subnet.netmask().octets();
        let rule = leaves().family(IPV4).network_header(12, 4, R32).network_header(16, 4, R32 + 1);
        batch.rule(
            "postrouting",
            &rule.mask(R32 + 1, &subnet).in_set("homes4", R32).load(&octets(source), R1).snat(IPV4, R1),
        );
    }
    if let (Some(source), Some(subnet)) = (source_towards_home(local, false), local.subnet6) {
        let rule = leaves().family(IPV6).network_header(8, 16, R1).network_header(24, 16, R2);
        batch.rule(
            "postrouting",
            &rule.mask(R2, &subnet.netmask().octets()).in_set("homes6", R1).load(&octets(source), R1).snat(IPV6, R1),
        );
    }
}

/// Fills the nftables sets `homes4` and `homes6`. Each entry pairs a node's host address with that
/// node's container subnet. The rules use them to detect connections that are forwarded back to the
/// host they came from.
fn homes(batch: &mut Batch<'_>, wanted: &Wanted) {
    let mut homes4 = Vec::new();
    let mut homes6 = Vec::new();
    for (address, subnet) in &wanted.members {
        match address {
            IpAddr::V4(_) => homes4.push(Element::key([octets(*address), octets(subnet.network().into())].concat())),
            IpAddr::V6(_) => {
                let peer = wanted.peers.iter().find(|peer| peer.subnet == *subnet);
                let Some(subnet6) = peer.and_then(|peer| peer.subnet6) else { continue };
                homes6.push(Element::key([octets(*address), octets(subnet6.network().into())].concat()));
            }
        }
    }
    for (set, elements) in [("homes4", homes4), ("homes6", homes6)] {
        batch.add(set, &elements, false);
    }
}

fn peers(batch: &mut Batch<'_>, peers: &BTreeSet<Peer>) {
    let element = |peer: &Peer, value: &[u8]| Element::value(mac(peer.subnet).to_vec(), value.to_vec());
    let marks = Vec::from_iter(peers.iter().map(|peer| element(peer, &mark(peer.subnet).to_ne_bytes())));
    let zones = Vec::from_iter(peers.iter().map(|peer| element(peer, &slot(peer.subnet).to_ne_bytes())));
    batch.add("peers", &marks, false).add("zones", &zones, false);
}

/// Ends the TCP connections to containers that disappeared before this process started.
fn end_lost(wanted: &Wanted) -> Result<(), Error> {
    end_tcp(|port, container| wanted.has_lost(None, port, container))
}

/// Terminates TCP connections from published ports to removed containers, so that clients
/// reconnect. This reads the whole conntrack table, so keep it off latency-sensitive paths.
pub fn end_connections(is_gone: impl Fn(IpAddr) -> bool) -> Result<(), Error> {
    end_tcp(|_, container| is_gone(container))
}

fn end_tcp(is_lost: impl Fn(u16, IpAddr) -> bool) -> Result<(), Error> {
    conntrack::forget_tcp(is_lost)
        .map(|_| ())
        .step(|| "delete conntrack entries of containers that are gone".to_owned())
}

#[cfg(test)]
mod tests;

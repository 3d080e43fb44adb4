//! Manages IP addresses, routes, neighbour entries and routing rules over netlink.

use super::message::{ACK, Attributes, Buffer, CREATE, EXCL, Message, REPLACE, ne32};
use super::tolerate;
use super::{Socket, link};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use libc::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_CACHEINFO, IFA_LOCAL, NDA_DST, NDA_LLADDR, NUD_PERMANENT, RT_SCOPE_HOST,
    RT_SCOPE_LINK, RT_SCOPE_UNIVERSE, RT_TABLE_LOCAL, RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC,
    RTA_PRIORITY, RTA_TABLE, RTM_DELROUTE, RTM_DELRULE, RTM_GETADDR, RTM_GETROUTE, RTM_GETRULE, RTM_NEWADDR,
    RTM_NEWNEIGH, RTM_NEWROUTE, RTM_NEWRULE, RTN_LOCAL, RTN_UNICAST, RTN_UNREACHABLE, RTPROT_STATIC,
};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// Address flag that skips IPv6 duplicate address detection, so that the address is usable
/// immediately. Detection is unnecessary because shoal's address allocator never hands out
/// duplicates.
const IFA_F_NODAD: u8 = 2;
/// The attribute with the metric of an address's route.
const IFA_RT_PRIORITY: u16 = 9;
const RTA_METRICS: u16 = 8;
const RTAX_LOCK: u16 = 1;
const RTAX_MTU: u16 = 2;
const RTA_ENCAP_TYPE: u16 = 21;
const RTA_ENCAP: u16 = 22;
const LWTUNNEL_ENCAP_IP: u16 = 2;
const LWTUNNEL_IP_ID: u16 = 1;
const LWTUNNEL_IP_DST: u16 = 2;
const LWTUNNEL_IP_SRC: u16 = 3;
/// Metric of the `unreachable` routes that shoal adds. It is very high, so that any other route to
/// the same network takes precedence. It also marks the addresses of [`address_lease`].
const LAST_METRIC: u32 = 0x5a00_0000;
const RTNH_F_ONLINK: u32 = 4;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_FWMASK: u16 = 16;
const FRA_TABLE: u16 = 15;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
/// The protocol of rules, and of routes without a link. systemd-networkd deletes all others.
const UNMANAGED: u8 = libc::RTPROT_KERNEL;

/// The index of `lo` in every network namespace (the kernel's `LOOPBACK_IFINDEX`).
pub const LOOPBACK_INDEX: u32 = 1;

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { AF_INET } else { AF_INET6 }
}

fn raw(b: &mut Buffer, kind: u16, address: IpAddr) {
    match address {
        IpAddr::V4(address) => b.raw(kind, &address.octets()),
        IpAddr::V6(address) => b.raw(kind, &address.octets()),
    }
}

/// Adds an address to an interface. Idempotent.
pub fn address_add(socket: &mut Socket, index: u32, address: IpNet) -> io::Result<()> {
    let mut b = address_message(RTM_NEWADDR, ACK | CREATE | REPLACE, index, address);
    if let IpNet::V4(net) = address
        && net.prefix_len() < 31
    {
        b.raw(IFA_BROADCAST, &net.broadcast().octets());
    }
    socket.acknowledged(&b)
}

/// Adds a single address that the kernel removes after `seconds`, or renews it. The kernel does not
/// choose it as the source of new connections.
pub fn address_lease(socket: &mut Socket, index: u32, address: IpAddr, seconds: u32) -> io::Result<()> {
    let mut b = address_message(RTM_NEWADDR, ACK | CREATE | REPLACE, index, address.into());
    b.raw(IFA_CACHEINFO, [0, seconds, 0, 0].map(u32::to_ne_bytes).as_flattened());
    b.u32(IFA_RT_PRIORITY, LAST_METRIC);
    socket.acknowledged(&b)
}

/// Removes an address from an interface, if it is there.
pub fn address_remove(socket: &mut Socket, index: u32, address: IpNet) -> io::Result<()> {
    let removed = socket.acknowledged(&address_message(libc::RTM_DELADDR, ACK, index, address));
    tolerate(removed, &[libc::EADDRNOTAVAIL, libc::ENODEV])
}

fn address_message(kind: u16, flags: u16, index: u32, address: IpNet) -> Buffer {
    let mut header = [family(address.addr()), address.prefix_len(), IFA_F_NODAD, RT_SCOPE_UNIVERSE, 0, 0, 0, 0];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    let mut b = Buffer::message(kind, flags, &header);
    raw(&mut b, IFA_LOCAL, address.addr());
    raw(&mut b, IFA_ADDRESS, address.addr());
    b
}

/// The next hop of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// A router with this address, directly reachable on the route's interface.
    Gateway(IpAddr),
    /// The destination is directly reachable on the interface.
    Link,
    /// A gateway on the interface whose address lies in none of the interface's subnets.
    OnLink(IpAddr),
    /// A gateway reached through a tunnel.
    Tunnel {
        /// The tunnel id (the VNI for VXLAN).
        id: u64,
        /// Address of the host at the other end.
        remote: Ipv4Addr,
        /// Address of this host.
        local: Ipv4Addr,
        /// Next hop inside the tunnel.
        gateway: IpAddr,
    },
}

/// One route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The destination; prefix length 0 is the default route.
    pub destination: IpNet,
    /// The next hop.
    pub via: Via,
    /// The outgoing interface's index.
    pub interface: u32,
    /// The routing table, `None` for main.
    pub table: Option<u32>,
    /// The largest packet in bytes, if it is below the MTU of the interface.
    pub mtu: Option<u32>,
    /// The source address of the packets that this host sends.
    pub source: Option<IpAddr>,
}

impl Route {
    /// Creates a route in the main table.
    pub fn new(destination: IpNet, via: Via, interface: u32) -> Self {
        Self { destination, via, interface, table: None, mtu: None, source: None }
    }

    /// Creates a default route via `gateway`.
    pub fn default(gateway: IpAddr, interface: u32) -> Self {
        let destination = match gateway {
            IpAddr::V4(_) => Ipv4Net::new(Ipv4Addr::UNSPECIFIED, 0).map(IpNet::V4),
            IpAddr::V6(_) => Ipv6Net::new(Ipv6Addr::UNSPECIFIED, 0).map(IpNet::V6),
        }
        .expect("prefix length 0 fits both families");
        Self::new(destination, Via::Gateway(gateway), interface)
    }

    fn encode(&self, kind: u16, flags: u16) -> Buffer {
        let table = self.table.map_or(RT_TABLE_MAIN, |number| u8::try_from(number).unwrap_or(0));
        let scope = if matches!(self.via, Via::Link) { RT_SCOPE_LINK } else { RT_SCOPE_UNIVERSE };
        let mut header = [
            family(self.destination.addr()),
            self.destination.prefix_len(),
            0,
            0,
            table,
            RTPROT_STATIC,
            scope,
            RTN_UNICAST,
            0,
            0,
            0,
            0,
        ];
        if matches!(self.via, Via::Tunnel { .. } | Via::OnLink(_)) {
            header[8..12].copy_from_slice(&RTNH_F_ONLINK.to_ne_bytes());
        }
        let mut b = Buffer::message(kind, flags, &header);
        if self.destination.prefix_len() > 0 {
            raw(&mut b, RTA_DST, self.destination.network());
        }
        b.u32(RTA_OIF, self.interface);
        if let Some(number) = self.table {
            b.u32(RTA_TABLE, number);
        }
        if let Some(mtu) = self.mtu {
            // Before Linux 5.13, an MTU applies to forwarded packets only if it is locked.
            b.nest(RTA_METRICS, |b| {
                b.u32(RTAX_LOCK, 1 << RTAX_MTU);
                b.u32(RTAX_MTU, mtu);
            });
        }
        if let Some(source) = self.source {
            raw(&mut b, RTA_PREFSRC, source);
        }
        match self.via {
            Via::Gateway(gateway) | Via::OnLink(gateway) => raw(&mut b, RTA_GATEWAY, gateway),
            Via::Link => {}
            Via::Tunnel { id, remote, local, gateway } => {
                raw(&mut b, RTA_GATEWAY, gateway);
                b.raw(RTA_ENCAP_TYPE, &LWTUNNEL_ENCAP_IP.to_ne_bytes());
                b.nest(RTA_ENCAP, |b| {
                    b.raw(LWTUNNEL_IP_ID, &id.to_be_bytes());
                    b.raw(LWTUNNEL_IP_DST, &remote.octets());
                    b.raw(LWTUNNEL_IP_SRC, &local.octets());
                });
            }
        }
        b
    }
}

/// Adds or replaces a route.
pub fn route_add(socket: &mut Socket, route: &Route) -> io::Result<()> {
    socket.acknowledged(&route.encode(RTM_NEWROUTE, ACK | CREATE | REPLACE))
}

/// Makes `source` the default source address of packets to the loopback address `destination`.
pub fn set_loopback_source(socket: &mut Socket, destination: Ipv4Addr, source: Ipv4Addr) -> io::Result<()> {
    let header = [AF_INET, 32, 0, 0, RT_TABLE_LOCAL, RTPROT_STATIC, RT_SCOPE_HOST, RTN_LOCAL, 0, 0, 0, 0];
    let mut b = Buffer::message(RTM_NEWROUTE, ACK | CREATE | REPLACE, &header);
    b.raw(RTA_DST, &destination.octets());
    b.raw(RTA_PREFSRC, &source.octets());
    b.u32(RTA_OIF, LOOPBACK_INDEX);
    socket.acknowledged(&b)
}

/// Adds an `unreachable` route for a network. The kernel answers packets that match no better route
/// with an error.
pub fn refuse(socket: &mut Socket, destination: IpNet) -> io::Result<()> {
    socket.acknowledged(&refusal(RTM_NEWROUTE, ACK | CREATE | REPLACE, destination))
}

/// Lists the destinations of the routes added by [`refuse`].
pub fn refused(socket: &mut Socket) -> io::Result<Vec<IpNet>> {
    let parse = |payload: &[u8]| {
        let attributes = payload.get(12..).filter(|_| payload[7] == RTN_UNREACHABLE)?;
        Attributes::find(attributes, RTA_PRIORITY).filter(|metric| ne32(metric, 0) == LAST_METRIC)?;
        network(payload[0], payload[1], Attributes::find(attributes, RTA_DST)?)
    };
    Ok(dump_both(socket, RTM_GETROUTE)?.iter().filter_map(|answer| parse(&answer.payload)).collect())
}

/// Removes all routes added by [`refuse`].
pub fn refuse_no_more(socket: &mut Socket) -> io::Result<()> {
    refused(socket)?.into_iter().try_for_each(|network| socket.acknowledged(&refusal(RTM_DELROUTE, ACK, network)))
}

fn refusal(kind: u16, flags: u16, destination: IpNet) -> Buffer {
    let family = family(destination.addr());
    let bits = destination.prefix_len();
    let protocol = if kind == RTM_NEWROUTE { UNMANAGED } else { libc::RTPROT_UNSPEC };
    let header = [family, bits, 0, 0, RT_TABLE_MAIN, protocol, RT_SCOPE_UNIVERSE, RTN_UNREACHABLE, 0, 0, 0, 0];
    let mut b = Buffer::message(kind, flags, &header);
    raw(&mut b, RTA_DST, destination.network());
    b.u32(RTA_PRIORITY, LAST_METRIC);
    b
}

/// Removes the route to a destination, if it exists, regardless of its next hop.
pub fn route_remove(socket: &mut Socket, route: &Route) -> io::Result<()> {
    // In a delete request, scope `RT_SCOPE_NOWHERE` (255) and route type 0 act as wildcards.
    let mut header = [family(route.destination.addr()), route.destination.prefix_len(), 0, 0, 0, 0, 255, 0, 0, 0, 0, 0];
    header[4] = route.table.map_or(RT_TABLE_MAIN, |number| u8::try_from(number).unwrap_or(0));
    let mut b = Buffer::message(RTM_DELROUTE, ACK, &header);
    if route.destination.prefix_len() > 0 {
        raw(&mut b, RTA_DST, route.destination.network());
    }
    b.u32(RTA_OIF, route.interface);
    if let Some(number) = route.table {
        b.u32(RTA_TABLE, number);
    }
    tolerate(socket.acknowledged(&b), &[libc::ESRCH, libc::ENODEV, libc::ENOENT])
}

/// Dumps IPv4 and then IPv6 routes or rules. Ignores IPv6 errors, because the kernel may lack IPv6.
fn dump_both(socket: &mut Socket, kind: u16) -> io::Result<Vec<Message>> {
    let mut answers = socket.dump(kind, &[AF_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])?;
    answers.extend(socket.dump(kind, &[AF_INET6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap_or_default());
    Ok(answers)
}

/// A unicast route that the kernel has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listed {
    pub table: u32,
    pub destination: IpNet,
    /// The outgoing interface's index, or 0 if the route has several next hops.
    pub interface: u32,
    pub gateway: Option<IpAddr>,
}

/// Lists the unicast routes of all tables.
pub fn list(socket: &mut Socket) -> io::Result<Vec<Listed>> {
    let parse = |payload: &[u8]| {
        let attributes = payload.get(12..).filter(|_| payload[7] == RTN_UNICAST)?;
        let number = |kind| Attributes::find(attributes, kind).map(|value| ne32(value, 0));
        let destination = match Attributes::find(attributes, RTA_DST) {
            Some(value) => network(payload[0], payload[1], value)?,
            None if payload[0] == AF_INET6 => Ipv6Net::default().into(),
            None => Ipv4Net::default().into(),
        };
        Some(Listed {
            table: number(RTA_TABLE).unwrap_or_else(|| u32::from(payload[4])),
            destination,
            interface: number(RTA_OIF).unwrap_or(0),
            gateway: Attributes::find(attributes, RTA_GATEWAY).and_then(|value| address(payload[0], value)),
        })
    };
    Ok(dump_both(socket, RTM_GETROUTE)?.iter().filter_map(|answer| parse(&answer.payload)).collect())
}

/// Adds a permanent neighbour entry.
pub fn neighbour_add(socket: &mut Socket, interface: u32, address: IpAddr, mac: link::Mac) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWNEIGH, ACK | CREATE | REPLACE, &neighbour(interface, address));
    raw(&mut b, NDA_DST, address);
    b.raw(NDA_LLADDR, &mac);
    socket.acknowledged(&b)
}

fn neighbour(interface: u32, address: IpAddr) -> [u8; 12] {
    let mut header = [0; 12];
    header[0] = family(address);
    header[4..8].copy_from_slice(&interface.to_ne_bytes());
    header[8..10].copy_from_slice(&NUD_PERMANENT.to_ne_bytes());
    header
}

/// Lists the subnets that this network namespace already uses, according to its routes and
/// interface addresses. Default routes are excluded.
pub fn networks_in_use(socket: &mut Socket) -> io::Result<Vec<IpNet>> {
    let mut found = Vec::new();
    for answer in socket.dump(RTM_GETROUTE, &[0; 12])? {
        let Some(attributes) = answer.payload.get(12..) else { continue };
        let family = answer.payload[0];
        let prefix = answer.payload[1];
        let Some(value) = Attributes::find(attributes, RTA_DST) else { continue };
        found.extend(network(family, prefix, value));
    }
    for answer in socket.dump(RTM_GETADDR, &[0; 8])? {
        let Some(attributes) = answer.payload.get(8..) else { continue };
        let family = answer.payload[0];
        let prefix = answer.payload[1];
        let Some(value) = Attributes::find(attributes, IFA_ADDRESS) else { continue };
        found.extend(network(family, prefix, value));
    }
    Ok(found)
}

fn network(family: u8, prefix: u8, value: &[u8]) -> Option<IpNet> {
    if prefix == 0 {
        return None;
    }
    IpNet::new(address(family, value)?, prefix).ok().map(|net| net.trunc())
}

fn address(family: u8, value: &[u8]) -> Option<IpAddr> {
    match family {
        AF_INET => Some(IpAddr::from(<[u8; 4]>::try_from(value).ok()?)),
        AF_INET6 => Some(IpAddr::from(<[u8; 16]>::try_from(value).ok()?)),
        _ => None,
    }
}

/// Lists an interface's addresses of global scope, IPv4 first.
pub fn addresses(socket: &mut Socket, interface: u32) -> io::Result<Vec<IpNet>> {
    let mut found = Vec::new();
    for answer in socket.dump(RTM_GETADDR, &[0; 8])? {
        let Some(attributes) = answer.payload.get(8..) else { continue };
        let family = answer.payload[0];
        let prefix = answer.payload[1];
        let Some(value) = Attributes::find(attributes, IFA_ADDRESS) else { continue };
        if ne32(&answer.payload, 4) == interface && answer.payload[3] == RT_SCOPE_UNIVERSE {
            found.extend(address(family, value).and_then(|address| IpNet::new(address, prefix).ok()));
        }
    }
    found.sort_by_key(|net| net.addr().is_ipv6());
    Ok(found)
}

/// An address of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostAddress {
    /// The index of its interface.
    pub interface: u32,
    pub address: IpAddr,
    /// True if the address never expires. This is the case for a statically configured address, but
    /// not for one from DHCP or a router advertisement.
    pub permanent: bool,
    /// The prefix length of its subnet.
    pub prefix_len: u8,
    /// True if [`address_lease`] added it.
    pub is_leased: bool,
}

/// Lists the host's addresses of global scope.
pub fn host_addresses(socket: &mut Socket) -> io::Result<Vec<HostAddress>> {
    Ok(socket.dump(RTM_GETADDR, &[0; 8])?.iter().filter_map(|answer| host_address(&answer.payload)).collect())
}

fn host_address(payload: &[u8]) -> Option<HostAddress> {
    const FOREVER: u32 = u32::MAX;
    let attributes = payload.get(8..)?;
    // On a point-to-point link, `IFA_ADDRESS` is the peer's address, so prefer `IFA_LOCAL`.
    let value = Attributes::find(attributes, IFA_LOCAL).or_else(|| Attributes::find(attributes, IFA_ADDRESS))?;
    // `IFA_CACHEINFO` starts with two `u32` values: the address's preferred and valid lifetimes in
    // seconds.
    let lifetime = Attributes::find(attributes, IFA_CACHEINFO).filter(|info| info.len() >= 8);
    let found = HostAddress {
        interface: ne32(payload, 4),
        address: address(payload[0], value)?,
        permanent: lifetime.is_some_and(|info| ne32(info, 4) == FOREVER),
        prefix_len: payload[1],
        is_leased: Attributes::find(attributes, IFA_RT_PRIORITY).is_some_and(|value| ne32(value, 0) == LAST_METRIC),
    };
    (payload[3] == RT_SCOPE_UNIVERSE).then_some(found)
}

/// Returns the gateways of the default routes.
pub fn gateways(socket: &mut Socket) -> io::Result<Vec<IpAddr>> {
    let routes = defaults(socket)?.into_iter();
    Ok(routes
        .filter_map(|answer| address(answer.payload[0], Attributes::find(&answer.payload[12..], RTA_GATEWAY)?))
        .collect())
}

/// Returns whether a default route exists, as (IPv4, IPv6).
pub fn has_default_routes(socket: &mut Socket) -> io::Result<(bool, bool)> {
    let routes = defaults(socket)?;
    let of = |family| routes.iter().any(|answer| answer.payload[0] == family);
    Ok((of(AF_INET), of(AF_INET6)))
}

/// Returns the default routes of the main table, IPv4 first.
fn defaults(socket: &mut Socket) -> io::Result<Vec<Message>> {
    let mut answers = dump_both(socket, RTM_GETROUTE)?;
    answers.retain(|answer| {
        let payload = &answer.payload;
        payload.len() >= 12 && payload[1] == 0 && payload[4] == RT_TABLE_MAIN && payload[7] == RTN_UNICAST
    });
    Ok(answers)
}

/// Returns the index of the interface that holds the IPv4 default route.
pub fn default_interface(socket: &mut Socket) -> io::Result<Option<u32>> {
    for answer in socket.dump(RTM_GETROUTE, &[AF_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])? {
        let Some(attributes) = answer.payload.get(12..) else { continue };
        if answer.payload[0] == AF_INET
            && answer.payload[1] == 0
            && answer.payload[4] == RT_TABLE_MAIN
            && let Some(value) = Attributes::find(attributes, RTA_OIF)
        {
            return Ok(Some(ne32(value, 0)));
        }
    }
    Ok(None)
}

/// A policy routing rule that selects a table by incoming interface and packet mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule<'a> {
    /// True for IPv6, false for IPv4.
    pub ipv6: bool,
    /// The incoming interface.
    pub interface: &'a str,
    pub mark: u32,
    /// The bits of the mark to compare.
    pub mask: u32,
    /// The routing table.
    pub table: u32,
    /// Rules with a lower value are evaluated first.
    pub priority: u32,
}

impl Rule<'_> {
    fn encode(&self, kind: u16, flags: u16) -> Buffer {
        let family = if self.ipv6 { AF_INET6 } else { AF_INET };
        let mut b = Buffer::message(kind, flags, &[family, 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
        b.text(FRA_IIFNAME, self.interface);
        b.u32(FRA_PRIORITY, self.priority);
        b.u32(FRA_FWMARK, self.mark);
        b.u32(FRA_FWMASK, self.mask);
        b.u32(FRA_TABLE, self.table);
        if kind == RTM_NEWRULE {
            b.u8(FRA_PROTOCOL, UNMANAGED);
        }
        b
    }
}

/// Adds a rule unless it already exists.
pub fn rule_add(socket: &mut Socket, rule: &Rule<'_>) -> io::Result<()> {
    tolerate(socket.acknowledged(&rule.encode(RTM_NEWRULE, ACK | CREATE | EXCL)), &[libc::EEXIST])
}

/// Removes the oldest such rule, if there is one.
pub fn rule_remove(socket: &mut Socket, rule: &Rule<'_>) -> io::Result<()> {
    tolerate(socket.acknowledged(&rule.encode(RTM_DELRULE, ACK)), &[libc::ENOENT])
}

/// A routing rule that the kernel has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedRule {
    pub ipv6: bool,
    pub priority: u32,
    /// The packet mark, or 0 if the rule compares none.
    pub mark: u32,
    pub table: u32,
}

/// Lists the rules that select a routing table.
pub fn rules(socket: &mut Socket) -> io::Result<Vec<ListedRule>> {
    Ok(dump_both(socket, RTM_GETRULE)?.iter().filter_map(|answer| parse_rule(&answer.payload)).collect())
}

/// Parses the payload of `RTM_NEWRULE`, if the rule selects a routing table.
pub fn parse_rule(payload: &[u8]) -> Option<ListedRule> {
    let attributes = payload.get(12..).filter(|_| payload[7] == FR_ACT_TO_TBL)?;
    let [priority, mark, table] = [FRA_PRIORITY, FRA_FWMARK, FRA_TABLE]
        .map(|kind| Attributes::find(attributes, kind).map_or(0, |value| ne32(value, 0)));
    Some(ListedRule { ipv6: payload[0] == AF_INET6, priority, mark, table })
}

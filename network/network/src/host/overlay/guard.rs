//! Packet filters that protect the VXLAN overlay, in the nftables table `shoal-mesh`. They accept
//! VXLAN packets only from cluster members, and restrict which connections other hosts may open to
//! containers.
//!
//! The chains are:
//! - `wrapped` checks incoming VXLAN packets. It accepts them from the WireGuard device and from
//!   the peers with plain traffic, and never from a container bridge.
//! - `unwrapped` checks the packets after decapsulation. Containers of the sending node may reach
//!   every container on this node. All other sources may reach only published ports, and the
//!   hosts of members also the ports that routes lead to.
//! - `between` drops forwarded connections to cluster containers, unless they come from the overlay
//!   device, from the cluster network's bridge or through a published port.
//! - `shadow` drops packets to members if their source port after NAT is the VXLAN port. Otherwise
//!   conntrack would mistake incoming VXLAN traffic for replies and deliver it to a container.
//! - `outgoing` stops programs on this host from sending forged VXLAN packets to members.

use crate::host::exceptions::listable;
use crate::overlay::{Carrier, DEVICE, Local, MARK, OpenPort, Wanted, device_address};
use crate::plan::BRIDGE_PREFIX;
use container::overlay::{Audience, PORT, TUNNEL_RANGE, WIREGUARD_DEVICE, mac, range_of};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use kernel::nftables::{Batch, Element, Hook, IPV4, IPV6, Kind, R1, R32, Rule, Type, Verdict, ct, meta, octets, part};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

/// Name of the nftables set that holds the host addresses of all cluster members.
const MEMBERS: &str = "members";
/// Name of the nftables set of allowed VXLAN senders. Each entry pairs a cluster member's host
/// address with the MAC address of its overlay device.
const SENDERS: &str = "senders";
/// Name of the nftables set of the TCP ports on which this host's proxy listens.
const PROXY_PORTS: &str = "proxy-ports";
/// Name of the nftables set of the overlay MAC addresses of the peers that are no workers.
const PROXY_HOSTS: &str = "proxy-hosts";

/// Packet priority that tags locally generated packets as they enter the overlay device. The tag
/// lets the firewall tell real VXLAN packets from ones that a local program has forged.
/// Unprivileged programs cannot set this priority themselves.
pub(super) const OWN: u32 = 0x7368_6f76;

/// `IPPROTO_TCP`.
pub(super) const TCP: u8 = 6;
/// `IPPROTO_UDP`.
pub(super) const UDP: u8 = 17;
/// IP protocol number and message type of an echo request (ping), for ICMP and for ICMPv6.
const ECHO: [(u8, u8); 2] = [(1, 8), (58, 128)];
/// Offsets of the VXLAN network identifier and of the inner source MAC address, from the start of
/// the UDP header.
const NETWORK_NUMBER: u32 = 12;
const INNER_SOURCE: u32 = 22;

/// Header offsets and set names of one IP version.
pub(super) struct Version {
    pub(super) family: u8,
    pub(super) address: Type,
    /// Offsets of the source and destination address in the IP header.
    pub(super) source: u32,
    pub(super) destination: u32,
    /// Length of an address in bytes.
    pub(super) length: u32,
    /// Name of the nftables set that pairs each peer node's overlay MAC address with its container
    /// subnet.
    origins: &'static str,
    /// Set of (container address, protocol, port) for the service ports published on this node.
    published: &'static str,
    /// Set of (container address, protocol, port) for the ports that routes lead to.
    proxied: &'static str,
    /// Set of the addresses that local containers have in the networks' own subnets.
    pub(super) hosted: &'static str,
    /// Set that pairs each peer's MAC address with its containers' addresses in those subnets.
    owners: &'static str,
}

pub(super) const V4: Version = Version {
    family: IPV4,
    address: Type::IPV4_ADDR,
    source: 12,
    destination: 16,
    length: 4,
    origins: "origins4",
    published: "published4",
    proxied: "proxied4",
    hosted: "hosted4",
    owners: "owners4",
};
pub(super) const V6: Version = Version {
    family: IPV6,
    address: Type::IPV6_ADDR,
    source: 8,
    destination: 24,
    length: 16,
    origins: "origins6",
    published: "published6",
    proxied: "proxied6",
    hosted: "hosted6",
    owners: "owners6",
};

impl Version {
    pub(super) fn of(address: IpAddr) -> &'static Self {
        if address.is_ipv4() { &V4 } else { &V6 }
    }

    /// Starts a rule that matches packets of this version.
    pub(super) fn rule(&self) -> Rule {
        Rule::new().family(self.family)
    }

    /// Starts a rule that matches packets to a published port of a local container.
    pub(super) fn to_published(&self) -> Rule {
        self.to_port_in(self.published)
    }

    fn to_port_in(&self, set: &str) -> Rule {
        // The key is (address, protocol, port) in consecutive 4-byte registers.
        let next = R32 + self.length / 4;
        let address = self.rule().network_header(self.destination, self.length, R1);
        address.meta(meta::L4PROTO, next).transport_header(2, 2, next + 1).in_set(set, R1)
    }

    /// Starts a rule that matches packets from a peer's container in a network's own subnet.
    fn of_owner(&self) -> Rule {
        let source = self.rule().source_mac().network_header(self.source, self.length, R32 + 2);
        source.in_set(self.owners, R1)
    }
}

/// Extends `rule` to load the packet's source MAC address and source subnet into registers.
/// Together they form the lookup key for the `origins` set, which records the subnet that each node
/// may send from.
fn origin(rule: Rule, version: &Version, subnet: IpNet) -> Rule {
    rule.source_mac().network_header(version.source, version.length, R32 + 2).mask(R32 + 2, &octets(subnet.netmask()))
}

/// Creates the nftables sets and chains that filter overlay traffic. The sets start empty, so all
/// incoming VXLAN packets are dropped until `fill` adds the cluster members. `probes` match the
/// packets to the node's probing namespace, which may have any source.
pub(super) fn frame(batch: &mut Batch<'_>, local: &Local, probes: impl Iterator<Item = Rule>) {
    let hook = |number, priority| Some(Hook { kind: "filter", number, priority });
    let inner_source = listable(Type::transport_bytes(INNER_SOURCE, 6), Type::ETHER_ADDR);
    let port = |address| Type::concat(&[address, Type::PROTOCOL, Type::PORT]);
    batch
        .set(PROXY_PORTS, Type::PORT, Kind::Set)
        .set(MEMBERS, Type::IPV4_ADDR, Kind::Set)
        .set(SENDERS, Type::concat(&[Type::IPV4_ADDR, inner_source]), Kind::Set)
        .set(V4.origins, Type::concat(&[Type::ETHER_ADDR, Type::IPV4_ADDR]), Kind::Set)
        .set(V6.origins, Type::concat(&[Type::ETHER_ADDR, Type::IPV6_ADDR]), Kind::Set)
        .set(V4.published, port(Type::IPV4_ADDR), Kind::Set)
        .set(V6.published, port(Type::IPV6_ADDR), Kind::Set)
        .set(V4.proxied, port(Type::IPV4_ADDR), Kind::Set)
        .set(V6.proxied, port(Type::IPV6_ADDR), Kind::Set)
        .set(PROXY_HOSTS, Type::ETHER_ADDR, Kind::Set)
        .chain("wrapped", hook(1, -300))
        // Priority -140 makes this chain run after connection tracking (-200) but before DNAT
        // (-101), so it sees a packet's connection state and its original destination.
        .chain("unwrapped", hook(0, -140))
        .chain("between", hook(2, -5))
        // Priority 151 on the postrouting hook (4) makes this chain run after all NAT chains, so it
        // sees a packet's final source port.
        .chain("shadow", hook(4, 151))
        .chain("outgoing", hook(3, -300));
    for version in [V4, V6] {
        let owner = Type::concat(&[Type::ETHER_ADDR, version.address]);
        batch.set(version.hosted, version.address, Kind::Set).set(version.owners, owner, Kind::Set);
    }
    for chain in ["sender", "frame", "relay", "program", "inner", "host", "container", "isolated"] {
        batch.chain(chain, None);
    }
    wrapped(batch, local);
    outgoing(batch);
    unwrapped(batch, local, probes);
    between(batch, local);
}

/// Offsets of the source and destination port in a UDP header.
pub(super) const FROM_PORT: u32 = 0;
pub(super) const TO_PORT: u32 = 2;
/// The offset of the first byte after the UDP header, and the bit that VXLAN sets in it.
pub(super) const PAYLOAD: u32 = 8;
const VXLAN_FLAG: u8 = 0x08;

/// Starts a rule that matches UDP packets whose port at `offset` is `port`.
pub(super) fn on_port(port: u16, offset: u32) -> Rule {
    Rule::new().protocol(UDP).transport_header(offset, 2, R1).equals(R1, &port.to_be_bytes())
}

/// Starts a rule that matches the VXLAN packets to the overlay's port, or all others to that port.
pub(super) fn to_overlay_port(is_vxlan: bool) -> Rule {
    let flag = on_port(PORT, TO_PORT).transport_header(PAYLOAD, 1, R1).mask(R1, &[VXLAN_FLAG]);
    flag.equals(R1, &[if is_vxlan { VXLAN_FLAG } else { 0 }])
}

/// Extends `rule` to match packets to a port of this host's proxy.
pub(super) fn to_proxy(rule: Rule) -> Rule {
    rule.protocol(TCP).transport_header(TO_PORT, 2, R1).in_set(PROXY_PORTS, R1)
}

fn to_member(rule: Rule) -> Rule {
    rule.family(IPV4).network_header(V4.destination, 4, R1).in_set(MEMBERS, R1)
}

/// Adds rules that stop local programs from sending forged VXLAN packets to other nodes.
///
/// Dropping every VXLAN packet that belongs to a local socket would not work, because a real VXLAN
/// packet still belongs to the socket that sent its inner packet. Packets are therefore tagged with
/// the priority `OWN` when they enter the overlay device, and tagged packets are allowed.
fn outgoing(batch: &mut Batch<'_>) {
    let own = Rule::new().meta(meta::PRIORITY, R1).equals(R1, &OWN.to_ne_bytes());
    batch
        .rule("shadow", &Rule::new().interface(meta::OIFNAME, DEVICE).has_socket().meta_set_value(meta::PRIORITY, OWN))
        .rule("outgoing", &to_member(to_overlay_port(true)).verdict(Verdict::Jump("program")))
        .rule("program", &own.meta_set_value(meta::PRIORITY, 0).verdict(Verdict::Accept))
        .rule("program", &Rule::new().has_socket().verdict(Verdict::Drop));
}

fn wrapped(batch: &mut Batch<'_>, local: &Local) {
    let from_containers = || Rule::new().meta(meta::IIFNAME, R1).equals(R1, BRIDGE_PREFIX.as_bytes());
    let tunnelled = |rule: Rule| rule.interface(meta::IIFNAME, WIREGUARD_DEVICE);
    let [_, number @ ..] = local.vni.to_be_bytes();
    batch
        .rule("wrapped", &tunnelled(to_overlay_port(false)).verdict(Verdict::Accept))
        .rule("wrapped", &tunnelled(to_overlay_port(true)).verdict(Verdict::Jump("frame")))
        .rule("wrapped", &tunnelled(Rule::new()).verdict(Verdict::Drop))
        .rule("wrapped", &on_port(PORT, TO_PORT).verdict(Verdict::Jump("sender")))
        .rule("sender", &V4.rule().within(V4.source, TUNNEL_RANGE.into()).verdict(Verdict::Drop))
        .rule("sender", &from_containers().verdict(Verdict::Drop))
        // Drop packets from any bridge that fail the reverse path check. A container of another
        // engine, such as docker, could otherwise spoof the address of a cluster member.
        .rule("sender", &Rule::new().interface(meta::IIFKIND, "bridge").fails_reverse_path().verdict(Verdict::Drop))
        // The other protocols on this port authenticate their senders themselves.
        .rule("sender", &to_overlay_port(false).verdict(Verdict::Accept))
        .rule("sender", &Rule::new().verdict(Verdict::Jump("frame")))
        .rule(
            "frame",
            &Rule::new()
                .family(IPV4)
                .transport_header(NETWORK_NUMBER, 3, R1)
                .equals(R1, &number)
                .network_header(V4.source, 4, R32)
                .transport_header(INNER_SOURCE, 6, R32 + 1)
                .in_set(SENDERS, R1)
                .verdict(Verdict::Accept),
        )
        .rule("frame", &Rule::new().verdict(Verdict::Drop));
    // Do not forward packets from containers to the VXLAN port of a cluster member. Masquerading
    // would give them this host's source address, so the member would trust them as overlay
    // traffic.
    batch
        .rule("between", &tunnelled(Rule::new()).interface(meta::OIFNAME, WIREGUARD_DEVICE).verdict(Verdict::Accept))
        .rule("between", &tunnelled(Rule::new()).verdict(Verdict::Drop))
        .rule("between", &Rule::new().interface(meta::OIFNAME, WIREGUARD_DEVICE).verdict(Verdict::Drop))
        .rule("between", &to_member(on_port(PORT, TO_PORT)).verdict(Verdict::Jump("relay")))
        .rule(
            "relay",
            &to_overlay_port(false)
                .meta(meta::IIFNAME, R1)
                .differs(R1, BRIDGE_PREFIX.as_bytes())
                .verdict(Verdict::Return),
        )
        .rule("relay", &from_containers().verdict(Verdict::Drop))
        .rule("relay", &V4.rule().network_header(V4.source, 4, R1).not_in_set(MEMBERS, R1).verdict(Verdict::Drop))
        .rule("relay", &Rule::new().fails_reverse_path().verdict(Verdict::Drop))
        .rule(
            "shadow",
            &on_port(PORT, FROM_PORT)
                .meta(meta::PRIORITY, R1)
                .equals(R1, &OWN.to_ne_bytes())
                .meta_set_value(meta::PRIORITY, 0)
                .verdict(Verdict::Accept),
        )
        .rule("shadow", &Rule::new().interface(meta::OIFNAME, WIREGUARD_DEVICE).verdict(Verdict::Accept))
        .rule(
            "shadow",
            &to_member(on_port(PORT, FROM_PORT))
                .network_header(V4.source, 4, R1)
                .not_in_set(MEMBERS, R1)
                .verdict(Verdict::Drop),
        );
}

fn unwrapped(batch: &mut Batch<'_>, local: &Local, probes: impl Iterator<Item = Rule>) {
    let known = || Rule::new().ct_any(ct::STATE, ct::ESTABLISHED_RELATED);
    let versions = || local.subnets().map(|subnet| (Version::of(subnet.addr()), subnet));

    // Filter packets from the VXLAN device in the chain `inner`. First accept two kinds of
    // established traffic: connections that a peer forwarded here, which carry shoal's conntrack
    // mark, and (in the loop) replies from containers on other nodes.
    batch.rule("unwrapped", &Rule::new().interface_prefix(meta::IIFNAME, DEVICE).verdict(Verdict::Jump("inner"))).rule(
        "inner",
        &known()
            .ct(ct::MARK, R1)
            .mask(R1, &0xff00_0000_u32.to_ne_bytes())
            .equals(R1, &MARK.to_ne_bytes())
            .verdict(Verdict::Accept),
    );
    for (version, subnet) in versions() {
        let answers = known().family(version.family).within(version.source, range_of(subnet.addr()));
        let of_owner = version.of_owner().ct_any(ct::STATE, ct::ESTABLISHED_RELATED);
        batch.rule("inner", &answers.verdict(Verdict::Accept)).rule("inner", &of_owner.verdict(Verdict::Accept));
    }

    batch
        .rule("inner", &Rule::new().claims_this_host().verdict(Verdict::Drop))
        .rule("inner", &Rule::new().taken_here().verdict(Verdict::Jump("host")));
    for (version, subnet) in versions() {
        let of_family = || Rule::new().family(version.family);
        let to_container = of_family().within(version.destination, subnet);
        let to_hosted = of_family().header_in((version.destination, version.length), version.hosted);
        for rule in [to_container, to_hosted] {
            batch.rule("inner", &rule.verdict(Verdict::Jump("container")));
        }

        // Match packets sent by a container on another node, but not packets sent by that node's
        // own programs, which may reach only published ports. The source address tells them apart:
        // a node sends from the first address of its container subnet (all host bits zero).
        let of_host = octets(subnet.hostmask());
        let container = of_family()
            .network_header(version.source, version.length, R1)
            .mask(R1, &of_host)
            .differs(R1, &vec![0; of_host.len()]);
        // The containers of projects reach this host's routes at its gateway address.
        let gateway = IpNet::from(crate::Subnet::new(subnet).gateway);
        for sender in [origin(container.clone(), version, subnet).in_set(version.origins, R1), version.of_owner()] {
            batch.rule("host", &to_proxy(sender.within(version.destination, gateway)).verdict(Verdict::Accept));
        }
        let of_proxy = version.to_port_in(version.proxied).source_mac().in_set(PROXY_HOSTS, R1);
        let forged = origin(of_family().within(version.source, range_of(subnet.addr())), version, subnet);
        batch
            .rule("container", &origin(container, version, subnet).in_set(version.origins, R1).verdict(Verdict::Accept))
            .rule("container", &forged.not_in_set(version.origins, R1).verdict(Verdict::Drop))
            .rule("container", &version.of_owner().verdict(Verdict::Accept))
            .rule("container", &of_proxy.verdict(Verdict::Accept))
            .rule("container", &version.to_published().verdict(Verdict::Accept));
    }
    for probe in probes {
        batch.rule("container", &probe.verdict(Verdict::Accept));
    }
    // Allow the pings with which nodes check connectivity. A node pings a peer's overlay device,
    // and pings one of the peer's containers if the device does not reply.
    let echo = |rule: Rule, (protocol, kind): (u8, u8)| {
        rule.meta(meta::L4PROTO, R1).equals(R1, &[protocol]).transport_header(0, 1, R1).equals(R1, &[kind])
    };
    let of_member = || origin(echo(Rule::new().family(IPV4), ECHO[0]), &V4, local.subnet.into()).in_set(V4.origins, R1);
    let to_device = of_member().within(V4.destination, IpNet::V4(device_address(local.subnet).into()));
    let link_local: IpNet = Ipv6Net::new(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10).expect("10 fits IPv6").into();
    let on_link = Rule::new().family(IPV6).within(V6.source, link_local).within(V6.destination, link_local);
    batch
        .rule("container", &of_member().verdict(Verdict::Accept))
        .rule("container", &Rule::new().verdict(Verdict::Drop))
        .rule("inner", &Rule::new().verdict(Verdict::Drop))
        .rule("host", &to_device.verdict(Verdict::Accept))
        .rule("host", &echo(on_link, ECHO[1]).verdict(Verdict::Accept))
        .rule("host", &Rule::new().verdict(Verdict::Drop));
}

fn between(batch: &mut Batch<'_>, local: &Local) {
    // Without a route to a peer, packets for its containers would take the default route, in plain.
    for range in local.subnets().map(|subnet| range_of(subnet.addr())) {
        let version = Version::of(range.addr());
        let to_range = version.rule().interface(meta::IIFNAME, &local.bridge).within(version.destination, range);
        let leaving = to_range.meta(meta::OIFNAME, R1).differs(R1, BRIDGE_PREFIX.as_bytes());
        batch.rule("between", &leaving.verdict(Verdict::Drop));
    }
    batch.rule("between", &Rule::new().ct_any(ct::STATE, ct::ESTABLISHED_RELATED).verdict(Verdict::Accept));
    let links = |side| [Rule::new().interface_prefix(side, DEVICE), Rule::new().interface(side, &local.bridge)];
    for (to, from) in links(meta::OIFNAME).into_iter().zip(links(meta::IIFNAME)) {
        batch.rule("between", &to.verdict(Verdict::Jump("isolated"))).rule("isolated", &from.verdict(Verdict::Accept));
    }
    // Accept connections that went through DNAT, which means that they arrived on a published port.
    batch
        .rule("isolated", &Rule::new().ct_any(ct::STATUS, ct::DNAT).verdict(Verdict::Accept))
        .rule("isolated", &Rule::new().verdict(Verdict::Drop));
}

/// Adds and removes the members and published ports in which `wanted` differs from `before`.
pub(super) fn fill(batch: &mut Batch<'_>, before: Option<&Wanted>, wanted: &Wanted) {
    let mut old = before.map(elements).into_iter().flatten();
    for (set, new) in elements(wanted) {
        let old = old.next().map(|(_, old)| old).unwrap_or_default();
        batch.remove(set, &Vec::from_iter(old.difference(&new).cloned()));
        batch.add(set, &Vec::from_iter(new.difference(&old).cloned()), false);
    }
}

/// Returns the name of each nftables set of the overlay filter, with the entries that it should
/// contain.
fn elements(wanted: &Wanted) -> [(&'static str, BTreeSet<Element>); 14] {
    let padded = |subnet: Ipv4Net| part(&mac(subnet));
    let members = || wanted.members.iter().filter(|(address, _)| address.is_ipv4());
    let plain = wanted.peers.iter().filter(|peer| matches!(peer.carrier, Carrier::Plain { .. }));
    let plain: BTreeSet<Ipv4Net> = plain.map(|peer| peer.subnet).collect();
    let tunnels: Vec<(IpAddr, Ipv4Net)> =
        wanted.peers.iter().map(|peer| (peer.tunnel_address().into(), peer.subnet)).collect();
    let hosts = || members().map(|(address, subnet)| (*address, *subnet));
    let senders = hosts().filter(|(_, subnet)| plain.contains(subnet)).chain(tunnels.iter().copied());
    let senders = senders.map(|(address, subnet)| [octets(address), padded(subnet)].concat());
    let owned = |ipv4: bool, is_local: bool| {
        let owners = wanted.isolation.owners.iter().filter(|(address, _)| address.is_ipv4() == ipv4);
        let key = |(address, owner): (&IpAddr, &Ipv4Net)| {
            Element::key([if is_local { Vec::new() } else { padded(*owner) }, octets(*address)].concat())
        };
        owners.filter(|(_, owner)| (**owner == wanted.local.subnet) == is_local).map(key).collect()
    };
    let origins4 = wanted.peers.iter().map(|peer| [padded(peer.subnet), octets(peer.subnet.network().into())].concat());
    let origins6 = wanted.peers.iter().filter_map(|peer| {
        peer.subnet6.map(|subnet6| [padded(peer.subnet), octets(subnet6.network().into())].concat())
    });
    let [published4, published6, proxied4, proxied6] = opened(&wanted.published);
    let proxies = wanted.peers.iter().filter(|peer| wanted.isolation.trusted.contains(&IpNet::V4(peer.subnet)));
    let proxy_ports = wanted.isolation.egress.proxy_ports.iter();
    [
        (PROXY_PORTS, proxy_ports.map(|port| Element::key(port.to_be_bytes().to_vec())).collect()),
        (MEMBERS, hosts().chain(tunnels.iter().copied()).map(|(address, _)| Element::key(octets(address))).collect()),
        (SENDERS, senders.map(Element::key).collect()),
        (V4.origins, origins4.map(Element::key).collect()),
        (V6.origins, origins6.map(Element::key).collect()),
        published4,
        published6,
        proxied4,
        proxied6,
        (PROXY_HOSTS, proxies.map(|peer| Element::key(mac(peer.subnet).to_vec())).collect()),
        (V4.hosted, owned(true, true)),
        (V6.hosted, owned(false, true)),
        (V4.owners, owned(true, false)),
        (V6.owners, owned(false, false)),
    ]
}

/// Adds ports of local containers to the nftables sets of published ports, without removing
/// existing entries.
pub(super) fn open(batch: &mut Batch<'_>, ports: &BTreeSet<OpenPort>) {
    for (set, elements) in opened(ports) {
        let elements = Vec::from_iter(elements);
        if !elements.is_empty() {
            batch.add(set, &elements, false);
        }
    }
}

/// Returns each set of open ports with its elements.
fn opened(ports: &BTreeSet<OpenPort>) -> [(&'static str, BTreeSet<Element>); 4] {
    let set_of = |(address, .., audience): &OpenPort| match audience {
        Audience::Anyone => Version::of(*address).published,
        Audience::Members => Version::of(*address).proxied,
    };
    let key = |(address, protocol, port, _): &OpenPort| {
        [octets(*address), part(&[protocol.number()]), part(&port.to_be_bytes())].concat()
    };
    [V4.published, V6.published, V4.proxied, V6.proxied]
        .map(|set| (set, ports.iter().filter(|port| set_of(port) == set).map(|port| Element::key(key(port))).collect()))
}

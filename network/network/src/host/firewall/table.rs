//! Defines the table `inet shoal` and builds its transactions, without doing any I/O.
//!
//! Ports and networks are set elements, so the rules stay unchanged as containers start and stop.

use crate::plan::{BRIDGE_PREFIX, PORT_GROUP};
use container::Protocol;
use ipnet::IpNet;
use kernel::nftables::{
    Batch, DESTINATION4, DESTINATION6, Element, Hook, IPV4, IPV6, Kind, R1, R2, R32, Rule, SOURCE4, SOURCE6, Type,
    Verdict, ct, ifname, meta, octets, part,
};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

/// The table's name; the family is inet.
pub(crate) const TABLE: &str = "shoal";
/// The port of the resolvers' sockets. Only root can bind it, and flows survive their restart.
pub(crate) const RESOLVER_PORT: u16 = 478;
/// Timeout of an SNAT address in the nftables maps. The kernel removes the entry unless it is
/// renewed within this time.
pub(crate) const LEASE: Duration = Duration::from_secs(60);
/// Name of an empty chain that marks the version of the rules. A table without it gets new rules.
pub(crate) const GENERATION: &str = "generation-10";

/// A published port, as an entry in an nftables DNAT map. The host address and the container
/// address must be of the same IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortElement {
    /// The host address, or `None` for all addresses of the family.
    pub(crate) host: Option<IpAddr>,
    /// The host's port.
    pub(crate) host_port: u16,
    pub(crate) protocol: Protocol,
    /// The container's address.
    pub(crate) target: IpAddr,
    /// The container's port.
    pub(crate) target_port: u16,
}

impl PortElement {
    /// Returns the name of the nftables map in which this published port is stored.
    pub(crate) fn map(&self) -> &'static str {
        match (self.target.is_ipv4(), self.host.is_some()) {
            (true, false) => "port4",
            (true, true) => "addrport4",
            (false, false) => "port6",
            (false, true) => "addrport6",
        }
    }

    /// Encodes this port as an nftables map entry. The key is the optional host address, the
    /// protocol and the host port. The value is the container's address and port.
    pub(crate) fn element(&self) -> Element {
        let mut key = self.host.map(octets).unwrap_or_default();
        key.extend(part(&[self.protocol.number()]));
        key.extend(part(&self.host_port.to_be_bytes()));
        let mut value = octets(self.target);
        value.extend(part(&self.target_port.to_be_bytes()));
        Element::value(key, value)
    }
}

/// The firewall settings of one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkRules {
    /// The bridge's interface name.
    pub(crate) bridge: String,
    pub(crate) subnets: Vec<IpNet>,
    /// Blocks forwarding to and from the network.
    pub(crate) internal: bool,
    /// Rewrites the source of outgoing traffic to the host's address.
    pub(crate) masquerade: bool,
    /// Lets other hosts connect to containers without a published port.
    pub(crate) routed: bool,
}

fn prerouting(kind: &'static str, priority: i32) -> Hook {
    Hook { kind, number: 0, priority }
}

/// Builds the transaction that creates the table. It fails with `EEXIST` if the table exists.
pub(crate) fn create() -> Batch<'static> {
    let mut batch = Batch::new(TABLE);
    batch.table(true);
    sets(&mut batch);
    chains(&mut batch);
    rules(&mut batch);
    batch
}

/// Builds the transaction that replaces the rules of another generation. The contents of sets and
/// maps, such as published ports, are preserved.
pub(crate) fn replace_rules() -> Batch<'static> {
    let mut batch = Batch::new(TABLE);
    batch.table(false);
    batch.rules_remove();
    sets(&mut batch);
    chains(&mut batch);
    rules(&mut batch);
    batch
}

/// Builds the transaction that clears the flag `dormant`. The kernel adds no base chain in it.
pub(crate) fn wake() -> Batch<'static> {
    let mut batch = Batch::new(TABLE);
    batch.table(false);
    batch
}

/// Builds the transaction with which this build accepts the rules of a later generation.
pub(crate) fn mark() -> Batch<'static> {
    let mut batch = Batch::new(TABLE);
    batch.chain(GENERATION, None);
    batch
}

fn sets(batch: &mut Batch<'_>) {
    let port = [Type::PROTOCOL, Type::PORT];
    let port_of = |address: Type| Type::concat(&[address, Type::PROTOCOL, Type::PORT]);
    let target = |address: Type| Kind::Map(Type::concat(&[address, Type::PORT]));
    batch
        .set("port4", Type::concat(&port), target(Type::IPV4_ADDR))
        .set("port6", Type::concat(&port), target(Type::IPV6_ADDR))
        .set("addrport4", port_of(Type::IPV4_ADDR), target(Type::IPV4_ADDR))
        .set("addrport6", port_of(Type::IPV6_ADDR), target(Type::IPV6_ADDR))
        .set("bridges", Type::IFNAME, Kind::Set)
        .set("internal", Type::IFNAME, Kind::Set)
        .set("routed", Type::IFNAME, Kind::Set)
        .set("apart-families", Type::FAMILY, Kind::Set)
        .set("apart4", Type::IFNAME, Kind::Set)
        .set("apart6", Type::IFNAME, Kind::Set)
        .set("others4", Type::IFNAME, Kind::Set)
        .set("others6", Type::IFNAME, Kind::Set)
        .set("same", Type::concat(&[Type::IFNAME, Type::IFNAME]), Kind::Set)
        .set("nets4", Type::IPV4_ADDR, Kind::Ranges)
        .set("nets6", Type::IPV6_ADDR, Kind::Ranges)
        .set("masq4", Type::IPV4_ADDR, Kind::Ranges)
        .set("masq6", Type::IPV6_ADDR, Kind::Ranges)
        .set("sources4", Type::IFNAME, Kind::Leased(Type::IPV4_ADDR, LEASE))
        .set("sources6", Type::IFNAME, Kind::Leased(Type::IPV6_ADDR, LEASE));
}

fn chains(batch: &mut Batch<'_>) {
    batch
        .chain(GENERATION, None)
        .chain("publish", None)
        .chain("transit", None)
        .chain("raw", Some(prerouting("filter", -300)))
        .chain("prerouting", Some(prerouting("nat", -100)))
        .chain("output", Some(Hook { kind: "nat", number: 3, priority: -100 }))
        .chain("forward", Some(Hook { kind: "filter", number: 2, priority: 0 }))
        .chain("postrouting", Some(Hook { kind: "nat", number: 4, priority: 100 }))
        // Priority 150 on the postrouting hook (4) makes this chain run after all NAT chains.
        .chain("apart", Some(Hook { kind: "filter", number: 4, priority: 150 }));
}

fn rules(batch: &mut Batch<'_>) {
    // All other rules know containers by their bridge, so no packet may arrive on a port itself.
    let from_port = Rule::new().meta(meta::IIFGROUP, R1).equals(R1, &PORT_GROUP.to_ne_bytes());
    batch.rule("raw", &from_port.verdict(Verdict::Drop));

    // Drop packets from containers to 127.0.0.0/8. shoal enables the `route_localnet` sysctl on its
    // bridges, so containers could otherwise reach servers on the host's loopback address.
    let from_bridge = || Rule::new().meta(meta::IIFNAME, R1).in_set("bridges", R1);
    let to_bridge = || Rule::new().meta(meta::OIFNAME, R1).in_set("bridges", R1);
    batch.rule("raw", &from_bridge().loopback4(DESTINATION4).verdict(Verdict::Drop));
    // Drop packets from containers that claim a source in 127.0.0.0/8, because servers on the host
    // would trust them as local.
    batch.rule("raw", &from_bridge().loopback4(SOURCE4).verdict(Verdict::Drop));

    // Only a network's own containers and the host may query its resolver, on port 53 of the
    // gateway.
    for (header, nets, family) in [(DESTINATION4, "nets4", IPV4), (DESTINATION6, "nets6", IPV6)] {
        let to_gateway = |port: u16| {
            let question = Rule::new().transport_header(2, 2, R1).equals(R1, &port.to_be_bytes());
            let from_outside = question.meta(meta::IIFNAME, R1).differs(R1, &ifname("lo"));
            from_outside.family(family).header_in(header, nets).destined_here()
        };
        for port in [53, RESOLVER_PORT] {
            batch.rule("raw", &to_gateway(port).destined_beside_its_interface().verdict(Verdict::Drop));
        }
    }

    // Skip DNAT for incoming packets addressed to 127.0.0.0/8, so that only the host can reach
    // ports published on loopback. The host's own packets are not affected, because they are
    // translated in the `output` chain.
    batch
        .rule("prerouting", &Rule::new().loopback4(DESTINATION4).verdict(Verdict::Return))
        // Skip DNAT for [::1], because IPv6 has no equivalent of `route_localnet`. The container's
        // monitor process proxies these connections instead.
        .rule(
            "output",
            &Rule::new()
                .family(IPV6)
                .network_header(DESTINATION6.0, DESTINATION6.1, R1)
                .equals(R1, &Ipv6Addr::LOCALHOST.octets())
                .verdict(Verdict::Return),
        )
        .rule("prerouting", &Rule::new().destined_here().verdict(Verdict::Jump("publish")))
        .rule("output", &Rule::new().destined_here().verdict(Verdict::Jump("publish")));

    // Look up ports published on a specific host address first, and then those published on all
    // addresses. A rule whose map lookup finds nothing passes the packet on to the next rule.
    let ports = |rule: Rule, at: u32| rule.meta(meta::L4PROTO, at).transport_header(2, 2, at + 1);
    let to4 = |rule: Rule, map: &str| rule.map(map, R1, R1).dnat(IPV4, R1, R32 + 1);
    let to6 = |rule: Rule, map: &str| rule.map(map, R1, R1).dnat(IPV6, R1, R2);
    let v4 = || Rule::new().family(IPV4);
    let v6 = || Rule::new().family(IPV6);
    batch
        .rule("publish", &to4(ports(v4().network_header(16, 4, R32), R32 + 1), "addrport4"))
        .rule("publish", &to4(ports(v4(), R32), "port4"))
        .rule("publish", &to6(ports(v6().network_header(24, 16, R1), R32 + 4), "addrport6"))
        .rule("publish", &to6(ports(v6(), R32), "port6"));

    batch
        .rule("forward", &Rule::new().ct_any(ct::STATE, ct::ESTABLISHED_RELATED).verdict(Verdict::Accept))
        .rule(
            "forward",
            &Rule::new().meta(meta::IIFNAME, R1).meta(meta::OIFNAME, R2).in_set("same", R1).verdict(Verdict::Accept),
        )
        .rule("forward", &Rule::new().meta(meta::IIFNAME, R1).in_set("internal", R1).verdict(Verdict::Drop))
        .rule("forward", &Rule::new().meta(meta::OIFNAME, R1).in_set("internal", R1).verdict(Verdict::Drop))
        .rule("forward", &Rule::new().ct_any(ct::STATUS, ct::DNAT).verdict(Verdict::Accept))
        .rule("forward", &from_bridge().meta(meta::OIFNAME, R1).in_set("bridges", R1).verdict(Verdict::Drop))
        .rule("forward", &Rule::new().meta(meta::OIFNAME, R1).in_set("routed", R1).verdict(Verdict::Accept))
        .rule("forward", &to_bridge().verdict(Verdict::Drop));
    apart(batch);

    // Masquerade connections from a container to a published port (hairpin NAT). Otherwise the
    // target container would reply directly over the bridge, and the client would see a reply from
    // an unexpected address.
    batch
        .rule(
            "postrouting",
            &Rule::new()
                .ct_any(ct::STATUS, ct::DNAT)
                .family(IPV4)
                .header_in(SOURCE4, "nets4")
                .header_in(DESTINATION4, "nets4")
                .masquerade(),
        )
        .rule(
            "postrouting",
            &Rule::new()
                .ct_any(ct::STATUS, ct::DNAT)
                .family(IPV6)
                .header_in(SOURCE6, "nets6")
                .header_in(DESTINATION6, "nets6")
                .masquerade(),
        )
        .rule("postrouting", &to_bridge().loopback4(SOURCE4).masquerade());
    // Rewrite the source address of traffic that leaves the host. If the map `sources4` or
    // `sources6` has an address for the outgoing interface, SNAT to that address. Otherwise fall
    // back to `masquerade`. The node and one monitor maintain these maps.
    let leaves = |rule: Rule| rule.meta(meta::OIFNAME, R1).not_in_set("bridges", R1);
    let out4 = || leaves(v4().header_in(SOURCE4, "masq4"));
    let out6 = || leaves(v6().header_in(SOURCE6, "masq6"));
    batch
        .rule("postrouting", &out4().map("sources4", R1, R1).snat(IPV4, R1))
        .rule("postrouting", &out6().map("sources6", R1, R1).snat(IPV6, R1))
        .rule("postrouting", &out4().masquerade())
        .rule("postrouting", &out6().masquerade());
}

/// Blocks forwarding between the host's own interfaces, so that enabling IP forwarding does not
/// turn the host into a router. Connections that use NAT stay allowed, because someone configured
/// them deliberately, for example for a hotspot or for virtual machines.
///
/// Source NAT shows only after routing. The rules there use no mark or priority of the packet,
/// because other programs change those.
fn apart(batch: &mut Batch<'_>) {
    // This host's own packets can have an incoming interface too, such as their tunnel.
    batch
        .rule("apart", &Rule::new().ct_any(ct::STATE, ct::ESTABLISHED_RELATED).verdict(Verdict::Accept))
        .rule("apart", &Rule::new().has_socket().verdict(Verdict::Accept))
        .rule("apart", &Rule::new().claims_this_host().verdict(Verdict::Accept))
        .rule("apart", &Rule::new().verdict(Verdict::Jump("transit")));
    // The kernel refuses a forged local source only in IPv4.
    batch.rule("forward", &Rule::new().family(IPV6).claims_this_host().verdict(Verdict::Jump("transit")));
    let source =
        |family, (offset, _): (u32, u32), length| Rule::new().family(family).network_header(offset, length, R1);
    let exempt = [
        Rule::new().ct_any(ct::STATUS, ct::NAT),
        // A frame between the ports of a bridge has no incoming interface after routing.
        Rule::new().meta(meta::IIF, R1).equals(R1, &[0; 4]),
        Rule::new().interface(meta::OIFNAME, "lo"),
        Rule::new().interface_prefix(meta::IIFNAME, BRIDGE_PREFIX),
        Rule::new().interface_prefix(meta::OIFNAME, BRIDGE_PREFIX),
        Rule::new().meta(meta::IIFNAME, R1).in_set("bridges", R1),
        Rule::new().meta(meta::OIFNAME, R1).in_set("bridges", R1),
        Rule::new().meta(meta::IIFNAME, R1).meta(meta::OIFNAME, R2).in_set("same", R1),
        // The kernel forwards no unspecified source, and no link-local one of IPv6.
        source(IPV4, SOURCE4, 4).equals(R1, &[0; 4]),
        source(IPV6, SOURCE6, 16).equals(R1, &[0; 16]),
        source(IPV6, SOURCE6, 2).mask(R1, &[0xff, 0xc0]).equals(R1, &[0xfe, 0x80]),
    ];
    for rule in exempt {
        batch.rule("transit", &rule.verdict(Verdict::Return));
    }
    for (family, blocked, known) in [(IPV4, "apart4", "others4"), (IPV6, "apart6", "others6")] {
        let from = |set: &str| Rule::new().family(family).meta(meta::IIFNAME, R1).in_set(set, R1);
        batch.rule("transit", &from(blocked).verdict(Verdict::Drop));
        batch.rule("transit", &from(known).verdict(Verdict::Return));
    }
    // The interface has appeared after shoal enabled forwarding.
    batch.rule("transit", &Rule::new().meta(meta::NFPROTO, R1).in_set("apart-families", R1).verdict(Verdict::Drop));
}

/// Names of the host interfaces to isolate from each other, recorded before shoal enabled
/// forwarding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForeignInterfaces {
    /// All interfaces except shoal's own. Empty if shoal has not enabled forwarding.
    pub(crate) all: Vec<String>,
    /// The interfaces in `all` that did not forward packets before shoal enabled forwarding. The
    /// firewall blocks forwarding for packets that arrive on one of these, or on a later interface.
    pub(crate) from: Vec<String>,
}

/// Returns the nftables set entries that block forwarding between host interfaces, grouped by set
/// name.
///
/// Each interface may still forward to itself, because with br_netfilter traffic between the ports
/// of a bridge also passes the `forward` chain.
pub(crate) fn apart_elements(apart: &ForeignInterfaces, ipv6: bool) -> [(&'static str, Vec<Element>); 4] {
    let keys = |names: &[String]| names.iter().map(|name| Element::key(ifname(name))).collect();
    let pairs = apart.all.iter().map(|name| Element::key([ifname(name), ifname(name)].concat())).collect();
    let (from, to) = if ipv6 { ("apart6", "others6") } else { ("apart4", "others4") };
    let family = (!apart.all.is_empty()).then(|| Element::key(vec![if ipv6 { IPV6 } else { IPV4 }]));
    [("apart-families", Vec::from_iter(family)), (from, keys(&apart.from)), (to, keys(&apart.all)), ("same", pairs)]
}

/// Returns the nftables set entries for a network's bridge and subnets, grouped by set name.
pub(crate) fn network_elements(rules: &NetworkRules) -> Vec<(&'static str, Vec<Element>)> {
    let name = ifname(&rules.bridge);
    let pair = [name.clone(), name.clone()].concat();
    let mut elements = vec![("bridges", vec![Element::key(name.clone())]), ("same", vec![Element::key(pair)])];
    if rules.internal {
        elements.push(("internal", vec![Element::key(name.clone())]));
    }
    if rules.routed {
        elements.push(("routed", vec![Element::key(name)]));
    }
    for subnet in &rules.subnets {
        let (nets, masq) = if subnet.addr().is_ipv4() { ("nets4", "masq4") } else { ("nets6", "masq6") };
        let end = after(subnet.broadcast());
        elements.push((nets, Element::range(octets(subnet.network()), end.clone())));
        if rules.masquerade && !rules.internal {
            elements.push((masq, Element::range(octets(subnet.network()), end)));
        }
    }
    elements
}

/// Returns the bytes of `address + 1`, for use as the exclusive end of an nftables range. Returns
/// `None` on overflow.
pub(super) fn after(address: IpAddr) -> Option<Vec<u8>> {
    match address {
        IpAddr::V4(address) => u32::from(address).checked_add(1).map(|next| next.to_be_bytes().to_vec()),
        IpAddr::V6(address) => u128::from(address).checked_add(1).map(|next| next.to_be_bytes().to_vec()),
    }
}

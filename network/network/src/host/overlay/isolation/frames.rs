//! The table `bridge shoal-mesh`, which exists while a local container is on another network than
//! `mesh`. Such a container is called separated here.
//!
//! The rules know ports by name, because matching on a bridge needs a further kernel module.

use super::{ICMPV6, accept, discard, filter, group, icmp, named, one_per_group};
use crate::Subnet;
use crate::host::exceptions::listable;
use crate::host::overlay::guard::{V4, V6, Version};
use crate::overlay::Wanted;
use crate::plan::PORT_GROUP;
use container::overlay::{Isolated, NETWORK, range_of};
use ipnet::IpNet;
use kernel::nftables::{Data, Element, Kind, R1, R2, Rule, Ruleset, Type, Verdict, ifname, meta, octets, part};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The priority of frames to the bridge's own address. The inet table checks them, but br_netfilter
/// bridges them to their new destination after DNAT.
const ROUTED: u32 = 0x7368_6f72;
const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
/// The kernel removes one VLAN tag before the filter runs. A second one would hide the source.
const VLAN: [u16; 2] = [0x8100, 0x88a8];
/// The offsets of the addresses in an Ethernet header, and of the sender's IP address in ARP.
const TO_MAC: u32 = 0;
const FROM_MAC: u32 = 6;
const ARP_SENDER: u32 = 14;
/// The offset of the address in a neighbour advertisement.
const TARGET: u32 = 8;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const LINK_LOCAL4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16);
/// The block of link-local addresses, given by the one that every bridge has.
const LINK_LOCAL6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1)), 10);

fn of_type(ether_type: u16) -> Rule {
    Rule::new().meta(meta::PROTOCOL, R1).equals(R1, &ether_type.to_be_bytes())
}

/// A field in which a frame claims an IP address for its sender.
#[derive(Clone, Copy)]
enum Claim {
    Source4,
    Arp,
    Source6,
    Advertisement,
}

impl Claim {
    fn version(self) -> &'static Version {
        if matches!(self, Self::Source4 | Self::Arp) { &V4 } else { &V6 }
    }

    /// Starts a rule that matches the frames with this field.
    fn frames(self) -> Rule {
        match self {
            Self::Source4 => of_type(IPV4),
            Self::Arp => of_type(ARP),
            Self::Source6 => of_type(IPV6),
            Self::Advertisement => icmp(of_type(IPV6), ICMPV6, NEIGHBOUR_ADVERTISEMENT),
        }
    }

    /// Starts a rule that loads this field into `R2`.
    fn load(self) -> Rule {
        match self {
            Self::Source4 => self.frames().network_header(V4.source, 4, R2),
            Self::Arp => self.frames().network_header(ARP_SENDER, 4, R2),
            Self::Source6 => self.frames().network_header(V6.source, 16, R2),
            // Only the jump to the chain matches the frames. After a match in the same rule, some
            // versions of `nft` take the field for an address and others for an integer.
            Self::Advertisement => Rule::new().transport_header(TARGET, 16, R2),
        }
    }

    /// Returns the end of the names of this field's sets, and its type in them.
    fn sets(self) -> (&'static str, Type) {
        match self {
            Self::Advertisement => ("advertised", listable(Type::transport_bytes(TARGET, 16), V6.address)),
            _ => (self.version().hosted, self.version().address),
        }
    }

    fn within(self, subnet: IpNet) -> Rule {
        self.load().mask(R2, &octets(subnet.netmask())).equals(R2, &octets(subnet.network()))
    }
}

pub(super) fn rules(wanted: &Wanted) -> Ruleset {
    let containers = &wanted.isolation.containers;
    let mut rules = Ruleset::default();
    let port = |own: &Isolated| Element::key(ifname(&own.port));
    rules.set("ports", Type::IFNAME, Kind::Set, containers.iter().map(port));
    let pairs = containers.iter().map(|own| Element::key([ifname(&own.port), part(&own.mac)].concat()));
    rules.set("port-macs", Type::concat(&[Type::IFNAME, Type::ETHER_ADDR]), Kind::Set, pairs);
    rules.set("macs", Type::ETHER_ADDR, Kind::Set, containers.iter().map(|own| Element::key(own.mac.into())));
    let networks = containers.iter().flat_map(|own| &own.networks).map(String::as_str).chain([NETWORK]);
    for network in networks.collect::<BTreeSet<_>>() {
        let members = containers.iter().filter(|own| own.networks.contains(network));
        rules.set(&named("network", [network]), Type::IFNAME, Kind::Set, members.map(port));
    }
    sources(&mut rules, wanted);
    forwarding(&mut rules, containers);
    rules
}

/// Adds the rules that drop frames with a forged source.
fn sources(rules: &mut Ruleset, wanted: &Wanted) {
    let Wanted { local, isolation, .. } = wanted;
    let from_port = || Rule::new().meta(meta::IIFNAME, R1);
    let mut first = vec![
        is_routed().meta_set_value(meta::PRIORITY, 0),
        accept(
            Rule::new()
                .meta(meta::IIFGROUP, R1)
                .differs(R1, &PORT_GROUP.to_ne_bytes())
                .meta(meta::IIFNAME, R1)
                .not_in_set("ports", R1),
        ),
        Rule::new().link_header(TO_MAC, 6, R1).equals(R1, &local.bridge_mac).meta_set_value(meta::PRIORITY, ROUTED),
        discard(of_type(VLAN[0])),
        discard(of_type(VLAN[1])),
        discard(from_port().in_set("ports", R1).link_header(FROM_MAC, 6, R2).not_in_set("port-macs", R1)),
        discard(from_port().not_in_set("ports", R1).link_header(FROM_MAC, 6, R1).in_set("macs", R1)),
    ];
    let gateways = local.subnets().map(|subnet| Subnet::new(subnet).gateway).chain([LINK_LOCAL6.addr()]);
    let gateways: Vec<IpAddr> = gateways.collect();
    for (index, claim) in [Claim::Source4, Claim::Arp, Claim::Source6, Claim::Advertisement].into_iter().enumerate() {
        let version = claim.version();
        let has = |address: &IpAddr| Version::of(*address).family == version.family;
        let (suffix, key) = claim.sets();
        let owned = format!("port-{suffix}");
        let taken = format!("taken-{suffix}");
        let each = || {
            isolation
                .containers
                .iter()
                .flat_map(|own| own.addresses.iter().copied().filter(has).map(move |address| (own, address)))
        };
        let pairs = each().map(|(own, address)| Element::key([ifname(&own.port), octets(address)].concat()));
        rules.set(&owned, Type::concat(&[Type::IFNAME, key]), Kind::Set, pairs);
        let addresses = each().map(|(_, address)| address).chain(gateways.iter().copied().filter(has));
        rules.set(&taken, key, Kind::Set, addresses.map(|address| Element::key(octets(address))));

        let pass = |rule: Rule| rule.verdict(Verdict::Return);
        let mut chain = vec![
            pass(claim.load().meta(meta::IIFNAME, R1).in_set(&owned, R1)),
            discard(claim.load().in_set(&taken, R2)),
        ];
        let unspecified = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].map(IpNet::from);
        let free = [LINK_LOCAL4, LINK_LOCAL6].into_iter().chain(unspecified).filter(|block| has(&block.addr()));
        chain.extend(free.map(|block| pass(claim.within(block))));
        chain.push(discard(claim.load().meta(meta::IIFNAME, R1).in_set("ports", R1)));
        // The other ports may use any address that belongs to no container elsewhere in the mesh.
        let own = local.subnets().find(|subnet| has(&subnet.addr()));
        chain.extend(own.map(|subnet| pass(claim.within(subnet))));
        let foreign = own.map(|subnet| range_of(subnet.addr())).into_iter().chain(isolation.subnets.iter().copied());
        chain.extend(foreign.filter(|subnet| has(&subnet.addr())).map(|subnet| discard(claim.within(subnet))));
        let name = format!("claim-{index}");
        first.push(claim.frames().verdict(Verdict::Jump(&name)));
        rules.chain(&name, None, chain);
    }
    // After DNAT, br_netfilter can bridge a routed frame without passing the input hook.
    first.push(is_routed().verdict(Verdict::Jump("to-host")));
    rules.chain("prerouting", filter(0, -300), first);
    rules.chain("input", filter(1, -200), [Rule::new().verdict(Verdict::Jump("to-host"))]);
    rules.chain("to-host", None, to_host());
}

/// Returns the rules for the frames that the host receives or routes. The inet table knows a
/// separated container by its own addresses, so a link-local source must stay on the bridge.
fn to_host() -> Vec<Rule> {
    let mut rules = vec![accept(Rule::new().meta(meta::IIFNAME, R1).not_in_set("ports", R1))];
    for kind in [NEIGHBOUR_SOLICITATION, NEIGHBOUR_ADVERTISEMENT] {
        rules.push(accept(icmp(of_type(IPV6), ICMPV6, kind)));
    }
    for claim in [Claim::Source4, Claim::Source6] {
        let owned = format!("port-{}", claim.version().hosted);
        rules.push(discard(claim.load().meta(meta::IIFNAME, R1).not_in_set(&owned, R1)));
    }
    rules
}

fn is_routed() -> Rule {
    Rule::new().meta(meta::PRIORITY, R1).equals(R1, &ROUTED.to_ne_bytes())
}

/// Adds the rules that pass frames only between the ports of a common network.
fn forwarding(rules: &mut Ruleset, containers: &BTreeSet<Isolated>) {
    let to_port = || Rule::new().meta(meta::OIFNAME, R1);
    let to_network = |network: &str| accept(to_port().in_set(&named("network", [network]), R1));
    let to_unlisted = || accept(to_port().not_in_set("ports", R1));
    for own in one_per_group(containers) {
        let shared = own.networks.iter().map(|network| to_network(network));
        let mesh = own.networks.contains(NETWORK).then(to_unlisted);
        rules.chain(&group("from", own), None, shared.chain(mesh).chain([discard(Rule::new())]));
    }
    let jump =
        |own: &Isolated| Element { key: ifname(&own.port), data: Data::Jump(group("from", own)), range_end: false };
    rules.set("from", Type::IFNAME, Kind::VerdictMap, containers.iter().map(jump));
    let forward = [
        accept(is_routed()),
        Rule::new().meta(meta::IIFNAME, R1).map("from", R1, 0),
        to_unlisted(),
        to_network(NETWORK),
        discard(Rule::new()),
    ];
    rules.chain("forward", filter(2, -200), forward);
    // A bridge that has forgotten an address floods its frames to all ports.
    let flooded = [
        accept(Rule::new().link_header(TO_MAC, 1, R1).mask(R1, &[1]).equals(R1, &[1])),
        accept(to_port().link_header(TO_MAC, 6, R2).in_set("port-macs", R1)),
        discard(to_port().in_set("ports", R1)),
        discard(Rule::new().link_header(TO_MAC, 6, R1).in_set("macs", R1)),
    ];
    rules.chain("postrouting", filter(4, -200), flooded);
}

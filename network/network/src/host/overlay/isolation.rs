//! The filters that keep overlay networks apart. All networks share one bridge and one tunnel, and
//! a packet passes only between two addresses that are on a common network.
//!
//! The table `inet shoal-mesh` checks routed packets, when they leave a local container and again
//! when they arrive from a peer. The table `bridge shoal-mesh` ([`frames`]) checks the frames
//! between local containers, and ties each address to its port. A local container that neither
//! table lists is on `mesh` alone.

pub(super) mod connections;
mod egress;
mod frames;

use super::guard::Version;
use crate::overlay::{DEVICE, Local, TABLE, Wanted};
use crate::{Subnet, plan};
use container::overlay::{Isolated, Isolation, NETWORK, range_of};
use ipnet::IpNet;
use kernel::nftables::{Batch, Data, Element, Hook, Kind, R1, R32, Rule, Ruleset, Type, Verdict, ct, meta, octets};
use std::collections::BTreeSet;
use std::net::IpAddr;

const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

/// Adds the changes from `before` to `wanted`. Returns true if the bridge table exists afterwards.
/// The batch must get no further operations.
pub(super) fn change(batch: &mut Batch<'_>, before: Option<&Wanted>, wanted: &Wanted) -> bool {
    let needs_table = |state: &Wanted| !state.isolation.containers.is_empty();
    if before.is_some_and(|before| {
        (&before.isolation, &before.services.subnets) == (&wanted.isolation, &wanted.services.subnets)
    }) {
        return needs_table(wanted);
    }
    packets(wanted).write(&before.map(packets).unwrap_or_default(), batch);
    let before = before.filter(|before| needs_table(before));
    // Hosts that separate no containers do not need the bridge family.
    if before.is_some() || needs_table(wanted) {
        batch.in_bridge_family();
        if before.is_none() || !needs_table(wanted) {
            batch.table(false).table_remove();
        }
    }
    if needs_table(wanted) {
        batch.table(false);
        frames::rules(wanted).write(&before.map(frames::rules).unwrap_or_default(), batch);
    }
    needs_table(wanted)
}

/// Prepares [`change`] for a pair of states that list only the entries `old` and `new`, which
/// replace each other in `applied`. Returns the containers that both states need as well: one for
/// each chain that stays. Returns `None` if the change affects routes, or needs a new set.
pub(super) fn neighbours(applied: &Isolation, old: &Isolation, new: &Isolation) -> Option<Vec<Isolated>> {
    if old == new {
        return Some(Vec::new());
    }
    let is_used =
        |network: &String| network == NETWORK || applied.containers.iter().any(|own| own.networks.contains(network));
    // The route to an address in a network's subnet names the local container that has it.
    let moves_route = old.owners != new.owners || (!new.owners.is_empty() && old.containers != new.containers);
    if moves_route || !new.containers.iter().flat_map(|own| &own.networks).all(is_used) {
        return None;
    }
    let mut groups = BTreeSet::new();
    let staying = applied.containers.difference(&old.containers);
    Some(staying.filter(|own| groups.insert((&own.networks, &own.project))).cloned().collect())
}

/// Removes the bridge table of an earlier process. It is no error if the kernel lacks the family.
pub(super) fn remove_bridge_table() {
    let mut batch = Batch::new(TABLE);
    batch.in_bridge_family().table_remove();
    let _ = super::commit(batch, "remove table bridge shoal-mesh");
}

/// Returns the name of a set or chain that belongs to `parts`. Network names may be too long.
///
/// The hash is cryptographic, or a project could name a network so that it gets another's set.
fn named<'a>(prefix: &str, parts: impl IntoIterator<Item = &'a str>) -> String {
    let digest = oci::Digest::sha256(Vec::from_iter(parts).join("\0").as_bytes());
    format!("{prefix}-{}", &digest.hex()[..24])
}

/// Returns the name of a chain that all containers with the same networks share.
fn group(prefix: &str, container: &Isolated) -> String {
    named(prefix, container.networks.iter().map(String::as_str))
}

/// Returns one container for each [`group`], so that its chains are built once.
fn one_per_group(containers: &BTreeSet<Isolated>) -> impl Iterator<Item = &Isolated> {
    let mut groups = BTreeSet::new();
    containers.iter().rev().filter(move |own| groups.insert(&own.networks))
}

fn filter(number: u32, priority: i32) -> Option<Hook> {
    Some(Hook { kind: "filter", number, priority })
}

fn accept(rule: Rule) -> Rule {
    rule.verdict(Verdict::Accept)
}

fn discard(rule: Rule) -> Rule {
    rule.verdict(Verdict::Drop)
}

/// Returns the rules for routed packets.
fn packets(wanted: &Wanted) -> Ruleset {
    let Wanted { local, isolation, .. } = wanted;
    let mut rules = Ruleset::default();
    if !isolation.is_needed {
        return rules;
    }
    // Replies pass. The other direction is always checked, so leaving a network ends connections.
    let mut first = vec![
        accept(Rule::new().ct_any(ct::STATE, ct::RELATED)),
        accept(Rule::new().ct(ct::DIRECTION, R1).equals(R1, &[1])),
    ];
    let replies = first.clone();
    for subnet in local.subnets() {
        let family = Family { wanted, subnet, version: Version::of(subnet.addr()) };
        family.add(&mut rules);
        family.add_egress(&mut rules, &replies);
        family.add_connection_shares(&mut rules);
        let rule = || family.version.rule();
        first.extend([
            rule().interface(meta::IIFNAME, &local.bridge).verdict(Verdict::Jump(&family.name("departure"))),
            rule().interface_prefix(meta::IIFNAME, DEVICE).verdict(Verdict::Jump(&family.name("arrival"))),
        ]);
    }
    // This runs after conntrack and before DNAT, so it sees the virtual address of a service.
    rules.chain("networks", filter(0, -145), first);
    if !isolation.subnets.is_empty() {
        own_subnets(&mut rules, local, isolation);
    }
    rules
}

/// Builds the rules of one IP version.
struct Family<'a> {
    wanted: &'a Wanted,
    /// The subnet of this node's containers.
    subnet: IpNet,
    version: &'static Version,
}

impl Family<'_> {
    fn name(&self, stem: &str) -> String {
        format!("{stem}-{}", if self.subnet.addr().is_ipv4() { 4 } else { 6 })
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.subnet.addr().is_ipv4()
    }

    fn source(&self) -> Rule {
        self.version.rule().network_header(self.version.source, self.version.length, R1)
    }

    fn destination(&self) -> Rule {
        self.version.rule().network_header(self.version.destination, self.version.length, R1)
    }

    fn to(&self, subnet: IpNet) -> Rule {
        self.version.rule().within(self.version.destination, subnet)
    }

    fn members(&self, network: &str) -> String {
        self.name(&named("network", [network]))
    }

    fn add(&self, rules: &mut Ruleset) {
        let Isolation { networks, containers, .. } = &self.wanted.isolation;
        let mut set = |name: String, addresses: &mut dyn Iterator<Item = &IpAddr>| {
            let keys = addresses.filter(|address| self.has(**address)).map(|address| Element::key(octets(*address)));
            rules.set(&name, self.version.address, Kind::Set, keys);
        };
        set(self.name("known"), &mut networks.values().flatten());
        set(self.name("separated"), &mut containers.iter().flat_map(|own| &own.addresses));
        let used = containers.iter().flat_map(|own| &own.networks).map(String::as_str).chain([NETWORK]);
        for network in used.collect::<BTreeSet<_>>() {
            set(self.members(network), &mut networks.get(network).into_iter().flatten());
        }
        for side in ["from", "to"] {
            let jumps = containers.iter().flat_map(|own| {
                let data = Data::Jump(self.name(&group(side, own)));
                let addresses = own.addresses.iter().filter(|address| self.has(**address));
                addresses.map(move |address| Element { key: octets(*address), data: data.clone(), range_end: false })
            });
            rules.set(&self.name(side), self.version.address, Kind::VerdictMap, jumps);
        }
        for own in one_per_group(containers) {
            rules.chain(&self.name(&group("from", own)), None, self.leaving(&own.networks, own.is_internal));
            rules.chain(&self.name(&group("to", own)), None, self.arriving(&own.networks));
        }
        let mesh = BTreeSet::from([NETWORK.to_owned()]);
        let departure = [self.source().map(&self.name("from"), R1, 0)];
        let probes = super::probes::to_endpoint(self.subnet).map(|rule| {
            let to = rule.network_header(self.version.destination, self.version.length, R1);
            accept(to.not_in_set(&self.name("known"), R1))
        });
        let departure = departure.into_iter().chain(probes.clone());
        rules.chain(&self.name("departure"), None, departure.chain(self.leaving(&mesh, false)));
        self.add_unknown(rules);
        let arrival = [
            self.source().not_in_set(&self.name("known"), R1).verdict(Verdict::Jump(&self.name("unknown"))),
            accept(self.version.to_published()),
            // The chain `unwrapped` admits only the proxy's ports at the gateway.
            accept(self.to(Subnet::new(self.subnet).gateway.into())),
            self.destination().map(&self.name("to"), R1, 0),
        ];
        rules.chain(&self.name("arrival"), None, arrival.into_iter().chain(probes).chain(self.arriving(&mesh)));
    }

    /// Adds the chain for arriving packets whose source is on no network. A packet that returns
    /// from the chain reaches only published ports.
    fn add_unknown(&self, rules: &mut Ruleset) {
        let trusted = self.wanted.isolation.trusted.iter().map(IpNet::network).filter(|address| self.has(*address));
        rules.set(&self.name("trusted"), self.version.address, Kind::Set, trusted.map(octets).map(Element::key));
        let host_bits = octets(self.subnet.hostmask());
        let chain = [
            // A member has checked its own container, which this node has not heard of yet.
            accept(self.source().mask(R1, &octets(self.subnet.netmask())).in_set(&self.name("trusted"), R1)),
            // The chain `unwrapped` limits hosts and outside clients to published ports and pings.
            accept(self.source().mask(R1, &host_bits).equals(R1, &vec![0; host_bits.len()])),
            self.version.rule().within(self.version.source, range_of(self.subnet.addr())).verdict(Verdict::Return),
            accept(Rule::new()),
        ];
        rules.chain(&self.name("unknown"), None, chain);
    }

    /// Returns the rules for the packets that a container on `networks` sends.
    fn leaving(&self, networks: &BTreeSet<String>, is_internal: bool) -> Vec<Rule> {
        let Wanted { isolation, services, .. } = self.wanted;
        let of_family = |subnet: &&IpNet| self.has(subnet.addr());
        let shared = networks.iter().map(|network| accept(self.destination().in_set(&self.members(network), R1)));
        let mut rules: Vec<Rule> = shared.collect();
        let gateway = || self.to(Subnet::new(self.subnet).gateway.into());
        if networks.contains(NETWORK) {
            rules.push(accept(
                self.to(self.subnet)
                    .network_header(self.version.destination, self.version.length, R1)
                    .not_in_set(&self.name("separated"), R1),
            ));
        }
        rules.push(discard(self.destination().in_set(&self.name("known"), R1)));
        // A later chain refuses connections to unused virtual addresses.
        rules.extend(services.subnets.iter().filter(of_family).map(|subnet| accept(self.to(*subnet))));
        if is_internal {
            rules.push(accept(gateway().transport_header(2, 2, R1).equals(R1, &53_u16.to_be_bytes())));
            rules.extend(self.neighbour_discovery());
            rules.push(discard(Rule::new()));
            return rules;
        }
        rules.push(accept(gateway()));
        rules.extend(self.neighbour_discovery());
        let inside = isolation.subnets.iter().filter(of_family).copied().chain([range_of(self.subnet.addr())]);
        rules.extend(inside.map(|subnet| discard(self.to(subnet))));
        rules.push(accept(Rule::new()));
        rules
    }

    /// Returns the rules that let solicitations and advertisements pass. They are never routed.
    fn neighbour_discovery(&self) -> impl Iterator<Item = Rule> {
        let kinds = [135, 136].into_iter().filter(|_| self.subnet.addr().is_ipv6());
        let on_link = |to: &'static str| to.parse().ok();
        let destinations =
            ["ff02::/16", "fe80::/10"].into_iter().filter_map(on_link).chain([Subnet::new(self.subnet).gateway.into()]);
        kinds.flat_map(move |kind| destinations.clone().map(move |to| accept(icmp(self.to(to), ICMPV6, kind))))
    }

    /// Returns the rules for the packets from peers to a container on `networks`.
    fn arriving(&self, networks: &BTreeSet<String>) -> Vec<Rule> {
        let shared = networks.iter().map(|network| accept(self.source().in_set(&self.members(network), R1)));
        shared.chain([discard(Rule::new())]).collect()
    }
}

fn icmp(rule: Rule, protocol: u8, kind: u8) -> Rule {
    rule.protocol(protocol).transport_header(0, 1, R1).equals(R1, &[kind])
}

/// Adds the rules for networks with their own subnets, which this host routes address by address.
fn own_subnets(rules: &mut Ruleset, local: &Local, isolation: &Isolation) {
    let to_outside = |version: &Version| {
        let from_bridge = version.rule().interface(meta::IIFNAME, &local.bridge);
        from_bridge.meta(meta::OIFNAME, R1).differs(R1, plan::BRIDGE_PREFIX.as_bytes())
    };
    let mut unserved = Vec::new();
    let mut translated = Vec::new();
    for subnet in &isolation.subnets {
        let version = Version::of(subnet.addr());
        unserved.push(to_outside(version).within(version.destination, *subnet).reject());
        let leaving = version.rule().meta(meta::OIFNAME, R1).differs(R1, plan::BRIDGE_PREFIX.as_bytes());
        translated.push(leaving.within(version.source, *subnet).masquerade());
    }
    // Replies must pass this host to be translated back. They would not if the client is the
    // chosen replica itself, or uses its address on the bridge.
    for subnet in local.subnets() {
        let version @ Version { source, destination, length, .. } = Version::of(subnet.addr());
        let name = format!("{}-pairs", version.hosted);
        let hosted = isolation.owners.iter().filter(|(_, owner)| **owner == local.subnet).map(|(address, _)| *address);
        let pairs = hosted.filter(|address| address.is_ipv4() == subnet.addr().is_ipv4());
        let key = Type::concat(&[version.address, version.address]);
        rules.set(&name, key, Kind::Set, pairs.map(|address| Element::key(octets(address).repeat(2))));
        let balanced = || version.rule().ct_any(ct::STATUS, ct::DNAT);
        let pair =
            balanced().network_header(*source, *length, R32).network_header(*destination, *length, R32 + length / 4);
        translated.push(pair.in_set(&name, R1).masquerade());
        translated
            .push(balanced().within(*source, subnet).header_in((*destination, *length), version.hosted).masquerade());
    }
    let redirect =
        |(protocol, kind)| discard(icmp(Rule::new().interface(meta::OIFNAME, &local.bridge), protocol, kind));
    rules.chain("subnets-unserved", filter(2, -10), unserved);
    rules.chain("subnets-translated", Some(Hook { kind: "nat", number: 4, priority: 98 }), translated);
    rules.chain("subnets-redirects", filter(3, 0), [(ICMP, 5), (ICMPV6, 137)].map(redirect));
}

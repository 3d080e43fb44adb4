//! Limits the containers of projects to their networks, the internet, the resolver and the routes.
//!
//! Source NAT would make a container look like its host to the proxy of another member. So a
//! connection to a member goes through the overlay to that member's gateway address instead, where
//! only the proxy's ports are open.

use super::{Family, accept, discard, filter, named};
use crate::Subnet;
use crate::host::overlay::guard::{TCP, TO_PORT, Version, to_proxy};
use container::overlay::{Egress, is_public, private_blocks};
use ipnet::IpNet;
use kernel::nftables::{Data, Element, Hook, Kind, R1, R32, Rule, Ruleset, Type, Verdict, ct, meta, octets};
use std::net::IpAddr;

/// Multicast and broadcast, which are never routed. With br_netfilter, they pass these rules on
/// their way to other containers.
const GROUPS: [&str; 3] = ["224.0.0.0/4", "255.255.255.255/32", "ff00::/8"];

impl Family<'_> {
    /// Adds the sets and chains for projects. `replies` accept the answers to incoming connections.
    pub(super) fn add_egress(&self, rules: &mut Ruleset, replies: &[Rule]) {
        self.add_hosts(rules);
        self.add_projects(rules);
        let confined = || {
            let local = self.version.rule().interface(meta::IIFNAME, &self.wanted.local.bridge);
            local.header_in((self.version.source, self.version.length), &self.name("confined"))
        };
        rules.chain(&self.name("project"), None, replies.iter().cloned().chain(self.policy()));
        // This runs after the chain `networks` and before DNAT.
        rules.chain(&self.name("egress"), filter(0, -144), [confined().verdict(Verdict::Jump(&self.name("project")))]);

        let redirect = self.pair(confined()).not_in_set(&self.name("direct"), R1);
        let redirect = redirect.network_header(self.version.destination, self.version.length, R1);
        let redirect = redirect.map(&self.name("gateways"), R1, R1).dnat_address(self.version.family, R1);
        rules.chain(&self.name("egress-routes"), Some(Hook { kind: "nat", number: 0, priority: -103 }), [redirect]);

        let groups = self.blocks(&GROUPS).into_iter();
        let groups = groups.map(|block| discard(confined().within(self.version.destination, block)));
        rules.chain(&self.name("egress-groups"), filter(1, -10), self.neighbour_discovery().chain(groups));
    }

    fn blocks(&self, texts: &[&str]) -> Vec<IpNet> {
        let all = texts.iter().map(|text| text.parse::<IpNet>().expect("the constant is a subnet"));
        all.filter(|block| self.has(block.addr())).collect()
    }

    /// Extends `rule` to load the source and the destination as one key.
    fn pair(&self, rule: Rule) -> Rule {
        let Version { source, destination, length, .. } = *self.version;
        rule.network_header(source, length, R32).network_header(destination, length, R32 + length / 4)
    }

    fn add_hosts(&self, rules: &mut Ruleset) {
        let Egress { hosts, proxies, .. } = &self.wanted.isolation.egress;
        let address = self.version.address;
        let key = |host: &IpAddr| self.has(*host).then(|| Element::key(octets(*host)));
        rules.set(&self.name("hosts"), address, Kind::Set, hosts.iter().filter_map(key));
        rules.set(&self.name("proxies"), address, Kind::Set, proxies.keys().filter_map(key));
        let own = proxies.iter().filter(|(host, _)| self.has(**host));
        let gateways = own.map(|(host, subnet)| Element::value(octets(*host), octets(Subnet::new(*subnet).gateway)));
        rules.set(&self.name("gateways"), address, Kind::Map(address), gateways);
    }

    /// Adds the containers of projects, and the ranges that they may reach. No chain depends on a
    /// container, so a patch only changes elements.
    fn add_projects(&self, rules: &mut Ruleset) {
        let isolation = &self.wanted.isolation;
        let chain = |project: &str| self.name(&named("allowed", [project]));
        for (project, ranges) in &isolation.egress.allowed {
            let ranges = ranges.iter().filter(|range| self.has(range.addr()));
            rules.chain(&chain(project), None, ranges.map(|range| accept(self.to(*range))));
        }
        let is_single = |range: &&IpNet| self.has(range.addr()) && range.prefix_len() == range.max_prefix_len();
        let mut confined = Vec::new();
        let mut jumps = Vec::new();
        let mut direct = Vec::new();
        for own in &isolation.containers {
            let Some(project) = &own.project else { continue };
            for source in own.addresses.iter().copied().filter(|address| self.has(*address)) {
                confined.push(Element::key(octets(source)));
                let Some(ranges) = isolation.egress.allowed.get(project) else { continue };
                jumps.push(Element { key: octets(source), data: Data::Jump(chain(project)), range_end: false });
                let singles = ranges.iter().filter(is_single);
                direct.extend(singles.map(|to| Element::key([octets(source), octets(to.addr())].concat())));
            }
        }
        let address = self.version.address;
        rules.set(&self.name("confined"), address, Kind::Set, confined);
        rules.set(&self.name("allowed"), address, Kind::VerdictMap, jumps);
        rules.set(&self.name("direct"), Type::concat(&[address, address]), Kind::Set, direct);
    }

    /// Returns the rules for the packets that a container of a project sends.
    fn policy(&self) -> Vec<Rule> {
        // The chain `networks` has decided on containers and virtual addresses.
        let mut rules = vec![accept(self.destination().in_set(&self.name("known"), R1))];
        let services = self.wanted.services.subnets.iter().copied().filter(|subnet| self.has(subnet.addr()));
        rules.extend(services.chain(self.blocks(&GROUPS)).map(|block| accept(self.to(block))));
        rules.extend(self.neighbour_discovery());
        let gateway = self.to(Subnet::new(self.subnet).gateway.into());
        let to_member = || self.destination().in_set(&self.name("proxies"), R1).protocol(TCP);
        rules.extend([
            accept(gateway.transport_header(TO_PORT, 2, R1).equals(R1, &53_u16.to_be_bytes())),
            accept(self.pair(self.version.rule()).in_set(&self.name("direct"), R1)),
            accept(to_proxy(Rule::new().destined_here())),
            discard(Rule::new().destined_here()),
            // DNAT would not redirect any other packet.
            accept(to_member().ct_any(ct::STATE, ct::NEW)),
            accept(to_member().ct_any(ct::STATUS, ct::DNAT)),
            discard(self.destination().in_set(&self.name("hosts"), R1)),
            self.source().map(&self.name("allowed"), R1, 0),
        ]);
        let lans = self.wanted.isolation.egress.lans.iter().copied().filter(|lan| is_public(*lan));
        let closed = private_blocks().chain(lans).filter(|block| self.has(block.addr()));
        rules.extend(closed.map(|block| discard(self.to(block))));
        rules
    }
}

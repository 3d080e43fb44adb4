//! Translates the destination of a new connection to a random backend.
//!
//! All destinations with N backends share one map, keyed by the destination and a number below N,
//! and one rule. A chain or a map for each destination would make every transaction slow, because
//! the kernel finds sets by walking a list, and validates all reachable chains after each change.

use super::guard::Version;
use crate::host::exceptions::listable;
use kernel::nftables::{Element, Kind, R1, R32, Rule, Ruleset, Type, meta, octets, part};
use std::collections::BTreeMap;

/// A chain that balances one kind of destination in one IP version.
#[derive(Clone, Copy)]
pub(super) struct Balancer {
    pub(super) version: &'static Version,
    /// True if a destination has an address.
    pub(super) has_address: bool,
    /// True if a destination has a protocol and a port, and a backend has a port.
    pub(super) has_port: bool,
}

impl Balancer {
    /// Returns the name of the chain.
    pub(super) fn name(self) -> String {
        let kind = match (self.has_address, self.has_port) {
            (true, true) => "address-port",
            (true, false) => "address",
            (false, _) => "port",
        };
        format!("balance-{kind}{}", if self.version.length == 4 { 4 } else { 6 })
    }

    /// Returns the types of a destination's fields.
    pub(super) fn key(self) -> Vec<Type> {
        let port = self.has_port.then_some([Type::PROTOCOL, Type::PORT]).into_iter().flatten();
        self.has_address.then_some(self.version.address).into_iter().chain(port).collect()
    }

    /// Extends `rule` to load a packet's destination into `R1`. Also returns the next register.
    pub(super) fn load(self, mut rule: Rule) -> (Rule, u32) {
        let mut next = R32;
        if self.has_address {
            rule = rule.network_header(self.version.destination, self.version.length, R1);
            next += self.version.length / 4;
        }
        if self.has_port {
            rule = rule.meta(meta::L4PROTO, next).transport_header(2, 2, next + 1);
            next += 2;
        }
        (rule, next)
    }

    /// Adds the chain and its maps. Each destination is given as its key and its backends, of which
    /// those of the other IP version are skipped.
    pub(super) fn add<B: Iterator<Item = (std::net::IpAddr, u16)>>(
        self,
        rules: &mut Ruleset,
        destinations: impl Iterator<Item = (Vec<u8>, B)>,
    ) {
        let Version { family, address, length, .. } = *self.version;
        let mut maps: BTreeMap<u32, Vec<Element>> = BTreeMap::new();
        for (key, backends) in destinations {
            let backends = backends.filter(|(address, _)| Version::of(*address).family == family);
            let elements = (0u32..).zip(backends).map(|(number, (address, port))| {
                let port = if self.has_port { part(&port.to_be_bytes()) } else { Vec::new() };
                Element::value([&key[..], &number.to_ne_bytes()].concat(), [octets(address), port].concat())
            });
            let elements: Vec<Element> = elements.collect();
            if let Ok(count @ 1..) = u32::try_from(elements.len()) {
                maps.entry(count).or_default().extend(elements);
            }
        }
        let value = if self.has_port { Type::concat(&[address, Type::PORT]) } else { address };
        let mut chain = Vec::new();
        for (count, elements) in maps {
            let map = format!("{}-of-{count}", self.name());
            let (rule, next) = self.load(self.version.rule());
            let chosen = rule.random(count, next).map(&map, R1, R1);
            chain.push(if self.has_port {
                chosen.dnat(family, R1, R32 + length / 4)
            } else {
                chosen.dnat_address(family, R1)
            });
            let key = Type::concat(&[self.key(), vec![listable(Type::random(count), Type::MARK)]].concat());
            rules.set(&map, key, Kind::Map(value), elements);
        }
        rules.chain(&self.name(), None, chain);
    }
}

//! The parts of the mesh's names, indexed so that neither a change nor a lookup visits all of them.

use container::overlay::directory::{Client, Directory, Name, Zone};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

/// Something that a part can have.
#[derive(Hash)]
enum Key<'a> {
    Name { network: &'a str, name: &'a str },
    Client(&'a str),
    Stackless(&'a str),
    Declared(&'a str),
    Ipv6(&'a str),
    Hosts,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Index {
    parts: BTreeMap<u64, Directory>,
    /// Pairs of the hash of a [`Key`] and the number of a part that has it.
    keys: BTreeSet<(u64, u64)>,
    /// The number of parts with names on each network.
    networks: BTreeMap<String, usize>,
}

impl Index {
    /// Replaces or removes the part that is stored in `file`.
    pub(crate) fn set(&mut self, file: &str, part: Option<Directory>) {
        let number = hash(&file);
        if let Some(old) = self.parts.remove(&number) {
            for key in keys(&old) {
                self.keys.remove(&(hash(&key), number));
            }
            for network in old.zones.keys() {
                let count = self.networks.remove(network).filter(|count| *count > 1);
                self.networks.extend(count.map(|count| (network.clone(), count - 1)));
            }
        }
        if let Some(part) = part {
            self.keys.extend(keys(&part).map(|key| (hash(&key), number)));
            part.zones.keys().for_each(|network| *self.networks.entry(network.clone()).or_default() += 1);
            self.parts.insert(number, part);
        }
    }

    /// Returns the parts that may have `key`.
    fn candidates(&self, key: &Key<'_>) -> impl Iterator<Item = &Directory> + use<'_> {
        let key = hash(key);
        self.keys.range((key, 0)..=(key, u64::MAX)).filter_map(|(_, number)| self.parts.get(number))
    }

    /// Returns the meaning of a name, and the zone that holds its targets.
    pub(super) fn name(&self, network: &str, name: &str) -> Option<(&Name, &Zone)> {
        let mut zones = self.candidates(&Key::Name { network, name }).filter_map(|part| part.zones.get(network));
        zones.find_map(|zone| Some((zone.names.get(name)?, zone)))
    }

    pub(super) fn client(&self, container: &str) -> Option<&Client> {
        self.candidates(&Key::Client(container)).find_map(|part| part.clients.get(container))
    }

    pub(super) fn is_stackless(&self, domain: &str) -> bool {
        self.candidates(&Key::Stackless(domain)).any(|part| part.stackless.contains(domain))
    }

    pub(super) fn is_declared(&self, name: &str) -> bool {
        self.candidates(&Key::Declared(name)).any(|part| part.declared.contains(name))
    }

    /// Returns true if the names on `network` have IPv6 addresses. Most servers listen only on
    /// IPv4, and a client such as nginx takes each address for a server of its own.
    pub(super) fn has_ipv6(&self, network: &str) -> bool {
        self.candidates(&Key::Ipv6(network)).filter_map(|part| part.zones.get(network)).any(|zone| zone.has_ipv6)
    }

    /// Returns true if `address` is a public one of a host, or of a host's subnet.
    pub(super) fn is_near_hosts(&self, address: IpAddr) -> bool {
        self.candidates(&Key::Hosts).flat_map(|part| &part.hosts).any(|range| range.contains(&address))
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = &String> {
        self.networks.keys()
    }

    pub(super) fn zones<'a>(&'a self, network: &'a str) -> impl Iterator<Item = &'a Zone> {
        self.parts.values().filter_map(move |part| part.zones.get(network))
    }
}

fn keys(part: &Directory) -> impl Iterator<Item = Key<'_>> {
    let names = part.zones.iter().flat_map(|(network, zone)| zone.names.keys().map(|name| Key::Name { network, name }));
    let clients = part.clients.keys().map(|container| Key::Client(container));
    let declared = part.declared.iter().map(|name| Key::Declared(name));
    let hosts = (!part.hosts.is_empty()).then_some(Key::Hosts);
    let ipv6 = part.zones.iter().filter(|(_, zone)| zone.has_ipv6).map(|(network, _)| Key::Ipv6(network));
    names
        .chain(ipv6)
        .chain(hosts)
        .chain(clients)
        .chain(declared)
        .chain(part.stackless.iter().map(|domain| Key::Stackless(domain)))
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_moves_to_another_part_stays_known_and_nothing_remains_of_a_removed_part() {
        let zone = Zone { names: [("web".to_owned(), Name::default())].into(), ..Zone::default() };
        let part = Directory { zones: [("back".to_owned(), zone)].into(), ..Directory::default() };
        let mut index = Index::default();
        for (file, part) in [("one", Some(part.clone())), ("two", Some(part)), ("one", None)] {
            index.set(file, part);
            assert!(index.name("back", "web").is_some() && index.name("front", "web").is_none());
            assert!(index.networks().eq(["back"]));
        }
        index.set("two", None);
        assert!(index.keys.is_empty() && index.networks.is_empty());
    }
}

//! Resolves the names of local containers and mesh services, without I/O. A client sees only the
//! names on its own networks.
//!
//! A name is looked up among the aliases of the client's links, and then in this order:
//!
//! 1. The services and containers of the client's own stack or compose project. If its file
//!    declares the name, only step 4 follows.
//! 2. Containers on this host's own networks, starting with the resolver's.
//! 3. The other services and containers on the client's overlay networks.
//! 4. The upstream DNS servers. The caller performs this step.
//! 5. On the network `mesh`, names of the form `STACK_SERVICE` (see [`Outcome::Fallback`]).

mod index;
mod view;

use super::dns::{Answer, Code, Query, kind};
use super::resolv::EMBEDDED;
use super::{DEFAULT, Member, Project, split_link};
use container::overlay::{Memberships, NETWORK};
use index::Index;
use ipnet::IpNet;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use view::{Reach, View};

/// One container on one network.
#[derive(Debug, Clone)]
struct Entry {
    names: Vec<String>,
    /// The links to other containers, as `NAME[:ALIAS]`.
    links: Vec<String>,
    /// The name returned for PTR queries.
    canonical: String,
    /// Its overlay networks, if this is the network `mesh`.
    overlays: BTreeSet<String>,
    /// Its aliases and addresses on each of these.
    memberships: Memberships,
    project: Option<Project>,
    /// The project of the mesh to which it is confined.
    confined_to: Option<String>,
    addresses: Vec<IpAddr>,
    /// The container's DNS domain. When the container looks up `NAME`, `NAME.DOMAIN` is tried
    /// first.
    domain: String,
    /// True if this network gives the container a default gateway, and so a route to the outside.
    outward: bool,
    /// Upstream servers that replace the host's (`--dns`).
    dns: Vec<IpAddr>,
}

/// The containers attached to one network, indexed by DNS name.
#[derive(Debug, Clone, Default)]
struct Zone {
    /// The mesh's names. Only the network `mesh` has them.
    directory: Option<Index>,
    network: String,
    entries: HashMap<String, Entry>,
    index: HashMap<String, Vec<String>>,
}

/// The DNS names of all networks on this host.
#[derive(Debug, Clone, Default)]
pub(crate) struct Names {
    zones: HashMap<String, Zone>,
    /// Container ids by network id and address, used to identify the sender of a query.
    clients: HashMap<(String, IpAddr), String>,
    /// The network ids of each container.
    places: HashMap<String, Vec<String>>,
}

/// The result of a name lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The name was resolved locally.
    Answer(Answer),
    /// The name belongs to a service outside the client's stack. The caller must ask
    /// the upstream DNS servers first, and send this answer only if they do not know the name.
    Fallback(Answer),
    /// The name is not known locally.
    Unknown,
}

impl Names {
    /// Adds or replaces a member of a network.
    pub(crate) fn put(&mut self, network_id: &str, member: &Member) {
        let container = &member.attachment.container;
        self.remove(network_id, container);
        let zone = self.zones.entry(network_id.to_owned()).or_default();
        zone.network = member.attachment.network.to_ascii_lowercase();
        let mut names = vec![member.name.to_ascii_lowercase()];
        names.extend(member.attachment.aliases.iter().map(|alias| alias.to_ascii_lowercase()));
        names.push(member.attachment.hostname.to_ascii_lowercase());
        names.extend(container.get(..12).map(str::to_ascii_lowercase));
        names.sort();
        names.dedup();
        names.retain(|name| !name.is_empty());
        if member.attachment.network == DEFAULT {
            // Container names do not resolve on the default network, as in docker. The container is
            // still registered without names, so that the resolver recognizes it and forwards its
            // queries.
            names.clear();
        }
        for name in &names {
            zone.index.entry(name.clone()).or_default().push(container.clone());
        }
        let addresses: Vec<IpAddr> = member.attachment.addresses.iter().map(IpNet::addr).collect();
        for address in &addresses {
            self.clients.insert((network_id.to_owned(), *address), container.clone());
        }
        // A loopback address in `--dns` means the container itself, never the host.
        let servers = member.attachment.dns.iter().filter(|server| **server != EMBEDDED);
        let dns = servers.filter_map(|server| if server.is_loopback() { addresses.first() } else { Some(server) });
        let dns = dns.copied().collect();
        let canonical = format!("{}.{}", member.name, member.attachment.network);
        zone.entries.insert(
            container.clone(),
            Entry {
                names,
                links: member.attachment.links.iter().map(|link| link.to_ascii_lowercase()).collect(),
                canonical,
                overlays: member.attachment.memberships().into_keys().collect(),
                memberships: member.attachment.memberships(),
                project: member.attachment.project.clone(),
                confined_to: member.attachment.confined_to.clone(),
                addresses,
                domain: member.attachment.domain.to_ascii_lowercase(),
                outward: !member.attachment.gateways.is_empty(),
                dns,
            },
        );
        self.places.entry(container.clone()).or_default().push(network_id.to_owned());
    }

    /// Removes a member of a network.
    pub(crate) fn remove(&mut self, network_id: &str, container: &str) {
        let Some(zone) = self.zones.get_mut(network_id) else { return };
        let Some(entry) = zone.entries.remove(container) else { return };
        for name in &entry.names {
            if let Some(holders) = zone.index.get_mut(name) {
                holders.retain(|holder| holder != container);
                if holders.is_empty() {
                    zone.index.remove(name);
                }
            }
        }
        for address in entry.addresses {
            self.clients.remove(&(network_id.to_owned(), address));
        }
        if let Some(places) = self.places.get_mut(container) {
            places.retain(|place| place != network_id);
            if places.is_empty() {
                self.places.remove(container);
            }
        }
    }

    /// Returns the mesh's names on a network. An ordinary network has `None`.
    pub(crate) fn directory(&mut self, network_id: &str) -> &mut Option<Index> {
        &mut self.zones.entry(network_id.to_owned()).or_default().directory
    }

    /// Forgets a network with all its members.
    pub(crate) fn remove_network(&mut self, network_id: &str) {
        let members: Vec<String> =
            self.zones.get(network_id).map(|zone| zone.entries.keys().cloned().collect()).unwrap_or_default();
        for container in members {
            self.remove(network_id, &container);
        }
        self.zones.remove(network_id);
    }

    /// Returns how many members a network has.
    pub(crate) fn count(&self, network_id: &str) -> usize {
        self.zones.get(network_id).map_or(0, |zone| zone.entries.len())
    }

    /// Returns true if `client` is the address of a container attached to the network whose id is
    /// `home`.
    pub(crate) fn knows(&self, home: &str, client: IpAddr) -> bool {
        self.clients.contains_key(&(home.to_owned(), client))
    }

    /// Returns the project to which the client's container is confined.
    pub(crate) fn confined_to(&self, home: &str, client: IpAddr) -> Option<&str> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        self.zones.get(home)?.entries.get(container)?.confined_to.as_deref()
    }

    /// Resolves a DNS query from `client`. `home` is the id of the network on which the query
    /// arrived. `random` is the seed for shuffling the returned addresses.
    pub(crate) fn resolve(&self, home: &str, subnets: &[IpNet], client: IpAddr, query: &Query, random: u64) -> Outcome {
        if query.class != 1 && query.class != 255 {
            return Outcome::Unknown;
        }
        if query.kind == kind::PTR
            && let Some(address) = query.reverse()
        {
            return self.reverse(home, subnets, client, address);
        }
        let view = self.view(home, client);
        if query.kind == kind::SRV
            && let Some(servers) = view.as_ref().and_then(|view| view.servers(&query.name))
        {
            let is_empty = servers.is_empty();
            return Outcome::Answer(if is_empty { Answer::Negative(Code::NoError) } else { Answer::Servers(servers) });
        }
        let name = query.name.as_str();
        let in_mesh = |reach| view.as_ref()?.addresses(name, reach);
        let own = self.linked(home, client, name).or_else(|| self.in_project(home, client, name));
        if own.is_none() && self.is_declared(home, client, name) {
            return Outcome::Unknown;
        }
        let is_of_stack = || view.as_ref().is_some_and(|view| view.declares(name));
        let first = own
            .or_else(|| in_mesh(Reach::Stack))
            .or_else(|| self.on_this_host(home, client, name).filter(|_| !is_of_stack()))
            .or_else(|| in_mesh(Reach::Networks))
            .or_else(|| self.just_started(home, client, view.as_ref()?, name));
        let is_first = first.is_some();
        let Some(addresses) = first.or_else(|| in_mesh(Reach::OtherStacks)) else { return Outcome::Unknown };
        let outcome = if is_first { Outcome::Answer } else { Outcome::Fallback };
        let mut fitting: Vec<IpAddr> = addresses
            .into_iter()
            .filter(|address| match query.kind {
                kind::A => address.is_ipv4(),
                kind::AAAA => address.is_ipv6(),
                other => other == kind::ANY,
            })
            .collect();
        if fitting.is_empty() {
            return outcome(Answer::Negative(Code::NoError));
        }
        shuffle(&mut fitting, random);
        outcome(Answer::Addresses(fitting))
    }

    /// Returns the addresses of the containers that the client links to under the alias `name`.
    fn linked(&self, home: &str, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        self.networks(home, client).find_map(|zone| {
            let links = zone.entries.get(container)?.links.iter().map(|link| split_link(link));
            let find = |target| match self.view(home, client).filter(|_| zone.directory.is_some()) {
                Some(view) => view
                    .addresses(target, Reach::Networks)
                    .or_else(|| zone.find(target, |own| view.sees(&own.overlays))),
                None => zone.find(target, |_| true),
            };
            let targets = links.filter(|(_, alias)| *alias == name).filter_map(|(target, _)| find(target));
            Some(targets.flatten().collect::<Vec<_>>()).filter(|addresses| !addresses.is_empty())
        })
    }

    /// Returns the client's entry on each of its networks, if it is in a compose project.
    fn in_projects<'a>(
        &'a self,
        home: &'a str,
        client: IpAddr,
    ) -> impl Iterator<Item = (&'a Zone, &'a Entry, &'a Project)> {
        let container = self.clients.get(&(home.to_owned(), client));
        self.networks(home, client).filter_map(move |zone| {
            let own = zone.entries.get(container?)?;
            Some((zone, own, own.project.as_ref()?))
        })
    }

    /// Looks up `name` among the containers of the client's compose project.
    fn in_project(&self, home: &str, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        self.in_projects(home, client).find_map(|(zone, own, project)| {
            let is_sibling = |other: &Entry| other.project.as_ref().is_some_and(|other| other.name == project.name);
            let Some(directory) = &zone.directory else { return zone.find(name, is_sibling) };
            let mut networks = Vec::from_iter(&own.overlays);
            networks.sort_by_key(|network| !directory.has_ipv6(network));
            networks.into_iter().find_map(|network| {
                let siblings = zone.entries.values().filter(|other| is_sibling(other));
                let mut found: Vec<IpAddr> =
                    siblings.filter_map(|other| other.on_overlay(network, name)).flatten().collect();
                found.retain(|address| address.is_ipv4() || directory.has_ipv6(network));
                (!found.is_empty()).then_some(found)
            })
        })
    }

    /// Returns true if the client's compose file declares `name`, which may be `NAME.NETWORK`.
    fn is_declared(&self, home: &str, client: IpAddr, name: &str) -> bool {
        self.in_projects(home, client).any(|(_, own, project)| {
            own.overlays.iter().any(|network| project.declared.contains(without_network(name, network)))
                || project.declared.contains(name)
        })
    }

    /// Returns the part of the mesh's names that the client may see, if it is on an overlay.
    fn view<'a>(&'a self, home: &'a str, client: IpAddr) -> Option<View<'a>> {
        let (zone, directory) = self.networks(home, client).find_map(|zone| Some((zone, zone.directory.as_ref()?)))?;
        let Some(container) = self.clients.get(&(home.to_owned(), client)) else {
            return Some(View::of_host(directory));
        };
        let entry = zone.entries.get(container)?;
        // The node's list also follows the changes of a running service's networks.
        let networks = directory.client(container).map_or(&entry.overlays, |client| &client.networks);
        Some(View::of_container(directory, networks, &entry.domain).confined_to(entry.confined_to.as_deref()))
    }

    /// Looks up `name` on the client's networks that exist on this host only.
    fn on_this_host(&self, home: &str, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        let zones = || self.networks(home, client).filter(|zone| zone.directory.is_none());
        let find = |name: &str| zones().find_map(|zone| zone.find(name, |_| true));
        self.domain(home, client).and_then(|domain| find(&format!("{name}.{domain}"))).or_else(|| find(name))
    }

    /// Looks up a container of the client's stack on this host that the node has not listed, which
    /// happens on the network `mesh` in the first moment, or while the node is stopped.
    fn just_started(&self, home: &str, client: IpAddr, view: &View<'_>, name: &str) -> Option<Vec<IpAddr>> {
        let zone = self.networks(home, client).find(|zone| zone.directory.is_some())?;
        let is_on_mesh = |own: &Entry| own.overlays.iter().eq([NETWORK]) && view.sees(&own.overlays);
        zone.find(name, |own| is_on_mesh(own) && view.shares_stack(&own.domain))
    }

    /// Returns a client's upstream DNS servers. An empty list means the host's servers; `None`
    /// means that its queries must not be forwarded.
    pub(crate) fn upstreams(&self, home: &str, client: IpAddr) -> Option<Vec<IpAddr>> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        let places = self.places.get(container)?;
        let zones = || places.iter().filter_map(|id| self.zones.get(id));
        let entries = || zones().filter_map(|zone| zone.entries.get(container));
        let is_internal = |zone: &Zone| Some(zone.directory.as_ref()?.client(container)?.is_internal);
        let mut open = zones().filter(|zone| is_internal(zone) != Some(true));
        if !open.any(|zone| zone.entries.get(container).is_some_and(|entry| entry.outward)) {
            return None;
        }
        let Some(entry) = entries().find(|entry| !entry.dns.is_empty()) else { return Some(Vec::new()) };
        let mut servers = entry.dns.clone();
        // The host sends these queries, so the filter of the project's traffic does not see them.
        if entry.confined_to.is_some() {
            for directory in self.zones.values().filter_map(|zone| zone.directory.as_ref()) {
                servers.retain(|server| !directory.is_near_hosts(*server));
            }
        }
        (!servers.is_empty()).then_some(servers)
    }

    /// Returns the domain of the client's container.
    fn domain(&self, home: &str, client: IpAddr) -> Option<&str> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        let domain = self.zones.get(home)?.entries.get(container)?.domain.as_str();
        (!domain.is_empty()).then_some(domain)
    }

    /// Returns the networks that the client's container is attached to. The network on which the
    /// query arrived (`home`) comes first.
    fn networks<'a>(&'a self, home: &'a str, client: IpAddr) -> impl Iterator<Item = &'a Zone> {
        let places = self
            .clients
            .get(&(home.to_owned(), client))
            .and_then(|container| self.places.get(container))
            .map(Vec::as_slice)
            .unwrap_or_default();
        std::iter::once(home)
            .chain(places.iter().map(String::as_str).filter(move |place| *place != home))
            .filter_map(|id| self.zones.get(id))
    }

    fn reverse(&self, home: &str, subnets: &[IpNet], client: IpAddr, address: IpAddr) -> Outcome {
        let view = self.view(home, client);
        let local = self.networks(home, client).find_map(|zone| {
            let entry = zone.entries.values().find(|entry| entry.addresses.contains(&address))?;
            let is_seen = |view: &View<'_>| entry.overlays.iter().eq([NETWORK]) && view.sees(&entry.overlays);
            (zone.directory.is_none() || view.as_ref().is_some_and(is_seen)).then(|| entry.canonical.clone())
        });
        if let Some(name) = local.or_else(|| view?.name_of(address)) {
            return Outcome::Answer(Answer::Name(name));
        }
        // No container has this address. If it lies in one of this network's subnets, answer
        // NXDOMAIN, because upstream DNS servers cannot know it either.
        if subnets.iter().any(|subnet| subnet.contains(&address)) {
            Outcome::Answer(Answer::Negative(Code::NxDomain))
        } else {
            Outcome::Unknown
        }
    }
}

/// Returns `NAME` for `NAME.NETWORK`, and any other name unchanged.
fn without_network<'a>(name: &'a str, network: &str) -> &'a str {
    name.strip_suffix(network.to_ascii_lowercase().as_str()).and_then(|rest| rest.strip_suffix('.')).unwrap_or(name)
}

impl Entry {
    /// Returns its addresses on an overlay network, if it is called `name` there.
    fn on_overlay(&self, network: &str, name: &str) -> Option<Vec<IpAddr>> {
        let place = self.memberships.get(network)?;
        let name = without_network(name, network);
        let is_named = self.names.iter().chain(&place.aliases).any(|own| own.eq_ignore_ascii_case(name));
        is_named.then(|| if place.ip.is_some() { place.addresses().collect() } else { self.addresses.clone() })
    }
}

impl Zone {
    /// Returns the addresses of this network's containers that are called `name`, which may have
    /// the form `NAME` or `NAME.NETWORK`. Only containers for which the predicate `counts` returns
    /// true are included.
    fn find(&self, name: &str, counts: impl Fn(&Entry) -> bool) -> Option<Vec<IpAddr>> {
        let holders = self.index.get(name).or_else(|| {
            let short = name.strip_suffix(self.network.as_str())?.strip_suffix('.')?;
            self.index.get(short)
        })?;
        let mut entries = holders.iter().filter_map(|id| self.entries.get(id)).filter(|entry| counts(entry)).peekable();
        entries.peek()?;
        // The names on the network `mesh` have no IPv6 addresses.
        let is_listed = |address: &IpAddr| address.is_ipv4() || self.directory.is_none();
        Some(entries.flat_map(|entry| entry.addresses.clone()).filter(is_listed).collect())
    }
}

/// Shuffles with Fisher-Yates, seeded by `random`. Good enough for load balancing, but not
/// cryptographically secure.
fn shuffle(addresses: &mut [IpAddr], mut random: u64) {
    for last in (1..addresses.len()).rev() {
        random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let other = usize::try_from((random >> 33) % (last as u64 + 1)).unwrap_or_default();
        addresses.swap(last, other);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Attachment, dns};
    use super::*;
    use crate::Driver;
    use std::collections::BTreeMap;

    fn member(network: &str, container: &str, name: &str, addresses: &[&str], aliases: &[&str]) -> Member {
        Member {
            name: name.to_owned(),
            attachment: Attachment {
                version: 1,
                container: container.repeat(12),
                network: network.to_owned(),
                network_id: network.to_owned(),
                driver: Driver::Bridge,
                interface: "eth0".to_owned(),
                host_interface: String::new(),
                mac: String::new(),
                addresses: addresses.iter().map(|text| text.parse().expect("a network")).collect(),
                gateways: if network == "inner" { Vec::new() } else { vec!["10.0.0.1".parse().expect("an address")] },
                dns: Vec::new(),
                nameservers: Vec::new(),
                links: Vec::new(),
                hostname: String::new(),
                aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
                domain: String::new(),
                project: None,
                confined_to: None,
                owner_id: None,
                ports: Vec::new(),
                overlays: BTreeMap::new(),
                warnings: Vec::new(),
                unknown: BTreeMap::new(),
            },
        }
    }

    fn names() -> Names {
        let mut names = Names::default();
        names.put("front", &member("front", "a", "Web", &["10.0.0.2/24", "fd00::2/64"], &["api"]));
        names.put("front", &member("front", "b", "web2", &["10.0.0.3/24"], &["api"]));
        names.put("back", &member("back", "b", "web2", &["10.0.1.3/24"], &[]));
        names.put("back", &member("back", "c", "db", &["10.0.1.4/24"], &[]));
        names
    }

    fn resolve(names: &Names, client: &str, name: &str, kind: u16) -> Outcome {
        let query = dns::parse(&dns::query(1, name, kind)).expect("a query");
        let subnets = ["10.0.0.0/24".parse().expect("a network")];
        names.resolve("front", &subnets, client.parse().expect("an address"), &query, 3)
    }

    fn addresses(outcome: Outcome) -> Vec<String> {
        match outcome {
            Outcome::Answer(Answer::Addresses(mut list)) => {
                list.sort();
                list.iter().map(ToString::to_string).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn names_aliases_ids_and_the_network_as_suffix_resolve() {
        let names = names();
        for name in ["web", "WEB", "web.front", "aaaaaaaaaaaa"] {
            assert_eq!(addresses(resolve(&names, "10.0.0.3", name, kind::A)), ["10.0.0.2"], "{name}");
        }
        assert_eq!(addresses(resolve(&names, "10.0.0.3", "api", kind::A)), ["10.0.0.2", "10.0.0.3"]);
        assert_eq!(addresses(resolve(&names, "10.0.0.3", "web", kind::AAAA)), ["fd00::2"]);
    }

    #[test]
    fn missing_type_is_nodata_and_missing_name_is_unknown() {
        let names = names();
        let nodata = Outcome::Answer(Answer::Negative(Code::NoError));
        assert_eq!(resolve(&names, "10.0.0.2", "web2", kind::AAAA), nodata);
        assert_eq!(resolve(&names, "10.0.0.2", "web2", 15), nodata);
        assert_eq!(resolve(&names, "10.0.0.2", "nobody", kind::A), Outcome::Unknown);
    }

    #[test]
    fn client_sees_only_its_own_networks() {
        let names = names();
        assert_eq!(addresses(resolve(&names, "10.0.0.3", "db", kind::A)), ["10.0.1.4"]);
        assert_eq!(resolve(&names, "10.0.0.2", "db", kind::A), Outcome::Unknown);
        assert_eq!(addresses(resolve(&names, "10.0.0.3", "web2", kind::A)), ["10.0.0.3"]);
    }

    #[test]
    fn a_name_that_a_project_declares_never_leads_to_another_project() {
        for is_overlay in [false, true] {
            let mut names = Names::default();
            *names.directory("front") = is_overlay.then(Index::default);
            for (id, project, service) in [("2", "test", "app"), ("3", "test", "db"), ("4", "prod", "db")] {
                let address = format!("10.0.0.{id}/24");
                let mut member = member("front", id, &format!("{project}-{service}-1"), &[&address], &[service]);
                member.attachment.project =
                    Some(Project { name: project.to_owned(), declared: ["db".to_owned()].into() });
                names.put("front", &member);
            }
            for name in ["db", "db.front"] {
                assert_eq!(addresses(resolve(&names, "10.0.0.2", name, kind::A)), ["10.0.0.3"], "{name}");
            }
            names.remove("front", &"3".repeat(12));
            for name in ["db", "db.front"] {
                assert_eq!(resolve(&names, "10.0.0.2", name, kind::A), Outcome::Unknown, "{name}");
            }
            assert!(is_overlay || addresses(resolve(&names, "10.0.0.2", "prod-db-1", kind::A)) == ["10.0.0.4"]);
        }
    }

    #[test]
    fn reverse_questions_name_the_container() {
        let names = names();
        let name = Outcome::Answer(Answer::Name("Web.front".to_owned()));
        assert_eq!(resolve(&names, "10.0.0.3", "2.0.0.10.in-addr.arpa", kind::PTR), name);
        let nothing = Outcome::Answer(Answer::Negative(Code::NxDomain));
        assert_eq!(resolve(&names, "10.0.0.3", "9.0.0.10.in-addr.arpa", kind::PTR), nothing);
        assert_eq!(resolve(&names, "10.0.0.3", "1.1.1.1.in-addr.arpa", kind::PTR), Outcome::Unknown);
    }

    #[test]
    fn removing_a_member_removes_its_names() {
        let mut names = names();
        names.remove("front", &"a".repeat(12));
        assert_eq!(resolve(&names, "10.0.0.3", "web", kind::A), Outcome::Unknown);
        assert_eq!(addresses(resolve(&names, "10.0.0.3", "api", kind::A)), ["10.0.0.3"]);
        names.remove_network("front");
        assert_eq!(names.count("front"), 0);
        assert_eq!(resolve(&names, "10.0.0.3", "db", kind::A), Outcome::Unknown);
    }

    #[test]
    fn only_members_with_a_gateway_have_upstreams() {
        let mut names = names();
        names.put("inner", &member("inner", "d", "cache", &["10.0.2.2/24"], &[]));
        let client = |text: &str| text.parse().expect("an address");
        assert_eq!(names.upstreams("front", client("10.0.0.2")), Some(Vec::new()));
        assert!(names.knows("front", client("10.0.0.2")) && !names.knows("back", client("10.0.0.2")));
        assert_eq!(names.upstreams("inner", client("10.0.2.2")), None);
        assert_eq!(names.upstreams("front", client("10.0.0.1")), None);
        let mut other = member("back", "d", "cache", &["10.0.1.9/24"], &[]);
        other.attachment.dns = vec![client("9.9.9.9")];
        names.put("back", &other);
        assert_eq!(names.upstreams("inner", client("10.0.2.2")), Some(vec![client("9.9.9.9")]));
    }

    #[test]
    fn containers_on_different_overlays_of_one_bridge_do_not_see_each_other() {
        let mut names = Names::default();
        for (id, address, overlay) in
            [("a", "10.0.0.2/24", "test"), ("b", "10.0.0.3/24", "prod"), ("c", "10.0.0.4/24", NETWORK)]
        {
            let mut member = member(NETWORK, id, id, &[address], &[]);
            member.attachment.overlays.insert(overlay.to_owned(), Default::default());
            member.attachment.links = vec!["b:linked".to_owned()];
            names.put("front", &member);
        }
        names.directory("front").get_or_insert_default();
        let nothing = Outcome::Answer(Answer::Negative(Code::NxDomain));
        for client in ["10.0.0.2", "10.0.0.4"] {
            assert_eq!(resolve(&names, client, "b", kind::A), Outcome::Unknown);
            assert_eq!(resolve(&names, client, "linked", kind::A), Outcome::Unknown);
            assert_eq!(resolve(&names, client, "3.0.0.10.in-addr.arpa", kind::PTR), nothing);
        }
        assert_eq!(resolve(&names, "10.0.0.2", "c", kind::A), Outcome::Unknown);
        assert_eq!(addresses(resolve(&names, "10.0.0.4", "c", kind::A)), ["10.0.0.4"]);
    }

    #[test]
    fn a_set_of_addresses_is_shuffled() {
        let all: Vec<IpAddr> = (0..8u8).map(|last| IpAddr::from([10, 0, 0, last])).collect();
        let firsts: std::collections::BTreeSet<IpAddr> = (0..64)
            .map(|seed| {
                let mut list = all.clone();
                shuffle(&mut list, seed * 7919);
                list[0]
            })
            .collect();
        assert!(firsts.len() >= 6, "{firsts:?}");
    }

    #[test]
    fn a_project_has_no_dns_server_in_the_subnet_of_a_host() {
        let mut names = Names::default();
        let part = r#"{"zones":{},"clients":{},"stackless":[],"hosts":["203.0.113.0/24"]}"#;
        names.directory("front").get_or_insert_default().set("hosts", serde_json::from_str(part).ok());
        for (project, third, is_asked) in [(Some("shop"), 113, false), (Some("shop"), 114, true), (None, 113, true)] {
            let mut own = member("front", "a", "web", &["10.0.0.2/24"], &[]);
            own.attachment.confined_to = project.map(str::to_owned);
            own.attachment.dns = vec![IpAddr::from([203_u8, 0, third, 9])];
            names.put("front", &own);
            assert_eq!(names.upstreams("front", [10, 0, 0, 2].into()), is_asked.then_some(own.attachment.dns));
        }
    }
}

//! Resolves the names of local containers and mesh services, without I/O. A client sees only the
//! names on its own networks.
//!
//! A name is looked up among the aliases of the client's links, and then in this order:
//!
//! 1. Services in the client's own stack, and that stack's containers on this host.
//! 2. Containers on user-defined networks, starting with the resolver's own network.
//! 3. Fully qualified service names, which end in `.mesh`.
//! 4. Services that share an external network with the client's service.
//! 5. The upstream DNS servers. The caller performs this step.
//! 6. Names of the form `STACK_SERVICE` (see [`Outcome::Fallback`]).

use super::dns::{Answer, Code, Query, kind};
use super::resolv::EMBEDDED;
use super::{DEFAULT, Member, ServiceNames, SharedNetworks, split_link};
use ipnet::IpNet;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

/// The suffix of the domains of stacks, and of fully qualified service names.
const MESH: &str = ".mesh";
/// The prefix of the names that resolve to the instances of a service.
const TASKS: &str = "tasks.";

/// One container on one network.
#[derive(Debug, Clone)]
struct Entry {
    names: Vec<String>,
    /// The links to other containers, as `NAME[:ALIAS]`.
    links: Vec<String>,
    /// The name returned for PTR queries.
    canonical: String,
    /// The service of an instance, whose container is named `SERVICE.SUFFIX`.
    service: Option<String>,
    addresses: Vec<IpAddr>,
    /// The container's DNS domain. When the container looks up `NAME`, `NAME.DOMAIN` is tried
    /// first.
    domain: String,
    /// True if this network gives the container a default gateway, and so a route to the outside.
    outward: bool,
    /// Upstream servers that replace the host's (`--dns`).
    dns: Vec<IpAddr>,
}

/// The DNS names of cluster services, as loaded from the `names.json` file of the cluster's service
/// network.
#[derive(Debug, Clone, Default)]
struct Services {
    addresses: HashMap<String, Vec<IpAddr>>,
    /// Maps a service name to the DNS domain of its stack. A name without an entry is global and
    /// resolves the same way for every container.
    stacks: HashMap<String, String>,
    /// The domains that belong to no stack. A service `my_app` without a stack has `my.mesh`.
    stackless: HashSet<String>,
    shared: SharedNetworks,
}

impl Services {
    /// Returns the domain of the stack of a container with the DNS domain `domain`, or an empty
    /// string if it is in no stack. A container stays in its stack after the services are removed.
    fn stack<'a>(&self, domain: &'a str) -> &'a str {
        if domain.ends_with(MESH) && !self.stackless.contains(domain) { domain } else { "" }
    }

    /// Returns the addresses of `name` among the services that share an external network with the
    /// service `client`. A name that several stacks offer has none.
    fn of_shared(&self, client: &str, name: &str) -> Option<Vec<IpAddr>> {
        let (prefix, short) = name.strip_prefix(TASKS).map_or(("", name), |short| (TASKS, short));
        let neighbours = self.shared.values().filter(|services| services.contains_key(client)).flatten();
        let named = neighbours.filter(|(_, names)| names.iter().any(|known| known == short));
        let owners: BTreeSet<&String> = named.map(|(service, _)| service).collect();
        let stacks: BTreeSet<_> = owners.iter().map(|service| self.stacks.get(*service)).collect();
        let addresses = owners.iter().filter_map(|service| self.addresses.get(&format!("{prefix}{service}{MESH}")));
        (stacks.len() == 1).then(|| addresses.flatten().copied().collect())
    }

    /// Returns a fully qualified name of the service that has `address`.
    fn name_of(&self, address: IpAddr) -> Option<&String> {
        let names = self.addresses.iter().filter(|(_, addresses)| addresses.contains(&address)).map(|(name, _)| name);
        names.filter(|name| name.ends_with(MESH) && !name.starts_with(TASKS)).min()
    }

    /// Returns the addresses of `name` if it spells out its stack, as `shop_db` does.
    fn of_named_stack(&self, name: &str) -> Option<&Vec<IpAddr>> {
        let stack = self.stacks.get(name)?.strip_suffix(MESH)?;
        let rest = name.strip_prefix(TASKS).unwrap_or(name).strip_prefix(stack)?;
        self.addresses.get(name).filter(|_| rest.starts_with('_'))
    }

    /// Returns the addresses of the service `name` if that service belongs to `stack`.
    fn of_stack(&self, stack: &str, name: &str) -> Option<&Vec<IpAddr>> {
        self.stacks.get(name).filter(|of| *of == stack).and_then(|_| self.addresses.get(name))
    }

    /// Returns the addresses of `name` if it is a global service name, meaning one that is not
    /// scoped to a stack.
    fn of_all(&self, name: &str) -> Option<&Vec<IpAddr>> {
        self.addresses.get(name).filter(|_| !self.stacks.contains_key(name))
    }
}

/// The containers attached to one network, indexed by DNS name.
#[derive(Debug, Clone, Default)]
struct Zone {
    /// DNS names of cluster services. Set only for the cluster's service network, and `None` for
    /// ordinary networks.
    services: Option<Services>,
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
                service: member.name.split_once('.').map(|(service, _)| service.to_ascii_lowercase()),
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

    /// Replaces the DNS names of cluster services on a network. Pass `None` for an ordinary
    /// network, which has no cluster services.
    pub(crate) fn set_service_names(&mut self, network_id: &str, service_names: Option<ServiceNames>) {
        let services = service_names.map(|service_names| {
            let lower = |text: String| text.to_ascii_lowercase();
            let stacks: HashMap<String, String> =
                service_names.stacks.into_iter().map(|(name, stack)| (lower(name), lower(stack))).collect();
            let domains: HashSet<&String> = stacks.values().collect();
            let unscoped = stacks.iter().filter(|(_, stack)| stack.is_empty());
            let implied = unscoped.filter_map(|(name, _)| Some(format!("{}{MESH}", name.split_once('_')?.0)));
            let stackless = implied.filter(|domain| !domains.contains(domain)).collect();
            Services {
                addresses: service_names.names.into_iter().map(|(name, addresses)| (lower(name), addresses)).collect(),
                stackless,
                shared: service_names.shared,
                stacks,
            }
        });
        self.zones.entry(network_id.to_owned()).or_default().services = services;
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
        let lookup = |name: &str| match self.linked(home, client, name).or_else(|| self.first(home, client, name)) {
            Some(addresses) => Some((addresses, true)),
            None => Some((self.last(home, client, name)?, false)),
        };
        // The plain service name resolves to a virtual IP that only containers can connect to. If
        // the query comes from the host instead, try `tasks.NAME` first, which resolves to the
        // addresses of the service's containers.
        let instances = if self.knows(home, client) { None } else { lookup(&format!("{TASKS}{}", query.name)) };
        let Some((addresses, is_first)) = instances.or_else(|| lookup(&query.name)) else { return Outcome::Unknown };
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
            let targets =
                links.filter(|(_, alias)| *alias == name).filter_map(|(target, _)| zone.find(target, |_| true));
            Some(targets.flatten().collect::<Vec<_>>()).filter(|addresses| !addresses.is_empty())
        })
    }

    /// Looks up `name` in the client's own stack, then on its user-defined networks, then among
    /// global service names. A match here is answered without asking the upstream DNS servers.
    fn first(&self, home: &str, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        let domain = self.domain(home, client).unwrap_or_default();
        let full = format!("{name}.{domain}");
        let shared = || self.networks(home, client).filter_map(|zone| Some((zone, zone.services.as_ref()?)));
        let of_users = || self.networks(home, client).filter(|zone| zone.services.is_none());
        let of_stack = |(zone, services): (&Zone, &Services)| {
            let stack = services.stack(domain);
            let service = services.of_all(&full).or_else(|| services.of_stack(stack, name)).cloned();
            let of_members = || zone.find(name, |entry| services.stack(&entry.domain) == stack);
            service.or_else(|| if services.of_all(name).is_none() { of_members() } else { None })
        };
        let of_domain = |zone: &Zone| if domain.is_empty() { None } else { zone.find(&full, |_| true) };
        shared()
            .find_map(of_stack)
            .or_else(|| of_users().find_map(of_domain))
            .or_else(|| of_users().find_map(|zone| zone.find(name, |_| true)))
            .or_else(|| shared().find_map(|(_, services)| services.of_all(name).cloned()))
            .or_else(|| shared().find_map(|(_, services)| services.of_shared(self.service(home, client)?, name)))
    }

    /// Looks up a name of the form `STACK_SERVICE`. The result is used only if the upstream DNS
    /// servers do not know the name.
    fn last(&self, home: &str, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        self.networks(home, client).find_map(|zone| zone.services.as_ref()?.of_named_stack(name).cloned())
    }

    /// Returns the service of the client's container.
    fn service(&self, home: &str, client: IpAddr) -> Option<&str> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        self.zones.get(home)?.entries.get(container)?.service.as_deref()
    }

    /// Returns a client's upstream DNS servers. An empty list means the host's servers; `None`
    /// means that its queries must not be forwarded.
    pub(crate) fn upstreams(&self, home: &str, client: IpAddr) -> Option<Vec<IpAddr>> {
        let container = self.clients.get(&(home.to_owned(), client))?;
        let places = self.places.get(container)?;
        let entries = || places.iter().filter_map(|id| self.zones.get(id)?.entries.get(container));
        if !entries().any(|entry| entry.outward) {
            return None;
        }
        Some(entries().find(|entry| !entry.dns.is_empty()).map(|entry| entry.dns.clone()).unwrap_or_default())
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
        for zone in self.networks(home, client) {
            if let Some(entry) = zone.entries.values().find(|entry| entry.addresses.contains(&address)) {
                return Outcome::Answer(Answer::Name(entry.canonical.clone()));
            }
            if let Some(name) = zone.services.as_ref().and_then(|services| services.name_of(address)) {
                return Outcome::Answer(Answer::Name(name.clone()));
            }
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
        Some(entries.flat_map(|entry| entry.addresses.clone()).collect())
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
                ports: Vec::new(),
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

    /// Builds service names from (name, addresses, stack) tuples. The stack `-` marks a global
    /// name.
    fn service_names(all: &[(&str, &str, &str)]) -> Option<ServiceNames> {
        let addresses = |text: &str| text.split_whitespace().map(|text| text.parse().expect("an address")).collect();
        Some(ServiceNames {
            version: 1,
            shared: SharedNetworks::new(),
            names: all.iter().map(|(name, address, _)| ((*name).to_owned(), addresses(address))).collect(),
            stacks: all
                .iter()
                .filter(|(_, _, stack)| *stack != "-")
                .map(|(name, _, stack)| ((*name).to_owned(), (*stack).to_owned()))
                .collect(),
        })
    }

    /// Builds a shared service network with three containers: one in stack shop, one in stack blog,
    /// and one without a stack that is also on a user-defined network.
    fn stacks() -> Names {
        let mut names = Names::default();
        names.set_service_names(
            "front",
            service_names(&[
                ("shop_db", "10.9.0.2", "shop.mesh"),
                ("db.shop.mesh", "10.9.0.2", "-"),
                ("blog_db", "10.9.0.3", "blog.mesh"),
                ("db.blog.mesh", "10.9.0.3", "-"),
                ("cache", "10.9.0.4", "blog.mesh"),
                ("Api", "10.9.0.5 10.9.0.6", ""),
                ("api.mesh", "10.9.0.5 10.9.0.6", "-"),
                ("down", "", ""),
                ("tasks.api", "10.208.1.2", ""),
            ]),
        );
        for (id, name, address, domain) in [
            ("a", "shop_web.1", "10.0.0.2/24", "shop.mesh"),
            ("b", "blog_web.1", "10.0.0.3/24", "blog.mesh"),
            ("c", "tool", "10.0.0.4/24", ""),
        ] {
            let mut member = member("front", id, name, &[address], &[]);
            member.attachment.domain = domain.to_owned();
            member.attachment.hostname = format!("host-{id}");
            names.put("front", &member);
        }
        names.put("back", &member("back", "c", "tool", &["10.0.1.2/24"], &[]));
        names.put("back", &member("back", "d", "cache", &["10.0.1.3/24"], &[]));
        names
    }

    fn fallback(outcome: Outcome) -> Vec<String> {
        match outcome {
            Outcome::Fallback(answer) => addresses(Outcome::Answer(answer)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_names_that_spell_out_their_stack_resolve_in_other_stacks() {
        let names = stacks();
        let shop = "10.0.0.2";
        let blog = "10.0.0.3";
        let tool = "10.0.0.4";
        for (client, name, address) in [
            (shop, "db", "10.9.0.2"),
            (shop, "shop_db", "10.9.0.2"),
            (shop, "db.blog.mesh", "10.9.0.3"),
            (shop, "host-a", "10.0.0.2"),
            (blog, "db", "10.9.0.3"),
            (blog, "cache", "10.9.0.4"),
            (tool, "host-c", "10.0.0.4"),
            (tool, "cache", "10.0.1.3"),
        ] {
            assert_eq!(addresses(resolve(&names, client, name, kind::A)), [address], "{client} asks {name}");
        }
        assert_eq!(
            addresses(resolve(&names, tool, "api", kind::A)),
            ["10.9.0.5", "10.9.0.6"],
            "both are without a stack"
        );
        assert_eq!(fallback(resolve(&names, shop, "blog_db", kind::A)), ["10.9.0.3"]);
        for name in ["cache", "host-b", "host-b.front", "api", "tasks.api", "tool"] {
            assert_eq!(resolve(&names, shop, name, kind::A), Outcome::Unknown, "{name} is outside the stack");
        }
        let host = "10.0.0.1";
        assert_eq!(addresses(resolve(&names, host, "api", kind::A)), ["10.208.1.2"], "the host gets the instances");
        assert_eq!(fallback(resolve(&names, host, "shop_db", kind::A)), ["10.9.0.2"]);
        assert_eq!(resolve(&names, shop, "api.stripe.com", kind::A), Outcome::Unknown);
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
    fn handles_services_without_addresses_and_files_without_stacks() {
        assert_eq!(resolve(&stacks(), "10.0.0.4", "down", kind::A), Outcome::Answer(Answer::Negative(Code::NoError)));
        let mut names = names();
        let old: ServiceNames = serde_json::from_str(r#"{"version":1,"names":{"shop":["10.9.0.1"]}}"#).expect("a file");
        names.set_service_names("front", Some(old));
        assert_eq!(addresses(resolve(&names, "10.0.0.2", "shop", kind::A)), ["10.9.0.1"]);
        assert_eq!(addresses(resolve(&names, "10.0.0.2", "api", kind::A)), ["10.0.0.2", "10.0.0.3"]);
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
}

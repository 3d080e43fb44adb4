//! Builds the DNS names on each network, which each node's resolver serves.
//!
//! - A service `web` gets `web` and `web.mesh`. One with a dot in its name gets only the second, so
//!   that it cannot shadow a public domain.
//! - A service `shop_web` in the stack `shop` also gets `web.shop.mesh`. The resolver appends a
//!   container's domain, so the own stack's `web` always comes first.
//! - Other stacks on the network know it as `web` too, unless several stacks have a `web` there.
//! - Aliases, names of containers and host names follow, and never hide a name above.
//!
//! All services without a network share `mesh`. There, a stack does not see the short names of
//! other stacks.

use crate::discovery::endpoint::Endpoint;
use crate::discovery::table::RouteTable;
use crate::discovery::topology::{Container, Topology, prefer_own};
use crate::trial::is_withheld;
use container::Protocol;
use container::overlay::directory::{Client, Directory, Name, NamedPort, Replica, Target, Zone};
use container::overlay::{Membership, NETWORK};
use service::{DOMAIN, InstanceRow, ServiceRow, ServiceSpec, Slot, check_alias, check_new_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The prefix of the labels that name a port for SRV records, as in `shoal.srv.http=80`.
const SRV_LABEL: &str = "shoal.srv.";

/// Returns the DNS search domain for a service's containers, `STACK.mesh`. Returns an empty string
/// for a service outside any stack.
#[must_use]
pub fn domain(spec: &ServiceSpec) -> String {
    spec.stack_and_name().map(|(stack, _)| format!("{stack}.{DOMAIN}").to_ascii_lowercase()).unwrap_or_default()
}

/// The kinds of names. If two targets have the same name, the earlier kind wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Service,
    /// A service's name within its stack.
    Inner,
    Alias,
    Host,
}

/// A zone under construction.
#[derive(Default)]
struct Builder {
    is_mesh: bool,
    targets: Vec<Target>,
    names: BTreeMap<String, (Kind, Name)>,
}

impl Builder {
    /// Gives the last target a name. On `mesh`, only the stack `home` sees the name, if one is set.
    fn name(&mut self, name: &str, kind: Kind, home: Option<&str>) {
        let stack = home.filter(|_| self.is_mesh).map(str::to_owned);
        let new = || (kind, Name { targets: Vec::new(), stack: stack.clone() });
        let known = self.names.entry(name.to_ascii_lowercase()).or_insert_with(new);
        if kind < known.0 {
            *known = new();
        }
        let target = self.targets.len() - 1;
        if known.0 == kind && known.1.stack == stack && known.1.targets.last() != Some(&target) {
            known.1.targets.push(target);
        }
    }

    /// Gives the last target a name that a user has chosen. `domain` and `home` are its stack's.
    fn chosen_name(&mut self, name: &str, kind: Kind, domain: &str, home: &str) {
        let is_short = !name.contains('.');
        if check_alias(name).is_err() {
            return;
        }
        if !domain.is_empty() {
            self.name(&format!("{name}.{domain}"), kind, None);
        } else if is_short {
            self.name(&format!("{name}.{DOMAIN}"), kind, None);
        }
        if !self.is_mesh || (is_short && home.is_empty()) {
            self.name(name, kind, Some(home));
        }
    }

    fn service(&mut self, spec: &ServiceSpec, own: &Membership, home: &str) {
        self.name(&format!("{}.{DOMAIN}", spec.name), Kind::Service, None);
        if check_new_name(&spec.name).is_ok() {
            self.name(&spec.name, Kind::Service, Some(home));
        }
        if let Some(inner) = inner_name(spec) {
            self.name(&format!("{inner}.{}", domain(spec)), Kind::Service, None);
            if !self.is_mesh {
                self.name(inner, Kind::Inner, None);
            }
        }
        let common = spec.aliases.iter().filter(|alias| self.is_mesh || !alias.contains('.'));
        for alias in common.chain(&own.aliases).collect::<Vec<_>>() {
            self.chosen_name(alias, Kind::Alias, &domain(spec), home);
        }
    }

    fn container(&mut self, container: &Container<'_>, network: &str, home: &str) {
        let (name, domain) = match container.instance {
            Some((row, spec)) => (format!("{}.{}", label(row, container), full_name(spec)), domain(spec)),
            None => (format!("{}.{network}", container.name), String::new()),
        };
        let addresses = container.addresses_on(network);
        let project = container.instance.and_then(|(_, spec)| spec.project()).map(str::to_owned);
        self.targets.push(Target { name: name.to_ascii_lowercase(), addresses, project, ..Target::default() });
        if container.instance.is_none() {
            let aliases = container.networks.get(network).into_iter().flat_map(|own| &own.aliases);
            aliases.chain([&container.name]).for_each(|name| self.chosen_name(name, Kind::Alias, "", ""));
        } else {
            self.name(&container.name, Kind::Host, Some(home));
        }
        for name in [container.hostname.as_str(), short_id(container.id, container.node.is_worker)] {
            self.chosen_name(name, Kind::Host, &domain, home);
        }
    }

    fn finish(self, has_ipv6: bool) -> Zone {
        let unique = self.names.into_iter().filter(|(_, (kind, name))| *kind != Kind::Inner || name.targets.len() == 1);
        Zone { targets: self.targets, names: unique.map(|(text, (_, name))| (text, name)).collect(), has_ipv6 }
    }
}

/// Returns the name that a container has from its id. A worker could give any name as an id.
fn short_id(id: &str, is_on_worker: bool) -> &str {
    id.get(..12).filter(|id| !is_on_worker || id.bytes().all(|byte| byte.is_ascii_hexdigit())).unwrap_or_default()
}

fn inner_name(spec: &ServiceSpec) -> Option<&str> {
    spec.stack_and_name().map(|(_, inner)| inner).filter(|inner| check_new_name(inner).is_ok())
}

fn full_name(spec: &ServiceSpec) -> String {
    let of_stack = inner_name(spec).map(|inner| format!("{inner}.{}", domain(spec)));
    of_stack.unwrap_or_else(|| format!("{}.{DOMAIN}", spec.name)).to_ascii_lowercase()
}

/// Returns the first label of a replica's name.
fn label(row: &InstanceRow, container: &Container<'_>) -> String {
    match row.slot {
        Slot::Number(number) => (u64::from(number) + 1).to_string(),
        Slot::Run(run) => run.to_string().to_ascii_lowercase(),
        Slot::Node(_) => container.node.name().to_ascii_lowercase().replace('.', "-"),
    }
}

fn ports(spec: &ServiceSpec) -> Vec<NamedPort> {
    let named = spec.labels.iter().chain(&spec.template.container.labels).filter_map(|(key, value)| {
        let (port, protocol) = value.split_once('/').unwrap_or((value, "tcp"));
        let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|known| known.name() == protocol)?;
        Some(NamedPort { name: key.strip_prefix(SRV_LABEL)?.to_ascii_lowercase(), protocol, port: port.parse().ok()? })
    });
    let published =
        spec.ports.iter().map(|port| NamedPort { name: String::new(), protocol: port.protocol, port: port.target });
    named.chain(published).collect()
}

/// Returns the names on all networks. `endpoints` holds all virtual addresses of each service.
#[must_use]
pub fn directory(topology: &Topology<'_>, table: &RouteTable, endpoints: &BTreeMap<String, Endpoint>) -> Directory {
    let specs = || topology.sources.services.iter().map(|row| &row.spec);
    let is_stack = |(stack, _): &(&str, &str)| topology.sources.stacks.contains(stack);
    let home = |spec: &ServiceSpec| spec.stack_and_name().filter(is_stack).map(|_| domain(spec));
    let mut replicas: BTreeMap<&str, Vec<&Container<'_>>> = BTreeMap::new();
    for container in &topology.containers {
        container.instance.iter().for_each(|(_, spec)| replicas.entry(&spec.name).or_default().push(container));
    }
    let mut zones: BTreeMap<String, Builder> = BTreeMap::new();
    for row @ ServiceRow { id, spec, .. } in &topology.sources.services {
        let mut networks = topology.memberships[id.as_str()].clone();
        if networks.is_empty() {
            networks.insert(NETWORK.to_owned(), Membership::default());
        }
        // The resolver falls back to replicas that are not ready, so withheld ones are left out.
        let mut replicas = replicas.remove(spec.name.as_str()).unwrap_or_default();
        replicas.retain(|own| !own.instance.is_some_and(|(instance, _)| is_withheld(row, instance)));
        let service = Service { topology, spec, table, replicas: &replicas };
        for (network, own) in networks {
            let target = service.target(&network, endpoints.get(&spec.name));
            let zone = zones
                .entry(network.clone())
                .or_insert_with(|| Builder { is_mesh: network == NETWORK, ..Builder::default() });
            zone.targets.push(target);
            zone.service(spec, &own, &home(spec).unwrap_or_default());
        }
    }
    for container in &topology.containers {
        for network in container.networks.keys() {
            let zone = zones
                .entry(network.clone())
                .or_insert_with(|| Builder { is_mesh: network == NETWORK, ..Builder::default() });
            zone.container(
                container,
                network,
                &container.instance.and_then(|(_, spec)| home(spec)).unwrap_or_default(),
            );
        }
    }
    let client = |own: &Container<'_>| Client {
        networks: own.networks.keys().cloned().collect(),
        is_internal: topology.is_internal(&own.networks),
    };
    let finish = |(network, zone): (String, Builder)| {
        let overlay = topology.sources.overlay(&network);
        let has_ipv6 = overlay.is_some_and(|own| own.ipv6 || own.subnets.iter().any(|net| net.gateway.is_ipv6()));
        (network, zone.finish(has_ipv6))
    };
    Directory {
        hosts: BTreeSet::new(),
        zones: zones.into_iter().map(finish).collect(),
        clients: topology.separated().map(|own| (own.id.to_owned(), client(own))).collect(),
        stackless: specs()
            .filter(|spec| home(spec).is_none())
            .map(domain)
            .filter(|domain| !domain.is_empty())
            .collect(),
        declared: specs()
            .flat_map(|spec| spec.declared_names().map(move |name| format!("{name}.{}", domain(spec))))
            .collect(),
    }
}

/// A service with its running replicas.
struct Service<'a> {
    topology: &'a Topology<'a>,
    spec: &'a ServiceSpec,
    table: &'a RouteTable,
    replicas: &'a [&'a Container<'a>],
}

impl Service<'_> {
    /// Returns the service's addresses on `network`. Its name leads to its fixed or virtual
    /// addresses, or else to its ready replicas in this node's site.
    fn target(&self, network: &str, endpoint: Option<&Endpoint>) -> Target {
        let sources = &self.topology.sources;
        let site = sources.nodes.get(sources.me).map(|node| &node.facts.site);
        let backends = self.table.services.get(&self.spec.name).into_iter().flatten();
        let ready: BTreeSet<&String> = backends.map(|backend| &backend.instance).collect();
        let replicas = self.replicas.iter().filter_map(|own| {
            let (row, _) = own.instance?;
            let is_near = Some(&own.node.facts.site) == site;
            Some(Replica {
                label: label(row, own),
                addresses: own.addresses_on(network),
                is_ready: ready.contains(&row.id),
                is_near,
            })
        });
        let replicas: Vec<Replica> = replicas.collect();
        let fixed: Vec<IpAddr> =
            self.spec.template.overlays.get(network).into_iter().flat_map(Membership::addresses).collect();
        let addresses = match endpoint.map(|endpoint| endpoint.keys().copied()) {
            _ if !fixed.is_empty() => fixed,
            Some(all) => {
                let own = all.clone().filter(|address| sources.offers(network, *address));
                prefer_own(own.collect(), all.filter(|address| sources.ranges.contains(address)))
            }
            None => {
                let has_near = replicas.iter().any(|replica| replica.is_ready && replica.is_near);
                let chosen = replicas.iter().filter(|replica| replica.is_ready && replica.is_near == has_near);
                chosen.flat_map(|replica| replica.addresses.clone()).collect()
            }
        };
        Target {
            name: full_name(self.spec),
            addresses,
            replicas,
            ports: ports(self.spec),
            project: self.spec.project().map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::topology::tests::{World, on};

    /// Returns the last octets of the addresses of a name, and the stack that alone sees it.
    fn find(world: &World, network: &str, name: &str) -> Option<(Vec<u8>, Option<String>)> {
        let zone = world.view(|topology, table| directory(topology, table, &BTreeMap::new())).zones.remove(network)?;
        let name = zone.names.get(name)?;
        let addresses = name.targets.iter().flat_map(|index| &zone.targets[*index].addresses);
        let last = |address: &IpAddr| address.to_string().rsplit('.').next().unwrap().parse().unwrap();
        Some((addresses.map(last).collect(), name.stack.clone()))
    }

    #[test]
    fn on_the_common_network_short_names_belong_to_their_stack_and_hide_no_service() {
        let mut world = World::default();
        world.service("shop_db", &[]).aliases = ["SQL", "store", "web", "db.example.com"].map(String::from).into();
        world.service("shop_web", &[]).aliases = vec!["store".to_owned()];
        world.service("api", &[]).aliases = vec!["rest".to_owned()];
        world.service("api.stripe.com", &[]);
        world.container("mail.example.com", "b", "10.208.2.9", on(&[NETWORK]));
        for (name, last, stack) in [
            ("shop_db", &[2][..], Some("shop.mesh")),
            ("db.shop.mesh", &[2], None),
            ("sql.shop.mesh", &[2], None),
            ("store.shop.mesh", &[2, 3], None),
            ("web.shop.mesh", &[3], None),
            ("db.example.com.shop.mesh", &[2], None),
            ("rest", &[4], Some("")),
            ("api.stripe.com.mesh", &[5], None),
        ] {
            assert_eq!(find(&world, NETWORK, name), Some((last.to_vec(), stack.map(str::to_owned))), "{name}");
        }
        for name in ["db", "sql", "db.example.com", "api.stripe.com", "mail.example.com"] {
            assert_eq!(find(&world, NETWORK, name), None, "{name}");
        }
    }

    #[test]
    fn a_worker_cannot_choose_a_name_through_an_id() {
        assert_eq!(["bank.example", "0123456789abcdef"].map(|id| short_id(id, true)), ["", "0123456789ab"]);
    }

    #[test]
    fn a_network_has_only_the_names_of_its_members() {
        let mut world = World::default();
        world.service("shop_db", &["back", "shared"]).template.container.hostname = "db-{{.Task.Slot}}".to_owned();
        world.service("blog_db", &["shared"]);
        world
            .service("blog_web", &["shared"])
            .template
            .overlays
            .get_mut("shared")
            .unwrap()
            .aliases
            .push("www".to_owned());
        world.container("tool", "b", "10.208.2.9", on(&["back"]));
        for (network, name, last) in [("back", "db", 2), ("back", "db-1", 2), ("back", "tool", 9), ("shared", "www", 4)]
        {
            assert_eq!(find(&world, network, name), Some((vec![last], None)), "{name} on {network}");
        }
        for (network, name) in [("shared", "db"), ("shared", "tool"), ("back", "www"), (NETWORK, "shop_db")] {
            assert_eq!(find(&world, network, name), None, "{name} on {network}");
        }
    }
}

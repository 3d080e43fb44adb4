//! Lists the containers of the mesh with their networks, and derives who may talk to whom.
//!
//! A replica is on the networks of its service's current spec, not of the spec that started it.

use crate::discovery::endpoint::Endpoint;
use crate::discovery::table::{RouteTable, is_given_up};
use crate::placeholder::Values;
use container::overlay::{Isolated, Isolation, Membership, Memberships, NETWORK, Overlay, is_on_mesh_alone};
use ipnet::IpNet;
use service::subnets::{Ranges, subnet6};
use service::{EndpointMode, InstanceRow, MemberRow, Node, NodeId, STACK_LABEL, ServiceRow, ServiceSpec};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A row of the table `network-member` with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    /// The container's id.
    pub container: String,
    pub row: MemberRow,
    /// The host's interface and the MAC address, if it is a local container.
    pub link: Option<(String, [u8; 6])>,
    /// The id of the project to which it is confined, if it is a local container.
    pub project: Option<String>,
    /// The time at which a member found its addresses uncontested, if it runs on a worker.
    pub confirmed_ms: Option<u64>,
}

impl Member {
    /// Returns true if the container is on another network than `mesh`.
    pub(super) fn is_separated(&self) -> bool {
        !is_on_mesh_alone(&self.row.networks)
    }
}

/// The facts that follow from the stacks and networks of all services together.
#[derive(Debug, Default)]
pub struct Stacks {
    names: BTreeSet<String>,
    are_separated: bool,
}

impl Stacks {
    /// Derives the facts from all services of the mesh.
    pub fn of<'a>(services: impl Iterator<Item = &'a ServiceRow>) -> Self {
        let mut stacks = Self::default();
        for ServiceRow { spec, .. } in services {
            stacks.are_separated |= !is_on_mesh_alone(&spec.template.overlays);
            stacks.names.extend(spec.labels.get(STACK_LABEL).cloned());
        }
        stacks
    }

    /// Returns true if a service has the label of this stack.
    pub(super) fn contains(&self, stack: &str) -> bool {
        self.names.contains(stack)
    }

    /// Returns true if a service is on another network than `mesh`.
    pub(super) fn are_separated(&self) -> bool {
        self.are_separated
    }
}

/// The rows from which a [`Topology`] is built. All but those of this node are untrusted.
#[derive(Debug)]
pub struct Sources<'a> {
    pub me: &'a NodeId,
    /// The mesh's id.
    pub cluster: &'a str,
    pub ranges: Ranges,
    /// This node, and the nodes to which it has a route.
    pub nodes: &'a BTreeMap<NodeId, &'a Node>,
    pub overlays: &'a [Overlay],
    /// Derived from all services of the mesh, of which `services` may be some.
    pub stacks: &'a Stacks,
    pub services: Vec<&'a ServiceRow>,
    pub instances: Vec<&'a InstanceRow>,
    /// The rows of other nodes, and all containers of this host.
    pub members: Vec<&'a Member>,
}

/// A running container.
#[derive(Debug, Clone)]
pub struct Container<'a> {
    pub id: &'a str,
    pub node: &'a Node,
    pub name: String,
    pub hostname: String,
    /// Its addresses in its node's subnets.
    pub addresses: Vec<IpAddr>,
    /// Its networks, with the addresses that it may use in their subnets.
    pub networks: Memberships,
    /// Present for a replica.
    pub instance: Option<(&'a InstanceRow, &'a ServiceSpec)>,
    link: Option<&'a (String, [u8; 6])>,
    project: Option<&'a str>,
    since_ms: u64,
    confirmed_ms: Option<u64>,
}

impl Container<'_> {
    /// Returns the addresses under which the other members of `network` know the container.
    pub fn addresses_on(&self, network: &str) -> Vec<IpAddr> {
        let own = self.networks.get(network).into_iter().flat_map(Membership::addresses).collect();
        prefer_own(own, self.addresses.iter().copied())
    }
}

/// Returns the addresses `own` in a network's subnets. Without one of IPv4, adds those of `common`
/// that `own` has no counterpart for.
pub(super) fn prefer_own(mut own: Vec<IpAddr>, common: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    if !own.iter().any(IpAddr::is_ipv4) {
        let has_ipv6 = !own.is_empty();
        own.splice(0..0, common.filter(|address| address.is_ipv4() || !has_ipv6));
    }
    own
}

/// The containers and services of the mesh, as one node sees them.
#[derive(Debug)]
pub struct Topology<'a> {
    pub sources: Sources<'a>,
    pub containers: Vec<Container<'a>>,
    /// The networks of each service, by its id.
    pub memberships: BTreeMap<&'a str, Memberships>,
    /// The names of local containers, each with an address that an older container has too.
    pub displaced: Vec<(String, IpAddr)>,
}

impl<'a> Topology<'a> {
    /// Lists the containers. If two claim an address in a network's subnet, the older keeps it.
    /// A container on a worker counts as younger than all others. Among workers, the latest
    /// confirmation wins, because it shows that the other claim had ended.
    pub fn new(sources: Sources<'a>) -> Self {
        let memberships = sources.memberships();
        let mut containers = sources.containers(&memberships);
        containers.sort_by_key(|own| (own.node.is_worker, Reverse(own.confirmed_ms), own.since_ms, own.id));
        let mut taken = BTreeSet::new();
        let mut displaced = Vec::new();
        for container in &mut containers {
            let service = container.instance.map(|(row, _)| row.service_id.as_str());
            for (network, own) in &mut container.networks {
                let mut may_keep = |address: IpAddr| {
                    let is_offered = sources.offers(network, address);
                    let is_reserved = container.node.is_worker && sources.reserves(address, service);
                    let is_first = is_offered && !is_reserved && taken.insert(address);
                    if is_offered && !is_first && container.node.id == *sources.me {
                        displaced.push((container.name.clone(), address));
                    }
                    is_first
                };
                own.ip = own.ip.filter(|ip| may_keep((*ip).into()));
                own.ip6 = own.ip6.filter(|ip| may_keep((*ip).into()));
            }
        }
        Self { sources, containers, memberships, displaced }
    }

    /// Returns the virtual addresses that services have in the subnets of their networks, by
    /// service. An address is left out while a backend in `table` has none in that subnet.
    pub fn subnet_endpoints(&self, table: &RouteTable) -> BTreeMap<String, Endpoint> {
        let mut rows = self.sources.services.clone();
        rows.retain(|row| row.spec.endpoint_mode == EndpointMode::Vip && !row.spec.virtual_addresses.is_empty());
        rows.sort_by_key(|row| (row.created_ms, &row.id));
        let own_addresses =
            |container: &Container<'_>| Vec::from_iter(container.networks.values().flat_map(Membership::addresses));
        let mut taken: BTreeSet<IpAddr> = self.containers.iter().flat_map(own_addresses).collect();
        let replicas: BTreeMap<&str, &Container<'_>> =
            self.containers.iter().filter_map(|own| Some((own.instance?.0.id.as_str(), own))).collect();
        let mut endpoints: BTreeMap<String, Endpoint> = BTreeMap::new();
        for ServiceRow { spec, .. } in rows {
            for address in spec.virtual_addresses.iter().copied().filter(|address| taken.insert(*address)) {
                let Some(network) = spec.template.overlays.keys().find(|name| self.sources.offers(name, address))
                else {
                    continue;
                };
                let backends = table.services.get(&spec.name).into_iter().flatten().map(|backend| {
                    let own = replicas.get(backend.instance.as_str())?.networks.get(network)?;
                    own.addresses().find(|own| own.is_ipv4() == address.is_ipv4())
                });
                if let Some(backends) = backends.collect() {
                    endpoints.entry(spec.name.clone()).or_default().insert(address, backends);
                }
            }
        }
        endpoints
    }

    /// Returns true if all of `networks` are internal. A removed network counts as internal.
    pub(super) fn is_internal(&self, networks: &Memberships) -> bool {
        networks.keys().all(|name| name != NETWORK && self.sources.overlay(name).is_none_or(|overlay| overlay.internal))
    }

    /// Returns the local containers that are on another network than `mesh`.
    pub(super) fn separated(&self) -> impl Iterator<Item = &Container<'a>> {
        self.containers.iter().filter(|own| own.node.id == *self.sources.me && !is_on_mesh_alone(&own.networks))
    }

    /// Returns the addresses and local containers for this host's firewall.
    pub fn isolation(&self, endpoints: &BTreeMap<String, Endpoint>) -> Isolation {
        let Sources { services, ranges, .. } = &self.sources;
        let mut isolation = Isolation::default();
        for container in &self.containers {
            let common = container.addresses.iter().copied();
            if container.node.id != *self.sources.me
                && !is_on_mesh_alone(&container.networks)
                && let Some((_, spec)) = container.instance
                && let Some(id) = spec.project_id().or_else(|| spec.project())
            {
                let all = container.networks.values().flat_map(Membership::addresses).chain(common.clone());
                isolation.remote_projects.extend(all.map(|address| (address, id.to_owned())));
            }
            for (name, own) in &container.networks {
                isolation.networks.entry(name.clone()).or_default().extend(common.clone().chain(own.addresses()));
                isolation
                    .owners
                    .extend(own.addresses().filter_map(|ip| Some((ip, container.node.facts.overlay?.subnet))));
            }
        }
        for ServiceRow { id, spec, .. } in services {
            for name in self.memberships[id.as_str()].keys() {
                let addresses = endpoints.get(&spec.name).into_iter().flat_map(BTreeMap::keys).copied();
                let on_network = addresses.filter(|ip| ranges.contains(ip) || self.sources.offers(name, *ip));
                isolation.networks.entry(name.clone()).or_default().extend(on_network);
            }
        }
        let isolated = self.separated().filter_map(|own| {
            let (port, mac) = own.link?.clone();
            let addresses = own.networks.values().flat_map(Membership::addresses).chain(own.addresses.iter().copied());
            let networks = own.networks.keys().cloned().collect();
            Some(Isolated {
                port,
                mac,
                addresses: addresses.collect(),
                networks,
                is_internal: self.is_internal(&own.networks),
                project: own.project.map(str::to_owned),
            })
        });
        isolation.containers = isolated.collect();
        isolation
    }
}

impl<'a> Sources<'a> {
    pub(super) fn overlay(&self, name: &str) -> Option<&'a Overlay> {
        self.overlays.iter().find(|overlay| overlay.name == name)
    }

    /// Returns true if a container may have `address` in a subnet of `network`.
    pub(super) fn offers(&self, network: &str, address: IpAddr) -> bool {
        self.overlay(network).is_some_and(|overlay| overlay.subnets.iter().any(|subnet| subnet.offers(address)))
    }

    /// Returns true if `address` is virtual, or fixed for another service than that with this id.
    fn reserves(&self, address: IpAddr, service: Option<&str>) -> bool {
        self.services.iter().any(|row| {
            row.spec.virtual_addresses.contains(&address)
                || (Some(row.id.as_str()) != service && row.spec.fixed_addresses().any(|own| own == address))
        })
    }

    fn owns(&self, node: &Node, address: &IpAddr) -> bool {
        subnets(self.cluster, node).any(|subnet| subnet.contains(address))
    }

    fn memberships(&self) -> BTreeMap<&'a str, Memberships> {
        self.services.iter().copied().map(|row| (row.id.as_str(), row.spec.memberships())).collect()
    }

    fn containers(&self, memberships: &BTreeMap<&str, Memberships>) -> Vec<Container<'a>> {
        let node = |id: &NodeId| self.nodes.get(id).copied().filter(|node| !is_given_up(node));
        let specs: BTreeMap<&str, &ServiceSpec> =
            self.services.iter().map(|row| (row.id.as_str(), &row.spec)).collect();
        let mut of_instances: BTreeMap<(&NodeId, &str), &Member> = self
            .members
            .iter()
            .copied()
            .filter_map(|own| Some(((&own.node, own.row.instance.as_deref()?), own)))
            .collect();
        let replicas = self.instances.iter().filter(|row| !row.phase.ended()).filter_map(|row| {
            let node = node(&row.node)?;
            let spec = specs.get(row.service_id.as_str())?;
            let member = of_instances.remove(&(&row.node, row.id.as_str()));
            let mut networks = memberships.get(row.service_id.as_str())?.clone();
            // After an update to the mode `none` or `host`, an old replica still has its interface.
            // Without networks, its host would filter it like a container on `mesh`.
            if let Some(member) = member.filter(|member| networks.is_empty() && member.node == *self.me) {
                networks.clone_from(&member.row.networks);
            }
            let mut replica = replica(row, spec, node, networks, member)?;
            replica.addresses.retain(|address| self.owns(node, address));
            Some(replica)
        });
        let mut containers: Vec<Container<'a>> = replicas.collect();
        // A local replica stays on its networks while it outlives its service.
        let orphans = of_instances.into_values().filter(|own| own.node == *self.me);
        for Member { node: id, container, row, link, project, confirmed_ms } in
            self.members.iter().copied().filter(|own| own.row.instance.is_none()).chain(orphans)
        {
            // A worker may give only its replicas a name and a place on a network.
            let Some(node) = node(id).filter(|node| !node.is_worker || id == self.me) else { continue };
            containers.push(Container {
                id: container,
                node,
                name: row.name.clone(),
                hostname: row.hostname.clone(),
                addresses: row.addresses.iter().copied().filter(|address| self.owns(node, address)).collect(),
                networks: row.networks.clone(),
                instance: None,
                link: link.as_ref(),
                project: project.as_deref(),
                since_ms: row.since_ms,
                confirmed_ms: *confirmed_ms,
            });
        }
        containers
    }
}

/// Returns the IPv4 and IPv6 subnets of a node's containers in the mesh with the id `cluster`.
fn subnets(cluster: &str, node: &Node) -> impl Iterator<Item = IpNet> + use<> {
    let both = |subnet| [IpNet::V4(subnet), IpNet::V6(subnet6(cluster, subnet))];
    node.facts.overlay.map(|claim| both(claim.subnet)).into_iter().flatten()
}

/// Describes a replica, unless it has no container yet.
fn replica<'a>(
    row: &'a InstanceRow,
    spec: &'a ServiceSpec,
    node: &'a Node,
    mut networks: Memberships,
    member: Option<&'a Member>,
) -> Option<Container<'a>> {
    let id = member.map(|member| member.container.as_str()).or(row.container.as_deref())?;
    let link = member.and_then(|member| member.link.as_ref());
    let project = member.and_then(|member| member.project.as_deref());
    let confirmed_ms = member.and_then(|member| member.confirmed_ms);
    let member = member.map(|member| &member.row);
    let name = row.container_name();
    let values = Values { instance: row, spec, node: &node.facts, task_name: &name };
    let hostname = member
        .filter(|_| !node.is_worker)
        .map_or_else(|| values.fill(&spec.template.container.hostname).unwrap_or_default(), |own| own.hostname.clone());
    for (network, own) in &mut networks {
        (own.ip, own.ip6) =
            member.and_then(|own| own.networks.get(network)).map_or((None, None), |own| (own.ip, own.ip6));
    }
    let addresses = member.map_or(&row.addresses, |own| &own.addresses).clone();
    let since_ms = if node.is_worker { row.created_ms } else { member.map_or(0, |own| own.since_ms) };
    Some(Container {
        id,
        node,
        name,
        hostname,
        addresses,
        networks,
        instance: Some((row, spec)),
        link,
        project,
        since_ms,
        confirmed_ms,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::discovery::table;
    use container::overlay::{DEFAULT_RANGE, Subnet};
    use service::{OverlayFacts, Phase};

    /// A mesh of the nodes `a`, which is the local one, and `b`.
    #[derive(Debug, Default)]
    pub(crate) struct World {
        pub(crate) overlays: Vec<Overlay>,
        pub(crate) services: Vec<ServiceRow>,
        pub(crate) instances: Vec<InstanceRow>,
        pub(crate) members: Vec<Member>,
        worker: Option<&'static str>,
    }

    pub(crate) fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    pub(crate) fn on(networks: &[&str]) -> Memberships {
        networks.iter().map(|name| ((*name).to_owned(), Membership::default())).collect()
    }

    impl World {
        pub(crate) fn network(&mut self, name: &str, subnet: &str) {
            let subnets = subnet.parse().map(Subnet::new).into_iter().collect();
            self.overlays.push(Overlay { name: name.to_owned(), attachable: true, subnets, ..Overlay::default() });
        }

        /// Adds a service with one replica on `b`.
        pub(crate) fn service(&mut self, name: &str, networks: &[&str]) -> &mut ServiceSpec {
            let mut row = table::tests::service(name, name, 0);
            row.spec.template.overlays = on(networks);
            row.spec.labels.extend(name.split_once('_').map(|(stack, _)| (STACK_LABEL.to_owned(), stack.to_owned())));
            self.instances.push(InstanceRow {
                service: name.to_owned(),
                service_id: name.to_owned(),
                container: Some(format!("c-{name}")),
                addresses: vec![ip(&format!("10.208.2.{}", self.services.len() + 2))],
                ..crate::health::tests::row(name, "b", Phase::Running)
            });
            self.services.push(row);
            &mut self.services.last_mut().unwrap().spec
        }

        pub(crate) fn container(&mut self, name: &str, node: &str, address: &str, networks: Memberships) {
            let since_ms = self.members.len() as u64;
            let row = MemberRow {
                name: name.to_owned(),
                addresses: vec![ip(address)],
                networks,
                since_ms,
                ..MemberRow::default()
            };
            self.members.push(Member {
                node: node.into(),
                container: name.to_owned(),
                row,
                link: Some((name.to_owned(), [0; 6])),
                project: None,
                confirmed_ms: None,
            });
        }

        pub(crate) fn view<T>(&self, read: impl FnOnce(&Topology<'_>, &RouteTable) -> T) -> T {
            let all = [("a", 1), ("b", 2)].map(|(id, slot)| {
                let mut node = Node { id: id.into(), is_worker: self.worker == Some(id), ..Node::default() };
                let subnet = format!("10.208.{slot}.0/24").parse().unwrap();
                node.facts.overlay = Some(OverlayFacts { subnet, underlay: [192, 0, 2, slot].into(), since_ms: 0 });
                node
            });
            let nodes = all.iter().map(|node| (node.id.clone(), node)).collect();
            let stacks = Stacks::of(self.services.iter());
            let topology = Topology::new(Sources {
                me: &all[0].id,
                cluster: "m",
                ranges: Ranges::new(DEFAULT_RANGE, "m"),
                nodes: &nodes,
                overlays: &self.overlays,
                services: self.services.iter().collect(),
                instances: self.instances.iter().collect(),
                stacks: &stacks,
                members: self.members.iter().collect(),
            });
            read(&topology, &table::build(self.services.iter(), self.instances.iter(), &nodes))
        }

        fn isolation(&self) -> Isolation {
            self.view(|topology, _| topology.isolation(&BTreeMap::new()))
        }
    }

    #[test]
    fn the_firewall_needs_no_rules_until_something_leaves_the_common_network() {
        let mut world = World::default();
        world.service("web", &[]);
        assert!(!Stacks::of(world.services.iter()).are_separated());
        world.container("new", "a", "10.208.1.2", on(&["front"]));
        assert!(world.members[0].is_separated());
        let isolation = world.isolation();
        assert_eq!(isolation.networks["front"], [ip("10.208.1.2")].into());
        assert_eq!(isolation.networks[NETWORK], [ip("10.208.2.2")].into());
        assert_eq!(isolation.containers.len(), 1);
    }

    #[test]
    fn an_old_replica_stays_isolated_after_an_update_to_no_network() {
        let mut world = World::default();
        world.service("shop_web", &[]).template.container.networks = vec![container::NetworkRef::None];
        world.instances[0].node = "a".into();
        world.container("old", "a", "10.208.1.2", on(&["shop_project"]));
        world.members[0].row.instance = Some(world.instances[0].id.clone());
        let isolated = world.isolation().containers;
        assert!(isolated.iter().map(|own| &own.networks).eq([&["shop_project".to_owned()].into()]), "{isolated:?}");
    }

    #[test]
    fn a_service_is_only_on_its_own_networks_and_a_removed_network_stays_shut() {
        let mut world = World::default();
        world.service("shop_web", &["shop_default"]);
        world.service("shop_db", &[]);
        world.service("blog_db", &[]);
        world.instances[2].addresses.push(ip("192.0.2.7"));
        world.container("stopping", "a", "10.208.1.2", on(&["removed"]));
        let isolation = world.isolation();
        assert_eq!(isolation.networks["shop_default"], [ip("10.208.2.2")].into());
        assert_eq!(isolation.networks[NETWORK], ["10.208.2.3", "10.208.2.4"].map(ip).into());
        assert!(isolation.containers.first().unwrap().is_internal);
    }

    #[test]
    fn a_worker_gets_a_fixed_address_only_for_the_service_that_has_it() {
        let fixed = Membership { ip: "172.30.0.5".parse().ok(), ..Membership::default() };
        let fixed = Memberships::from([("back".to_owned(), fixed)]);
        for (worker, claimant, is_kept) in [(Some("b"), 0, true), (Some("b"), 1, false), (None, 1, true)] {
            let mut world = World { worker, ..World::default() };
            world.network("back", "172.30.0.0/24");
            world.service("db", &[]).template.overlays.clone_from(&fixed);
            world.service("web", &["back"]);
            world.container("replica", "b", "10.208.2.9", fixed.clone());
            world.members[0].row.instance = Some(world.instances[claimant].id.clone());
            let has_address = world.isolation().networks["back"].contains(&ip("172.30.0.5"));
            assert_eq!(has_address, is_kept, "{worker:?}, {claimant}");
        }
    }

    #[test]
    fn a_row_cannot_claim_the_address_of_another_container() {
        let mut world = World::default();
        world.network("back", "172.30.0.0/24");
        let at = |address: &str| {
            [("back".to_owned(), Membership { ip: address.parse().ok(), ..Membership::default() })].into()
        };
        world.container("first", "b", "10.208.1.9", at("172.30.0.5"));
        world.container("second", "a", "10.208.1.2", at("172.30.0.5"));
        world.container("outside", "b", "10.208.2.3", at("192.0.2.7"));
        assert_eq!(world.isolation().networks["back"], ["10.208.1.2", "10.208.2.3", "172.30.0.5"].map(ip).into());
        assert_eq!(world.view(|topology, _| topology.displaced.clone()), [("second".to_owned(), ip("172.30.0.5"))]);
        world.members[1].confirmed_ms = Some(1);
        assert!(world.view(|topology, _| topology.displaced.is_empty()), "a confirmed claim beats an older one");
    }
}

//! The part of the scheduler's state from which routes and backends are derived.

use container::{HostPort, NetworkRef};
use routes::Route;
use routes::traefik::{Workload, is_traefik};
use routes::upstream::Endpoint;
use scheduler::core::{Core, Cursor};
use scheduler::discovery::table;
use scheduler::presence::Presence;
use service::{InstanceRow, LIST_MAX, Node, NodeId, NodeLiveness, OverlayFacts, Path, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// Instances cost points in groups of this size, so that most changes of them need no new plan.
const CHARGED_GROUP: usize = 8;

/// The services and nodes of the mesh, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Cluster {
    pub(super) members: Members,
    pub(super) services: BTreeMap<String, Service>,
    /// The ports of entry points that services publish on every node, each with the service's name.
    pub(super) published: Vec<(HostPort, String)>,
}

/// The facts about nodes that the routes depend on.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Members {
    /// The name of this node.
    pub(super) node: String,
    /// True if this node is a worker. It then only lets the proxies of members reach its replicas.
    pub(super) is_worker: bool,
    /// The mesh's IPv4 range.
    pub(super) range: ipnet::Ipv4Net,
    /// A Traefik that runs as a container on another node, described for the user.
    traefik: Option<String>,
    /// The service ports that the containers of other nodes have routes to.
    pub(super) foreign_endpoints: BTreeSet<Endpoint>,
}

/// Keeps a [`Cluster`] equal to the scheduler's state.
#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) cluster: Cluster,
    /// The addresses at which members have seen the hosts of workers.
    pub(super) confirmed: BTreeMap<NodeId, IpAddr>,
    /// The addresses at which this node's own probes or connections have reached workers.
    pub(super) direct: BTreeMap<NodeId, IpAddr>,
    /// The ids of the members whose proxies may run with outdated backends.
    pub(super) absent: BTreeSet<String>,
    cursor: Cursor,
    hosts: Vec<Host>,
    /// The ports of all entry points.
    ports: BTreeSet<u16>,
}

/// The facts about a node that decide whether and where its instances get requests.
#[derive(Debug, PartialEq)]
struct Host {
    id: NodeId,
    name: String,
    presence: Presence,
    path: Path,
    overlay: Option<OverlayFacts>,
    confirmed: Option<IpAddr>,
}

/// The effect of one update of a [`Cluster`].
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// True if anything but the instances has changed.
    pub(super) affects_plan: bool,
    /// The services in which other instances get requests.
    pub(super) backends: BTreeSet<String>,
    /// True if the row of an instance on this node may have changed.
    pub(super) affects_checks: bool,
}

/// A service of the mesh.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Service {
    pub(super) stack: Option<String>,
    /// The project to which its routes are confined.
    pub(super) project: Option<String>,
    /// True if it is on the network of its host.
    pub(super) is_on_host: bool,
    /// Its name within the stack, and its DNS aliases.
    pub(super) aliases: Vec<String>,
    /// The DNS names that its stack declares, if it shares a network.
    pub(super) declared: Vec<String>,
    /// The networks through which other stacks know its aliases.
    pub(super) networks: BTreeSet<String>,
    /// `None` if it has none of Traefik's labels.
    pub(super) workload: Option<Workload>,
    /// True if it runs Traefik, or is going to.
    is_traefik: bool,
    /// True if autoscaling may stop all of its replicas.
    pub(super) may_sleep: bool,
    /// The routes of `x-mesh.routes`.
    pub(super) routes: Vec<Route>,
    /// The instances that get new requests.
    pub(super) instances: Vec<Instance>,
    /// The number of `instances` that count towards the cost of a project's route.
    pub(super) charged_instances: usize,
}

/// An instance or a container that gets new requests.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// The name of its node.
    pub(super) node: String,
}

impl Cluster {
    /// Describes a Traefik that runs as a service or on another node.
    pub(super) fn traefik(&self) -> Option<String> {
        let service = self.services.iter().find(|(_, service)| service.is_traefik);
        service.map(|(name, _)| format!("service {name}")).or_else(|| self.members.traefik.clone())
    }

    fn set(&mut self, name: &str, service: Option<Service>, changes: &mut Changes) {
        let mut before = self.services.remove(name);
        let instances = service.as_ref().map(|service| &service.instances);
        if before.as_ref().map(|before| &before.instances) != instances {
            changes.backends.insert(name.to_owned());
        }
        if let Some((before, instances)) = before.as_mut().zip(instances) {
            before.instances.clone_from(instances);
        }
        changes.affects_plan |= before != service;
        self.services.extend(service.map(|service| (name.to_owned(), service)));
    }
}

impl Follower {
    /// Prefers the address that a worker announces, if this node has reached it there. The
    /// confirming member may be beyond a NAT, and see only the gateway.
    fn confirm_directly(&mut self, node: &Node) {
        let announced = node.facts.overlay.map(|facts| IpAddr::V4(facts.underlay));
        let direct = self.direct.get(&node.id).copied().filter(|address| Some(*address) == announced);
        self.confirmed.extend(direct.map(|address| (node.id.clone(), address)));
    }

    /// Copies the changed facts out of the scheduler. `ports` are those of all entry points.
    pub(super) fn update(&mut self, core: &Core, me: &NodeId, ports: BTreeSet<u16>) -> Changes {
        let mut changes = Changes::default();
        let members = Members::of(core, me);
        changes.affects_plan = members != self.cluster.members;
        self.cluster.members = members;
        let others = core.trusted().filter(|node| node.id != *me && node.liveness != NodeLiveness::Left);
        let absent = others.filter(|node| Presence::of(node) != Presence::Ready);
        self.absent = absent.map(|node| node.id.as_str().to_owned()).collect();
        core.nodes().for_each(|node| self.confirm_directly(node));
        let hosts: Vec<Host> = core.nodes().map(|node| Host::of(node, self.confirmed.get(&node.id).copied())).collect();
        let changed = core.changed_services(&mut self.cursor).filter(|_| hosts == self.hosts && ports == self.ports);
        self.hosts = hosts;
        self.ports = ports;
        let names: BTreeSet<String> = match changed {
            Some(names) => names.into_iter().map(str::to_owned).collect(),
            None => {
                core.services().map(|(row, _)| &row.spec.name).chain(self.cluster.services.keys()).cloned().collect()
            }
        };
        if !names.is_empty() {
            self.update_services(core, me, &names, &mut changes);
            self.update_published(core, &names, &mut changes);
        }
        changes
    }

    /// Instances are chosen as for published ports.
    fn update_services(&mut self, core: &Core, me: &NodeId, names: &BTreeSet<String>, changes: &mut Changes) {
        let nodes: BTreeMap<NodeId, &Node> = core.nodes().map(|node| (node.id.clone(), node)).collect();
        let confirmed = &self.confirmed;
        let service = |row: &ServiceRow| {
            let ServiceRow { id, spec, .. } = row;
            let table = table::build(std::iter::once(row), core.instances_named(&spec.name), &nodes);
            let rows = table.services.values().flatten().filter_map(|backend| core.instance(&backend.instance));
            let instances = rows
                .filter_map(|row| instance(spec, row, nodes.get(&row.node)?, me, confirmed.get(&row.node).copied()))
                .collect();
            let is_wanted = spec.replicas() != Some(0) || core.instances_of(id).any(|row| !row.phase.ended());
            Service {
                is_traefik: is_wanted && spec.project().is_none() && is_traefik(&spec.template.container.image),
                ..Service::new(spec, instances)
            }
        };
        for name in names {
            self.cluster.set(name, core.service(name).map(|(row, _)| service(row)), changes);
            changes.affects_checks |= core.instances_named(name).any(|row| row.node == *me);
        }
    }

    fn update_published(&mut self, core: &Core, names: &BTreeSet<String>, changes: &mut Changes) {
        let publishes = |row: &ServiceRow| row.spec.ports.iter().any(|port| self.ports.contains(&port.published));
        let was_holder = self.cluster.published.iter().any(|(_, holder)| names.contains(holder));
        if was_holder || names.iter().filter_map(|name| core.service(name)).any(|(row, _)| publishes(row)) {
            let rows = core.services().map(|(row, _)| row).filter(|row| publishes(row));
            let is_closed = |service: &str, port: u16| core.is_former_port(service, port);
            let ingress =
                table::build_without(rows, std::iter::empty(), &BTreeMap::new(), is_closed).ingress.into_iter();
            let wanted = ingress.filter(|(own, _)| self.ports.contains(&own.port));
            let published: Vec<_> = wanted.map(|(port, ingress)| (port, ingress.service)).collect();
            changes.affects_plan |= published != self.cluster.published;
            self.cluster.published = published;
        }
    }
}

impl Host {
    fn of(node: &Node, confirmed: Option<IpAddr>) -> Self {
        Self {
            id: node.id.clone(),
            name: node.name().to_owned(),
            presence: Presence::of(node),
            path: node.path,
            overlay: node.facts.overlay,
            confirmed,
        }
    }
}

impl Members {
    fn of(core: &Core, me: &NodeId) -> Self {
        let members = || core.nodes().filter(|node| node.liveness != NodeLiveness::Left && core.is_trusted(&node.id));
        let runs = |node: &&Node| node.liveness != NodeLiveness::Down || node.away || node.answers();
        let others = || members().filter(|node| node.id != *me).filter(runs);
        let announced = || others().map(|node| (node.name(), &node.facts.proxy));
        Self {
            node: core.nodes().find(|node| node.id == *me).map_or(me.as_str(), Node::name).to_owned(),
            is_worker: core.is_worker(me),
            range: core.range(),
            traefik: announced()
                .find_map(|(node, facts)| Some(format!("container {} on {node}", facts.traefik.as_ref()?))),
            foreign_endpoints: announced()
                .flat_map(|(_, facts)| facts.endpoints.iter().take(LIST_MAX))
                .cloned()
                .collect(),
        }
    }
}

impl Service {
    pub(super) fn new(spec: &ServiceSpec, instances: Vec<Instance>) -> Self {
        let container = &spec.template.container;
        let mut networks = spec.memberships();
        let aliases: Vec<String> =
            networks.values().flat_map(|own| &own.aliases).chain(&spec.aliases).cloned().collect();
        networks.remove(container::overlay::NETWORK);
        let (stack, inner) = spec.stack_and_name().unzip();
        Self {
            stack: stack.map(str::to_owned),
            project: spec.project().map(str::to_owned),
            is_on_host: container.networks.contains(&NetworkRef::Host),
            aliases: inner.map(str::to_owned).into_iter().chain(aliases).collect(),
            declared: spec.declared_names().map(str::to_owned).collect(),
            networks: networks.into_keys().collect(),
            workload: spec.traefik_workload(),
            is_traefik: false,
            may_sleep: spec.autoscale.as_ref().is_some_and(|autoscale| autoscale.min == 0),
            routes: routes::declared::owned(&spec.name, &spec.routes).collect(),
            charged_instances: spec.project().map_or(0, |_| instances.len() / CHARGED_GROUP * CHARGED_GROUP),
            instances,
        }
    }
}

/// Returns the address of another node's host. For a worker, that is the `confirmed` one, unless it
/// leads to this host's loopback, to a cloud's metadata service or to a container.
fn host_address(node: &Node, confirmed: Option<IpAddr>) -> Option<IpAddr> {
    let OverlayFacts { subnet, underlay, .. } = node.facts.overlay?;
    if !node.is_worker {
        return Some(underlay.into());
    }
    let address = confirmed?;
    let is_near = match address {
        IpAddr::V4(own) => own.is_link_local() || service::subnets::range(subnet).contains(&own),
        IpAddr::V6(own) => own.is_unicast_link_local(),
    };
    (!(is_near || address.is_loopback() || address.is_unspecified())).then_some(address)
}

/// Returns an instance with the address at which this node reaches it, if there is one.
fn instance(
    spec: &ServiceSpec,
    row: &InstanceRow,
    node: &Node,
    me: &NodeId,
    confirmed: Option<IpAddr>,
) -> Option<Instance> {
    let is_local = node.id == *me;
    let address = if spec.template.container.networks.contains(&NetworkRef::Host) {
        if is_local { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { host_address(node, confirmed)? }
    } else if is_local {
        row.addresses.iter().copied().min()?
    } else {
        let subnet = node.facts.overlay?.subnet;
        let is_on_overlay = |address: &IpAddr| match address {
            IpAddr::V4(address) => {
                subnet.contains(address) && service::subnets::check_range(service::subnets::range(subnet)).is_ok()
            }
            IpAddr::V6(_) => false,
        };
        row.addresses.iter().copied().find(is_on_overlay)?
    };
    Some(Instance { name: row.slot.task_name(&row.service), address, node: node.name().to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_cannot_lead_the_proxy_to_local_addresses() {
        let is_used = |address: &str| {
            let mut node = Node { is_worker: true, ..Node::default() };
            let subnet = "10.208.1.0/24".parse().unwrap();
            node.facts.overlay = Some(OverlayFacts { subnet, underlay: address.parse().unwrap(), since_ms: 0 });
            assert_eq!(host_address(&node, None), None, "the worker's word is not enough");
            host_address(&node, address.parse().ok()).is_some()
        };
        assert!(is_used("192.0.2.1"));
        assert!(!["127.0.0.1", "0.0.0.0", "169.254.169.254", "10.208.2.5"].into_iter().any(is_used));
    }

    #[test]
    fn a_direct_connection_confirms_only_the_announced_address() {
        let mut node = Node { is_worker: true, ..Node::default() };
        let subnet = "10.208.1.0/24".parse().unwrap();
        node.facts.overlay = Some(OverlayFacts { subnet, underlay: Ipv4Addr::new(192, 0, 2, 2), since_ms: 0 });
        let at = |last: u8| BTreeMap::from([(node.id.clone(), IpAddr::from([192, 0, 2, last]))]);
        for (direct, used) in [(2, 2), (3, 1)] {
            let mut follower = Follower { confirmed: at(1), direct: at(direct), ..Follower::default() };
            follower.confirm_directly(&node);
            assert_eq!(follower.confirmed, at(used));
        }
    }
}

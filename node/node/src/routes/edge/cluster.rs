//! The part of the scheduler's state from which routes and backends are derived.

use container::{HostPort, NetworkRef};
use routes::Route;
use routes::traefik::{Workload, is_traefik};
use routes::upstream::Endpoint;
use scheduler::core::Core;
use scheduler::discovery::table;
use service::{InstanceRow, LIST_MAX, Node, NodeId, NodeLiveness, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The services and nodes of the mesh, as one node sees them.
#[derive(Debug, Clone, Default)]
pub(super) struct Cluster {
    /// The name of this node.
    pub(super) node: String,
    /// True if this node may only read. It then serves no routes.
    pub(super) is_reader: bool,
    pub(super) services: BTreeMap<String, Service>,
    /// A Traefik that runs as a service or on another node, described for the user.
    pub(super) traefik: Option<String>,
    /// The service ports that the containers of other nodes have routes to.
    pub(super) foreign_endpoints: BTreeSet<Endpoint>,
    /// The ports that services publish on every node, each with the service's name.
    pub(super) published: Vec<(HostPort, String)>,
    /// The names of the members whose release has no HTTP routes.
    pub(super) older_nodes: Vec<String>,
}

/// A service of the mesh.
#[derive(Debug, Clone, Default)]
pub(super) struct Service {
    pub(super) stack: Option<String>,
    /// Its name within the stack, and its DNS aliases.
    pub(super) aliases: Vec<String>,
    /// The networks through which other stacks know its aliases.
    pub(super) networks: BTreeSet<String>,
    pub(super) workload: Workload,
    /// The routes of `x-mesh.routes`.
    pub(super) routes: Vec<Route>,
    /// The instances that get new requests.
    pub(super) instances: Vec<Instance>,
}

/// An instance or a container that gets new requests.
#[derive(Debug, Clone)]
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// The name of its node.
    pub(super) node: String,
}

impl Cluster {
    /// Copies the facts out of the scheduler. Instances are chosen as for published ports.
    pub(super) fn of(core: &Core, me: &NodeId) -> Self {
        let nodes: BTreeMap<NodeId, &Node> = core.nodes().map(|node| (node.id.clone(), node)).collect();
        let routes = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
        let service = |spec: &ServiceSpec| {
            let rows = routes.services.get(&spec.name).into_iter().flatten();
            let rows = rows.filter_map(|backend| core.instance(&backend.instance));
            Service::new(spec, rows.filter_map(|row| instance(spec, row, nodes.get(&row.node)?, me)).collect())
        };
        let members = || core.nodes().filter(|node| node.liveness != NodeLiveness::Left && !core.is_reader(&node.id));
        let runs = |node: &&Node| node.liveness != NodeLiveness::Down || node.away || node.answers();
        let others = || members().filter(|node| node.id != *me).filter(runs);
        let announced = || others().filter_map(|node| Some((node.name(), node.facts.proxy.as_ref()?)));
        let as_container =
            announced().find_map(|(node, facts)| Some(format!("container {} on {node}", facts.traefik.as_ref()?)));
        let as_service = core.services().map(|(row, _)| row).find(|row| {
            let is_wanted = row.spec.replicas() != Some(0) || core.instances_of(&row.id).any(|row| !row.phase.ended());
            is_wanted && is_traefik(&row.spec.template.container.image)
        });
        let older = members().filter(|node| node.facts.v != 0 && node.facts.proxy.is_none());
        Self {
            node: nodes.get(me).map_or(me.as_str(), |node| node.name()).to_owned(),
            is_reader: core.is_reader(me),
            services: core.services().map(|(row, _)| (row.spec.name.clone(), service(&row.spec))).collect(),
            traefik: as_service.map(|row| format!("service {}", row.spec.name)).or(as_container),
            foreign_endpoints: announced()
                .flat_map(|(_, facts)| facts.endpoints.iter().take(LIST_MAX))
                .cloned()
                .collect(),
            published: routes.ingress.iter().map(|(port, ingress)| (*port, ingress.service.clone())).collect(),
            older_nodes: older.map(|node| node.name().to_owned()).collect(),
        }
    }
}

impl Service {
    pub(super) fn new(spec: &ServiceSpec, instances: Vec<Instance>) -> Self {
        let container = &spec.template.container;
        let mut labels = container.labels.clone();
        for (key, value) in &spec.labels {
            // `traefik.enable=false` keeps a service out, in whichever of the two places it stands.
            let is_off = |own: &String| !["true", "t", "1"].iter().any(|yes| own.eq_ignore_ascii_case(yes));
            if !(key.eq_ignore_ascii_case("traefik.enable") && labels.get(key).is_some_and(is_off)) {
                labels.insert(key.clone(), value.clone());
            }
        }
        let published = spec.ports.iter().filter(|port| port.protocol == container::Protocol::Tcp);

        let ports = published.map(|port| port.target).collect();
        let mut networks = spec.memberships();
        let aliases: Vec<String> =
            networks.values().flat_map(|own| &own.aliases).chain(&spec.aliases).cloned().collect();
        networks.remove(container::overlay::NETWORK);
        let (stack, inner) = spec.stack_and_name().unzip();
        Self {
            stack: stack.map(str::to_owned),
            aliases: inner.map(str::to_owned).into_iter().chain(aliases).collect(),
            networks: networks.into_keys().collect(),
            workload: Workload { name: spec.name.clone(), labels, ports },
            routes: routes::declared::owned(&spec.name, &spec.routes).collect(),
            instances,
        }
    }
}

/// Returns an instance with the address at which this node reaches it, if there is one.
fn instance(spec: &ServiceSpec, row: &InstanceRow, node: &Node, me: &NodeId) -> Option<Instance> {
    let is_local = node.id == *me;
    let address = if spec.template.container.networks.contains(&NetworkRef::Host) {
        if is_local { Ipv4Addr::LOCALHOST } else { node.facts.overlay?.underlay }.into()
    } else if is_local {
        row.addresses.iter().copied().min()?
    } else {
        // A release without HTTP routes does not open its firewall for the proxies of other nodes.
        let subnet = node.facts.overlay.filter(|_| node.facts.proxy.is_some())?.subnet;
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

//! Computes this host's routes, published ports, firewall and DNS names. This module does no I/O.

use super::carriers::Ways;
use super::members::Local;
use super::rows::Rows;
use super::subnet::ADDRESSES_MAX;
use super::tunnels::is_host;
use container::Protocol;
use container::overlay::Memberships;
use ipnet::Ipv4Net;
use scheduler::core::Core;
use scheduler::discovery::addresses::Refusal;
use scheduler::discovery::endpoint::{self, Endpoint};
use scheduler::discovery::topology::{Member, Sources, Topology};
use scheduler::discovery::{names, table};
use scheduler::workload::{PeerRoute, Traffic};
use service::subnets::{Ranges, subnet6, virtual_range};
use service::{InstanceRow, Node, NodeFacts, NodeId, NodeLiveness, Port, PortMode, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Returns the VXLAN network identifier of the mesh with the id `cluster`.
pub(super) fn vni(cluster: &str) -> u32 {
    u32::try_from(service::random::mix("vni", cluster) & 0xff_fffe).unwrap_or(0) | 1
}

/// Returns the subnets that nodes claim for their containers.
pub(crate) fn subnets(core: &Core) -> BTreeSet<Ipv4Net> {
    core.nodes().filter_map(|node| Some(node.facts.overlay.as_ref()?.subnet)).collect()
}

/// Returns the virtual addresses of each service in the mesh's range, with their containers.
pub(crate) fn endpoints(core: &Core, routes: &table::RouteTable, cluster: &str) -> BTreeMap<String, Endpoint> {
    endpoint::all(core.services().map(|(row, _)| row), routes, &subnets(core), Ranges::new(core.range(), cluster))
}

/// The facts that the scheduler's state lacks.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) me: NodeId,
    pub(super) cluster: String,
    pub(super) range: Ipv4Net,
    pub(super) rows: Arc<Rows>,
    pub(super) ways: Arc<Ways>,
    pub(super) local: Local,
}

impl Inputs {
    /// Returns the nodes whose containers this host can reach.
    fn nodes<'a>(&self, core: &'a Core) -> BTreeMap<NodeId, &'a Node> {
        let is_reached =
            |node: &&Node| node.id == self.me || node.facts.overlay.is_none() || self.ways.peers.contains_key(&node.id);
        core.nodes().filter(is_reached).map(|node| (node.id.clone(), node)).collect()
    }

    /// Returns the containers of all nodes. Those of this host are more recent than their rows.
    pub(super) fn members(&self, core: &Core) -> Vec<Member> {
        self.rows
            .members
            .iter()
            .filter(|member| member.node != self.me)
            .cloned()
            .chain(self.local.rows(core, &self.me))
            .collect()
    }

    fn topology<'a>(
        &'a self,
        core: &'a Core,
        nodes: &'a BTreeMap<NodeId, &'a Node>,
        members: &'a [Member],
    ) -> Topology<'a> {
        Topology::new(Sources {
            me: &self.me,
            cluster: &self.cluster,
            ranges: Ranges::new(self.range, &self.cluster),
            nodes,
            overlays: &self.rows.overlays,
            services: core.services().map(|(row, _)| row).collect(),
            instances: core.instances().collect(),
            members,
        })
    }

    /// Returns the networks of a local container with its addresses, or `None` if it is gone.
    pub(super) fn admit(&self, core: &Core, container: &str) -> Option<Result<Memberships, Refusal>> {
        let mut members = self.members(core);
        let joiner = members.remove(members.iter().position(|own| own.node == self.me && own.container == container)?);
        let all = core.placeable().filter(|node| node.liveness != NodeLiveness::Left).map(|node| &node.id);
        Some(self.topology(core, &self.nodes(core), &members).admit(&joiner, &all.collect()))
    }

    /// Returns the desired state, and the local containers that have lost an address.
    pub(super) fn traffic(&self, core: &Core, members: &[Member]) -> (Traffic, Vec<(String, IpAddr)>) {
        let Self { me, cluster, range, ways, .. } = self;
        let nodes = self.nodes(core);
        let topology = self.topology(core, &nodes, members);
        let ranges = topology.sources.ranges;
        let routes = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
        let peers = ways.peers.values().map(|way| {
            let plain = way.hosts.filter(|_| !way.view.is_encrypted);
            (way.subnet, PeerRoute { subnet6: subnet6(cluster, way.subnet), plain, mtu: way.view.mtu })
        });
        let facts = |id| Some(&nodes.get(id)?.facts);
        let hosts =
            ways.peers.iter().filter_map(|(id, way)| Some((way.subnet, facts(id)?.overlay?.underlay, facts(id)?)));
        let mut hosts = self::members(hosts, *range);
        hosts.extend(ways.peers.values().filter_map(|way| Some((IpAddr::V4(way.hosts?.0), way.subnet))));
        let ports = routes.ingress.iter().map(|(key, ingress)| {
            let backends = ingress.backends.iter().flat_map(|backend| &backend.addresses);
            (
                *key,
                backends.filter(|address| ranges.contains(address)).map(|address| (*address, ingress.target)).collect(),
            )
        });
        let near = routes.near(facts(me).map_or("", |facts| &facts.site));
        let mut endpoints = endpoints(core, &near, cluster);
        for (service, own) in topology.subnet_endpoints(&near) {
            endpoints.entry(service).or_default().extend(own);
        }
        let traffic = Traffic {
            tap: ways.tap,
            relayed: if ways.tap.is_some() { BTreeSet::new() } else { ways.relayed.clone() },
            vni: vni(cluster),
            peers: peers.collect(),
            members: hosts,
            ports: ports.collect(),
            holders: routes.ingress.iter().map(|(key, ingress)| (*key, ingress.service.clone())).collect(),
            standing: table::standing(core.instances(), &nodes).chain(routes.addresses()).collect(),
            published: published(core.services().map(|(row, _)| row), core.instances(), me),
            virtual_subnets: (virtual_range(*range), endpoint::network6(ranges.v6)),
            isolation: topology.isolation(&endpoints, |container| self.local.link(container)),
            directory: names::directory(&topology, &routes, &endpoints),
            virtual_addresses: endpoints.into_values().flatten().collect(),
        };
        (traffic, topology.displaced)
    }
}

/// Maps each IP address of another node's host to that node's container subnet. If several hosts
/// have the same address (on a VM bridge, for example), it maps to the node that announces it as
/// its VXLAN endpoint.
fn members<'a>(
    nodes: impl Iterator<Item = (Ipv4Net, Ipv4Addr, &'a NodeFacts)> + Clone,
    range: Ipv4Net,
) -> BTreeMap<IpAddr, Ipv4Net> {
    let is_sound = |address: &IpAddr| match address {
        IpAddr::V4(address) => is_host(*address, range),
        IpAddr::V6(_) => !address.is_unspecified() && !address.is_multicast() && !address.is_loopback(),
    };
    let others = nodes.clone().flat_map(|(subnet, _, facts)| {
        let sound = facts.host_addresses.iter().copied().filter(is_sound).take(ADDRESSES_MAX);
        sound.map(move |address| (address, subnet))
    });
    others.chain(nodes.map(|(subnet, underlay, _)| (underlay.into(), subnet))).collect()
}

/// Returns the container addresses and ports on `node` that may receive traffic from published
/// ports. Instances that are stopping are included, because other nodes may briefly keep routing
/// connections to them.
fn published<'a>(
    services: impl Iterator<Item = &'a ServiceRow>,
    instances: impl Iterator<Item = &'a InstanceRow>,
    node: &str,
) -> BTreeSet<(IpAddr, Protocol, u16)> {
    let ports: BTreeMap<&str, &[Port]> = services.map(|row| (row.id.as_str(), row.spec.ports.as_slice())).collect();
    let own = instances.filter(|row| row.node == node && !row.phase.ended());
    own.flat_map(|row| {
        let ports = ports.get(row.service_id.as_str()).copied().unwrap_or_default();
        let ports = ports.iter().filter(|port| port.mode == PortMode::Ingress);
        ports.flat_map(|port| row.addresses.iter().map(|address| (*address, port.protocol, port.target)))
    })
    .collect()
}

/// Returns the container addresses and ports on `node` to which the HTTP proxies of other nodes
/// connect. As in [`published`], instances that are stopping are included.
pub(super) fn routed<'a>(
    core: &'a Core,
    endpoints: &'a BTreeSet<routes::upstream::Endpoint>,
    node: &'a str,
) -> impl Iterator<Item = (IpAddr, Protocol, u16)> + 'a {
    endpoints.iter().flat_map(move |endpoint| {
        let instances = core.service(&endpoint.service).into_iter().flat_map(|(row, _)| core.instances_of(&row.id));
        let own = instances.filter(move |row| row.node == node && !row.phase.ended());
        own.flat_map(|row| &row.addresses).map(|address| (*address, Protocol::Tcp, endpoint.port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{row, service};
    use service::Phase;

    #[test]
    fn clients_reach_published_ports_of_this_nodes_containers_until_they_end() {
        let mut services = [service("web", "sid")];
        let host = Port { protocol: Protocol::Udp, mode: PortMode::Host, ..Port::new(8081, 81) };
        services[0].spec.ports.push(host);
        let address = |last| IpAddr::V4(Ipv4Addr::new(10, 208, 1, last));
        let rows: Vec<InstanceRow> =
            [("a", Phase::Running), ("a", Phase::Stopping), ("a", Phase::Failed), ("b", Phase::Running)]
                .into_iter()
                .zip(1..)
                .map(|((node, phase), last)| InstanceRow { addresses: vec![address(last)], ..row("i", node, phase) })
                .collect();
        let open = published(services.iter(), rows.iter(), "a");
        assert_eq!(open, [(address(1), Protocol::Tcp, 80), (address(2), Protocol::Tcp, 80)].into());
        assert_eq!(published([].iter(), rows.iter(), "a"), BTreeSet::new(), "the service is gone");
    }

    #[test]
    fn a_member_is_known_by_every_address_of_its_host() {
        let facts = |addresses: &[&str]| NodeFacts {
            host_addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            ..NodeFacts::default()
        };
        let [one, two]: [Ipv4Net; 2] = ["10.208.1.0/24", "10.208.2.0/24"].map(|text| text.parse().unwrap());
        let first = facts(&["2001:db8::1", "192.0.2.2", "127.0.0.1", "10.208.2.0"]);
        let second = facts(&[]);
        let underlay = |last| Ipv4Addr::new(192, 0, 2, last);
        let found = members(
            [(two, underlay(2), &second), (one, underlay(1), &first)].into_iter(),
            container::overlay::DEFAULT_RANGE,
        );
        let named: Vec<(String, Ipv4Net)> = found.iter().map(|(address, net)| (address.to_string(), *net)).collect();
        // Both hosts have the address 192.0.2.2. It must map to the second node, because that node
        // announces it as its VXLAN endpoint.
        let expected = [("192.0.2.1", one), ("192.0.2.2", two), ("2001:db8::1", one)];
        assert_eq!(named, expected.map(|(address, net)| (address.to_owned(), net)));
    }
}

//! Computes this host's routes, published ports, firewall and DNS names. This module does no I/O.

use super::carriers::Ways;
use super::members::Local;
use super::rows::Rows;
use super::subnet::ADDRESSES_MAX;
use super::tunnels::is_host;
use container::overlay::{Egress, Isolation, Memberships};
use ipnet::{IpNet, Ipv4Net};
use scheduler::core::{Cluster, Core};
use scheduler::discovery::addresses::Refusal;
use scheduler::discovery::endpoint::{self, Endpoint};
use scheduler::discovery::parts::{self, Planner};
use scheduler::discovery::table;
use scheduler::discovery::topology::{Member, Sources, Stacks, Topology};
use scheduler::discovery::traffic::{Frame, PeerRoute, Traffic};
use service::subnets::{Ranges, subnet6, virtual_range};
use service::{Node, NodeFacts, NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Returns the VXLAN network identifier of the mesh with the id `cluster`.
pub(super) fn vni(cluster: &str) -> u32 {
    u32::try_from(service::random::mix("vni", cluster) & 0xff_fffe).unwrap_or(0) | 1
}

/// Returns the virtual addresses of each service in the mesh's range, with their containers.
pub fn endpoints(core: &Core, routes: &table::RouteTable, cluster: &str) -> BTreeMap<String, Endpoint> {
    endpoint::all(core.services().map(|(row, _)| row), routes, Ranges::new(core.range(), cluster))
}

/// The facts that the scheduler's state lacks.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) me: NodeId,
    pub(super) cluster: String,
    pub(super) range: Ipv4Net,
    pub(super) rows: Arc<Rows>,
    pub(super) ways: Arc<Ways>,
}

/// The state that one computation leaves for the next.
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) local: Local,
    planner: Planner,
}

impl Inputs {
    /// Returns the nodes whose containers this host can reach.
    fn nodes<'a>(&self, cluster: &'a Cluster) -> BTreeMap<NodeId, &'a Node> {
        let is_reached =
            |node: &&Node| node.id == self.me || node.facts.overlay.is_none() || self.ways.peers.contains_key(&node.id);
        cluster.nodes().filter(is_reached).map(|node| (node.id.clone(), node)).collect()
    }

    /// Returns the containers of all nodes. Those of this host are more recent than their rows.
    pub(super) fn members(&self, core: &Core, memory: &mut Memory) -> Vec<Arc<Member>> {
        let others = self.rows.members.iter().filter(|member| member.node != self.me);
        let confirm = |mut member: Arc<Member>| {
            if let Some(time) = self.rows.confirmed.get(&member.node).and_then(|own| own.time_of(&member.row)) {
                Arc::make_mut(&mut member).confirmed_ms = Some(time);
            }
            member
        };
        others.cloned().chain(memory.local.rows(core, &self.me)).map(confirm).collect()
    }

    /// Returns the networks of a local container with its addresses, or `None` if it is gone.
    pub(super) fn admit(
        &self,
        core: &Core,
        memory: &mut Memory,
        container: &str,
    ) -> Option<Result<Memberships, Refusal>> {
        let mut members = self.members(core, memory);
        let joiner = members.remove(members.iter().position(|own| own.node == self.me && own.container == container)?);
        // Other services and containers matter only as the holders of addresses in subnets.
        let mut overlays = self.rows.overlays.iter().filter(|overlay| joiner.row.networks.contains_key(&overlay.name));
        let has_subnet = overlays.any(|overlay| !overlay.subnets.is_empty());
        let services: Vec<_> = if has_subnet { core.services().map(|(row, _)| row).collect() } else { Vec::new() };
        let own = || joiner.row.instance.iter().filter_map(|id| core.instance(id)).collect();
        let nodes = self.nodes(core);
        let stacks = Stacks::of(services.iter().copied());
        let topology = Topology::new(Sources {
            me: &self.me,
            cluster: &self.cluster,
            ranges: Ranges::new(self.range, &self.cluster),
            nodes: &nodes,
            overlays: &self.rows.overlays,
            stacks: &stacks,
            services,
            instances: if has_subnet { core.instances().collect() } else { own() },
            members: members.iter().filter(|_| has_subnet).map(|member| &**member).collect(),
        });
        let all = core.nodes().filter(|node| node.liveness != NodeLiveness::Left).map(|node| &node.id);
        Some(topology.admit(&joiner, &all.collect()))
    }

    /// Describes the hosts for the filter of projects. `reached` maps the addresses of the peers to
    /// their container subnets.
    fn egress(&self, core: &Core, reached: &BTreeMap<IpAddr, Ipv4Net>) -> Egress {
        let hosts = reached.keys().copied().collect();
        let mut egress = Egress { hosts, allowed: self.rows.allowed.clone(), ..Egress::default() };
        egress.hosts.extend(self.rows.addresses.iter().map(|floating| floating.ip));
        for node in core.nodes().filter(|node| node.id != self.me && node.liveness != NodeLiveness::Left) {
            let facts = &node.facts;
            egress.lans.extend(&facts.lans);
            egress.hosts.extend(facts.host_addresses.iter().chain(&facts.floating));
            egress.hosts.extend(core.claimed_addresses(&node.id).take(ADDRESSES_MAX));
            egress.hosts.extend(facts.overlay.map(|claim| IpAddr::V4(claim.underlay)));
            let Some(way) = self.ways.peers.get(&node.id).filter(|_| !node.is_worker) else { continue };
            let own = reached.iter().filter(|(_, subnet)| **subnet == way.subnet).map(|(address, _)| address);
            for address in own.chain(facts.floating.iter().filter(|_| node.liveness == NodeLiveness::Alive)) {
                let subnet = match address {
                    IpAddr::V4(_) => IpNet::V4(way.subnet),
                    IpAddr::V6(_) => IpNet::V6(subnet6(&self.cluster, way.subnet)),
                };
                egress.proxies.insert(*address, subnet);
            }
        }
        egress
    }

    /// Returns the desired state. `routed` are the service ports to which HTTP proxies connect.
    pub(super) fn traffic(
        &self,
        core: &Core,
        memory: &mut Memory,
        members: &[Arc<Member>],
        routed: &BTreeSet<routes::upstream::Endpoint>,
    ) -> Traffic {
        let Self { me, cluster, range, ways, rows } = self;
        let nodes = &self.nodes(core);
        let ranges = Ranges::new(*range, cluster);
        let inputs = parts::Inputs { me, cluster, ranges, nodes, overlays: &rows.overlays, members, routed };
        let parts = memory.planner.update(core, inputs).clone();
        let peers = ways.peers.values().map(|way| {
            let plain = way.hosts.filter(|_| !way.view.is_encrypted);
            (way.subnet, PeerRoute { subnet6: subnet6(cluster, way.subnet), plain, mtu: way.view.mtu })
        });
        let facts = |id| Some(&nodes.get(id)?.facts);
        // A worker could announce the address of any host, so only that of its tunnel counts.
        let trusted = ways.peers.iter().filter(|(id, _)| !core.is_worker(id));
        let hosts = trusted.filter_map(|(id, way)| Some((way.subnet, facts(id)?.overlay?.underlay, facts(id)?)));
        let mut hosts = self::members(hosts, *range);
        for (id, way) in &ways.peers {
            let remote = way.hosts.map(|hosts| IpAddr::V4(hosts.0));
            let remote = remote.filter(|remote| !core.is_worker(id) || !hosts.contains_key(remote));
            hosts.extend(remote.map(|remote| (remote, way.subnet)));
        }
        let of_members = ways.peers.iter().filter(|(id, _)| !core.is_worker(id)).map(|(_, way)| way.subnet);
        let isolation = memory.planner.is_separated().then(|| Isolation {
            is_needed: true,
            subnets: rows.overlays.iter().flat_map(|overlay| &overlay.subnets).map(|own| own.subnet).collect(),
            egress: self.egress(core, &hosts),
            ..Isolation::default()
        });
        let frame = Frame {
            tap: ways.tap,
            relayed: if ways.tap.is_some() { BTreeSet::new() } else { ways.relayed.clone() },
            vni: vni(cluster),
            peers: peers.collect(),
            members: hosts,
            held: BTreeSet::new(),
            virtual_subnets: (virtual_range(*range), endpoint::network6(ranges.v6)),
            isolation: Isolation {
                trusted: of_members.flat_map(|own| [IpNet::V4(own), IpNet::V6(subnet6(cluster, own))]).collect(),
                ..isolation.unwrap_or_default()
            },
        };
        Traffic { frame, parts }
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

#[cfg(test)]
mod tests {
    use super::*;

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

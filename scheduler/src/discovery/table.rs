//! Builds the route table, which maps published ports and services to reachable instances.
//!
//! The table depends only on the current services, instances and nodes. It is sorted, so that it
//! can be compared with the previous one.

use crate::presence::Presence;
use crate::trial;
use container::HostPort;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{InstanceRow, Node, NodeId, NodeLiveness, Path, Port, PortMode, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A service instance that receives traffic for a published port or a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Backend {
    /// The instance id.
    pub instance: String,
    /// The node that runs the instance.
    pub node: NodeId,
    /// The site of the instance's node.
    pub site: String,
    /// The instance's IP addresses.
    pub addresses: Vec<IpAddr>,
}

/// A port that is published on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Ingress {
    /// The name of the service that publishes the port.
    pub service: String,
    /// The port inside the container.
    pub target: u16,
    /// The instances that get connections, sorted by id.
    pub backends: Vec<Backend>,
}

/// The instances behind each published port and each service, used for load balancing and DNS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteTable {
    /// The route for each published port. No two keys overlap.
    pub ingress: BTreeMap<HostPort, Ingress>,
    /// Maps each service name to the healthy instances that receive its traffic, sorted by id.
    pub services: BTreeMap<String, Vec<Backend>>,
}

impl RouteTable {
    /// Returns the addresses of every instance that gets traffic.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.services.values().flatten().flat_map(|backend| backend.addresses.iter().copied())
    }

    /// Returns the services with their instances in `site`. A service without any there keeps all.
    #[must_use]
    pub fn near(&self, site: &str) -> Self {
        let mut services = self.services.clone();
        for backends in services.values_mut().filter(|all| all.iter().any(|backend| backend.site == site)) {
            backends.retain(|backend| backend.site == site);
        }
        Self { ingress: BTreeMap::new(), services }
    }
}

/// Returns true if a node's containers count as gone. A node that is down but answers pings may
/// have lost only its shoal process.
pub fn is_given_up(node: &Node) -> bool {
    match node.liveness {
        NodeLiveness::Left => true,
        NodeLiveness::Down => !node.answers(),
        NodeLiveness::Alive | NodeLiveness::Suspect => false,
    }
}

/// Returns the addresses of instances whose existing connections should be kept: all that have not
/// exited and whose host is not considered dead. This includes instances that are shutting down and
/// get no new connections.
pub fn standing<'a>(
    instances: impl Iterator<Item = &'a InstanceRow>,
    nodes: &BTreeMap<NodeId, &'a Node>,
) -> impl Iterator<Item = IpAddr> {
    let lives =
        move |row: &&InstanceRow| !row.phase.ended() && !nodes.get(&row.node).is_some_and(|node| is_given_up(node));
    instances.filter(lives).flat_map(|row| row.addresses.iter().copied())
}

/// Builds the route table from the healthy instances.
///
/// - A canary or blue-green update can keep instances from traffic; see [`trial`].
/// - Instances on a ready node (see [`Presence`]) receive traffic.
/// - An instance on a node whose shoal process was stopped as planned receives traffic until it has
///   a replacement.
/// - If a service has neither, it falls back to instances on suspect or just-returned nodes, and
///   finally to those on nodes that fail the overlay pings.
///
/// If two services publish the same port, the older service gets it. Ties are broken by name.
#[must_use]
pub fn build<'a>(
    services: impl Iterator<Item = &'a ServiceRow>,
    instances: impl Iterator<Item = &'a InstanceRow>,
    nodes: &BTreeMap<NodeId, &'a Node>,
) -> RouteTable {
    build_without(services, instances, nodes, |_, _| false)
}

/// Like [`build`], without the ports for which `is_closed` holds. It gets the service's name.
#[must_use]
pub fn build_without<'a>(
    services: impl Iterator<Item = &'a ServiceRow>,
    instances: impl Iterator<Item = &'a InstanceRow>,
    nodes: &BTreeMap<NodeId, &'a Node>,
    is_closed: impl Fn(&str, u16) -> bool,
) -> RouteTable {
    let mut table = RouteTable::default();
    let mut rows: Vec<&ServiceRow> = services.collect();
    rows.sort_by_key(|row| (row.created_ms, row.spec.name.clone()));
    let ids: BTreeMap<&str, &ServiceRow> = rows.iter().map(|row| (row.id.as_str(), *row)).collect();
    let mut doubtful: BTreeMap<String, Vec<Backend>> = BTreeMap::new();
    let mut small_only = BTreeMap::new();
    let mut silent = BTreeMap::new();
    let mut filled = BTreeSet::new();
    let mut away = Vec::new();
    for row in trial::with_traffic(instances.filter(|row| row.works()), &ids, nodes) {
        let Some(service) = ids.get(row.service_id.as_str()) else { continue };
        let Some(node) = nodes.get(&row.node) else { continue };
        let backend = Backend {
            instance: row.id.clone(),
            node: row.node.clone(),
            site: node.facts.site.clone(),
            addresses: row.addresses.clone(),
        };
        let backends = match (Presence::of(node), node.path) {
            (Presence::Gone, _) => continue,
            (_, Path::SmallOnly) => &mut small_only,
            (_, Path::Silent) => &mut silent,
            (Presence::Ready, _) => {
                filled.insert((&row.service_id, &row.slot));
                &mut table.services
            }
            (Presence::Away, _) => {
                away.push((service, row, backend));
                continue;
            }
            (Presence::Doubtful, _) => &mut doubtful,
        };
        backends.entry(service.spec.name.clone()).or_default().push(backend);
    }
    for (service, row, backend) in away {
        if row.slot.belongs_to(service.spec.mode) && !filled.contains(&(&row.service_id, &row.slot)) {
            table.services.entry(service.spec.name.clone()).or_default().push(backend);
        }
    }
    for (name, backends) in doubtful.into_iter().chain(small_only).chain(silent) {
        table.services.entry(name).or_insert(backends);
    }
    for backends in table.services.values_mut() {
        backends.sort();
    }
    for row in rows {
        let ports: Vec<&Port> =
            row.spec.ports.iter().filter(|port| port.mode == PortMode::Ingress && port.published != 0).collect();
        for port in ports.into_iter().filter(|port| !is_closed(&row.spec.name, port.published)) {
            let key = port.on_host();
            let from_here = table.ingress.range(HostPort::any(key.port, key.protocol)..).map(|(other, _)| other);
            if from_here.take_while(|other| other.port == key.port).any(|other| other.overlaps(&key)) {
                continue;
            }
            let backends = table.services.get(&row.spec.name).cloned().unwrap_or_default();
            table.ingress.insert(key, Ingress { service: row.spec.name.clone(), target: port.target, backends });
        }
    }
    table
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::health::tests::row;
    use container::Protocol;
    use service::{Phase, ServiceSpec};

    pub(crate) fn service(name: &str, id: &str, created_ms: u64) -> ServiceRow {
        let mut spec = ServiceSpec::new(name, "a");
        spec.ports = vec![Port::new(8080, 80)];
        ServiceRow {
            v: 1,
            level: service::Level::FIRST,
            id: id.to_owned(),
            generation: 1,
            spec,
            previous: None,
            history: Default::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms,
            updated_ms: 0,
            seen_alive: 0,
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        }
    }

    #[test]
    fn only_working_instances_on_living_nodes_get_traffic() {
        let alive = Node { id: "a".into(), ..Node::default() };
        let suspect = Node { id: "b".into(), liveness: NodeLiveness::Suspect, ..Node::default() };
        let back = Node { id: "c".into(), has_stale_instances: true, ..Node::default() };
        let nodes = BTreeMap::from([("a".into(), &alive), ("b".into(), &suspect), ("c".into(), &back)]);
        let rows = [
            row("5", "c", Phase::Running),
            row("1", "a", Phase::Running),
            row("2", "b", Phase::Running),
            row("3", "a", Phase::Stopping),
            row("4", "gone", Phase::Running),
        ];
        let table = build([service("web", "sid", 0)].iter(), rows.iter(), &nodes);
        let ids: Vec<&str> = table.services["web"].iter().map(|backend| backend.instance.as_str()).collect();
        assert_eq!(ids, ["1"]);
        assert_eq!(table.ingress[&HostPort::any(8080, Protocol::Tcp)].backends.len(), 1);
    }

    #[test]
    fn connections_are_kept_until_the_instance_ends_or_its_node_is_lost() {
        let node = |id: &str, liveness| Node { id: id.into(), liveness, ..Node::default() };
        let alive = node("a", NodeLiveness::Alive);
        let down = node("b", NodeLiveness::Down);
        let without_process = Node { path: Path::Good, ..node("c", NodeLiveness::Down) };
        let nodes = BTreeMap::from([("a".into(), &alive), ("b".into(), &down), ("c".into(), &without_process)]);
        let at = |last: u8, node: &str, phase| InstanceRow {
            addresses: vec![IpAddr::from([10, 208, 0, last])],
            ..row(&last.to_string(), node, phase)
        };
        let rows = [
            at(1, "a", Phase::Running),
            at(2, "a", Phase::Stopping),
            at(3, "a", Phase::Shutdown),
            at(4, "b", Phase::Running),
            at(5, "c", Phase::Running),
        ];
        let found: Vec<IpAddr> = standing(rows.iter(), &nodes).collect();
        assert_eq!(found, [1, 2, 5].map(|last| IpAddr::from([10, 208, 0, last])));
    }

    #[test]
    fn suspected_nodes_serve_while_nobody_else_does() {
        let suspect = Node { id: "b".into(), liveness: NodeLiveness::Suspect, ..Node::default() };
        let nodes = BTreeMap::from([("b".into(), &suspect)]);
        let table = build([service("web", "sid", 0)].iter(), [row("2", "b", Phase::Running)].iter(), &nodes);
        assert_eq!(table.ingress[&HostPort::any(8080, Protocol::Tcp)].backends.len(), 1);
    }

    #[test]
    fn nodes_behind_a_broken_path_get_traffic_only_while_there_are_no_others() {
        let node = |id: &str, path| Node { id: id.into(), path, ..Node::default() };
        let all = [node("a", Path::Good), node("b", Path::SmallOnly), node("c", Path::Silent)];
        let nodes: BTreeMap<NodeId, &Node> = all.iter().map(|node| (node.id.clone(), node)).collect();
        let rows = [row("1", "a", Phase::Running), row("2", "b", Phase::Running), row("3", "c", Phase::Running)];
        let serving = |rows: &[InstanceRow]| -> Vec<String> {
            let table = build([service("web", "sid", 0)].iter(), rows.iter(), &nodes);
            table.services["web"].iter().map(|backend| backend.instance.clone()).collect()
        };
        assert_eq!(serving(&rows), ["1"]);
        assert_eq!(serving(&rows[1..]), ["2"]);
        assert_eq!(serving(&rows[2..]), ["3"]);
    }

    #[test]
    fn services_share_a_port_only_on_different_addresses() {
        let holders = |addresses: [&str; 3]| -> Vec<String> {
            let mut services = [service("a", "1", 1), service("b", "2", 2), service("c", "3", 3)];
            services.iter_mut().zip(addresses).for_each(|(row, text)| row.spec.ports[0].host_ip = text.parse().ok());
            build(services.iter(), [].iter(), &BTreeMap::new()).ingress.into_values().map(|port| port.service).collect()
        };
        assert_eq!(holders(["127.0.0.1", "", "127.0.0.2"]), ["a", "c"]);
        assert_eq!(holders(["", "127.0.0.1", "127.0.0.2"]), ["a"]);
    }

    #[test]
    fn the_older_service_keeps_a_port() {
        let services = [service("b", "1", 5), service("a", "2", 9)];
        let table = build(services.iter(), [].iter(), &BTreeMap::new());
        assert_eq!(table.ingress[&HostPort::any(8080, Protocol::Tcp)].service, "b");
    }
}

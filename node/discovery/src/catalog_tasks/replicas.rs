//! Describes the mesh's nodes and replicas in the catalog's terms. This module does no I/O.
//!
//! The result must not depend on the node that computes it. Otherwise a client behind a load
//! balancer would see a change in each answer.

use catalog::definition::Definition;
use catalog::registrator::{self, Origin, Port, SettingError, Settings, Subject};
use catalog::{Check, Status};
use cluster::catalog::{REPLICA_META, SERVICE_META};
use container::{HealthStatus, NetworkRef, Protocol};
use routes::upstream::Endpoint;
use scheduler::placeholder::Values;
use scheduler::presence::Presence;
use service::{InstanceRow, Node, NodeId, Phase, PortMode, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// A replica that belongs in the catalog.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) id: String,
    pub(super) node: NodeId,
    /// Its entries, as far as the service's spec tells.
    pub(super) definitions: Vec<Definition>,
    /// Says whether the mesh sends it traffic. The check has no id yet.
    pub(super) readiness: Check,
}

/// Returns the address at which other hosts reach a node.
pub(super) fn address(node: &Node) -> IpAddr {
    let underlay = node.facts.overlay.map(|overlay| IpAddr::V4(overlay.underlay));
    let candidates = underlay.into_iter().chain(node.facts.host_addresses.iter().copied());
    candidates.min_by_key(IpAddr::is_loopback).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

pub(super) fn node(node: &Node) -> catalog::Node {
    catalog::Node {
        id: node.id.to_string(),
        name: node.name().to_owned(),
        datacenter: node.facts.site.clone(),
        address: address(node).to_string(),
        tagged_addresses: BTreeMap::new(),
        meta: cluster::policy::merged_labels(&node.facts, &node.policy),
        checks: vec![Check::liveness(Presence::of(node) != Presence::Gone)],
    }
}

/// A service, with the facts that its row lacks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) row: &'a ServiceRow,
    /// The revision of the current spec.
    pub(super) revision: &'a str,
    /// The ports of all services that routes lead to.
    pub(super) routed: &'a BTreeSet<Endpoint>,
}

impl Source<'_> {
    /// Returns those of `rows` that run. The scheduler waits before it stops a replica, so one that
    /// is stopping leaves the catalog while it still answers.
    pub(super) fn replicas(&self, rows: &[&InstanceRow], nodes: &BTreeMap<NodeId, &Node>) -> Vec<Replica> {
        let presence = |row: &InstanceRow| nodes.get(&row.node).map_or(Presence::Gone, |node| Presence::of(node));
        let running = || rows.iter().copied().filter(|row| row.phase == Phase::Running);
        let filled: BTreeSet<_> =
            running().filter(|row| row.works() && presence(row) == Presence::Ready).map(|row| &row.slot).collect();
        let is_listed = |row: &&InstanceRow| match presence(row) {
            Presence::Ready | Presence::Doubtful => true,
            Presence::Away => row.slot.belongs_to(self.row.spec.mode) && !filled.contains(&row.slot),
            Presence::Gone => false,
        };
        let services = BTreeMap::from([(self.row.id.as_str(), self.row)]);
        let serving = scheduler::trial::with_traffic(running().filter(|row| row.works()), &services, nodes);
        let serving: BTreeSet<&str> = serving.iter().map(|row| row.id.as_str()).collect();
        let mut specs = BTreeMap::new();
        let replica = |row: &InstanceRow| {
            let spec = *specs.entry(row.revision.clone()).or_insert_with(|| self.spec_of(row));
            Some(Replica {
                id: row.id.clone(),
                node: row.node.clone(),
                definitions: self.describe(row, spec, nodes.get(&row.node)?, Settings::default()).0,
                readiness: readiness(row, serving.contains(row.id.as_str())),
            })
        };
        running().filter(is_listed).filter_map(replica).collect()
    }

    /// Returns the spec from which a replica was started, or the current one if that is forgotten.
    pub(super) fn spec_of(&self, row: &InstanceRow) -> &ServiceSpec {
        let earlier = || self.row.specs().skip(1).find(|spec| spec.revision() == row.revision);
        (row.revision != self.revision).then(earlier).flatten().unwrap_or(&self.row.spec)
    }

    /// Returns the entries of one replica that was started from `spec`. `image` holds the settings
    /// of its image, which only its own node knows.
    pub(super) fn describe(
        &self,
        row: &InstanceRow,
        spec: &ServiceSpec,
        node: &Node,
        image: Settings,
    ) -> (Vec<Definition>, BTreeSet<SettingError>) {
        let name = row.container_name();
        let container = &spec.template.container;
        let values = Values { instance: row, spec, node: &node.facts, task_name: &name };
        let own = Settings::default().with_variables(&container.env).filled(|text| values.fill(text).ok());
        let settings = image.with(own).with_labels(&self.row.spec.labels).with_labels(&container.labels);
        let subject = Subject {
            node: node.name(),
            container: &name,
            origin: Origin::Replica { service: &row.service, id: &row.id },
            ports: self.ports(row, spec, node, &settings),
        };
        let (mut definitions, errors) = registrator::describe(&subject, &settings);
        for Definition { service, checks } in &mut definitions {
            service.meta.extend(marks(row));
            if let Some(project) = spec.project() {
                service.name = confinement::own_name(project, &service.name);
                service.tags.retain(|tag| !confinement::steers_proxy(tag));
            }
            // A replica that the mesh keeps stays listed, as critical.
            checks.iter_mut().for_each(|check| check.deregister_after_ms = None);
        }
        (definitions, errors)
    }

    /// The firewall admits other hosts to a replica's own address only on published and routed
    /// ports, so those come first.
    fn ports(&self, row: &InstanceRow, spec: &ServiceSpec, node: &Node, settings: &Settings) -> Vec<Port> {
        // The host runs the checks, and `spec` may not be the replica's. A project's check must
        // therefore go to no address that the spec chooses, and to no other port of the host.
        let is_confined = spec.project().is_some();
        if spec.template.container.networks.contains(&NetworkRef::None) || (is_confined && row.addresses.is_empty()) {
            return Vec::new();
        }
        let own = row.addresses.iter().copied().min_by_key(IpAddr::is_ipv6).unwrap_or_else(|| address(node));
        let ingress = self.row.spec.ports.iter().filter(|port| port.mode == PortMode::Ingress);
        let on_host = spec.ports.iter().filter(|port| port.mode == PortMode::Host);
        let published = ingress.chain(on_host).map(|port| {
            let is_mapped = port.mode == PortMode::Host && port.published != 0 && !row.addresses.is_empty();
            let is_mapped = is_mapped && !(is_confined && port.host_ip.is_some());
            let mapped = (port.host_ip.unwrap_or_else(|| address(node)), port.published);
            let address = if is_mapped { mapped } else { (own, port.target) }.into();
            Port { target: port.target, is_udp: port.protocol == Protocol::Udp, address }
        });
        let mut ports: Vec<Port> = published.collect();
        if ports.is_empty() {
            let at = |port| Endpoint { service: row.service.clone(), port };
            ports.extend(self.routed.range(at(1)..=at(u16::MAX)).map(|routed| Port::direct(own, routed.port)));
        }
        for named in settings.named_ports() {
            if ports.iter().all(|port| port.target != named) {
                ports.push(Port::direct(own, named));
            }
        }
        if ports.is_empty() && !spec.mode.is_job() {
            ports.push(Port::direct(own, 0));
        }
        ports
    }
}

/// Returns the meta that ties an entry to its replica.
pub(super) fn marks(row: &InstanceRow) -> [(String, String); 2] {
    [(REPLICA_META.to_owned(), row.id.clone()), (SERVICE_META.to_owned(), row.service.clone())]
}

fn readiness(row: &InstanceRow, has_traffic: bool) -> Check {
    let obstacle = match row.health {
        _ if row.paused => Some("The container is paused"),
        // The reason changes with each attempt, and would wake the watchers each time.
        _ if row.unready.is_some() => Some("The readiness check fails"),
        HealthStatus::Starting => Some("The replica is starting"),
        HealthStatus::Unhealthy => Some("The health check fails"),
        HealthStatus::None | HealthStatus::Healthy => (!has_traffic).then_some("An update keeps traffic away"),
    };
    Check {
        id: String::new(),
        name: "Replica readiness".to_owned(),
        kind: "shoal".to_owned(),
        status: if obstacle.is_some() { Status::Critical } else { Status::Passing },
        notes: String::new(),
        output: obstacle.unwrap_or("The replica is ready").to_owned(),
        definition: Default::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use service::NodeLiveness;

    fn service(spec: &ServiceSpec) -> ServiceRow {
        let row = json!({"v": 1, "id": "sid", "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
        serde_json::from_value(row).unwrap()
    }

    fn running(id: &str, node: &str) -> InstanceRow {
        InstanceRow { addresses: vec![[10, 208, 0, 2].into()], ..testnode::samples::row(id, node, Phase::Running) }
    }

    fn listed(row: &ServiceRow, instances: &[InstanceRow], routed: &[u16]) -> Vec<String> {
        let mut up = Node { id: "up".into(), ..Node::default() };
        up.facts.host_addresses.insert([192, 0, 2, 1].into());
        let down = Node { id: "down".into(), liveness: NodeLiveness::Down, ..Node::default() };
        let nodes = BTreeMap::from([&up, &down].map(|node| (node.id.clone(), node)));
        let routed = routed.iter().map(|port| Endpoint { service: "web".to_owned(), port: *port }).collect();
        let source = Source { row, revision: "r1", routed: &routed };
        let mut lines = Vec::new();
        for Replica { id, definitions, readiness, .. } in source.replicas(&Vec::from_iter(instances), &nodes) {
            for own in definitions.into_iter().map(|own| own.service) {
                lines.push(format!("{id} {} {}:{} {}", own.name, own.address, own.port, readiness.status.word()));
            }
        }
        lines
    }

    #[test]
    fn only_running_replicas_of_living_nodes_are_listed() {
        let rows = [
            running("1", "up"),
            InstanceRow { health: HealthStatus::Starting, ..running("2", "up") },
            InstanceRow { phase: Phase::Stopping, ..running("3", "up") },
            running("4", "down"),
        ];
        let lines = listed(&service(&ServiceSpec::new("web", "a")), &rows, &[]);
        assert_eq!(lines, ["1 web 10.208.0.2:0 passing", "2 web 10.208.0.2:0 critical"]);
    }

    #[test]
    fn ports_have_the_address_that_other_hosts_reach() {
        let mut spec = ServiceSpec::new("web", "a");
        let rows = [running("1", "up")];
        assert_eq!(listed(&service(&spec), &rows, &[3000]), ["1 web 10.208.0.2:3000 passing"]);
        let on_host = service::Port { mode: PortMode::Host, ..service::Port::new(8443, 443) };
        spec.ports = vec![service::Port::new(8080, 80), on_host];
        spec.template.container.env = vec!["SERVICE_9100_NAME=metrics-{{.Task.Slot}}".to_owned()];
        let expected =
            ["1 web 10.208.0.2:80 passing", "1 web-443 192.0.2.1:8443 passing", "1 metrics-1 10.208.0.2:9100 passing"];
        assert_eq!(listed(&service(&spec), &rows, &[3000]), expected);
    }

    #[test]
    fn an_old_replica_keeps_the_name_that_it_was_started_with() {
        let named = |name: &str| {
            let mut spec = ServiceSpec::new("web", "a");
            spec.template.container.env = vec![format!("SERVICE_NAME={name}")];
            spec
        };
        let row = ServiceRow { previous: Some(Box::new(named("old"))), ..service(&named("new")) };
        let rows = [InstanceRow { revision: named("old").revision(), ..running("1", "up") }, running("2", "up")];
        assert_eq!(listed(&row, &rows, &[]), ["1 old 10.208.0.2:0 passing", "2 new 10.208.0.2:0 passing"]);
    }

    #[test]
    fn the_entry_of_a_project_has_no_address_that_its_spec_chooses() {
        let mut spec = ServiceSpec::new("web", "a");
        spec.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), "web".to_owned());
        let host_ip = Some([10, 208, 9, 9].into());
        spec.ports = vec![service::Port { mode: PortMode::Host, host_ip, ..service::Port::new(8443, 443) }];
        let rows = [running("1", "up"), InstanceRow { addresses: Vec::new(), ..running("2", "up") }];
        assert_eq!(listed(&service(&spec), &rows, &[]), ["1 web 10.208.0.2:443 passing"]);
    }
}

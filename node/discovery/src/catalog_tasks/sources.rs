//! Merges nodes, replicas and the rows of registrations into a catalog. This module does no I/O.

use super::replicas::Replica;
use catalog::definition::{CheckDefinition, Definition};
use catalog::registration::{ExternalNode, Registration};
use catalog::{Builder, Check, Instance, Node, Status, Topic};
use cluster::catalog::{IGNORED_META, REPLICA_META, SERVICE_META};
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The output of a check of Registrator until the replica's node has registered it.
const NOT_RUN: &str = "The replica's node does not run this check yet; it needs `shoal mesh up --consul`";
/// The output of each registered check of a node whose process was stopped.
const STOPPED: &str = "The node that runs this check is stopped";

/// The inputs of the catalog. The keys of rows of registrations are `NODE/…`.
#[derive(Debug)]
pub(super) struct Sources {
    pub(super) builder: Builder,
    /// The nodes of the mesh that have a name of their own.
    members: BTreeMap<NodeId, Node>,
    /// The nodes whose process was stopped, while their containers still run.
    away: BTreeSet<NodeId>,
    registrations: BTreeMap<String, Registration>,
    /// The id of a replica, with the key of each row that describes it.
    of_replicas: BTreeSet<(String, String)>,
    external: BTreeMap<String, ExternalNode>,
    are_nodes_stale: bool,
    /// The services whose replicas must be set again.
    pub(super) stale_services: BTreeSet<String>,
}

impl Sources {
    pub(super) fn new(builder: Builder) -> Self {
        Self {
            builder,
            members: BTreeMap::new(),
            away: BTreeSet::new(),
            registrations: BTreeMap::new(),
            of_replicas: BTreeSet::new(),
            external: BTreeMap::new(),
            are_nodes_stale: false,
            stale_services: BTreeSet::new(),
        }
    }

    /// Replaces the nodes of the mesh. Of two with one name, a living one stays.
    pub(super) fn set_members(&mut self, mut nodes: Vec<Node>) {
        nodes.sort_by_key(|node| node.checks.iter().map(|check| check.status).max());
        let mut names = BTreeSet::new();
        nodes.retain(|node| names.insert(node.name.to_ascii_lowercase()));
        let members = nodes.into_iter().map(|node| (NodeId::new(&node.id), node)).collect();
        let before = std::mem::replace(&mut self.members, members);
        self.are_nodes_stale = true;
        if let Some(local) = self.builder.catalog().local().and_then(|local| self.members.get(local.id.as_str())) {
            self.builder.set_local(local.name.clone());
        }
        if self.members.iter().map(|(id, node)| (id, &node.name)).ne(before.iter().map(|(id, node)| (id, &node.name))) {
            Vec::from_iter(self.registrations.keys().cloned()).iter().for_each(|key| self.list_registration(key));
            Vec::from_iter(self.external.keys().cloned()).iter().for_each(|key| self.list_external(key));
        }
    }

    /// Names the stopped nodes. Their checks fail, or else a former primary would stay listed.
    pub(super) fn set_away(&mut self, away: BTreeSet<NodeId>) {
        let before = std::mem::replace(&mut self.away, away);
        let keys =
            self.registrations.keys().filter(|key| before.contains(owner(key)) != self.away.contains(owner(key)));
        for key in Vec::from_iter(keys.cloned()) {
            self.stale_services.extend(replica_of(&self.registrations[&key]).map(|(service, _)| service.clone()));
            self.list_registration(&key);
        }
    }

    /// Replaces the replicas of one service.
    pub(super) fn set_replicas(&mut self, service: &str, replicas: Vec<Replica>) {
        let mut instances = Vec::new();
        for Replica { id, node, definitions, readiness } in replicas {
            let Some(name) = self.members.get(&node).map(|node| &node.name) else { continue };
            let keys = self.of_replicas.range((id.clone(), String::new())..).take_while(|(own, _)| *own == id);
            let rows = keys.filter(|(_, key)| node == owner(key)).filter_map(|(_, key)| self.registrations.get(key));
            let mut own: Vec<Instance> = rows.filter_map(|row| registered(name, row)).collect();
            if self.away.contains(&node) {
                own.iter_mut().for_each(fail_checks);
            }
            if own.is_empty() {
                own = definitions.into_iter().map(|definition| defined(name, definition)).collect();
            }
            for mut instance in own.into_iter().filter(|instance| !instance.meta.contains_key(IGNORED_META)) {
                instance.checks.push(Check { id: format!("replica:{}", instance.id), ..readiness.clone() });
                instances.push(instance);
            }
        }
        self.builder.set_source(&format!("mesh/{service}"), instances);
    }

    /// Replaces or removes a row of the table `registration`.
    pub(super) fn set_registration(&mut self, key: &str, row: Option<Registration>) {
        let old = self.registrations.remove(key);
        for (is_new, row) in [(false, &old), (true, &row)] {
            let Some(row) = row else { continue };
            self.are_nodes_stale |= row.service.is_none();
            if let Some((service, id)) = replica_of(row) {
                self.stale_services.insert(service.clone());
                let entry = (id.clone(), key.to_owned());
                self.of_replicas.remove(&entry);
                self.of_replicas.extend(is_new.then_some(entry));
            }
        }
        self.registrations.extend(row.map(|row| (key.to_owned(), row)));
        self.list_registration(key);
    }

    /// Replaces or removes a row of the table `external-node`.
    pub(super) fn set_external(&mut self, key: &str, row: Option<ExternalNode>) {
        self.external.remove(key);
        let row = row.filter(|row| row.name.to_ascii_lowercase() == key);
        self.external.extend(row.map(|row| (key.to_owned(), row)));
        self.are_nodes_stale = true;
        self.list_external(key);
    }

    /// Applies all changes to the catalog, and returns the topics that have changed.
    pub(super) fn commit(&mut self) -> Vec<Topic> {
        if std::mem::take(&mut self.are_nodes_stale) {
            let mut members = self.members.clone();
            for (key, row) in self.registrations.iter().filter(|(_, row)| row.service.is_none()) {
                if let Some(node) = members.get_mut(owner(key)) {
                    node.checks.extend(row.checks.iter().cloned());
                }
            }
            self.builder.set_nodes(self.external.values().map(external).chain(members.into_values()).collect());
        }
        self.builder.commit()
    }

    fn list_registration(&mut self, key: &str) {
        let row = self.registrations.get(key).filter(|row| replica_of(row).is_none());
        let mut instance = row.zip(self.members.get(owner(key))).and_then(|(row, node)| registered(&node.name, row));
        if let Some(instance) = instance.as_mut().filter(|_| self.away.contains(owner(key))) {
            fail_checks(instance);
        }
        self.builder.set_source(&format!("registered/{key}"), instance.into_iter().collect());
    }

    /// An external node cannot add services to a member that has its name.
    fn list_external(&mut self, key: &str) {
        let is_taken = self.members.values().any(|node| node.name.eq_ignore_ascii_case(key));
        let node = self.external.get(key).filter(|_| !is_taken);
        let instances = node.iter().flat_map(|node| node.registrations.iter().map(|row| registered(&node.name, row)));
        self.builder.set_source(&format!("external/{key}"), instances.flatten().collect());
    }
}

/// Marks the checks of an instance whose node is stopped.
fn fail_checks(instance: &mut Instance) {
    for check in &mut instance.checks {
        check.status = Status::Critical;
        STOPPED.clone_into(&mut check.output);
    }
}

fn owner(key: &str) -> &str {
    key.split('/').next().unwrap_or(key)
}

/// Returns the service and the id of the replica that a row describes.
fn replica_of(row: &Registration) -> Option<(&String, &String)> {
    let meta = &row.service.as_ref()?.meta;
    meta.get(SERVICE_META).zip(meta.get(REPLICA_META))
}

fn external(row: &ExternalNode) -> Node {
    let ExternalNode { v: _, name, id, site, address, tagged_addresses, meta, registrations } = row.clone();
    let own = registrations.iter().filter(|row| row.service.is_none());
    let checks = own.flat_map(|row| &row.checks).cloned().collect();
    Node { id, name, datacenter: site, address, tagged_addresses, meta, checks }
}

fn registered(node: &str, row: &Registration) -> Option<Instance> {
    Some(row.service.as_ref()?.instance(node, row.checks.clone()))
}

fn defined(node: &str, Definition { service, checks }: Definition) -> Instance {
    let pending = |check: CheckDefinition| Check {
        id: check.id,
        name: check.name,
        kind: String::new(),
        status: check.initial,
        notes: check.notes,
        output: NOT_RUN.to_owned(),
        definition: Default::default(),
    };
    service.instance(node, checks.into_iter().map(pending).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::registration::Service;

    fn member(id: &str, name: &str, is_alive: bool) -> Node {
        Node { id: id.to_owned(), name: name.to_owned(), checks: vec![Check::liveness(is_alive)], ..Node::default() }
    }

    fn row(name: &str, meta: &[(&str, &str)]) -> Registration {
        let meta = meta.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let service = Service { id: name.to_owned(), name: name.to_owned(), meta, ..Service::default() };
        Registration { v: 1, service: Some(service), ..Registration::default() }
    }

    fn listed(sources: &mut Sources) -> Vec<String> {
        sources.commit();
        let entries = sources.builder.catalog().entries();
        entries.map(|own| format!("{} {} {}", own.instance.name, own.node.name, own.status().word())).collect()
    }

    #[test]
    fn registrations_follow_their_node() {
        let mut sources = Sources::new(Builder::new("a".to_owned(), 0));
        sources.set_registration("1/service/db", Some(row("db", &[])));
        let outside = ExternalNode { name: "B".to_owned(), registrations: vec![row("x", &[])], ..Default::default() };
        sources.set_external("b", Some(outside));
        sources.set_members(vec![member("1", "a", true)]);
        assert_eq!(listed(&mut sources), ["db a passing", "x B passing"]);
        sources.set_members(vec![member("1", "b", false)]);
        assert_eq!(listed(&mut sources), ["db b critical"]);
        assert_eq!(sources.builder.catalog().local().unwrap().name, "b");
        sources.set_members(vec![member("1", "b", false), member("2", "b", true)]);
        assert_eq!(listed(&mut sources), [""; 0]);
    }

    #[test]
    fn the_checks_of_a_stopped_node_fail() {
        let mut sources = Sources::new(Builder::new("a".to_owned(), 0));
        sources.set_members(vec![member("1", "a", true)]);
        let checks = vec![Check { status: Status::Passing, ..Check::default() }];
        sources.set_registration("1/service/db", Some(Registration { checks, ..row("db", &[]) }));
        sources.set_away([NodeId::new("1")].into());
        assert_eq!(listed(&mut sources), ["db a critical"]);
        sources.set_away(BTreeSet::new());
        assert_eq!(listed(&mut sources), ["db a passing"]);
    }

    #[test]
    fn only_its_own_node_describes_a_replica_and_only_while_it_runs() {
        let mut sources = Sources::new(Builder::new("a".to_owned(), 0));
        sources.set_members(vec![member("1", "a", true), member("2", "b", true)]);
        let run = |sources: &mut Sources| {
            let definition = Definition { service: row("web", &[]).service.unwrap(), checks: Vec::new() };
            let readiness = Check { status: Status::Warning, ..Check::default() };
            let replica = Replica { id: "r".to_owned(), node: "1".into(), definitions: vec![definition], readiness };
            sources.set_replicas("web", vec![replica]);
            listed(sources)
        };
        let marks = [(SERVICE_META, "web"), (REPLICA_META, "r"), (IGNORED_META, "true")];
        sources.set_registration("2/service/x", Some(row("foreign", &marks[..2])));
        assert_eq!(run(&mut sources), ["web a warning"]);
        sources.set_registration("1/service/x", Some(row("web", &marks)));
        assert_eq!(run(&mut sources), [""; 0]);
        sources.set_registration("1/service/x", Some(row("own", &marks[..2])));
        assert_eq!(run(&mut sources), ["own a warning"]);
        let checks = vec![Check { status: Status::Passing, ..Check::default() }];
        sources.set_registration("1/service/x", Some(Registration { checks, ..row("own", &marks[..2]) }));
        sources.stale_services.clear();
        sources.set_away([NodeId::new("1")].into());
        assert!(sources.stale_services.contains("web"));
        assert_eq!(run(&mut sources), ["own a critical"]);
        sources.set_replicas("web", Vec::new());
        assert_eq!(listed(&mut sources), [""; 0]);
    }
}

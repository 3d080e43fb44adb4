//! Changes a catalog, and computes only the indexes that a change can affect.

use crate::entry::{Instance, Node};
use crate::index::{Index, Topic, digest};
use crate::snapshot::{Catalog, Listing, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An instance with its digest.
type Hashed = (Arc<Instance>, u64);

/// Collects nodes and instances. Instances come in groups from sources, such as one service of the
/// mesh or one row of registrations. The result does not depend on the order of the calls.
#[derive(Debug)]
pub struct Builder {
    catalog: Catalog,
    changes: u64,
    /// The digest of each node, by its name in lower case.
    nodes: BTreeMap<String, u64>,
    /// The names of each source's services, in lower case.
    sources: BTreeMap<String, BTreeSet<String>>,
    /// The instances by service and source, including those whose node is unknown.
    instances: BTreeMap<String, BTreeMap<String, Vec<Hashed>>>,
    /// The services that may have changed since the last commit.
    dirty: BTreeSet<String>,
}

impl Builder {
    /// Starts an empty catalog on the node `local`. `changes` continues [`Self::changes`] of an
    /// earlier builder, so that indexes keep growing.
    pub fn new(local: String, changes: u64) -> Self {
        let empty = Index::new(changes, 0);
        let catalog = Catalog {
            local,
            nodes: Arc::default(),
            services: BTreeMap::new(),
            all_index: empty,
            nodes_index: empty,
            services_index: empty,
            absent_index: empty,
        };
        let dirty = BTreeSet::new();
        Self { catalog, changes, nodes: BTreeMap::new(), sources: BTreeMap::new(), instances: BTreeMap::new(), dirty }
    }

    /// Returns the catalog. Call [`Self::commit`] first.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the number of commits that have changed something.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Sets the name of the local node, after it was renamed.
    pub fn set_local(&mut self, name: String) {
        self.catalog.local = name;
    }

    /// Replaces all nodes. Of two nodes with one name, the later one stays.
    pub fn set_nodes(&mut self, nodes: Vec<Node>) {
        let nodes: BTreeMap<_, _> = nodes.into_iter().map(|node| (node.name.to_ascii_lowercase(), node)).collect();
        if nodes != *self.catalog.nodes {
            self.nodes = nodes.iter().map(|(name, node)| (name.clone(), digest(node))).collect();
            self.catalog.nodes = Arc::new(nodes);
            self.dirty.extend(self.instances.keys().cloned());
        }
    }

    /// Replaces the instances of one source. If two instances of a service have one id on one node,
    /// that of the source which sorts first stays.
    pub fn set_source(&mut self, source: &str, instances: Vec<Instance>) {
        for name in self.sources.remove(source).unwrap_or_default() {
            self.instances.entry(name.clone()).or_default().remove(source);
            self.dirty.insert(name);
        }
        for instance in instances {
            let name = instance.name.to_ascii_lowercase();
            let digest = digest(&instance);
            let of_service = self.instances.entry(name.clone()).or_default();
            of_service.entry(source.to_owned()).or_default().push((Arc::new(instance), digest));
            self.sources.entry(source.to_owned()).or_default().insert(name.clone());
            self.dirty.insert(name);
        }
    }

    /// Applies the changes since the last commit. Returns the topics whose contents have changed.
    pub fn commit(&mut self) -> Vec<Topic> {
        let changes = self.changes + 1;
        let mut changed = Vec::new();
        for name in std::mem::take(&mut self.dirty) {
            let service = self.service(&name, changes);
            if self.instances.get(&name).is_some_and(BTreeMap::is_empty) {
                self.instances.remove(&name);
            }
            let known = self.catalog.services.get(name.as_str());
            if known.map(|known| known.digest) == service.as_ref().map(|service| service.digest) {
                continue;
            }
            if let Some(service) = service {
                self.catalog.services.insert(name.as_str().into(), Arc::new(service));
            } else {
                self.catalog.services.remove(name.as_str());
                self.catalog.absent_index = Index::new(changes, 0);
            }
            changed.push(Topic::Service(name));
        }
        let nodes = sum(self.nodes.values().copied());
        let services = sum(self.catalog.services.values().map(|service| service.summary));
        let all = sum(self.catalog.services.values().map(|service| service.digest).chain([nodes]));
        for (topic, index, digest) in [
            (Topic::Nodes, &mut self.catalog.nodes_index, nodes),
            (Topic::Services, &mut self.catalog.services_index, services),
            (Topic::All, &mut self.catalog.all_index, all),
        ] {
            let new = Index::new(changes, digest);
            if !new.matches(index.number()) {
                *index = new;
                changed.push(topic);
            }
        }
        self.changes += u64::from(!changed.is_empty());
        changed
    }

    /// Returns the service `name`, unless it has no instance on a known node.
    fn service(&self, name: &str, changes: u64) -> Option<Service> {
        let mut unique: BTreeMap<(String, &str), &Hashed> = BTreeMap::new();
        for hashed in self.instances.get(name)?.values().flatten() {
            unique.entry((hashed.0.node.to_ascii_lowercase(), &hashed.0.id)).or_insert(hashed);
        }
        let mut instances = Vec::new();
        let mut digests = Vec::new();
        let mut summary = BTreeSet::new();
        for ((node, _), (instance, own)) in unique {
            let Some((of_node, node)) = self.nodes.get(&node).zip(self.catalog.nodes.get(&node)) else { continue };
            instances.push(Arc::clone(instance));
            digests.push((*of_node, *own));
            summary.insert((&node.datacenter, &node.meta, &instance.name, &instance.tags));
        }
        let summary = digest(&summary);
        let digest = digest(&digests);
        (!instances.is_empty()).then(|| Service { instances, index: Index::new(changes, digest), digest, summary })
    }
}

impl From<Listing> for Catalog {
    fn from(listing: Listing) -> Self {
        let mut builder = Builder::new(listing.local, 0);
        builder.set_nodes(listing.nodes);
        builder.set_source("", listing.instances);
        builder.commit();
        builder.catalog().clone()
    }
}

/// Combines digests, whatever their order.
fn sum(digests: impl Iterator<Item = u64>) -> u64 {
    digests.fold(0, u64::wrapping_add)
}

//! The catalog at one moment, and the queries on it.

use crate::entry::{Entry, Instance, NODE_CHECK, Node, Status};
use crate::index::{Index, Topic};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The nodes and service instances of all data centres. Names match in any case. A clone shares
/// the entries. `Builder` makes and changes a catalog.
#[derive(Debug, Clone)]
pub struct Catalog {
    /// The name of the node that derived this catalog.
    pub(crate) local: String,
    /// By name in lower case.
    pub(crate) nodes: Arc<BTreeMap<String, Node>>,
    /// By name in lower case. Each has at least one instance.
    pub(crate) services: BTreeMap<Arc<str>, Arc<Service>>,
    pub(crate) all_index: Index,
    pub(crate) nodes_index: Index,
    pub(crate) services_index: Index,
    /// The index of every service without instances.
    pub(crate) absent_index: Index,
}

#[derive(Debug)]
pub(crate) struct Service {
    /// Sorted by node and id. The catalog has the node of each.
    pub(crate) instances: Vec<Arc<Instance>>,
    pub(crate) index: Index,
    /// The digest of the instances and their nodes.
    pub(crate) digest: u64,
    /// The digest of all that [`Catalog::services`] can tell about this service.
    pub(crate) summary: u64,
}

/// A catalog as plain data, for shoal's own API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CatalogListing")]
pub struct Listing {
    /// The name of the node that answers.
    pub local: String,
    pub nodes: Vec<Node>,
    pub instances: Vec<Instance>,
}

/// Selects and orders the results of a query. The default selects all in the local data centre.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Filter {
    /// The data centre, if it is not the local one.
    pub datacenter: Option<String>,
    /// An instance must have all of these tags.
    pub tags: Vec<String>,
    /// All checks of an instance and of its node must pass.
    pub passing: bool,
    /// A node must have all of these labels.
    pub node_meta: Vec<(String, String)>,
    /// The results on this node come first. `_agent` is the local node.
    pub near: Option<String>,
}

impl Catalog {
    /// Returns all contents as plain data. `Catalog::from` is the inverse.
    pub fn listing(&self) -> Listing {
        Listing {
            local: self.local.clone(),
            nodes: self.nodes.values().cloned().collect(),
            instances: self.entries().map(|entry| entry.instance.clone()).collect(),
        }
    }

    /// Returns the catalog without the services whose name `is_visible` refuses, and without the
    /// external nodes that have no other service. The indexes of all other topics stay.
    #[must_use]
    pub fn only(&self, is_visible: impl Fn(&str) -> bool) -> Self {
        let mut part = self.clone();
        part.services.retain(|name, _| is_visible(name));
        let used: BTreeSet<String> = part.entries().map(|entry| entry.node.name.clone()).collect();
        let stays = |node: &Node| used.contains(&node.name) || node.checks.iter().any(|check| check.id == NODE_CHECK);
        if !part.nodes.values().all(stays) {
            Arc::make_mut(&mut part.nodes).retain(|_, node| stays(node));
        }
        // The check of a whole node belongs to no project, and its headers may hold credentials.
        if part.nodes.values().flat_map(|node| &node.checks).any(|check| !check.definition.is_empty()) {
            let checks = Arc::make_mut(&mut part.nodes).values_mut().flat_map(|node| &mut node.checks);
            checks.for_each(|check| check.definition.clear());
        }
        part
    }

    /// Returns the version of a topic.
    pub fn index(&self, topic: &Topic) -> Index {
        match topic {
            Topic::All => self.all_index,
            Topic::Nodes => self.nodes_index,
            Topic::Services => self.services_index,
            Topic::Service(name) => self.services.get(name.as_str()).map_or(self.absent_index, |found| found.index),
        }
    }

    /// Returns the node that derived this catalog.
    pub fn local(&self) -> Option<&Node> {
        self.node(&self.local)
    }

    /// Returns the data centre of the local node.
    pub fn datacenter(&self) -> &str {
        self.local().map_or("", |node| &node.datacenter)
    }

    /// Returns the names of the data centres, with the local one first.
    pub fn datacenters(&self) -> Vec<&str> {
        let names: BTreeSet<&str> = self.nodes.values().map(|node| node.datacenter.as_str()).collect();
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| *name != self.datacenter());
        names
    }

    /// Returns true if a node is in the data centre `name`.
    pub fn has_datacenter(&self, name: &str) -> bool {
        self.nodes.values().any(|node| node.datacenter.eq_ignore_ascii_case(name))
    }

    /// Returns the node `name` of any data centre.
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name).or_else(|| self.nodes.get(&name.to_ascii_lowercase()))
    }

    /// Returns the nodes that `filter` selects, by name.
    pub fn nodes(&self, filter: &Filter) -> Vec<&Node> {
        let mut nodes: Vec<&Node> = self.nodes.values().filter(|node| self.selects(filter, node)).collect();
        nodes.sort_by_key(|node| !self.is_near(filter, node));
        nodes
    }

    /// Returns the names of the services that `filter` selects, with the tags of their instances.
    pub fn services(&self, filter: &Filter) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for Entry { node: _, instance } in self.entries().filter(|entry| self.selects(filter, entry.node)) {
            services.entry(&instance.name).or_default().extend(instance.tags.iter().map(String::as_str));
        }
        services
    }

    /// Returns the instances of the service `name` that `filter` selects, by node and id.
    pub fn service(&self, name: &str, filter: &Filter) -> Vec<Entry<'_>> {
        let service = self.services.get(name.to_ascii_lowercase().as_str());
        let mut entries: Vec<Entry<'_>> = service
            .into_iter()
            .flat_map(|service| self.entries_of(service))
            .filter(|entry| self.selects(filter, entry.node))
            .filter(|entry| filter.tags.iter().all(|tag| entry.instance.has_tag(tag)))
            .filter(|entry| !filter.passing || entry.status() == Status::Passing)
            .collect();
        entries.sort_by_key(|entry| !self.is_near(filter, entry.node));
        entries
    }

    /// Returns the instances on the node `name`. Their topic is [`Topic::All`].
    pub fn instances_on(&self, name: &str) -> Vec<&Instance> {
        let instances = self.entries().map(|entry| entry.instance);
        instances.filter(|instance| instance.node.eq_ignore_ascii_case(name)).collect()
    }

    /// Returns the instances of all services in all data centres, by service, node and id.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.services.values().flat_map(|service| self.entries_of(service))
    }

    /// Returns true if `node` has the data centre and the labels that `filter` asks for.
    pub fn selects(&self, filter: &Filter, node: &Node) -> bool {
        let datacenter = filter.datacenter.as_deref().unwrap_or_else(|| self.datacenter());
        node.datacenter.eq_ignore_ascii_case(datacenter) && node.has_meta(&filter.node_meta)
    }

    fn entries_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = Entry<'a>> {
        service.instances.iter().filter_map(|instance| Some(Entry { node: self.node(&instance.node)?, instance }))
    }

    fn is_near(&self, filter: &Filter, node: &Node) -> bool {
        let near = filter.near.as_deref().map(|near| if near == "_agent" { &self.local } else { near });
        near.is_some_and(|near| node.name.eq_ignore_ascii_case(near))
    }
}

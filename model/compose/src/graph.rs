//! The dependencies between the services of a project, and the order that follows from them.
//!
//! A graph comes from a compose file or, if there is none, from the labels of the containers.

use crate::model::{Condition, Project, Service};
use std::collections::{BTreeMap, BTreeSet};

/// The settings of one `depends_on` entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edge {
    pub condition: Condition,
    /// If true, the dependant restarts when its dependency is restarted or recreated.
    pub restart: bool,
    /// If false, the dependant starts even if its dependency fails.
    pub required: bool,
}

/// The dependencies of one service, keyed by the name of the service that it depends on.
pub type Dependencies = BTreeMap<String, Edge>;

/// The order in which services are processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// The order of creating and starting.
    DependenciesFirst,
    /// The order of stopping and removing.
    DependantsFirst,
}

/// Services and their dependencies. Every dependency is itself a service of the graph.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Graph {
    services: BTreeMap<String, Dependencies>,
}

impl Project {
    /// Returns the graph of the enabled services.
    #[must_use]
    pub fn graph(&self) -> Graph {
        Graph::new(self.services.iter().map(|(name, service)| (name.clone(), dependencies(service))).collect())
    }
}

/// Returns the `depends_on` of a service.
pub(crate) fn dependencies(service: &Service) -> Dependencies {
    let edges = service.depends_on.iter().map(|(name, dependency)| {
        let condition = dependency.condition.unwrap_or_default();
        (name.clone(), Edge { condition, restart: dependency.restart, required: dependency.is_required() })
    });
    edges.collect()
}

impl Graph {
    /// Builds a graph. Dependencies on services that are not among the keys are dropped.
    pub fn new(mut services: BTreeMap<String, Dependencies>) -> Self {
        let names: BTreeSet<String> = services.keys().cloned().collect();
        services.values_mut().for_each(|dependencies| dependencies.retain(|name, _| names.contains(name)));
        Self { services }
    }

    /// Returns the names of the services in alphabetical order.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Returns true if `service` is part of the graph.
    pub fn contains(&self, service: &str) -> bool {
        self.services.contains_key(service)
    }

    /// Returns the direct dependencies of `service`.
    pub fn dependencies(&self, service: &str) -> impl Iterator<Item = (&str, &Edge)> {
        self.services.get(service).into_iter().flatten().map(|(name, dependency)| (name.as_str(), dependency))
    }

    /// Returns the services that depend directly on `service`.
    fn dependants<'a>(&'a self, service: &str) -> impl Iterator<Item = (&'a str, &'a Edge)> {
        self.services.iter().filter_map(move |(name, dependencies)| Some((name.as_str(), dependencies.get(service)?)))
    }

    /// Returns true if another service waits for `service` to exit successfully.
    pub fn is_awaited_to_complete(&self, service: &str) -> bool {
        self.dependants(service).any(|(_, dependency)| dependency.condition == Condition::CompletedSuccessfully)
    }

    /// Returns the graph of the named services alone. An empty list selects all services, here and
    /// in the other methods that take names.
    #[must_use]
    pub fn only(&self, names: &[String]) -> Self {
        self.reachable(names, |_| Vec::new())
    }

    /// Returns the graph of the named services and everything that they depend on.
    #[must_use]
    pub fn with_dependencies(&self, names: &[String]) -> Self {
        self.reachable(names, |service| self.dependencies(service).map(|(name, _)| name).collect())
    }

    /// Returns the graph of the named services and those that restart with them (`restart: true`).
    #[must_use]
    pub fn with_restarted(&self, names: &[String]) -> Self {
        self.reachable(names, |service| {
            self.dependants(service).filter(|(_, dependency)| dependency.restart).map(|(name, _)| name).collect()
        })
    }

    /// Returns the graph without `service`.
    #[must_use]
    pub fn without(mut self, service: &str) -> Self {
        self.services.remove(service);
        Self::new(self.services)
    }

    /// Keeps only the dependencies with `restart: true`. Only these affect the order in which
    /// services are restarted.
    #[must_use]
    pub fn restart_order(mut self) -> Self {
        self.services.values_mut().for_each(|dependencies| dependencies.retain(|_, dependency| dependency.restart));
        self
    }

    fn reachable<'a>(&'a self, names: &'a [String], next: impl Fn(&'a str) -> Vec<&'a str>) -> Self {
        let mut pending: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut reached = BTreeSet::new();
        while let Some(service) = pending.pop() {
            if reached.insert(service) {
                pending.extend(next(service));
            }
        }
        let kept = self.services.iter().filter(|(name, _)| names.is_empty() || reached.contains(name.as_str()));
        Self::new(kept.map(|(name, dependencies)| (name.clone(), dependencies.clone())).collect())
    }

    /// Returns, for each service, the services that must be processed directly before it.
    ///
    /// The result has no cycle. A graph built from container labels can have one, if the containers
    /// were created from different versions of a compose file. Such a cycle is broken at an
    /// arbitrary service.
    pub fn predecessors(&self, direction: Direction) -> BTreeMap<&str, Vec<&str>> {
        let before = |service: &str| -> Vec<&str> {
            match direction {
                Direction::DependenciesFirst => self.dependencies(service).map(|(name, _)| name).collect(),
                Direction::DependantsFirst => self.dependants(service).map(|(name, _)| name).collect(),
            }
        };
        let mut pending: Vec<(&str, Vec<&str>)> = self.services().map(|service| (service, before(service))).collect();
        let mut placed: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        while !pending.is_empty() {
            let ready = pending.iter().position(|(_, before)| before.iter().all(|name| placed.contains_key(name)));
            let (service, mut before) = pending.swap_remove(ready.unwrap_or(0));
            before.retain(|name| placed.contains_key(name));
            placed.insert(service, before);
        }
        placed
    }
}

/// Formats the value of the label [`crate::labels::DEPENDS_ON`], as in `db:service_healthy:false`.
pub(crate) fn to_label(dependencies: &Dependencies) -> String {
    let entry = |(name, dependency): (&String, &Edge)| {
        format!("{name}:{}:{}", dependency.condition.as_str(), dependency.restart)
    };
    dependencies.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Parses the label [`crate::labels::DEPENDS_ON`]. Missing or unknown parts get their defaults.
pub fn from_label(label: &str) -> Dependencies {
    let entry = |text: &str| {
        let mut parts = text.split(':');
        let name = parts.next().unwrap_or_default().to_owned();
        let condition = parts.next();
        let condition = [Condition::Healthy, Condition::CompletedSuccessfully]
            .into_iter()
            .find(|known| Some(known.as_str()) == condition);
        let restart = parts.next() == Some("true");
        (name, Edge { condition: condition.unwrap_or(Condition::Started), restart, required: true })
    };
    label.split(',').filter(|text| !text.is_empty()).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(services: &[(&str, &str)]) -> Graph {
        Graph::new(services.iter().map(|(name, label)| ((*name).to_owned(), from_label(label))).collect())
    }

    fn shop() -> Graph {
        graph(&[
            ("db", ""),
            ("migrate", "db:service_healthy:false"),
            ("web", "db:service_healthy:true,migrate:service_completed_successfully:false"),
            ("proxy", "web:service_started:true,absent"),
            ("mail", ""),
        ])
    }

    fn names(graph: &Graph) -> Vec<&str> {
        graph.services().collect()
    }

    #[test]
    fn a_selection_follows_dependencies_or_restarts() {
        assert_eq!(names(&shop().only(&[])).len(), 5);
        assert_eq!(names(&shop().with_dependencies(&["web".into()])), ["db", "migrate", "web"]);
        assert_eq!(names(&shop().with_restarted(&["db".into()])), ["db", "proxy", "web"]);
        assert_eq!(shop().only(&["web".into()]).dependencies("web").count(), 0);
        assert!(shop().is_awaited_to_complete("migrate") && !shop().is_awaited_to_complete("db"));
    }

    #[test]
    fn stopping_reverses_the_order_of_starting() {
        let shop = shop();
        assert_eq!(shop.predecessors(Direction::DependenciesFirst)["web"], ["db", "migrate"]);
        assert_eq!(shop.predecessors(Direction::DependenciesFirst)["proxy"], ["web"]);
        assert_eq!(shop.predecessors(Direction::DependantsFirst)["db"], ["migrate", "web"]);
        assert!(shop.predecessors(Direction::DependantsFirst)["proxy"].is_empty());
    }

    #[test]
    fn a_cycle_in_labels_is_cut() {
        let cyclic = graph(&[("a", "b"), ("b", "a"), ("c", "c")]);
        let predecessors = cyclic.predecessors(Direction::DependenciesFirst);
        assert_eq!(predecessors.values().map(Vec::len).sum::<usize>(), 1);
    }

    #[test]
    fn the_label_round_trips() {
        let label = "db:service_healthy:true,init:service_completed_successfully:false";
        assert_eq!(to_label(&from_label(label)), label);
        assert_eq!(to_label(&from_label("db")), "db:service_started:false");
    }
}

//! Resolves the names in routes to services and local containers.

use super::cluster::{Cluster, Service};
use crate::host::traits::{LocalContainer, compose_service};
use routes::route::Source;
use service::DOMAIN;

/// Marks the name of local containers if a service of the mesh has the same name.
const LOCAL: &str = ".local";

/// The target of the route to the mesh's registry. No service or container can have this name.
pub(crate) const REGISTRY: &str = "registry@shoal";

/// Returns the containers that are no instances of services.
pub(super) fn standalone(containers: &[LocalContainer]) -> impl Iterator<Item = &LocalContainer> {
    containers.iter().filter(|own| !own.labels.contains_key(scheduler::workload::LABEL_INSTANCE))
}

/// The services of the mesh and the standalone containers of this host.
#[derive(Debug)]
pub(super) struct Names<'a> {
    pub(super) cluster: &'a Cluster,
    /// Newest first.
    pub(super) containers: Vec<&'a LocalContainer>,
    /// The loopback port on which this node serves the mesh's registry.
    pub(super) registry_port: Option<u16>,
}

impl<'a> Names<'a> {
    pub(super) fn new(cluster: &'a Cluster, containers: &'a [LocalContainer]) -> Self {
        Self { cluster, containers: standalone(containers).collect(), registry_port: None }
    }

    /// Returns the name by which the routes of `container` lead to it and its replicas.
    pub(super) fn of(&self, container: &LocalContainer) -> String {
        self.local(
            &compose_service(container).map_or_else(|| container.name.clone(), |(one, two)| format!("{one}_{two}")),
        )
    }

    /// Returns a form of `name` that means local containers, if there are any with this name.
    pub(super) fn local(&self, name: &str) -> String {
        let local = format!("{name}{LOCAL}");
        let is_hidden = self.cluster.services.contains_key(name) && self.containers(&local).next().is_some();
        if is_hidden { local } else { name.to_owned() }
    }

    /// Returns the containers that `name` means. A service of the mesh with this name hides them.
    pub(super) fn containers<'b>(&'b self, name: &'b str) -> impl Iterator<Item = &'a LocalContainer> + 'b {
        let is_hidden = self.cluster.services.contains_key(name);
        let bare = name.strip_suffix(LOCAL).filter(|bare| self.cluster.services.contains_key(*bare)).unwrap_or(name);
        let is_named = move |container: &LocalContainer| {
            let is_service = |(project, service): (&str, &str)| {
                bare.strip_prefix(project).and_then(|rest| rest.strip_prefix(['_', '-'])) == Some(service)
            };
            container.name == bare || compose_service(container).is_some_and(is_service)
        };
        self.containers.iter().copied().filter(move |container| !is_hidden && is_named(container))
    }

    /// Returns true if `name` means a service or a running container.
    pub(super) fn exists(&self, name: &str) -> bool {
        name == REGISTRY || self.cluster.services.contains_key(name) || self.containers(name).next().is_some()
    }

    /// Returns the service or container that the host of a URL means in a route from `source`. As
    /// in DNS, a short name leaves the source's stack only through a shared external network.
    pub(super) fn host(&self, host: &str, source: &Source) -> Option<String> {
        let owner = match source {
            Source::Command => "",
            Source::Compose(owner) | Source::Traefik(owner) => owner,
        };
        let own = self.cluster.services.get(owner);
        let stack = own.and_then(|service| service.stack.as_deref());
        let in_stack = |name: &str, stack: Option<&str>| self.by_alias(name, |other| other.stack.as_deref() == stack);
        let neighbour = || self.neighbour(self.containers(owner).next()?, host);
        let in_domain = || match host.strip_suffix(DOMAIN)?.strip_suffix('.')? {
            name if self.cluster.services.contains_key(name) => Some(name.to_owned()),
            name => name.split_once('.').and_then(|(inner, stack)| in_stack(inner, Some(stack))),
        };
        let is_shared = |other: &Service| own.is_some_and(|own| !own.networks.is_disjoint(&other.networks));
        let is_visible = |other: &Service| {
            is_shared(other) || other.stack.as_ref().is_some_and(|stack| host.starts_with(&format!("{stack}_")))
        };
        let is_full_name = match stack {
            Some(_) => self.cluster.services.get(host).is_some_and(is_visible),
            None => self.exists(host),
        };
        // Another stack must not answer in place of a removed service. A name with a dot spells out
        // its stack, or belongs to an outside server.
        let declares =
            |other: &Service| other.stack.as_deref() == stack && other.declared.iter().any(|name| name == host);
        let absent =
            || stack.filter(|_| self.cluster.services.values().any(declares)).map(|stack| format!("{stack}_{host}"));
        let is_short = !host.contains('.');
        neighbour()
            .or_else(|| in_stack(host, Some(stack?)))
            .or_else(|| absent().filter(|_| is_short))
            .or_else(in_domain)
            .or_else(|| (is_short && is_full_name).then(|| host.to_owned()))
            .or_else(|| in_stack(host, stack).or_else(|| self.by_alias(host, is_shared)).filter(|_| is_short))
    }

    /// Returns the container that has the DNS name `host` on one of the networks of `own`.
    fn neighbour(&self, own: &LocalContainer, host: &str) -> Option<String> {
        let project = |container| compose_service(container).map(|(project, _)| project);
        let is_sibling = |other: &'a LocalContainer| project(own).is_some() && project(own) == project(other);
        let answers = |other: &&'a LocalContainer| {
            let mut shared = other.networks.iter().filter(|(network, _)| own.networks.contains_key(*network));
            let is_service = compose_service(other).is_some_and(|(_, service)| service == host);
            (is_service && is_sibling(other))
                || shared.any(|(_, aliases)| other.name == host || aliases.iter().any(|alias| alias == host))
        };
        let found = self.containers.iter().copied().filter(answers).min_by_key(|other| !is_sibling(other));
        match (project(own), own.declared_names.get(host)) {
            // A container's host name is often the public name of its route.
            (_, Some(service)) if found.is_none() && service.contains('.') => None,
            // Another project must not answer in place of a stopped or absent container.
            (Some(project), Some(service)) if !found.is_some_and(is_sibling) => {
                let name = format!("{project}_{service}");
                Some(if self.cluster.services.contains_key(&name) { format!("{name}{LOCAL}") } else { name })
            }
            _ => found.map(|other| self.of(other)),
        }
    }

    /// Returns the only service with the alias `host` among those that `is_candidate` accepts.
    fn by_alias(&self, host: &str, is_candidate: impl Fn(&Service) -> bool) -> Option<String> {
        let mut found = self
            .cluster
            .services
            .iter()
            .filter(|(_, service)| is_candidate(service) && service.aliases.iter().any(|alias| alias == host));
        found.next().filter(|_| found.next().is_none()).map(|(name, _)| name.clone())
    }
}

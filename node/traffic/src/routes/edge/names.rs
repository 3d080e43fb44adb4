//! Resolves the names in routes to services and local containers.

use super::cluster::{Cluster, Service};
use access::directory::{Directory, Project};
use access::rights::owns;
use host::traits::{LocalContainer, compose_service};
use routes::Route;
use routes::middleware::{ErrorPage, ForwardAuth, Middleware, Page};
use routes::route::Source;
use routes::upstream::{API, Endpoint};
use service::DOMAIN;
use std::collections::BTreeMap;

/// Marks the name of local containers if a service of the mesh has the same name, or may get it.
pub(super) const LOCAL: &str = ".local";

/// The target of the route to the mesh's registry. No service or container can have this name.
pub const REGISTRY: &str = "registry@shoal";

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
    /// The loopback ports on which this node serves [`REGISTRY`] and [`API`].
    pub(super) own_ports: BTreeMap<&'static str, u16>,
    pub(super) directory: Option<&'a Directory>,
}

impl<'a> Names<'a> {
    pub(super) fn new(cluster: &'a Cluster, containers: &'a [LocalContainer]) -> Self {
        Self { cluster, containers: standalone(containers).collect(), own_ports: BTreeMap::new(), directory: None }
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
        let bare =
            name.strip_suffix(LOCAL).filter(|_| self.containers.iter().all(|own| own.name != name)).unwrap_or(name);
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
        [REGISTRY, API].contains(&name)
            || self.cluster.services.contains_key(name)
            || self.containers(name).next().is_some()
    }

    /// Returns the project whose members may change `route`, with the project's name.
    pub(super) fn project_of(&self, route: &Route) -> Option<(&'a str, &'a Project)> {
        let name = match &route.source {
            Source::Command => &route.name,
            Source::Compose(owner) | Source::Traefik(owner) => self.cluster.services.get_key_value(owner)?.0,
        };
        self.directory?.owner(name)
    }

    /// Ties the servers of a route's middlewares to services or containers, as the route's owner
    /// sees them. Targets always have full names.
    pub(super) fn resolve(&self, route: &mut Route) {
        // The names in a member's stored route were admitted as they stand.
        let admitted = self.project_of(route).filter(|_| route.source == Source::Command);
        for middleware in &mut route.middlewares {
            match middleware {
                Middleware::ForwardAuth(ForwardAuth { address, endpoint: endpoint @ None, .. }) => {
                    *endpoint = host_and_port(address)
                        .and_then(|(host, port)| Some(Endpoint { service: self.host(&host, &route.source)?, port }));
                }
                Middleware::ErrorPage(ErrorPage { page: Page::Service { endpoint, .. }, .. }) => {
                    let name = &endpoint.service;
                    let is_final = admitted.is_some_and(|(project, _)| owns(project, name))
                        || (self.exists(name) && !self.is_foreign(name, &route.source));
                    if !is_final && let Some(service) = self.host(name, &route.source) {
                        endpoint.service = service;
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns true if `name` is a service of another project than that of `source`.
    fn is_foreign(&self, name: &str, source: &Source) -> bool {
        let own = self.cluster.services.get(owner_of(source));
        self.cluster.services.get(name).is_some_and(|other| !may_answer(other, own))
    }

    /// Returns the service or container that the host of a URL means in a route from `source`. As
    /// in DNS, a short name leaves the source's stack only through a shared external network.
    ///
    /// Members choose the names and aliases of their services. Outside its project, such a service
    /// therefore answers only to a host that names the project and cannot mean a machine.
    pub(super) fn host(&self, host: &str, source: &Source) -> Option<String> {
        let owner = owner_of(source);
        let own = self.cluster.services.get(owner);
        let stack = own.and_then(|service| service.stack.as_deref());
        let is_in = |other: &Service, stack: Option<&str>| other.stack.as_deref() == stack && may_answer(other, own);
        let in_stack = |name: &str, stack: Option<&str>| self.by_alias(name, |other| is_in(other, stack));
        let neighbour = || self.neighbour(self.containers(owner).next()?, host);
        let in_domain = || self.in_domain(host.strip_suffix(DOMAIN)?.strip_suffix('.')?, source);
        let is_shared = |other: &Service| {
            may_answer(other, own) && own.is_some_and(|own| !own.networks.is_disjoint(&other.networks))
        };
        let is_visible = |other: &Service| {
            is_shared(other) || other.stack.as_ref().is_some_and(|stack| host.starts_with(&format!("{stack}_")))
        };
        let is_full_name = match stack {
            Some(_) => self.cluster.services.get(host).is_some_and(is_visible),
            None => self.exists(host) && (host.contains('_') || !self.is_foreign(host, source)),
        };
        // Another stack must not answer in place of a removed service. A name with a dot spells out
        // its stack, or belongs to an outside server.
        let declares = |other: &Service| is_in(other, stack) && other.declared.iter().any(|name| name == host);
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

    /// Returns the service that `NAME.mesh` means, where `name` is `SERVICE` or `SERVICE.STACK`.
    fn in_domain(&self, name: &str, source: &Source) -> Option<String> {
        let exact = self.cluster.services.contains_key(name).then(|| name.to_owned());
        let Some((inner, stack)) = name.split_once('.') else { return exact };
        let is_in_stack = |other: &Service| {
            other.stack.as_deref() == Some(stack) && other.project.as_deref().is_none_or(|project| owns(project, stack))
        };
        exact.filter(|_| !self.is_foreign(name, source)).or_else(|| self.by_alias(inner, is_in_stack))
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

/// Returns the name of the service or container that defines a route. A stored route has none.
fn owner_of(source: &Source) -> &str {
    match source {
        Source::Command => "",
        Source::Compose(owner) | Source::Traefik(owner) => owner,
    }
}

/// Returns true if the names of `other` were chosen by an operator, or by the project of `own`.
fn may_answer(other: &Service, own: Option<&Service>) -> bool {
    other.project.is_none() || own.is_some_and(|own| own.project == other.project)
}

/// Returns the host of a URL, and its port or that of its scheme.
pub(crate) fn host_and_port(url: &str) -> Option<(String, u16)> {
    let url: hyper::Uri = url.parse().ok()?;
    let default = if url.scheme_str() == Some("https") { 443 } else { 80 };
    Some((url.host()?.to_owned(), url.port_u16().unwrap_or(default)))
}

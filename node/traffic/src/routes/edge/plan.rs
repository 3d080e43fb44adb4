//! Derives a node's routes and their backends. This module does no I/O.

use super::cluster::{Cluster, Instance};
use super::names::{LOCAL, Names, host_and_port};
use super::rows;
use crate::checks::Subject;
use access::directory::{Project, covers_host, covers_port};
use container::HostPort;
use host::traits::{LocalContainer, is_one_off};
use ipnet::IpNet;
use p2p::table::row::{BODY_MAX, KEY_ID_MAX};
use routes::declared::{self, Declared};
use routes::middleware::{ErrorPage, Middleware, Page};
use routes::route::{Kind, PROJECT_COST_MAX, Source, Tls, TlsMode};
use routes::snapshot::{Backend, EntryPoint, Pool};
use routes::traefik::{self, Translation, Workload};
use routes::upstream::{Endpoint, Target};
use routes::{Route, Rule};
use serve::limiter::Party;
use service::ProxyFacts;
use std::collections::{BTreeMap, BTreeSet};

/// The points for the state and the statistics of one backend of a route.
const BACKEND_COST: usize = 10;
/// The most different `client_ca` of a project on one host. A handshake is verified for each.
const AUTHORITIES_MAX: usize = 4;
/// The most open ports in one row for a worker.
const PORTS_PER_ROW: usize = 256;

/// The routes of one node, and their consequences for the rest of the node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The name of this node.
    pub node: String,
    /// Each has a name of its own.
    pub routes: Vec<Route>,
    /// The endpoints that each route uses, by the route's name.
    pub endpoints: BTreeMap<String, BTreeSet<Endpoint>>,
    /// The endpoints whose name means no service and no running container.
    pub unknown: BTreeSet<Endpoint>,
    /// The service ports that the proxy of any node connects to.
    pub open_endpoints: BTreeSet<Endpoint>,
    /// The Traefik because of which labels are not served, described for the user.
    pub traefik: Option<String>,
    /// Sentences for the user about labels that have no effect.
    pub notes: Vec<String>,
    /// The names of all entry points.
    pub entry_points: BTreeSet<String>,
    /// The facts that this node announces to the others.
    pub(super) facts: ProxyFacts,
    /// The ranges of the mesh's containers.
    pub(super) ranges: Vec<IpNet>,
    /// With projects, wider allow lists leave out `ranges`.
    pub(super) has_projects: bool,
}

impl Plan {
    /// Returns a warning if an allow list of `route` admits fewer containers than it says.
    pub(crate) fn narrowing(&self, route: &Route) -> Option<String> {
        let range = self.implied_range(route).filter(|_| self.has_projects)?;
        Some(format!(
            "its allow list admits no container of the mesh, because the mesh has projects; to admit all \
             containers, also those of projects, add {range} to the list"
        ))
    }

    /// Returns a warning for each route whose allow list a new project would narrow.
    pub fn narrowed_by_new_project(&self) -> Vec<String> {
        let warning = |route: &Route| {
            let range = self.implied_range(route).filter(|_| !self.has_projects)?;
            Some(format!(
                "with the first project, the allow list of route {} stops admitting the mesh's containers; to admit \
                 all containers, also those of projects, add {range} to the list",
                route.name
            ))
        };
        self.routes.iter().filter_map(warning).collect()
    }

    /// Returns a range of the mesh that an allow list of `route` has only as part of a wider one.
    fn implied_range(&self, route: &Route) -> Option<IpNet> {
        route.middlewares.iter().find_map(|middleware| {
            let Middleware::IpAllowList(list) = middleware else { return None };
            self.ranges.iter().copied().find(|mesh| {
                let is_meant = |own: &IpNet| mesh.contains(own) || (own.prefix_len() == 0 && own.contains(mesh));
                list.ranges.iter().any(|own| own.contains(mesh)) && !list.ranges.iter().any(is_meant)
            })
        })
    }

    /// Returns the routes that send requests to `service`.
    pub fn routes_to<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Route> {
        let leads_there = move |target: &Target| target.weight > 0 && target.endpoint.service == service;
        self.routes.iter().filter(move |route| route.targets.iter().any(leads_there))
    }

    /// Returns stand-ins for the routes to `services`, from which a worker opens their ports to the
    /// proxies and runs their checks. They have no credentials of the proxy and no other targets.
    pub fn for_worker(&self, services: &BTreeSet<String>) -> Vec<Route> {
        let is_given = |endpoint: &Endpoint| services.contains(&endpoint.service);
        let is_checked = |route: &&Route| route.fault.is_none() && route.upstream.check.is_some();
        let checked = self.routes.iter().filter(is_checked).map(|route| check_for_worker(route, is_given));
        // Each row must fit into the table, however many ports the routes of all projects have.
        let mut by_service: BTreeMap<&str, Vec<Target>> = BTreeMap::new();
        for endpoint in self.open_endpoints.iter().filter(|endpoint| is_given(endpoint)) {
            by_service.entry(&endpoint.service).or_default().push(Target { endpoint: endpoint.clone(), weight: 1 });
        }
        let parts = by_service
            .iter()
            .flat_map(|(service, all)| (0..).zip(all.chunks(PORTS_PER_ROW)).map(move |it| (service, it)));
        let ports = parts.filter_map(|(service, (number, targets))| {
            let route = Route::from_address("ports.invalid").ok()?;
            Some(Route { name: format!("ports-{service}-{number}"), targets: targets.to_vec(), ..route })
        });
        checked.chain(ports).filter(|route| !route.targets.is_empty()).collect()
    }
}

/// Returns the stand-in from which a worker runs the checks of `route` for the targets `is_given`.
fn check_for_worker(route: &Route, is_given: impl Fn(&Endpoint) -> bool) -> Route {
    let mut own = Route::new(format!("check-{}", route.name), route.rule.clone());
    own.targets.extend(route.targets.iter().filter(|target| is_given(&target.endpoint)).cloned());
    own.upstream = route.upstream.clone();
    own.tls.mode = route.tls.mode;
    // The replica gets these headers with every request anyway.
    own.middlewares.extend(route.middlewares.iter().filter(|step| matches!(step, Middleware::Headers(_))).cloned());
    own
}

/// Returns a fault if a worker could not store the checks of `route`.
fn check_fault(route: &Route) -> Option<String> {
    route.upstream.check.as_ref()?;
    let own = check_for_worker(route, |_| true);
    let fits = rows::route_key(&own.name).id.len() <= KEY_ID_MAX && rows::route_body(&own).0.len() <= BODY_MAX;
    (!fits).then(|| "its name, rule and headers are too large for a route with a health check".to_owned())
}

/// Holds a stored route to the circumstances in which it was admitted. Returns notes about that.
pub(super) fn apply_origin(
    route: &mut Route,
    origin: &rows::Origin,
    names: &Names<'_>,
    entry_points: &[EntryPoint],
) -> Vec<String> {
    let notes = skip_later_services(route, &origin.unbound, names);
    if let Some((project, _)) = names.project_of(route).filter(|_| origin.is_confined) {
        confine(route, project, names, entry_points);
    }
    notes
}

/// Keeps the services of other owners from answering to the `unbound` names of a stored route.
/// Returns a note for each such service.
fn skip_later_services(route: &mut Route, unbound: &BTreeSet<String>, names: &Names<'_>) -> Vec<String> {
    let owner = names.project_of(route).map(|(name, _)| name);
    let mut notes = Vec::new();
    for name in unbound {
        let project = names.cluster.services.get(name).and_then(|service| service.project.as_deref());
        let Some(project) = project.filter(|project| Some(*project) != owner) else { continue };
        let local = format!("{name}{LOCAL}");
        for middleware in &mut route.middlewares {
            // Any other host means a machine, for which `Names::host` takes no project's service.
            if let Middleware::ForwardAuth(auth) = middleware
                && auth.endpoint.is_none()
                && (name.contains('_') || names.exists(&local))
            {
                let server = host_and_port(&auth.address).filter(|(host, _)| host == name);
                auth.endpoint = server.map(|(service, port)| Endpoint { service, port });
            }
        }
        for endpoint in endpoints_mut(route).filter(|endpoint| endpoint.service == *name) {
            endpoint.service.clone_from(&local);
        }
        notes.push(format!(
            "route {} ignores the later service {name} of project {project}; to use it, add the route again",
            route.name
        ));
    }
    notes
}

/// Combines the `stored` routes with those that services and containers define.
pub(super) fn derive(stored: &[Route], names: &Names<'_>, entry_points: &[EntryPoint]) -> Plan {
    let cluster = names.cluster;
    if cluster.members.is_worker {
        let open_endpoints = stored.iter().flat_map(|route| &route.targets).map(|own| own.endpoint.clone()).collect();
        return Plan { node: cluster.members.node.clone(), open_endpoints, ..Plan::default() };
    }
    let own_traefik = names.containers.iter().find(|own| traefik::is_traefik(&own.image)).map(|own| own.name.clone());
    let traefik = own_traefik.as_ref().map(|name| format!("container {name} on {}", cluster.members.node));
    let traefik = traefik.or_else(|| cluster.traefik());
    let mut notes = Vec::new();
    let mut routes = stored.to_vec();
    routes.extend(cluster.services.values().flat_map(|service| service.routes.clone()));
    let mut seen = BTreeSet::new();
    let owners = names.containers.iter().filter(|own| !is_one_off(own)).map(|own| (names.of(own), *own));
    // The newest replica of a compose service speaks for all of them.
    let owners: Vec<_> = owners.filter(|(name, _)| seen.insert(name.clone())).collect();
    for (name, container) in &owners {
        routes.extend(declared_routes(name, container, names, &mut notes));
    }
    if traefik.is_none() {
        let translation = label_routes(names, &owners, entry_points);
        routes.extend(translation.routes);
        notes.extend(translation.notes);
    } else if !routes.is_empty() {
        let labelled = label_routes(names, &owners, entry_points).routes;
        let fault = "Traefik runs, so shoal does not serve these labels, and they restrict access";
        routes.extend(traefik::guards(labelled, &routes, entry_points, fault));
    }
    let endpoints = resolve(&mut routes, names, entry_points);
    let used = || endpoints.values().flatten();
    let of_services = || used().filter(|endpoint| cluster.services.contains_key(&endpoint.service)).cloned();
    let of_containers = routes.iter().filter(|route| is_local(route, names)).flat_map(|route| &endpoints[&route.name]);
    let of_containers = of_containers.filter(|endpoint| cluster.services.contains_key(&endpoint.service));
    Plan {
        node: cluster.members.node.clone(),
        ranges: Vec::new(),
        has_projects: false,
        unknown: used().filter(|endpoint| !names.exists(&endpoint.service)).cloned().collect(),
        open_endpoints: of_services().chain(cluster.members.foreign_endpoints.iter().cloned()).collect(),
        entry_points: entry_points.iter().flat_map(|entry_point| entry_point.names.clone()).collect(),
        facts: ProxyFacts { traefik: own_traefik, endpoints: of_containers.cloned().collect() },
        routes,
        endpoints,
        traefik,
        notes,
    }
}

/// Takes the ranges of `containers` out of the wider ranges of all allow lists. A range of all
/// addresses stays whole, because it admits outsiders too.
pub(super) fn exclude_containers(routes: &mut [Route], containers: &[IpNet]) {
    let is_kept = |range: &IpNet| {
        let overlaps = |own: &IpNet| range.contains(own);
        range.prefix_len() == 0 || containers.iter().any(|own| own.contains(range)) || !containers.iter().any(overlaps)
    };
    for middleware in routes.iter_mut().flat_map(|route| &mut route.middlewares) {
        if let Middleware::IpAllowList(list) = middleware {
            let (mut ranges, wide): (Vec<IpNet>, Vec<IpNet>) = list.ranges.iter().copied().partition(is_kept);
            // Each range splits into dozens, so repeated and nested ones are merged first.
            ranges.extend(IpNet::aggregate(&wide).into_iter().flat_map(|range| without(range, containers)));
            // A list that consists of such ranges alone can only mean their containers.
            if !ranges.is_empty() {
                list.ranges = ranges;
            }
        }
    }
}

/// Returns the parts of `range` outside all `holes`.
fn without(range: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    if holes.iter().any(|hole| hole.contains(&range)) {
        return Vec::new();
    }
    if !holes.iter().any(|hole| range.contains(hole)) {
        return vec![range];
    }
    range.subnets(range.prefix_len() + 1).into_iter().flatten().flat_map(|half| without(half, holes)).collect()
}

/// Returns the local containers to which routes lead, for their active checks.
pub(super) fn checked_containers(plan: &Plan, names: &Names<'_>) -> Vec<Subject> {
    let mut subjects: BTreeMap<&str, Subject> = BTreeMap::new();
    for name in plan.endpoints.values().flatten().map(|endpoint| &endpoint.service).collect::<BTreeSet<_>>() {
        for container in names.containers(name).filter(|own| own.is_ready) {
            let Some(address) = container.address else { continue };
            let subject = subjects.entry(&container.id).or_insert_with(|| {
                let declared = Declared::from_labels(&container.labels).ok().flatten();
                let ready = declared.and_then(|declared| declared.ready?.check().cloned());
                Subject { id: container.id.clone(), names: Vec::new(), address, ready, party: Party::Operators }
            });
            subject.names.push(name.clone());
        }
    }
    subjects.into_values().collect()
}

/// Returns the backends of every endpoint in `plan`, sorted by endpoint. `failing` holds the ids of
/// the containers that fail an active check.
pub(super) fn pools(plan: &Plan, names: &Names<'_>, failing: &BTreeSet<String>) -> Vec<Pool> {
    let endpoints: BTreeSet<&Endpoint> = plan.endpoints.values().flatten().collect();
    endpoints.into_iter().map(|endpoint| pool(endpoint, names, failing)).collect()
}

/// Returns one of the [`pools`].
pub(super) fn pool(endpoint: &Endpoint, names: &Names<'_>, failing: &BTreeSet<String>) -> Pool {
    let of_service = names.cluster.services.get(&endpoint.service).into_iter().flat_map(|own| own.instances.clone());
    let ready = names.containers(&endpoint.service).filter(|own| own.is_ready && !failing.contains(&own.id));
    let node = &names.cluster.members.node;
    let local =
        ready.filter_map(|own| Some(Instance { name: own.name.clone(), address: own.address?, node: node.clone() }));
    // Instances are sorted by age, so during an update the old one keeps the replica's name.
    let mut taken = BTreeSet::new();
    let backend = |Instance { name, address, node }| Backend {
        name: unique(name, &mut taken),
        address: (address, endpoint.port).into(),
        node,
        weight: 1,
    };
    let mut backends: Vec<Backend> = of_service.chain(local).map(backend).collect();
    if let Some(port) = names.own_ports.get(endpoint.service.as_str()) {
        let address = (std::net::Ipv4Addr::LOCALHOST, *port).into();
        let name = endpoint.service.trim_end_matches("@shoal").to_owned();
        backends.push(Backend { name, address, node: node.clone(), weight: 1 });
    }
    backends.sort_by(|one, other| one.name.cmp(&other.name));
    let wakes = names.cluster.services.get(&endpoint.service).is_some_and(|own| own.may_sleep);
    Pool { endpoint: endpoint.clone(), backends, wakes }
}

/// Returns those `ports` of entry points that services and `containers` publish, each with a
/// description of its holder.
pub(super) fn published(
    cluster: &Cluster,
    containers: &[LocalContainer],
    ports: &BTreeSet<u16>,
) -> Vec<(HostPort, String)> {
    let of_services = cluster.published.iter().map(|(port, service)| (*port, format!("the service {service}")));
    let all = containers.iter().flat_map(|own| own.published.iter().map(|port| (*port, &own.name)));
    let of_containers = all.filter(|(own, _)| ports.contains(&own.port));
    of_containers.map(|(port, name)| (port, format!("the container {name}"))).chain(of_services).collect()
}

/// Returns the routes of `x-mesh.routes` of a container. They answer 503 if they are unreadable.
fn declared_routes(owner: &str, container: &LocalContainer, names: &Names<'_>, notes: &mut Vec<String>) -> Vec<Route> {
    let mut routes = match Declared::from_labels(&container.labels) {
        Ok(declared) => declared.map(|declared| declared.routes).unwrap_or_default(),
        Err(error) => {
            notes.push(format!("container {}: {error}", container.name));
            let label = container.labels.get(declared::LABEL).map_or("", String::as_str);
            let label: serde_json::Value = serde_json::from_str(label).unwrap_or_default();
            let routes = label["routes"].as_array().into_iter().flatten();
            routes.filter_map(|old| rows::with_fault(old, &old["rule"], &old["priority"], &error.to_string())).collect()
        }
    };
    for endpoint in routes.iter_mut().flat_map(endpoints_mut) {
        endpoint.service = names.local(&endpoint.service);
    }
    declared::owned(owner, &routes).collect()
}

fn label_routes(names: &Names<'_>, owners: &[(String, &LocalContainer)], entry_points: &[EntryPoint]) -> Translation {
    let of_containers = owners.iter().map(|(name, own)| Workload {
        name: name.clone(),
        labels: own.labels.clone(),
        ports: own.exposed.iter().copied().collect(),
    });
    // Labels can use and contradict those of other workloads, so each project is translated alone.
    let mut groups = workloads_by_project(names.cluster);
    groups.entry(None).or_default().extend(of_containers);
    let mut all = Translation::default();
    for (project, workloads) in groups {
        let Translation { mut routes, notes } = match project.map(|_| traefik::oversized(&workloads)) {
            Some(Some(route)) => Translation { routes: vec![route], notes: Vec::new() },
            Some(None) => traefik::translate_project(&workloads, entry_points),
            None => traefik::translate(&workloads, entry_points),
        };
        if let Some(project) = project {
            for route in &mut routes {
                route.name = confinement::own_name(project, &route.name);
                // A router that uses the labels of another service was admitted without these.
                let hosts = route.rule.hosts();
                route.tls.domains.retain(|domain| hosts.contains(domain));
            }
        } else {
            all.notes.extend(routes.iter_mut().filter_map(|route| withhold_fault(route, names)));
        }
        all.routes.extend(routes);
        all.notes.extend(notes);
    }
    all
}

fn workloads_by_project(cluster: &Cluster) -> BTreeMap<Option<&str>, Vec<Workload>> {
    let mut groups: BTreeMap<_, Vec<Workload>> = BTreeMap::new();
    for service in cluster.services.values() {
        groups.entry(service.project.as_deref()).or_default().extend(service.workload.clone());
    }
    groups
}

/// Turns the fault of an operator's route into a note if members can read it, because it can quote
/// the labels of any other workload. Members get no notes.
fn withhold_fault(route: &mut Route, names: &Names<'_>) -> Option<String> {
    let directory = names.directory?;
    let Source::Traefik(owner) = &route.source else { return None };
    let is_visible = directory.owner(owner).is_some() || directory.owner(&route.name).is_some();
    let fault = route.fault.as_mut().filter(|_| is_visible)?;
    let general = "its Traefik labels are invalid or contradict others; `shoal route ls` tells an operator why";
    Some(format!("route {}: {}", route.name, std::mem::replace(fault, general.to_owned())))
}

/// Makes a route that the members of `project` control answer 503 if it leads out of the project,
/// or takes the requests of other hosts.
fn confine(route: &mut Route, project: &str, names: &Names<'_>, entry_points: &[EntryPoint]) {
    let cluster = names.cluster;
    let is_on_host = |endpoint: &&Endpoint| cluster.services.get(&endpoint.service).is_some_and(|own| own.is_on_host);
    let on_host = confinement::backends(route).flatten().find(is_on_host);
    let on_host = on_host.map(|endpoint| format!("{} is on the network of its host", endpoint.service));
    let outside = confinement::check_backends(project, route).err();
    let outside = outside.map(|refusal| format!("{} names a server that is not one of its services", refusal.field));
    if let Some(cause) = outside.or(on_host) {
        route.fault = Some(format!("the route would leave project {project}: {cause}"));
        route.targets.clear();
        route.middlewares.clear();
    }
    let Some(own) = names.directory.and_then(|directory| directory.projects.get(project)) else { return };
    stop_on_ports(route, project, own, entry_points, true);
    // A lost host has a fault of its own.
    let hosts = [&own.hosts[..], &own.former_hosts].concat();
    let ports = route.ports(entry_points);
    let is_own_port = |port: &u16| covers_port(&own.ports, *port);
    if let Err(refusal) =
        confinement::check_hosts(project, &hosts, route, !ports.is_empty() && ports.iter().all(is_own_port))
    {
        route.fault.get_or_insert(refusal.reason);
        route.tls.domains.clear();
        let mut kept = route.rule.hosts();
        kept.retain(|host| own.hosts.iter().any(|pattern| covers_host(pattern, host)));
        give_way(route, &kept);
    }
}

/// Makes a route of the project `name` answer 503 if it leads to a container outside services. Only
/// operators start those, whatever their names.
fn stop_on_containers(route: &mut Route, name: &str, names: &Names<'_>) {
    if endpoints_mut(route).any(|endpoint| names.containers(&endpoint.service).next().is_some()) {
        route.fault = Some(format!("the route would leave project {name}: one of its servers is not a service"));
        route.targets.clear();
        route.middlewares.clear();
    }
}

/// Adds a route to the `total` of the project `name`, and stops it far above the limit. Admission
/// sees no replicas, no simultaneous writes, and no labels that routers take from other services.
fn stop_above_cost(route: &mut Route, name: &str, project: &Project, cluster: &Cluster, total: &mut usize) {
    let services = endpoints_mut(route).filter_map(|endpoint| cluster.services.get(&endpoint.service));
    let backends: usize = services.map(|service| service.charged_instances).sum();
    match *total + route.cost() + backends * BACKEND_COST {
        sum if sum <= 2 * PROJECT_COST_MAX => *total = sum,
        _ => {
            let is_own = |host: &str| project.hosts.iter().any(|own| covers_host(own, host));
            let is_confined = route.rule.required_hosts().is_some_and(|hosts| hosts.into_iter().all(is_own));
            let selection = (route.rule.clone(), route.priority);
            route
                .shed(format!("the routes or Traefik labels of project {name} cost too much; remove or simplify some"));
            // An operator may have given the project one path of a foreign host.
            if !is_confined {
                (route.rule, route.priority) = selection;
            }
        }
    }
}

/// The `client_ca` of a project's routes.
#[derive(Default)]
struct Authorities {
    numbers: BTreeMap<String, usize>,
    by_host: BTreeMap<String, BTreeSet<usize>>,
}

impl Authorities {
    /// Adds the authority of `route`, or stops the route if one of its hosts has too many others.
    fn add(&mut self, route: &mut Route) {
        let Some(pem) = &route.tls.client_ca else { return };
        let next = self.numbers.len();
        let number = *self.numbers.entry(pem.clone()).or_insert(next);
        let hosts = route.rule.hosts();
        let is_full = |known: &BTreeSet<usize>| known.len() >= AUTHORITIES_MAX && !known.contains(&number);
        if let Some(host) = hosts.iter().find(|host| self.by_host.get(*host).is_some_and(is_full)) {
            route.fault = Some(format!("the routes of {host} have more than {AUTHORITIES_MAX} different client_ca"));
            route.tls.client_ca = None;
            route.targets.clear();
            route.middlewares.clear();
            return;
        }
        for host in hosts {
            self.by_host.entry(host).or_default().insert(number);
        }
    }
}

/// Stops a route of the project `name` on a port that the project has lost. A confined route is
/// removed from foreign ports, where it would block protocols in which the server speaks first.
fn stop_on_ports(route: &mut Route, name: &str, project: &Project, entry_points: &[EntryPoint], is_confined: bool) {
    if route.entry_points.is_empty() {
        return;
    }
    let is_foreign =
        |port| if is_confined { !covers_port(&project.ports, port) } else { covers_port(&project.former_ports, port) };
    let ports_of = |names: &[String]| {
        Route { entry_points: names.to_vec(), ..Route::new(String::new(), route.rule.clone()) }.ports(entry_points)
    };
    // A route without entry points is on those that all projects share.
    let shared = ports_of(&[]);
    let foreign =
        |names: &[String]| ports_of(names).into_iter().find(|port| is_foreign(*port) && !shared.contains(port));
    let Some(port) = foreign(&route.entry_points) else { return };
    let cause = if covers_port(&project.former_ports, port) { "was taken from" } else { "is not a port of" };
    route.fault =
        Some(format!("port {port} {cause} project {name}; use another entry point, or ask an operator for it"));
    if is_confined {
        route.entry_points =
            route.entry_points.iter().filter(|own| foreign(std::slice::from_ref(own)).is_none()).cloned().collect();
        // It is now on the shared ports, where it must not hide the project's other routes.
        if route.entry_points.is_empty() {
            give_way(route, &[]);
        }
    }
    route.targets.clear();
    route.middlewares.clear();
}

/// Makes a route answer 503 if one of its hosts was taken from the project `name`. The route gives
/// way to all others on that host.
fn stop_on_lost_hosts(route: &mut Route, name: &str, project: &Project) {
    route.tls.domains.retain(|domain| !project.has_lost(domain));
    let (lost, mut kept): (Vec<String>, Vec<String>) =
        route.rule.hosts().into_iter().partition(|host| project.has_lost(host));
    let Some(first) = lost.first() else { return };
    route.fault = Some(format!(
        "{first} was taken from project {name}; remove it from the route, or ask an operator to give it back"
    ));
    kept.extend(project.hosts.iter().filter(|own| lost.iter().any(|host| covers_host(host, own))).cloned());
    give_way(route, &kept);
}

/// Makes a route with a fault take only the requests for the hosts `kept`, where a broader route
/// may lack its log-in. Without any, it ranks last.
fn give_way(route: &mut Route, kept: &[String]) {
    route.targets.clear();
    route.middlewares.clear();
    route.tls.own_certificate = true;
    route.tls.client_ca = None;
    if let Ok(on_kept) = Rule::for_hosts(route.kind, kept.iter().map(String::as_str))
        && let Ok(rule) = format!("({on_kept}) && ({})", route.rule).parse()
    {
        route.rule = rule;
        return;
    }
    // A TCP route, a costly rule or a demand for client certificates acts before priorities count.
    let hosts = route.rule.hosts();
    let bare = Rule::for_hosts(Kind::Http, hosts.iter().map(String::as_str));
    route.rule = bare.or_else(|_| Rule::for_hosts(Kind::Http, ["stopped.invalid"])).expect("the rule is valid");
    route.kind = Kind::Http;
    route.tls = Tls { mode: TlsMode::Optional, own_certificate: true, domains: Vec::new(), client_ca: None };
    route.priority = Some(i64::MIN);
}

/// Makes the routes' names unique and resolves their hosts. Returns the endpoints of each route.
fn resolve(
    routes: &mut [Route],
    names: &Names<'_>,
    entry_points: &[EntryPoint],
) -> BTreeMap<String, BTreeSet<Endpoint>> {
    let mut taken = BTreeSet::new();
    // Labels that were too large to translate take all points, so no route serves their pages.
    let groups = workloads_by_project(names.cluster).into_iter();
    let large = groups.filter_map(|(project, workloads)| project.filter(|_| traefik::oversized(&workloads).is_some()));
    let mut costs: BTreeMap<String, usize> = large.map(|name| (name.to_owned(), 2 * PROJECT_COST_MAX)).collect();
    let mut authorities: BTreeMap<String, Authorities> = BTreeMap::new();
    let each = |route: &mut Route| {
        route.name = unique(std::mem::take(&mut route.name), &mut taken);
        names.resolve(route);
        if let Source::Compose(owner) | Source::Traefik(owner) = &route.source
            && let Some(project) = names.cluster.services.get(owner).and_then(|service| service.project.as_deref())
        {
            confine(route, project, names, entry_points);
        }
        // A stored route may be older than the limit.
        route.fault = route.fault.take().or_else(|| route.size_fault()).or_else(|| check_fault(route));
        if let Some((name, project)) = names.project_of(route) {
            stop_on_containers(route, name, names);
            stop_above_cost(route, name, project, names.cluster, costs.entry(name.to_owned()).or_default());
            stop_on_ports(route, name, project, entry_points, false);
            stop_on_lost_hosts(route, name, project);
            authorities.entry(name.to_owned()).or_default().add(route);
        }
        (route.name.clone(), endpoints_mut(route).map(|endpoint| endpoint.clone()).collect())
    };
    routes.iter_mut().map(each).collect()
}

/// Returns true if a container of this host defines `route`, so that other nodes do not have it.
fn is_local(route: &Route, names: &Names<'_>) -> bool {
    match &route.source {
        Source::Command => false,
        Source::Compose(owner) | Source::Traefik(owner) => !names.cluster.services.contains_key(owner),
    }
}

fn endpoints_mut(route: &mut Route) -> impl Iterator<Item = &mut Endpoint> {
    let of_middlewares = route.middlewares.iter_mut().filter_map(|middleware| match middleware {
        Middleware::ForwardAuth(auth) => auth.endpoint.as_mut(),
        Middleware::ErrorPage(ErrorPage { page: Page::Service { endpoint, .. }, .. }) => Some(endpoint),
        _ => None,
    });
    route.targets.iter_mut().map(|target| &mut target.endpoint).chain(of_middlewares)
}

/// Returns `name`, or `name` with a number if it is among the `taken` ones.
fn unique(name: String, taken: &mut BTreeSet<String>) -> String {
    let numbered = (2_u32..).map(|number| format!("{name}-{number}"));
    std::iter::once(name.clone()).chain(numbered).find(|name| taken.insert(name.clone())).unwrap_or_default()
}

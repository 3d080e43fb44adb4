//! Applies the rules for projects to networks and routes.

use crate::Context;
use crate::routes::edge::rows;
use access::directory::{Project, covers_host};
use access::rights::owns;
use base::tables::shared::OVERLAYS;
use client::Problem;
use confinement::Allowance;
use container::NetworkRef;
use container::overlay::Overlay;
use operation::Call;
use operation::confine::{ports_of, refused};
use routes::Route;
use routes::middleware::Middleware;
use routes::route::Source;
use routes::upstream::Endpoint;
use scheduler::core::Core;
use service::ServiceRow;

/// The most networks of one project, so that it cannot use up those of the mesh.
const NETWORKS_MAX: usize = 64;

/// Checks a network that the caller creates.
pub async fn check_network(context: &Context, call: &Call, network: &Overlay) -> Result<(), Problem> {
    let Some(project) = call.project_for(&network.name)? else {
        let stack = network.labels.get(service::STACK_LABEL).map(String::as_str);
        return operation::confine::check_new_network(context, call, network, stack);
    };
    confinement::check_network(project, network).map_err(refused("network", &network.name))?;
    check_new_networks(context, project, std::slice::from_ref(network)).await
}

/// Fails if the label of a network of `project` names another project.
pub fn check_network_label(project: &str, network: &Overlay) -> Result<(), Problem> {
    let label = service::PROJECT_LABEL;
    if network.labels.get(label).is_none_or(|given| given.is_empty() || given == project) {
        return Ok(());
    }
    Err(Problem::forbidden(format!("network {} belongs to project {project}; remove its label {label}", network.name)))
}

/// Checks those of `networks` that do not exist. An operator may have given the others a subnet.
pub async fn check_new_networks(context: &Context, project: &str, networks: &[Overlay]) -> Result<(), Problem> {
    let existing = OVERLAYS.values(&context.mesh).await?;
    let mut count = existing.iter().filter(|network| owns(project, &network.name)).count();
    for network in networks.iter().filter(|network| existing.iter().all(|other| other.name != network.name)) {
        confinement::check_network(project, network).map_err(refused("network", &network.name))?;
        check_network_label(project, network)?;
        count += 1;
        if count > NETWORKS_MAX {
            let text = format!("a project can have {NETWORKS_MAX} networks; remove one with `shoal network rm`");
            return Err(Problem::refused(text));
        }
    }
    Ok(())
}

/// Checks a route that the caller stores, and ties its servers for authentication to services.
pub(crate) async fn admit_route(context: &Context, call: &Call, route: &mut Route) -> Result<(), Problem> {
    let Some(project) = call.project_for(&route.name)? else { return Ok(()) };
    for middleware in &mut route.middlewares {
        if let Middleware::ForwardAuth(auth) = middleware {
            let server = crate::routes::edge::host_and_port(&auth.address);
            auth.endpoint = server.map(|(service, port)| Endpoint { service, port });
        }
    }
    let refused = refused("route", &route.name);
    allowance(context, project).await?.check_route(route).map_err(&refused)?;
    confinement::check_backends(project, route).map_err(&refused)?;
    // The proxy would connect to any port of its own host's loopback address.
    let names = Vec::from_iter(confinement::backends(route).flatten().map(|endpoint| endpoint.service.clone()));
    let on_host = move |core: &Core, _| {
        let is_on_host = |row: &ServiceRow| row.spec.template.container.networks.contains(&NetworkRef::Host);
        names.into_iter().find(|name| core.service(name).is_some_and(|(row, _)| is_on_host(row)))
    };
    context.query(on_host).await?.map_or(Ok(()), |name| {
        Err(Problem::forbidden(format!("this needs an operator, because {name} is on the network of its host")))
    })
}

/// Returns the hosts, ports and entry points that `project` may use.
pub async fn allowance(context: &Context, project: &str) -> Result<Allowance, Problem> {
    let directory = context.fleet.identity().directory();
    let hosts = directory.projects.get(project).map(|own| own.hosts.clone()).unwrap_or_default();
    let settings = rows::read_settings(&context.mesh).await?;
    let starting = || Problem::conflict("this node has not loaded its routes yet; try again");
    let state = context.edge.refresh().await.or_else(|| context.edge.state()).ok_or_else(starting)?;
    let routed = state.plan.routes.iter().flat_map(|route| {
        let owner = match &route.source {
            Source::Command => &route.name,
            Source::Compose(owner) | Source::Traefik(owner) => owner,
        };
        // A stopped route does not keep a host from its next project.
        let stopped = directory.owner(owner).filter(|_| route.fault.is_some());
        let mut used = route.rule.hosts();
        let is_free = |other: &Project, host: &str| match route.source {
            Source::Command => other.has_lost(host),
            Source::Compose(_) | Source::Traefik(_) => !other.hosts.iter().any(|own| covers_host(own, host)),
        };
        used.retain(|host| !owns(project, owner) && stopped.is_none_or(|(_, other)| !is_free(other, host)));
        used
    });
    let given = directory.projects.values().flat_map(|other| &other.hosts).filter(|host| !hosts.contains(host));
    let own = state.plan.routes.iter().filter(|route| match &route.source {
        Source::Command => owns(project, &route.name),
        Source::Compose(owner) | Source::Traefik(owner) => owns(project, owner),
    });
    Ok(Allowance {
        route_costs: own.map(|route| (route.name.clone(), route.source.clone(), route.cost())).collect(),
        project: project.to_owned(),
        taken_hosts: routed.collect(),
        foreign_hosts: given.cloned().collect(),
        hosts,
        ports: ports_of(context, project),
        entry_points: settings.entry_points(),
    })
}

//! Applies the rules of the crate `confinement` to members' requests and to projects' services.

mod images;
mod owner;

pub(super) use owner::{
    admit_row, check_new_key, check_new_object, check_owned, check_return, check_safeguards, check_safeguards_in,
    new_route_warning, sharing_warnings, unconfined_warning,
};

use super::context::{Call, Context};
use super::volume_users::check_new_mounts;
use crate::network::rows::ID_CHARS;
use crate::routes::edge::rows;
use access::ProjectRole;
use access::directory::{Project, covers_host};
use access::rights::owns;
use base::tables::shared::OVERLAYS;
use client::Problem;
use client::view::StackDefinition;
use confinement::{Allowance, Reference, Refusal, default_network, resolve};
use container::NetworkRef;
use container::overlay::Overlay;
use p2p::table::Table;
use routes::Route;
use routes::middleware::Middleware;
use routes::route::Source;
use routes::upstream::Endpoint;
use scheduler::core::Core;
use service::{FileKind, InstanceRow, ServiceRow, ServiceSpec, VolumeHome};
use std::ops::RangeInclusive;

/// The most networks of one project, so that it cannot use up those of the mesh.
const NETWORKS_MAX: usize = 64;
/// The length of [`ServiceSpec::revision`] outside projects. That of a confined spec is longer.
const UNCONFINED_REVISION_DIGITS: usize = 16;

impl Call {
    /// Returns the project to which the caller's object `name` is confined. An operator has none.
    fn project_for(&self, name: &str) -> Result<Option<&str>, Problem> {
        self.require(ProjectRole::Developer, name)?;
        Ok(self.rights.project_of(name).filter(|_| !self.rights.is_operator()))
    }
}

fn refused(kind: &str, name: &str) -> impl Fn(Refusal) -> Problem + use<> {
    let subject = format!("{kind} {name}");
    move |refusal| Problem::forbidden(format!("{subject}: {refusal}"))
}

fn needs_operator(project: &str, spec: &ServiceSpec) -> impl Fn(Refusal) -> Problem + use<> {
    let name = spec.name.clone();
    let advice = if spec.project().is_some() {
        String::new()
    } else {
        format!("; an operator can confine a spec that meets the rules: shoal project adopt {project} --service {name}")
    };
    move |refusal| {
        Problem::forbidden(format!("this needs an operator, because {name} is not confined ({refusal}){advice}"))
    }
}

/// Marks and checks a spec that replaces `before`.
pub(super) async fn admit_service(
    context: &Context,
    call: &Call,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    let Some(project) = call.project_for(&spec.name)? else {
        if before.is_none() {
            owner::check_new_service(context, call, spec)?;
        }
        owner::mark_for_operator(context, spec, before)?;
        check_owned(spec)?;
        if call.is_checked_release {
            return Ok(());
        }
        owner::check_safeguards(context, spec, before)?;
        return check_hosts(context, spec, before).await;
    };
    owner::mark_for_member(context, project, spec, before)?;
    check_reach(project, spec, before)?;
    check_old_replicas(context, project, &spec.name).await?;
    if call.is_checked_release {
        return Ok(());
    }
    owner::check_safeguards(context, spec, before)?;
    allowance(context, project).await?.check_service(spec, before).map_err(refused("service", &spec.name))?;
    check_new_mounts(context, spec, before).await?;
    images::admit(context, call, project, std::slice::from_mut(spec)).await
}

/// Fails if an operator gives a project's service a route that no proxy would serve.
async fn check_hosts(context: &Context, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), Problem> {
    let Some(project) = spec.project() else { return Ok(()) };
    let directory = context.fleet.identity().directory();
    let allowance = Allowance {
        project: project.to_owned(),
        hosts: directory.projects.get(project).map(|own| own.hosts.clone()).unwrap_or_default(),
        ports: ports_of(context, project),
        entry_points: rows::read_settings(&context.mesh).await?.entry_points(),
        ..Allowance::default()
    };
    allowance.check_hosts(spec, before).map_err(|refusal| {
        Problem::forbidden(format!(
            "service {}: {refusal}; use `shoal project update {project} --domains` or `--ports`, or store the \
             route with `shoal route create`",
            spec.name
        ))
    })
}

fn check_reach(project: &str, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), Problem> {
    if let Some(before) = before {
        confinement::check_service(project, before).map_err(needs_operator(project, before))?;
    }
    confinement::check_service(project, spec).map_err(refused("service", &spec.name))
}

/// Fails while the service has a replica from a spec that breaks the rules. Parts of a new spec,
/// such as its routes and networks, apply to old replicas too.
async fn check_old_replicas(context: &Context, project: &str, name: &str) -> Result<(), Problem> {
    let service = name.to_owned();
    let project = project.to_owned();
    let query = move |core: &Core, _| {
        let Some((row, _)) = core.service(&service) else { return true };
        let live = core.instances_of(&row.id).filter(|instance| !instance.phase.ended());
        let revisions = std::collections::BTreeSet::from_iter(live.map(|instance| instance.revision.as_str()));
        revisions.into_iter().filter(|revision| revision.len() == UNCONFINED_REVISION_DIGITS).all(|revision| {
            let spec = row.specs().find(|spec| spec.revision() == revision);
            spec.is_some_and(|spec| confinement::check_service(&project, spec).is_ok())
        })
    };
    if context.query(query).await? {
        return Ok(());
    }
    Err(Problem::forbidden(format!(
        "{name} still has a replica from before its confinement; try again when its update has ended"
    )))
}

/// Marks and checks everything in a stack's definition, before any of it is stored.
pub(super) async fn admit_stack(
    context: &Context,
    call: &Call,
    (stack, definition): (&str, &mut StackDefinition),
    deployed: &[ServiceRow],
) -> Result<(), Problem> {
    let Some(project) = call.project_for(stack)? else {
        let existing = OVERLAYS.values(&context.mesh).await?;
        for network in definition.networks.iter().filter(|new| existing.iter().all(|old| old.name != new.name)) {
            owner::check_new_network(context, call, network, Some(stack))?;
        }
        for spec in &mut definition.services {
            let before = spec_of(deployed, &spec.name);
            if before.is_none() {
                owner::check_new_service(context, call, spec)?;
            }
            owner::mark_for_operator(context, spec, before)?;
            owner::check_safeguards(context, spec, before)?;
            check_hosts(context, spec, before).await?;
        }
        return Ok(());
    };
    let StackDefinition {
        services,
        networks,
        files,
        // An administrator sets the stack's quota, which cannot lift the project's.
        quota: _,
        // Dependencies can name only the services of this definition.
        depends_on: _,
        on_failure: _,
        resolve_image: _,
    } = definition;
    let mut names = files.iter().map(|file| &file.name).chain(networks.iter().map(|network| &network.name));
    if let Some(name) = names.find(|name| resolve(project, Reference::Itself, name).is_err()) {
        return Err(Problem::forbidden(format!("{name:?} is not a name of project {project}; begin it with {stack}_")));
    }
    check_new_networks(context, project, networks).await?;
    super::store_shares::check_object(context, Some(project), Table::STACK, stack, None).await?;
    let allowance = allowance(context, project).await?;
    for spec in &mut *services {
        let before = spec_of(deployed, &spec.name);
        owner::mark_for_member(context, project, spec, before)?;
        check_reach(project, spec, before)?;
        check_old_replicas(context, project, &spec.name).await?;
        owner::check_safeguards(context, spec, before)?;
        allowance.check_service(spec, before).map_err(refused("service", &spec.name))?;
        check_new_mounts(context, spec, before).await?;
    }
    images::admit(context, call, project, services).await
}

/// Checks the services of a stack again, after the node has resolved the names of their networks.
pub(super) fn recheck_stack(call: &Call, stack: &str, specs: &[ServiceSpec]) -> Result<(), Problem> {
    let Some(project) = call.project_for(stack)? else { return specs.iter().try_for_each(check_owned) };
    specs.iter().try_for_each(|spec| check_reach(project, spec, None))
}

/// Checks the return of a service or a stack to `earlier` specs, which may be those of an operator.
/// They must have taken the projects of the `deployed` services.
pub(super) async fn check_rollback(
    context: &Context,
    call: &Call,
    (name, earlier): (&str, &[ServiceSpec]),
    deployed: &[ServiceRow],
) -> Result<(), Problem> {
    let project = call.project_for(name)?;
    for spec in earlier {
        check_return(context, spec, spec_of(deployed, &spec.name))?;
        if deployed.iter().all(|row| row.spec.name != spec.name && row.spec.project_id() != spec.project_id()) {
            owner::check_current(context, spec)?;
        }
        if project.is_none() {
            check_hosts(context, spec, spec_of(deployed, &spec.name)).await?;
        }
    }
    let Some(project) = project else { return Ok(()) };
    let allowance = allowance(context, project).await?;
    super::store_shares::check_object(context, Some(project), Table::STACK, name, None).await?;
    for spec in earlier {
        let before = spec_of(deployed, &spec.name);
        before.into_iter().chain([spec]).try_for_each(|spec| owner::check_current(context, spec))?;
        confinement::check_replica(project, spec).map_err(needs_operator(project, spec))?;
        images::check_earlier(context, project, spec)?;
        check_reach(project, spec, before)?;
        check_old_replicas(context, project, &spec.name).await?;
        allowance.check_service(spec, before).map_err(refused("service", &spec.name))?;
        check_new_mounts(context, spec, before).await?;
    }
    Ok(())
}

/// Gives each of the `earlier` specs the project that its service has now. A removed service
/// follows the others of its release, if they were handed to a new project of the same name.
pub(super) fn take_projects(earlier: &mut [ServiceSpec], deployed: &[ServiceRow]) {
    let heir = |spec: &ServiceSpec| {
        let id = spec.project_id()?;
        let siblings = earlier.iter().filter(|other| other.project_id() == Some(id));
        let mut present = siblings.filter_map(|other| spec_of(deployed, &other.name));
        present.find(|other| other.project() == spec.project() && other.project_id() != Some(id))
    };
    let owners = Vec::from_iter(earlier.iter().map(|spec| spec_of(deployed, &spec.name).or_else(|| heir(spec))));
    for (spec, owner) in earlier.iter_mut().zip(owners) {
        if let Some(owner) = owner {
            spec.take_project(owner);
        }
    }
}

fn spec_of<'a>(rows: &'a [ServiceRow], name: &str) -> Option<&'a ServiceSpec> {
    rows.iter().map(|row| &row.spec).find(|spec| spec.name == name)
}

/// Fails unless the caller may run a command with the template of `spec`, or give up its volumes.
pub(super) fn check_confined(call: &Call, spec: &ServiceSpec) -> Result<(), Problem> {
    let Some(project) = call.project_for(&spec.name)? else { return Ok(()) };
    confinement::check_service(project, spec).map_err(needs_operator(project, spec))
}

/// Fails if a developer would end the standby copies or backups of a service that is not confined,
/// because its volumes may be foreign. The caller's role for the services is checked elsewhere.
pub(super) async fn check_removal(context: &Context, call: &Call, names: &[String]) -> Result<(), Problem> {
    if call.rights.is_operator() {
        return Ok(());
    }
    let own: Vec<String> =
        names.iter().filter(|name| call.rights.allows(ProjectRole::Developer, name)).cloned().collect();
    let query = move |core: &Core, _| -> Vec<ServiceSpec> {
        let specs = core.services().map(|(row, _)| &row.spec).filter(|spec| own.contains(&spec.name));
        specs.filter(|spec| spec.standby.is_some() || spec.backup.is_some()).cloned().collect()
    };
    let with_copies = context.query(query).await?;
    with_copies.iter().try_for_each(|spec| check_confined(call, spec))
}

/// Fails unless the caller may give up the data of all `volumes`. The error names none of them.
pub(super) fn check_volumes<'a>(call: &Call, volumes: impl IntoIterator<Item = &'a String>) -> Result<(), Problem> {
    if volumes.into_iter().all(|volume| call.rights.allows(ProjectRole::Developer, volume)) {
        return Ok(());
    }
    Err(Problem::forbidden("this needs an operator, because it also affects data outside your projects"))
}

/// Fails unless the caller may give up the data of `volume`, and of the volumes that share its
/// standby copy. Such a copy is promoted, replaced and removed as a whole.
pub(super) async fn check_data(context: &Context, call: &Call, volume: &str) -> Result<(), Problem> {
    if call.rights.is_operator() {
        return Ok(());
    }
    let volume = volume.to_owned();
    let query = move |core: &Core, _| -> Vec<String> {
        let is_named = |row: &&VolumeHome| row.volume == volume || core.volume_on(&row.volume, &row.node) == volume;
        let standbys = core.homes().filter(is_named).filter_map(|row| core.standby_of(row));
        standbys.flat_map(|(holder, _)| holder.volumes.keys().cloned()).chain([volume.clone()]).collect()
    };
    let affected = context.query(query).await?;
    check_volumes(call, &affected)?;
    let rights = call.rights.clone();
    let query = move |core: &Core, _| -> Vec<ServiceSpec> {
        let is_affected = |source: &str| affected.iter().any(|volume| may_name(source, volume));
        let specs = core.services().map(|(row, _)| &row.spec).filter(|spec| spec.project().is_none());
        let own = specs.filter(|spec| rights.allows(ProjectRole::Developer, &spec.name));
        own.filter(|spec| spec.template.container.mounts.iter().any(|mount| is_affected(&mount.source)))
            .cloned()
            .collect()
    };
    context.query(query).await?.iter().try_for_each(|spec| check_confined(call, spec))
}

/// Returns true if the mount source `source` could refer to `volume`. Template variables in the
/// source, such as `{{.Task.Slot}}`, match any text.
pub(super) fn may_name(source: &str, volume: &str) -> bool {
    match (source.split_once("{{"), source.rsplit_once("}}")) {
        (Some((begin, _)), Some((_, end))) => volume.starts_with(begin) && volume.ends_with(end),
        _ => source == volume,
    }
}

/// Fails unless the caller may run commands in the instance with this id or container id. The
/// instance may still have an earlier spec than its service.
pub(super) async fn check_exec(context: &Context, call: &Call, id: &str) -> Result<(), Problem> {
    if call.rights.is_operator() {
        return Ok(());
    }
    let id = id.to_owned();
    let query = move |core: &Core, _| {
        let in_container = |row: &&InstanceRow| row.container.as_ref() == Some(&id);
        let instance = core.instance(&id).or_else(|| core.instances().find(in_container))?;
        let (row, _) = core.service(&instance.service).filter(|(row, _)| row.id == instance.service_id)?;
        row.specs().find(|spec| spec.revision() == instance.revision).cloned()
    };
    let unknown = || Problem::forbidden("this needs an operator, because the spec of the instance is no longer known");
    let spec = context.query(query).await?.ok_or_else(unknown)?;
    let Some(project) = call.project_for(&spec.name)? else { return Ok(()) };
    owner::check_current(context, &spec)?;
    confinement::check_replica(project, &spec).map_err(needs_operator(project, &spec))
}

/// Fails if a member would read the logs of a service that has outlasted an earlier project.
pub(super) async fn check_logs(context: &Context, call: &Call, id: &str) -> Result<(), Problem> {
    if call.rights.mesh.is_some() {
        return Ok(());
    }
    let id = id.to_owned();
    let query = move |core: &Core, _| core.services().find(|(row, _)| row.id == id).map(|(row, _)| row.spec.clone());
    context.query(query).await?.map_or(Ok(()), |spec| owner::check_current(context, &spec))
}

/// Fails if a new value of a secret or config would reach a service that is not confined.
pub(super) async fn check_file_users(
    context: &Context,
    call: &Call,
    kind: FileKind,
    name: &str,
) -> Result<(), Problem> {
    let Some(project) = call.project_for(name)?.map(str::to_owned) else { return Ok(()) };
    let source = name.to_owned();
    let query = move |core: &Core, _| {
        let mounts = |spec: &&ServiceSpec| spec.template.files.iter().any(|file| file.refers_to(kind, &source));
        let mut users = core.services().map(|(row, _)| &row.spec).filter(mounts);
        users.all(|spec| confinement::check_service(&project, spec).is_ok())
    };
    if context.query(query).await? {
        return Ok(());
    }
    Err(Problem::forbidden(format!(
        "this needs an operator, because a service that is not confined uses {kind} {name}"
    )))
}

/// Checks a network that the caller creates.
pub(super) async fn check_network(context: &Context, call: &Call, network: &Overlay) -> Result<(), Problem> {
    let Some(project) = call.project_for(&network.name)? else {
        let stack = network.labels.get(service::STACK_LABEL).map(String::as_str);
        return owner::check_new_network(context, call, network, stack);
    };
    confinement::check_network(project, network).map_err(refused("network", &network.name))?;
    check_new_networks(context, project, std::slice::from_ref(network)).await
}

/// Fails if the label of a network of `project` names another project.
pub(super) fn check_network_label(project: &str, network: &Overlay) -> Result<(), Problem> {
    let label = service::PROJECT_LABEL;
    if network.labels.get(label).is_none_or(|given| given.is_empty() || given == project) {
        return Ok(());
    }
    Err(Problem::forbidden(format!("network {} belongs to project {project}; remove its label {label}", network.name)))
}

/// Checks those of `networks` that do not exist. An operator may have given the others a subnet.
async fn check_new_networks(context: &Context, project: &str, networks: &[Overlay]) -> Result<(), Problem> {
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

/// Returns the network of the project of `spec`, if the service is on it.
fn project_network(spec: &ServiceSpec) -> Option<Overlay> {
    let name = spec.project().map(default_network).filter(|name| spec.template.overlays.contains_key(name))?;
    Some(Overlay { v: 1, name, ..Overlay::default() })
}

/// Adds to `known` the networks that [`create_project_network`] will create for `specs`.
pub(super) fn add_project_networks(specs: &[ServiceSpec], known: &mut Vec<Overlay>) {
    for network in specs.iter().filter_map(project_network) {
        if known.iter().all(|other| other.name != network.name) {
            known.push(network);
        }
    }
}

/// Creates the [`project_network`] of a service that is about to be stored, unless it exists.
pub(super) async fn create_project_network(context: &Context, call: &Call, spec: &ServiceSpec) -> Result<(), Problem> {
    let Some(network) = project_network(spec) else { return Ok(()) };
    if !OVERLAYS.exists(&context.mesh, &network.name).await? {
        let id = kernel::random::new_id()[..ID_CHARS].to_owned();
        let network = Overlay { id, created_ms: context.clock.unix_ms(), ..network };
        context.write(call, OVERLAYS.put(&network.name, &network)).await?;
        context.network.refresh().await;
    }
    Ok(())
}

/// Checks a route that the caller stores, and ties its servers for authentication to services.
pub(super) async fn admit_route(context: &Context, call: &Call, route: &mut Route) -> Result<(), Problem> {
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

/// Returns the ports that `project` may publish.
pub(super) fn ports_of(context: &Context, project: &str) -> Vec<RangeInclusive<u16>> {
    let directory = context.fleet.identity().directory();
    let ranges = directory.projects.get(project).into_iter().flat_map(|project| &project.ports);
    ranges.map(|range| range.first..=range.last).collect()
}

async fn allowance(context: &Context, project: &str) -> Result<Allowance, Problem> {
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

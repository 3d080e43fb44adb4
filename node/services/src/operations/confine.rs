//! Applies the rules of the crate `confinement` to members' requests and to projects' services.

mod images;

use crate::Context;
use access::ProjectRole;
use base::tables::shared::OVERLAYS;
use client::Problem;
use client::view::StackDefinition;
use confinement::{Allowance, Reference, default_network, resolve};
use container::overlay::Overlay;
use operation::Call;
use operation::confine::{check_confined, check_owned, check_return, needs_operator, ports_of, refused};
use p2p::table::Table;
use scheduler::core::Core;
use service::{FileKind, ServiceRow, ServiceSpec};
use storage::operations::volume_users::check_new_mounts;
use traffic::network::rows::ID_CHARS;
use traffic::operations::confine::{allowance, check_new_networks};
use traffic::routes::edge::rows;

/// The length of [`ServiceSpec::revision`] outside projects. That of a confined spec is longer.
const UNCONFINED_REVISION_DIGITS: usize = 16;

/// Marks and checks a spec that replaces `before`.
pub(super) async fn admit_service(
    context: &Context,
    call: &Call,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    let Some(project) = call.project_for(&spec.name)? else {
        if before.is_none() {
            operation::confine::check_new_service(context, call, spec)?;
        }
        operation::confine::mark_for_operator(context, spec, before)?;
        check_owned(spec)?;
        if call.is_checked_release {
            return Ok(());
        }
        operation::confine::check_safeguards(context, spec, before)?;
        return check_hosts(context, spec, before).await;
    };
    operation::confine::mark_for_member(context, project, spec, before)?;
    check_reach(project, spec, before)?;
    check_old_replicas(context, project, &spec.name).await?;
    if call.is_checked_release {
        return Ok(());
    }
    operation::confine::check_safeguards(context, spec, before)?;
    allowance(&context.traffic, project).await?.check_service(spec, before).map_err(refused("service", &spec.name))?;
    check_new_mounts(&context.storage, spec, before).await?;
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
            operation::confine::check_new_network(context, call, network, Some(stack))?;
        }
        for spec in &mut definition.services {
            let before = spec_of(deployed, &spec.name);
            if before.is_none() {
                operation::confine::check_new_service(context, call, spec)?;
            }
            operation::confine::mark_for_operator(context, spec, before)?;
            operation::confine::check_safeguards(context, spec, before)?;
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
        commit: _,
    } = definition;
    let mut names = files.iter().map(|file| &file.name).chain(networks.iter().map(|network| &network.name));
    if let Some(name) = names.find(|name| resolve(project, Reference::Itself, name).is_err()) {
        return Err(Problem::forbidden(format!("{name:?} is not a name of project {project}; begin it with {stack}_")));
    }
    check_new_networks(&context.traffic, project, networks).await?;
    operation::store_shares::check_object(context, Some(project), Table::STACK, stack, None).await?;
    let allowance = allowance(&context.traffic, project).await?;
    for spec in &mut *services {
        let before = spec_of(deployed, &spec.name);
        operation::confine::mark_for_member(context, project, spec, before)?;
        check_reach(project, spec, before)?;
        check_old_replicas(context, project, &spec.name).await?;
        operation::confine::check_safeguards(context, spec, before)?;
        allowance.check_service(spec, before).map_err(refused("service", &spec.name))?;
        check_new_mounts(&context.storage, spec, before).await?;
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
pub(crate) async fn check_rollback(
    context: &Context,
    call: &Call,
    (name, earlier): (&str, &[ServiceSpec]),
    deployed: &[ServiceRow],
) -> Result<(), Problem> {
    let project = call.project_for(name)?;
    for spec in earlier {
        check_return(context, spec, spec_of(deployed, &spec.name))?;
        if deployed.iter().all(|row| row.spec.name != spec.name && row.spec.project_id() != spec.project_id()) {
            operation::confine::check_current(context, spec)?;
        }
        if project.is_none() {
            check_hosts(context, spec, spec_of(deployed, &spec.name)).await?;
        }
    }
    let Some(project) = project else { return Ok(()) };
    let allowance = allowance(&context.traffic, project).await?;
    operation::store_shares::check_object(context, Some(project), Table::STACK, name, None).await?;
    for spec in earlier {
        let before = spec_of(deployed, &spec.name);
        before.into_iter().chain([spec]).try_for_each(|spec| operation::confine::check_current(context, spec))?;
        confinement::check_replica(project, spec).map_err(needs_operator(project, spec))?;
        images::check_earlier(context, project, spec)?;
        check_reach(project, spec, before)?;
        check_old_replicas(context, project, &spec.name).await?;
        allowance.check_service(spec, before).map_err(refused("service", &spec.name))?;
        check_new_mounts(&context.storage, spec, before).await?;
    }
    Ok(())
}

/// Gives each of the `earlier` specs the project that its service has now. A removed service
/// follows the others of its release, if they were handed to a new project of the same name.
pub(crate) fn take_projects(earlier: &mut [ServiceSpec], deployed: &[ServiceRow]) {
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

/// Fails if a member would read the logs of a service that has outlasted an earlier project.
pub(super) async fn check_logs(context: &Context, call: &Call, id: &str) -> Result<(), Problem> {
    if call.rights.mesh.is_some() {
        return Ok(());
    }
    let id = id.to_owned();
    let query = move |core: &Core, _| core.services().find(|(row, _)| row.id == id).map(|(row, _)| row.spec.clone());
    context.query(query).await?.map_or(Ok(()), |spec| operation::confine::check_current(context, &spec))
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
        context.traffic.network.refresh().await;
    }
    Ok(())
}

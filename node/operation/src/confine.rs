//! Stores the owner of a service, and holds every writer to the rules of that project.

use super::context::{Call, Context};
use access::ProjectRole;
use access::directory::Directory;
use access::directory::policy::ContainerPolicy;
use client::Problem;
use confinement::{Admitted, Refusal};
use container::overlay::Overlay;
use scheduler::core::Core;
use service::{ONE_OFF_LABEL, PROJECT_ID_LABEL, PROJECT_LABEL, ServiceRow, ServiceSpec, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

impl Context {
    /// Returns the services that the caller sees, without those of earlier projects.
    pub async fn visible_services(&self, call: &Call) -> Result<BTreeSet<String>, Problem> {
        let query = |core: &Core, _| -> Vec<(String, Option<String>)> {
            core.services().map(|(row, _)| (row.spec.name.clone(), row.spec.project_id().map(str::to_owned))).collect()
        };
        let mut services = self.query(query).await?;
        services.retain(|(name, id)| call.rights.sees(name) && (id.is_none() || *id == self.fleet.owner_id(name)));
        Ok(services.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the id of the project that now has this name.
    pub fn project_id(&self, name: &str) -> Option<String> {
        let directory = self.fleet.identity().directory();
        directory.projects.get(name).map(|project| project.id.clone())
    }
}

/// Gives a member's spec to `project`, and refuses the fields that only the node sets.
pub fn mark_for_member(
    context: &Context,
    project: &str,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    if !spec.docker_spelling.is_empty() && before.is_none_or(|before| before.docker_spelling != spec.docker_spelling) {
        return Err(Problem::forbidden(format!(
            "service {}: docker_spelling: this field is internal; remove it",
            spec.name
        )));
    }
    before.into_iter().try_for_each(|before| check_current(context, before))?;
    mark(context, project, spec)?;
    check_current(context, spec)
}

/// Gives an operator's spec to the project that it names, or else to that of `before`.
pub fn mark_for_operator(
    context: &Context,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    if let Some(before) = before.filter(|before| before.project().is_some()) {
        spec.keep_project(before);
        spec.docker_spelling.clear();
    }
    let Some(project) = spec.project().map(str::to_owned) else { return Ok(()) };
    mark(context, &project, spec)
}

fn mark(context: &Context, project: &str, spec: &mut ServiceSpec) -> Result<(), Problem> {
    confinement::adopt(project, spec);
    if spec.project_id().is_none() {
        let id = context.project_id(project).ok_or_else(|| {
            Problem::refused(format!("service {}: no project {project}; `shoal project ls` lists them", spec.name))
        })?;
        spec.template.container.labels.insert(PROJECT_ID_LABEL.to_owned(), id);
    }
    Ok(())
}

/// Fails if `spec` belongs to another project than the one that now has its project's name.
pub fn check_current(context: &Context, spec: &ServiceSpec) -> Result<(), Problem> {
    let Some((project, id)) = spec.project().zip(spec.project_id()) else { return Ok(()) };
    if context.project_id(project).as_deref() == Some(id) {
        return Ok(());
    }
    Err(Problem::forbidden(format!(
        "service {}: its label {PROJECT_ID_LABEL} names an earlier project {project}; create the service anew \
         without that label",
        spec.name
    )))
}

/// Fails unless an operator's new object has the label of the project that would own it.
pub fn check_new_object(
    context: &Context,
    call: &Call,
    (kind, name): (impl std::fmt::Display, &str),
    labels: &BTreeMap<String, String>,
) -> Result<(), Problem> {
    if !call.rights.is_operator() {
        return Ok(());
    }
    let directory = context.fleet.identity().directory();
    let owner = directory.owner(name).map(|(project, _)| project);
    let given = labels.get(PROJECT_LABEL).map(String::as_str).filter(|project| !project.is_empty());
    match (owner, given) {
        (Some(project), _) if given != owner => Err(Problem::refused(format!(
            "{kind} {name} would belong to project {project}, whose members could use it; choose another name, or \
             give it to them with the label {PROJECT_LABEL}={project}"
        ))),
        (None, Some(project)) => Err(Problem::refused(format!(
            "{kind} {name} has the label {PROJECT_LABEL}={project}, but no project owns its name; remove the label, \
             or begin the name with that of a project in `shoal project ls`"
        ))),
        _ => Ok(()),
    }
}

/// Applies [`check_new_object`] to a service and its stack. An empty label is a choice too.
pub fn check_new_service(context: &Context, call: &Call, spec: &ServiceSpec) -> Result<(), Problem> {
    let labels = &spec.template.container.labels;
    // A one-off task has the owner of its service.
    if call.is_checked_release || labels.contains_key(PROJECT_LABEL) || spec.labels.contains_key(ONE_OFF_LABEL) {
        return Ok(());
    }
    let mut names = spec.stack().map(|stack| ("stack", stack)).into_iter().chain([("service", spec.name.as_str())]);
    names.try_for_each(|name| check_new_object(context, call, name, labels)).map_err(|problem| {
        Problem::refused(format!(
            "{} on the containers of {} (--container-label); with {PROJECT_LABEL}= they stay unconfined",
            problem.detail, spec.name
        ))
    })
}

/// Applies [`check_new_object`] to a network, unless it is part of a stack of the same project.
pub fn check_new_network(
    context: &Context,
    call: &Call,
    network: &Overlay,
    stack: Option<&str>,
) -> Result<(), Problem> {
    if stack.is_some_and(|stack| context.fleet.owner_id(stack) == context.fleet.owner_id(&network.name)) {
        return Ok(());
    }
    check_new_object(context, call, ("network", network.name.as_str()), &network.labels)
}

/// Fails if an operator would give a new key to a project without naming it as the key's folder.
pub fn check_new_key(context: &Context, call: &Call, key: &str) -> Result<(), Problem> {
    match context.fleet.identity().directory().owner(key) {
        Some((project, _)) if call.rights.is_operator() && !access::rights::is_below(project, key) => {
            Err(Problem::refused(format!(
                "key {key:?} would belong to project {project}, whose members could read and change it; choose \
                 another name, or give it to them with a name below {project}/"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns a warning if `project` owns the name of a service that is not confined.
pub fn unconfined_warning(project: &str, spec: &ServiceSpec) -> Option<String> {
    let name = &spec.name;
    (spec.project().is_none() && access::rights::owns(project, name)).then(|| {
        format!(
            "service {name} is not confined; the members of project {project} can see and remove it, but not search \
             its logs and metrics; to confine it: shoal project adopt {project} --service {name}"
        )
    })
}

/// Returns warnings about the things that an unconfined `spec` newly shares with projects.
pub fn sharing_warnings(context: &Context, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Vec<String> {
    if spec.project().is_some() || spec.is_one_off() {
        return Vec::new();
    }
    let directory = context.fleet.identity().directory();
    let before = before.filter(|before| before.project().is_none());
    let owner = directory.owner(&spec.name).filter(|_| before.is_none());
    let mut warnings = Vec::from_iter(owner.and_then(|(project, _)| unconfined_warning(project, spec)));
    for volume in sources(spec).filter(|name| before.is_none_or(|before| sources(before).all(|old| old != *name))) {
        // A leading placeholder stands for the name of the service or of its task.
        let name = if volume.starts_with("{{") { &spec.name } else { volume };
        warnings.extend(directory.owner(name).map(|(project, _)| {
            format!(
                "service {} mounts {volume}, a name of project {project}; if its members have created that volume, \
                 they can read and change the data; to keep it from them, choose another name",
                spec.name
            )
        }));
    }
    warnings
}

/// Returns a warning for an operator's new route, which has no labels, if a project owns its name.
pub fn new_route_warning(context: &Context, call: &Call, name: &str) -> Option<String> {
    let directory = context.fleet.identity().directory();
    let (project, _) = directory.owner(name).filter(|_| call.rights.is_operator())?;
    Some(format!(
        "route {name} belongs to project {project}, whose members can change it; to keep it from them, remove it and \
         add it with another --name"
    ))
}

fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.template.container.mounts.iter().map(|mount| &mount.source).filter(|name| !name.is_empty())
}

/// Checks the finished `row`, which replaces `before`, and returns the proof that its write needs.
pub fn admit_row<'a>(call: &Call, row: &'a ServiceRow, before: Option<&ServiceRow>) -> Result<Admitted<'a>, Problem> {
    let name = &row.spec.name;
    match call.project_for(name)? {
        Some(project) => Admitted::of_member(project, row, before).map_err(refused("service", name)),
        None => Admitted::of_operator(row).map_err(|refusal| leaves_project(name, &refusal.to_string())),
    }
}

/// Fails if `spec` breaks the rules of the project that it stores.
pub fn check_owned(spec: &ServiceSpec) -> Result<(), Problem> {
    confinement::check_owned(spec).map_err(|refusal| leaves_project(&spec.name, &refusal.to_string()))
}

/// Fails if nodes would refuse the container of `spec` for a safeguard of its project. A service
/// from the time of a relaxed safeguard can still be scaled, because its template stays.
pub fn check_safeguards(context: &Context, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), Problem> {
    let is_changed = before.is_none_or(|before| before.template != spec.template);
    if is_changed { check_safeguards_in(&context.fleet.identity().directory(), spec) } else { Ok(()) }
}

/// Fails if the project of `earlier` rules out a return to it from `present`.
pub fn check_return(context: &Context, earlier: &ServiceSpec, present: Option<&ServiceSpec>) -> Result<(), Problem> {
    check_owned(earlier)?;
    // The rollback of a stack runs no job again, and keeps the counter of forced updates.
    let stays = earlier.runs_once() || present.is_some_and(|own| own.template.container == earlier.template.container);
    if stays { Ok(()) } else { check_safeguards(context, earlier, None) }
}

/// Fails if the container of `spec` contradicts a safeguard that its project has in `directory`.
pub fn check_safeguards_in(directory: &Directory, spec: &ServiceSpec) -> Result<(), Problem> {
    let Some(project) = spec.project() else { return Ok(()) };
    let owner = directory.projects.get(project).filter(|own| spec.project_id() == Some(own.id.as_str()));
    let policy = owner.map(ContainerPolicy::of).unwrap_or_default();
    let mut container = spec.template.container.clone();
    confinement::harden(project, &policy, &mut container).map_err(refused("service", &spec.name))
}

fn leaves_project(name: &str, cause: &str) -> Problem {
    Problem::forbidden(format!(
        "service {name} belongs to a project, but this spec is not confined ({cause}); an operator can end the \
         confinement with `shoal service update --container-label-add {PROJECT_LABEL}= {name}`"
    ))
}

impl Call {
    /// Returns the project to which the caller's object `name` is confined. An operator has none.
    pub fn project_for(&self, name: &str) -> Result<Option<&str>, Problem> {
        self.require(ProjectRole::Developer, name)?;
        Ok(self.rights.project_of(name).filter(|_| !self.rights.is_operator()))
    }
}

/// Returns a function that turns a refusal of the object `name` into a problem.
pub fn refused(kind: &str, name: &str) -> impl Fn(Refusal) -> Problem + use<> {
    let subject = format!("{kind} {name}");
    move |refusal| Problem::forbidden(format!("{subject}: {refusal}"))
}

/// Like [`refused`], for a member's action on a service that is not confined.
pub fn needs_operator(project: &str, spec: &ServiceSpec) -> impl Fn(Refusal) -> Problem + use<> {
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

/// Fails unless the caller may run a command with the template of `spec`, or give up its volumes.
pub fn check_confined(call: &Call, spec: &ServiceSpec) -> Result<(), Problem> {
    let Some(project) = call.project_for(&spec.name)? else { return Ok(()) };
    confinement::check_service(project, spec).map_err(needs_operator(project, spec))
}

/// Fails unless the caller may give up the data of all `volumes`. The error names none of them.
pub(crate) fn check_volumes<'a>(call: &Call, volumes: impl IntoIterator<Item = &'a String>) -> Result<(), Problem> {
    if volumes.into_iter().all(|volume| call.rights.allows(ProjectRole::Developer, volume)) {
        return Ok(());
    }
    Err(Problem::forbidden("this needs an operator, because it also affects data outside your projects"))
}

/// Fails unless the caller may give up the data of `volume`, and of the volumes that share its
/// standby copy. Such a copy is promoted, replaced and removed as a whole.
pub async fn check_data(context: &Context, call: &Call, volume: &str) -> Result<(), Problem> {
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
pub fn may_name(source: &str, volume: &str) -> bool {
    match (source.split_once("{{"), source.rsplit_once("}}")) {
        (Some((begin, _)), Some((_, end))) => volume.starts_with(begin) && volume.ends_with(end),
        _ => source == volume,
    }
}

/// Returns the ports that `project` may publish.
pub fn ports_of(context: &Context, project: &str) -> Vec<RangeInclusive<u16>> {
    let directory = context.fleet.identity().directory();
    let ranges = directory.projects.get(project).into_iter().flat_map(|project| &project.ports);
    ranges.map(|range| range.first..=range.last).collect()
}

//! Confines the backups and restores of a project's developer.
//!
//! The node that is asked checks the request. The node that does the work checks the volumes and
//! the containers that the request turns out to affect.

use super::{other, replicas};
use crate::Context;
use crate::operations::backup_jobs::Member;
use access::{ProjectRole, Rights};
use backup::{Error, ErrorKind};
use client::Problem;
use client::view::Repositories;
use operation::Call;
use scheduler::core::{Cluster, Core};
use service::{BackupTarget, InstanceRow};
use storage::operations::volume_users;

/// Returns the caller with the projects in which it is a developer, or `None` for an operator.
pub(super) fn of(context: &Context, call: &Call) -> Option<Member> {
    if call.rights.is_operator() {
        return None;
    }
    let own = call.rights.projects.iter().filter(|(_, role)| **role >= ProjectRole::Developer);
    let projects = own.filter_map(|(name, _)| Some((name.clone(), context.project_id(name)?))).collect();
    Some(Member { who: call.actor.who.clone(), projects })
}

/// Checks a request, and returns its caller with only the project that owns all `volumes`.
pub(super) fn admit(
    context: &Context,
    call: &Call,
    volumes: &[String],
    Repositories { targets, key, credentials }: &Repositories,
) -> Result<Option<Member>, Problem> {
    let Some(mut member) = of(context, call) else { return Ok(None) };
    for volume in volumes {
        call.require(ProjectRole::Developer, volume)?;
        engine::volume::check_name(volume).map_err(|error| Problem::bad_request(error.to_string()))?;
        member.projects.retain(|project, _| access::rights::owns(project, volume));
    }
    if member.projects.is_empty() {
        return Err(Problem::forbidden("the volumes of one backup or restore must belong to one project"));
    }
    if key.is_some() || credentials.is_some() || !matches!(targets.as_slice(), [] | [BackupTarget::Mesh]) {
        return Err(Problem::forbidden(
            "members use only the target `mesh` and its key; leave out --to, --from, --key-file and RESTIC_PASSWORD",
        ));
    }
    Ok(Some(member))
}

fn shared() -> Error {
    let message = "this needs an operator, because it also affects a volume, a service or a container that is not \
                   confined to your project";
    Error::new(ErrorKind::Denied, message)
}

/// Fails unless `volume`, and each service that has a home for it, belong to the member's project.
pub(super) async fn check_services(context: &Context, member: &Member, volume: &str) -> Result<(), Error> {
    let id = member.id_for(volume).ok_or_else(shared)?;
    let replicas = replicas::with(context, volume).await?;
    if replicas.iter().all(|replica| replica.project_id.as_deref() == Some(id)) { Ok(()) } else { Err(shared()) }
}

/// Fails unless the member may read and replace this node's `volume`.
pub(super) async fn check_volume(context: &Context, member: &Member, volume: &str) -> Result<(), Error> {
    check_services(context, member, volume).await?;
    let id = member.id_for(volume).ok_or_else(shared)?.to_owned();
    if volume_users::is_shared(&context.storage, &id, volume).await.map_err(other)? {
        return Err(shared());
    }
    let projects = member.projects.keys().map(|name| (name.clone(), ProjectRole::Developer)).collect();
    let mut call = Call::of_controller(&member.who);
    call.rights = Rights { mesh: None, projects };
    operation::confine::check_data(context, &call, volume).await.map_err(other)?;
    storage::volumes::refuse_foreign(context.engine(), vec![volume.to_owned()], id).await.map_err(other)
}

/// Fails if a container outside the member's project has this node's `volume`, even a stopped one.
pub(super) async fn check_users(context: &Context, member: &Member, volume: &str) -> Result<(), Error> {
    let id = member.id_for(volume).ok_or_else(shared)?.to_owned();
    let engine = engine::Engine::open_existing(context.backups.roots()?);
    let volume = volume.to_owned();
    let check = move || -> Result<(), Error> {
        for user in engine.volumes().users(&volume).map_err(other)? {
            let config = engine.load(&user).map_err(|_| shared())?.record.config;
            if container::overlay::owner_id(&config).as_ref() != Some(&id) {
                return Err(shared());
            }
        }
        Ok(())
    };
    host::spawn_blocking(check).await.map_err(other)?
}

/// Fails unless each of these containers is a confined replica of the member's project. A backup
/// freezes them, and runs its hooks in one. Their labels do not count, because images have labels.
pub(super) async fn check_containers(context: &Context, member: &Member, ids: Vec<String>) -> Result<(), Error> {
    let member = member.clone();
    let query = move |core: &Core, _| {
        ids.iter().all(|id| {
            let instance = core.instances().find(|row| row.container.as_ref() == Some(id));
            instance.is_some_and(|instance| is_confined(core, &member, instance))
        })
    };
    if context.query(query).await.map_err(other)? { Ok(()) } else { Err(shared()) }
}

fn is_confined(cluster: &Cluster, member: &Member, instance: &InstanceRow) -> bool {
    let service = cluster.service(&instance.service).filter(|(row, _)| row.id == instance.service_id);
    let spec = service.and_then(|(row, _)| row.specs().find(|spec| spec.revision() == instance.revision));
    spec.is_some_and(|spec| spec.project_id().is_some() && spec.project_id() == member.id_for(&spec.name))
}

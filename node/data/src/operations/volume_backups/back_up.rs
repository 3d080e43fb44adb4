//! Backs up volumes of this node on request.

use super::replicas::{self, Replica};
use super::{destination, known_targets, member, other, view};
use crate::Context;
use crate::backups::Destination;
use crate::operations::backup_jobs::{Job, Member};
use backup::{Action, Error, Filter, Forgotten, Hook, Owner};
use base::journal::{self, Subject};
use client::Problem;
use client::view::VolumeBackupAsk;
use container::MountKind;
use engine::Engine;
use service::{BackupPolicy, BackupTarget, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use text::words::counted;

/// The containers of this host that use some volumes.
#[derive(Debug, Default)]
struct Users {
    /// The named volumes that they write to.
    volumes: BTreeSet<String>,
    /// The id of each running one, and its service.
    running: Vec<(String, Option<String>)>,
    /// The policy of a container that belongs to no service.
    policy: Option<BackupPolicy>,
}

/// Returns the only home of a volume, or else this node.
pub(super) async fn node_with(context: &Context, volume: &str) -> Result<NodeId, Problem> {
    let me = NodeId::new(context.id());
    let replicas = replicas::with(context, volume).await.map_err(Problem::failed)?;
    let homes: BTreeSet<&NodeId> = replicas.iter().filter_map(Replica::home).collect();
    match homes.first() {
        _ if homes.contains(&me) => Ok(me),
        Some(&home) if homes.len() == 1 => Ok(home.clone()),
        Some(_) => Err(replicas::ambiguous(volume)),
        None if replicas.is_empty() => replicas::home_of_unused(context, volume).await,
        None => Err(Problem::conflict(format!(
            "volume {volume} of {} has no running home; see `shoal service explain {}`, or name another copy as \
             NODE:{volume}",
            replicas[0].name(),
            replicas[0].service
        ))),
    }
}

fn users(engine: &Engine, volumes: &[String]) -> Result<Users, Error> {
    let mut users = Users::default();
    let mut containers = BTreeMap::new();
    for volume in volumes {
        engine.volumes().require(volume).map_err(|error| match error {
            engine::volume::Error::NotFound { .. } => other(format!("{error}; `shoal volume ls` lists them")),
            error => other(error),
        })?;
        // Its snapshot would look newer than those of the real volume.
        engine.volumes().refuse_stand_in(volume).map_err(other)?;
        let found = backup::host::users_of(engine, volume).map_err(other)?;
        containers.extend(found.into_iter().map(|user| (user.record.id.clone(), user)));
    }
    for container in containers.into_values() {
        let config = &container.record.config;
        let mounts = config.mounts.iter().filter(|it| it.kind == MountKind::Volume && !it.anonymous && !it.read_only);
        users.volumes.extend(mounts.map(|mount| mount.source.clone()).filter(|name| !name.is_empty()));
        users.policy = users.policy.or_else(|| BackupPolicy::of_container(config).ok().flatten());
        if container.state.status.is_active() {
            let service = config.labels.get(scheduler::workload::LABEL_SERVICE).cloned();
            users.running.push((container.record.id.clone(), service));
        }
    }
    Ok(users)
}

/// Returns the hook that the request or the policy asks for.
fn hook(
    requested: Option<&[String]>,
    of_policy: Option<&[String]>,
    container: Option<&str>,
) -> Result<Option<Hook>, Error> {
    match requested {
        Some(command) => Hook::required(command, container),
        None => Ok(Hook::of_policy(of_policy.unwrap_or_default(), container)),
    }
}

/// Checks a member's backup of `volumes`, which the `running` containers were seen to use, and
/// returns the owner of its snapshot.
async fn confine(
    context: &Context,
    member: &Member,
    replica: Option<&Replica>,
    volumes: &BTreeSet<String>,
    running: &[(String, Option<String>)],
) -> Result<Owner, Error> {
    for volume in volumes {
        member::check_volume(context, member, volume).await?;
    }
    let engine = Engine::open_existing(context.backups.roots()?);
    let all: Vec<String> = volumes.iter().cloned().collect();
    let frozen = host::spawn_blocking(move || users(&engine, &all)).await.map_err(other)??.running;
    let ids: Vec<String> = running.iter().chain(&frozen).map(|(id, _)| id.clone()).collect();
    member::check_containers(context, member, ids).await?;
    let unused = "a member backs up only the volumes of an existing service, at their homes; save any other with \
                  `shoal volume export`";
    let replica = replica.ok_or_else(|| other(unused))?;
    Ok(Owner { project_id: replica.project_id.clone(), ..replica.owner() })
}

/// Returns the action and the policy that applies to the volumes.
async fn plan(context: &Context, ask: &VolumeBackupAsk, job: &Job) -> Result<(Action, Option<BackupPolicy>), Error> {
    let roots = context.backups.roots()?;
    let engine = Engine::open_existing(roots);
    let named = ask.volumes.clone();
    let mut users = host::spawn_blocking(move || users(&engine, &named)).await.map_err(other)??;
    let me = NodeId::new(context.id());
    let mut replicas = replicas::with(context, ask.volumes.first().map_or("", String::as_str)).await?;
    replicas.retain(|replica| replica.home() == Some(&me));
    let replica = replicas.into_iter().min_by_key(|replica| replica.policy.is_none());
    let held = replica.as_ref().map(|replica| replica.volumes.as_slice()).unwrap_or_default();
    if let Some(lost) = held.iter().find(|held| held.is_lost && ask.volumes.contains(&held.volume)) {
        return Err(other(format!("volume {0} has lost its data; run `shoal backup restore {0}`", lost.volume)));
    }
    users
        .volumes
        .extend(held.iter().filter(|it| !it.is_lost && !it.volume.starts_with('/')).map(|it| it.volume.clone()));
    let mut volumes: BTreeSet<String> = ask.volumes.iter().cloned().collect();
    volumes.extend(users.volumes.into_iter().filter(|_| !ask.only));
    let service = replica.as_ref().map(|replica| replica.service.clone());
    let container = users.running.iter().min_by_key(|(_, own)| *own != service).map(|(id, _)| id.as_str());
    let (owner, of_container) = match job.member() {
        Some(member) => (Some(confine(context, member, replica.as_ref(), &volumes, &users.running).await?), None),
        None => (replica.as_ref().map(Replica::owner), users.policy),
    };
    let policy = replica.as_ref().and_then(|replica| replica.policy.clone()).or(of_container);
    let action = Action::BackUp {
        roots: roots.into(),
        volumes: volumes.into_iter().collect(),
        owner,
        before: hook(ask.before.as_deref(), policy.as_ref().map(|policy| &*policy.before), container)?,
        after: hook(ask.after.as_deref(), policy.as_ref().map(|policy| &*policy.after), container)?,
    };
    Ok((action, policy))
}

/// Returns the destination of one target. A container's policy names a file of credentials.
async fn open(
    context: &Context,
    ask: &VolumeBackupAsk,
    target: &BackupTarget,
    policy: Option<&BackupPolicy>,
    job: &Job,
) -> Result<Destination, Error> {
    let own = policy.filter(|policy| policy.to.contains(target)).and_then(|policy| policy.credentials.clone());
    let Some(file) = own.clone().filter(|path| path.starts_with('/') && ask.to.credentials.is_none()) else {
        let secret = own.or(known_targets(context).await?.remove(target).flatten());
        return destination(context, &ask.to, target, secret.as_deref(), job).await;
    };
    let credentials = Some(host::spawn_blocking(move || backup::host::read_credentials(&file)).await.map_err(other)??);
    Ok(Destination { credentials, ..destination(context, &ask.to, target, None, job).await? })
}

pub(super) async fn run(context: &Arc<Context>, who: &str, ask: VolumeBackupAsk, job: &Job) -> Result<(), Error> {
    let (action, policy) = plan(context, &ask, job).await?;
    // An operator may have given the policy other targets, and their credentials.
    let policy = policy.filter(|_| job.member().is_none());
    let default = policy.as_ref().map_or(&[BackupTarget::Mesh][..], BackupPolicy::targets);
    let names = ask.volumes.join(", ");
    for target in if ask.to.targets.is_empty() { default } else { &ask.to.targets } {
        let write = async {
            let to = open(context, &ask, target, policy.as_ref(), job).await?;
            write(context, &to, action.clone(), &ask, job).await
        };
        match write.await {
            Ok(()) => journal::note("volume", Subject::Volume(&names), &format!("backed up to {target} by {who}")),
            Err(error) => {
                job.fail(format!("{names} on {} has no new backup in {target}: {error}", context.backups.name))
            }
        }
    }
    if job.member().is_none() && job.has_snapshots() && context.backups.has_unseen_key().await {
        job.warn(
            "without the recovery key, nobody can read the backups; keep a copy outside the mesh: shoal backup key",
        );
    }
    Ok(())
}

async fn write(
    context: &Context,
    to: &Destination,
    action: Action,
    ask: &VolumeBackupAsk,
    job: &Job,
) -> Result<(), Error> {
    let began = std::time::Instant::now();
    let copies = context.backups.back_up(to, action, &job.on_event()).await?;
    context.backups.count_backup(&to.target, &copies, began).await;
    job.change(|state| state.snapshots.extend(copies.saved.iter().map(|(at, saved)| view(at, &saved.snapshot, job))));
    match copies.shortfall() {
        Some(shortfall) => job.warn(shortfall),
        None => {
            copies.failures.iter().for_each(|failure| job.warn(format!("another node took the copy for {failure}")))
        }
    }
    let (Some(keep), Some((_, saved))) = (ask.keep.filter(|keep| !keep.is_unset()), copies.saved.first()) else {
        return Ok(());
    };
    let snapshot = &saved.snapshot;
    let since_ms = context.backups.last_loss_ms(snapshot.volumes.keys().cloned().collect()).await;
    let filter = Filter { volume: ask.volumes.first().cloned(), manual: true, since_ms, ..Filter::default() };
    let filter = match snapshot.owner.clone() {
        Some(Owner { service, slot, is_manual: _, project_id }) => {
            Filter { service: Some(service), slot, project_id, ..filter }
        }
        None => Filter { host: Some(snapshot.host.clone()), ..filter },
    };
    // Pruning makes the backups of all projects wait.
    let forget = Action::Forget { filter, keep, prune: job.member().is_none() };
    for (repository, result) in context.backups.on_each::<Forgotten>(to, forget, &job.on_event()).await?.results {
        let name = repository.shown_name();
        match result {
            Ok(done) => {
                job.note(format!("{name}: deleted {} and kept {}", counted(done.removed.len(), "snapshot"), done.kept))
            }
            Err(error) => job.fail(format!("failed to delete the old snapshots in {name}: {error}")),
        }
    }
    Ok(())
}

//! Operations that back up, list, restore and verify volumes.
//!
//! The node that is asked writes the audit entry, and starts a job on the node that has the volume.

mod back_up;
mod forget;
pub(super) mod jobs;
mod member;
pub(super) mod replicas;
mod restore;

use super::backup_jobs::{Job, Member};
use crate::Context;
use crate::backups::state::Rehearsal;
use crate::backups::{Destination, Listing, Repository};
use backup::{Action, Chore, Error, ErrorKind, Filter, Key, SnapshotInfo, Verified};
use base::poll::Attempts;
use client::view::{BackupJob, Confidential, RecoveryKeys, Repositories, SnapshotView, SnapshotsAsk};
use client::{Problem, request};
use jobs::Work;
use operation::context::given;
use operation::{Call, Operation};
use scheduler::condition::Kind;
use scheduler::core::Core;
use service::{BackupPolicy, BackupTarget, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use text::quantity::show_total;
use text::words::counted;

/// The time in which each member has checked its health, and has published the result.
const CHECKED_WITHIN: Duration = Duration::from_secs(12);

/// Maximum number of volumes or targets in a request.
const NAMES_MAX: usize = 256;
/// The length of a snapshot's id.
const ID_DIGITS: usize = 64;

impl Operation<Context> for request::VolumeBackup {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let ask = self.body;
        let Some(first) = ask.volumes.first().filter(|_| ask.volumes.len() <= NAMES_MAX) else {
            return Err(Problem::bad_request(format!("name between 1 and {NAMES_MAX} volumes")));
        };
        let member = member::admit(context, call, &ask.volumes, &ask.to)?;
        if let Some(member) = &member {
            if ask.before.iter().chain(&ask.after).any(|command| !command.is_empty()) {
                return Err(Problem::forbidden(
                    "a member's backup runs only the commands of the service's policy; leave out --before and --after",
                ));
            }
            member::check_services(context, member, first).await.map_err(|error| Problem::refused(error.message))?;
        }
        let node = match given(&ask.node) {
            Some(node) => operation::nodes::find(context, node).await?.id,
            None => back_up::node_with(context, first).await?,
        };
        let hooks = if ask.before.is_some() || ask.after.is_some() { ", with commands" } else { "" };
        let keep = ask.keep.map(|keep| format!(", keeping {keep}")).unwrap_or_default();
        let action = format!("back up volume {} to {}{hooks}{keep}", ask.volumes.join(", "), describe(&ask.to)?);
        start(context, &call.about(&ask.volumes), &node, &action, member, Work::BackUp(ask)).await
    }
}

impl Operation<Context> for request::VolumeSnapshots {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let member = member::admit(context, call, self.body.volume.as_slice(), &self.body.from)?;
        let action = format!("list the snapshots in {}", describe(&self.body.from)?);
        start(context, call, &NodeId::new(context.id()), &action, member, Work::List(self.body)).await
    }
}

impl Operation<Context> for request::VolumeForget {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let ask = self.body;
        let Some(first) = ask.snapshots.first() else { return Err(Problem::bad_request("name a snapshot")) };
        let count = counted(ask.snapshots.len(), "snapshot");
        let action = format!("delete {count}, starting with {first}, in {}", describe(&ask.from)?);
        start(context, call, &NodeId::new(context.id()), &action, None, Work::Forget(ask)).await
    }
}

impl Operation<Context> for request::VolumeRestore {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let ask = self.body;
        let name = given(&ask.name).unwrap_or(&ask.volume);
        if ask.volume.is_empty() || ask.snapshot.as_deref() == Some("") {
            return Err(Problem::bad_request("`volume` and `snapshot` must not be empty"));
        }
        let member = member::admit(context, call, &[ask.volume.clone(), name.to_owned()], &ask.from)?;
        let is_id = |id: &str| id.len() <= ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if member.is_some() && !ask.snapshot.as_deref().is_none_or(is_id) {
            return Err(Problem::bad_request("`snapshot` is no id; `shoal backup ls` lists them"));
        }
        let node = match given(&ask.node) {
            Some(node) => operation::nodes::find(context, node).await?.id,
            None => restore::default_node(context, name).await?,
        };
        let snapshot = ask.snapshot.as_deref().unwrap_or("the newest snapshot");
        let replacing = if ask.replace { ", replacing its data," } else { "" };
        let action =
            format!("restore volume {} as {name}{replacing} from {snapshot} in {}", ask.volume, describe(&ask.from)?);
        let call = &call.about([ask.volume.as_str(), name]);
        start(context, call, &node, &action, member, Work::Restore(ask)).await
    }
}

impl Operation<Context> for request::VolumeVerify {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let action = format!("verify the backups in {}", describe(&self.body)?);
        start(context, call, &NodeId::new(context.id()), &action, None, Work::Verify(self.body)).await
    }
}

impl Operation<Context> for request::BackupJobGet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let node = operation::nodes::find(context, &self.node).await?.id;
        jobs::get(context, &node, member::of(context, call), self.id, false).await
    }
}

impl Operation<Context> for request::BackupJobCancel {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<BackupJob, Problem> {
        let node = operation::nodes::find(context, &self.node).await?.id;
        let member = member::of(context, call);
        if member.is_some() {
            // An invented id must not reach the audit log, where it could name another project.
            jobs::get(context, &node, member.clone(), self.id.clone(), false).await?;
        }
        context.audit(call, &format!("cancel the backup job {}", self.id)).await?;
        jobs::get(context, &node, member, self.id, true).await
    }
}

impl Operation<Context> for request::RecoveryKeyShow {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RecoveryKeys, Problem> {
        context.audit(call, "show the recovery key").await?;
        let backups = &context.backups;
        let ends_condition = !self.preview && backups.has_unseen_key().await;
        let keys = if self.preview { backups.keys().await } else { backups.show_keys(&call.actor).await };
        let keys = keys.map_err(Problem::failed)?;
        // Each member reports the condition until its next check, and the caller may look at once.
        let is_reported =
            |core: &Core, now| core.recent_conditions(now).all().any(|it| it.kind == Kind::RecoveryKeyUnsaved);
        let mut attempts = Attempts::within(CHECKED_WITHIN, CHECKED_WITHIN / 50);
        while ends_condition && context.query(is_reported).await.unwrap_or_default() && attempts.again().await {}
        Ok(RecoveryKeys { keys: keys.iter().map(|key| Confidential(key.expose().to_owned())).collect() })
    }
}

async fn start(
    context: &Arc<Context>,
    call: &Call,
    node: &NodeId,
    action: &str,
    member: Option<Member>,
    work: Work,
) -> Result<BackupJob, Problem> {
    let id = node.clone();
    let name = context.query(move |core, _| core.name_of(&id)).await?;
    context.audit(call, &format!("{action}, on {name}")).await?;
    jobs::start(context, node, &call.actor.who, member, work).await
}

/// Names the targets for the audit log.
fn describe(repositories: &Repositories) -> Result<String, Problem> {
    match repositories.targets.as_slice() {
        [] => Ok("the default targets".to_owned()),
        targets if targets.len() > NAMES_MAX => Err(Problem::bad_request(format!("name at most {NAMES_MAX} targets"))),
        targets => Ok(targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    }
}

/// Converts the error of another operation.
fn other(problem: impl ToString) -> Error {
    Error::new(ErrorKind::Other, problem.to_string())
}

/// Returns the targets of all policies and `mesh`, each with the secret that has its credentials.
async fn known_targets(context: &Context) -> Result<BTreeMap<BackupTarget, Option<String>>, Error> {
    let policies = context.query(|core, _| -> Vec<BackupPolicy> {
        core.services().filter_map(|(row, _)| row.spec.backup.clone()).collect()
    });
    let mut known = BTreeMap::from([(BackupTarget::Mesh, None)]);
    for policy in policies.await.map_err(other)? {
        for target in policy.targets() {
            let secret = known.entry(target.clone()).or_default();
            *secret = secret.take().or_else(|| policy.credentials.clone());
        }
    }
    Ok(known)
}

/// Adds the request's key and credentials to a target. `secret` has the default credentials.
async fn destination(
    context: &Context,
    selection: &Repositories,
    target: &BackupTarget,
    secret: Option<&str>,
    job: &Job,
) -> Result<Destination, Error> {
    let Repositories { credentials, key, targets: _ } = selection;
    let mut destination = context.backups.destination_with(target, secret, credentials.as_ref(), key.as_ref()).await?;
    destination.party = job.member().map(|member| serve::limiter::Party::of_projects(member.projects.values()));
    let cancel = Some(job.cancellation().clone());
    Ok(Destination { cancel, ..destination })
}

/// Returns the targets that a request reads. A default target that lacks its secret is skipped.
async fn sources(context: &Context, selection: &Repositories, job: &Job) -> Result<Vec<Destination>, Error> {
    if job.member().is_some() {
        return Ok(vec![destination(context, selection, &BackupTarget::Mesh, None, job).await?]);
    }
    let known = known_targets(context).await?;
    let targets =
        if selection.targets.is_empty() { known.keys().cloned().collect() } else { selection.targets.clone() };
    let mut sources = Vec::new();
    for target in &targets {
        match destination(context, selection, target, known.get(target).and_then(Option::as_deref), job).await {
            Ok(source) => sources.push(source),
            Err(error) if selection.targets.is_empty() => job.warn(error),
            Err(error) => return Err(error),
        }
    }
    Ok(sources)
}

/// Lists snapshots, and warns of the repositories that could not be read.
async fn snapshots(
    context: &Context,
    selection: &Repositories,
    volume: Option<String>,
    job: &Job,
) -> Result<Listing, Error> {
    let sources = sources(context, selection, job).await?;
    let mut listing = context.backups.snapshots(&sources, &Filter { volume, ..Filter::default() }).await?;
    listing.snapshots.retain(|(_, snapshot)| job.member().is_none_or(|member| member.owns(snapshot)));
    if job.cancellation().is_cancelled() {
        return Err(Error::new(ErrorKind::Cancelled, "the request was cancelled"));
    }
    for (place, cause) in &listing.silent {
        job.warn(format!("skipped {place}: {cause}"));
    }
    listing.corrupt.iter().for_each(|line| job.warn(line));
    // A policy's target has no repository before its first backup.
    if let Some(name) = listing.absent.first().filter(|_| !selection.targets.is_empty()) {
        return Err(Error::new(ErrorKind::NoRepository, format!("there is no repository in {name}")));
    }
    Ok(listing)
}

async fn list(context: &Context, ask: SnapshotsAsk, job: &Job) -> Result<(), Error> {
    let listing = snapshots(context, &ask.from, ask.volume, job).await?;
    if listing.snapshots.is_empty() && !listing.silent.is_empty() {
        return Err(other("no snapshot was found, and some repositories could not be read"));
    }
    job.change(|state| {
        state.snapshots = listing.snapshots.iter().map(|(at, snapshot)| view(at, snapshot, job)).collect()
    });
    Ok(())
}

async fn verify(context: &Context, selection: Repositories, job: &Job) -> Result<(), Error> {
    let mut count = 0;
    let mut sound = Vec::new();
    let mut is_partial = false;
    for source in sources(context, &selection, job).await? {
        let action = Action::Verify { round: 0, parts: 1 };
        let each = context.backups.on_each::<Verified>(&source, action, &job.on_event()).await?;
        each.silent
            .iter()
            .for_each(|(node, cause)| job.fail(format!("failed to verify the backups on {node}: {cause}")));
        is_partial |= !each.silent.is_empty();
        for (repository, result) in each.results {
            context.backups.count_verification(&repository, result.as_ref().err()).await;
            let name = &repository.name;
            match result {
                Err(error) if error.kind == ErrorKind::NoRepository && selection.targets.is_empty() => continue,
                Err(error) => job.fail(format!("{name}: {}", Chore::Verify.failure(&error.to_string()))),
                Ok(found) => {
                    let read = show_total(found.read_bytes);
                    job.note(format!("{name}: ok, {}, {read} read", counted(found.snapshots, "snapshot")));
                    if found.repaired > 0 {
                        job.warn(format!("{name}: {} damaged files were repaired; check its disk", found.repaired));
                    }
                    sound.push(repository.clone());
                }
            }
            count += 1;
        }
    }
    if count == 0 && is_partial {
        return Err(other("no repository was found on the nodes that answer; try again when the others are back"));
    }
    if count == 0 {
        return Err(other("no repository was found; `shoal backup create` makes one"));
    }
    let key = selection.key.as_ref().map(|key| Key::new(&key.0));
    match context.rehearse_restore(&sound, key.as_ref()).await {
        Ok(Some(Rehearsal { snapshot, failures, unprotected })) => {
            let result = match failures.len() + unprotected.len() {
                0 => "restores on empty hosts".to_owned(),
                parts => format!("a restore onto empty hosts would lack {parts} parts"),
            };
            job.note(format!("state of the mesh in snapshot {}: {result}", snapshot.short_id()));
            unprotected.iter().for_each(|line| job.warn(line));
            failures.iter().for_each(|line| job.fail(line));
        }
        Ok(None) if sound.is_empty() => {}
        Ok(None) if is_partial => job.warn("found no state of the mesh on the nodes that answer"),
        Ok(None) => {
            job.warn("found no state of the mesh, so only volumes can be restored; see `shoal backup mesh create`")
        }
        Err(error) => job.fail(format!("failed to plan a restore of the mesh: {error}")),
    }
    Ok(())
}

fn view(repository: &Repository, snapshot: &SnapshotInfo, job: &Job) -> SnapshotView {
    SnapshotView {
        id: snapshot.id.clone(),
        repository: repository.shown_name().to_owned(),
        time_ms: snapshot.time_ms,
        host: snapshot.host.clone(),
        service: snapshot.owner.as_ref().map(|owner| owner.service.clone()),
        slot: snapshot.owner.as_ref().and_then(|owner| owner.slot),
        volumes: snapshot.volumes.keys().cloned().collect(),
        mesh: snapshot.mesh,
        bytes: snapshot.bytes,
        // All projects share a repository, so its growth tells whether another has the same data.
        added_bytes: if job.member().is_some() { 0 } else { snapshot.added_bytes },
    }
}

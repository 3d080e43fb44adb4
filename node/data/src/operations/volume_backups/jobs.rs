//! Runs backups and restores apart from their callers, who poll for the progress.

use super::{back_up, forget, restore};
use crate::Context;
use crate::operations::backup_jobs::{Job, Member};
use base::peers::{self, CallError, Channel, Handlers, PeerCall};
use client::Problem;
use client::view::{BackupJob, Repositories, SnapshotsAsk, VolumeBackupAsk, VolumeForgetAsk, VolumeRestoreAsk};
use serde::{Deserialize, Serialize};
use service::NodeId;
use std::sync::Arc;

const CHANNEL: Channel = Channel::among_members("backup-jobs");

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Work {
    BackUp(VolumeBackupAsk),
    Forget(VolumeForgetAsk),
    List(SnapshotsAsk),
    Restore(VolumeRestoreAsk),
    Verify(Repositories),
}

base::peer_calls! {
    /// Starts a job in the name of the user `who`. With a `member`, it is confined to its projects.
    struct Start { who: String, member: Option<Member>, work: Box<Work> } -> BackupJob, on CHANNEL;
    /// Returns the state of a job, unless it is unknown or not that of `member`.
    struct Get { member: Option<Member>, id: String, cancel: bool } -> Option<BackupJob>, on CHANNEL;
}

/// Starts a job on `node` in the name of the user `who`.
pub(super) async fn start(
    context: &Arc<Context>,
    node: &NodeId,
    who: &str,
    member: Option<Member>,
    work: Work,
) -> Result<BackupJob, Problem> {
    let request = Start { who: who.to_owned(), member, work: Box::new(work) };
    if *node == NodeId::new(context.id()) { start_here(context, request) } else { ask(context, node, request).await }
}

/// Returns the state of a job. With `cancel`, it first asks the job to end.
pub(super) async fn get(
    context: &Arc<Context>,
    node: &NodeId,
    member: Option<Member>,
    id: String,
    cancel: bool,
) -> Result<BackupJob, Problem> {
    let detail = "the node has no such job, so it has restarted or the job ended long ago; run the command again";
    let request = Get { member, id, cancel };
    let state = match *node == NodeId::new(context.id()) {
        true => get_here(context, request).await,
        false => ask(context, node, request).await?,
    };
    state.ok_or_else(|| Problem::not_found(detail))
}

async fn ask<C: PeerCall>(context: &Context, node: &NodeId, call: C) -> Result<C::Reply, Problem> {
    let peer = node.parse().map_err(Problem::bad_request)?;
    let error = match peers::call(&context.mesh, peer, &call).await {
        Ok(state) => return Ok(state),
        Err(error) => error,
    };
    let node = node.clone();
    let (name, is_worker) = context.query(move |core, _| (core.name_of(&node), core.is_worker(&node))).await?;
    Err(call_problem(&name, is_worker, &error))
}

/// Describes a failed call to the node `name`.
fn call_problem(name: &str, is_worker: bool, error: &CallError) -> Problem {
    if is_worker {
        return Problem::refused(format!(
            "{name} is a worker, which runs no backups or restores; use `shoal volume export` and `shoal volume import`"
        ));
    }
    match error.is_silence() {
        true => Problem::unreachable(format!("{name} is unreachable: {}; {}", error.reason(), peers::SILENCE_HINT)),
        false => Problem::refused(format!("{name}: {}", error.reason())),
    }
}

async fn get_here(context: &Context, Get { member, id, cancel }: Get) -> Option<BackupJob> {
    let jobs = &context.state.backup_jobs;
    if member.is_some_and(|member| !jobs.is_of(&id, &member)) {
        return None;
    }
    if cancel {
        jobs.cancel(&id);
    }
    jobs.poll(&id).await
}

fn start_here(context: &Arc<Context>, Start { who, member, work }: Start) -> Result<BackupJob, Problem> {
    let who = member.as_ref().map_or(who, |member| member.who.clone());
    let job = context.state.backup_jobs.add(context.id().to_string(), member)?;
    let state = job.state();
    job.run(context.tasks(), perform(Arc::clone(context), who, *work, job.clone()));
    Ok(state)
}

async fn perform(context: Arc<Context>, who: String, work: Work, job: Job) -> Result<(), backup::Error> {
    match work {
        Work::BackUp(ask) => back_up::run(&context, &who, ask, &job).await,
        Work::Forget(ask) => forget::run(&context, ask, &job).await,
        Work::List(ask) => super::list(&context, ask, &job).await,
        Work::Restore(ask) => restore::run(&context, &who, ask, &job).await,
        Work::Verify(selection) => super::verify(&context, selection, &job).await,
    }
}

/// Runs the jobs that other members ask for. It ends only if it cannot begin.
pub(crate) async fn serve(context: Arc<Context>) {
    let handlers = Handlers::<Arc<Context>>::default()
        .on(|context, _, start: Start| async move { Ok(start_here(&context, start)?) })
        .on(|context, _, get: Get| async move { Ok(get_here(&context, get).await) });
    match handlers.serve_weakly(&context.mesh, &context).await {
        Ok(()) => std::future::pending().await,
        Err(error) => tracing::warn!("failed to serve the jobs of backups: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_worker_does_not_advise_waiting() {
        let advises_waiting =
            |is_worker: bool| call_problem("n1", is_worker, &CallError::Late).detail.contains(peers::SILENCE_HINT);
        assert_eq!([false, true].map(advises_waiting), [true, false]);
    }
}

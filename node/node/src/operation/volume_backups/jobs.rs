//! Runs backups and restores apart from their callers, who poll for the progress.

use super::{Context, back_up, forget, restore};
use crate::calls;
use crate::operation::backup_jobs::{Job, Member};
use client::Problem;
use client::view::{BackupJob, Repositories, SnapshotsAsk, VolumeBackupAsk, VolumeForgetAsk, VolumeRestoreAsk};
use p2p::mesh::{Handler, Refusal};
use serde::{Deserialize, Serialize};
use service::NodeId;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The protocol of [`Ask`]. The answer is a [`BackupJob`], or `null` for an unknown job.
const CALLS: &str = "/shoal/backup-jobs/1";
/// Time for which a result is kept for a client that lost its connection.
const RESULT_KEPT: Duration = Duration::from_secs(600);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Work {
    BackUp(VolumeBackupAsk),
    Forget(VolumeForgetAsk),
    List(SnapshotsAsk),
    Restore(VolumeRestoreAsk),
    Verify(Repositories),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Ask {
    Start { who: String, work: Box<Work> },
    Get { id: String, cancel: bool },
    // A node that cannot confine a job refuses these variants, whereas it would ignore a field.
    StartAsMember { member: Member, work: Box<Work> },
    GetAsMember { member: Member, id: String, cancel: bool },
}

/// Starts a job on `node` in the name of the user `who`.
pub(super) async fn start(
    context: &Arc<Context>,
    node: &NodeId,
    who: &str,
    member: Option<Member>,
    work: Work,
) -> Result<BackupJob, Problem> {
    let work = Box::new(work);
    let request = match member {
        Some(member) => Ask::StartAsMember { member, work },
        None => Ask::Start { who: who.to_owned(), work },
    };
    let started = ask(context, node, request).await?;
    started.ok_or_else(|| Problem::failed("the node did not start the job"))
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
    let request = match member {
        Some(member) => Ask::GetAsMember { member, id, cancel },
        None => Ask::Get { id, cancel },
    };
    ask(context, node, request).await?.ok_or_else(|| Problem::not_found(detail))
}

async fn ask(context: &Arc<Context>, node: &NodeId, ask: Ask) -> Result<Option<BackupJob>, Problem> {
    let peer = node.parse().map_err(Problem::bad_request)?;
    if peer == context.id() {
        return answer(context, ask).await;
    }
    let error = match calls::call(&context.mesh, peer, CALLS, &ask).await {
        Ok(state) => return Ok(state),
        Err(error) => error,
    };
    let node = node.clone();
    let name = context.query(move |core, _| core.name_of(&node)).await?;
    Err(match error.is_silence() {
        true => Problem::unreachable(format!("{name} is unreachable: {}; {}", error.reason(), calls::SILENCE_HINT)),
        false => Problem::refused(format!("{name}: {}", error.reason())),
    })
}

async fn answer(context: &Arc<Context>, ask: Ask) -> Result<Option<BackupJob>, Problem> {
    let (who, member, work) = match ask {
        Ask::GetAsMember { member, id, cancel: _ } if !context.state.backup_jobs.is_of(&id, &member) => {
            return Ok(None);
        }
        Ask::Get { id, cancel } | Ask::GetAsMember { member: _, id, cancel } => {
            if cancel {
                context.state.backup_jobs.cancel(&id);
            }
            return Ok(context.state.backup_jobs.poll(&id).await);
        }
        Ask::Start { who, work } => (who, None, *work),
        Ask::StartAsMember { member, work } => (member.who.clone(), Some(member), *work),
    };
    let job = context.state.backup_jobs.add(context.id().to_string(), member)?;
    let state = job.state();
    let result = context.tasks().run("backup job", perform(Arc::clone(context), who, work, job.clone()));
    let shared = Arc::clone(context);
    context.tasks().spawn("backup result", async move {
        if let Err(error) = result.await.unwrap_or_else(|_| Err(super::other("the job was aborted"))) {
            job.fail(error);
        }
        job.change(|state| state.ended = true);
        let id = job.state().id;
        drop(job);
        tokio::time::sleep(RESULT_KEPT).await;
        shared.state.backup_jobs.forget(&id);
    });
    Ok(Some(state))
}

async fn perform(context: Arc<Context>, who: String, work: Work, job: Job) -> Result<(), backup::Error> {
    // A node that stops drops this future.
    let _cancels = job.cancellation().on_drop();
    match work {
        Work::BackUp(ask) => back_up::run(&context, &who, ask, &job).await,
        Work::Forget(ask) => forget::run(&context, ask, &job).await,
        Work::List(ask) => super::list(&context, ask, &job).await,
        Work::Restore(ask) => restore::run(&context, &who, ask, &job).await,
        Work::Verify(selection) => super::verify(&context, selection, &job).await,
    }
}

async fn answer_peer(context: Weak<Context>, peer: p2p::NodeId, bytes: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = context.upgrade().ok_or_else(Problem::ending)?;
    context.backups.admit(peer).await?;
    Ok(serde_json::to_vec(&answer(&context, calls::read(&bytes)?).await?)?)
}

/// Runs the jobs that other members ask for. It ends only if it cannot begin.
pub(in crate::operation) async fn serve(context: Arc<Context>) {
    let weak = Arc::downgrade(&context);
    let handler: Handler = Arc::new(move |peer, bytes| Box::pin(answer_peer(Weak::clone(&weak), peer, bytes)));
    match context.mesh.serve(CALLS, handler).await {
        Ok(()) => std::future::pending().await,
        Err(error) => tracing::warn!("failed to serve the jobs of backups: {error}"),
    }
}

//! Runs the backup policies of services, and the chores of their repositories.
//!
//! [`plan`] decides from replicated rows alone, so a restart or a move of a volume loses nothing,
//! and every node can [`report`] on all backups.

mod plan;
mod replicas;
mod report;
mod status;
#[cfg(test)]
mod tests;
mod work;

use super::Backups;
use backup::Chore;
use base::controller::{Controller, Next, Stage};
use base::tables::{Format, Ids, Owner, Record, Table, owned_id, split_owned_id};
use client::view::BackupStatus;
use cluster::Handle;
use futures::future::BoxFuture;
use operation::BackupReports;
use p2p::Mesh;
use plan::{Plan, Task};
use replicas::Facts;
use scheduler::condition::report::Symptom;
use service::{BackupTarget, Ms, NodeId, ServiceSpec};
use status::{Status, Statuses};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tracing::warn;

/// The pause between two rounds. Schedules have whole seconds.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// Without any policy, a round follows a change of the scheduler's state, or this time.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A task whose outcome could not be stored is still due. It is not repeated within this time.
const REPEAT_AFTER: Duration = Duration::from_secs(600);

/// The outcomes of each node's tasks, by `NODE/TASK`. An unreadable row counts as one without a
/// version, which readers ignore and its node can still find and delete.
static STATUSES: Record<Status> = Record {
    table: Table::BACKUP_STATUS,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Node,
};

/// Stores the state of the mesh in a repository if it has changed.
pub(crate) type StoreState =
    Box<dyn Fn(super::Repository) -> BoxFuture<'static, Result<StateOutcome, backup::Error>> + Send + Sync>;

/// The result of a [`StoreState`].
pub(crate) struct StateOutcome {
    pub(crate) is_new: bool,
    /// The parts that a restore onto empty hosts would lack, unless its plan has failed.
    pub(crate) failures: Result<Vec<String>, backup::Error>,
}

/// The handles that tasks need.
pub(crate) struct Context {
    pub(crate) backups: Backups,
    pub(crate) store_state: StoreState,
}

/// The start of the last backup of each project, and of the operators.
type Turns = BTreeMap<Option<String>, Instant>;

/// A task that this node has started. Dropping it cancels the task.
struct Started {
    task: Task,
    handle: AbortHandle,
    before: Option<Status>,
    began: Instant,
    ended: Option<Instant>,
}

impl Started {
    /// Returns true once the task has ended and `status` shows its outcome.
    fn is_over(&mut self, status: Option<&Status>) -> bool {
        self.handle.is_finished()
            && (status != self.before.as_ref() || self.ended.get_or_insert_with(Instant::now).elapsed() > REPEAT_AFTER)
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Reads the plan of the whole mesh. Returns `None` if the node is shutting down.
pub(crate) async fn read(mesh: &Mesh, handle: &Handle) -> Option<Plan> {
    let facts = handle.query(|core, _| Facts::of(core)).await?;
    let split = |(id, entry): (String, base::tables::Entry<Status>)| {
        let status = entry.value.ok().flatten().unwrap_or_default();
        split_owned_id(&id).map(|(node, key)| (NodeId::new(node), key.to_owned(), status))
    };
    let rows = STATUSES.entries_below(mesh, "").await.ok()?;
    let now = kernel::time::now() / 1_000_000;
    let statuses = Statuses::new(rows.into_iter().filter_map(split).collect(), &NodeId::new(mesh.id()), now);
    Some(Plan::new(facts, statuses, now))
}

/// Starts this node's backups and chores when they are due.
pub(crate) async fn run(mut controller: Controller, context: Context) {
    let context = Arc::new(context);
    let mut started: BTreeMap<String, Started> = BTreeMap::new();
    let mut turns = Turns::new();
    controller.needs(Stage::KnowsLiveness);
    controller.on(context.backups.handle.version.subscribe()).batched(ROUND_EVERY);
    loop {
        controller.next().await;
        let pass = async {
            let Backups { mesh, handle, shared, .. } = &context.backups;
            let _writing = shared.writing_status.lock().await;
            let plan = read(mesh, handle).await.ok_or(p2p::mesh::Error::Stopped)?;
            round(&context, &plan, &mut started, &mut turns).await;
            Ok(if plan.is_idle() { Next::Within(IDLE_MAX) } else { Next::After(ROUND_EVERY) })
        };
        controller.done(pass.await);
    }
}

async fn round(context: &Arc<Context>, plan: &Plan, started: &mut BTreeMap<String, Started>, turns: &mut Turns) {
    let backups = &context.backups;
    let steps = plan.steps(&backups.me);
    started.retain(|key, started| steps.own.contains(key) && !started.is_over(plan.statuses.get(key)));
    // An outdated table must neither choose the snapshots to delete, nor become the newest backup.
    let may_run = |task: &Task| plan.facts.is_current || !matches!(task, Task::Chore(Chore::State | Chore::Prune, _));
    let mut due: Vec<Task> = steps.due.into_iter().filter(may_run).collect();
    turns.retain(|project_id, _| plan.backups.iter().any(|backup| backup.replica.project_id == *project_id));
    due.sort_by_key(|task| turns.get(&task.project_id()).copied());
    for task in due {
        let key = task.key();
        let running = started.values().filter(|started| started.ended.is_none());
        let running: Vec<_> = running.map(|started| (&started.task, started.began.elapsed())).collect();
        if !started.contains_key(&key) && task.may_start(&running) {
            if matches!(task, Task::Backup(_)) {
                turns.insert(task.project_id(), Instant::now());
            }
            let before = plan.statuses.get(&key).cloned();
            let work = work::run(Arc::clone(context), task.clone(), before.clone().unwrap_or_default());
            let handle = backups.handle.tasks.spawn("backup", work);
            started.insert(key, Started { task, handle, before, began: Instant::now(), ended: None });
        }
    }
    // The next round repeats a write that fails.
    for key in &steps.obsolete {
        let _ = backups.write_status(key, None).await;
    }
    for (key, status) in &steps.new {
        let _ = backups.write_status(key, Some(status)).await;
    }
}

impl BackupReports for Backups {
    fn statuses(&self) -> BoxFuture<'_, Option<Vec<BackupStatus>>> {
        Box::pin(async move { Some(read(&self.mesh, &self.handle).await?.views()) })
    }

    fn shown_statuses(&self) -> BoxFuture<'_, Vec<BackupStatus>> {
        Box::pin(async move { read(&self.mesh, &self.handle).await.map(|plan| plan.shown_views()).unwrap_or_default() })
    }

    fn store_warning<'a>(&'a self, spec: &'a ServiceSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            spec.backup.as_ref().filter(|policy| policy.targets().contains(&BackupTarget::Mesh))?;
            (self.candidates().await.ok()?.len() < 2)
                .then(|| format!("the backups of {} fail until the mesh has a second member to store them", spec.name))
        })
    }
}

impl Backups {
    /// Returns the problems of all backups of the mesh, or `None` if the node is shutting down.
    pub(crate) async fn symptoms(&self) -> Option<Vec<Symptom>> {
        let mut symptoms = read(&self.mesh, &self.handle).await?.symptoms();
        symptoms.extend(self.has_unseen_key().await.then(report::unseen_key));
        Some(symptoms)
    }

    /// Returns the state of all scheduled backups of the mesh.
    pub(crate) async fn statuses(&self) -> Vec<BackupStatus> {
        read(&self.mesh, &self.handle).await.map(|plan| plan.views()).unwrap_or_default()
    }

    async fn write_status(&self, key: &str, status: Option<&Status>) -> Result<(), p2p::mesh::Error> {
        STATUSES.set(&owned_id(self.mesh.id(), key), status).apply(&self.mesh).await.map(drop)
    }

    /// Records that a snapshot has replaced `volume` on `node`, so that later backups do not count
    /// as backups of its data. Without `snapshot_ms`, none counts. Returns a warning if that fails.
    pub(crate) async fn record_restore(&self, node: &NodeId, volume: &str, snapshot_ms: Option<Ms>) -> Option<String> {
        let warning = |cause: String| format!("`shoal volume ls` may show a backup of the former {volume}: {cause}");
        // The restore may just have changed the volume's home.
        self.handle.barrier.pass().await;
        let _writing = self.shared.writing_status.lock().await;
        let Some(plan) = read(&self.mesh, &self.handle).await else {
            return Some(warning("the node is shutting down".to_owned()));
        };
        for (key, status) in plan.restored(node, volume, snapshot_ms) {
            if let Err(error) = self.write_status(&key, Some(&status)).await {
                return Some(warning(error.to_string()));
            }
        }
        None
    }

    /// Adds an attempt to the status of a task.
    async fn record(&self, key: &str, attempt: status::Attempt) {
        let _writing = self.shared.writing_status.lock().await;
        let Some(plan) = read(&self.mesh, &self.handle).await else { return };
        let before = plan.statuses.get(key).cloned().unwrap_or_else(|| Status::new(plan.now));
        let after = before.after(attempt, &NodeId::new(self.mesh.id()), plan.now);
        if let Err(error) = self.write_status(key, Some(&after)).await {
            warn!("failed to store the status of {key}: {error}");
        }
    }
}

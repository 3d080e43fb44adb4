//! Remembers the progress and the results of the backups and restores that run on this node.

use crate::backups::OnEvent;
use backup::{Cancel, Event, SnapshotInfo};
use base::tasks::{Task, Tasks};
use client::view::BackupJob;
use client::{Problem, ProblemKind};
use p2p::supervisor::Spawner;
use serde::{Deserialize, Serialize};
use serve::limiter::{Limiter, Party};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of running jobs. Each one starts processes.
const RUNNING_MAX: usize = 16;
/// The part of [`RUNNING_MAX`] that only operators can use.
const RUNNING_RESERVED: usize = 8;
/// Maximum number of remembered jobs. The oldest result goes first.
const JOBS_MAX: usize = 64;
/// Time for which a result is kept for a client that lost its connection.
const RESULT_KEPT: Duration = Duration::from_secs(600);
/// Time for which one poll waits for the end of a job.
const POLL_WITHIN: Duration = Duration::from_millis(300);
/// Maximum number of warnings of one job. A volume can have a million unreadable files.
const WARNINGS_MAX: usize = 100;

/// A developer for whom a job runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) who: String,
    /// The id of each project, by its name.
    pub(super) projects: BTreeMap<String, String>,
}

impl Member {
    /// Returns the id of the member's project that owns `name`.
    pub(super) fn id_for(&self, name: &str) -> Option<&str> {
        self.projects.iter().find(|(project, _)| access::rights::owns(project, name)).map(|(_, id)| id.as_str())
    }

    /// Returns true if the snapshot and all its volumes belong to one of the member's projects.
    pub(super) fn owns(&self, snapshot: &SnapshotInfo) -> bool {
        let id = snapshot.owner.as_ref().and_then(|owner| owner.project_id.as_deref());
        id.is_some() && !snapshot.volumes.is_empty() && snapshot.volumes.keys().all(|name| self.id_for(name) == id)
    }
}

/// The running and the recently ended jobs of this node.
#[derive(Debug)]
pub(super) struct Jobs {
    tasks: Tasks<State>,
    running: Limiter,
}

impl Default for Jobs {
    fn default() -> Self {
        Self { tasks: Tasks::new(JOBS_MAX, RESULT_KEPT), running: Limiter::new(RUNNING_MAX, RUNNING_RESERVED) }
    }
}

#[derive(Debug, Clone)]
struct State {
    view: BackupJob,
    member: Option<Member>,
}

impl State {
    fn shares_project(&self, member: Option<&Member>) -> bool {
        let both = self.member.as_ref().zip(member);
        both.is_some_and(|(own, other)| own.projects.keys().any(|name| other.projects.contains_key(name)))
    }
}

/// The state of one job; clones share it.
#[derive(Debug, Clone)]
pub(super) struct Job {
    task: Task<State>,
    cancel: Cancel,
    member: Option<Member>,
}

impl Job {
    /// Returns `None` for the job of an operator.
    pub(super) fn member(&self) -> Option<&Member> {
        self.member.as_ref()
    }

    /// Runs `work` apart from its caller.
    pub(super) fn run(
        &self,
        spawner: &Spawner,
        work: impl Future<Output = Result<(), backup::Error>> + Send + 'static,
    ) {
        let job = self.clone();
        let mut work = Box::pin(work);
        let cancellable = async move {
            // A node that stops drops this future.
            let _cancels = job.cancel.on_drop();
            let result = tokio::select! {
                biased;
                () = job.task.cancelled() => {
                    job.cancel.cancel();
                    work.await
                }
                result = &mut work => result,
            };
            if let Err(error) = result {
                job.fail(error);
            }
        };
        self.task.run(spawner, "backup job", cancellable, |state, result| {
            state.view.problems.extend(result.is_none().then(|| "the job was aborted".to_owned()));
            state.view.ended = true;
        });
    }

    /// Returns the handle that ends the job's requests to repositories.
    pub(super) fn cancellation(&self) -> &Cancel {
        &self.cancel
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut BackupJob)) {
        self.task.change(|state| change(&mut state.view));
    }

    pub(super) fn note(&self, note: String) {
        self.change(|state| state.notes.push(note));
    }

    pub(super) fn warn(&self, warning: impl ToString) {
        self.change(|state| {
            state.warnings.push(self.shown(warning.to_string()));
            state.warnings.truncate(WARNINGS_MAX);
        });
    }

    pub(super) fn fail(&self, problem: impl ToString) {
        self.change(|state| state.problems.push(self.shown(problem.to_string())));
    }

    fn shown(&self, text: String) -> String {
        if self.member().is_some() { storage::paths::hide_folders(&text) } else { text }
    }

    pub(super) fn on_event(&self) -> OnEvent {
        let job = self.clone();
        Arc::new(move |repository, event| match event {
            Event::Progress { phase, bytes, total_bytes } => job.change(|state| {
                (state.step, state.bytes, state.total_bytes) = (format!("{phase} ({repository})"), bytes, total_bytes);
            }),
            Event::Created => job.note(format!("created the repository {repository}")),
            Event::Warning(warning) => job.warn(warning),
        })
    }

    pub(super) fn has_snapshots(&self) -> bool {
        self.task.read(|state| !state.view.snapshots.is_empty())
    }

    pub(super) fn state(&self) -> BackupJob {
        self.task.state().view
    }
}

impl Jobs {
    pub(super) fn add(&self, node: String, member: Option<Member>) -> Result<Job, Problem> {
        let party = member.as_ref().map_or(Party::Operators, |member| Party::of_projects(member.projects.keys()));
        let permit = self.running.try_acquire(&party).ok_or_else(|| {
            let detail = "your share of the node's backups and restores is in use; try again later";
            Problem::new(ProblemKind::Unavailable, "busy", detail)
        })?;
        let id = hex::encode(rand::random::<[u8; 12]>());
        let view = BackupJob { node, id: id.clone(), ..BackupJob::default() };
        let task = Task::new(State { view, member: member.clone() }, Some(permit));
        // A project displaces its own results first. Running jobs never fill the list.
        self.tasks.add(&id, &task, |old| old.shares_project(member.as_ref()));
        Ok(Job { task, cancel: Cancel::default(), member })
    }

    /// Returns true if `caller` has started the job, and is still a developer of its projects.
    pub(super) fn is_of(&self, id: &str, caller: &Member) -> bool {
        let is_caller = |own: &Member| {
            own.who == caller.who && own.projects.iter().all(|(name, id)| caller.projects.get(name) == Some(id))
        };
        self.tasks.get(id).is_some_and(|task| task.read(|state| state.member.as_ref().is_some_and(is_caller)))
    }

    pub(super) fn cancel(&self, id: &str) {
        if let Some(task) = self.tasks.get(id) {
            task.cancel(|state| state.view.cancelled = true);
        }
    }

    pub(super) async fn poll(&self, id: &str) -> Option<BackupJob> {
        Some(self.tasks.get(id)?.poll(POLL_WITHIN).await.view)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(who: &str, project: &str, id: &str) -> Member {
        Member { who: who.to_owned(), projects: BTreeMap::from([(project.to_owned(), id.to_owned())]) }
    }

    #[test]
    fn a_member_sees_only_own_jobs_and_leaves_slots_for_others() {
        let jobs = Jobs::default();
        let add = |member: Option<Member>| jobs.add(String::new(), member).map(|job| job.state().id);
        let callers = [member("ann", "test", "1"), member("bob", "test", "1"), member("ann", "test", "2")];
        let id = add(Some(callers[0].clone())).unwrap();
        assert_eq!(callers.each_ref().map(|caller| jobs.is_of(&id, caller)), [true, false, false]);
        assert_eq!([1, 0, 1, 0].map(|at: usize| add(Some(callers[at].clone())).is_ok()), [true, true, true, false]);
        let others = (0..RUNNING_MAX).filter(|at| add(Some(member("eve", &format!("p{at}"), "3"))).is_ok());
        assert_eq!(others.count(), 4);
        assert!(!jobs.is_of(&add(None).unwrap(), &callers[0]));
    }

    #[test]
    fn only_an_operator_sees_the_folders_of_the_host() {
        for (caller, expected) in [(None, "open /srv/a"), (Some(member("ann", "test", "1")), "open .../a")] {
            let job = Jobs::default().add(String::new(), caller).unwrap();
            job.warn("open /srv/a");
            job.fail("open /srv/a");
            assert_eq!([job.state().warnings, job.state().problems].concat(), [expected; 2]);
        }
    }

    #[test]
    fn a_snapshot_needs_the_id_of_the_present_project() {
        let owns = |id: Option<&str>, volume: &str| {
            let project_id = id.map(str::to_owned);
            let owner = Some(backup::Owner { service: "test_db".to_owned(), slot: None, is_manual: false, project_id });
            let volumes = BTreeMap::from([(volume.to_owned(), backup::VolumeInfo::default())]);
            member("ann", "test", "2").owns(&SnapshotInfo { owner, volumes, ..SnapshotInfo::default() })
        };
        assert_eq!([Some("2"), Some("1"), None].map(|id| owns(id, "test_data")), [true, false, false]);
        assert_eq!([Some("2"), None].map(|id| owns(id, "prod_data")), [false, false]);
    }

    #[tokio::test]
    async fn a_cancelled_job_stops_its_requests_and_reports_their_error() {
        let jobs = Jobs::default();
        let job = jobs.add(String::new(), None).unwrap();
        let cancel = job.cancellation().clone();
        let spawner = Spawner::default();
        job.run(&spawner, async move {
            while !cancel.is_cancelled() {
                tokio::task::yield_now().await;
            }
            Err(backup::Error::new(backup::ErrorKind::Cancelled, "stopped"))
        });
        let id = job.state().id;
        jobs.cancel(&id);
        let state = jobs.poll(&id).await.unwrap();
        assert!(state.cancelled && state.ended && state.problems[0].contains("stopped"), "{state:?}");
    }

    #[tokio::test]
    async fn a_running_job_is_never_forgotten() {
        let jobs = Jobs::default();
        let add = || jobs.add(String::new(), None);
        let first = add().unwrap().state().id;
        (0..2 * JOBS_MAX).for_each(|_| add().unwrap().task.end(|state| state.view.ended = true));
        assert_eq!(jobs.tasks.states().len(), JOBS_MAX);
        assert!(jobs.poll(&first).await.is_some_and(|state| !state.ended));
        assert_eq!((0..JOBS_MAX).filter(|_| add().is_ok()).count(), RUNNING_MAX - 1);
    }
}

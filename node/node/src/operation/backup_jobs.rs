//! Remembers the progress and the results of the backups and restores that run on this node.

use crate::backups::OnEvent;
use backup::{Cancel, Event};
use client::view::BackupJob;
use client::{Problem, ProblemKind};
use kernel::sync::locked;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of running jobs. Each one starts processes.
const RUNNING_MAX: usize = 16;
/// Maximum number of remembered jobs. The oldest result goes first.
const JOBS_MAX: usize = 64;
/// Time for which one poll waits for the end of a job.
const POLL_WITHIN: Duration = Duration::from_millis(300);
/// Maximum number of warnings of one job. A volume can have a million unreadable files.
const WARNINGS_MAX: usize = 100;

/// The running and the recently ended jobs of this node, oldest first.
#[derive(Debug, Default)]
pub(super) struct Jobs(Mutex<VecDeque<Job>>);

/// The state of one job; clones share it.
#[derive(Debug, Clone)]
pub(super) struct Job(watch::Sender<BackupJob>, Cancel);

impl Job {
    /// Returns the handle that ends the job's requests to repositories.
    pub(super) fn cancellation(&self) -> &Cancel {
        &self.1
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut BackupJob)) {
        self.0.send_modify(change);
    }

    pub(super) fn note(&self, note: String) {
        self.change(|state| state.notes.push(note));
    }

    pub(super) fn warn(&self, warning: impl ToString) {
        self.change(|state| {
            state.warnings.push(warning.to_string());
            state.warnings.truncate(WARNINGS_MAX);
        });
    }

    pub(super) fn fail(&self, problem: impl ToString) {
        self.change(|state| state.problems.push(problem.to_string()));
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
        !self.0.borrow().snapshots.is_empty()
    }

    pub(super) fn state(&self) -> BackupJob {
        self.0.borrow().clone()
    }

    fn has_ended(&self) -> bool {
        self.0.borrow().ended
    }
}

impl Jobs {
    pub(super) fn add(&self, node: String) -> Result<Job, Problem> {
        let mut jobs = locked(&self.0);
        if jobs.iter().filter(|job| !job.has_ended()).count() >= RUNNING_MAX {
            let detail = format!("{RUNNING_MAX} backups and restores are running on the node; try again later");
            return Err(Problem::new(ProblemKind::Unavailable, "busy", detail));
        }
        if let Some(oldest) = jobs.iter().position(Job::has_ended).filter(|_| jobs.len() >= JOBS_MAX) {
            jobs.remove(oldest);
        }
        let id = hex::encode(rand::random::<[u8; 12]>());
        let job = Job(watch::Sender::new(BackupJob { node, id, ..BackupJob::default() }), Cancel::default());
        jobs.push_back(job.clone());
        Ok(job)
    }

    pub(super) fn forget(&self, id: &str) {
        locked(&self.0).retain(|job| job.0.borrow().id != id);
    }

    pub(super) fn cancel(&self, id: &str) {
        if let Some(job) = locked(&self.0).iter().find(|job| job.0.borrow().id == id).filter(|job| !job.has_ended()) {
            job.change(|state| state.cancelled = true);
            job.1.cancel();
        }
    }

    pub(super) async fn poll(&self, id: &str) -> Option<BackupJob> {
        let mut state = locked(&self.0).iter().find(|job| job.0.borrow().id == id)?.0.subscribe();
        let _ = tokio::time::timeout(POLL_WITHIN, state.wait_for(|state| state.ended)).await;
        Some(state.borrow().clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_running_job_is_never_forgotten() {
        let jobs = Jobs::default();
        let add = || jobs.add(String::new());
        let first = add().unwrap().0.borrow().id.clone();
        (0..2 * JOBS_MAX).for_each(|_| add().unwrap().change(|state| state.ended = true));
        assert_eq!(locked(&jobs.0).len(), JOBS_MAX);
        assert!(jobs.poll(&first).await.is_some_and(|state| !state.ended));
        assert_eq!((0..JOBS_MAX).filter(|_| add().is_ok()).count(), RUNNING_MAX - 1);
    }
}

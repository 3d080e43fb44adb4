//! Supervises the tasks of a process.
//!
//! A [`Supervisor`] reports the first long-lived task that exits and shuts tasks down in a fixed
//! order. It never restarts a task; its owner is expected to exit with an error.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kernel::sync::locked;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tracing::error;

/// Maximum time to wait for an aborted task to exit. Without a limit, a task that blocks its thread
/// would hang the shutdown.
const ABORT_WITHIN: Duration = Duration::from_secs(2);

/// Describes the unexpected exit of a task that was meant to run until shutdown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the {task} task exited: {reason}")]
pub struct Exit {
    /// Name of the task.
    pub task: String,
    /// Reason, such as a panic's message.
    pub reason: String,
}

impl Exit {
    /// Builds an `Exit` from a task's join result.
    pub(crate) fn of(task: &str, done: Result<(), JoinError>) -> Self {
        let reason = match done {
            Ok(()) => "it returned".to_owned(),
            Err(error) if error.is_panic() => format!("it panicked: {}", message(&*error.into_panic())),
            Err(_) => "it was aborted".to_owned(),
        };
        Self { task: task.to_owned(), reason }
    }
}

/// Returns the message of a panic.
pub(crate) fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("without a message")
}

#[derive(Debug)]
struct Task {
    name: String,
    /// If `true`, returning normally is not a failure.
    may_return: bool,
    handle: AbortHandle,
}

/// Owner of named tasks. Dropping it aborts them all.
#[derive(Debug, Default)]
pub struct Supervisor {
    running: JoinSet<()>,
    /// The supervised tasks, in the order in which they were spawned.
    tasks: Vec<Task>,
    spawner: Spawner,
}

impl Supervisor {
    /// Spawns a task that must live as long as the supervisor.
    pub fn spawn(&mut self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        self.own(name, false, Box::pin(task));
    }

    /// Spawns a task that is allowed to finish. A normal return is not reported as a failure, but a
    /// panic is.
    pub fn spawn_finite(&mut self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        self.own(name, true, Box::pin(task));
    }

    fn own(&mut self, name: &str, may_return: bool, task: BoxFuture<'static, ()>) {
        let handle = self.running.spawn(task);
        self.tasks.push(Task { name: name.to_owned(), may_return, handle });
    }

    /// Returns a handle that spawns tasks on demand.
    #[must_use]
    pub fn spawner(&self) -> Spawner {
        self.spawner.clone()
    }

    /// Returns the names of the running tasks, in the order in which they were spawned.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.tasks.iter().map(|task| task.name.as_str())
    }

    /// Waits until a task exits unexpectedly. This method is cancel safe.
    pub async fn exited(&mut self) -> Exit {
        while let Some(done) = self.running.join_next_with_id().await {
            let id = done.as_ref().map_or_else(JoinError::id, |(id, ())| *id);
            let Some(at) = self.tasks.iter().position(|task| task.handle.id() == id) else { continue };
            let task = self.tasks.remove(at);
            let done = done.map(|(_, ())| ());
            if !(task.may_return && done.is_ok()) {
                return Exit::of(&task.name, done);
            }
        }
        std::future::pending().await
    }

    /// Aborts the tasks called `name`.
    pub fn abort(&self, name: &str) {
        self.tasks.iter().filter(|task| task.name == name).for_each(|task| task.handle.abort());
    }

    /// Aborts all tasks one at a time, in reverse spawn order. The [`Spawner`]'s tasks are aborted
    /// last, because the others may be waiting for them.
    pub async fn stop(&mut self) {
        while let Some(task) = self.tasks.pop() {
            task.handle.abort();
            let ended = async { while !task.handle.is_finished() && self.running.join_next().await.is_some() {} };
            let _ = tokio::time::timeout(ABORT_WITHIN, ended).await;
        }
        let mut on_demand = self.spawner.close();
        let ended = async { while on_demand.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(ABORT_WITHIN, ended).await;
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        drop(self.spawner.close());
    }
}

/// A cloneable handle for spawning short-lived tasks, such as one request or one write.
///
/// The tasks are aborted when the [`Supervisor`] stops. Callers must limit their own concurrency.
#[derive(Debug, Clone, Default)]
pub struct Spawner(Arc<Mutex<OnDemand>>);

#[derive(Debug, Default)]
struct OnDemand {
    running: JoinSet<()>,
    is_closed: bool,
}

impl Spawner {
    /// Spawns a task. If the task panics, the panic is logged. If the supervisor has already
    /// stopped, the task is aborted immediately.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.spawn_boxed(name, Box::pin(task))
    }

    /// Takes a box, so that tokio's task is compiled once and not for each caller.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) -> AbortHandle {
        let mut tasks = self.lock();
        while tasks.running.try_join_next().is_some() {}
        let handle = tasks.running.spawn(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                error!(task = name, "panicked: {}", message(&*panic));
            }
        });
        if tasks.is_closed {
            handle.abort();
        }
        handle
    }

    /// Spawns a task and returns a receiver for its result. Dropping the receiver does not cancel
    /// the task. The receiver yields an error if the task panicked or was aborted.
    pub fn run<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn(name, async move { drop(sender.send(task.await)) });
        receiver
    }

    /// Aborts all current and future tasks. Returns the set of tasks that remain to be joined.
    fn close(&self) -> JoinSet<()> {
        let mut tasks = self.lock();
        tasks.is_closed = true;
        tasks.running.abort_all();
        std::mem::take(&mut tasks.running)
    }

    fn lock(&self) -> MutexGuard<'_, OnDemand> {
        locked(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    #[tokio::test]
    async fn a_task_that_returns_panics_or_is_aborted_is_named() {
        for (expected, kill) in [
            ("the second task exited: it returned", "return"),
            ("the second task exited: it panicked: no 7", "panic"),
            ("the second task exited: it was aborted", "abort"),
        ] {
            let mut tasks = Supervisor::default();
            tasks.spawn("first", std::future::pending());
            tasks.spawn_finite("short", async {});
            tasks.spawn("second", async move {
                match kill {
                    "return" => {}
                    "panic" => panic!("no {}", 7),
                    _ => std::future::pending().await,
                }
            });
            if kill == "abort" {
                tasks.abort("second");
            }
            assert_eq!(tasks.exited().await.to_string(), expected);
            let again = tokio::time::timeout(Duration::from_millis(20), tasks.exited()).await;
            assert!(again.is_err(), "the first runs, and the short one may return");
        }
    }

    #[tokio::test]
    async fn a_task_that_may_return_must_not_panic() {
        let mut tasks = Supervisor::default();
        tasks.spawn_finite("short", async { panic!("after all") });
        assert_eq!(tasks.exited().await.reason, "it panicked: after all");
    }

    #[tokio::test]
    async fn spawner_tasks_stop_with_the_supervisor_and_panics_are_isolated() {
        let mut tasks = Supervisor::default();
        let spawner = tasks.spawner();
        assert!(spawner.run("panics", async { panic!("for a test") }).await.is_err());
        assert_eq!(spawner.run("returns", async { 7 }).await, Ok(7));
        let waits = spawner.run("waits", std::future::pending::<()>());
        tasks.stop().await;
        assert!(waits.await.is_err(), "it was aborted");
        assert!(spawner.run("comes late", std::future::pending::<()>()).await.is_err());
    }

    #[tokio::test]
    async fn tasks_stop_in_reverse_spawn_order() {
        struct Last(&'static str, Arc<Mutex<Vec<&'static str>>>);
        impl Drop for Last {
            fn drop(&mut self) {
                self.1.lock().unwrap().push(self.0);
            }
        }
        let mut tasks = Supervisor::default();
        let order = Arc::<Mutex<Vec<_>>>::default();
        for name in ["core", "traffic", "api"] {
            let last = Last(name, Arc::clone(&order));
            tasks.spawn(name, async move {
                let _last = last;
                std::future::pending().await
            });
        }
        tokio::task::yield_now().await;
        tasks.stop().await;
        assert_eq!(*order.lock().unwrap(), ["api", "traffic", "core"]);
        assert_eq!(tasks.names().count(), 0);
    }
}

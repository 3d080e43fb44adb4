//! Work that a pass starts, and whose results a later pass takes.

use super::Failure;
use futures::FutureExt as _;
use kernel::sync::locked;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The tasks of a controller, which must bound their number. Dropping the set aborts them.
#[derive(Debug)]
pub struct Subtasks<T> {
    running: JoinSet<()>,
    /// `None` stands for a panic.
    results: Arc<Mutex<Vec<Option<T>>>>,
    ended: watch::Sender<()>,
}

impl<T: Send + 'static> Subtasks<T> {
    /// Creates an empty set. The end of each task sets the signal `ended`.
    #[must_use]
    pub fn new(ended: watch::Sender<()>) -> Self {
        Self { running: JoinSet::new(), results: Arc::default(), ended }
    }

    /// Starts a task.
    pub fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) {
        let results = Arc::clone(&self.results);
        let ended = self.ended.clone();
        self.running.spawn(Box::pin(AssertUnwindSafe(task).catch_unwind().map(move |result| {
            locked(&results).push(result.ok());
            ended.send_replace(());
        })));
    }

    /// Returns the number of tasks, with those that have ended since [`Self::finished`].
    #[must_use]
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// Takes the results so far. After a task has panicked, every call fails.
    pub fn finished(&mut self) -> Result<Vec<T>, Failure> {
        while self.running.try_join_next().is_some() {}
        let mut results = locked(&self.results);
        if results.iter().any(Option::is_none) {
            return Err("one of its tasks has panicked".into());
        }
        Ok(results.drain(..).flatten().collect())
    }

    /// Aborts the tasks, and waits until none of them runs.
    pub async fn stop(mut self) {
        self.running.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::{Controllers, Next};
    use std::time::Duration;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_task_does_not_wait_for_a_batch() {
        let batch = Duration::from_secs(1);
        let (ended, mut urgent) = watch::channel(());
        let (rows, slow) = watch::channel(());
        let mut controller = Controllers::default().add("test");
        controller.on(slow).batched(batch).next().await;
        let mut tasks = Subtasks::new(ended);
        let began = Instant::now();
        rows.send_replace(());
        tasks.spawn(async { 7 });
        controller.done(Ok(Next::OnWake));
        controller.next_or(urgent.changed()).await;
        assert_eq!(tasks.finished().unwrap(), [7]);
        tasks.spawn(async { panic!("on purpose") });
        controller.done(Ok(Next::OnWake));
        controller.next_or(urgent.changed()).await;
        assert!(tasks.finished().is_err() && began.elapsed() < batch);
        rows.send_replace(());
        controller.done(Ok(Next::OnWake));
        controller.next_or(urgent.changed()).await;
        assert!(began.elapsed() >= batch);
    }
}

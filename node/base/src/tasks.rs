//! Tracks work that outlasts a request, such as a copy or a backup. Its caller polls it by its id.

use futures::FutureExt as _;
use kernel::sync::locked;
use p2p::supervisor::Spawner;
use serve::limiter::Permit;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// One piece of work, whose state `S` holds its progress and its result. Clones share it.
#[derive(Debug, Clone)]
pub struct Task<S>(watch::Sender<Record<S>>);

#[derive(Debug)]
struct Record<S> {
    state: S,
    /// The time since which the result is kept, or `None` while the task runs.
    kept_since: Option<Instant>,
    is_cancelled: bool,
    permit: Option<Permit>,
}

impl<S: Clone + Send + Sync + 'static> Task<S> {
    /// Creates a running task, which holds `permit` until it ends.
    pub fn new(state: S, permit: Option<Permit>) -> Self {
        Self(watch::Sender::new(Record { state, kept_since: None, is_cancelled: false, permit }))
    }

    /// Spawns `work`, and ends the task with its result. `finish` gets `None` after a panic.
    pub fn run<T: Send + 'static>(
        &self,
        spawner: &Spawner,
        name: &'static str,
        work: impl Future<Output = T> + Send + 'static,
        finish: impl FnOnce(&mut S, Option<T>) + Send + 'static,
    ) {
        let task = self.clone();
        let result = spawner.run(name, work);
        spawner.spawn(name, result.map(move |result| task.end(|state| finish(state, result.ok()))));
    }

    /// Returns a copy of the state.
    pub fn state(&self) -> S {
        self.read(S::clone)
    }

    /// Reads a part of the state.
    pub fn read<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        read(&self.0.borrow().state)
    }

    /// Records progress.
    pub fn change(&self, change: impl FnOnce(&mut S)) {
        self.0.send_modify(|record| change(&mut record.state));
    }

    /// Records the result, and returns the permit at the same moment.
    pub fn end(&self, finish: impl FnOnce(&mut S)) {
        self.0.send_modify(|record| {
            finish(&mut record.state);
            record.kept_since = Some(Instant::now());
            record.permit = None;
        });
    }

    /// Keeps the result, if there is one, for as long as if the task had ended just now.
    pub fn renew(&self) {
        self.0.send_modify(|record| record.kept_since = record.kept_since.map(|_| Instant::now()));
    }

    /// Asks a running task to end, and lets `mark` record that. The work is not dropped, because it
    /// may have to clean up. It waits for [`Self::cancelled`].
    pub fn cancel(&self, mark: impl FnOnce(&mut S)) {
        self.0.send_modify(|record| {
            if record.kept_since.is_none() {
                record.is_cancelled = true;
                mark(&mut record.state);
            }
        });
    }

    /// Returns once the task is cancelled.
    pub async fn cancelled(&self) {
        let _ = self.0.subscribe().wait_for(|record| record.is_cancelled).await;
    }

    /// Returns the state at the end of the task, or after `within`.
    pub async fn poll(&self, within: Duration) -> S {
        let mut records = self.0.subscribe();
        let _ = tokio::time::timeout(within, records.wait_for(|record| record.kept_since.is_some())).await;
        self.state()
    }

    fn kept_since(&self) -> Option<Instant> {
        self.0.borrow().kept_since
    }
}

/// The outcome of [`Tasks::add`].
#[derive(Debug)]
pub enum Admission<S> {
    Added,
    /// This other task has the id already.
    Known(Task<S>),
    /// The list is at its limit, and all its tasks are running.
    Full,
}

/// The running and the recently ended tasks of one kind.
#[derive(Debug)]
pub struct Tasks<S> {
    by_id: Mutex<BTreeMap<String, Task<S>>>,
    max: usize,
    result_kept: Duration,
}

impl<S: Clone + Send + Sync + 'static> Tasks<S> {
    /// Creates a list of at most `max` tasks, which keeps each result for `result_kept`.
    pub fn new(max: usize, result_kept: Duration) -> Self {
        Self { by_id: Mutex::default(), max, result_kept }
    }

    /// Adds a task. At the limit it displaces the oldest result, preferably one that `is_own`.
    pub fn add(&self, id: &str, task: &Task<S>, is_own: impl Fn(&S) -> bool) -> Admission<S> {
        let mut tasks = self.current();
        if let Some(known) = tasks.get(id) {
            return Admission::Known(known.clone());
        }
        if tasks.len() >= self.max {
            let results =
                tasks.iter().filter_map(|(id, old)| Some((!old.read(&is_own), old.kept_since()?, id.clone())));
            let Some((_, _, oldest)) = results.min() else { return Admission::Full };
            tasks.remove(&oldest);
        }
        tasks.insert(id.to_owned(), task.clone());
        Admission::Added
    }

    /// Lists a task whose caller limits their number. Late progress of an earlier task with this id
    /// is no longer seen.
    pub fn replace(&self, id: &str, task: &Task<S>) {
        self.current().insert(id.to_owned(), task.clone());
    }

    /// Returns the task with this id.
    pub fn get(&self, id: &str) -> Option<Task<S>> {
        self.current().get(id).cloned()
    }

    /// Returns the state of each task, by its id.
    pub fn states(&self) -> BTreeMap<String, S> {
        self.current().iter().map(|(id, task)| (id.clone(), task.state())).collect()
    }

    /// Removes the tasks for whose id and state `is_over` holds, and returns their last states.
    pub fn forget(&self, is_over: impl Fn(&str, &S) -> bool) -> Vec<(String, S)> {
        let mut tasks = self.current();
        let over = tasks.extract_if(.., |id, task| task.read(|state| is_over(id, state)));
        over.map(|(id, task)| (id, task.state())).collect()
    }

    fn current(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Task<S>>> {
        let mut tasks = locked(&self.by_id);
        tasks.retain(|_, task| task.kept_since().is_none_or(|since| since.elapsed() < self.result_kept));
        tasks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn only_results_are_displaced_or_expire() {
        let tasks = Tasks::new(2, KEPT);
        let add = |id: &str, owner: u8| tasks.add(id, &Task::new(owner, None), |other| *other == owner);
        let outcomes = [add("a", 1), add("b", 2), add("a", 1), add("c", 2)];
        assert!(matches!(outcomes, [Admission::Added, Admission::Added, Admission::Known(_), Admission::Full]));
        for id in ["a", "b"] {
            tasks.get(id).unwrap().end(|_| ());
        }
        add("c", 2);
        assert_eq!(Vec::from_iter(tasks.states().into_keys()), ["a", "c"]);
        tokio::time::sleep(KEPT).await;
        assert_eq!(Vec::from_iter(tasks.states().into_keys()), ["c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_work_ends_with_its_result() {
        let spawner = Spawner::default();
        let task = Task::new(None, None);
        let own = task.clone();
        task.run(&spawner, "test", async move { own.cancelled().await }, |state, result| *state = result);
        assert_eq!(task.poll(KEPT).await, None);
        task.cancel(|_| ());
        assert_eq!(task.poll(KEPT).await, Some(()));
    }
}

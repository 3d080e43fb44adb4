//! Runs work for many services or containers at once, in dependency order where needed.

use crate::error::Error;
use compose::graph::{Direction, Graph};
use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};

/// Maximum number of threads that [`each`] starts. Stopping a container is mostly waiting, so this
/// is far above the number of processors.
const THREADS_MAX: usize = 64;
/// Maximum number of services for [`in_order`], which starts a thread for each.
const SERVICES_MAX: usize = 2000;

/// Calls `work` for every service of `graph`, each as soon as its predecessors in `direction` have
/// succeeded. If `work` fails, the services that come after the failed one are skipped.
pub(super) fn in_order(
    graph: &Graph,
    direction: Direction,
    work: impl Fn(&str) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    if graph.services().count() > SERVICES_MAX {
        return Err(
            Error::new(format!("a command can act on at most {SERVICES_MAX} services")).hint("name the services")
        );
    }
    let predecessors = graph.predecessors(direction);
    let succeeded: BTreeMap<&str, OnceLock<bool>> = predecessors.keys().map(|name| (*name, OnceLock::new())).collect();
    let errors = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for (name, before) in &predecessors {
            let (succeeded, errors, work) = (&succeeded, &errors, &work);
            scope.spawn(move || {
                let outcome = FailedOnDrop(&succeeded[name]);
                if before.iter().all(|other| *succeeded[other].wait()) {
                    match work(name) {
                        Ok(()) => _ = outcome.0.set(true),
                        Err(error) => locked(errors).push(error),
                    }
                }
            });
        }
    });
    last_of(errors)
}

/// A guard that marks a service as failed when it is dropped, unless a result was already set.
/// Services that wait for this result therefore never wait forever.
struct FailedOnDrop<'a>(&'a OnceLock<bool>);

impl Drop for FailedOnDrop<'_> {
    fn drop(&mut self) {
        self.0.get_or_init(|| false);
    }
}

/// Calls `work` for all items at once. An error does not keep the other items from being processed.
pub(super) fn each<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<(), Error> + Sync) -> Result<(), Error> {
    let (queue, errors) = (Mutex::new(items.iter()), Mutex::new(Vec::new()));
    let next = || locked(&queue).next();
    let drain = || {
        while let Some(item) = next() {
            if let Err(error) = work(item) {
                locked(&errors).push(error);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(THREADS_MAX) {
            scope.spawn(drain);
        }
        drain();
    });
    last_of(errors)
}

/// Prints all distinct errors but the last, and returns the last.
fn last_of(errors: Mutex<Vec<Error>>) -> Result<(), Error> {
    let mut distinct: Vec<Error> = Vec::new();
    for error in errors.into_inner().unwrap_or_else(PoisonError::into_inner) {
        if !distinct.contains(&error) {
            distinct.push(error);
        }
    }
    let last = distinct.pop();
    for error in distinct {
        error.report();
    }
    last.map_or(Ok(()), Err)
}

/// Locks a mutex and ignores poisoning. Use it only for values that stay valid after a panic.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Limits the number of threads that perform an operation at the same time.
#[derive(Debug)]
pub(super) struct Semaphore {
    free: Mutex<usize>,
    released: Condvar,
}

impl Semaphore {
    pub(super) fn new(permits: usize) -> Self {
        Self { free: Mutex::new(permits), released: Condvar::new() }
    }

    /// Waits for a permit and holds it while `action` runs.
    pub(super) fn with<T>(&self, action: impl FnOnce() -> T) -> T {
        let free = self.released.wait_while(locked(&self.free), |free| *free == 0);
        *free.unwrap_or_else(PoisonError::into_inner) -= 1;
        let _permit = Permit(self);
        action()
    }
}

struct Permit<'a>(&'a Semaphore);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        *locked(&self.0.free) += 1;
        self.0.released.notify_one();
    }
}

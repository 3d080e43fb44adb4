//! Runs work for many services or containers at once, in dependency order where needed.

use crate::error::Error;
use compose::graph::{Direction, Graph};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};

/// Maximum number of threads that [`each`] starts. Stopping a container is mostly waiting, so this
/// is far above the number of processors.
const THREADS_MAX: usize = 64;
/// Maximum number of services for [`in_order`], which starts a thread for each.
const SERVICES_MAX: usize = 2000;

/// Calls `work` for every service of `graph`, each as soon as its predecessors in `direction` have
/// succeeded. If `work` fails, the services that come after the failed one are skipped.
pub(crate) fn in_order(
    graph: &Graph,
    direction: Direction,
    work: &(dyn Fn(&str) -> Result<(), Error> + Sync),
) -> Vec<Error> {
    if graph.services().count() > SERVICES_MAX {
        let error = Error::new(format!("a command can act on at most {SERVICES_MAX} services"));
        return vec![error.hint("name the services")];
    }
    let predecessors = graph.predecessors(direction);
    let succeeded: BTreeMap<&str, OnceLock<bool>> = predecessors.keys().map(|name| (*name, OnceLock::new())).collect();
    let errors = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for (name, before) in &predecessors {
            let succeeded = &succeeded;
            let errors = &errors;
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
    errors.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that marks a service as failed when it is dropped, unless a result was already set.
/// Services that wait for this result therefore never wait forever.
struct FailedOnDrop<'a>(&'a OnceLock<bool>);

impl Drop for FailedOnDrop<'_> {
    fn drop(&mut self) {
        self.0.get_or_init(|| false);
    }
}

/// Calls `work` for all indices below `count` at once, and returns the errors.
pub(crate) fn each(count: usize, work: &(dyn Fn(usize) -> Result<(), Error> + Sync)) -> Vec<Error> {
    let errors = Mutex::new(Vec::new());
    kernel::parallel::for_each(0..count, THREADS_MAX, |index| {
        let error = work(index).err();
        locked(&errors).extend(error);
    });
    errors.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Limits the number of threads that perform an operation at the same time.
#[derive(Debug)]
pub(crate) struct Semaphore {
    free: Mutex<usize>,
    released: Condvar,
}

impl Semaphore {
    pub(crate) fn new(permits: usize) -> Self {
        Self { free: Mutex::new(permits), released: Condvar::new() }
    }

    /// Waits for a permit and holds it while `action` runs.
    pub(crate) fn with<T>(&self, action: impl FnOnce() -> T) -> T {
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

//! Cleans up containers whose supervising `shoal-monitor` process was killed. The engine stops the
//! container's remaining processes and applies its restart policy.
//!
//! Each cleanup runs on its own thread, because stopping a container can be slow. Other processes
//! may attempt the same cleanup, but the container's lock lets only one run at a time.

use ::engine::{Container, Engine, Roots};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;
use tracing::warn;

/// Maximum number of concurrent cleanups. Containers over the limit are skipped, and picked up
/// again when the node next reads them.
const THREADS_MAX: usize = 16;
/// Delay before a failed cleanup may be retried.
const AGAIN: Duration = Duration::from_secs(5);

/// The cleanups in progress.
#[derive(Debug)]
pub(super) struct Cleanups {
    roots: Roots,
    running: Arc<Mutex<BTreeSet<String>>>,
}

impl Cleanups {
    pub(super) fn new(roots: &Roots) -> Self {
        Self { roots: roots.clone(), running: Arc::default() }
    }

    /// Starts cleaning up a container, unless that is already in progress or the limit is reached.
    pub(super) fn begin(&self, container: &Container) {
        let id = container.record.id.clone();
        let name = container.name().to_owned();
        {
            let mut running = self.running.lock().expect("the lock is not poisoned");
            if running.len() >= THREADS_MAX || !running.insert(id.clone()) {
                return;
            }
        }
        let roots = self.roots.clone();
        let running = Arc::clone(&self.running);
        thread::spawn(move || {
            if let Err(error) = Engine::open(&roots).and_then(|engine| engine.cleanup(&id)) {
                warn!(container = name, "failed to clean up after its killed monitor: {error}");
                thread::sleep(AGAIN);
            }
            running.lock().expect("the lock is not poisoned").remove(&id);
        });
    }
}

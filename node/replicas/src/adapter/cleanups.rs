//! Cleans up containers whose supervising `shoal-monitor` process was killed. The engine stops the
//! container's remaining processes and applies its restart policy.
//!
//! Each cleanup runs on its own thread, because stopping a container can be slow. Other processes
//! may attempt the same cleanup, but the container's lock lets only one run at a time.

use ::engine::{Container, Engine, Roots};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};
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
    /// By container id. A failed cleanup has the time of its failure, and stays for [`AGAIN`].
    running: Arc<Mutex<BTreeMap<String, Option<Instant>>>>,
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
            let mut running = locked(&self.running);
            running.retain(|_, failed| failed.is_none_or(|at| at.elapsed() < AGAIN));
            if running.len() >= THREADS_MAX || running.contains_key(&id) {
                return;
            }
            running.insert(id.clone(), None);
        }
        let roots = self.roots.clone();
        let running = Arc::clone(&self.running);
        thread::spawn(move || {
            let result = Engine::open(&roots).and_then(|engine| engine.cleanup(&id));
            if let Err(error) = result {
                warn!(container = name, "failed to clean up after its killed monitor: {error}");
                locked(&running).insert(id, Some(Instant::now()));
            } else {
                locked(&running).remove(&id);
            }
        });
    }
}

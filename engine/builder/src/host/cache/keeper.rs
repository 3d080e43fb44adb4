//! Enforces the size limit beside a running build, on a thread of its own.
//!
//! The thread starts when the build first adds to the cache, so a build that changes nothing has
//! none. It evicts only items that no running build has announced, and leases protect the layers
//! of a build that announces one too late.

use super::entries::{Entries, Entry};
use super::{evict, surplus};
use engine::Engine;
use kernel::sync::locked;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// The pause after a check, as a multiple of its duration. A check reads all entries and walks the
/// cache mounts in use, and must leave the processors to the steps.
const PAUSE_FACTOR: u32 = 20;
/// The longest pause, so that one slow check does not leave a growing cache unwatched for minutes.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The least time between two checks while steps may write to cache mounts.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// The handle of the thread. Dropping it ends the thread without waiting for it.
#[derive(Debug)]
pub(in crate::host) struct Keeper {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<bool>>>,
}

#[derive(Debug)]
struct Shared {
    engine: Engine,
    entries: Entries,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The entries whose layers are not measured yet, with their last use.
    added: Vec<(Entry, SystemTime)>,
    /// Steps have begun to use cache mounts, which grow without notice.
    has_mounts: bool,
    has_ended: bool,
}

impl Keeper {
    /// Creates a keeper without a thread. The store of `entries` must not have the build's lease.
    pub(super) fn new(engine: Engine, entries: Entries) -> Self {
        let shared = Shared { engine, entries, state: Mutex::default(), changed: Condvar::new() };
        Self { shared: Arc::new(shared), thread: Mutex::default() }
    }

    /// Measures a new entry and checks the limit.
    pub(super) fn added(&self, entry: Entry, last_used: SystemTime) {
        locked(&self.shared.state).added.push((entry, last_used));
        self.wake();
    }

    /// Checks the limit regularly from now on.
    pub(super) fn watch_mounts(&self) {
        locked(&self.shared.state).has_mounts = true;
        self.wake();
    }

    /// Waits for the end of the current check. Returns true if any check has evicted an item.
    pub(super) fn finish(self) -> bool {
        let thread = locked(&self.thread).take();
        drop(self);
        thread.is_some_and(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    fn wake(&self) {
        let mut thread = locked(&self.thread);
        if thread.is_none() {
            let shared = Arc::clone(&self.shared);
            // Without the thread, the limit is enforced when the build ends.
            *thread = std::thread::Builder::new().name("keeper".into()).spawn(move || shared.keep()).ok();
        }
        self.shared.changed.notify_one();
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        locked(&self.shared.state).has_ended = true;
        self.shared.changed.notify_one();
    }
}

impl Shared {
    /// Checks the limit until the build ends. Returns true if it has evicted an item.
    fn keep(&self) -> bool {
        let mut has_evicted = false;
        let mut checked = Instant::now();
        let mut pause = Duration::ZERO;
        while self.wait_for_turn(checked, pause) {
            let began = Instant::now();
            // The check at the end of the build reports errors.
            let surplus = surplus(&self.engine, &self.entries).unwrap_or_default();
            (checked, pause) = (Instant::now(), PAUSE_MAX.min(began.elapsed() * PAUSE_FACTOR));
            if !surplus.is_empty() {
                has_evicted = true;
                evict(&self.engine, &self.entries, &surplus).ok();
            }
        }
        has_evicted
    }

    /// Measures new entries until a check is needed and `pause` has passed since `checked`. Returns
    /// false if the build has ended.
    fn wait_for_turn(&self, checked: Instant, pause: Duration) -> bool {
        let mut state = locked(&self.state);
        let mut has_grown = false;
        while !state.has_ended {
            if let Some((entry, last_used)) = state.added.pop() {
                drop(state);
                self.entries.size(&entry, last_used);
                (state, has_grown) = (locked(&self.state), true);
                continue;
            }
            let due = if has_grown { Some(pause) } else { state.has_mounts.then(|| pause.max(WATCH_EVERY)) };
            state = match due.map(|due| due.saturating_sub(checked.elapsed())) {
                Some(Duration::ZERO) => return true,
                Some(rest) => self.changed.wait_timeout(state, rest).unwrap_or_else(PoisonError::into_inner).0,
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            };
        }
        false
    }
}

//! Applies a function to many items on several threads.

use crate::error::BuildError;
use crate::host::locked;
use crate::progress::Cancel;
use std::sync::{LazyLock, Mutex};
use std::thread;

/// More threads than this only wait for the locks of one file system.
const THREADS_MAX: usize = 8;
/// Fewer items than this are not worth a thread.
const ITEMS_MIN: usize = 4;
/// The number of batches for each thread. Long batches keep threads in different directories, and
/// short ones let them finish together.
const BATCHES: usize = 32;

static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX));

/// Calls `work` for each item. After an error, no further batch of items is started.
pub(super) fn for_each<T: Send>(
    items: &mut [T],
    cancel: &Cancel,
    work: impl Fn(&mut T) -> Result<(), BuildError> + Sync,
) -> Result<(), BuildError> {
    let threads = if items.len() < ITEMS_MIN { 1 } else { *THREADS };
    let batches = Mutex::new(items.chunks_mut((items.len() / threads / BATCHES).max(1)));
    let lock = || locked(&batches);
    let next = || lock().next();
    let run = || {
        let mut items = std::iter::from_fn(next).flatten();
        let result =
            items.try_for_each(|item| if cancel.is_cancelled() { Err(BuildError::Cancelled) } else { work(item) });
        result.inspect_err(|_| lock().by_ref().for_each(drop))
    };
    thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let others: Vec<_> =
            (1..threads).filter_map(|_| thread::Builder::new().spawn_scoped(scope, run).ok()).collect();
        let own = run();
        let joined =
            others.into_iter().map(|other| other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        joined.fold(own, Result::and)
    })
}

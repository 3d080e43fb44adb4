//! Applies a function to many items on several threads. A panic reaches the caller.

use crate::sync::locked;
use std::sync::{LazyLock, Mutex};
use std::thread;

/// The number of items that [`map`] gives to a thread at once. Fewer are not worth a thread.
const BATCH: usize = 64;
/// More threads than this only wait for the locks of one file system.
const THREADS_MAX: usize = 8;

/// The number of threads that suits work on files.
pub static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX));

/// Calls `work` for each item on at most `threads` threads, one of which is the caller's.
pub fn for_each<T>(items: impl ExactSizeIterator<Item = T> + Send, threads: usize, work: impl Fn(T) + Sync) {
    let threads = threads.min(items.len());
    let queue = Mutex::new(items);
    run_on(threads, &|| std::iter::from_fn(|| locked(&queue).next()).for_each(&work));
}

/// Applies `work` to every item, in parallel if there are many, and returns the results in order.
pub fn map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let mut batches: Vec<_> = items.chunks(BATCH).map(|batch| (batch, Vec::new())).collect();
    for_each(batches.iter_mut(), *THREADS, |(batch, results)| results.extend(batch.iter().map(&work)));
    batches.into_iter().flat_map(|(_, results)| results).collect()
}

fn run_on(threads: usize, run: &(dyn Fn() + Sync)) {
    thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let others: Vec<_> =
            (1..threads).filter_map(|_| thread::Builder::new().spawn_scoped(scope, run).ok()).collect();
        run();
        for other in others {
            other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::map;

    #[test]
    fn results_keep_the_input_order() {
        for count in [0, 1, 64, 65, 1000] {
            let items: Vec<usize> = (0..count).collect();
            assert_eq!(map(&items, |item| item + 1), (1..=count).collect::<Vec<_>>());
        }
    }
}

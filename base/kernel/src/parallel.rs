//! An order-preserving parallel map over a slice.

/// Slices with at most this many items are processed on the calling thread, because extra threads
/// would bring no speedup.
const ALONE: usize = 64;
/// Maximum number of worker threads. The work consists of reading files, so more threads would only
/// wait for the file system.
const THREADS_MAX: usize = 8;

/// Applies `work` to every item, in parallel if there are many, and returns the results in order.
///
/// # Panics
/// Panics if `work` panics.
pub fn map<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let threads = match items.len() {
        0..=ALONE => return items.iter().map(work).collect(),
        _ => std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX),
    };
    let part = |items: &[T]| items.iter().map(&work).collect::<Vec<R>>();
    std::thread::scope(|scope| {
        let part = &part;
        let mut chunks = items.chunks(items.len().div_ceil(threads));
        let own = chunks.next().unwrap_or_default();
        let threads: Vec<_> = chunks.map(|items| scope.spawn(move || part(items))).collect();
        let mut results = Vec::with_capacity(items.len());
        results.extend(own.iter().map(&work));
        for thread in threads {
            results.extend(thread.join().expect("the work does not panic"));
        }
        results
    })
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

//! Decides which files of the archive to delete.

use std::collections::{BTreeMap, BinaryHeap};
use text::time::Nanos;

/// Maximum number of files, because every search lists them. A small file is charged this fraction
/// of the budget.
const FILES_MAX: u64 = 20_000;

/// The limits of the archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    pub(super) bytes: u64,
    pub(super) age: Nanos,
}

/// A file that counts against the budget.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// See `Origin::owner`.
    pub(super) owner: u64,
    /// The time of the newest line.
    pub(super) time: Nanos,
    pub(super) bytes: u64,
}

/// Returns the indexes of the files to delete: those that are too old, and then the oldest files of
/// the largest owner until the rest fits. A noisy service thus loses only its own lines.
pub(super) fn excess(files: &[Usage], budget: Budget, now: Nanos) -> Vec<usize> {
    let cost = |at: usize| files[at].bytes.max(budget.bytes / FILES_MAX);
    let (mut doomed, mut kept): (Vec<_>, Vec<_>) =
        (0..files.len()).partition(|at| now.saturating_sub(files[*at].time) > budget.age);
    kept.sort_by_key(|at| files[*at].time);
    let mut owners: BTreeMap<u64, (u64, Vec<usize>)> = BTreeMap::new();
    for at in kept.into_iter().rev() {
        let (bytes, newest_first) = owners.entry(files[at].owner).or_default();
        *bytes += cost(at);
        newest_first.push(at);
    }
    let mut total: u64 = owners.values().map(|(bytes, _)| bytes).sum();
    // Among owners of equal size, such as many small jobs, the one with the oldest file is next.
    let rank = |(bytes, own): (u64, Vec<usize>)| Some((bytes, Nanos::MAX - files[*own.last()?].time, own));
    let mut largest: BinaryHeap<_> = owners.into_values().filter_map(rank).collect();
    while total > budget.bytes
        && let Some((bytes, _, mut own)) = largest.pop()
        && let Some(oldest) = own.pop()
    {
        doomed.push(oldest);
        total -= cost(oldest);
        largest.extend(rank((bytes - cost(oldest), own)));
    }
    doomed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_files_go_first_and_then_the_oldest_of_the_noisiest_owner() {
        let files = [(1, 5), (1, 20), (2, 40), (2, 30), (2, 50), (2, 999), (3, 25)];
        let files = files.map(|(owner, time)| Usage { owner, time, bytes: 10 });
        let excess = |bytes| excess(&files, Budget { bytes, age: 90 }, 100);
        assert_eq!(excess(60), [0]);
        assert_eq!(excess(40), [0, 3, 2]);
        assert_eq!(excess(20), [0, 3, 2, 4, 1]);
        assert_eq!(excess(0).len(), files.len());
    }
}

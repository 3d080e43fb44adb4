//! Keeps the parsed parts of the store's files between queries.
//!
//! Every use checks an entry against its file, so other processes may change the store freely. The
//! values in blocks are not cached: decoding them takes less time than evaluating them.

use super::head::Content;
use super::reader::Index;
use super::rings::CachedRing;
use engine::ListCache;
use kernel::sync::locked;
use std::collections::HashMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The most memory for the indexes of blocks. It holds a day of 10,000 series.
const INDEX_BYTES_MAX: usize = 6 << 20;
/// The most memory for head files. It holds 15 minutes of 10,000 series.
const HEAD_BYTES_MAX: usize = 12 << 20;
/// An entry is dropped if no query has used it for this long.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// A full cache keeps the entries that were used this recently, and refuses new ones. A scan of
/// more files than fit would otherwise replace each entry before its next use.
const IN_USE: Duration = Duration::from_secs(2);

/// The cache of one [`crate::Host`].
#[derive(Debug)]
pub(crate) struct Cache {
    pub(super) indexes: Mutex<Files<Arc<Index>>>,
    pub(super) heads: Mutex<Files<Arc<Content>>>,
    pub(super) containers: ListCache<CachedRing>,
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            indexes: Mutex::new(Files::new(INDEX_BYTES_MAX)),
            heads: Mutex::new(Files::new(HEAD_BYTES_MAX)),
            containers: ListCache::default(),
        }
    }
}

impl Cache {
    /// Drops the entries that are no longer used.
    pub(super) fn expire(&self, now: Instant) {
        locked(&self.indexes).keep_used(now, IDLE_MAX);
        locked(&self.heads).keep_used(now, IDLE_MAX);
    }
}

/// The inode, the length and the time of the last change of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp(u64, u64, i64, i64);

impl Stamp {
    pub(super) fn of(file: &Metadata) -> Self {
        Self(file.ino(), file.len(), file.mtime(), file.mtime_nsec())
    }
}

/// A value for each of some files, within a budget.
#[derive(Debug)]
pub(super) struct Files<T> {
    entries: HashMap<PathBuf, Entry<T>>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Entry<T> {
    stamp: Stamp,
    value: T,
    bytes: usize,
    used: Instant,
}

impl<T> Files<T> {
    fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::new(), bytes: 0, bytes_max }
    }

    /// Returns the value that was made from the file as `stamp` describes it.
    pub(super) fn get(&mut self, path: &Path, stamp: Stamp, now: Instant) -> Option<&T> {
        let entry = self.entries.get_mut(path).filter(|entry| entry.stamp == stamp)?;
        entry.used = now;
        Some(&entry.value)
    }

    /// Removes and returns the value, even if the file has changed.
    pub(super) fn take(&mut self, path: &Path) -> Option<T> {
        let entry = self.entries.remove(path)?;
        self.bytes -= entry.bytes;
        Some(entry.value)
    }

    /// Keeps `value`, which takes `bytes` of memory, if there is space for it.
    pub(super) fn put(&mut self, path: &Path, stamp: Stamp, value: T, bytes: usize, now: Instant) {
        self.take(path);
        if self.bytes + bytes > self.bytes_max {
            self.keep_used(now, IN_USE);
        }
        if self.bytes + bytes <= self.bytes_max {
            self.bytes += bytes;
            self.entries.insert(path.to_owned(), Entry { stamp, value, bytes, used: now });
        }
    }

    fn keep_used(&mut self, now: Instant, within: Duration) {
        self.entries.retain(|_, entry| now.saturating_duration_since(entry.used) < within);
        self.bytes = self.entries.values().map(|entry| entry.bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_replaces_only_entries_that_are_not_in_use() {
        let [a, b] = ["a", "b"].map(Path::new);
        let stamp = Stamp(1, 1, 1, 1);
        let now = Instant::now();
        let mut files = Files::new(10);
        files.put(a, stamp, 'a', 6, now);
        files.put(b, stamp, 'b', 6, now);
        assert_eq!(files.get(b, stamp, now), None);
        assert_eq!(files.get(a, Stamp(1, 2, 1, 1), now), None, "the file has changed");
        assert_eq!(files.get(a, stamp, now), Some(&'a'));
        files.put(b, stamp, 'b', 6, now + IN_USE);
        assert_eq!([files.take(a), files.take(b)], [None, Some('b')]);
    }
}

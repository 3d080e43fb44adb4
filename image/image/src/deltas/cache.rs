//! Keeps the deltas that a server has made, and shares the work on them among its clients.
//!
//! A delta is a file without a name, so a restart forgets it. The next request makes the same one.

use super::{Bases, Delta, Scratch, Whole};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kernel::sync::locked;
use oci::Digest;
use serve::limiter::{Limiter, Party};
use std::collections::HashMap;
use std::fs::File;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Maximum number of deltas in work. Each takes up to 350 MB. A project gets one slot.
const WORKERS_MAX: usize = 2;
/// Maximum number of kept results. Each takes a file descriptor.
const KEPT_MAX: usize = 64;
/// Maximum total size of the kept deltas. The one that was used last may exceed it.
const KEPT_BYTES_MAX: u64 = 2 << 30;
/// The time for which an unused result is kept. All sites have an update by then.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// The time for which a failure is kept. Its cause, such as a full disk, may go away.
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(60);

/// Work that goes on between the requests that wait for it. Dropping the last clone cancels it.
pub type Work<T> = Shared<BoxFuture<'static, Result<T, Whole>>>;

/// The digests of a blob and of its bases.
type Key = (Digest, Vec<Digest>);

#[derive(Debug)]
struct Entry {
    work: Work<Delta>,
    /// The time at which its failure was noticed.
    failed: Option<Instant>,
    used: Instant,
}

impl Entry {
    fn result(&self) -> Option<Result<Delta, Whole>> {
        self.work.clone().now_or_never()
    }

    fn is_expired(&mut self, now: Instant) -> bool {
        let has_failed = matches!(self.result(), Some(Err(Whole::Failed(_))));
        now - self.used > KEPT_FOR || (has_failed && now - *self.failed.get_or_insert(now) > FAILURE_KEPT_FOR)
    }
}

/// The deltas of one server.
#[derive(Debug)]
pub struct Cache {
    /// The slots for making and applying deltas.
    pub workers: Limiter,
    entries: Mutex<HashMap<Key, Entry>>,
}

impl Default for Cache {
    fn default() -> Self {
        Self { workers: Limiter::new(WORKERS_MAX, 0), entries: Mutex::default() }
    }
}

impl Cache {
    /// Returns the delta from `bases` to `blob`, and makes it in the share of `party` if needed.
    /// All callers share the results, so each must first have checked its right to these files.
    pub async fn make(
        &self,
        scratch: Scratch,
        party: &Party,
        digest: Digest,
        blob: File,
        bases: Bases,
    ) -> Result<Delta, Whole> {
        let key = (digest, bases.iter().map(|(digest, _)| *digest).collect());
        let work = match self.find(&key, Instant::now()) {
            Some(work) => work,
            None if bases.is_empty() => return Err(Whole::NoBase),
            None => {
                let permit = self.workers.acquire(party).await;
                let scratch = scratch.timed(blob.metadata()?.len());
                let make = move |scratch: &Scratch| (super::make(scratch, digest, &blob, &bases), permit).0;
                self.find_or_begin(key, Instant::now(), || scratch.spawn(make).shared())
            }
        };
        let result = work.await;
        // This notes the time of a failure.
        self.trim(Instant::now());
        result
    }

    /// Returns the work on a delta, if it has begun.
    fn find(&self, key: &Key, now: Instant) -> Option<Work<Delta>> {
        self.trim(now);
        let mut entries = locked(&self.entries);
        let entry = entries.get_mut(key)?;
        entry.used = now;
        Some(entry.work.clone())
    }

    /// Returns the work on a delta, and calls `begin` unless it has begun.
    fn find_or_begin(&self, key: Key, now: Instant, begin: impl FnOnce() -> Work<Delta>) -> Work<Delta> {
        let mut entries = locked(&self.entries);
        entries.entry(key).or_insert_with(|| Entry { work: begin(), failed: None, used: now }).work.clone()
    }

    /// Drops the expired results, and the least recently used ones above the limits.
    pub fn trim(&self, now: Instant) {
        let mut entries = locked(&self.entries);
        entries.retain(|_, entry| !entry.is_expired(now));
        let size = |entry: &Entry| Some(entry.result()?.map_or(0, |delta| delta.size));
        let mut ended = Vec::from_iter(entries.iter().filter_map(|(key, it)| Some((it.used, size(it)?, key.clone()))));
        ended.sort_by_key(|(used, ..)| std::cmp::Reverse(*used));
        let mut total = 0;
        for (count, (_, size, key)) in ended.into_iter().enumerate() {
            total += size;
            if count > 0 && (count >= KEPT_MAX || total > KEPT_BYTES_MAX) {
                entries.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> Key {
        (Digest::sha256(&number.to_le_bytes()), Vec::new())
    }

    fn made(size: u64) -> Work<Delta> {
        let delta = Delta { file: tempfile::tempfile().unwrap().into(), digest: key(0).0, size };
        std::future::ready(Ok(delta)).boxed().shared()
    }

    #[test]
    fn old_results_go_first_and_running_work_stays() {
        let deltas = Cache::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let add = |number, work: Work<Delta>| drop(deltas.find_or_begin(key(number), at(number), || work));
        let kept = |seconds| {
            deltas.trim(at(seconds));
            Vec::from_iter((0..5).filter(|number| locked(&deltas.entries).contains_key(&key(*number))))
        };
        add(0, std::future::pending().boxed().shared());
        add(1, made(KEPT_BYTES_MAX / 2));
        add(2, made(KEPT_BYTES_MAX / 2));
        add(3, made(1));
        add(4, std::future::ready(Err(Whole::Failed("the disk is full".to_owned()))).boxed().shared());
        assert_eq!(kept(100), [0, 2, 3, 4], "a failure after long work is kept too");
        assert_eq!(kept(200), [0, 2, 3], "a failure is tried again");
        assert!(kept(4000).is_empty());
    }
}

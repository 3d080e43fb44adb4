//! Keeps the deltas that a server has made, and shares the work on them among its clients.
//!
//! A delta is a file without a name, so a restart forgets it. The next request makes the same one.

use super::{Bases, Delta, Scratch, Whole};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kernel::sync::locked;
use oci::Digest;
use serve::limiter::{Limiter, Party};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Maximum number of deltas in work. Each takes up to 350 MB. A project gets one slot.
const WORKERS_MAX: usize = 2;
/// Maximum number of kept results. Each takes a file descriptor.
const KEPT_MAX: usize = 64;
/// Maximum total size of the kept deltas. The one that was used last does not count.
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
    /// The party that has asked for it first.
    party: Party,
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
                self.find_or_begin(key, party, Instant::now(), || scratch.spawn(make).shared())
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
    fn find_or_begin(&self, key: Key, party: &Party, now: Instant, begin: impl FnOnce() -> Work<Delta>) -> Work<Delta> {
        let mut entries = locked(&self.entries);
        let new = || Entry { work: begin(), party: party.clone(), failed: None, used: now };
        entries.entry(key).or_insert_with(new).work.clone()
    }

    /// Drops the expired results. Above a limit, the party with the largest share of it loses the
    /// result that it used least recently, so that no project can push out the deltas of another.
    pub fn trim(&self, now: Instant) {
        let mut entries = locked(&self.entries);
        entries.retain(|_, entry| !entry.is_expired(now));
        let ended = entries.iter().filter_map(|(key, entry)| {
            let bytes = entry.result()?.map_or(0, |delta| delta.size);
            Some(Kept { key: key.clone(), party: entry.party.clone(), used: entry.used, bytes })
        });
        let mut kept = Vec::from_iter(ended);
        kept.sort_by_key(|it| it.used);
        // Its client is about to download the newest one.
        kept.pop();
        while kept.len() >= KEPT_MAX || kept.iter().map(|it| it.bytes).sum::<u64>() > KEPT_BYTES_MAX {
            let weight = |it: &Kept| if kept.len() >= KEPT_MAX { 1 } else { it.bytes };
            let share = |party: &Party| kept.iter().filter(|it| it.party == *party).map(weight).sum::<u64>();
            let Some(at) = (0..kept.len()).min_by_key(|at| Reverse(share(&kept[*at].party))) else { break };
            entries.remove(&kept.remove(at).key);
        }
    }
}

/// A result that counts for the limits.
struct Kept {
    key: Key,
    party: Party,
    used: Instant,
    bytes: u64,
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
        let add =
            |number, work: Work<Delta>| drop(deltas.find_or_begin(key(number), &Party::Operators, at(number), || work));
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

    #[test]
    fn a_project_with_many_or_large_deltas_loses_only_its_own() {
        for size in [1, KEPT_BYTES_MAX / 4, KEPT_BYTES_MAX * 2] {
            let deltas = Cache::default();
            let start = Instant::now();
            for number in 0..2 * KEPT_MAX as u64 {
                let now = start + Duration::from_secs(number);
                let (project, size) = if number < 3 { ("quiet", 1000) } else { ("busy", size) };
                drop(deltas.find_or_begin(key(number), &Party::Project(project.to_owned()), now, || made(size)));
                deltas.trim(now);
            }
            let entries = locked(&deltas.entries);
            assert!((0..3).all(|number| entries.contains_key(&key(number))), "with deltas of {size} bytes");
            assert!(entries.len() <= KEPT_MAX && !entries.contains_key(&key(3)));
        }
    }
}

//! Bounds the memory that shoal's processes use for the files of one project.
//!
//! Hard links, long paths and compression make a list of files far larger than its source, and the
//! process that holds it is outside the project's cgroup. Several processes do such work, so the
//! accounts are byte locks in one empty file: each stands for a slot of memory, and ends with its
//! holder.

use crate::file::{open_lock, try_lock_byte};
use crate::sync::locked;
use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The environment variable that sets the size of a share.
pub const SHARE_VARIABLE: &str = "SHOAL_MEMORY_SHARE";
/// The number of slots in a share.
const SLOTS: u16 = 256;
/// All owners together get this many shares.
const SHARES: i64 = 4;
/// The first slots of each owner do not count for that, so that others cannot stop small work.
const ASSURED_SLOTS: i64 = 16;

/// The memory of one piece of work. It stays taken until all clones and siblings are dropped. The
/// default has no limit.
#[derive(Debug, Clone, Default)]
pub struct MemoryShare {
    slots: Option<Arc<Mutex<Slots>>>,
    /// The largest argument of [`Self::reach`] so far.
    peak: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Slots {
    path: PathBuf,
    /// The first offset of the owner's slots. Those of all owners begin at 0.
    start: i64,
    share_bytes: usize,
    file: Option<File>,
    held: BTreeSet<i64>,
    /// The number of slots that are usable. Most are held in the range of all owners too.
    count: usize,
    used_bytes: usize,
}

impl MemoryShare {
    /// Returns an unused part of the `share_bytes` that `owner` gets in all processes together.
    /// Their accounts are in the file `path`.
    #[must_use]
    pub fn new(path: PathBuf, owner: &str, share_bytes: usize) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(owner.as_bytes());
        Self::at(path, (SHARES + (hasher.finish() >> 16).cast_signed()) * i64::from(SLOTS), share_bytes)
    }

    fn at(path: PathBuf, start: i64, share_bytes: usize) -> Self {
        let slots = Slots { path, start, share_bytes, file: None, held: BTreeSet::new(), count: 0, used_bytes: 0 };
        Self { slots: Some(Arc::new(Mutex::new(slots))), peak: Arc::default() }
    }

    /// Returns an unused part of the same owner's share, which is released by itself.
    #[must_use]
    pub fn fresh(&self) -> Self {
        let slots = self.slots.as_deref().map(locked);
        slots.map(|slots| Self::at(slots.path.clone(), slots.start, slots.share_bytes)).unwrap_or_default()
    }

    /// Returns a handle for the same piece of work, whose [`Self::reach`] counts by itself.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self { slots: self.slots.clone(), peak: Arc::default() }
    }

    /// Returns true unless this is the default.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.slots.is_some()
    }

    /// Takes `bytes` more. Fails if the owner's share, or that of all owners, is used up.
    pub fn add(&self, bytes: usize) -> io::Result<()> {
        self.slots.as_deref().map_or(Ok(()), |slots| locked(slots).grow(bytes))
    }

    /// Like [`Self::add`], for data that can shrink or be built again, and has `bytes` now.
    pub fn reach(&self, bytes: usize) -> io::Result<()> {
        let growth = bytes.saturating_sub(self.peak.load(Ordering::Relaxed));
        self.add(growth)?;
        self.peak.fetch_add(growth, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the work hold at least `bytes`, which [`Self::add`] then uses first. Takes at most
    /// three quarters of the share, so it fails only if other work holds the memory.
    pub fn reserve(&self, bytes: usize) -> io::Result<()> {
        let Some(mut slots) = self.slots.as_deref().map(locked) else { return Ok(()) };
        let bytes = bytes.min(slots.share_bytes / 4 * 3);
        slots.hold(bytes, "try again when its other work has ended")
    }
}

impl Slots {
    fn grow(&mut self, bytes: usize) -> io::Result<()> {
        self.hold(self.used_bytes + bytes, "use fewer files, try again when its other work has ended")?;
        self.used_bytes += bytes;
        Ok(())
    }

    /// Takes slots until they have `bytes` in all. `advice` is for an owner whose share is used up.
    fn hold(&mut self, bytes: usize, advice: &str) -> io::Result<()> {
        let slot_bytes = (self.share_bytes / usize::from(SLOTS)).max(1);
        while self.count * slot_bytes < bytes {
            let Some(own) = self.take(self.start..self.start + i64::from(SLOTS))? else {
                let size = self.share_bytes >> 20;
                return Err(shortage(&format!("the project's share of {size} MiB allows"), advice));
            };
            if own >= self.start + ASSURED_SLOTS && self.take(0..SHARES * i64::from(SLOTS))?.is_none() {
                return Err(shortage("the work of other projects leaves", "try again later"));
            }
            self.count += 1;
        }
        Ok(())
    }

    /// Locks the first free one of `offsets`, and returns it.
    fn take(&mut self, offsets: Range<i64>) -> io::Result<Option<i64>> {
        let failed = |error: io::Error| io::Error::other(format!("failed to lock {}: {error}", self.path.display()));
        let file = match self.file.take() {
            Some(file) => file,
            None => self
                .path
                .parent()
                .map_or(Ok(()), std::fs::create_dir_all)
                .and_then(|()| open_lock(&self.path))
                .map_err(failed)?,
        };
        let file = self.file.insert(file);
        for offset in offsets {
            if !self.held.contains(&offset) && try_lock_byte(file, offset).map_err(failed)? {
                self.held.insert(offset);
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }
}

fn shortage(limit: &str, advice: &str) -> io::Error {
    io::Error::other(format!(
        "the names and attributes of the files need more memory than {limit}; {advice}, or ask an operator to raise \
         {SHARE_VARIABLE}"
    ))
}

/// Makes the kernel end the child `pid` before other processes if the host runs out of memory.
pub fn kill_first(pid: u32) {
    // The child may have exited already.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_of_an_owner_shares_its_memory_until_it_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let of = |owner: &str| MemoryShare::new(folder.path().join("run/accounts"), owner, 100 << 10);
        let filled = |share: MemoryShare| share.reach(90 << 10).and_then(|()| share.reach(90 << 10)).map(|()| share);
        let first = filled(of("a")).unwrap();
        assert!(filled(first.fresh()).is_err());
        let others = ["b", "c", "d"].map(|owner| filled(of(owner)).unwrap());
        assert!(filled(of("e")).unwrap_err().to_string().contains("other projects"));
        let rest = of("f");
        while rest.add(1 << 10).is_ok() {}
        of("e").add(1 << 10).unwrap();
        drop(rest);
        drop(others);
        assert!(filled(first.sibling()).is_err());
        drop(first);
        filled(of("a")).unwrap();
        filled(MemoryShare::default()).unwrap().add(usize::MAX).unwrap();
    }

    #[test]
    fn a_reservation_of_any_size_fits_alone() {
        let folder = tempfile::tempdir().unwrap();
        let first = MemoryShare::new(folder.path().join("accounts"), "a", 100 << 10);
        first.reserve(usize::MAX).unwrap();
        assert!(first.fresh().reserve(usize::MAX).is_err());
        first.add(90 << 10).unwrap();
    }
}

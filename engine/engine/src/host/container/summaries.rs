//! `run/summaries.json`, a cache that saves `ps -a` from reading two files per stopped container.
//!
//! Only `ps` writes the cache, and nothing has to invalidate it. Like git's index, each entry holds
//! the inode number, size and change time of the files that it was made from, and is used only
//! while `stat` reports the same. These stamps are taken before the files are read, so a concurrent
//! change can only make an entry useless.
//!
//! The file is rewritten in place under `flock`, and nobody waits for that lock. A killed writer
//! leaves incomplete JSON, which counts as an empty cache.

use crate::container::{Container, Summary};
use crate::roots::Roots;
use kernel::time::now;
use nix::fcntl::{AtFlags, Flock, FlockArg};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use text::time::Nanos;

const VERSION: u32 = 1;
/// Minimum number of entries. Reading fewer containers takes less than a millisecond.
const ENTRIES_MIN: usize = 50;
/// Maximum number of entries. Further containers are read from their files each time.
const ENTRIES_MAX: usize = 16_384;
/// Maximum length of an entry's name, image and command together.
const TEXT_BYTES_MAX: usize = 2048;
/// Maximum size of the file, which is kept in memory. A typical entry has 400 bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Minimum age of a cached file. A younger one could change again and keep its change time, because
/// the kernel's file clock advances only every 1 to 10 ms.
const AGE_MIN: Nanos = 100_000_000;
/// Replaces [`AGE_MIN`] on file systems that store whole seconds.
const COARSE_AGE_MIN: Nanos = 2 * SECOND;
const SECOND: Nanos = 1_000_000_000;

/// The cache, opened for one listing of all containers.
pub(super) struct Summaries {
    path: PathBuf,
    /// `data/containers`, or `None` if there are too few containers to cache them.
    folder: Option<File>,
    /// The entries from the file that have not been asked for yet, by container id.
    stored: HashMap<String, Entry>,
    /// The entries that are known to be valid.
    current: Vec<Entry>,
    has_new_entries: bool,
}

/// The stamps of a container's `record.json` and `state.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamps([Stamp; 2]);

/// A file's inode number, size and change time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp(u64, i64, Nanos);

#[derive(Serialize, Deserialize)]
struct Entry(Stamps, Summary);

#[derive(Serialize, Deserialize)]
struct Document {
    version: u32,
    entries: Vec<Entry>,
}

impl Summaries {
    /// Opens the cache for a listing of `count` containers.
    pub(super) fn open(roots: &Roots, count: usize) -> Self {
        let path = roots.run.join("summaries.json");
        let folder = (count >= ENTRIES_MIN).then(|| File::open(roots.data.join("containers")).ok()).flatten();
        let entries = read(&path).unwrap_or_default();
        let stored = entries.into_iter().map(|entry| (entry.1.id.clone(), entry)).collect();
        Self { path, folder, stored, current: Vec::with_capacity(count), has_new_entries: false }
    }

    /// Returns the stamps of a container's files, if every later change is certain to alter them.
    pub(super) fn stamps(&self, id: &str) -> Option<Stamps> {
        let (folder, now) = (self.folder.as_ref()?, now());
        let stamp = |name: &str| {
            let file = nix::sys::stat::fstatat(folder, [id, name].concat().as_str(), AtFlags::empty()).ok()?;
            let (seconds, nanos) = (u64::try_from(file.st_ctime).ok()?, u64::try_from(file.st_ctime_nsec).ok()?);
            let changed = seconds.checked_mul(SECOND)?.checked_add(nanos)?;
            is_settled(changed, now).then_some(Stamp(file.st_ino, file.st_size, changed))
        };
        Some(Stamps([stamp("/record.json")?, stamp("/state.json")?]))
    }

    /// Returns the summary of a container, if it was made from files with these stamps.
    pub(super) fn get(&mut self, id: &str, stamps: Stamps) -> Option<&Summary> {
        self.stored.get(id).filter(|entry| entry.0 == stamps)?;
        self.current.push(self.stored.remove(id)?);
        self.current.last().map(|entry| &entry.1)
    }

    /// Adds the summary of a container that was loaded after `stamps` were taken.
    pub(super) fn insert(&mut self, stamps: Stamps, summary: Summary) {
        let bytes = summary.name.len() + summary.image.len() + summary.command.len();
        if bytes <= TEXT_BYTES_MAX && self.current.len() < ENTRIES_MAX {
            self.current.push(Entry(stamps, summary));
            self.has_new_entries = true;
        }
    }

    /// Saves the valid entries and drops the others. A failure only slows down the next listing.
    pub(super) fn save(self) {
        if self.current.len() < ENTRIES_MIN {
            fs::remove_file(&self.path).ok();
        } else if self.has_new_entries || !self.stored.is_empty() {
            write(&self.path, self.current).ok();
        }
    }
}

/// Returns true if the container's summary depends only on its files, and on no process.
pub(super) fn is_at_rest(container: &Container) -> bool {
    !container.monitored && !container.abandoned && !container.state.status.is_active()
}

/// Returns true if a change after `now` cannot get the time `changed`.
fn is_settled(changed: Nanos, now: Nanos) -> bool {
    let age_min = if changed.is_multiple_of(SECOND) { COARSE_AGE_MIN } else { AGE_MIN };
    changed.saturating_add(age_min) <= now
}

fn read(path: &Path) -> Option<Vec<Entry>> {
    let file = Flock::lock(File::open(path).ok()?, FlockArg::LockSharedNonblock).ok()?;
    let size = file.metadata().ok()?.len().min(FILE_BYTES_MAX);
    let mut text = String::with_capacity(usize::try_from(size).ok()?);
    (&*file).take(size).read_to_string(&mut text).ok()?;
    let document: Document = serde_json::from_str(&text).ok()?;
    (document.version == VERSION).then_some(document.entries)
}

fn write(path: &Path, entries: Vec<Entry>) -> io::Result<()> {
    let text = serde_json::to_vec(&Document { version: VERSION, entries })?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return fs::remove_file(path);
    }
    // Command lines may contain secrets.
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let mut file = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| error)?;
    file.set_len(0)?;
    file.write_all(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_could_change_within_its_timestamp_is_not_cached() {
        let (fine, coarse) = (7 * SECOND + 1, 7 * SECOND);
        assert!(!is_settled(fine, fine + 10_000_000) && is_settled(fine, fine + SECOND));
        assert!(!is_settled(coarse, coarse + SECOND) && is_settled(coarse, coarse + 2 * SECOND));
        assert!(!is_settled(fine, 0), "the clock was set back");
    }
}

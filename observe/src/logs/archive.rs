//! Moves the log files that rotation and removal have handed over into the archive.
//!
//! A plain file is deleted only after all its segments are on the disk, and a search ignores the
//! segments until then. An interrupted run therefore loses and repeats no line, and the next run
//! continues after the last complete segment.

use super::budget::{self, Budget, Usage};
use super::catalog;
use super::external;
use super::file::{self, LogFile};
use super::origin::Origin;
use super::segment::{self, Segment};
use engine::Engine;
use engine::observe::Kept;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use text::time::Nanos;

/// The unit in which file systems usually allocate space.
const DISK_BLOCK_BYTES: u64 = 4096;

/// The result of one run of [`Host::archive_logs`](crate::Host::archive_logs).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Archived {
    /// The number of log files that were compressed.
    pub files: u64,
    /// The size of those files before compression.
    pub raw_bytes: u64,
    /// The number of bytes that were deleted because of their age or the budget.
    pub deleted_bytes: u64,
    /// The size of the archive afterwards.
    pub archive_bytes: u64,
}

struct Archive {
    folder: PathBuf,
    budget: Budget,
    now: Nanos,
    /// The files that count against the budget: segments, and plain files that failed to compress.
    files: Vec<(PathBuf, Usage)>,
    /// The owners of removed containers by ID. They also apply to segments from before the removal.
    owners: BTreeMap<String, u64>,
    result: Archived,
}

pub(super) fn run(engine: &Engine, budget: Budget, now: Nanos) -> io::Result<Archived> {
    let folder = catalog::archive(engine);
    let mut segments = segment::list(&folder).map_err(failed("read", &folder))?;
    // Rotated files are older and come first. They are listed last, so that none is overlooked.
    let removed = engine.removed();
    let owner = |kept: &Kept| (kept.description.id.clone(), catalog::origin(kept).owner(Some(&kept.description.image)));
    let owners = removed.iter().map(owner).collect();
    let mut archive = Archive { folder, budget, now, files: Vec::new(), owners, result: Archived::default() };
    archive.delete_drafts();
    for segment in &segments {
        let owner = archive.owners.get(&segment.container).copied().unwrap_or(segment.owner);
        archive.count(segment.path(&archive.folder), owner, segment.newest);
    }
    archive.enforce();
    let mut failure = None;
    for kept in engine.rotated_logs() {
        if let Err(error) = kept.retire_if_idle(now) {
            failure.get_or_insert_with(|| failed("archive", &kept.folder)(error));
        }
    }
    let mut stuck = Vec::new();
    for kept in engine.rotated_logs().iter().chain(removed.iter().rev()) {
        let origin = catalog::origin(kept);
        for path in kept.log_files() {
            // Later files of a container wait for a failed one, which keeps them in order.
            let is_stuck = stuck.iter().any(|(_, other): &(_, Origin)| other.id == origin.id);
            let error = if is_stuck { None } else { archive.add(&origin, &path, &mut segments).err() };
            if is_stuck || error.is_some() {
                failure = failure.or_else(|| error.map(failed("archive", &path)));
                stuck.push((path, origin.clone()));
            }
        }
    }
    stuck.into_iter().for_each(|(path, origin)| archive.count(path, archive.owner(&origin), Nanos::MAX));
    archive.enforce();
    failure.map_or(Ok(archive.result), Err)
}

/// Deletes the segments of containers that no longer exist.
pub(super) fn delete_removed(engine: &Engine) {
    let folder = catalog::archive(engine);
    for segment in segment::list(&folder).unwrap_or_default() {
        let is_gone = engine.roots().container_data(&segment.container).try_exists().is_ok_and(|exists| !exists);
        if is_gone && segment.container.len() != external::ID_DIGITS {
            fs::remove_file(segment.path(&folder)).ok();
        }
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("failed to {action} {}: {error}", path.display()))
}

impl Archive {
    fn owner(&self, origin: &Origin) -> u64 {
        self.owners.get(&origin.id).copied().unwrap_or_else(|| origin.owner(None))
    }

    /// Deletes the unfinished segments of a run that was killed.
    fn delete_drafts(&self) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(kernel::file::is_draft) {
                fs::remove_file(entry.path()).ok();
            }
        }
    }

    /// Counts a file against the budget. Lines from the future age from the time of the file.
    fn count(&mut self, path: PathBuf, owner: u64, newest: Nanos) {
        let Ok(metadata) = fs::metadata(&path) else { return };
        let written = Nanos::try_from(metadata.mtime() + 1).unwrap_or(0).saturating_mul(1_000_000_000);
        let bytes = metadata.len().next_multiple_of(DISK_BLOCK_BYTES);
        self.result.archive_bytes += bytes;
        self.files.push((path, Usage { owner, time: newest.min(written), bytes }));
    }

    fn enforce(&mut self) {
        let usage: Vec<Usage> = self.files.iter().map(|(_, usage)| *usage).collect();
        let mut excess = budget::excess(&usage, self.budget, self.now);
        excess.sort_unstable();
        for at in excess.into_iter().rev() {
            let (path, Usage { bytes, .. }) = self.files.remove(at);
            if fs::remove_file(path).is_ok() {
                self.result.archive_bytes -= bytes;
                self.result.deleted_bytes += bytes;
            }
        }
    }

    /// Compresses a plain file and deletes it. `segments` are those that have been written so far.
    fn add(&mut self, origin: &Origin, path: &Path, segments: &mut Vec<Segment>) -> io::Result<()> {
        if let Some(described) = LogFile::plain(path, false, &mut file::buffer())? {
            // Create no parent, so that a deleted data directory stays deleted.
            if !self.folder.is_dir() {
                DirBuilder::new().mode(0o700).create(&self.folder)?;
            }
            let own = || segments.iter().filter(|segment| segment.container == origin.id);
            let mut last = own().rfind(|segment| segment.file == described.id).cloned().unwrap_or_else(|| Segment {
                container: origin.id.clone(),
                sequence: own().map(|segment| segment.sequence.saturating_add(1)).max().unwrap_or(0),
                file: described.id,
                owner: self.owner(origin),
                ..Segment::default()
            });
            let raw = File::open(path)?;
            while last.end < described.end {
                last = segment::write(&self.folder, origin, &raw, &last, described.end)?;
                self.count(last.path(&self.folder), last.owner, last.newest);
                segments.push(last.clone());
                if self.result.archive_bytes > self.budget.bytes {
                    self.enforce();
                }
            }
            self.result.files += 1;
            self.result.raw_bytes += described.end;
        }
        kernel::file::remove(path)
    }
}

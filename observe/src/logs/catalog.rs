//! Lists the files of each container's log, wherever they are at the moment.
//!
//! A file moves in one direction: from the current log to higher numbers, then to the directories
//! of rotated logs or removed containers, then into the archive. The listing takes no lock, but
//! looks in that order. It may therefore see a moving file twice, and never misses one.

use super::file::{self, LogFile, Place};
use super::listings::{Current, Listings};
use super::origin::Origin;
use super::segment::{FileId, Index, Segment};
use engine::Engine;
use engine::host::log::{numbered, was_set_back};
use engine::observe::Kept;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use text::time::Nanos;

/// Maximum number of warnings in an answer. One broken disk would cause thousands.
const WARNINGS_MAX: usize = 10;
/// Maximum number of numbered files that are looked for, whatever `max-file` says.
const NUMBERED_MAX: u32 = 1_000;
/// Number of times that a read looks for a file that has moved.
const ATTEMPTS_MAX: usize = 8;

/// The log of one container.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    pub(super) origin: Origin,
    /// True if the container has not been removed, or if a route or a sender has an open file.
    pub(super) exists: bool,
    /// True if the container exists and the clock was never set back while it wrote.
    is_sorted: bool,
    /// The files, oldest first.
    pub(super) files: Vec<LogFile>,
    /// The number of files at the end of `files` that the container has not handed over.
    pub(super) own_files: usize,
    /// The time up to which rotation deleted files that it could not hand over, or 0.
    pub(super) lost_until: Nanos,
}

/// Messages for the user, limited in number.
#[derive(Debug, Default)]
pub(super) struct Warnings(pub(super) Vec<String>);

impl Warnings {
    pub(super) fn push(&mut self, warning: String) {
        if self.0.len() < WARNINGS_MAX && !self.0.contains(&warning) {
            self.0.push(warning);
        }
    }

    pub(super) fn failed(&mut self, container: &str, cause: &dyn Display) {
        self.push(format!("failed to read the log of {container}: {cause}"));
    }
}

/// Selects the logs to list.
pub(super) struct Selection<'a> {
    /// The name of this node.
    pub(super) node: &'a str,
    pub(super) container: &'a dyn Fn(&Origin) -> bool,
    /// A container that is only in the archive is listed if this accepts one of its segments.
    pub(super) segment: &'a dyn Fn(&Segment) -> bool,
}

/// Returns the directory of the archive.
pub(crate) fn archive(engine: &Engine) -> PathBuf {
    engine.observe_folder().join("logs")
}

/// Returns the container that has handed over `kept`.
pub(super) fn origin(kept: &Kept) -> Origin {
    Origin::new(&kept.description.id, &kept.description.name, &kept.description.labels)
}

/// Lists the selected logs.
pub(super) fn list(engine: &Engine, selection: &Selection<'_>, warnings: &mut Warnings) -> Vec<Log> {
    list_again(engine, &mut Listings::default(), selection, warnings)
}

/// Lists the selected logs, and reads only what has changed since `known` was last used.
pub(super) fn list_again(
    engine: &Engine,
    known: &mut Listings,
    selection: &Selection<'_>,
    warnings: &mut Warnings,
) -> Vec<Log> {
    let mut ids = engine.ids().unwrap_or_else(|error| {
        warnings.push(error.to_string());
        Vec::new()
    });
    ids.sort_unstable();
    known.retain(&ids);
    Listing { selection, warnings, logs: BTreeMap::new(), buffer: file::buffer() }.run(engine, known, &ids)
}

struct Listing<'a> {
    selection: &'a Selection<'a>,
    warnings: &'a mut Warnings,
    /// The logs by container ID, with their files newest first. `None` if it is not selected.
    logs: BTreeMap<String, Option<Log>>,
    buffer: Vec<u8>,
}

impl Listing<'_> {
    fn run(mut self, engine: &Engine, known: &mut Listings, ids: &[String]) -> Vec<Log> {
        for id in ids {
            match known.container(engine, id) {
                Ok(Some(current)) => self.add_container(current),
                Ok(None) | Err(engine::EngineError::NoSuchContainer { .. }) => {}
                Err(error) => self.warnings.failed(id, &error),
            }
        }
        known.removed(engine).iter().for_each(|kept| self.add_kept(kept));
        engine.rotated_logs().iter().for_each(|kept| self.add_kept(kept));
        let folder = archive(engine);
        match known.segments(&folder) {
            Ok(all) => all.chunk_by(|a, b| a.container == b.container).for_each(|own| self.add_archived(&folder, own)),
            Err(error) => self.warnings.push(format!("failed to read {}: {error}", folder.display())),
        }
        let mut logs: Vec<Log> = self.logs.into_values().flatten().collect();
        logs.iter_mut().for_each(|log| log.files.reverse());
        logs
    }

    /// Returns the log of a container if it is selected. The first description of it counts.
    fn log(&mut self, origin: Origin) -> Option<&mut Log> {
        let origin = Origin { node: self.selection.node.to_owned(), ..origin };
        let entry = self.logs.entry(origin.id.clone());
        entry.or_insert_with(|| (self.selection.container)(&origin).then(|| Log { origin, ..Log::default() })).as_mut()
    }

    fn add_container(&mut self, Current { origin, path, max_file }: &Current) {
        let Some(log) = self.log(origin.clone()) else { return };
        (log.exists, log.is_sorted) = (true, !was_set_back(path));
        self.add_plain(&origin.id, path);
        (1..NUMBERED_MAX.min(*max_file)).for_each(|number| self.add_plain(&origin.id, &numbered(path, number)));
        if let Some(Some(log)) = self.logs.get_mut(&origin.id) {
            log.own_files = log.files.len();
        }
    }

    fn add_kept(&mut self, kept: &Kept) {
        if let Some(current) = kept.current_file()
            && let Some(log) = self.log(origin(kept))
        {
            (log.exists, log.is_sorted, log.own_files) = (true, true, 1);
            self.add_plain(&kept.description.id, &current);
        }
        let paths = kept.log_files();
        let lost_until = kept.description.lost_until;
        if (!paths.is_empty() || lost_until > 0)
            && let Some(log) = self.log(origin(kept))
        {
            log.lost_until = log.lost_until.max(lost_until);
            paths.iter().rev().for_each(|path| self.add_plain(&kept.description.id, path));
        }
    }

    fn add_plain(&mut self, id: &str, path: &Path) {
        let Some(Some(log)) = self.logs.get_mut(id) else { return };
        match LogFile::plain(path, log.is_sorted, &mut self.buffer) {
            Ok(file) => file.into_iter().for_each(|file| log.add(file)),
            Err(error) => self.warnings.failed(&log.origin.name, &error),
        }
    }

    fn add_archived(&mut self, folder: &Path, segments: &[Segment]) {
        let Some(last) = segments.last() else { return };
        if !self.logs.contains_key(&last.container) && segments.iter().any(self.selection.segment) {
            let read = |segment: &Segment| Index::read(&File::open(segment.path(folder))?);
            match segments.iter().rev().find_map(|segment| read(segment).ok()).map_or_else(|| read(last), Ok) {
                Ok(index) => drop(self.log(index.origin)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => self.warnings.failed(&last.container, &error),
            }
        }
        if let Some(Some(log)) = self.logs.get_mut(&last.container) {
            let files = segments.chunk_by(|a, b| a.file == b.file).rev();
            files.filter_map(|own| LogFile::archived(folder, own)).for_each(|file| log.add(file));
        }
    }
}

impl Log {
    /// Adds an older file. A file that is seen again takes its later place in the order. A plain
    /// file stays plain, because it is deleted only after all its segments are written.
    fn add(&mut self, file: LogFile) {
        let seen = self.files.iter().position(|seen| seen.id == file.id).map(|at| self.files.remove(at));
        let is_plain = |file: &LogFile| matches!(file.place, Place::Plain { .. });
        self.files.push(seen.filter(|seen| is_plain(seen) && !is_plain(&file) && seen.end >= file.end).unwrap_or(file));
    }

    /// Returns a number for the file at `index` that orders lines of equal time.
    pub(super) fn rank(&self, index: usize) -> u64 {
        let first = self.files[index].id.first;
        first.saturating_add(self.files[..index].iter().filter(|file| file.id.first == first).count() as u64)
    }

    /// Calls `read` with the file at `index`, and looks for the file again if it has moved.
    pub(super) fn read<T>(
        &mut self,
        engine: &Engine,
        index: usize,
        mut read: impl FnMut(&LogFile) -> io::Result<T>,
    ) -> io::Result<T> {
        for _ in 0..ATTEMPTS_MAX {
            match read(&self.files[index]) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => return result,
            }
            if !self.relocate(engine).contains(&self.files[index].id) {
                break;
            }
        }
        Err(io::Error::other("rotation or the archive's budget deleted some lines before they were read"))
    }

    /// Updates the places of the files, and returns the files that still exist.
    fn relocate(&mut self, engine: &Engine) -> Vec<FileId> {
        let id = self.origin.id.clone();
        let selection =
            Selection { node: "", container: &|origin| origin.id == id, segment: &|segment| segment.container == id };
        let warnings = &mut Warnings::default();
        let listing = Listing { selection: &selection, warnings, logs: BTreeMap::new(), buffer: file::buffer() };
        let found =
            listing.run(engine, &mut Listings::default(), std::slice::from_ref(&id)).pop().unwrap_or_default().files;
        for file in &mut self.files {
            if let Some(moved) = found.iter().find(|moved| moved.id == file.id) {
                file.place = moved.place.clone();
            }
        }
        found.iter().map(|file| file.id).collect()
    }
}

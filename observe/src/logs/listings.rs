//! Remembers what was read from directories and records until they change.
//!
//! A follower lists all logs four times a second, and usually nothing has changed.

use super::origin::Origin;
use super::segment::{self, Segment};
use engine::observe::Kept;
use engine::{Engine, EngineError};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The time of a file is coarse, so a file that changed more recently can change again unnoticed.
const SETTLED: Duration = Duration::from_secs(2);

/// The remembered listings of one host. Each method returns what a new listing would.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    containers: BTreeMap<String, Cached<Option<Current>>>,
    removed: Cached<Vec<Kept>>,
    segments: Cached<Vec<Segment>>,
}

/// The log of a container that exists.
#[derive(Debug)]
pub(super) struct Current {
    pub(super) origin: Origin,
    pub(super) path: PathBuf,
    pub(super) max_file: u32,
}

#[derive(Debug, Default)]
struct Cached<T> {
    /// The inode and time of each file that `value` was read from, if all of them had settled.
    stamps: Option<Vec<(u64, SystemTime)>>,
    value: T,
}

impl<T> Cached<T> {
    /// Returns the value, and calls `read` for a new one if one of `paths` may have changed.
    fn get<E>(&mut self, paths: &[&Path], read: impl FnOnce() -> Result<T, E>) -> Result<&T, E> {
        let stamp = |path: &&Path| {
            let metadata = path.metadata().ok()?;
            let time = metadata.modified().ok()?;
            (time.elapsed().unwrap_or_else(|ahead| ahead.duration()) > SETTLED).then_some((metadata.ino(), time))
        };
        let stamps: Option<Vec<_>> = paths.iter().map(stamp).collect();
        if stamps.is_none() || stamps != self.stamps {
            *self = Self { value: read()?, stamps };
        }
        Ok(&self.value)
    }
}

impl Listings {
    /// Forgets all containers except those with the sorted `ids`.
    pub(super) fn retain(&mut self, ids: &[String]) {
        self.containers.retain(|id, _| ids.binary_search(id).is_ok());
    }

    /// Returns the log of a container, unless its driver writes no file.
    pub(super) fn container(&mut self, engine: &Engine, id: &str) -> Result<Option<&Current>, EngineError> {
        let read = || {
            let container = engine.load(id)?;
            let config = &container.record.config;
            let origin = Origin::new(id, container.name(), &config.labels);
            let max_file = config.logging.max_file();
            Ok(engine::log::file(&config.logging, &container.data).map(|path| Current { origin, path, max_file }))
        };
        let record = engine.roots().container_data(id).join("record.json");
        self.containers.entry(id.to_owned()).or_default().get(&[&record], read).map(Option::as_ref)
    }

    /// Returns the removed containers that may have plain log files or have lost lines.
    pub(super) fn removed(&mut self, engine: &Engine) -> &[Kept] {
        // A removal hands over its files first, and then deletes the container's directory.
        let matters = |kept: &Kept| {
            kept.description.lost_until > 0
                || engine.roots().container_data(&kept.description.id).exists()
                || !kept.log_files().is_empty()
        };
        let read = || Ok::<_, Infallible>(engine.removed().into_iter().filter(matters).collect());
        let Ok(removed) = self.removed.get(&[&engine.removed_folder(), &engine.roots().data.join("containers")], read);
        removed
    }

    /// Returns the segments of the archive in `folder`.
    pub(super) fn segments(&mut self, folder: &Path) -> io::Result<&Vec<Segment>> {
        self.segments.get(&[folder], || segment::list(folder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};

    #[test]
    fn a_directory_is_read_again_only_if_it_may_have_changed() {
        let folder = tempfile::tempdir().unwrap();
        let mut cached = Cached::default();
        let mut get = |new: u8| *cached.get(&[folder.path()], || Ok::<_, Infallible>(new)).unwrap();
        File::open(folder.path()).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!([get(1), get(2)], [1, 1]);
        fs::write(folder.path().join("new"), "").unwrap();
        assert_eq!(get(3), 3);
    }
}

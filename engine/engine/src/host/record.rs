//! Loads and saves `record.json` and `state.json` in `data/containers/ID/`.

use crate::container::record::{Record, State};
use kernel::file::{self, FileError, Unsynced};
use nix::fcntl::{Flock, FlockArg};
use std::fs;
use std::io;
use std::path::Path;

/// Fallback state file in the container's in-memory run directory, for a full or read-only disk.
pub const UNSAVED: &str = "unsaved-state.json";

impl Record {
    /// Reads `record.json`. An empty file is missing or malformed, as [`is_recorded`] decides.
    pub fn load(path: &Path) -> Result<Box<Self>, FileError> {
        match file::load(path) {
            Err(FileError::Malformed { .. }) if !path.parent().is_some_and(is_recorded) => {
                Err(FileError::io("read", path)(io::Error::new(io::ErrorKind::NotFound, "the file is empty")))
            }
            loaded => loaded,
        }
    }
}

impl State {
    /// Writes `state.json` in the directory `data`. If that disk is full or read-only, saves the
    /// state in the run directory instead. Otherwise an exited container would stay recorded as
    /// running, as if its monitor process had been killed.
    pub fn save(&self, data: &Path, run: &Path) -> Result<(), FileError> {
        self.save_with(data, run, None)
    }

    /// Like [`Self::save`], but without syncs if there is a reason.
    pub(crate) fn save_with(&self, data: &Path, run: &Path, reason: Option<Unsynced>) -> Result<(), FileError> {
        let unsaved = run.join(UNSAVED);
        let path = data.join("state.json");
        match reason.map_or_else(|| file::save(&path, self), |reason| file::save_unsynced(&path, self, reason)) {
            Ok(()) => {
                if unsaved.exists() {
                    fs::remove_file(unsaved).ok();
                }
                Ok(())
            }
            Err(error) if error.is_full() || error.is_read_only() => {
                file::save_unsynced(&unsaved, self, Unsynced::UntilReboot).map_err(|_| error)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the latest state, preferring the [`UNSAVED`] fallback file.
    pub fn load(data: &Path, run: &Path) -> Result<Self, FileError> {
        file::load(&run.join(UNSAVED)).or_else(|_| file::load(&data.join("state.json")))
    }
}

/// Returns true if a container's data directory has a `record.json`. A power failure can empty the
/// record of a one-off container, which then counts as removed. An empty record of a container that
/// has started since the boot is damaged instead. A record that cannot be accessed counts as
/// present, because callers delete what has none.
pub fn is_recorded(folder: &Path) -> bool {
    let is_of_this_boot = |state: State| kernel::boot::id() == Some(state.boot_id.as_str());
    let has_started = || file::load::<State>(&folder.join("state.json")).is_ok_and(is_of_this_boot);
    match fs::metadata(folder.join("record.json")) {
        Ok(record) => record.len() > 0 || has_started(),
        Err(error) => !file::is_missing(&error),
    }
}

/// Returns true if the data directory belongs to a container that exists or is being created, and
/// false for leftovers of a killed command.
pub fn container_exists(folder: &Path) -> bool {
    if is_recorded(folder) {
        return true;
    }
    match fs::File::open(folder.join("lock")) {
        Ok(lock) => Flock::lock(lock, FlockArg::LockExclusiveNonblock).is_err(),
        Err(error) => !file::is_missing(&error),
    }
}

//! File locks between the builds of a host: one for each step that is being made, and job slots.
//!
//! A thread takes at most one step lock and then at most one slot, so the waits cannot form a
//! cycle. The kernel releases the locks of a killed build.

use crate::error::BuildError;
use crate::progress::Cancel;
use oci::Digest;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The least default of `--jobs`. Many steps wait for the network, so a core can serve two.
const JOBS_MIN: usize = 4;
/// The pause between attempts to take a busy lock. A blocking `flock` could not be cancelled.
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// The lock files in `run/build`.
#[derive(Debug)]
pub(super) struct Locks {
    folder: PathBuf,
}

/// An exclusive lock on a file that exists only while it is locked.
#[derive(Debug)]
pub(super) struct Lock {
    pub(super) file: File,
    /// The file to remove on drop.
    path: Option<PathBuf>,
}

impl Locks {
    pub(super) fn new(roots: &engine::Roots) -> Self {
        Self { folder: roots.run.join("build") }
    }

    /// Takes the lock of a step. It calls `on_wait` once if another thread or build has it.
    pub(super) fn step(&self, key: &Digest, cancel: &Cancel, on_wait: impl FnOnce()) -> Result<Lock, BuildError> {
        let path = self.folder.join("steps").join(key.hex());
        wait(cancel, on_wait, || Lock::try_take(&path))
    }

    /// Takes one of the first `count` slots. It prefers the last, which builds with a smaller
    /// `--jobs` cannot use.
    pub(super) fn slot(&self, count: usize, cancel: &Cancel, on_wait: impl FnOnce()) -> Result<Lock, BuildError> {
        let path = |slot: usize| self.folder.join("slots").join(slot.to_string());
        wait(cancel, on_wait, || (0..count).rev().find_map(|slot| Lock::try_take(&path(slot)).transpose()).transpose())
    }

    /// Removes the lock files of killed builds.
    pub(super) fn sweep(&self) {
        for folder in ["steps", "slots"] {
            for file in fs::read_dir(self.folder.join(folder)).into_iter().flatten().flatten() {
                drop(Lock::try_take(&file.path()));
            }
        }
    }
}

fn wait(
    cancel: &Cancel,
    on_wait: impl FnOnce(),
    attempt: impl Fn() -> io::Result<Option<Lock>>,
) -> Result<Lock, BuildError> {
    let mut on_wait = Some(on_wait);
    while !cancel.is_cancelled() {
        if let Some(lock) = attempt().map_err(BuildError::failed("take a lock for the step"))? {
            return Ok(lock);
        }
        if let Some(on_wait) = on_wait.take() {
            on_wait();
        }
        std::thread::sleep(RETRY_AFTER);
    }
    Err(BuildError::Cancelled)
}

impl Lock {
    /// Creates and locks the file and its folder. Returns `None` if somebody else has the lock.
    pub(super) fn try_take(path: &Path) -> io::Result<Option<Self>> {
        let open = || File::options().create(true).read(true).append(true).open(path);
        loop {
            let file = with_folder(path, open)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(error)) => return Err(error),
            }
            // The previous holder may have removed the file between the two calls above.
            if file.metadata()?.nlink() > 0 {
                return Ok(Some(Self { file, path: Some(path.to_owned()) }));
            }
        }
    }

    /// Unlocks the file but leaves it, as a killed build does.
    pub(super) fn abandon(mut self) {
        self.path = None;
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // A file that stays is reused by the next holder.
        let _ = self.path.as_ref().map(fs::remove_file);
    }
}

/// Calls `create`, and again after making the folder of `path` if that was missing.
pub(super) fn with_folder<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(path.parent().unwrap_or(path))?;
            create()
        }
        other => other,
    }
}

/// Returns the default number of steps that run at once on this host.
pub(super) fn default_jobs() -> usize {
    std::thread::available_parallelism().map_or(0, |cores| 2 * cores.get()).max(JOBS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_for_a_slot_ends_with_a_free_slot_or_a_cancellation() {
        let folder = tempfile::tempdir().unwrap();
        let locks = Locks { folder: folder.path().to_owned() };
        let cancel = Cancel::default();
        let take = || locks.slot(2, &cancel, || panic!("a slot is free")).unwrap();
        let first = take();
        let second = take();
        let third = locks.slot(2, &cancel, || drop(first)).unwrap();
        assert!(matches!(locks.slot(2, &cancel, || cancel.cancel()), Err(BuildError::Cancelled)));
        drop((second, third));
        assert_eq!(fs::read_dir(folder.path().join("slots")).unwrap().count(), 0);
    }
}

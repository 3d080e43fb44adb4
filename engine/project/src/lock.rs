//! The lock that keeps two commands from changing one project at the same time.
//!
//! It is not held while waiting for dependencies, so that `down` can end an `up` that hangs.

use crate::error::Error;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// An exclusive lock on the file `compose/PROJECT.lock` in the run directory. Dropping it deletes
/// the file.
#[derive(Debug)]
pub(crate) struct ProjectLock {
    path: PathBuf,
    _file: File,
}

impl ProjectLock {
    /// Waits for the lock of `project`, which must be a valid project name.
    pub(crate) fn take(run: &Path, project: &str) -> Result<Self, Error> {
        let folder = run.join("compose");
        let path = folder.join(format!("{project}.lock"));
        let take = || -> io::Result<File> {
            fs::create_dir_all(&folder)?;
            loop {
                let file = File::create(&path)?;
                file.lock()?;
                // The previous holder may have deleted the file while we waited. Other commands
                // would then lock a new file at the same path, so retry if ours is deleted.
                if file.metadata()?.nlink() > 0 {
                    return Ok(file);
                }
            }
        };
        let file = take().map_err(|error| Error::from(error).context(format!("failed to lock {}", path.display())))?;
        Ok(Self { path, _file: file })
    }
}

impl Drop for ProjectLock {
    fn drop(&mut self) {
        // A file that remains is harmless: the next command locks and deletes it.
        fs::remove_file(&self.path).ok();
    }
}

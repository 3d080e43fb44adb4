//! Remembers the repositories that a host has written to, so that no new one takes their place.
//!
//! `data/repository-identities` has one file for each folder or bucket. A folder is recognized by
//! the mount point of its disk, so several disks can take turns there.

use crate::{Error, ErrorKind, Target};
use engine::host::roots::mount_point;
use engine::volume::identity::is_unmounted;
use kernel::file::{self, FileError};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    version: u32,
    target: String,
    mount: Option<PathBuf>,
}

/// The memory of one target. Load it before the target is read, because another backup may be
/// creating the repository.
#[derive(Debug, Clone)]
pub struct Identity {
    path: PathBuf,
    target: Target,
    known: Option<Record>,
}

impl Identity {
    /// Returns the folder in which a host keeps the identities.
    pub fn folder(roots: &engine::Roots) -> PathBuf {
        roots.data.join("repository-identities")
    }

    fn path(folder: &Path, target: &Target) -> PathBuf {
        folder.join(format!("{:016x}", text::hash::fnv64(target.to_string().bytes())))
    }

    /// Deletes the identity of `target` from `folder`, so that its repository is not missed.
    pub fn forget(folder: &Path, target: &Target) -> io::Result<()> {
        match std::fs::remove_file(Self::path(folder, target)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Reads the identity of `target` from `folder`. The target may be new.
    pub fn load(folder: &Path, target: &Target) -> Result<Self, Error> {
        let path = Self::path(folder, target);
        let known = match file::load::<Record>(&path) {
            Ok(known) => Some(known).filter(|known| known.version == VERSION),
            Err(error) if error.is_missing() || matches!(error, FileError::Malformed { .. }) => None,
            Err(error) => return Err(Error::failed("read the identity of the repository", &error)),
        };
        Ok(Self { path, target: target.clone(), known })
    }

    /// Fails if the target had a repository, and now lacks it or its disk.
    pub fn check(&self, has_repository: bool) -> Result<(), Error> {
        let Some(known) = &self.known else { return Ok(()) };
        let cause = match (&known.mount, self.mount()) {
            (Some(before), Some(now)) if is_unmounted(before, &now) => {
                format!("the disk at {} is not mounted; mount it", before.display())
            }
            _ if has_repository => return Ok(()),
            _ => "its repository has vanished; bring it back".to_owned(),
        };
        let host = kernel::machine::hostname();
        let message = format!("{cause}, or go on without its snapshots: on {host}, run `rm {}`", self.path.display());
        Err(Error::new(ErrorKind::Vanished, message))
    }

    /// Records that the target has a repository.
    pub fn remember(&self) -> Result<(), Error> {
        let record = Record { version: VERSION, target: self.target.to_string(), mount: self.mount() };
        if self.known.as_ref() == Some(&record) {
            return Ok(());
        }
        let write = || -> io::Result<()> {
            // A data directory that was deleted stays deleted.
            if let Some(folder) = self.path.parent().filter(|folder| std::fs::create_dir(folder).is_ok()) {
                folder.parent().map_or(Ok(()), file::sync_folder)?;
            }
            file::replace(&self.path, &serde_json::to_vec(&record)?)
        };
        write().map_err(|error| Error::failed(format!("remember the repository in {}", self.path.display()), &error))
    }

    fn mount(&self) -> Option<PathBuf> {
        match &self.target {
            Target::Directory(path) => mount_point(path),
            Target::S3(_) | Target::Socket { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_below_the_mount_point_does_not_pass_for_that_on_the_disk() {
        let scratch = tempfile::tempdir().unwrap();
        let place = scratch.path().canonicalize().unwrap().join("disk");
        let mut identity = Identity::load(scratch.path(), &Target::Directory(place.clone())).unwrap();
        assert_eq!(identity.check(false), Ok(()));
        identity.known = Some(Record { version: VERSION, target: String::new(), mount: Some(place) });
        assert!(identity.check(true).unwrap_err().message.contains("disk is not mounted"));
    }
}

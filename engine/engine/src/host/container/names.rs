//! The on-disk registry of container names.
//!
//! Each name is a file `data/names/NAME` that contains a container id and is created atomically. A
//! name is stale, and can be reused, if that container has no `record.json` and is not locked by a
//! command that is still creating it.

use crate::container::record::Record;
use crate::host::record::container_exists;
use kernel::file::{self, FileError};
use nix::fcntl::FlockArg;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Lock file that is held while the name of a container that no longer exists is removed or given
/// to a new container.
const TAKEOVER: &str = "#takeover.lock";

/// The registry of container names in one data directory.
#[derive(Debug, Clone)]
pub(crate) struct Names {
    folder: PathBuf,
    containers: PathBuf,
}

/// The result of claiming a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The claim succeeded.
    Ours,
    /// The name belongs to the container with this id.
    Taken(String),
}

impl Names {
    /// Returns the registry in the data directory `data`.
    pub(crate) fn below(data: &Path) -> Self {
        Self { folder: data.join("names"), containers: data.join("containers") }
    }

    /// Tries to claim `name` for the container `id`.
    pub(crate) fn claim(&self, name: &str, id: &str) -> Result<Claim, FileError> {
        fs::create_dir_all(&self.folder).map_err(FileError::io("create", &self.folder))?;
        let path = self.folder.join(name);
        // Write the container id to a temporary file and hard-link that into place, so that other
        // commands never see an empty name file.
        let temporary = self.folder.join(format!("#{id}"));
        fs::File::create(&temporary)
            .and_then(|mut file| file.write_all(id.as_bytes()))
            .map_err(FileError::io("write", &temporary))?;
        let claim = self.link(&temporary, &path, name);
        fs::remove_file(&temporary).ok();
        claim.map_err(FileError::io("claim the name", &path))
    }

    fn link(&self, temporary: &Path, path: &Path, name: &str) -> io::Result<Claim> {
        let is_taken =
            |result: &io::Result<()>| matches!(result, Err(error) if error.kind() == io::ErrorKind::AlreadyExists);
        let first = fs::hard_link(temporary, path);
        if !is_taken(&first) {
            return first.map(|()| Claim::Ours);
        }
        // The name is already registered, but possibly to a container that no longer exists. Take a
        // lock before replacing such a stale name file. Without the lock, two commands could both
        // find it stale, and the second would delete the file that the first has just created.
        let lock = fs::File::create(self.folder.join(TAKEOVER))?;
        let _lock = kernel::file::flock(lock, FlockArg::LockExclusive)?;
        loop {
            match self.holder(name).map_err(io::Error::other)? {
                Some(holder) if self.is_alive(&holder) => return Ok(Claim::Taken(holder)),
                Some(_) => kernel::file::remove(path)?,
                None => {}
            }
            let again = fs::hard_link(temporary, path);
            if !is_taken(&again) {
                return again.map(|()| Claim::Ours);
            }
        }
    }

    /// Removes temporary files and stale names left by killed commands.
    pub(crate) fn sweep(&self) -> Result<(), FileError> {
        let Ok(entries) = fs::read_dir(&self.folder) else { return Ok(()) };
        for entry in entries.flatten() {
            let file = entry.file_name();
            if let Some(name) = file.to_str().filter(|name| !name.starts_with('#')) {
                self.sweep_name(name)?;
                continue;
            }
            let Some(id) = file.to_str().and_then(|name| name.strip_prefix('#')).filter(|id| !id.is_empty()) else {
                continue;
            };
            if file.as_encoded_bytes() != TAKEOVER.as_bytes() && !self.is_alive(id) {
                fs::remove_file(entry.path()).map_err(FileError::io("remove", &entry.path()))?;
            }
        }
        Ok(())
    }

    fn sweep_name(&self, name: &str) -> Result<(), FileError> {
        let is_dead = || self.holder(name).map(|holder| holder.is_some_and(|id| !self.is_alive(&id)));
        if !is_dead()? {
            return Ok(());
        }
        let path = self.folder.join(name);
        let remove = || -> io::Result<()> {
            // The name looked stale. Take the lock and check again before removing it, because a
            // new container may have claimed the name in the meantime.
            let lock = fs::File::create(self.folder.join(TAKEOVER))?;
            let _lock = kernel::file::flock(lock, FlockArg::LockExclusive)?;
            match is_dead().map_err(io::Error::other)? {
                true => fs::remove_file(&path),
                false => Ok(()),
            }
        };
        remove().map_err(FileError::io("remove", &path))
    }

    /// Releases `name` if it belongs to the container `id`.
    pub(crate) fn release(&self, name: &str, id: &str) -> Result<(), FileError> {
        if self.holder(name)?.as_deref() == Some(id) {
            let path = self.folder.join(name);
            kernel::file::remove(&path).map_err(FileError::io("remove", &path))?;
        }
        Ok(())
    }

    /// Returns the id of the container with this name.
    pub(crate) fn holder(&self, name: &str) -> Result<Option<String>, FileError> {
        let path = self.folder.join(name);
        match fs::read_to_string(&path) {
            Ok(id) if id.is_empty() => Ok(Some(self.repair(name).unwrap_or_default())),
            Ok(id) => Ok(Some(id.trim().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FileError::io("read", &path)(error)),
        }
    }

    /// Makes the claim of `name`, and all earlier releases, survive a power failure.
    pub(crate) fn sync(&self, name: &str) -> Result<(), FileError> {
        file::sync(&self.folder.join(name))?;
        file::sync(&self.folder)
    }

    /// Refills a name file that a power failure has emptied, and returns the id of its container.
    fn repair(&self, name: &str) -> Option<String> {
        let mut file = fs::File::options().write(true).open(self.folder.join(name)).ok()?;
        let folders = fs::read_dir(&self.containers).ok()?.flatten();
        let mut records = folders.filter_map(|folder| Record::load(&folder.path().join("record.json")).ok());
        let id = records.find(|record| record.name == name)?.id;
        // If the disk is full, the next lookup searches again.
        file.write_all(id.as_bytes()).ok();
        Some(id)
    }

    fn is_alive(&self, id: &str) -> bool {
        container_exists(&self.containers.join(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_holder_until_its_container_is_gone() {
        let data = std::env::temp_dir().join(format!("shoal-names-{}", std::process::id()));
        let names = Names::below(&data);
        fs::create_dir_all(data.join("containers/one")).unwrap();
        fs::write(data.join("containers/one/record.json"), "{}").unwrap();
        assert_eq!(names.claim("web", "one").unwrap(), Claim::Ours);
        assert_eq!(names.claim("web", "two").unwrap(), Claim::Taken("one".into()));
        fs::remove_dir_all(data.join("containers/one")).unwrap();
        assert_eq!(names.claim("web", "two").unwrap(), Claim::Ours);
        names.release("web", "one").unwrap();
        assert_eq!(names.holder("web").unwrap().as_deref(), Some("two"));
        fs::remove_dir_all(&data).unwrap();
    }

    #[test]
    fn exactly_one_concurrent_claim_wins_a_stale_name() {
        let data = std::env::temp_dir().join(format!("shoal-names-race-{}", std::process::id()));
        for round in 0..50 {
            let names = Names::below(&data);
            fs::create_dir_all(data.join("names")).unwrap();
            fs::write(data.join("names/web"), "dead").unwrap();
            let won: Vec<Claim> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..4)
                    .map(|number| {
                        let names = names.clone();
                        let data = data.clone();
                        scope.spawn(move || {
                            let id = format!("{round}-{number}");
                            fs::create_dir_all(data.join("containers").join(&id)).unwrap();
                            fs::write(data.join("containers").join(&id).join("record.json"), "{}").unwrap();
                            names.claim("web", &id).unwrap()
                        })
                    })
                    .collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).collect()
            });
            assert_eq!(won.iter().filter(|claim| **claim == Claim::Ours).count(), 1, "{won:?}");
            fs::remove_dir_all(&data).unwrap();
        }
    }

    #[test]
    fn sweep_removes_only_stale_files() {
        let data = std::env::temp_dir().join(format!("shoal-names-sweep-{}", std::process::id()));
        let names = Names::below(&data);
        fs::create_dir_all(data.join("names")).unwrap();
        fs::create_dir_all(data.join("containers/one")).unwrap();
        fs::write(data.join("containers/one/record.json"), "{}").unwrap();
        for file in ["#one", "#dead", "web"] {
            fs::write(data.join("names").join(file), "one").unwrap();
        }
        names.sweep().unwrap();
        assert!(data.join("names/#one").exists() && data.join("names/web").exists());
        assert!(!data.join("names/#dead").exists());
        fs::remove_dir_all(&data).unwrap();
    }
}

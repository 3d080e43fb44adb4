//! Keeps copies of a remote client's secret and config files while containers mount them.
//!
//! A copy is named after the digest of its content, so a changed file changes the container's
//! configuration. A command holds a shared lock on each copy that it uses. After every remote
//! command, the server removes the copies that are neither locked nor part of a container.

use super::caller;
use engine::{Engine, Roots};
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The directory of the copies, below the data directory. Only its owner can enter it.
const FOLDER: &str = "client-files";
/// The mode of a copy. As in a service, every user in the container can read a secret.
const MODE: u32 = 0o444;
/// Maximum number of attempts to store a copy that other commands keep removing.
const ATTEMPTS_MAX: usize = 8;

/// The copies that this process has locked. They stay locked until it exits.
static LOCKED: Mutex<Vec<(PathBuf, File)>> = Mutex::new(Vec::new());

/// Returns a path on this host at which containers can mount the user's file `path`.
pub(crate) fn mountable(path: &Path) -> io::Result<PathBuf> {
    let Some(session) = caller::session() else { return std::path::absolute(path) };
    let mut content = Vec::new();
    caller::open(path)?.read_to_end(&mut content)?;
    let folder = Roots::from_option(session.request.root.as_deref())?.data.join(FOLDER);
    let copy = folder.join(oci::Digest::sha256(&content).hex());
    let mut locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
    if !locked.iter().any(|(known, _)| *known == copy) {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        locked.push((copy.clone(), store(&folder, &copy, &content)?));
    }
    Ok(copy)
}

/// Creates `copy` unless it exists, and returns it with a shared lock.
fn store(folder: &Path, copy: &Path, content: &[u8]) -> io::Result<File> {
    for _ in 0..ATTEMPTS_MAX {
        if let Ok(file) = File::open(copy) {
            file.lock_shared()?;
            if file.metadata()?.nlink() > 0 {
                return Ok(file);
            }
        }
        let mut draft = tempfile::NamedTempFile::new_in(folder)?;
        draft.as_file().lock_shared()?;
        draft.write_all(content)?;
        draft.as_file().set_permissions(Permissions::from_mode(MODE))?;
        draft.as_file().sync_all()?;
        if let Ok(file) = draft.persist_noclobber(copy) {
            return kernel::file::sync_folder(folder).map(|()| file);
        }
    }
    Err(io::Error::other(format!("failed to store a copy in {}", folder.display())))
}

/// Removes the unused copies. After an error they stay until the next remote command.
pub(super) fn remove_unused(roots: &Roots) {
    let lock = |path: PathBuf| File::open(&path).ok().filter(|file| file.try_lock().is_ok()).map(|file| (path, file));
    // Lock first and list the containers afterwards, so that no command can create one in between.
    let entries = fs::read_dir(roots.data.join(FOLDER)).into_iter().flatten().flatten();
    let idle: Vec<(PathBuf, File)> = entries.filter_map(|entry| lock(entry.path())).collect();
    if idle.is_empty() {
        return;
    }
    let Ok((containers, damaged)) = Engine::open(roots).and_then(|engine| engine.all()) else { return };
    for (path, _lock) in idle.iter().filter(|_| damaged.is_empty()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let mounts = |config: &container::ContainerConfig| {
            config.mounts.iter().map(|mount| &mount.source).chain(&config.secrets).any(|text| text.contains(&*name))
        };
        if !containers.iter().any(|container| mounts(&container.record.config)) {
            fs::remove_file(path).ok();
        }
    }
}

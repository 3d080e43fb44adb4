//! Names, locks and fills the volumes of a step's cache mounts.
//!
//! A step holds a file lock in `run/build/caches/` for each volume: a shared one for
//! `sharing=shared`, and an exclusive one otherwise. All steps lock in the order of the names, so
//! they cannot deadlock.

use crate::error::BuildError;
use crate::graph::{Access, Mount, Sharing};
use engine::Engine;
use engine::host::volume::Volumes;
use engine::volume::Volume;
use kernel::file::open_lock;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The start of the names of these volumes.
const PREFIX: &str = "build-cache.";
/// The label of a volume that holds the `id` of its mount.
const LABEL: &str = "shoal.build-cache";
/// The file beside a volume's content that each use rewrites. It is empty until the content has its
/// seed and owner.
const USED: &str = "used-by-build";
/// The access of a cache mount that sets none.
const DEFAULT_ACCESS: Access = Access { uid: 0, gid: 0, mode: 0o755 };
/// Maximum number of characters of an id in the name of a volume.
const READABLE_MAX: usize = 64;
/// Maximum number of volumes for one mount with `sharing=private`. Further steps wait.
const COPIES_MAX: usize = 64;

/// The volumes of one step. Dropping it releases them.
#[derive(Debug)]
pub(super) struct Caches {
    volumes: Volumes,
    /// The id of the sandbox that uses the volumes.
    user: String,
    /// Each volume with the indexes of its mounts, and its lock.
    held: Vec<(Volume, Vec<usize>, File)>,
}

impl Caches {
    /// Locks and creates the volumes for `mounts`. With `is_exclusive`, no volume is shared. `wait`
    /// is called with the id of a busy mount before each further attempt.
    pub(super) fn lock(
        engine: &Engine,
        user: &str,
        mounts: &[Mount],
        is_exclusive: bool,
        wait: &dyn Fn(&str) -> Result<(), BuildError>,
    ) -> Result<Self, BuildError> {
        let mut wanted: BTreeMap<String, (&str, Sharing, Vec<usize>)> = BTreeMap::new();
        for (index, mount) in mounts.iter().enumerate() {
            let Mount::Cache { id, sharing, seed, access, .. } = mount else { continue };
            let name = name(id, *access, seed.as_ref().map(|(_, source)| source.as_str()));
            let entry = wanted.entry(name).or_insert_with(|| (id, Sharing::Shared, Vec::new()));
            entry.2.push(index);
            if entry.1 == Sharing::Shared {
                entry.1 = if is_exclusive && *sharing == Sharing::Shared { Sharing::Locked } else { *sharing };
            }
        }
        let mut caches = Self { volumes: engine.volumes(), user: user.to_owned(), held: Vec::new() };
        for (name, (id, sharing, indexes)) in wanted {
            let (name, lock) = loop {
                match try_any(engine, &name, sharing).map_err(failed(id))? {
                    Some(locked) => break locked,
                    None => wait(id)?,
                }
            };
            let labels = BTreeMap::from([(LABEL.to_owned(), id.to_owned())]);
            if mount_id(&caches.volumes.create(&name, &BTreeMap::new(), &labels).map_err(failed(id))?).is_none() {
                return Err(BuildError::invalid(format!(
                    "the cache mount {id} needs the volume {name}, which no build has made"
                ))
                .with_hint(format!("give the mount another id, or run `shoal volume rm {name}`")));
            }
            let volume = caches.volumes.obtain(&name, &BTreeMap::new(), user).map_err(failed(id))?;
            caches.held.push((volume, indexes, lock));
            // If a prune came in between, `obtain` has made the volume again.
            caches.volumes.label(&name, LABEL, id).map_err(failed(id))?;
        }
        Ok(caches)
    }

    /// Returns the directory of the mount with this index. At the first use it gets `access`, and
    /// the content of the directory that `seed` returns.
    pub(super) fn open(
        &self,
        index: usize,
        access: Access,
        label: Option<&str>,
        seed: &mut dyn FnMut() -> Result<Option<PathBuf>, BuildError>,
    ) -> Result<PathBuf, BuildError> {
        let held = self.held.iter().find(|(_, indexes, _)| indexes.contains(&index));
        let (volume, ..) = held.expect("every cache mount was locked");
        let path = self.volumes.path(volume);
        let name = &volume.name;
        let marker =
            open_lock(&used_marker(&path)).and_then(|file| file.lock().map(|()| file)).map_err(failed(name))?;
        // A build without namespaces moves the directory away, and loses it if it is killed.
        let is_lost = fs::create_dir(&path).is_ok();
        if is_lost || marker.metadata().map_err(failed(name))?.len() == 0 {
            let seed = seed()?;
            if let Some(seed) = &seed {
                self.volumes.populate(volume, seed, Path::new("/"), 0).map_err(failed(name))?;
            }
            if seed.is_none() || access != DEFAULT_ACCESS {
                set_access(&path, access).map_err(failed(name))?;
            }
        }
        label.map_or(Ok(()), |label| image::store::label::settle(&path, label)).map_err(failed(name))?;
        marker.write_all_at(b"1\n", 0).map_err(failed(name))?;
        Ok(path)
    }
}

impl Drop for Caches {
    fn drop(&mut self) {
        for (volume, ..) in &self.held {
            // A note that stays counts for nothing once the sandbox is gone.
            self.volumes.release(&volume.name, &self.user).ok();
        }
    }
}

/// Returns the `id` of the cache mount for which a build made this volume.
pub(super) fn mount_id(volume: &Volume) -> Option<&String> {
    volume.labels.get(LABEL).filter(|_| volume.name.starts_with(PREFIX))
}

/// Returns the file whose time is the last use of the volume with this content directory.
pub(super) fn used_marker(content: &Path) -> PathBuf {
    content.with_file_name(USED)
}

/// Sets the owner and mode of a file.
pub(super) fn set_access(path: &Path, Access { uid, gid, mode }: Access) -> io::Result<()> {
    std::os::unix::fs::chown(path, Some(uid), Some(gid))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn failed<E: std::error::Error + Send + Sync + 'static>(id: &str) -> impl FnOnce(E) -> BuildError {
    BuildError::failed(format!("prepare the cache mount {id}"))
}

/// Locks the volume `name` or, for a private mount, its first free copy. Returns the name.
fn try_any(engine: &Engine, name: &str, sharing: Sharing) -> io::Result<Option<(String, File)>> {
    let directory = engine.roots().run.join("build/caches");
    fs::create_dir_all(&directory)?;
    for copy in 1..=if sharing == Sharing::Private { COPIES_MAX } else { 1 } {
        let name = if copy == 1 { name.to_owned() } else { format!("{name}.copy{copy}") };
        let file = open_lock(&directory.join(&name))?;
        match if sharing == Sharing::Shared { file.try_lock_shared() } else { file.try_lock() } {
            Ok(()) => return Ok(Some((name, file))),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the name of a mount's volume. As in BuildKit, mounts with another owner, mode or seed do
/// not share a directory. A hash tells them apart, and also ids that are not valid in a name.
fn name(id: &str, access: Access, seed: Option<&str>) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    let words: Vec<&str> = id.split(|letter| !is_plain(letter)).filter(|word| !word.is_empty()).collect();
    let readable: String = words.join("-").chars().take(READABLE_MAX).collect();
    if readable == id && access == DEFAULT_ACCESS && seed.is_none() {
        return format!("{PREFIX}{id}");
    }
    let Access { uid, gid, mode } = access;
    let hash = blake3::hash(format!("{id}\0{uid}\0{gid}\0{mode}\0{}", seed.unwrap_or("\0")).as_bytes());
    format!("{PREFIX}{readable}.{}", &hash.to_hex()[..12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_mounts_get_different_valid_names() {
        let other = Access { uid: 1000, ..DEFAULT_ACCESS };
        let mut names = vec![name("go", other, None), name("go", DEFAULT_ACCESS, Some("/"))];
        names
            .extend(["go", "/go", "../go", "go.copy2", "ü", &"x".repeat(999)].map(|id| name(id, DEFAULT_ACCESS, None)));
        assert_eq!(names[2], "build-cache.go");
        assert!(names.iter().all(|name| name.len() < 100 && name.is_ascii() && !name.contains('/')), "{names:?}");
        assert_eq!(names.iter().collect::<std::collections::HashSet<_>>().len(), names.len());
    }
}

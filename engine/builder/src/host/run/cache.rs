//! Lists and removes cache mounts, which are stored as volumes.

use super::volumes::{mount_id, used_marker};
use crate::error::BuildError;
use engine::Engine;
use engine::volume::{Error, Volume};
use kernel::file::Unsynced;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The file beside a volume's content that holds its size after the last use.
const SIZE_NOTE: &str = "build-size";

/// The volume of a cache mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CacheMount {
    pub(crate) volume: String,
    /// The `id` of the mount.
    pub(crate) id: String,
    /// The disk usage in bytes.
    pub(crate) size: u64,
    pub(crate) last_used: SystemTime,
    /// True while a step or a container uses the volume.
    pub(crate) in_use: bool,
}

/// The way to find the size of a cache mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    /// Walk all its files.
    Always,
    /// Walk them only if a step has used the mount since the last walk.
    AfterUse,
}

/// Returns true if a build made the volume for a cache mount, so that it counts as build cache.
#[must_use]
pub fn is_mount(volume: &Volume) -> bool {
    mount_id(volume).is_some()
}

/// Lists the cache mounts.
pub(crate) fn list(engine: &Engine, measure: Measure) -> Result<Vec<CacheMount>, BuildError> {
    let volumes = engine.volumes();
    let mut mounts = Vec::new();
    for volume in volumes.list().map_err(BuildError::failed("list the cache mounts"))? {
        let Some(id) = mount_id(&volume).cloned() else { continue };
        let marker = used_marker(&volumes.path(&volume));
        let used = marker.metadata().and_then(|found| found.modified());
        let last_used = used.unwrap_or_else(|_| SystemTime::UNIX_EPOCH + Duration::from_nanos(volume.created));
        let in_use = !volumes.users(&volume.name).is_ok_and(|users| users.is_empty());
        let walk = || volumes.size(&volume);
        mounts.push(CacheMount {
            id,
            size: match measure {
                Measure::AfterUse if !in_use => noted_size(&marker.with_file_name(SIZE_NOTE), last_used, walk),
                Measure::AfterUse | Measure::Always => walk(),
            },
            last_used,
            in_use,
            volume: volume.name,
        });
    }
    Ok(mounts)
}

/// Returns the size that `note` has for this time of last use, or calls `walk` and notes that.
fn noted_size(note: &Path, last_used: SystemTime, walk: impl FnOnce() -> u64) -> u64 {
    let start = format!("1 {} ", last_used.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos());
    let text = std::fs::read_to_string(note).unwrap_or_default();
    text.strip_prefix(&start).and_then(|rest| rest.strip_suffix('\n')?.parse().ok()).unwrap_or_else(|| {
        let size = walk();
        // Without the note, the next call walks again.
        kernel::file::replace_unsynced(note, format!("{start}{size}\n").as_bytes(), Unsynced::Dispensable).ok();
        size
    })
}

/// Removes the volume of a cache mount. Returns false, and keeps it, if it is in use.
pub(crate) fn remove(engine: &Engine, volume: &str) -> Result<bool, BuildError> {
    match engine.volumes().remove(volume) {
        Ok(_) | Err(Error::NotFound { .. }) => Ok(true),
        Err(Error::InUse { .. }) => Ok(false),
        Err(error) => Err(BuildError::failed(format!("remove the cache mount {volume}"))(error)),
    }
}

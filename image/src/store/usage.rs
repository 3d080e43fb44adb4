//! Measures the disk space of files that may share inodes.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Disk space in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The space of all inodes, each counted once.
    pub(crate) total: u64,
    /// The space that removing the paths would free: inodes that have no link elsewhere.
    pub(crate) exclusive: u64,
}

/// Returns the bytes that the entries of a directory take, as `du` counts them: each inode once.
#[must_use]
pub fn bytes_below(directory: &Path) -> u64 {
    of(std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())).total
}

/// Measures `paths` and their contents, ignoring missing and unreadable entries.
pub(crate) fn of(paths: impl IntoIterator<Item = PathBuf>) -> Usage {
    after(paths, &mut Links::new())
}

/// The number of links to each inode that were seen, by device and inode number.
pub(crate) type Links = HashMap<(u64, u64), u64>;

/// Measures `paths` as if the paths of earlier calls with `links_seen` had been removed.
pub(crate) fn after(paths: impl IntoIterator<Item = PathBuf>, links_seen: &mut Links) -> Usage {
    let mut usage = Usage::default();
    // Avoid recursion: a layer can be 2000 levels deep and the stack may be small.
    let mut todo: Vec<_> = paths.into_iter().filter_map(|path| Some((path.symlink_metadata().ok()?, path))).collect();
    while let Some((metadata, path)) = todo.pop() {
        let (mut seen, mut links) = (1, 1);
        if metadata.is_dir() {
            let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
            todo.extend(entries.filter_map(|entry| Some((entry.metadata().ok()?, entry.path()))));
        } else if metadata.nlink() > 1 {
            let count = links_seen.entry((metadata.dev(), metadata.ino())).or_default();
            *count += 1;
            (seen, links) = (*count, metadata.nlink());
        }
        let bytes = metadata.blocks() * 512;
        usage.total += if seen == 1 { bytes } else { 0 };
        usage.exclusive += if seen == links { bytes } else { 0 };
    }
    usage
}

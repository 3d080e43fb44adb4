//! Finds abandoned files in the registry directory for the garbage collector.
//!
//! The caller holds the GC lock and removes the returned paths. Registry servers can still write
//! during that time, so only old or unlocked files are returned. A push can also refresh a
//! repository's link to a blob at any moment. After moving a link file to the trash, the caller
//! must therefore check its age again with [`is_young`].

use super::{ORPHAN_GRACE, blob_links};
use oci::Digest;
use std::collections::HashSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Age after which a temporary file is assumed to belong to a dead process.
const WRITING_MAX: Duration = Duration::from_secs(3600);
/// Idle time after which an upload counts as abandoned. The server uses the same value.
const UPLOAD_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Minimum age before an upload directory without a data file is removed. A newer directory may
/// belong to an upload that a server is just starting.
const BEGINNING_MAX: Duration = Duration::from_secs(60);

/// A removable path in the registry directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Leftover {
    /// An abandoned upload or temporary file.
    File(PathBuf),
    /// A file that records that a repository contains a blob, when that blob is no longer needed.
    Link(PathBuf),
}

/// Returns `true` if `path` is too new to be garbage-collected, meaning it was modified less than
/// [`ORPHAN_GRACE`] ago. An unknown age also counts as too new.
pub(crate) fn is_young(path: &Path) -> bool {
    age(path).is_none_or(|age| age < ORPHAN_GRACE)
}

/// Lists abandoned uploads, stale temporary files and unneeded blob links under `root`. If `all` is
/// set, recent uploads are included too, unless a server has them locked.
pub(crate) fn find(root: &Path, needed: &HashSet<Digest>, all: bool) -> Vec<Leftover> {
    let mut found = Vec::new();
    for upload in entries(&root.join("uploads")) {
        let data = upload.join("data");
        let there = data.exists();
        let Some(age) = age(if there { &data } else { &upload }) else { continue };
        let over = age > UPLOAD_AGE_MAX || (all && (there || age > BEGINNING_MAX));
        if over && (!there || File::open(&data).is_ok_and(|file| file.try_lock().is_ok())) {
            found.push(Leftover::File(upload));
        }
    }
    let mut folders = vec![root.to_owned(), root.join("repositories")];
    while let Some(folder) = folders.pop() {
        for path in entries(&folder) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() {
                if folder != root {
                    folders.push(path);
                }
            } else if name.starts_with('.') && age(&path).is_some_and(|age| age > WRITING_MAX) {
                found.push(Leftover::File(path));
            }
        }
    }
    for (digest, path) in blob_links(root) {
        if !needed.contains(&digest) && !is_young(&path) {
            found.push(Leftover::Link(path));
        }
    }
    found
}

fn age(path: &Path) -> Option<Duration> {
    let modified = fs::symlink_metadata(path).and_then(|metadata| metadata.modified()).ok()?;
    SystemTime::now().duration_since(modified).ok()
}

/// Lists a directory, or returns an empty list if it is unreadable.
fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

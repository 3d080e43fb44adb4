//! Finds the changes of a step by comparing two scans of its tree, and writes them as a layer.

use super::super::paths;
use image::layer::extract::{Extractor, Options, Whiteouts};
use rustix::fs::{CWD, FileType, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum time in milliseconds to wait for the clock of the file system. The coarsest count
/// seconds.
const CLOCK_WAITS_MAX: usize = 2_000;

/// The state of all files of a tree, by their relative paths.
#[derive(Debug)]
pub(super) struct Scan(BTreeMap<PathBuf, Stamp>);

/// Every change of a file's content or attributes sets its ctime, which no program can set back.
#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    ctime: (i64, i64),
    is_directory: bool,
}

impl Scan {
    /// Scans `root`, except for the paths in `skipped` and everything below them.
    pub(super) fn of(root: &Path, skipped: &[&Path]) -> io::Result<Self> {
        let mut stamps = BTreeMap::new();
        let mut pending = vec![PathBuf::new()];
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(root.join(&directory))? {
                let entry = entry?;
                let path = directory.join(entry.file_name());
                if skipped.contains(&path.as_path()) {
                    continue;
                }
                let found = entry.metadata()?;
                pending.extend(found.is_dir().then(|| path.clone()));
                stamps.insert(path, Stamp { inode: found.ino(), ctime: ctime(&found), is_directory: found.is_dir() });
            }
        }
        Ok(Self(stamps))
    }

    /// Waits until a change gets a later ctime than any scanned file has. It writes to `private`.
    pub(super) fn wait_for_later_ctime(&self, private: &Path) -> io::Result<()> {
        let newest = self.0.values().map(|stamp| stamp.ctime).max();
        let probe = private.join("clock");
        for _ in 0..CLOCK_WAITS_MAX {
            fs::write(&probe, "x")?;
            if Some(ctime(&probe.metadata()?)) > newest {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

fn ctime(found: &fs::Metadata) -> (i64, i64) {
    (found.ctime(), found.ctime_nsec())
}

/// Copies the layer `from` into the directory `to`.
pub(super) fn copy(from: &Path, to: &Path, whiteouts: Whiteouts) -> io::Result<()> {
    Extractor::new(File::open(to)?.into(), Options { whiteouts, owners: true }).copy_changes(from, &Default::default())
}

/// Writes the difference between two scans of `root` to the empty directory `upper`.
///
/// The layer is first assembled in `private` from hard links, and then copied, because the next
/// step may change the files of `root` again.
pub(super) fn write(root: &Path, before: &Scan, after: &Scan, private: &Path, upper: &Path) -> io::Result<()> {
    let is_directory = |path: &Path| path == Path::new("") || after.0.get(path).is_some_and(|new| new.is_directory);
    let changed = after.0.iter().filter(|(path, stamp)| before.0.get(*path) != Some(stamp)).map(|(path, _)| path);
    let removed =
        before.0.keys().filter(|path| !after.0.contains_key(*path) && path.parent().is_some_and(is_directory));
    let paths: Vec<&PathBuf> = changed.chain(removed).collect();
    let directories: BTreeSet<&Path> =
        paths.iter().flat_map(|path| path.ancestors()).filter(|path| is_directory(path)).collect();
    let links = private.join("changes");
    directories.iter().try_for_each(|path| fs::create_dir(links.join(path)))?;
    for path in paths.into_iter().filter(|path| !is_directory(path)) {
        if after.0.contains_key(path) {
            fs::hard_link(root.join(path), links.join(path))?;
        } else {
            let mut name = OsString::from(".wh.");
            name.extend(path.file_name());
            File::create(links.join(path).with_file_name(name))?;
        }
    }
    directories.iter().try_for_each(|path| paths::copy_attributes(&root.join(path), &links.join(path)))?;
    if !directories.is_empty() {
        copy(&links, upper, whiteouts(private))?;
    }
    paths::copy_attributes(root, upper)
}

/// Returns the form of deletions that the file system of `private` can hold. Overlayfs itself,
/// which is the root of most containers, refuses whiteouts.
fn whiteouts(private: &Path) -> Whiteouts {
    match rustix::fs::mknodat(CWD, private.join("whiteout"), FileType::CharacterDevice, Mode::empty(), 0) {
        Ok(()) => Whiteouts::overlay(),
        Err(_) => Whiteouts::Keep,
    }
}

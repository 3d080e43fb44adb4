//! Measures the disk space of files that may share inodes.

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Statx, StatxFlags};
use rustix::path::Arg;
use std::collections::HashMap;
use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The levels of a tree that stay open during a walk. Deeper ones are opened again through `..`.
const OPEN_MAX: usize = 32;
/// Maximum memory for the names of the subdirectories that are still to be read.
const PENDING_BYTES_MAX: usize = 64 << 20;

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

/// Returns the bytes and the number of inodes that a directory and its entries take. Each entry
/// takes one from `budget`, and the result is incomplete if that reaches zero. About a million
/// unread subdirectories use it up too.
#[must_use]
pub fn bytes_and_inodes(directory: &Path, budget: &mut u64) -> [u64; 2] {
    // Each link counts for its fraction of the file, so that links take no memory.
    const WHOLE: u128 = 1 << 32;
    let mut sums = [0_u128; 2];
    let mut count = |file: &Statx| {
        let links = if is_directory(file) { 1 } else { u128::from(file.stx_nlink.max(1)) };
        sums[0] += u128::from(file.stx_blocks) * 512 * WHOLE / links;
        sums[1] += WHOLE / links;
    };
    if let Some(top) = stat(CWD, directory) {
        count(&top);
        walk(directory, budget, &mut count);
    }
    sums.map(|sum| u64::try_from(sum.div_ceil(WHOLE)).unwrap_or(u64::MAX))
}

/// Measures `paths` and their contents, ignoring missing and unreadable entries.
pub(crate) fn of(paths: impl IntoIterator<Item = PathBuf>) -> Usage {
    after(paths, &mut Links::new())
}

/// The number of links to each inode that were seen, by device and inode number.
pub(crate) type Links = HashMap<Inode, u32>;

/// The major and minor number of a device, and an inode number on it.
type Inode = (u32, u32, u64);

/// Measures `paths` as if the paths of earlier calls with `links_seen` had been removed.
pub(crate) fn after(paths: impl IntoIterator<Item = PathBuf>, links_seen: &mut Links) -> Usage {
    let mut usage = Usage::default();
    let mut count = |file: &Statx| {
        let mut seen = 1;
        let mut links = 1;
        if !is_directory(file) && file.stx_nlink > 1 {
            let count = links_seen.entry(inode(file)).or_default();
            *count += 1;
            (seen, links) = (*count, file.stx_nlink);
        }
        let bytes = file.stx_blocks * 512;
        usage.total += if seen == 1 { bytes } else { 0 };
        usage.exclusive += if seen == links { bytes } else { 0 };
    };
    let mut budget = u64::MAX;
    for path in paths {
        if stat(CWD, &path).inspect(&mut count).is_some_and(|file| is_directory(&file)) {
            walk(&path, &mut budget, &mut count);
        }
    }
    usage
}

/// Visits up to `budget` entries below `top`. The depth is not limited by the length of a path, the
/// number of open files or the stack.
fn walk(top: &Path, budget: &mut u64, visit: &mut impl FnMut(&Statx)) {
    let mut levels = Vec::from_iter(Level::read(CWD, top, 0, budget, visit));
    while let Some(mut level) = levels.pop().filter(|_| *budget > 0) {
        if let (Some(folder), Some(name)) = (&level.folder, level.below.pop()) {
            let inner = Level::read(folder, name.as_c_str(), level.pending_bytes, budget, visit);
            if inner.is_some() && levels.len() >= OPEN_MAX {
                level.folder = None;
            }
            levels.push(level);
            levels.extend(inner);
        } else if let Some(parent) = levels.last_mut().filter(|parent| parent.folder.is_none()) {
            // A directory that was moved meanwhile has another parent, which must not be walked.
            let above = level.folder.and_then(|folder| open(folder, c".."));
            parent.folder = above.filter(|above| stat(above, c"").is_some_and(|file| inode(&file) == parent.inode));
        }
    }
}

/// A directory on the way from the top of a walk to its current place.
struct Level {
    folder: Option<OwnedFd>,
    inode: Inode,
    /// The subdirectories that are still to be read.
    below: Vec<CString>,
    /// The memory for the subdirectories of this level and of those above.
    pending_bytes: usize,
}

impl Level {
    /// Opens a directory and visits its entries.
    fn read(
        parent: impl AsFd,
        name: impl Arg,
        mut pending_bytes: usize,
        budget: &mut u64,
        visit: &mut impl FnMut(&Statx),
    ) -> Option<Self> {
        let folder = open(parent, name)?;
        let mut below = Vec::new();
        for entry in Dir::read_from(&folder).ok()?.map_while(Result::ok) {
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            *budget = budget.checked_sub(1)?;
            let Some(file) = stat(&folder, name) else { continue };
            visit(&file);
            if is_directory(&file) {
                pending_bytes += 48 + name.count_bytes();
                *budget = if pending_bytes > PENDING_BYTES_MAX { 0 } else { *budget };
                below.push(name.to_owned());
            }
        }
        Some(Self { inode: inode(&stat(&folder, c"")?), folder: Some(folder), below, pending_bytes })
    }
}

fn open(parent: impl AsFd, name: impl Arg) -> Option<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::openat(parent, name, flags, Mode::empty()).ok()
}

/// An empty name stands for `parent` itself.
fn stat(parent: impl AsFd, name: impl Arg) -> Option<Statx> {
    rustix::fs::statx(parent, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS).ok()
}

fn is_directory(file: &Statx) -> bool {
    FileType::from_raw_mode(file.stx_mode.into()) == FileType::Directory
}

fn inode(file: &Statx) -> Inode {
    (file.stx_dev_major, file.stx_dev_minor, file.stx_ino)
}

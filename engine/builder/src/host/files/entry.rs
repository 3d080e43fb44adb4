//! The description of one file, and paths inside a tree.
//!
//! A path is a byte string without a leading slash, `.` or `..`. The root is the empty path.

use crate::host::now;
use rustix::fs::{FileType, Stat};
use rustix::io::Errno;
use std::io;

/// The most symlinks in one path, as in the kernel.
const LINKS_MAX: usize = 40;
/// The most components of a path. The tar writer keeps a descriptor open for each.
pub(super) const DEPTH_MAX: usize = 500;

/// The hash of a file's bytes.
pub(super) type Hash = [u8; 32];
/// Seconds since 1970, and nanoseconds.
pub(super) type Time = (i64, u32);
/// Extended attributes as names and values, sorted by name.
pub(super) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// A file, directory or other node of a tree.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    pub(super) kind: FileType,
    pub(super) metadata: Metadata,
    pub(super) stamp: Stamp,
    pub(super) has_links: bool,
    pub(super) device: u64,
    /// The target of a symlink.
    pub(super) target: Vec<u8>,
    /// The index of the topmost layer that has the path.
    pub(super) layer: usize,
    /// The further layers that add files to a directory, top first.
    pub(super) merged: Vec<usize>,
    /// The content of a regular file of a context.
    pub(super) content: Option<Content>,
    /// The directory was selected only as the parent of other entries.
    pub(super) is_implied: bool,
}

/// The attributes that a copy gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) mtime: Time,
    pub(super) xattrs: Xattrs,
}

/// The identity and version of an inode. No program can set `ctime`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Stamp {
    pub(super) device: u64,
    pub(super) inode: u64,
    pub(super) size: u64,
    pub(super) mtime: Time,
    pub(super) ctime: Time,
}

/// The bytes of a file that can change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Content {
    pub(super) hash: Hash,
    /// The file has these bytes as long as it keeps its stamp.
    pub(super) is_settled: bool,
}

impl Entry {
    pub(super) fn new(path: Vec<u8>, stat: &Stat, layer: usize) -> Self {
        let stamp = Stamp::of(stat);
        let mode = stat.st_mode & 0o7777;
        let owner = (stat.st_uid, stat.st_gid);
        Self {
            kind: FileType::from_raw_mode(stat.st_mode),
            metadata: Metadata { mode, owner, mtime: stamp.mtime, xattrs: Vec::new() },
            stamp,
            has_links: stat.st_nlink > 1,
            device: stat.st_rdev,
            layer,
            ..Self::directory(path)
        }
    }

    /// Returns a directory that no layer has yet.
    pub(super) fn directory(path: Vec<u8>) -> Self {
        Self {
            path,
            kind: FileType::Directory,
            metadata: Metadata { mode: 0o755, owner: (0, 0), mtime: (0, 0), xattrs: Vec::new() },
            stamp: Stamp::default(),
            has_links: false,
            device: 0,
            target: Vec::new(),
            layer: 0,
            merged: Vec::new(),
            content: None,
            is_implied: false,
        }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind == FileType::Directory
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind == FileType::RegularFile
    }

    pub(super) fn is_whiteout(&self) -> bool {
        self.kind == FileType::CharacterDevice && self.device == 0
    }

    /// Returns a value that the hard links of one regular file share. Links between layers do not
    /// count: they come from two versions of one COPY.
    pub(super) fn link_group(&self) -> Option<(usize, u64, u64)> {
        (self.is_file() && self.has_links).then_some((self.layer, self.stamp.device, self.stamp.inode))
    }
}

impl Metadata {
    /// Returns the attributes of a file that is created now.
    pub(super) fn new(mode: u32, owner: (u32, u32)) -> Self {
        Self { mode, owner, mtime: (now(), 0), xattrs: Vec::new() }
    }

    /// Adds all but the time to a digest.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.mode, self.owner.0, self.owner.1].map(u32::to_le_bytes).as_flattened());
        out.extend((self.xattrs.len() as u64).to_le_bytes());
        for (name, value) in &self.xattrs {
            encode(name, out);
            encode(value, out);
        }
    }
}

impl Stamp {
    pub(super) fn of(stat: &Stat) -> Self {
        Self {
            device: stat.st_dev,
            inode: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mtime: (stat.st_mtime, u32::try_from(stat.st_mtime_nsec).unwrap_or(0)),
            ctime: (stat.st_ctime, u32::try_from(stat.st_ctime_nsec).unwrap_or(0)),
        }
    }
}

/// Appends `bytes` with their length, so that no two lists of fields have one encoding.
pub(super) fn encode(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u64).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(super) fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

/// Splits a path into its parent and its last name.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter().rposition(|byte| *byte == b'/').map_or((&[], path), |slash| (&path[..slash], &path[slash + 1..]))
}

/// Returns the part of `path` below its ancestor `top`.
pub(super) fn below<'a>(top: &[u8], path: &'a [u8]) -> &'a [u8] {
    if top.is_empty() { path } else { path.get(top.len() + 1..).unwrap_or_default() }
}

pub(super) fn depth(path: &[u8]) -> usize {
    path.split(|byte| *byte == b'/').count()
}

/// The result of looking up one name in [`resolve`].
pub(crate) enum Step<T> {
    Found(T),
    Symlink(Vec<u8>),
    Missing,
}

/// Follows the symlinks in `path` as if `root` were `/`. Returns the resulting path, which may not
/// exist, and the value that `child` found for it.
pub(crate) fn resolve<T>(
    root: T,
    path: &[u8],
    mut child: impl FnMut(&T, &[u8]) -> io::Result<Step<T>>,
) -> io::Result<(Vec<u8>, Option<T>)> {
    let reversed = |path: &[u8]| path.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec).collect::<Vec<_>>();
    let mut pending = reversed(path);
    let mut reached: Vec<(Vec<u8>, Option<T>)> = Vec::new();
    let mut links = 0;
    while let Some(name) = pending.pop() {
        if name == b".." {
            reached.pop();
        }
        if matches!(&name[..], b"" | b"." | b"..") {
            continue;
        }
        let parent = reached.last().map_or(Some(&root), |(_, found)| found.as_ref());
        match parent.map_or(Ok(Step::Missing), |parent| child(parent, &name))? {
            Step::Found(found) => reached.push((name, Some(found))),
            Step::Missing => reached.push((name, None)),
            Step::Symlink(_) if links == LINKS_MAX => return Err(Errno::LOOP.into()),
            Step::Symlink(target) => {
                links += 1;
                if target.starts_with(b"/") {
                    reached.clear();
                }
                pending.extend(reversed(&target));
            }
        }
    }
    let path = reached.iter().map(|(name, _)| &name[..]).collect::<Vec<_>>().join(&b'/');
    Ok((path, reached.pop().map_or(Some(root), |(_, found)| found)))
}

//! The metadata of a file, and the stamp that tells whether its content has changed.

use rustix::fs::{FileType, Stat};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A file's change time must be this old before it can prove anything. The kernel's clock for
/// files is coarse, and a direct write sets the time before its data arrives.
const SETTLE_NANOS: i128 = 1_000_000_000;
/// The same for file systems that store whole seconds, or even only every second one.
const COARSE_SETTLE_NANOS: i128 = 3_000_000_000;

/// The fixed memory of an entry, with its copies in the lists and maps of a transfer.
pub(crate) const ENTRY_BYTES: usize = 640;
/// The fixed memory of an extended attribute.
const XATTR_BYTES: usize = 96;

/// A time since the Unix epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Time {
    pub seconds: i64,
    pub nanos: u32,
}

impl Time {
    fn new(seconds: impl Into<i64>, nanos: impl TryInto<u32>) -> Self {
        Self { seconds: seconds.into(), nanos: nanos.try_into().unwrap_or(0) }
    }
}

/// The type of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Directory,
    File,
    Symlink { target: Vec<u8> },
    Fifo,
    Socket,
    CharDevice { device: u64 },
    BlockDevice { device: u64 },
}

/// Identifies one version of a file's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub inode: u64,
    pub size: u64,
    pub mtime: Time,
    pub ctime: Time,
    /// True if every later write is certain to change `ctime`. Only [`crate::Tree::open`] and
    /// [`crate::capture`] make such stamps, and a listing never does.
    pub is_settled: bool,
}

impl Stamp {
    /// Returns true if the content that was read under this stamp is still the content of `entry`.
    pub fn covers(&self, entry: &Entry) -> bool {
        self.is_settled && entry.kind == Kind::File && self.same_metadata(&entry.stamp)
    }

    pub(crate) fn same_metadata(&self, other: &Self) -> bool {
        *self == Self { is_settled: self.is_settled, ..*other }
    }

    pub(crate) fn of(stat: &Stat) -> Self {
        Self {
            inode: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mtime: Time::new(stat.st_mtime, stat.st_mtime_nsec),
            ctime: Time::new(stat.st_ctime, stat.st_ctime_nsec),
            is_settled: false,
        }
    }

    /// Returns true if a write after `now`, in nanoseconds, cannot get the same change time.
    pub(crate) fn is_old_at(&self, now: u64) -> bool {
        let changed = i128::from(self.ctime.seconds) * 1_000_000_000 + i128::from(self.ctime.nanos);
        i128::from(now) - changed >= if self.ctime.nanos == 0 { COARSE_SETTLE_NANOS } else { SETTLE_NANOS }
    }
}

/// One name in a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The path below the root, without a leading slash. It is empty for the root itself.
    pub path: Vec<u8>,
    pub kind: Kind,
    /// The permission bits, with setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub atime: Time,
    /// Names and values of the extended attributes, sorted by name. They include ACLs.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The device number of the file system. It may change at a reboot.
    pub filesystem: u64,
    /// The number of hard links.
    pub links: u64,
    /// The inode, the size and the times of modification and change.
    pub stamp: Stamp,
}

impl Entry {
    /// Returns the memory that the entry takes. A receiver holds its old and its new version.
    pub(crate) fn cost(&self) -> usize {
        ENTRY_BYTES + 2 * self.variable_bytes()
    }

    /// Returns the size of the path, the link target and the attributes.
    pub(crate) fn variable_bytes(&self) -> usize {
        let target = if let Kind::Symlink { target } = &self.kind { target.len() } else { 0 };
        let xattrs: usize = self.xattrs.iter().map(|(name, value)| XATTR_BYTES + name.len() + value.len()).sum();
        self.path.len() + target + xattrs
    }

    /// Returns `path` as a [`Path`].
    pub fn relative_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Returns a key that the hard links of one file share.
    pub fn identity(&self) -> (u64, u64) {
        (self.filesystem, self.stamp.inode)
    }

    pub(crate) fn new(path: Vec<u8>, stat: &Stat, target: Vec<u8>, xattrs: Vec<(Vec<u8>, Vec<u8>)>) -> Self {
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => Kind::Directory,
            FileType::RegularFile => Kind::File,
            FileType::Symlink => Kind::Symlink { target },
            FileType::Fifo => Kind::Fifo,
            FileType::CharacterDevice => Kind::CharDevice { device: stat.st_rdev },
            FileType::BlockDevice => Kind::BlockDevice { device: stat.st_rdev },
            FileType::Socket | FileType::Unknown => Kind::Socket,
        };
        Self {
            path,
            kind,
            mode: stat.st_mode & 0o7777,
            uid: stat.st_uid,
            gid: stat.st_gid,
            atime: Time::new(stat.st_atime, stat.st_atime_nsec),
            xattrs,
            filesystem: stat.st_dev,
            links: widen(stat.st_nlink),
            stamp: Stamp::of(stat),
        }
    }
}

/// Converts a field whose width depends on the architecture.
fn widen(number: impl Into<u64>) -> u64 {
    number.into()
}

//! Lists and opens the files below a directory that a hostile process may be changing.
//!
//! The kernel resolves every path below the root and follows no symbolic link.

use crate::entry::{ENTRY_BYTES, Entry, Stamp};
use crate::error::Error;
use kernel::memory::MemoryShare;
use rustix::fs::{self, AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, SeekFrom};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A listing is kept in memory, at about 250 bytes for each entry.
pub const ENTRIES_MAX: usize = 10_000_000;
/// The bound on the paths, link targets and attributes of a listing.
const LISTING_BYTES_MAX: usize = 2 << 30;
/// The kernel's limit for a list of attribute names, and for one value.
const XATTR_BYTES_MAX: usize = 1 << 16;
/// The bound on all values of one file. XFS would allow hundreds of MiB.
const XATTRS_BYTES_MAX: usize = 4 << 20;

/// XFS lists each ACL a second time, in its own format, under a name that starts with this.
const XFS_ACL: &[u8] = b"trusted.SGI_ACL_";

const EXT4: u32 = 0xef53;
const XFS: u32 = 0x5846_5342;
/// tmpfs, ramfs, hugetlbfs and FUSE, where a write through `mmap` may leave the times unchanged.
const UNTRACKED: [u32; 4] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6, 0x6573_5546];

type Names = Vec<Vec<u8>>;

/// An open directory tree.
#[derive(Debug, Clone)]
pub struct Tree {
    path: PathBuf,
    root: Arc<OwnedFd>,
    share: MemoryShare,
}

/// An open regular file.
#[derive(Debug)]
pub struct Opened {
    pub file: File,
    /// The stamp to keep with the content that is read from `file`.
    pub stamp: Stamp,
}

impl Tree {
    /// Opens the directory at `path`, which is trusted.
    pub fn new(path: &Path) -> Result<Self, Error> {
        let root = fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(|errno| Error::io("open", path, errno))?;
        Ok(Self { path: path.to_owned(), root: Arc::new(root), share: MemoryShare::default() })
    }

    /// Makes the tree's listings count for `share`.
    #[must_use]
    pub fn within(self, share: MemoryShare) -> Self {
        Self { share, ..self }
    }

    /// Returns the path at which the tree was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Lists the tree depth first: the root comes first, each directory stands before its content,
    /// and names are sorted by their bytes. Files that vanish meanwhile are left out.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        self.list_while(&|| Ok(()))
    }

    /// Like [`Self::list`], but gives up as soon as `check` fails.
    pub(crate) fn list_while(&self, check: &dyn Fn() -> Result<(), Error>) -> Result<Vec<Entry>, Error> {
        let mut buffer = vec![0; XATTR_BYTES_MAX];
        let root = describe(&self.root, b".", Vec::new(), &mut buffer).map_err(self.failed("read", b""))?;
        let mut entries = Vec::new();
        let mut pending = vec![root];
        let mut bytes = 0;
        let mut cost = 0;
        while let Some(entry) = pending.pop() {
            let path = entry.path.clone();
            let is_directory = entry.kind == crate::Kind::Directory;
            entries.push(entry);
            if !is_directory {
                continue;
            }
            let Some((directory, names)) = self.names(&path, cost)? else { continue };
            for name in names.iter().rev() {
                check()?;
                let below = if path.is_empty() { name.clone() } else { [&path, &b"/"[..], name].concat() };
                match describe(&directory, name, below.clone(), &mut buffer) {
                    Ok(entry) => {
                        bytes += entry.variable_bytes();
                        cost += entry.cost();
                        self.share.reach(cost).map_err(self.failed("list", b""))?;
                        pending.push(entry);
                    }
                    Err(Errno::NOENT) => {}
                    Err(Errno::TOOBIG) => {
                        return Err(self.failed("read", &below)(io::Error::other(
                            "its extended attributes exceed 4 MiB",
                        )));
                    }
                    Err(errno) => return Err(self.failed("read", &below)(errno)),
                }
                if entries.len() + pending.len() > ENTRIES_MAX || bytes > LISTING_BYTES_MAX {
                    return Err(Error::io("list", &self.path, io::Error::other("it has too many files")));
                }
            }
        }
        Ok(entries)
    }

    /// Opens the regular file at the path of `entry`, or returns `None` if there is none any more.
    /// The file may differ from `entry`, and may change while it is read.
    ///
    /// Dirty pages are written back first. That protects them against writes, so the next write
    /// through `mmap` faults and changes the file's change time.
    pub fn open(&self, entry: &Entry) -> Result<Option<Opened>, Error> {
        let Some(file) = self.open_file(entry)? else { return Ok(None) };
        let stamp = settle(&file).map_err(self.failed("write back", &entry.path))?;
        Ok(Some(Opened { file, stamp }))
    }

    /// Like [`Self::open`], but without write-back and stamp, for a tree that no process writes.
    pub fn open_file(&self, entry: &Entry) -> Result<Option<File>, Error> {
        let open = || -> rustix::io::Result<Option<File>> {
            // Opening a device or a FIFO has effects, so check the type first.
            let Some(handle) = self.resolve(&entry.path, OFlags::PATH)? else { return Ok(None) };
            if FileType::from_raw_mode(fs::fstat(&handle)?.st_mode) != FileType::RegularFile {
                return Ok(None);
            }
            // Without NONBLOCK, the lease of a frozen process would block the call.
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
            let file = match fs::open(&path, flags | OFlags::NOATIME, Mode::empty()) {
                Err(Errno::PERM) => fs::open(&path, flags, Mode::empty()),
                other => other,
            }?;
            fs::fcntl_setfl(&file, fs::fcntl_getfl(&file)? - OFlags::NONBLOCK)?;
            Ok(Some(file.into()))
        };
        open().map_err(self.failed("open", &entry.path))
    }

    fn resolve(&self, path: &[u8], flags: OFlags) -> rustix::io::Result<Option<OwnedFd>> {
        let path = if path.is_empty() { b"." } else { path };
        let how = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        match fs::openat2(&*self.root, path, flags | OFlags::CLOEXEC, Mode::empty(), how) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Opens a directory and returns it with its sorted names. `cost` is the listing's so far.
    fn names(&self, path: &[u8], cost: usize) -> Result<Option<(OwnedFd, Names)>, Error> {
        let failed = |errno: Errno| self.failed("list", path)(errno);
        let Some(directory) = self.resolve(path, OFlags::RDONLY | OFlags::DIRECTORY).map_err(failed)? else {
            return Ok(None);
        };
        let mut names = Vec::new();
        for found in Dir::read_from(&directory).map_err(failed)?.take(ENTRIES_MAX + 2) {
            let name = found.map_err(failed)?.file_name().to_bytes().to_vec();
            if name != b"." && name != b".." {
                names.push(name);
                self.share.reach(cost + names.len() * ENTRY_BYTES).map_err(self.failed("list", b""))?;
            }
        }
        names.sort_unstable();
        names.dedup();
        Ok(Some((directory, names)))
    }

    pub(crate) fn failed<E: Into<io::Error>>(&self, action: &'static str, path: &[u8]) -> impl FnOnce(E) -> Error {
        move |source| Error::io(action, &self.path.join(OsStr::from_bytes(path)), source)
    }
}

fn describe(directory: &OwnedFd, name: &[u8], path: Vec<u8>, buffer: &mut [u8]) -> rustix::io::Result<Entry> {
    let stat = fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let target = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Symlink => match fs::readlinkat(directory, name, Vec::new()) {
            // Another type of file has replaced the link.
            Err(Errno::INVAL) => return Err(Errno::NOENT),
            other => other?.into_bytes(),
        },
        _ => Vec::new(),
    };
    let place = [format!("/proc/self/fd/{}/", directory.as_raw_fd()).as_bytes(), name].concat();
    Ok(Entry::new(path, &stat, target, xattrs(&place, buffer)?))
}

fn xattrs(path: &[u8], buffer: &mut [u8]) -> rustix::io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    // Asking for the length first is faster, because most files have no attributes.
    if matches!(fs::llistxattr_query(path), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }
    let length = fs::llistxattr(path, &mut *buffer)?;
    let names = buffer[..length].to_vec();
    let mut found = Vec::new();
    let mut left = XATTRS_BYTES_MAX;
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !name.starts_with(XFS_ACL)) {
        match fs::lgetxattr(path, name, &mut *buffer) {
            Ok(length) => {
                left = left.checked_sub(length).ok_or(Errno::TOOBIG)?;
                found.push((name.to_vec(), buffer[..length].to_vec()));
            }
            Err(Errno::NODATA) => {}
            Err(errno) => return Err(errno),
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the stamp of a file, and makes sure that it is settled only if a later read sees every
/// write that leaves the change time as it is.
fn settle(file: &File) -> io::Result<Stamp> {
    let now = kernel::time::now();
    let stamp = stamp(file)?;
    Ok(Stamp { is_settled: track_writes(file)? && stamp.is_old_at(now), ..stamp })
}

/// Makes each further write to `file` update its change time, also through a memory map that is
/// open already. Returns false if the file system does not promise that. May rewind the file.
pub fn track_writes(file: &File) -> io::Result<bool> {
    let filesystem = filesystem(file)?;
    if UNTRACKED.contains(&filesystem) {
        return Ok(false);
    }
    // A long `write` sets the change time first. It holds the inode's lock, for which this seek
    // waits on ext4 and btrfs. On XFS, every read waits for it.
    next_data(file, 0)?;
    fs::seek(file, SeekFrom::Start(0))?;
    if matches!(filesystem, EXT4 | XFS) {
        match kernel::descriptor::write_back(file.as_fd()) {
            // After an error, ext4 keeps its dirty pages readable, and takes no further write.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
            written => written?,
        }
    } else if let Err(errno) = fs::fdatasync(file) {
        // A file system that cannot be written has no such operation.
        if !matches!(errno, Errno::INVAL | Errno::ROFS) {
            return Err(errno.into());
        }
    }
    Ok(true)
}

pub(crate) fn stamp(file: &File) -> io::Result<Stamp> {
    Ok(Stamp::of(&fs::fstat(file)?))
}

fn filesystem(file: &File) -> io::Result<u32> {
    Ok(u32::try_from(i128::from(fs::fstatfs(file)?.f_type) & 0xffff_ffff).unwrap_or(0))
}

/// Returns the first range of data at or after `offset`, or `None` if only a hole follows. Moves
/// the file's position.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let range =
        fs::seek(file, SeekFrom::Data(offset)).and_then(|start| Ok(start..fs::seek(file, SeekFrom::Hole(start))?));
    match range {
        // The range is empty if a hole was punched between the two calls.
        Ok(range) => Ok(Some(range.start..range.end.max(range.start + 1))),
        Err(Errno::NXIO) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

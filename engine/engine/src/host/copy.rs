//! Copies directory trees with owners, modes, times, links and extended attributes.
//!
//! All operations are relative to open descriptors and never follow symlinks, so the copy cannot
//! escape either tree, even under concurrent modification. The one exception is [`Unpacked::open`].

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmodat, fstat, fstatat, futimens, mkdirat, mknodat,
    utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{
    Gid, Uid, UnlinkatFlags, Whence, fchown, fchownat, fsync, linkat, lseek, symlinkat, syncfs, unlinkat,
};
use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Maximum directory depth of a copy. It is limited because the copy keeps file descriptors open
/// for each level.
const DEPTH_MAX: usize = 200;
/// Maximum number of attempts to replace a file that another process keeps recreating.
const REPLACE_MAX: usize = 8;
/// From this number of files on, a copy syncs their whole file system. That is faster than a sync
/// of each file, but also waits for the writes of other programs.
const SYNCS_MAX: usize = 64;
/// Maximum size of the remembered paths of hard-linked files in a copy for a project.
const LINK_BYTES_MAX: usize = 16 << 20;
/// The most bytes of a file that are copied after one call of [`Admit`].
const PART_BYTES_MAX: i64 = 16 << 20;
/// The kernel's size limit for the value of an extended attribute, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// Flags that open a directory, but not a symlink to one.
pub(crate) const DIRECTORY: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Maps a source file's (uid, gid) to the owner of its copy.
pub(crate) type Owners<'a> = &'a (dyn Fn(u32, u32) -> (u32, u32) + Sync);

/// The mapping that preserves owners.
pub(crate) const SAME: Owners<'static> = &|user, group| (user, group);

/// Fails if a copy may not write this many more bytes.
pub(crate) type Admit<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// The check that admits everything.
pub(crate) const UNLIMITED: Admit<'static> = &|_| Ok(());

/// Copies the content, owner, mode and attributes of one directory into another, empty one. With
/// `is_durable`, the copied files survive a power failure.
pub(crate) fn tree(
    from: BorrowedFd<'_>,
    to: BorrowedFd<'_>,
    owners: Owners<'_>,
    is_durable: bool,
    admit: Admit<'_>,
) -> io::Result<()> {
    let mut copier = Copier { admit, ..Copier::new(to, owners, true, false)? };
    copier.directory(from, to, &mut Vec::new(), true)?;
    if is_durable && !copier.written.is_empty() { copier.sync() } else { Ok(()) }
}

/// Gives `to` the extended attributes of `from`, and the owner, mode and times in `stat`.
pub(crate) fn metadata(from: BorrowedFd<'_>, to: BorrowedFd<'_>, stat: &FileStat) -> io::Result<()> {
    Copier::new(to, SAME, true, false)?.finish(from, to, stat)
}

/// Options for copying into an existing tree.
#[derive(Clone, Copy)]
pub(crate) struct Merge<'a> {
    pub(crate) owners: Owners<'a>,
    /// Copy all extended attributes, not only `user.*`.
    pub(crate) attributes: bool,
    /// Set if the source is an unpacked tar archive.
    pub(crate) unpacked: Option<Unpacked<'a>>,
}

/// Options for copying the contents of an unpacked tar archive.
#[derive(Clone, Copy)]
pub(crate) struct Unpacked<'a> {
    /// Inode numbers of the source directories that the archive did not list, and that were created
    /// only as parents of its entries. They never change or replace an existing target.
    pub(crate) implied: &'a BTreeSet<u64>,
    /// Opens a directory by its path relative to the target. Follows symlinks, but only within the
    /// container's root.
    pub(crate) open: &'a dyn Fn(&Path) -> io::Result<OwnedFd>,
    /// Replace a directory with a file, or the reverse, instead of failing.
    pub(crate) replaces: bool,
    /// Treat a directory as implied if the target has a symlink to a directory in its place.
    pub(crate) keeps_links: bool,
}

impl Merge<'_> {
    /// Copies the entry `name` of the directory `from` into the directory `to`, under the name
    /// `new`. Returns the number of bytes copied. Existing files are replaced and existing
    /// directories are merged. Replacing a directory with a file, or the reverse, is an error.
    pub(crate) fn entry(&self, from: BorrowedFd<'_>, name: &OsStr, to: BorrowedFd<'_>, new: &OsStr) -> io::Result<u64> {
        let mut copier = Copier::new(to, self.owners, self.attributes, true)?;
        copier.entry(from, name, to, &mut vec![new.to_owned()])?;
        copier.sync()?;
        Ok(copier.bytes)
    }

    /// Copies the contents of `from` into `to`, leaving the metadata of `to` unchanged.
    pub(crate) fn content(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<u64> {
        let mut copier = Copier::new(to, self.owners, self.attributes, true)?;
        copier.unpacked = self.unpacked;
        copier.directory(from, to, &mut Vec::new(), false)?;
        copier.sync()?;
        Ok(copier.bytes)
    }

    /// Copies the contents, mode, times and owner of `from` to the newly created directory `to`.
    pub(crate) fn whole(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<u64> {
        let mut copier = Copier::new(to, self.owners, self.attributes, true)?;
        copier.directory(from, to, &mut Vec::new(), true)?;
        copier.sync()?;
        Ok(copier.bytes)
    }
}

struct Copier<'a> {
    /// Maps the (device, inode) of a hard-linked file to the path of its first copy, relative to
    /// `root`.
    links: HashMap<(u64, u64), OsString>,
    link_bytes: usize,
    root: OwnedFd,
    owners: Owners<'a>,
    admit: Admit<'a>,
    attributes: bool,
    /// Replace existing files and merge into existing directories.
    merge: bool,
    unpacked: Option<Unpacked<'a>>,
    bytes: u64,
    /// The first [`SYNCS_MAX`] copied files on each device.
    written: HashMap<u64, Vec<File>>,
}

impl<'a> Copier<'a> {
    fn new(root: BorrowedFd<'_>, owners: Owners<'a>, attributes: bool, merge: bool) -> io::Result<Self> {
        Ok(Self {
            links: HashMap::new(),
            link_bytes: 0,
            root: root.try_clone_to_owned()?,
            owners,
            admit: UNLIMITED,
            attributes,
            merge,
            unpacked: None,
            bytes: 0,
            written: HashMap::new(),
        })
    }

    /// Writes the copy to the disk.
    fn sync(&self) -> io::Result<()> {
        // Some file systems have nothing to sync.
        let tolerate = |result: nix::Result<()>| if result == Err(Errno::EINVAL) { Ok(()) } else { result };
        for files in self.written.values() {
            tolerate(if files.len() < SYNCS_MAX { files.iter().try_for_each(fsync) } else { syncfs(&files[0]) })?;
        }
        // The user may be allowed to write to the directory, but not to open it.
        if let Ok(root) = openat(&self.root, ".", DIRECTORY, Mode::empty()) {
            tolerate(fsync(root))?;
        }
        Ok(())
    }

    fn directory(
        &mut self,
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        path: &mut Vec<OsString>,
        itself: bool,
    ) -> io::Result<()> {
        if path.len() > DEPTH_MAX {
            return Err(io::Error::other(format!("directories nest deeper than {DEPTH_MAX}")));
        }
        // `read_dir` needs a path, so refer to the descriptor through /proc.
        for entry in fs::read_dir(format!("/proc/self/fd/{}", from.as_raw_fd()))? {
            let name = entry?.file_name();
            path.push(name.clone());
            self.entry(from, &name, to, path)?;
            path.pop();
        }
        if itself { self.finish(from, to, &fstat(from)?) } else { Ok(()) }
    }

    /// Copies the directory entry `name` from `from` into `to`. The last component of `path` is the
    /// name of the copy.
    fn entry(
        &mut self,
        from: BorrowedFd<'_>,
        name: &OsStr,
        to: BorrowedFd<'_>,
        path: &mut Vec<OsString>,
    ) -> io::Result<()> {
        let new = path.last().cloned().unwrap_or_default();
        let new = new.as_os_str();
        let stat = match fstatat(from, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            // Another process deleted this file after we listed its directory, so skip it.
            Err(Errno::ENOENT) if path.len() > 1 => return Ok(()),
            other => other?,
        };
        (self.admit)(0)?;
        let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        if kind == SFlag::S_IFDIR {
            let is_implied = self.unpacked.is_some_and(|unpacked| {
                let is_link =
                    || readlinkat(to, new).is_ok() && (unpacked.open)(&path.iter().collect::<PathBuf>()).is_ok();
                unpacked.implied.contains(&stat.st_ino) || unpacked.keeps_links && is_link()
            });
            let (inner_to, is_new) = self.open_target(to, path, is_implied)?;
            let inner_from = openat(from, name, DIRECTORY, Mode::empty())?;
            return self.directory(inner_from.as_fd(), inner_to.as_fd(), path, is_new || !is_implied);
        }
        if self.merge && kind != SFlag::S_IFSOCK {
            self.free(to, new)?;
        }
        if stat.st_nlink > 1 {
            if let Some(first) = self.links.get(&(stat.st_dev, stat.st_ino)) {
                return self.link(first, to, new);
            }
            let full = path.iter().map(|part| part.as_bytes()).collect::<Vec<_>>().join(&b'/');
            self.link_bytes += full.len();
            // Only a copy without limits admits any size.
            if self.link_bytes > LINK_BYTES_MAX && (self.admit)(u64::MAX).is_err() {
                return Err(io::Error::other("the paths of the hard-linked files take too much memory; use fewer"));
            }
            self.links.insert((stat.st_dev, stat.st_ino), OsString::from(OsStr::from_bytes(&full)));
        }
        match kind {
            SFlag::S_IFREG => self.file(from, name, to, new),
            SFlag::S_IFLNK => {
                symlinkat(readlinkat(from, name)?.as_os_str(), to, new)?;
                self.special(to, new, &stat, false)
            }
            SFlag::S_IFCHR | SFlag::S_IFBLK | SFlag::S_IFIFO => {
                mknodat(to, new, kind, Mode::S_IRUSR, stat.st_rdev)?;
                self.special(to, new, &stat, true)
            }
            // Skip sockets, which are useless without their listening process.
            _ => Ok(()),
        }
    }

    /// Creates a hard link to an already copied file. Its path is resolved without following
    /// symlinks, because the tree may be modified concurrently.
    fn link(&self, first: &OsStr, to: BorrowedFd<'_>, new: &OsStr) -> io::Result<()> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let file = openat2(self.root.as_fd(), first, how)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(linkat(AT_FDCWD, path.as_str(), to, new, AtFlags::AT_SYMLINK_FOLLOW)?)
    }

    /// Opens the target directory `path`, whose parent is `to`, and creates it if needed. The
    /// returned boolean is true if it was created.
    fn open_target(&self, to: BorrowedFd<'_>, path: &[OsString], is_implied: bool) -> io::Result<(OwnedFd, bool)> {
        let new = path.last().cloned().unwrap_or_default();
        let new = new.as_os_str();
        let is_new = match mkdirat(to, new, Mode::S_IRWXU) {
            Err(Errno::EEXIST) if self.merge => false,
            other => other.map(|()| true)?,
        };
        match openat(to, new, DIRECTORY, Mode::empty()) {
            Err(Errno::ENOTDIR | Errno::ELOOP) => {}
            opened => return Ok((opened?, is_new)),
        }
        match self.unpacked {
            // An archive may hold `var/run/file` alone, while `var/run` is a symlink in the target.
            Some(unpacked) if is_implied => Ok(((unpacked.open)(&path.iter().collect::<PathBuf>())?, false)),
            Some(unpacked) if unpacked.replaces => {
                unlinkat(to, new, UnlinkatFlags::NoRemoveDir)?;
                mkdirat(to, new, Mode::S_IRWXU)?;
                Ok((openat(to, new, DIRECTORY, Mode::empty())?, true))
            }
            _ => Err(io::Error::other(format!("cannot overwrite non-directory {} with a directory", shown(path)))),
        }
    }

    /// Unlinks `name` so that it can be replaced. Fails if it is a directory, unless
    /// [`Unpacked::replaces`] is set.
    fn free(&self, to: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
        match unlinkat(to, name, UnlinkatFlags::NoRemoveDir) {
            // EBUSY means that the file is a mount point. Ignore the error, because such a file is
            // later overwritten in place instead of being replaced.
            Ok(()) | Err(Errno::ENOENT | Errno::EBUSY) => Ok(()),
            Err(Errno::EISDIR) if self.unpacked.is_some_and(|unpacked| unpacked.replaces) => {
                // Try `rmdir` first. It fails with EBUSY for a mount point, whose files must stay.
                match unlinkat(to, name, UnlinkatFlags::RemoveDir) {
                    Err(Errno::ENOTEMPTY) => {
                        image::store::remove_tree(&Path::new(&format!("/proc/self/fd/{}", to.as_raw_fd())).join(name))
                    }
                    removed => Ok(removed?),
                }
            }
            Err(Errno::EISDIR) => Err(io::Error::other(format!(
                "cannot overwrite directory {} with a non-directory",
                name.to_string_lossy()
            ))),
            Err(error) => Err(error.into()),
        }
    }

    fn file(&mut self, from: BorrowedFd<'_>, name: &OsStr, to: BorrowedFd<'_>, new: &OsStr) -> io::Result<()> {
        let mut source =
            super::rootfs::open_if_regular(|flags| Ok(openat(from, name, flags | OFlag::O_NOFOLLOW, Mode::empty())?))?;
        let mut target = File::from(self.target(to, new)?);
        self.bytes += content(&mut source, &mut target, self.admit)?;
        self.finish(source.as_fd(), target.as_fd(), &fstat(source.as_fd())?)?;
        let written = self.written.entry(fstat(target.as_fd())?.st_dev).or_default();
        if written.len() < SYNCS_MAX {
            written.push(target);
        }
        Ok(())
    }

    fn target(&self, to: BorrowedFd<'_>, new: &OsStr) -> io::Result<OwnedFd> {
        let flags = OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        for _ in 0..REPLACE_MAX {
            match openat(to, new, flags | OFlag::O_CREAT | OFlag::O_EXCL, Mode::S_IRUSR | Mode::S_IWUSR) {
                Err(Errno::EEXIST) if self.merge => {}
                other => return Ok(other?),
            }
            match unlinkat(to, new, UnlinkatFlags::NoRemoveDir) {
                // The target file is a mount point, such as a container's `/etc/hosts`, and cannot
                // be replaced. Truncate it and write into it instead.
                Err(Errno::EBUSY) => {
                    let fd = openat(to, new, flags | OFlag::O_TRUNC | OFlag::O_NONBLOCK, Mode::empty())?;
                    let regular = SFlag::from_bits_truncate(fstat(&fd)?.st_mode) & SFlag::S_IFMT == SFlag::S_IFREG;
                    return if regular { Ok(fd) } else { Err(Errno::EBUSY.into()) };
                }
                Ok(()) | Err(Errno::ENOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Errno::EEXIST.into())
    }

    /// Copies owner, mode, extended attributes and times. The owner goes first because chown clears
    /// setuid bits and file capabilities.
    fn finish(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>, stat: &FileStat) -> io::Result<()> {
        let (user, group) = (self.owners)(stat.st_uid, stat.st_gid);
        fchown(to, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        nix::sys::stat::fchmod(to, Mode::from_bits_truncate(stat.st_mode))?;
        self.attributes(from, to)?;
        let (accessed, modified) = times(stat);
        Ok(futimens(to, &accessed, &modified)?)
    }

    fn attributes(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<()> {
        let mut names = vec![0; XATTR_BYTES_MAX];
        let length = match rustix::fs::flistxattr(from, &mut names) {
            Err(rustix::io::Errno::OPNOTSUPP) => return Ok(()),
            other => other?,
        };
        for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            // Skip overlayfs's internal attributes and the SELinux label. They describe where the
            // source file is stored, and would be wrong for the copy.
            let foreign = [&b"trusted.overlay."[..], b"user.overlay.", b"security.selinux"];
            let wanted = self.attributes || name.starts_with(b"user.");
            if !wanted || foreign.iter().any(|prefix| name.starts_with(prefix)) {
                continue;
            }
            match rustix::fs::fsetxattr(to, name, &read_xattr(from, name)?, rustix::fs::XattrFlags::empty()) {
                // The target file system does not support this attribute; copy the file without it.
                Err(rustix::io::Errno::OPNOTSUPP) if self.merge => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Sets the owner, mode and times of a symlink, device or FIFO.
    fn special(&self, to: BorrowedFd<'_>, name: &OsStr, stat: &FileStat, has_mode: bool) -> io::Result<()> {
        let (user, group) = (self.owners)(stat.st_uid, stat.st_gid);
        fchownat(to, name, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        if has_mode {
            // Open the new node and chmod it through its descriptor. A chmod by name is unsafe,
            // because a container could first replace the node with a symlink to a host file.
            let node = openat(to, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
            if SFlag::from_bits_truncate(fstat(&node)?.st_mode) & SFlag::S_IFMT == SFlag::S_IFLNK {
                return Err(Errno::ELOOP.into());
            }
            let path = format!("/proc/self/fd/{}", node.as_raw_fd());
            let mode = Mode::from_bits_truncate(stat.st_mode);
            fchmodat(AT_FDCWD, path.as_str(), mode, FchmodatFlags::FollowSymlink)?;
        }
        let (accessed, modified) = times(stat);
        Ok(utimensat(to, name, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?)
    }
}

/// Copies a file's data, preserving holes, and returns the bytes copied.
fn content(source: &mut File, target: &mut File, admit: Admit<'_>) -> io::Result<u64> {
    let length = source.metadata()?.len();
    let mut copied = 0;
    let mut offset = 0;
    // Copy only the data regions of the file and skip its holes. A file that reports length 0 can
    // still have content, as in /proc, so leave such a file to the plain copy after the loop.
    loop {
        if length == 0 {
            break;
        }
        let start = match lseek(&*source, offset, Whence::SeekData) {
            Ok(start) => start,
            // ENXIO from `SEEK_DATA` means that the rest of the source is a hole. Extend the target
            // to the same length.
            Err(Errno::ENXIO) => {
                if target.metadata()?.len() < length {
                    target.set_len(length)?;
                }
                return Ok(copied);
            }
            // The file system does not support `SEEK_DATA`, so fall back to a plain copy.
            Err(Errno::EINVAL | Errno::EOPNOTSUPP) => break,
            Err(error) => return Err(error.into()),
        };
        let end = lseek(&*source, start, Whence::SeekHole)?.min(start.saturating_add(PART_BYTES_MAX));
        lseek(&*source, start, Whence::SeekSet)?;
        lseek(&*target, start, Whence::SeekSet)?;
        let many = u64::try_from(end - start).unwrap_or(0);
        admit(many)?;
        copied += io::copy(&mut io::Read::take(&mut *source, many), target)?;
        offset = end;
    }
    admit(length.saturating_sub(copied))?;
    Ok(copied + io::copy(source, target)?)
}

fn times(stat: &FileStat) -> (TimeSpec, TimeSpec) {
    (TimeSpec::new(stat.st_atime, stat.st_atime_nsec), TimeSpec::new(stat.st_mtime, stat.st_mtime_nsec))
}

fn shown(path: &[OsString]) -> String {
    path.iter().map(|part| part.to_string_lossy()).collect::<Vec<_>>().join("/")
}

/// Returns the value of an extended attribute.
pub(crate) fn read_xattr(file: BorrowedFd<'_>, name: &[u8]) -> io::Result<Vec<u8>> {
    let mut value = vec![0; XATTR_BYTES_MAX];
    let length = rustix::fs::fgetxattr(file, name, &mut value)?;
    value.truncate(length);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Seek, SeekFrom, Write};
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn a_large_file_is_admitted_in_parts() {
        let open = |name: &str| {
            let path = std::env::temp_dir().join(format!("shoal-parts-{}-{name}", std::process::id()));
            let file = File::create_new(&path).unwrap();
            fs::remove_file(path).unwrap();
            file
        };
        let [mut from, mut to] = ["from", "to"].map(open);
        from.write_all(&vec![1; 17 << 20]).unwrap();
        let calls = std::cell::Cell::new(0);
        let admit = |_| if calls.replace(1) == 0 { Ok(()) } else { Err(io::Error::other("full")) };
        content(&mut from, &mut to, &admit).unwrap_err();
        assert_eq!(to.metadata().unwrap().len(), 16 << 20);
    }

    #[test]
    fn sparse_files_keep_their_holes_and_data() {
        let scratch = std::env::temp_dir().join(format!("shoal-sparse-{}", std::process::id()));
        fs::create_dir(&scratch).unwrap();
        let open = |name: &str| {
            fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(scratch.join(name)).unwrap()
        };
        const FAR: u64 = 64 << 20;
        for (name, places, length) in [
            ("tail", &[(0, "begin"), (FAR, "middle")][..], 2 * FAR),
            ("data", &[(FAR, "end")], FAR + 3),
            ("hole", &[], FAR),
            ("plain", &[(0, "text")], 4),
            ("empty", &[], 0),
        ] {
            let mut from = open("from");
            let mut to = open("to");
            for (offset, text) in places {
                from.seek(SeekFrom::Start(*offset)).unwrap();
                from.write_all(text.as_bytes()).unwrap();
            }
            from.set_len(length).unwrap();
            from.rewind().unwrap();
            content(&mut from, &mut to, UNLIMITED).unwrap();
            let meta = to.metadata().unwrap();
            assert_eq!(meta.len(), length, "{name}");
            assert!(meta.blocks() * 512 < 1 << 20, "{name}: {} blocks", meta.blocks());
            for (offset, text) in places {
                let mut read = vec![0; text.len()];
                to.seek(SeekFrom::Start(*offset)).unwrap();
                to.read_exact(&mut read).unwrap();
                assert_eq!(read, text.as_bytes(), "{name}");
            }
        }
        fs::remove_dir_all(&scratch).unwrap();
    }
}

//! Writes a directory as a tar: a container's changes for `commit`, or a whole rootfs for `export`.
//!
//! Entries are sorted by name and keep their metadata. Sockets are skipped. Overlayfs whiteouts
//! become `.wh.` files and opaque directories get `.wh..wh..opq`. Overlayfs `redirect` and
//! `metacopy` entries are rejected because their content is in a lower layer.
//!
//! The walk uses file descriptors and never follows symlinks, so a running container cannot
//! redirect it outside the directory.
//!
//! The store generates the blobs of built layers with this code, so the same directory must give
//! the same bytes in every later release. Link counts, inode numbers and ctimes have no effect.

use super::tar::{Entry, Kind};
use super::write::Writer;
use crate::sys;
use kernel::memory::MemoryShare;
use oci::spec::LinuxIdMapping;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Maximum directory depth. Each level keeps one file descriptor open.
pub(crate) const DEPTH_MAX: usize = 500;
/// The kernel's size limit for an xattr value and for the list of xattr names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The bound on all xattr values of one file. XFS would allow hundreds of MiB.
const XATTRS_BYTES_MAX: usize = 4 << 20;
/// The memory of a remembered name without its text.
const NAME_BYTES: usize = 96;

/// The kind of directory being archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// An overlayfs upper directory.
    Changes,
    /// A complete file tree.
    Whole,
}

/// The differences between a directory on the disk and its container's view. The default has none.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub uids: Vec<LinuxIdMapping>,
    pub gids: Vec<LinuxIdMapping>,
    /// The paths, without a leading slash, that are left out with all their contents.
    pub unchanged: HashSet<Vec<u8>>,
}

impl View {
    /// Converts an owner on the disk to the container's ids. Ids without a mapping stay.
    #[must_use]
    pub fn inside(&self, user: u32, group: u32) -> (u32, u32) {
        self.convert(user, group, |range| (range.host_id, range.container_id))
    }

    /// Reverses [`Self::inside`].
    #[must_use]
    pub fn outside(&self, user: u32, group: u32) -> (u32, u32) {
        self.convert(user, group, |range| (range.container_id, range.host_id))
    }

    fn convert(&self, user: u32, group: u32, starts: fn(&LinuxIdMapping) -> (u32, u32)) -> (u32, u32) {
        let through = |map: &[LinuxIdMapping], id: u32| {
            let within = |range: &LinuxIdMapping| {
                let (from, to) = starts(range);
                Some(to.saturating_add(id.checked_sub(from).filter(|offset| *offset < range.size)?))
            };
            map.iter().find_map(within).unwrap_or(id)
        };
        (through(&self.uids, user), through(&self.gids, group))
    }
}

/// Writes the contents of `root` to `out` as a tar and returns `out`.
pub fn write<W: Write>(root: &Path, form: Form, out: W) -> io::Result<W> {
    write_from(root, form, &View::default(), out)
}

/// Like [`write()`], but as a container sees the directory.
pub fn write_from<W: Write>(root: &Path, form: Form, view: &View, out: W) -> io::Result<W> {
    let mut writer = Writer::new(out);
    Walk::new(&mut writer, form, view).directory(&sys::open_dir(root)?, &mut Vec::new(), 0)?;
    writer.finish()
}

/// Passes the entries of the overlayfs upper directory `root` to `sink`, in the order of its tar.
pub(crate) fn visit_changes(root: &Path, view: &View, sink: &mut dyn Sink) -> io::Result<()> {
    Walk::new(sink, Form::Changes, view).directory(&sys::open_dir(root)?, &mut Vec::new(), 0)
}

/// A receiver of tar entries.
pub(crate) trait Sink {
    /// Takes one entry. `data` is the open file if the entry is a regular file.
    fn take(&mut self, entry: Entry, data: Option<File>) -> io::Result<()>;
}

impl<W: Write> Sink for Writer<W> {
    fn take(&mut self, entry: Entry, data: Option<File>) -> io::Result<()> {
        match data {
            Some(mut file) => self.file(&entry, &mut file),
            None => self.entry(&entry),
        }
    }
}

/// Writes the file or directory `name` inside `folder` to a tar, recursively. `path` is its name in
/// the tar.
pub fn write_entry<W: Write>(folder: &OwnedFd, name: &OsStr, path: &[u8], view: &View, out: W) -> io::Result<W> {
    let mut writer = Writer::new(out);
    Walk::new(&mut writer, Form::Whole, view).entry(folder, name, &mut path.to_vec(), 0)?;
    writer.finish()
}

/// Like [`write_entry`] for the top of a tar. The names that it has to remember count for `memory`.
pub fn write_within<W: Write>(folder: &OwnedFd, name: &OsStr, memory: MemoryShare, out: W) -> io::Result<W> {
    let mut writer = Writer::new(out);
    Walk { memory, ..Walk::new(&mut writer, Form::Whole, &View::default()) }.entry(folder, name, &mut Vec::new(), 0)?;
    writer.finish()
}

struct Walk<'a> {
    sink: &'a mut dyn Sink,
    /// Space for the xattr names of one file.
    names: Vec<u8>,
    form: Form,
    view: &'a View,
    /// The first archived path of each hard-linked file, keyed by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
    memory: MemoryShare,
    /// The memory for the names in the open directories.
    listed_bytes: usize,
}

/// Extended attributes as name and value pairs.
type Attributes = Vec<(Vec<u8>, Vec<u8>)>;

impl<'a> Walk<'a> {
    fn new(sink: &'a mut dyn Sink, form: Form, view: &'a View) -> Self {
        Self {
            sink,
            names: vec![0; XATTR_BYTES_MAX],
            form,
            view,
            links: HashMap::new(),
            memory: MemoryShare::default(),
            listed_bytes: 0,
        }
    }

    fn directory(&mut self, folder: &OwnedFd, path: &mut Vec<u8>, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other(format!("directories nest deeper than {DEPTH_MAX}")));
        }
        let above = self.listed_bytes;
        let mut names = Vec::new();
        for found in rustix::fs::Dir::read_from(folder)? {
            let name = found?.file_name().to_bytes().to_vec();
            self.listed_bytes += NAME_BYTES + name.len();
            self.memory.reach(self.listed_bytes)?;
            names.extend(Some(name).filter(|name| name != b"." && name != b".."));
        }
        names.sort();
        for name in names {
            let name = OsStr::from_bytes(&name);
            let length = path.len();
            if length > 0 {
                path.push(b'/');
            }
            path.extend_from_slice(name.as_bytes());
            let written = self.entry(folder, name, path, depth);
            if let Err(error) = written {
                // A deeper level has already named the path.
                if error.to_string().starts_with('/') {
                    return Err(error);
                }
                let text = String::from_utf8_lossy(path).into_owned();
                return Err(io::Error::new(error.kind(), format!("/{text}: {error}")));
            }
            path.truncate(length);
        }
        self.listed_bytes = above;
        Ok(())
    }

    fn entry(&mut self, folder: &OwnedFd, name: &OsStr, path: &mut Vec<u8>, depth: usize) -> io::Result<()> {
        if self.view.unchanged.contains(path.as_slice()) {
            return Ok(());
        }
        let stat = match rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            // Skip a file that was removed after its directory was listed.
            Err(rustix::io::Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let kind = FileType::from_raw_mode(stat.st_mode);
        if self.form == Form::Changes && kind == FileType::CharacterDevice && stat.st_rdev == 0 {
            let parent = path.len() - name.as_bytes().len();
            let mut hidden = path[..parent].to_vec();
            hidden.extend_from_slice(b".wh.");
            hidden.extend_from_slice(name.as_bytes());
            return self.sink.take(plain(hidden), None);
        }
        let mut entry = described(path, &stat);
        (entry.uid, entry.gid) = self.view.inside(entry.uid, entry.gid);
        let open = |flags: OFlags| {
            rustix::fs::openat(folder, name, flags | OFlags::NOFOLLOW, Mode::empty()).map_err(io::Error::from)
        };
        let file = (kind == FileType::RegularFile).then(|| super::open_if_regular(open)).transpose()?;
        // A running container may have replaced the file since it was examined.
        let stat = file.as_ref().map_or(Ok(stat), rustix::fs::fstat)?;
        // Most files have no xattrs, and asking the descriptor saves resolving a path.
        let is_bare = file.as_ref().is_some_and(|file| rustix::fs::flistxattr_query(file) == Ok(0));
        let (xattrs, opaque) = if is_bare { (Vec::new(), false) } else { self.attributes(folder, name)? };
        entry.xattrs = xattrs;
        if kind != FileType::Directory && stat.st_nlink > 1 {
            if let Some(first) = self.links.get(&(stat.st_dev, stat.st_ino)) {
                (entry.kind, entry.link) = (Kind::HardLink, first.clone());
                return self.sink.take(entry, None);
            }
            self.memory.add(NAME_BYTES + path.len())?;
            self.links.insert((stat.st_dev, stat.st_ino), path.clone());
        }
        match kind {
            FileType::Directory => {
                entry.kind = Kind::Directory;
                self.sink.take(entry, None)?;
                if opaque && self.form == Form::Changes {
                    self.sink.take(plain([path.as_slice(), b"/.wh..wh..opq"].concat()), None)?;
                }
                let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
                let inner = rustix::fs::openat(folder, name, flags, Mode::empty())?;
                self.directory(&inner, path, depth + 1)
            }
            FileType::RegularFile => {
                entry.size = u64::try_from(stat.st_size).unwrap_or(0);
                self.sink.take(entry, file)
            }
            FileType::Symlink => {
                entry.kind = Kind::Symlink;
                entry.link = rustix::fs::readlinkat(folder, name, Vec::new())?.into_bytes();
                self.sink.take(entry, None)
            }
            FileType::CharacterDevice | FileType::BlockDevice => {
                entry.kind = if kind == FileType::BlockDevice { Kind::Block } else { Kind::Char };
                entry.device = (rustix::fs::major(stat.st_rdev), rustix::fs::minor(stat.st_rdev));
                self.sink.take(entry, None)
            }
            FileType::Fifo => {
                entry.kind = Kind::Fifo;
                self.sink.take(entry, None)
            }
            // Skip sockets, because tar cannot represent them.
            _ => Ok(()),
        }
    }

    /// Returns the xattrs to archive and whether the entry is an opaque directory.
    fn attributes(&mut self, folder: &OwnedFd, name: &OsStr) -> io::Result<(Attributes, bool)> {
        let mut path = OsString::from(format!("/proc/self/fd/{}/", folder.as_raw_fd()));
        path.push(name);
        let length = match rustix::fs::llistxattr(&path, &mut self.names) {
            Ok(length) => length,
            Err(rustix::io::Errno::NOTSUP | rustix::io::Errno::NOENT) => return Ok((Vec::new(), false)),
            Err(error) => return Err(error.into()),
        };
        let mut kept = Vec::new();
        let mut opaque = false;
        let mut left = XATTRS_BYTES_MAX;
        for key in self.names[..length].split(|byte| *byte == 0).filter(|key| !key.is_empty()) {
            let mut value = vec![0; XATTR_BYTES_MAX];
            let read = match rustix::fs::lgetxattr(&path, OsStr::from_bytes(key), &mut value) {
                Ok(read) => read,
                Err(rustix::io::Errno::NODATA) => continue,
                Err(error) => return Err(error.into()),
            };
            left = left.checked_sub(read).ok_or_else(|| io::Error::other("its extended attributes are too large"))?;
            value.truncate(read);
            value.shrink_to_fit();
            let own = [&b"trusted.overlay."[..], b"user.overlay."].into_iter().find_map(|mark| key.strip_prefix(mark));
            match own {
                Some(b"opaque") => opaque |= value == b"y",
                Some(b"redirect" | b"metacopy") if self.form == Form::Changes => {
                    return Err(io::Error::other(
                        "overlayfs keeps this change as a reference into the image; copy the file and commit again",
                    ));
                }
                Some(_) => {}
                // Do not archive the SELinux label, because it is only meaningful on this host.
                None if key == b"security.selinux" => {}
                None => kept.push((key.to_vec(), value)),
            }
        }
        kept.sort();
        Ok((kept, opaque))
    }
}

fn described(path: &[u8], stat: &Stat) -> Entry {
    Entry {
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime: (stat.st_mtime, u32::try_from(stat.st_mtime_nsec).unwrap_or(0)),
        ..plain(path.to_vec())
    }
}

/// Returns the tar entry for a whiteout, the marker that records a deleted file in a layer. It is
/// an empty file owned by root with mtime 0.
fn plain(path: Vec<u8>) -> Entry {
    Entry { path, mode: 0o600, ..Entry::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layer::tar::Reader;
    use std::fs;

    #[test]
    fn a_tree_is_written_in_order_with_its_links() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("d")).expect("made");
        fs::write(folder.path().join("d/b"), "bytes").expect("made");
        fs::hard_link(folder.path().join("d/b"), folder.path().join("d/c")).expect("made");
        std::os::unix::fs::symlink("/etc", folder.path().join("a")).expect("made");
        let bytes = write(folder.path(), Form::Changes, Vec::new()).expect("written");
        let mut reader = Reader::new(bytes.as_slice());
        let mut seen = Vec::new();
        while let Some(entry) = reader.next_entry().expect("a tar") {
            seen.push((String::from_utf8_lossy(&entry.path).into_owned(), entry.kind, entry.link, entry.size));
        }
        assert_eq!(
            seen,
            [
                ("a".to_owned(), Kind::Symlink, b"/etc".to_vec(), 0),
                ("d".to_owned(), Kind::Directory, Vec::new(), 0),
                ("d/b".to_owned(), Kind::File, Vec::new(), 5),
                ("d/c".to_owned(), Kind::HardLink, b"d/b".to_vec(), 0),
            ]
        );
    }
}

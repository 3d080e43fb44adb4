//! Builds the directory trees of a shadow from its listing, with hard links to the stored files.
//!
//! No other process can reach the trees, and a checked listing has no path through a symbolic
//! link, so plain paths are safe here.

use super::listing::{FileId, Node};
use super::{At, Error, pending};
use crate::{Entry, Kind, Time};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The label belongs to the host, not to the data.
const SELINUX: &[u8] = b"security.selinux";

/// Changes the trees in `folder` from the listing `old` to `new`, and makes that durable. The
/// files in `changed` have new content. `source` returns the stored file that a name links to.
pub(super) fn update(
    folder: &Path,
    (old, new): (&[Node], &[Node]),
    changed: &HashSet<FileId>,
    source: impl Fn(FileId) -> PathBuf,
) -> Result<(), Error> {
    let handle = File::open(folder).at("open", folder)?;
    // The short prefix keeps long paths of a volume below the kernel's limit.
    let prefix = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
    let path = |node: &Node| prefix.join(node.root.to_string()).join(node.entry.relative_path());
    let before: HashMap<_, _> = old.iter().map(|node| (node.key(), node)).collect();
    let is_same = |node: &Node| {
        before.get(&node.key()).is_some_and(|old| same(&old.entry, &node.entry))
            && node.file().is_none_or(|id| !changed.contains(&id))
    };
    let is_directory = |node: &Node| node.entry.kind == Kind::Directory;
    let stays = |node: &&Node| {
        is_same(node) || (is_directory(node) && before.get(&node.key()).is_some_and(|old| is_directory(old)))
    };
    let staying: HashSet<_> = new.iter().filter(stays).map(Node::key).collect();
    let mut parents = HashSet::new();
    for node in old.iter().rev().filter(|node| !staying.contains(&node.key())) {
        let removed = if is_directory(node) { fs::remove_dir(path(node)) } else { fs::remove_file(path(node)) };
        removed.at("remove", node.entry.relative_path())?;
        parents.insert((node.root, node.split().0));
    }
    let is_linked = |node: &Node| node.entry.links > 1 && !matches!(node.entry.kind, Kind::Directory | Kind::File);
    let kept = new.iter().filter(|node| is_linked(node) && staying.contains(&node.key()));
    let mut specials: HashMap<_, &Node> = kept.map(|node| (node.id(), node)).collect();
    for node in new.iter().filter(|node| !staying.contains(&node.key())) {
        let twin = is_linked(node).then(|| *specials.entry(node.id()).or_insert(node));
        let twin = twin.filter(|twin| twin.key() != node.key() && twin.entry.kind == node.entry.kind);
        let link = node.file().map(&source).or_else(|| twin.map(path));
        create(&path(node), &node.entry, link).at("create", node.entry.relative_path())?;
        parents.insert((node.root, node.split().0));
    }
    let mut touched = vec![folder.to_owned()];
    for node in new.iter().rev().filter(|node| !is_same(node) || (is_directory(node) && parents.contains(&node.key())))
    {
        set_attributes(&path(node), &node.entry).at("set the attributes of", node.entry.relative_path())?;
        touched.extend(matches!(node.entry.kind, Kind::Directory | Kind::File).then(|| path(node)));
    }
    pending::sync(&touched)
}

fn same(a: &Entry, b: &Entry) -> bool {
    (&a.kind, a.mode, a.uid, a.gid, &a.xattrs, a.filesystem) == (&b.kind, b.mode, b.uid, b.gid, &b.xattrs, b.filesystem)
        && a.stamp.same_metadata(&b.stamp)
}

fn create(path: &Path, entry: &Entry, link: Option<PathBuf>) -> io::Result<()> {
    let special = |kind, device| Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RUSR, device)?);
    match (&entry.kind, link) {
        (_, Some(link)) => fs::hard_link(link, path),
        (Kind::Directory, None) => fs::create_dir(path),
        (Kind::Symlink { target }, None) => std::os::unix::fs::symlink(OsStr::from_bytes(target), path),
        (Kind::Fifo, None) => special(FileType::Fifo, 0),
        (Kind::Socket, None) => special(FileType::Socket, 0),
        (Kind::CharDevice { device }, None) => special(FileType::CharacterDevice, *device),
        (Kind::BlockDevice { device }, None) => special(FileType::BlockDevice, *device),
        (Kind::File, None) => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Gives the file at `path` the owner, extended attributes, mode and times of `entry`.
pub(super) fn set_attributes(path: &Path, entry: &Entry) -> io::Result<()> {
    // A change of the owner clears setuid bits and capabilities, so it comes first.
    std::os::unix::fs::lchown(path, Some(entry.uid), Some(entry.gid))?;
    match set_xattrs(path, entry) {
        Ok(()) | Err(Errno::NOTSUP) => {}
        Err(errno) => return Err(errno.into()),
    }
    if !matches!(entry.kind, Kind::Symlink { .. }) {
        fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o7777))?;
    }
    let time = |time: Time| Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() };
    let times = Timestamps { last_access: time(entry.atime), last_modification: time(entry.stamp.mtime) };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn set_xattrs(path: &Path, entry: &Entry) -> rustix::io::Result<()> {
    let mut names = vec![0_u8; rustix::fs::llistxattr_query(path)?];
    if !names.is_empty() {
        let length = rustix::fs::llistxattr(path, &mut names[..])?;
        names.truncate(length);
    }
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != SELINUX) {
        match rustix::fs::lremovexattr(path, name) {
            // XFS lists an ACL under two names.
            Ok(()) | Err(Errno::NODATA) => {}
            Err(errno) => return Err(errno),
        }
    }
    for (name, value) in entry.xattrs.iter().filter(|(name, _)| name != SELINUX) {
        match rustix::fs::lsetxattr(path, name.as_slice(), value, XattrFlags::empty()) {
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

//! Unpacks untrusted layers into a directory, preserving file metadata.
//!
//! The kernel resolves every path relative to the destination's descriptor, so nothing outside it
//! is modified. An existing file at an entry's path is unlinked, never followed or overwritten.
//! After an error the caller must discard the directory.

mod data;
mod parents;

use super::RootEntry;
use crate::layer::tar::{Entry, Kind, Reader, TarError};
use crate::layer::whiteout::{self, Name};
use crate::sys;
use crate::tree::remove_at;
use data::Data;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Maximum depth when removing the lower layers' files from a directory that a layer
/// marks as opaque. A path within PATH_MAX has at most 2048 components.
const REMOVE_DEPTH_MAX: usize = 4096;
/// Size of the copy buffer.
const COPY_BYTES: usize = 256 * 1024;

/// The handling of whiteout entries during unpacking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whiteouts {
    /// Apply each whiteout by deleting the file that a lower layer unpacked into the same
    /// directory.
    Apply,
    /// Apply whiteouts by deleting files, like `Apply`. Used when several layers are merged into
    /// one directory that becomes the lowest layer of an overlay mount.
    Merge,
    /// Convert each whiteout to overlayfs form: a 0:0 character device, or a
    /// `trusted.overlay.opaque` xattr. Used when a single layer is unpacked into its own directory.
    /// Requires root.
    Overlay,
    /// Like `Overlay`, but with `user.` xattrs, for a mount with `userxattr`.
    OverlayUser,
    /// Unpack whiteouts as ordinary files, for archives that are not layers.
    Keep,
}

impl Whiteouts {
    /// Returns the overlayfs form that this process can write and mount.
    pub fn overlay() -> Self {
        if sys::has_trusted_xattrs() { Self::Overlay } else { Self::OverlayUser }
    }

    fn is_overlay(self) -> bool {
        matches!(self, Self::Overlay | Self::OverlayUser)
    }
}

impl Whiteouts {
    /// Returns `true` if the destination holds the complete tree rather than one overlay layer.
    fn apply(self) -> bool {
        matches!(self, Self::Apply | Self::Merge | Self::Keep)
    }
}

/// Changes the metadata of an entry, or skips the entry. `Some` keeps everything.
pub type Filter = fn(Entry) -> Option<Entry>;

/// Options for an [`Extractor`].
#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub whiteouts: Whiteouts,
    /// Preserve file owners. If `false`, all files belong to the current user and device nodes are
    /// not created.
    pub owners: bool,
}

/// An error from unpacking a layer.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    /// The stream is not a tar that is safe to unpack.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// A file system operation failed.
    #[error("failed to {step} \"{path}\"")]
    Io {
        /// The operation that failed.
        step: &'static str,
        path: String,
        source: io::Error,
    },
    /// The entry depends on a lower layer that is not unpacked in this directory.
    #[error("entry \"{path}\": {reason}")]
    Below { path: String, reason: String },
    /// The entry cannot be created as specified.
    #[error("entry \"{path}\": {reason}")]
    Refused { path: String, reason: String },
}

/// A directory entry, identified by its parent's inode and its name.
type Place = (u64, Vec<u8>);

/// Unpacks layers into one directory, base first.
#[derive(Debug)]
pub struct Extractor {
    root: OwnedFd,
    options: Options,
    /// Cached parent directory of the previous entry. Consecutive entries usually share it.
    parent: Option<(Vec<u8>, OwnedFd)>,
    /// Files and directories created by the layer being unpacked. A whiteout applies only to lower
    /// layers, so it must not remove these.
    made: HashSet<Place>,
    /// Paths of the current layer's entries that were left out. Hard links to them are left out
    /// too. The reader's budget for metadata bounds the set.
    skipped: HashSet<Vec<u8>>,
    /// Number of path components resolved one by one for the current layer. The count is limited so
    /// that a malicious layer cannot use unbounded CPU time.
    steps: u64,
    /// Inodes of the directories that the current layer has already cleared of lower-layer files.
    opaque: HashSet<u64>,
    /// Paths of parent directories that had to be created although the layer has no tar entry for
    /// them, keyed by inode.
    implied: HashMap<u64, Vec<u8>>,
    /// Directory entries whose metadata is applied at the end of the layer.
    directories: Vec<Entry>,
    /// Maps a path to its index in `directories`.
    directory_places: HashMap<Vec<u8>, usize>,
    buffer: Vec<u8>,
    /// Metadata of `/` from the last layer that has an entry for it.
    root_entry: Option<RootEntry>,
    /// The share of the current layer's reader. It also pays for the parents without an entry.
    memory: kernel::memory::MemoryShare,
    /// Number of directories scanned to apply whiteouts.
    #[cfg(test)]
    cleared: usize,
}

impl Extractor {
    /// Creates an extractor that unpacks into the directory `root`.
    pub fn new(root: OwnedFd, options: Options) -> Self {
        Self {
            root,
            options,
            parent: None,
            made: HashSet::new(),
            skipped: HashSet::new(),
            steps: 0,
            opaque: HashSet::new(),
            implied: HashMap::new(),
            directories: Vec::new(),
            directory_places: HashMap::new(),
            buffer: vec![0; COPY_BYTES],
            root_entry: None,
            memory: Default::default(),
            #[cfg(test)]
            cleared: 0,
        }
    }

    /// Unpacks one layer. Call it once for each, base first.
    pub fn layer<R: Read>(&mut self, reader: &mut Reader<R>) -> Result<(), ExtractError> {
        self.filtered_layer(reader, Some)
    }

    /// Like [`Self::layer`], but passes each entry through `filter`.
    pub fn filtered_layer<R: Read>(&mut self, reader: &mut Reader<R>, filter: Filter) -> Result<(), ExtractError> {
        self.made = HashSet::new();
        self.memory = reader.memory.clone();
        self.skipped.clear();
        self.steps = 0;
        self.opaque.clear();
        self.implied.clear();
        while let Some(entry) = reader.next_entry()? {
            let path = entry.path.clone();
            let has_no_target = entry.kind == Kind::HardLink && self.skipped.contains(&entry.link);
            if let Some(entry) = filter(entry).filter(|_| !has_no_target) {
                self.skipped.remove(&path);
                self.entry(&entry, reader)?;
            } else {
                self.skipped.insert(path);
            }
        }
        self.finish_directories()
    }

    /// Returns the metadata of `/` from the last layer that has an entry for it.
    #[must_use]
    pub fn root_entry(&self) -> Option<RootEntry> {
        self.root_entry
    }

    /// Returns the paths of parent directories that had to be created implicitly, because the most
    /// recently unpacked layer has no tar entry for them.
    pub(crate) fn implied(&self) -> impl Iterator<Item = Vec<u8>> {
        self.implied.values().cloned()
    }

    /// Returns the inodes of parent directories that were created without an entry in the archive.
    pub fn implied_inodes(&self) -> std::collections::BTreeSet<u64> {
        self.implied.keys().copied().collect()
    }

    fn entry(&mut self, entry: &Entry, data: &mut dyn Data) -> Result<(), ExtractError> {
        let (directory, name) = split(&entry.path);
        if name.is_empty() {
            // dockerd skips a file without a name.
            if entry.kind == Kind::File {
                return Ok(());
            }
            if entry.kind != Kind::Directory {
                return Err(refused(entry, "the root can only be a directory"));
            }
            self.root_entry = Some(RootEntry::of(entry));
            self.remember_directory(entry);
            return Ok(());
        }
        let whiteout = if self.options.whiteouts == Whiteouts::Keep { Name::Plain } else { whiteout::of(entry, name) };
        if whiteout == Name::Reserved || (whiteout != Name::Plain && entry.kind == Kind::Directory) {
            return Ok(());
        }
        let parent = self.parent(directory, entry)?;
        let result = match whiteout {
            Name::Opaque => self.make_opaque(&parent, entry),
            Name::Removes(target) => self.white_out(&parent, target, entry),
            Name::Plain | Name::Reserved => self.make(&parent, name, entry, data),
        };
        // Keep the parent directory open for the next tar entry, which is usually in the same
        // directory.
        if result.is_ok() && self.parent.is_none() {
            self.parent = Some((directory.to_vec(), parent));
        }
        result
    }

    /// Returns the error for a link whose target does not exist. If the layer is being unpacked
    /// without its lower layers, one of those may contain the target, so the error is
    /// [`ExtractError::Below`]. Otherwise the entry is rejected as invalid.
    fn absent(&self, entry: &Entry, reason: &str) -> ExtractError {
        if self.options.whiteouts.apply() {
            return refused(entry, reason);
        }
        ExtractError::Below { path: String::from_utf8_lossy(&entry.path).into_owned(), reason: reason.to_owned() }
    }

    fn make(&mut self, parent: &OwnedFd, name: &[u8], entry: &Entry, data: &mut dyn Data) -> Result<(), ExtractError> {
        let device = matches!(entry.kind, Kind::Char | Kind::Block);
        if device && !self.options.owners {
            self.skipped.insert(entry.path.clone());
            return Ok(());
        }
        let inode = inode(parent, entry)?;
        if entry.kind == Kind::HardLink {
            self.make_link(parent, name, entry)?;
            self.made.insert((inode, name.to_vec()));
            return Ok(());
        }
        let keeps = self.clear_way(parent, name, entry, inode)?;
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        match entry.kind {
            Kind::Directory => {
                if !keeps {
                    rustix::fs::mkdirat(parent, name, Mode::RWXU).map_err(io("create the directory"))?;
                }
                self.remember_directory(entry);
            }
            Kind::File => self.make_file(parent, name, entry, data)?,
            Kind::Symlink => {
                rustix::fs::symlinkat(entry.link.as_slice(), parent, name).map_err(io("create the link"))?;
                self.set_by_name(parent, name, entry)?;
            }
            Kind::Char | Kind::Block | Kind::Fifo => {
                let (kind, device) = match entry.kind {
                    Kind::Char => (FileType::CharacterDevice, entry.device),
                    Kind::Block => (FileType::BlockDevice, entry.device),
                    _ => (FileType::Fifo, (0, 0)),
                };
                let device = rustix::fs::makedev(device.0, device.1);
                match rustix::fs::mknodat(parent, name, kind, Mode::RUSR | Mode::WUSR, device) {
                    // Root in a user namespace cannot create devices, so skip them.
                    Err(Errno::PERM) if entry.kind != Kind::Fifo && !sys::is_host_root() => {
                        self.skipped.insert(entry.path.clone());
                        return Ok(());
                    }
                    made => made.map_err(io("create the node"))?,
                }
                self.set_by_name(parent, name, entry)?;
            }
            Kind::HardLink => unreachable!("handled above"),
        }
        self.made.insert((inode, name.to_vec()));
        Ok(())
    }

    /// Removes the existing file at `name` unless both it and `entry` are directories. Returns
    /// `true` if a directory exists at `name` afterwards.
    fn clear_way(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        parent_inode: u64,
    ) -> Result<bool, ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        let Some(stat) = sys::stat_at(parent, name).map_err(io("stat"))? else { return Ok(false) };
        let existing = FileType::from_raw_mode(stat.st_mode);
        if self.options.whiteouts.is_overlay() && existing == FileType::CharacterDevice && stat.st_rdev == 0 {
            // An earlier entry of this layer deleted this path with a whiteout, and this entry
            // creates it again, so remove the whiteout. If the new entry is a directory, mark it
            // opaque so that overlayfs still hides the deleted contents of the lower layers.
            rustix::fs::unlinkat(parent, name, AtFlags::empty()).map_err(io("remove"))?;
            if entry.kind == Kind::Directory {
                rustix::fs::mkdirat(parent, name, Mode::RWXU).map_err(io("create the directory"))?;
                let fd = open_directory(parent, name).map_err(io("open"))?;
                self.set_opaque(fd.as_fd(), entry)?;
                return Ok(true);
            }
            return Ok(false);
        }
        if existing == FileType::Directory {
            if entry.kind == Kind::Directory {
                return Ok(true);
            }
            self.parent = None;
            remove_at(parent, name).map_err(failed("remove", &entry.path))?;
            self.made.remove(&(parent_inode, name.to_vec()));
            return Ok(false);
        }
        rustix::fs::unlinkat(parent, name, AtFlags::empty()).map_err(io("remove"))?;
        Ok(false)
    }

    fn make_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        data: &mut dyn Data,
    ) -> Result<(), ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map_err(io("create the file"))?;
        let file = std::fs::File::from(fd);
        data.fill(&file, entry, &mut self.buffer)?;
        self.set_open(file.as_fd(), entry)
    }

    fn make_link(&mut self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        let (directory, target) = split(&entry.link);
        if target.is_empty() {
            return Err(refused(entry, "a hard link to the root"));
        }
        let from = if directory.is_empty() {
            self.root.try_clone().map_err(failed("open the root for", &entry.path))?
        } else {
            match sys::open_in_root(&self.root, directory, OFlags::PATH | OFlags::DIRECTORY) {
                Ok(from) => from,
                Err(Errno::NOENT | Errno::NOTDIR) => return Err(self.no_target(entry)),
                Err(errno) => return Err(io("open the directory of the link's target of")(errno)),
            }
        };
        let Some(source) = sys::stat_at(&from, target).map_err(io("stat the target of"))? else {
            return Err(self.no_target(entry));
        };
        let is_removed = FileType::from_raw_mode(source.st_mode) == FileType::CharacterDevice && source.st_rdev == 0;
        if is_removed && !self.options.whiteouts.apply() {
            return Err(self.no_target(entry));
        }
        if FileType::from_raw_mode(source.st_mode) == FileType::Directory {
            return Err(refused(entry, "a hard link to a directory"));
        }
        if let Some(existing) = sys::stat_at(parent, name).map_err(io("stat"))? {
            if existing.st_ino == source.st_ino && existing.st_dev == source.st_dev {
                return Ok(());
            }
            let inode = inode(parent, entry)?;
            self.clear_way(parent, name, entry, inode)?;
        }
        rustix::fs::linkat(&from, target, parent, name, AtFlags::empty()).map_err(io("create the hard link"))
    }

    fn no_target(&self, entry: &Entry) -> ExtractError {
        let shown = String::from_utf8_lossy(&entry.link).into_owned();
        self.absent(entry, &format!("it is a hard link to \"{shown}\", which is not there"))
    }

    /// Applies a whiteout: removes `target`, or creates an overlayfs whiteout for it.
    fn white_out(&mut self, parent: &OwnedFd, target: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        let inode = inode(parent, entry)?;
        let existing = sys::stat_at(parent, target).map_err(io("stat"))?;
        let place = (inode, target.to_vec());
        if self.options.whiteouts.apply() {
            match existing {
                None => {}
                // This layer contains both a directory and a whiteout (deletion marker) for the
                // same path. A whiteout deletes only content of lower layers. So keep the
                // directory, and remove only those files in it that came from lower layers.
                Some(stat)
                    if self.made.contains(&place) && FileType::from_raw_mode(stat.st_mode) == FileType::Directory =>
                {
                    let fd = open_directory(parent, target).map_err(io("open"))?;
                    self.clear_lower(&fd).map_err(failed("clear", &entry.path))?;
                }
                Some(_) if self.made.contains(&place) => {}
                Some(_) => {
                    self.parent = None;
                    remove_at(parent, target).map_err(failed("remove", &entry.path))?;
                }
            }
            return Ok(());
        }
        match existing.map(|stat| FileType::from_raw_mode(stat.st_mode)) {
            Some(FileType::Directory) => {
                let fd = open_directory(parent, target).map_err(io("open"))?;
                self.set_opaque(fd.as_fd(), entry)
            }
            Some(_) => Ok(()),
            None => match rustix::fs::mknodat(parent, target, FileType::CharacterDevice, Mode::empty(), 0) {
                // A store that itself lies on overlayfs, as in a container, cannot hold whiteouts.
                Err(Errno::PERM) => Err(self.absent(entry, "this file system cannot hold a whiteout")),
                made => made.map_err(io("create the whiteout")),
            },
        }
    }

    /// Hides or removes all lower-layer files in the entry's directory.
    fn make_opaque(&mut self, parent: &OwnedFd, entry: &Entry) -> Result<(), ExtractError> {
        if self.options.whiteouts.apply() {
            return self.clear_lower(parent).map_err(failed("clear the directory of", &entry.path));
        }
        self.set_opaque(parent.as_fd(), entry)
    }

    fn set_opaque(&self, directory: BorrowedFd<'_>, entry: &Entry) -> Result<(), ExtractError> {
        let name = match self.options.whiteouts {
            Whiteouts::OverlayUser => "user.overlay.opaque",
            Whiteouts::Overlay | Whiteouts::Apply | Whiteouts::Merge | Whiteouts::Keep => "trusted.overlay.opaque",
        };
        match rustix::fs::fsetxattr(directory, name, b"y", XattrFlags::empty()) {
            Err(Errno::OPNOTSUPP) => Err(self.absent(entry, "this file system cannot mark an opaque directory")),
            set => set.map_err(|errno| failed("set the opaque flag on the directory of", &entry.path)(errno.into())),
        }
    }

    /// Removes all lower-layer files from a directory. Each directory is scanned at most once per
    /// layer, so repeated opaque markers are cheap.
    fn clear_lower(&mut self, directory: &OwnedFd) -> io::Result<()> {
        // A layer can be thousands of levels deep, so only the current directory stays open.
        let mut current = directory.try_clone()?;
        let mut names = self.clear_level(&current, 0)?;
        let mut above = Vec::new();
        loop {
            if let Some(name) = names.pop() {
                above.push((rustix::fs::fstat(&current)?.st_ino, names));
                current = open_directory(&current, &name)?;
                names = self.clear_level(&current, above.len())?;
                continue;
            }
            let Some((inode, rest)) = above.pop() else { break };
            current = open_directory(&current, b"..")?;
            if rustix::fs::fstat(&current)?.st_ino != inode {
                return Err(io::Error::other("another process has moved a directory"));
            }
            names = rest;
        }
        Ok(())
    }

    /// Removes the lower layers' entries of one directory. Returns the subdirectories that stay.
    fn clear_level(&mut self, directory: &OwnedFd, depth: usize) -> io::Result<Vec<Vec<u8>>> {
        let mut kept = Vec::new();
        let inode = rustix::fs::fstat(directory)?.st_ino;
        if depth > REMOVE_DEPTH_MAX || !self.opaque.insert(inode) {
            return Ok(kept);
        }
        self.parent = None;
        #[cfg(test)]
        {
            self.cleared += 1;
        }
        // All lower layers together may have filled the directory, so its names are not collected.
        for found in rustix::fs::Dir::read_from(directory)? {
            let name = found?.file_name().to_bytes().to_vec();
            let is_directory = |stat: rustix::fs::Stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            if name == b"." || name == b".." {
                continue;
            } else if !self.made.contains(&(inode, name.clone())) {
                remove_at(directory, &name)?;
            } else if sys::stat_at(directory, &name)?.is_some_and(is_directory) {
                kept.push(name);
            }
        }
        Ok(kept)
    }

    /// Sets the owner, mode, xattrs and times of an open file. The owner comes first because chown
    /// clears set-uid bits and capabilities.
    fn set_open(&self, fd: BorrowedFd<'_>, entry: &Entry) -> Result<(), ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        if self.options.owners {
            rustix::fs::fchown(fd, Some(uid(entry)), Some(gid(entry))).map_err(io("change the owner of"))?;
        }
        rustix::fs::fchmod(fd, Mode::from_raw_mode(entry.mode)).map_err(io("change the mode of"))?;
        for (name, value) in self.xattrs(entry) {
            let set = rustix::fs::fsetxattr(fd, name, value, XattrFlags::empty());
            self.check_xattr(set, name, entry)?;
        }
        rustix::fs::futimens(fd, &times(entry)).map_err(io("set the times of"))
    }

    /// Sets the owner, mode, xattrs and times of a symlink, device or FIFO, which cannot be opened.
    fn set_by_name(&self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        let io = |step: &'static str| move |errno: Errno| failed(step, &entry.path)(errno.into());
        if self.options.owners {
            rustix::fs::chownat(parent, name, Some(uid(entry)), Some(gid(entry)), AtFlags::SYMLINK_NOFOLLOW)
                .map_err(io("change the owner of"))?;
        }
        let xattrs: Vec<_> = self.xattrs(entry).collect();
        if entry.kind != Kind::Symlink || !xattrs.is_empty() {
            // Open with `O_PATH` to get a handle for setting metadata without following a symlink
            // or actually opening a device.
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let fd = rustix::fs::openat(parent, name, flags, Mode::empty()).map_err(io("open"))?;
            let handle = format!("/proc/self/fd/{}", fd.as_raw_fd());
            if entry.kind != Kind::Symlink {
                rustix::fs::chmod(&handle, Mode::from_raw_mode(entry.mode)).map_err(io("change the mode of"))?;
            }
            for (name, value) in xattrs {
                let set = rustix::fs::setxattr(&handle, name, value, XattrFlags::empty());
                self.check_xattr(set, name, entry)?;
            }
        }
        rustix::fs::utimensat(parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW).map_err(io("set the times of"))
    }

    /// Returns the entry's xattrs that may be set on the unpacked file. Overlayfs xattrs are
    /// filtered out, because a malicious layer could use them to hide or redirect files of other
    /// layers.
    fn xattrs<'a>(&self, entry: &'a Entry) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let owners = self.options.owners;
        entry
            .xattrs
            .iter()
            .map(|(name, value)| (name.as_slice(), value.as_slice()))
            .filter(move |(name, _)| whiteout::is_kept_xattr(name) && (owners || name.starts_with(b"user.")))
    }

    fn check_xattr(&self, set: Result<(), Errno>, name: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        match set {
            Ok(()) => Ok(()),
            // Ignore the error for symlinks and special files, because the kernel allows `user.`
            // xattrs only on regular files and directories.
            Err(Errno::PERM) if name.starts_with(b"user.") && !matches!(entry.kind, Kind::File | Kind::Directory) => {
                Ok(())
            }
            // Always fail if file capabilities cannot be set, even in the cases that are ignored
            // below. A program that needs them would otherwise fail later with no hint why.
            Err(errno) if name == b"security.capability" => Err(refused_xattr(entry, name, errno)),
            // Ignore the error when running rootless, because only the host's root user may set
            // `trusted.` and `security.` xattrs.
            Err(Errno::PERM)
                if (name.starts_with(b"trusted.") || name.starts_with(b"security.")) && !sys::has_trusted_xattrs() =>
            {
                Ok(())
            }
            // Ignore a `security.` xattr that the kernel rejects as invalid. It is usually a label
            // for a security module or policy that this host does not use.
            Err(Errno::INVAL) if name.starts_with(b"security.") => Ok(()),
            // Ignore an xattr that the file system does not support, such as `com.apple.provenance`
            // in a layer built on macOS.
            Err(Errno::OPNOTSUPP) => Ok(()),
            Err(errno) => Err(refused_xattr(entry, name, errno)),
        }
    }

    fn remember_directory(&mut self, entry: &Entry) {
        match self.directory_places.get(&entry.path) {
            Some(place) => self.directories[*place] = entry.clone(),
            None => {
                self.directory_places.insert(entry.path.clone(), self.directories.len());
                self.directories.push(entry.clone());
            }
        }
    }

    /// Sets the owners, modes, xattrs and times of directories after their contents are unpacked.
    fn finish_directories(&mut self) -> Result<(), ExtractError> {
        self.parent = None;
        self.directory_places.clear();
        for entry in std::mem::take(&mut self.directories).into_iter().rev() {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW;
            let opened = if entry.path.is_empty() {
                self.root.try_clone().map_err(|_| Errno::MFILE)
            } else {
                sys::open_in_root(&self.root, entry.path.as_slice(), flags)
            };
            match opened {
                Ok(fd) => {
                    if !self.implied.is_empty() {
                        let stat = rustix::fs::fstat(&fd).map_err(|e| failed("stat", &entry.path)(e.into()))?;
                        self.implied.remove(&stat.st_ino);
                    }
                    self.set_open(fd.as_fd(), &entry)?;
                }
                // Skip a directory that no longer exists because a later entry of the layer
                // replaced it, for example with a file or symlink.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(errno) => return Err(failed("open the directory", &entry.path)(errno.into())),
            }
        }
        Ok(())
    }
}

pub(crate) fn open_directory(parent: &OwnedFd, name: &[u8]) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(parent, name, flags, Mode::empty())
}

/// Returns `true` if `name` is an overlayfs whiteout.
fn is_whiteout(directory: &OwnedFd, name: &[u8]) -> bool {
    sys::stat_at(directory, name).is_ok_and(|stat| {
        stat.is_some_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0)
    })
}

fn inode(directory: &OwnedFd, entry: &Entry) -> Result<u64, ExtractError> {
    Ok(rustix::fs::fstat(directory).map_err(|errno| failed("stat the directory of", &entry.path)(errno.into()))?.st_ino)
}

/// Splits a path into directory and file name. Either may be empty.
pub(crate) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|b| *b == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

fn uid(entry: &Entry) -> rustix::fs::Uid {
    rustix::fs::Uid::from_raw(entry.uid)
}

fn gid(entry: &Entry) -> rustix::fs::Gid {
    rustix::fs::Gid::from_raw(entry.gid)
}

fn times(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.mtime.0, tv_nsec: entry.mtime.1.into() };
    Timestamps { last_access: time, last_modification: time }
}

fn failed(step: &'static str, path: &[u8]) -> impl FnOnce(io::Error) -> ExtractError + use<> {
    let path = String::from_utf8_lossy(path).into_owned();
    move |source| ExtractError::Io { step, path, source }
}

pub(crate) fn refused(entry: &Entry, reason: &str) -> ExtractError {
    ExtractError::Refused { path: String::from_utf8_lossy(&entry.path).into_owned(), reason: reason.to_owned() }
}

fn refused_xattr(entry: &Entry, name: &[u8], errno: Errno) -> ExtractError {
    let shown = String::from_utf8_lossy(name);
    refused(entry, &format!("its attribute {shown} cannot be set: {}", io::Error::from(errno)))
}

#[cfg(test)]
mod tests;

//! Reads layer directories as overlayfs would merge them, or one directory of the host.
//!
//! The kernel never follows a symlink of the tree: this module resolves them, inside the tree.

use super::entry::{self, Entry, Step, Xattrs, join};
use super::error::changed;
use image::layer::whiteout::is_kept_xattr;
use image::store::built::{Stack, opaque_xattr};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RawDir, ResolveFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The kernel's limit for the value of an extended attribute and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The size of the buffer for reading a directory.
const LISTING_BYTES: usize = 32 << 10;

/// The merged tree of layer directories, read without a mount. The default is an empty tree.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    /// Top first.
    roots: Arc<[PathBuf]>,
    /// The only root is a directory that has no whiteouts, and that others may change.
    is_plain: bool,
}

impl View {
    /// `layers` are overlayfs lower directories, base first. They must outlive the view.
    #[must_use]
    pub(crate) fn new(layers: &[PathBuf]) -> Self {
        Self { roots: layers.iter().rev().cloned().collect(), is_plain: false }
    }

    /// Returns the view of a stack of the store.
    #[must_use]
    pub(crate) fn of(stack: &Stack) -> Self {
        Self { roots: stack.lower.as_slice().into(), is_plain: false }
    }

    /// Returns the view of an ordinary directory.
    pub(super) fn plain(root: &Path) -> io::Result<Self> {
        let root = root.canonicalize()?;
        if root.is_dir() { Ok(Self { roots: [root].into(), is_plain: true }) } else { Err(Errno::NOTDIR.into()) }
    }

    /// Opens a regular file, following symlinks inside the tree. Returns `None` if there is none.
    pub(crate) fn open(&self, path: &str) -> io::Result<Option<File>> {
        self.find(path)?.filter(Entry::is_file).map(|entry| self.open_file(&entry)).transpose()
    }

    /// Reads a regular file like [`open`](Self::open). More than `bytes_max` bytes are an error.
    pub(crate) fn read(&self, path: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.open(path)? else { return Ok(None) };
        let mut bytes = Vec::new();
        if file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 > bytes_max {
            return Err(io::Error::other(format!("it is larger than {bytes_max} bytes")));
        }
        Ok(Some(bytes))
    }

    /// Returns the sorted names in a directory, or nothing if `path` is not a directory.
    pub(crate) fn names(&self, path: &str) -> io::Result<Vec<String>> {
        let Some(directory) = self.find(path)?.filter(Entry::is_directory) else { return Ok(Vec::new()) };
        let name = |entry: &Entry| String::from_utf8_lossy(entry::split(&entry.path).1).into_owned();
        Ok(self.list(&directory)?.iter().map(name).collect())
    }

    fn find(&self, path: &str) -> io::Result<Option<Entry>> {
        Ok(self.resolve(path.as_bytes(), |_| true)?.1)
    }

    /// Follows the symlinks in `path` among the entries that are `visible`. Returns the resulting
    /// path and its entry.
    pub(super) fn resolve(
        &self,
        path: &[u8],
        mut visible: impl FnMut(&Entry) -> bool,
    ) -> io::Result<(Vec<u8>, Option<Entry>)> {
        entry::resolve(self.root(), path, |parent, name| {
            Ok(match self.child(parent, name)?.filter(&mut visible) {
                Some(link) if link.kind == FileType::Symlink => Step::Symlink(link.target),
                Some(found) => Step::Found(found),
                None => Step::Missing,
            })
        })
    }

    pub(super) fn root(&self) -> Entry {
        Entry { merged: (1..self.roots.len()).collect(), ..Entry::directory(Vec::new()) }
    }

    /// Looks up one name without following a symlink.
    pub(super) fn child(&self, parent: &Entry, name: &[u8]) -> io::Result<Option<Entry>> {
        let mut merge = Merge::default();
        for layer in self.layers_of(parent) {
            let directory = self.open_at(layer, &parent.path, OFlags::PATH | OFlags::DIRECTORY)?;
            if let Some(found) = stat(&directory, parent, name, layer)? {
                self.merge(&mut merge, found)?;
            }
            if merge.is_complete {
                break;
            }
        }
        Ok(merge.entry.filter(|entry| self.shows(entry)))
    }

    /// Lists a directory, sorted by name.
    pub(super) fn list(&self, parent: &Entry) -> io::Result<Vec<Entry>> {
        let mut names = BTreeMap::<Vec<u8>, Merge>::new();
        let mut entries = Vec::new();
        let mut buffer = [MaybeUninit::uninit(); LISTING_BYTES];
        for layer in self.layers_of(parent) {
            let directory = self.open_at(layer, &parent.path, OFlags::RDONLY | OFlags::DIRECTORY)?;
            let mut reader = RawDir::new(&directory, &mut buffer);
            while let Some(item) = reader.next() {
                let item = item?;
                let name = item.file_name().to_bytes();
                match if matches!(name, b"." | b"..") { None } else { stat(&directory, parent, name, layer)? } {
                    Some(found) if parent.merged.is_empty() => entries.push(found),
                    Some(found) => self.merge(names.entry(name.to_vec()).or_default(), found)?,
                    None => {}
                }
            }
        }
        entries.extend(names.into_values().filter_map(|merge| merge.entry));
        entries.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        entries.retain(|entry| self.shows(entry));
        Ok(entries)
    }

    fn layers_of(&self, directory: &Entry) -> impl Iterator<Item = usize> {
        let top = (directory.is_directory() && !self.roots.is_empty()).then_some(directory.layer);
        top.into_iter().chain(directory.merged.iter().copied())
    }

    /// Adds the version of a path that the next lower layer has.
    fn merge(&self, merge: &mut Merge, found: Entry) -> io::Result<()> {
        let Some(upper) = &mut merge.entry else {
            *merge = Merge { is_complete: !found.is_directory(), entry: Some(found) };
            return Ok(());
        };
        let above = upper.merged.last().copied().unwrap_or(upper.layer);
        merge.is_complete = merge.is_complete || !found.is_directory() || self.is_opaque(above, &upper.path)?;
        if !merge.is_complete {
            upper.merged.push(found.layer);
        }
        Ok(())
    }

    fn is_opaque(&self, layer: usize, path: &[u8]) -> io::Result<bool> {
        let mut value = [0; 1];
        match rustix::fs::lgetxattr(self.location(layer, path), opaque_xattr(), &mut value) {
            Ok(_) => Ok(value == *b"y"),
            Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns false for the whiteouts and sockets of a layer.
    fn shows(&self, entry: &Entry) -> bool {
        self.is_plain || !(entry.is_whiteout() || entry.kind == FileType::Socket)
    }

    /// Returns the path on the host.
    pub(super) fn location(&self, layer: usize, path: &[u8]) -> PathBuf {
        self.roots[layer].join(OsStr::from_bytes(path))
    }

    /// Opens a regular file, and fails if something else has taken its place.
    pub(super) fn open_file(&self, entry: &Entry) -> io::Result<File> {
        let file = self.open_at(entry.layer, &entry.path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY)?;
        if self.is_plain && FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode) != FileType::RegularFile {
            return Err(changed());
        }
        Ok(file.into())
    }

    /// Reads the extended attributes of a directory or regular file.
    pub(super) fn xattrs(&self, entry: &Entry) -> io::Result<Xattrs> {
        if entry.path.is_empty() || !(entry.is_directory() || entry.is_file()) {
            return Ok(Vec::new());
        }
        xattrs(self.open_at(entry.layer, &entry.path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY)?)
    }

    fn open_at(&self, layer: usize, path: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
        let location = self.location(layer, path);
        let flags = flags | OFlags::CLOEXEC;
        if !self.is_plain {
            return Ok(rustix::fs::open(location, flags | OFlags::NOFOLLOW, Mode::empty())?);
        }
        // The path had no symlinks when it was listed. One that appears later may lead outside.
        match rustix::fs::openat2(CWD, location, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Err(Errno::LOOP | Errno::NOENT | Errno::NOTDIR | Errno::NXIO) => Err(changed()),
            opened => Ok(opened?),
        }
    }
}

/// The versions of one path in the layers seen so far.
#[derive(Default)]
struct Merge {
    entry: Option<Entry>,
    /// Lower layers add nothing.
    is_complete: bool,
}

fn stat(directory: &OwnedFd, parent: &Entry, name: &[u8], layer: usize) -> io::Result<Option<Entry>> {
    let mut entry = match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Entry::new(join(&parent.path, name), &stat, layer),
        Err(Errno::NOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if entry.kind == FileType::Symlink {
        entry.target = match rustix::fs::readlinkat(directory, name, Vec::new()) {
            Err(Errno::NOENT | Errno::INVAL) => return Err(changed()),
            target => target?.into_bytes(),
        };
    }
    Ok(Some(entry))
}

/// Reads the extended attributes that may enter a layer.
pub(super) fn xattrs(file: impl AsFd) -> io::Result<Xattrs> {
    if matches!(rustix::fs::flistxattr_query(&file), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; XATTR_BYTES_MAX];
    let length = rustix::fs::flistxattr(&file, &mut buffer)?;
    let names = buffer[..length].to_vec();
    let mut found = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && is_kept_xattr(name)) {
        match rustix::fs::fgetxattr(&file, name, &mut buffer) {
            Ok(length) => found.push((name.to_vec(), buffer[..length].to_vec())),
            Err(Errno::NODATA) => {}
            Err(error) => return Err(error.into()),
        }
    }
    found.sort();
    Ok(found)
}

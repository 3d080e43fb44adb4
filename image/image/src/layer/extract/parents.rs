//! Opens or creates the parent directory of a layer entry.
//!
//! Symlinks in the parent path are followed only if the current layer created them. If a path
//! component is a symlink or file from a lower layer, it is replaced by a directory. This gives the
//! same result as stacking the layers with overlayfs, and matches docker, podman and containerd.

use super::{ExtractError, Extractor, Whiteouts, failed, inode, is_whiteout, open_directory, refused, split};
use crate::layer::tar::Entry;
use crate::sys;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// Maximum number of symlinks followed in one path, as in the kernel.
const LINKS_MAX: usize = 40;
/// Maximum number of path components resolved one by one per layer. This bounds the CPU time that a
/// malicious layer with very deep paths can use.
const STEPS_MAX: u64 = 10_000_000;
/// The memory that a directory without a tar entry takes besides its path.
const IMPLIED_BYTES: usize = 64;

impl Extractor {
    /// Opens the parent directory of an entry, creating missing directories.
    pub(super) fn parent(&mut self, directory: &[u8], entry: &Entry) -> Result<OwnedFd, ExtractError> {
        if let Some((path, fd)) = self.parent.take()
            && path == directory
        {
            return Ok(fd);
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        if directory.is_empty() {
            return self.root.try_clone().map_err(failed("open the root for", &entry.path));
        }
        if matches!(self.options.whiteouts, Whiteouts::Apply | Whiteouts::Merge) {
            return self.parent_among_layers(directory, entry);
        }
        match sys::open_in_root(&self.root, directory, flags) {
            Ok(fd) => Ok(fd),
            Err(Errno::NOENT | Errno::NOTDIR) => self.make_parents(directory, entry),
            Err(errno) => Err(failed("open the directory of", &entry.path)(errno.into())),
        }
    }

    /// Opens or creates an entry's parent directory in a tree that also contains lower layers.
    fn parent_among_layers(&mut self, directory: &[u8], entry: &Entry) -> Result<OwnedFd, ExtractError> {
        match sys::open_no_links(&self.root, directory, OFlags::RDONLY | OFlags::DIRECTORY) {
            Ok(fd) => {
                self.mark_made(directory, entry)?;
                Ok(fd)
            }
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                let (fd, path) = self.walk(directory, entry)?;
                self.mark_made(&path, entry)?;
                Ok(fd)
            }
            Err(errno) => Err(failed("open the directory of", &entry.path)(errno.into())),
        }
    }

    /// Resolves `directory` one component at a time. Returns its descriptor and symlink-free path.
    fn walk(&mut self, directory: &[u8], entry: &Entry) -> Result<(OwnedFd, Vec<u8>), ExtractError> {
        let step = "create the directory of";
        let io = |errno: Errno| failed(step, &entry.path)(errno.into());
        let mut at = self.root.try_clone().map_err(failed(step, &entry.path))?;
        let mut path = Vec::new();
        let mut links = 0;
        let mut todo: Vec<Vec<u8>> = directory.rsplit(|b| *b == b'/').map(<[u8]>::to_vec).collect();
        while let Some(name) = todo.pop() {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err(refused(entry, "the layer's paths have too many components in total"));
            }
            match name.as_slice() {
                b"" | b"." => continue,
                b".." => {
                    path.truncate(split(&path).0.len());
                    at = self.open_real(&path).map_err(io)?;
                    continue;
                }
                _ => {}
            }
            let existing = sys::stat_at(&at, name.as_slice()).map_err(io)?;
            let existing = existing.map(|stat| FileType::from_raw_mode(stat.st_mode));
            let is_own = existing.is_some() && self.made.contains(&(inode(&at, entry)?, name.clone()));
            at = match existing {
                Some(FileType::Directory) => open_directory(&at, &name).map_err(io)?,
                Some(FileType::Symlink) if is_own => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(refused(entry, "its directory has too many symbolic links"));
                    }
                    let target = rustix::fs::readlinkat(&at, name.as_slice(), Vec::new()).map_err(io)?;
                    todo.extend(target.as_bytes().rsplit(|b| *b == b'/').map(<[u8]>::to_vec));
                    if target.as_bytes().starts_with(b"/") {
                        path.clear();
                        at = self.open_real(&path).map_err(io)?;
                    }
                    continue;
                }
                Some(_) if is_own => return Err(refused(entry, "its parent is not a directory")),
                Some(_) => {
                    rustix::fs::unlinkat(&at, name.as_slice(), AtFlags::empty()).map_err(io)?;
                    self.make_parent(&at, &name, false, entry)?
                }
                None => self.make_parent(&at, &name, false, entry)?,
            };
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(&name);
        }
        Ok((at, path))
    }

    /// Opens a directory without following symlinks. An empty path means the root.
    fn open_real(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        let path = if path.is_empty() { b"." } else { path };
        sys::open_no_links(&self.root, path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    /// Marks `path` and its ancestors as part of the current layer, so that the layer's whiteouts
    /// do not remove them. `path` must not contain symlinks.
    fn mark_made(&mut self, path: &[u8], entry: &Entry) -> Result<(), ExtractError> {
        let mut path = path;
        while !path.is_empty() {
            let (above, name) = split(path);
            let above_fd = self.open_real(above).map_err(|e| failed("open the directory of", &entry.path)(e.into()))?;
            if !self.made.insert((inode(&above_fd, entry)?, name.to_vec())) {
                break;
            }
            self.memory.add(2 * (IMPLIED_BYTES + name.len())).map_err(failed("open the directory of", &entry.path))?;
            path = above;
        }
        Ok(())
    }

    /// Creates missing parent directories with mode 0755, as other container tools do.
    fn make_parents(&mut self, directory: &[u8], entry: &Entry) -> Result<OwnedFd, ExtractError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let step = "create the directory of";
        let mut at = self.root.try_clone().map_err(failed(step, &entry.path))?;
        let mut end = 0;
        for component in directory.split(|b| *b == b'/') {
            end += component.len() + usize::from(end > 0);
            let path = &directory[..end];
            at = match sys::open_in_root(&self.root, path, flags) {
                Ok(fd) => fd,
                Err(Errno::NOENT) => self.make_parent(&at, component, false, entry)?,
                // The current layer has already created a whiteout at this path. Replace the
                // whiteout with an opaque directory, so that the deleted lower-layer contents stay
                // hidden.
                Err(Errno::NOTDIR) if !self.options.whiteouts.apply() && is_whiteout(&at, component) => {
                    rustix::fs::unlinkat(&at, component, AtFlags::empty())
                        .map_err(|errno| failed(step, &entry.path)(errno.into()))?;
                    self.make_parent(&at, component, true, entry)?
                }
                Err(errno) => return Err(failed(step, &entry.path)(errno.into())),
            };
        }
        Ok(at)
    }

    /// Creates one missing parent directory. If `opaque` is set, the directory is marked opaque so
    /// that overlayfs hides the lower layers' contents at this path.
    fn make_parent(
        &mut self,
        at: &OwnedFd,
        component: &[u8],
        opaque: bool,
        entry: &Entry,
    ) -> Result<OwnedFd, ExtractError> {
        let io = |errno: Errno| failed("create the directory of", &entry.path)(errno.into());
        match rustix::fs::mkdirat(at, component, Mode::from_raw_mode(0o755)) {
            Ok(()) => {}
            Err(Errno::EXIST) => {
                return Err(self.absent(entry, "its parent is a dangling symbolic link"));
            }
            Err(errno) => return Err(io(errno)),
        }
        let made = open_directory(at, component).map_err(io)?;
        rustix::fs::fchmod(&made, Mode::from_raw_mode(0o755)).map_err(io)?;
        if opaque {
            self.set_opaque(made.as_fd(), entry)?;
        } else if !self.options.whiteouts.apply() || self.options.whiteouts == Whiteouts::Keep {
            let inode = rustix::fs::fstat(&made).map_err(io)?.st_ino;
            let path = self.real_path(&made);
            self.memory
                .add(2 * (IMPLIED_BYTES + path.len()))
                .map_err(failed("create the directory of", &entry.path))?;
            self.implied.insert(inode, path);
        }
        Ok(made)
    }

    /// Returns the path of `directory` relative to the root, with symlinks resolved.
    fn real_path(&self, directory: &OwnedFd) -> Vec<u8> {
        let path = |fd: &OwnedFd| {
            let name = format!("/proc/self/fd/{}", fd.as_raw_fd());
            rustix::fs::readlink(name, Vec::new()).map(std::ffi::CString::into_bytes).unwrap_or_default()
        };
        let root = path(&self.root);
        let path = path(directory);
        let path = path.strip_prefix(root.as_slice()).unwrap_or(&path);
        path.strip_prefix(b"/").unwrap_or(path).to_vec()
    }
}

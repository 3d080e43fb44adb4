//! Removes untrusted directory trees, such as a container's changes or a volume.
//!
//! Removal uses directory descriptors and never follows symlinks or enters another file system.
//! Deeply nested directories are first renamed into the top-level directory being removed. Trees of
//! any depth can thus be removed without exceeding PATH_MAX or the open file limit.

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// Maximum recursion depth while removing a directory tree. Each level holds two file descriptors,
/// so this stays far below the usual limit of 1,024 open files.
const OPEN_MAX: usize = 32;

/// Maximum number of passes over a directory that another process keeps refilling.
const PASSES_MAX: usize = 16;

/// Removes a file, symlink or directory tree. Succeeds if `path` does not exist.
///
/// # Errors
/// Returns the first I/O error. The rest of the tree remains, and the call can be retried.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    // A missing or empty directory takes one system call.
    if gone(rustix::fs::rmdir(path)).is_ok() {
        return Ok(());
    }
    match open_top(path) {
        Ok(top) => {
            // One pass is enough unless the tree is very deep or another process writes to it.
            let mut remover = Remover::of(&top)?;
            remover.pass(top.as_fd(), 0)?;
            if gone(rustix::fs::rmdir(path)).is_ok() {
                return Ok(());
            }
            remover.empty(top.as_fd(), 0)?;
        }
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return std::fs::remove_file(path),
        Err(error) => return Err(error.into()),
    }
    gone(rustix::fs::rmdir(path))
}

/// Removes `name` in `parent` recursively, without following symlinks.
pub(crate) fn remove_at(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(()),
        Err(Errno::ISDIR | Errno::PERM) => {}
        Err(errno) => return Err(errno.into()),
    }
    let name = CString::new(name)?;
    let inner = match open_below(parent.as_fd(), &name) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    clear(&inner)?;
    gone(rustix::fs::unlinkat(parent, name.as_c_str(), AtFlags::REMOVEDIR))
}

/// Removes everything inside a directory; the directory stays.
pub fn clear_tree(path: &Path) -> io::Result<()> {
    clear(&open_top(path)?)
}

fn open_top(path: &Path) -> Result<OwnedFd, Errno> {
    rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
}

fn clear(top: &OwnedFd) -> io::Result<()> {
    Remover::of(top)?.empty(top.as_fd(), 0)
}

struct Remover<'a> {
    top: BorrowedFd<'a>,
    device: u64,
    /// Counter for generating unique names when deeply nested directories are moved up into the
    /// top-level directory.
    moved: u64,
}

impl<'a> Remover<'a> {
    fn of(top: &'a OwnedFd) -> io::Result<Self> {
        Ok(Self { top: top.as_fd(), device: rustix::fs::fstat(top)?.st_dev, moved: 0 })
    }

    /// Removes the contents of a directory, recursing at most `OPEN_MAX` levels.
    fn empty(&mut self, folder: BorrowedFd<'_>, depth: usize) -> io::Result<()> {
        let mut passes = 0;
        while passes < PASSES_MAX {
            let moved = self.moved;
            if !self.pass(folder, depth)? {
                return Ok(());
            }
            // `passes` counts how often this directory was still not empty, in order to detect
            // another process that keeps refilling it. Reset the count if this pass moved a deeply
            // nested directory up to the top of the tree, because we then created the new entries
            // ourselves.
            passes = if self.moved == moved { passes + 1 } else { 0 };
        }
        Err(io::Error::other("another process keeps writing into the tree"))
    }

    /// Lists a directory once and removes each entry. Returns `false` if there was none.
    fn pass(&mut self, folder: BorrowedFd<'_>, depth: usize) -> io::Result<bool> {
        let mut found = false;
        for entry in Dir::read_from(folder)? {
            let entry = entry?;
            if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                found = true;
                self.remove(folder, entry.file_name(), entry.file_type(), depth)?;
            }
        }
        Ok(found)
    }

    fn remove(&mut self, folder: BorrowedFd<'_>, name: &CStr, kind: FileType, depth: usize) -> io::Result<()> {
        if !matches!(kind, FileType::Directory | FileType::Unknown) {
            return gone(rustix::fs::unlinkat(folder, name, AtFlags::empty()));
        }
        match rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(Errno::NOTDIR) => return gone(rustix::fs::unlinkat(folder, name, AtFlags::empty())),
            other => return gone(other),
        }
        if depth >= OPEN_MAX {
            return self.lift(folder, name);
        }
        let inner = match open_below(folder, name) {
            Err(Errno::NOENT) => return Ok(()),
            other => other?,
        };
        if rustix::fs::fstat(&inner)?.st_dev != self.device {
            return Err(io::Error::other(format!("{} is a mounted file system", name.to_string_lossy())));
        }
        // One pass empties the directory unless another process writes to it.
        self.pass(inner.as_fd(), depth + 1)?;
        match rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY | Errno::EXIST) => self.empty(inner.as_fd(), depth + 1)?,
            other => return gone(other),
        }
        gone(rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR))
    }

    /// Moves a deeply nested directory into the top-level directory being removed, under an unused
    /// name. A later pass deletes it there without deep recursion.
    fn lift(&mut self, folder: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        loop {
            let fresh = CString::new(format!(".removed-{}", self.moved)).expect("digits hold no NUL");
            self.moved += 1;
            match rustix::fs::renameat_with(folder, name, self.top, fresh.as_c_str(), RenameFlags::NOREPLACE) {
                Ok(()) | Err(Errno::NOENT) => return Ok(()),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Opens a subdirectory, making it readable first if access is denied.
fn open_below(folder: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
    match rustix::fs::openat(folder, name, flags, Mode::empty()) {
        Err(Errno::ACCESS) => {
            // Change the mode through a descriptor, because a symlink may replace the name.
            let held = rustix::fs::openat(folder, name, flags | OFlags::PATH, Mode::empty())?;
            rustix::fs::chmod(format!("/proc/self/fd/{}", held.as_raw_fd()), Mode::RWXU).map_err(|_| Errno::ACCESS)?;
            rustix::fs::openat(&held, ".", flags, Mode::empty())
        }
        other => other,
    }
}

fn gone(result: Result<(), Errno>) -> io::Result<()> {
    match result {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{mkdirat, openat};

    /// Creates `depth` nested directories. Uses descriptors because the path exceeds PATH_MAX.
    fn chain(top: &Path, depth: usize) {
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        let mut at: OwnedFd = std::fs::File::open(top).unwrap().into();
        for _ in 0..depth {
            mkdirat(&at, "0123456789", Mode::RWXU).unwrap();
            at = openat(&at, "0123456789", flags, Mode::empty()).unwrap();
            drop(openat(&at, "file", OFlags::CREATE | OFlags::WRONLY, Mode::RUSR).unwrap());
        }
    }

    #[test]
    fn a_tree_deeper_than_paths_and_open_files_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        let tree = temp.path().join("tree");
        std::fs::create_dir(&tree).unwrap();
        // With 3,000 levels, the path is far longer than PATH_MAX, and one descriptor per level
        // would exceed the usual limit of 1,024 open files.
        chain(&tree, 3_000);
        std::fs::create_dir(tree.join(".removed-0")).unwrap();
        std::fs::write(tree.join(".removed-0/mine"), "x").unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
        remove_tree(&tree).unwrap();
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let tree = temp.path().join("tree");
        let outside = temp.path().join("outside");
        std::fs::create_dir_all(tree.join("sub/closed")).unwrap();
        std::fs::create_dir_all(&outside).unwrap();
        std::fs::write(outside.join("kept"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, tree.join("sub/link")).unwrap();
        std::fs::write(tree.join("sub/closed/file"), "x").unwrap();
        use std::os::unix::fs::PermissionsExt;
        std::fs::set_permissions(tree.join("sub/closed"), std::fs::Permissions::from_mode(0o000)).unwrap();
        clear_tree(&tree).unwrap();
        assert_eq!(std::fs::read_dir(&tree).unwrap().count(), 0);
        assert!(outside.join("kept").exists());
        std::os::unix::fs::symlink(&outside, tree.join("link")).unwrap();
        remove_tree(&tree.join("link")).unwrap();
        assert!(outside.join("kept").exists() && !tree.join("link").exists());
    }

    #[test]
    fn a_wide_tree_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        for n in 0..3_000 {
            std::fs::create_dir_all(temp.path().join(format!("tree/{n}/{n}"))).unwrap();
        }
        remove_tree(&temp.path().join("tree")).unwrap();
        assert!(!temp.path().join("tree").exists());
    }
}

//! Resolves paths inside a root directory, and creates mount points that stay out of the layer.
//!
//! No process runs in these trees meanwhile, so a path stays valid after it was resolved.

use crate::host::files::entry::{self, Step};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The kernel's size limit for an xattr value and for the list of xattr names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Follows the symlinks of `path` as if `root` were `/`. The result is relative to `root`, and its
/// last components may not exist.
pub(super) fn resolve(root: &Path, path: impl AsRef<Path>) -> io::Result<PathBuf> {
    let (resolved, _) = entry::resolve(root.to_owned(), path.as_ref().as_os_str().as_bytes(), |parent, name| {
        let path = parent.join(OsStr::from_bytes(name));
        match fs::read_link(&path) {
            Ok(target) => Ok(Step::Symlink(target.into_os_string().into_vec())),
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::NotFound) => {
                Ok(Step::Found(path))
            }
            Err(error) => Err(error),
        }
    })?;
    Ok(OsString::from_vec(resolved).into())
}

/// Fills the layer `stubs` with the mount points that the tree `base` lacks. Each target comes with
/// true if it must be a directory. Returns the directories that `base` lacks, parents first.
///
/// The layer lies above `base`, so that whiteouts cannot hide it. Its copies of existing parent
/// directories therefore get their attributes.
pub(super) fn make_stubs(base: &Path, stubs: &Path, targets: &[(&str, bool)]) -> io::Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    let mut added = Vec::new();
    for (target, is_directory) in targets {
        // The runtime reports a target that cannot be a mount point.
        let Ok(path) = resolve(base, target) else { continue };
        if base.join(&path).symlink_metadata().is_ok() {
            continue;
        }
        let mut current = PathBuf::new();
        for name in &path {
            current.push(name);
            let stub = stubs.join(&current);
            match stub.symlink_metadata() {
                Ok(found) if found.is_dir() => {}
                Ok(_) => break,
                Err(_) if current == path && !is_directory => drop(File::create(&stub)?),
                Err(_) => {
                    fs::create_dir(&stub)?;
                    if base.join(&current).is_dir() { &mut copies } else { &mut added }.push(current.clone());
                }
            }
        }
    }
    copies.iter().try_for_each(|path| copy_attributes(&base.join(path), &stubs.join(path)))?;
    Ok(added)
}

/// Removes the directories of [`make_stubs`] that a step touched but left empty, as BuildKit does.
pub(super) fn remove_stubs(upper: &Path, added: &[PathBuf]) {
    for path in added.iter().rev().filter(|path| resolve(upper, path).is_ok_and(|real| real == **path)) {
        let path = upper.join(path);
        let parent = path.parent().unwrap_or(upper);
        if let (Ok(before), Ok(())) = (parent.metadata(), fs::remove_dir(&path)) {
            set_times(parent, &before).ok();
        }
    }
}

/// Gives the directory `to` the owner, mode, extended attributes and times of `from`.
pub(super) fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let found = from.symlink_metadata()?;
    std::os::unix::fs::lchown(to, Some(found.uid()), Some(found.gid()))?;
    fs::set_permissions(to, Permissions::from_mode(found.mode() & 0o7777))?;
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = rustix::fs::llistxattr(from, &mut names).unwrap_or(0);
    let is_own = |name: &[u8]| name.starts_with(b"trusted.overlay.") || name.starts_with(b"user.overlay.");
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_own(name)) {
        let mut value = vec![0; XATTR_BYTES_MAX];
        // The tmpfs of an older kernel supports only some attributes.
        if let Ok(length) = rustix::fs::lgetxattr(from, name, &mut value) {
            rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty()).ok();
        }
    }
    set_times(to, &found)
}

/// Sets the times of `path` to those of `found`.
pub(super) fn set_times(path: &Path, found: &fs::Metadata) -> io::Result<()> {
    let time = Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn links_never_lead_out_of_the_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("var")).unwrap();
        for (link, target) in [("var/run", "/run"), ("up", "../../.."), ("loop", "loop"), ("var/self", ".")] {
            symlink(target, root.path().join(link)).unwrap();
        }
        for (path, expected) in
            [("/var/run/a", "run/a"), ("up/etc", "etc"), ("../x/../var/self/b", "var/b"), ("/var/run/..", "")]
        {
            assert_eq!(resolve(root.path(), path).unwrap(), Path::new(expected), "{path}");
        }
        assert!(resolve(root.path(), "loop/a").is_err());
    }
}

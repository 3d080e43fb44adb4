//! Recursively chowns a tree according to a user namespace's id maps. This is the fallback when
//! id-mapped mounts are unavailable.
//!
//! Setuid bits and file capabilities, which chown clears, are restored. Symlinks are never
//! followed. Do not run this twice on one tree: source and target id ranges may overlap.
//!
//! On an overlay, the chown copies every file into the writable layer. A list of their change times
//! separates those copies from the container's later changes.

use image::layer::diff::View;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{Gid, Uid, fchownat};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// Maximum directory depth of the recursive chown. It is limited because the walk keeps file
/// descriptors open for each level.
const DEPTH_MAX: usize = 200;
/// The longest wait for a new change time. Some file systems store only whole seconds.
const TICK_MS_MAX: u32 = 2_000;
/// The extended attribute for file capabilities, which chown clears.
const CAPABILITY: &std::ffi::CStr = c"security.capability";

/// Chowns `root` and everything under it to the mapped ids. Unmapped ids are unchanged.
pub(crate) fn owners(root: BorrowedFd<'_>, view: &View) -> io::Result<()> {
    Maps(view).node(root, c".", DEPTH_MAX)
}

/// Writes the change times of everything under `upper` to `file`, which is on the same file system.
pub(crate) fn save_times(upper: &Path, file: &Path) -> io::Result<()> {
    let mut times = Vec::new();
    // A directory follows its contents, so a list that ends early, for example at a path that is
    // too long, only makes more files count as changed.
    list_times(upper, Path::new(""), &mut times).ok();
    fs::write(file, times)?;
    // Wait for the file system's next tick, so that every later change gets another time.
    let written = change_time(file)?;
    for _ in 0..TICK_MS_MAX {
        fs::set_permissions(file, fs::metadata(file)?.permissions())?;
        if change_time(file)? != written {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    fs::write(file, "")
}

/// Returns the paths in a list of [`save_times`] at and below which nothing has changed.
pub(crate) fn unchanged(upper: &Path, times: &[u8]) -> HashSet<Vec<u8>> {
    let mut paths = HashSet::new();
    let mut changed_parents: HashSet<&Path> = HashSet::new();
    let mut fields = times.split(|byte| *byte == 0);
    while let (Some(name), Some(time)) = (fields.next(), fields.next()) {
        let path = Path::new(OsStr::from_bytes(name));
        if !changed_parents.contains(path) && change_time(&upper.join(path)).is_ok_and(|now| now.as_bytes() == time) {
            paths.insert(name.to_vec());
        } else if let Some(parent) = path.parent() {
            changed_parents.insert(parent);
        }
    }
    paths
}

fn list_times(upper: &Path, folder: &Path, times: &mut Vec<u8>) -> io::Result<()> {
    for entry in fs::read_dir(upper.join(folder))? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            list_times(upper, &path, times)?;
        }
        let time = change_time(&entry.path())?;
        times.extend_from_slice(path.as_os_str().as_bytes());
        times.extend_from_slice(format!("\0{time}\0").as_bytes());
    }
    Ok(())
}

fn change_time(path: &Path) -> io::Result<String> {
    fs::symlink_metadata(path).map(|found| format!("{}.{:09}", found.ctime(), found.ctime_nsec()))
}

struct Maps<'a>(&'a View);

impl Maps<'_> {
    fn node(&self, parent: BorrowedFd<'_>, name: &std::ffi::CStr, depth: usize) -> io::Result<()> {
        let handle = openat(parent, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
        let stat = fstat(&handle)?;
        let kind = SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits());
        if kind == SFlag::S_IFDIR {
            if depth == 0 {
                return Err(io::Error::other("directories are nested too deeply to change their owners"));
            }
            let folder =
                openat(parent, name, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
            self.entries(folder, depth - 1)?;
        }
        let (user, group) = self.0.outside(stat.st_uid, stat.st_gid);
        if (user, group) == (stat.st_uid, stat.st_gid) {
            return Ok(());
        }
        let file = (kind == SFlag::S_IFREG)
            .then(|| openat(parent, name, OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()))
            .transpose()?;
        let capability =
            file.as_ref().and_then(|file| super::copy::read_xattr(file.as_fd(), CAPABILITY.to_bytes()).ok());
        let flags = AtFlags::AT_EMPTY_PATH | AtFlags::AT_SYMLINK_NOFOLLOW;
        fchownat(handle.as_fd(), c"", Some(Uid::from_raw(user)), Some(Gid::from_raw(group)), flags)?;
        if kind == SFlag::S_IFREG && stat.st_mode & 0o6000 != 0 {
            let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
            let mode = std::os::unix::fs::PermissionsExt::from_mode(stat.st_mode & 0o7777);
            fs::set_permissions(path, mode)?;
        }
        if let (Some(file), Some(capability)) = (&file, capability) {
            rustix::fs::fsetxattr(file, CAPABILITY, &capability, rustix::fs::XattrFlags::empty())?;
        }
        Ok(())
    }

    fn entries(&self, folder: OwnedFd, depth: usize) -> io::Result<()> {
        let mut listing = nix::dir::Dir::from_fd(folder.try_clone()?)?;
        // Read the whole directory before changing any entry. On overlayfs, chown triggers a
        // copy-up, and that would modify the directory while we iterate over it.
        let names = listing.iter().map(|entry| entry.map(|entry| entry.file_name().to_owned()));
        let mut names = names.collect::<Result<Vec<_>, _>>()?;
        names.retain(|name| !matches!(name.to_bytes(), b"." | b".."));
        names.iter().try_for_each(|name| self.node(folder.as_fd(), name, depth))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_ids_are_translated_and_others_unchanged() {
        let one = |container_id, host_id, size| oci::spec::LinuxIdMapping { container_id, host_id, size };
        let keep = View { uids: vec![one(0, 1, 1000), one(1000, 0, 1), one(1001, 1001, 64_000)], ..View::default() };
        for (id, wanted) in [(0, 1), (999, 1000), (1000, 0), (1001, 1001), (70_000, 70_000)] {
            assert_eq!((keep.outside(id, 0), keep.inside(wanted, 0)), ((wanted, 0), (id, 0)));
        }
    }
}

//! Tracks the container's procfs and sysfs mounts ("views") by descriptor during setup.
//!
//! An attacker who can write to the rootfs could replace `/proc` with a look-alike after it is
//! mounted but before paths are masked. Masked and read-only paths are therefore resolved from the
//! mount's descriptor. A final check fails the start if the path no longer leads to that mount.

use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;

use super::super::root_dir::RootDir;
use super::super::sys::mount::file_id;
use super::super::sys::open::openat2;
use crate::error::{During, Error, Result};
use text::path::clean;

/// The procfs and sysfs mounts that are still visible, in mount order.
#[derive(Debug, Default)]
pub(super) struct Views(Vec<View>);

#[derive(Debug)]
struct View {
    /// The mount point.
    point: String,
    /// The root of the mount.
    root: OwnedFd,
    /// True if a masked or read-only path was resolved through this mount. Only such mounts are
    /// verified by `check`.
    used: bool,
}

impl Views {
    /// Records the mount with descriptor `root` at `destination`.
    pub(super) fn add(&mut self, destination: &str, root: OwnedFd) {
        self.0.push(View { point: clean(destination), root, used: false });
    }

    /// Stops tracking the procfs and sysfs mounts that a new mount at `destination` hides.
    pub(super) fn cover(&mut self, destination: &str) {
        let path = clean(destination);
        self.0.retain(|view| below(&view.point, &path).is_none());
    }

    /// Opens `path` through the tracked mount that contains it. Returns `None` if there is no such
    /// mount, if `path` is the mount point itself, or if it contains `..`.
    pub(super) fn open(&mut self, path: &str) -> Option<nix::Result<OwnedFd>> {
        if path.split('/').any(|part| part == "..") {
            return None;
        }
        let path = clean(path);
        let mut found = self.0.iter_mut().rev().filter_map(|view| below(&path, &view.point).map(|rest| (rest, view)));
        let (rest, view) = found.next().filter(|(rest, _)| !rest.is_empty())?;
        view.used = true;
        let rules = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;
        Some(openat2(view.root.as_fd(), rest.as_bytes(), libc::O_PATH, 0, rules))
    }

    /// Returns the root of the tracked mount whose mount point is `path`.
    pub(super) fn root_at(&mut self, path: &str) -> Option<&OwnedFd> {
        let path = clean(path);
        let view = self.0.iter_mut().find(|view| view.point == path)?;
        view.used = true;
        Some(&view.root)
    }

    /// Verifies that each procfs or sysfs mount in which paths were masked or made read-only is
    /// still at its mount point. Fails if anything else is there, even another mount of the same
    /// file system.
    pub(super) fn check(&self, root_dir: &RootDir) -> Result<()> {
        for view in self.0.iter().filter(|view| view.used) {
            let operation = || format!("examine {}", view.point);
            let there = match root_dir.open_plain(&view.point, libc::O_PATH) {
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => None,
                found => Some(found.and_then(|open| file_id(open.as_fd(), "")).during(operation)?),
            };
            if there != Some(file_id(view.root.as_fd(), "").during(operation)?) {
                return Err(Error::state(format!(
                    "{} is no longer what was mounted there: another process replaced it during setup",
                    view.point
                )));
            }
        }
        Ok(())
    }
}

/// Returns `path` relative to `point`, or `None` if it lies outside. Both must be normalized.
fn below<'a>(path: &'a str, point: &str) -> Option<&'a str> {
    if point == "/" {
        return Some(&path[1..]);
    }
    let rest = path.strip_prefix(point)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn below_compares_whole_path_components() {
        assert_eq!(below("/proc/kcore", "/proc"), Some("kcore"));
        assert_eq!(below("/proc", "/proc"), Some(""));
        assert_eq!(below("/process", "/proc"), None);
        assert_eq!(below("/sys/fs", "/"), Some("sys/fs"));
        assert_eq!(below("/", "/proc"), None);
    }

    #[test]
    fn paths_resolve_through_a_mount_until_it_is_covered() {
        let folder = std::env::temp_dir().join(format!("shoal-views-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("proc/sys")).expect("writable");
        let open = |path: &str| {
            let flags = nix::fcntl::OFlag::O_PATH | nix::fcntl::OFlag::O_CLOEXEC;
            nix::fcntl::open(&folder.join(path), flags, nix::sys::stat::Mode::empty()).expect("it is there")
        };
        let root_dir = RootDir::new(open(""));
        let mut views = Views::default();
        views.add("/./proc/", open("proc"));
        views.check(&root_dir).expect("nothing was looked for");
        assert!(views.open("/proc/sys").expect("below").is_ok());
        assert_eq!(views.open("/proc/none").expect("below").err(), Some(Errno::ENOENT));
        assert!(["/proc/../etc", "/sys", "/proc"].iter().all(|path| views.open(path).is_none()));
        views.check(&root_dir).expect("it is still there");
        std::fs::rename(folder.join("proc"), folder.join("elsewhere")).expect("ours");
        assert!(views.check(&root_dir).is_err());
        std::fs::create_dir_all(folder.join("proc/sys")).expect("writable");
        assert!(views.check(&root_dir).is_err(), "a look-alike");
        views.cover("/proc/sys");
        assert_eq!(views.0.len(), 1);
        views.cover("/");
        assert!(views.0.is_empty());
        assert!(views.open("/proc/sys").is_none());
        std::fs::remove_dir_all(&folder).expect("ours");
    }
}

//! The mounts of one step, in a mount namespace that only the step's thread has.
//!
//! The kernel removes the namespace with the thread, so no mount outlives a killed build.

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use std::collections::HashSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// A tmpfs for the overlays, secrets and bundle of a step. It is the working directory of the
/// thread.
#[derive(Debug)]
pub(super) struct Scratch {
    pub(super) path: PathBuf,
    /// A directory on the file system of the layers.
    work: PathBuf,
    /// The mount option for SELinux, with a leading comma, or nothing.
    context: String,
    is_userxattr: bool,
    /// The number of names that were handed out.
    names: usize,
    mounted: Vec<PathBuf>,
}

impl Scratch {
    /// Moves the calling thread into a mount namespace of its own, and mounts a tmpfs on `path`.
    pub(super) fn enter(path: PathBuf, work: &Path, label: Option<&str>, is_userxattr: bool) -> io::Result<Self> {
        fs::create_dir_all(&path)?;
        kernel::mount::own_mounts()?;
        rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        let context = label.map(|label| format!(",context=\"{label}\"")).unwrap_or_default();
        let options = CString::new(format!("mode=700{context}"))?;
        rustix::mount::mount("shoal", &path, "tmpfs", MountFlags::empty(), options.as_c_str())?;
        // The thread no longer shares its working directory and umask with the others.
        rustix::process::chdir(&path)?;
        rustix::process::umask(Mode::from_raw_mode(0o022));
        Ok(Self { path, work: work.to_owned(), context, is_userxattr, names: 0, mounted: Vec::new() })
    }

    /// Creates an empty layer. It lies beside the upper directory, because an overlay of several
    /// file systems reports different devices for its files, which `du -x` notices.
    pub(super) fn layer(&mut self) -> io::Result<PathBuf> {
        let name = self.name();
        let path = self.work.join(name);
        fs::create_dir(&path).map(|()| path)
    }

    /// Mounts an overlay of `layers`, base first, and returns its path. With an upper and a work
    /// directory it is writable.
    pub(super) fn mount(&mut self, layers: &[PathBuf], writable: Option<(&Path, &Path)>) -> io::Result<PathBuf> {
        let mut seen = HashSet::new();
        let unique = layers.iter().rev().filter(|layer| seen.insert(*layer));
        let mut lower = unique.map(|layer| self.link(layer)).collect::<io::Result<Vec<_>>>()?;
        // Overlayfs needs two directories.
        while lower.len() < 2 - usize::from(writable.is_some()) {
            let empty = self.layer()?;
            lower.push(self.link(&empty)?);
        }
        // Without these three features, the upper directory holds complete files and is a layer.
        let mut options = format!("lowerdir={},index=off,metacopy=off,redirect_dir=nofollow", lower.join(":"));
        options.push_str(&self.context);
        if self.is_userxattr {
            options.push_str(",userxattr");
        }
        let name = self.name();
        let target = self.path.join(name);
        fs::create_dir(&target)?;
        let mount = |options: &str| -> io::Result<Result<(), Errno>> {
            Ok(rustix::mount::mount(
                "shoal",
                &target,
                "overlay",
                MountFlags::empty(),
                CString::new(options)?.as_c_str(),
            ))
        };
        match writable {
            None => mount(&options)??,
            Some((upper, work)) => {
                options.push_str(&format!(",upperdir={},workdir={}", self.link(upper)?, self.link(work)?));
                // Without `volatile`, which needs Linux 5.10, the unmount syncs the whole disk.
                match mount(&format!("{options},volatile"))? {
                    Err(Errno::INVAL) => mount(&options)??,
                    other => other?,
                }
                self.mounted.push(target.clone());
            }
        }
        Ok(target)
    }

    /// Returns a short name for a directory, because all mount options must fit into one page.
    fn link(&mut self, directory: &Path) -> io::Result<String> {
        let name = self.name();
        symlink(directory, self.path.join(&name)).map(|()| name)
    }

    fn name(&mut self) -> String {
        self.names += 1;
        format!("{:x}", self.names)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The kernel removes the namespace only some time after the thread was joined. By then, the
        // caller uses or deletes the upper directories.
        for target in &self.mounted {
            rustix::mount::unmount(target, UnmountFlags::DETACH).ok();
        }
    }
}

//! The network namespace that holds the bridges in rootless mode, since an unprivileged user cannot
//! create them in the host's namespace.
//!
//! The namespace is created when the first container attaches and removed when the last one
//! detaches. A single pasta or slirp4netns process (see [`usernet`]) gives it outbound
//! connectivity. Each container's monitor process proxies the container's published ports into the
//! namespace.

use super::attach;
use super::usernet;
use crate::host::netns;
use crate::usernet::Wanted;
use crate::{Error, Step};
use kernel::netlink::in_namespace;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum number of attempts to create the rootless network namespace. An attempt fails if another
/// process removes the namespace at the same time.
const TURNS_MAX: usize = 16;

/// A handle to an engine's rootless network namespace.
#[derive(Debug, Clone)]
pub(crate) struct Uplink {
    folder: PathBuf,
}

impl Uplink {
    /// Returns a handle to the namespace under `run`, without creating it.
    pub(crate) fn below(run: &Path) -> Self {
        Self { folder: run.join("uplink") }
    }

    /// Returns the file on which the namespace is bind-mounted.
    pub(crate) fn netns(&self) -> PathBuf {
        self.folder.join("netns")
    }

    /// Returns true if the network namespace is bind-mounted on its file. Checking that the file
    /// exists is not enough, because it may be left over from before a reboot.
    pub(crate) fn is_present(&self) -> bool {
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
        device(&self.netns()).is_some_and(|own| Some(own) != device(&self.folder))
    }

    /// Returns the address inside the namespace that forwards to the host's DNS servers.
    pub(crate) fn nameserver(&self) -> Option<IpAddr> {
        usernet::nameserver(&self.folder)
    }

    /// Creates the rootless network namespace and starts pasta or slirp4netns for it, unless both
    /// are already there. The namespace cannot be removed while the returned lock is held.
    pub(crate) fn open(&self) -> Result<Flock<File>, Error> {
        fs::create_dir_all(&self.folder).step(|| format!("create {}", self.folder.display()))?;
        let lock = |how| self.lock(how).step(|| format!("lock {}", self.folder.display()));
        for _ in 0..TURNS_MAX {
            let held = lock(FlockArg::LockShared)?;
            if self.is_ready() {
                return Ok(held);
            }
            drop(held);
            let _alone = lock(FlockArg::LockExclusive)?;
            self.make()?;
        }
        Err(Error::Invalid {
            reason: "the rootless network namespace was repeatedly removed during setup: try again".to_owned(),
        })
    }

    /// Starts pasta or slirp4netns again if the namespace has lost it, and returns its pidfd.
    /// Returns `None` if the namespace is gone, or if another process is working on it.
    pub(crate) fn revive(&self) -> Result<Option<OwnedFd>, Error> {
        if !usernet::runs(&self.folder)
            && let Ok(_alone) = self.lock(FlockArg::LockExclusiveNonblock)
            && self.is_present()
        {
            self.make()?;
        }
        Ok(usernet::handle(&self.folder))
    }

    fn is_ready(&self) -> bool {
        self.is_present() && usernet::runs(&self.folder)
    }

    fn make(&self) -> Result<(), Error> {
        if self.is_ready() {
            return Ok(());
        }
        let file = self.netns();
        if !self.is_present() {
            let step = || "create the rootless network namespace".to_owned();
            netns::unpin(&file).step(step)?;
            netns::pin(&file, None).step(step)?;
            attach::loopback(&file)?;
        }
        usernet::stop(&self.folder);
        usernet::start(&Wanted::default(), &self.folder, &file, &[])?;
        Ok(())
    }

    /// Runs `work` inside the namespace.
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
        in_namespace(&self.netns(), work).step(|| "enter the rootless network namespace".to_owned())?
    }

    /// Removes the rootless network namespace if no other process has locked it and `idle` returns
    /// true. Errors are ignored, because a later call tries again.
    pub(crate) fn close(&self, idle: impl FnOnce() -> bool) {
        if let Ok(_alone) = self.lock(FlockArg::LockExclusiveNonblock)
            && idle()
        {
            usernet::stop(&self.folder);
            netns::unpin(&self.netns()).ok();
        }
    }

    fn lock(&self, how: FlockArg) -> std::io::Result<Flock<File>> {
        let file = File::options().create(true).append(true).open(self.folder.join("lock"))?;
        kernel::file::flock(file, how)
    }
}

//! Creates a container's cgroup directories, enables their controllers and attaches processes.
//!
//! An existing cgroup is reused only if it contains no processes.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::controller::{cpuset, freezer};
use super::dir::{Dir, Writer};
use super::layout::{self, Version};
use super::place::{self, Location};
use super::{Cgroup, CgroupError, Manager, tree};

/// Open cgroup files that let a new process enter its cgroup quickly.
///
/// The usual method, writing a pid to `cgroup.procs`, takes about 10 ms because the kernel waits
/// for an RCU grace period. On cgroup v2, the process avoids that delay by being created directly
/// in the cgroup (`CLONE_INTO_CGROUP`). On v1, it adds itself through the `tasks` files.
#[derive(Debug, Default)]
pub struct Entry {
    /// The v2 directory, for `CLONE_INTO_CGROUP`.
    pub unified: Option<OwnedFd>,
    pub tasks: TaskFiles,
}

/// The open `tasks` file of each v1 hierarchy.
#[derive(Debug, Default)]
pub struct TaskFiles(Vec<Writer>);

impl TaskFiles {
    /// Moves the calling thread into the v1 cgroups and closes the `tasks` files. The process must
    /// be single-threaded, because other threads would not be moved.
    pub fn join(self) -> Result<(), CgroupError> {
        self.0.into_iter().try_for_each(|mut file| file.write("0"))
    }
}

impl Cgroup {
    /// Creates the cgroup directories. Fails if an existing one is frozen or contains processes.
    ///
    /// Under systemd, [`Cgroup::attach`] creates them instead, because a scope cannot start without
    /// a process.
    pub fn create(&mut self) -> Result<(), CgroupError> {
        for location in self.locations.iter().filter(|location| !location.made) {
            ensure_unused(location)?;
        }
        if self.manager != Manager::Cgroupfs {
            return Ok(());
        }
        let mut locations = std::mem::take(&mut self.locations);
        let mut kept = Vec::with_capacity(locations.len());
        for location in locations.drain(..) {
            match self.make(location) {
                Ok(location) => kept.push(location),
                Err(error) if self.tolerates(&error) => {}
                Err(error) => {
                    self.locations = kept;
                    // Remove the cgroup directories created so far. Ignore a failure to do so,
                    // because the error from creating the cgroup is the one to report.
                    let _ = self.delete();
                    return Err(error);
                }
            }
        }
        self.locations = kept;
        Ok(())
    }

    fn make(&self, mut location: Location) -> Result<Location, CgroupError> {
        if location.version == Version::V2 {
            let parent = location.dir.parent().unwrap_or(&location.mount).to_owned();
            tree::make(&parent, &location.mount)?;
            enable_controllers(&location, &parent)?;
        }
        let planned = location.made;
        location.made = tree::make(&location.dir, &location.mount)?;
        if planned && !location.made {
            // The cgroup directory did not exist during planning, but another process has created
            // it since. Fail instead of sharing it, because another container may be about to use
            // it.
            return Err(CgroupError::Taken { path: location.dir });
        }
        match self.initialize(&location) {
            Err(error) if location.made => {
                // Remove the directory that was just created. Ignore a failure to do so, because
                // the initialization error is the one to report.
                let _ = tree::remove(&location.dir, Instant::now());
                Err(error)
            }
            furnished => furnished.map(|()| location),
        }
    }

    /// Prepares a cgroup directory so that a process can join it.
    fn initialize(&self, location: &Location) -> Result<(), CgroupError> {
        if location.has("cpuset") && location.version == Version::V1 {
            cpuset::inherit_v1(&location.dir, &location.mount, location.made)?;
        }
        if location.version == Version::V2 {
            settle_type(location)?;
            if let Some(owner) = self.owner {
                delegate(location, owner)?;
            }
        }
        Ok(())
    }

    /// Returns `true` if `error` can be ignored: it is a permission error, and the container is
    /// rootless and has no `cgroupsPath`. The container then stays in the caller's cgroup.
    fn tolerates(&self, error: &CgroupError) -> bool {
        self.rootless && !self.path_given && error.is_permission()
    }

    /// Opens the v2 directory and the v1 `tasks` files, so that a new process can enter the cgroup
    /// without a slow write to `cgroup.procs`.
    ///
    /// Returns `None` if the caller must use [`Cgroup::attach`] instead. That is the case under
    /// systemd, and in rootless mode on v1, where some hierarchies may not be writable.
    pub fn entry(&self) -> Option<Entry> {
        if self.manager != Manager::Cgroupfs || (self.rootless && !self.is_pure_v2()) {
            return None;
        }
        let mut entry = Entry::default();
        for location in &self.locations {
            match location.version {
                Version::V1 => entry.tasks.0.push(Dir::new(&location.dir).writer("tasks").ok()?),
                Version::V2 => entry.unified = Some(File::open(&location.dir).ok()?.into()),
            }
        }
        Some(entry)
    }

    /// Moves a process into the cgroup in every hierarchy. With the systemd cgroup manager, this
    /// also starts the container's scope unit.
    ///
    /// A write to `cgroup.procs` can wait several milliseconds for an RCU grace period in the
    /// kernel. The writes are issued without pauses between them, so that only the first one has to
    /// wait.
    pub fn attach(&mut self, pid: i32) -> Result<(), CgroupError> {
        let v2 = self.is_pure_v2();
        if let Some(unit) = &mut self.unit {
            unit.start(pid, v2)?;
            return self.enter_unit(pid);
        }
        let mut index = 0;
        while index < self.locations.len() {
            match tree::attach(Dir::new(&self.locations[index].dir), pid) {
                Ok(()) => index += 1,
                Err(error) if self.tolerates(&error) => {
                    let location = self.locations.remove(index);
                    if location.made {
                        tree::remove(&location.dir, Instant::now())?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Adds process `pid` to the container's cgroup in each hierarchy that systemd does not manage,
    /// creating the directory if needed. Call this after systemd has started the unit.
    fn enter_unit(&mut self, pid: i32) -> Result<(), CgroupError> {
        let mut rest = std::mem::take(&mut self.locations).into_iter();
        while let Some(location) = rest.next() {
            let systemds = location.version == Version::V2 || location.has("name=systemd");
            // systemd may already have created this cgroup directory. Pass `made: false`, which
            // tells `make` that an existing directory is acceptable. With `made: true`, it would
            // report that another container has taken the directory.
            let entered = self.make(Location { made: false, ..location.clone() }).and_then(|made| {
                let attached = if systemds { Ok(()) } else { tree::attach(Dir::new(&made.dir), pid) };
                self.locations.push(made);
                attached
            });
            match entered {
                Ok(()) => {}
                Err(error) if self.tolerates(&error) => {}
                Err(error) => {
                    // Put the unprocessed cgroup directories back into `self.locations`. The
                    // cleanup after this error removes only the directories in that list.
                    self.locations.extend(rest);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Adds an `exec` process to the container's cgroup, or to its sub-cgroup `sub`.
    ///
    /// `sub` is `PATH`, or `CONTROLLERS:PATH` to select specific v1 hierarchies.
    pub fn add_process(&self, pid: i32, sub: Option<&str>) -> Result<(), CgroupError> {
        let (only, path) = match sub.unwrap_or("").split_once(':') {
            Some((only, path)) => (Some(only.split(',').collect::<Vec<_>>()), path),
            None => (None, sub.unwrap_or("")),
        };
        let inner = place::relative(path)?;
        let unknown = only.iter().flatten().find(|name| self.location_of(name).is_none());
        if let Some(unknown) = unknown {
            return Err(CgroupError::Unavailable {
                what: format!("cgroup {path:?} for controller {unknown:?}"),
                reason: "the container has no cgroup for that controller".to_owned(),
            });
        }
        for location in &self.locations {
            let chosen = only.as_ref().is_none_or(|names| names.iter().any(|name| location.has(name)));
            let dir = if chosen { location.dir.join(&inner) } else { location.dir.clone() };
            if location.version == Version::V2 && inner.as_os_str().is_empty() {
                self.add_to_v2(location, pid)?;
                continue;
            }
            match tree::attach(Dir::new(&dir), pid) {
                Err(error) if self.rootless && error.is_permission() => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Adds a process to a v2 cgroup.
    ///
    /// If the container has enabled controllers for its sub-cgroups, the kernel rejects new
    /// processes in the container's top cgroup with EBUSY. The new process is then placed in the
    /// same sub-cgroup as the container process with the lowest pid.
    fn add_to_v2(&self, location: &Location, pid: i32) -> Result<(), CgroupError> {
        match tree::attach(Dir::new(&location.dir), pid) {
            Err(error) if matches!(error.errno(), Some(libc::EBUSY | libc::EOPNOTSUPP)) => {
                let first = tree::pids(&location.dir, true)?.into_iter().find(|pid| *pid > 0);
                let Some(dir) = first.and_then(|first| v2_place_of(&location.mount, first)) else { return Err(error) };
                if !dir.starts_with(&location.dir) {
                    return Err(error);
                }
                tree::attach(Dir::new(&dir), pid)
            }
            Err(error) if self.rootless && error.is_permission() => Ok(()),
            result => result,
        }
    }
}

/// Fails if an existing cgroup contains processes or is frozen. runc makes the same check before it
/// reuses a cgroup.
fn ensure_unused(location: &Location) -> Result<(), CgroupError> {
    if !location.dir.exists() {
        return Ok(());
    }
    let count = tree::pids(&location.dir, true)?.len();
    if count > 0 {
        return Err(CgroupError::NotEmpty { path: location.dir.clone(), count });
    }
    let dir = Dir::new(&location.dir);
    let frozen = match location.version {
        Version::V1 => location.has("freezer") && freezer::is_frozen_v1(dir)?,
        Version::V2 => freezer::is_frozen_v2(dir)?,
    };
    if frozen { Err(CgroupError::Frozen { path: location.dir.clone() }) } else { Ok(()) }
}

/// Enables all controllers for the children of `parent`. Write failures are ignored, because the
/// container may not need the controller. If it does, setting the limit fails later.
fn enable_controllers(location: &Location, parent: &Path) -> Result<(), CgroupError> {
    let missing = |dir: Dir<'_>| -> Result<Vec<&str>, CgroupError> {
        let enabled = dir.read_if("cgroup.subtree_control")?.unwrap_or_default();
        let enabled: Vec<&str> = enabled.split_ascii_whitespace().collect();
        Ok(location.controllers.iter().map(String::as_str).filter(|name| !enabled.contains(name)).collect())
    };
    if missing(Dir::new(parent))?.is_empty() {
        return Ok(());
    }
    let mut chain: Vec<&Path> = parent.ancestors().take_while(|dir| dir.starts_with(&location.mount)).collect();
    chain.reverse();
    for path in chain {
        let dir = Dir::new(path);
        let names = missing(dir)?;
        if names.is_empty() {
            continue;
        }
        let all: Vec<String> = names.iter().map(|name| format!("+{name}")).collect();
        if dir.write("cgroup.subtree_control", &all.join(" ")).is_err() {
            for one in &all {
                let _ = dir.write("cgroup.subtree_control", one);
            }
        }
    }
    Ok(())
}

/// Changes `cgroup.type` to "threaded" if it is "domain invalid". A new child of a threaded cgroup
/// starts as "domain invalid" and cannot hold processes until it is changed.
fn settle_type(location: &Location) -> Result<(), CgroupError> {
    let dir = Dir::new(&location.dir);
    match dir.read_if("cgroup.type")?.as_deref() {
        Some("domain invalid") => dir.write("cgroup.type", "threaded"),
        _ => Ok(()),
    }
}

/// Delegates the cgroup to `owner` by chowning the directory and the files listed in
/// `/sys/kernel/cgroup/delegate`. See cgroups(7).
fn delegate(location: &Location, owner: u32) -> Result<(), CgroupError> {
    let listed = std::fs::read_to_string("/sys/kernel/cgroup/delegate");
    let listed = listed.as_deref().unwrap_or("cgroup.procs\ncgroup.subtree_control\ncgroup.threads\n");
    let chown = |path: PathBuf| match nix::unistd::chown(&path, Some(owner.into()), None) {
        Ok(()) | Err(nix::errno::Errno::ENOENT) => Ok(()),
        Err(errno) => Err(CgroupError::Write { path, value: format!("owner {owner}"), cause: errno.into() }),
    };
    chown(location.dir.clone())?;
    for name in listed.lines().filter(|name| !name.is_empty() && !name.contains('/')) {
        chown(location.dir.join(name))?;
    }
    Ok(())
}

fn v2_place_of(mount: &Path, pid: i32) -> Option<PathBuf> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let path = text.lines().find_map(|line| line.strip_prefix("0::"))?;
    Some(layout::below(mount, Path::new(path)))
}

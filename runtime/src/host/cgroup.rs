//! Management of a container's cgroup: creation, limits, freezing, statistics and removal.
//!
//! A [`Cgroup`] holds one directory ([`Location`]) for each mounted hierarchy, so v1, hybrid and v2
//! hosts share the same code. With the systemd cgroup manager, it also holds the container's
//! systemd unit. [`CgroupState`] is the part stored in `state.json`.
//!
//! This module never adopts a cgroup that contains processes, never removes a cgroup it did not
//! create, and never waits without a deadline.

mod controller;
mod dir;
mod error;
#[cfg(test)]
mod fixture;
mod layout;
mod limit;
mod make;
mod members;
pub mod oom;
mod place;
pub mod resctrl;
pub mod stats;
mod systemd;
mod tree;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use oci::spec::LinuxResources;

pub use error::{BusError, CgroupError};
pub use layout::{CgroupMount, Hierarchy, Layout, Mode, Version};
pub use make::{Entry, TaskFiles};
pub use place::Location;
pub use systemd::Unit;

/// Maximum time to keep retrying the removal of a cgroup. Removal fails until the kernel has
/// finished cleaning up the cgroup's exited processes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// The current format version of [`CgroupState`].
const STATE_VERSION: u32 = 1;

/// The component that creates cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manager {
    /// The runtime creates them directly in the cgroup file system.
    #[default]
    Cgroupfs,
    /// systemd creates them as transient scopes.
    Systemd,
    /// No cgroup is created. The container stays in the caller's cgroup.
    Disabled,
}

/// The parameters for creating a container's cgroup.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub cgroups_path: Option<&'a str>,
    pub id: &'a str,
    pub manager: Manager,
    /// If true, lack of permission to create the cgroup is not an error, unless the configuration
    /// sets `cgroupsPath` or a resource limit.
    pub rootless: bool,
    pub resources: Option<&'a LinuxResources>,
    /// The annotations from `config.json`. Those named `org.systemd.property.NAME` set properties
    /// of the container's systemd unit.
    pub annotations: &'a [(String, String)],
    /// The host uid to make the owner of the cgroup v2 directory, so that the container can manage
    /// its own sub-cgroups. `None` leaves the owner unchanged.
    pub owner: Option<u32>,
}

/// A container's cgroup.
#[derive(Debug, Clone)]
pub struct Cgroup {
    manager: Manager,
    locations: Vec<Location>,
    unit: Option<Unit>,
    rootless: bool,
    path_given: bool,
    owner: Option<u32>,
}

/// The cgroup data stored in `state.json`. `docs/internals/formats.md` lists the format version.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct CgroupState {
    version: u32,
    manager: Manager,
    #[serde(rename = "homes")]
    locations: Vec<Location>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unit: Option<Unit>,
    #[serde(default)]
    rootless: bool,
    #[serde(default)]
    path_given: bool,
}

impl CgroupState {
    /// Returns `true` if `self` and `other` use the same cgroup directory in at least one
    /// hierarchy.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.locations.iter().any(|location| other.locations.iter().any(|theirs| theirs.dir == location.dir))
    }
}

/// Returns `true` if `/sys/fs/cgroup` is itself a cgroup2 mount, as it is on hosts that use only
/// cgroup v2.
pub fn is_v2_alone() -> bool {
    let found = nix::sys::statfs::statfs("/sys/fs/cgroup");
    found.is_ok_and(|found| found.filesystem_type() == nix::sys::statfs::CGROUP2_SUPER_MAGIC)
}

impl Cgroup {
    /// Computes the cgroup's paths without creating anything. For a rootless container under
    /// systemd, this makes a D-Bus call to find the cgroup of the user's systemd instance.
    pub fn plan(request: &Request<'_>, layout: &Layout) -> Result<Self, CgroupError> {
        let path_given = request.cgroups_path.is_some_and(|path| !path.is_empty());
        let (locations, unit) = match request.manager {
            Manager::Disabled => (Vec::new(), None),
            // If no cgroup hierarchy is mounted, run a rootless container without a cgroup instead
            // of failing. This does not apply if the configuration sets `cgroupsPath`.
            Manager::Cgroupfs if layout.mode() == Mode::Absent && request.rootless && !path_given => (Vec::new(), None),
            _ if layout.mode() == Mode::Absent => return Err(CgroupError::NoHierarchy),
            Manager::Cgroupfs => {
                let path = place::CgroupsPath::parse(request.cgroups_path, request.id)?;
                (place::locations(layout, &path), None)
            }
            Manager::Systemd => {
                let unit = Unit::plan(request)?;
                (place::unit_locations(layout, &unit.path()?), Some(unit))
            }
        };
        Ok(Self {
            manager: request.manager,
            locations,
            unit,
            rootless: request.rootless,
            path_given,
            owner: request.owner,
        })
    }

    /// Opens the cgroup of a container from its saved state.
    pub fn open(state: &CgroupState) -> Result<Self, CgroupError> {
        if state.version > STATE_VERSION {
            return Err(CgroupError::StateVersion { found: state.version, supported: STATE_VERSION });
        }
        Ok(Self {
            manager: state.manager,
            locations: state.locations.clone(),
            unit: state.unit.clone(),
            rootless: state.rootless,
            path_given: state.path_given,
            owner: None,
        })
    }

    /// Returns the state to store in `state.json`.
    pub fn state(&self) -> CgroupState {
        CgroupState {
            version: STATE_VERSION,
            manager: self.manager,
            locations: self.locations.clone(),
            unit: self.unit.clone(),
            rootless: self.rootless,
            path_given: self.path_given,
        }
    }

    /// Returns the cgroup data to write to `state.json` before calling [`Self::create`].
    ///
    /// Directories that do not exist yet are already marked as created by the runtime. If the
    /// runtime crashes right after creating them, a later `delete` therefore still removes them.
    pub fn planned_state(&mut self) -> CgroupState {
        for location in &mut self.locations {
            location.made = nix::sys::stat::stat(&location.dir).is_err();
        }
        self.state()
    }

    /// Returns the container's cgroup directory in each mounted hierarchy, in the order in which a
    /// process is added to them.
    pub fn locations(&self) -> &[Location] {
        &self.locations
    }

    /// Returns the directory that provides `controller`, if any.
    pub fn location_of(&self, controller: &str) -> Option<&Location> {
        self.locations.iter().find(|location| location.has(controller))
    }

    /// Returns `true` if the cgroup consists of a single v2 directory.
    pub fn is_pure_v2(&self) -> bool {
        matches!(self.locations.as_slice(), [Location { version: Version::V2, .. }])
    }

    /// Stops the systemd unit and removes the directories created for the container. Continues
    /// after a failure and returns the first error.
    pub fn delete(&self) -> Result<(), CgroupError> {
        let mut first = Ok(());
        let mut keep = |result: Result<(), CgroupError>| {
            if first.is_ok() {
                first = result;
            }
        };
        let started = self.unit.as_ref().filter(|unit| unit.is_started());
        if let Some(unit) = started {
            keep(unit.stop());
        }
        let deadline = Instant::now() + DELETE_TIMEOUT;
        for location in self.locations.iter().filter(|location| location.made || started.is_some()) {
            keep(tree::remove(&location.dir, deadline));
        }
        first
    }

    /// Returns each controller's directory, like `cgroup_paths` in runc's `state.json`. The key of
    /// the unified hierarchy is `""`.
    pub fn paths(&self) -> Vec<(String, PathBuf)> {
        let mut paths = Vec::new();
        for location in &self.locations {
            match location.version {
                Version::V1 => {
                    paths.extend(location.controllers.iter().map(|name| (name.clone(), location.dir.clone())))
                }
                Version::V2 => paths.push((String::new(), location.dir.clone())),
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests;

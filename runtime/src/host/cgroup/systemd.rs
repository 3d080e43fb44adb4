//! The systemd cgroup manager, which runs a container as a transient scope ([`Unit`]) controlled
//! over D-Bus.
//!
//! `cgroupsPath` has the form `slice:prefix:name`, and `org.systemd.property.NAME` annotations set
//! unit properties. Limits are written to the cgroup files and also set as properties, so that a
//! systemd reload does not undo them. Every D-Bus call has a deadline.
//!
//! See org.freedesktop.systemd1(5) and systemd.resource-control(5).

mod bus;
mod properties;
#[cfg(test)]
mod tests;
mod wire;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use oci::spec::LinuxResources;

use super::Request;
use super::error::{BusError, CgroupError};
use super::place::refused;
use bus::Bus;
use wire::{Value, Writer};

/// Timeout for a systemd job, equal to runc's.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

/// The unit name prefix used when `cgroupsPath` is not set.
const PREFIX: &str = "shoal";

const SYSTEMD: &str = "org.freedesktop.systemd1";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";

/// The systemd unit that owns a container's cgroup.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Unit {
    /// The unit name, such as `shoal-ID.scope`.
    pub name: String,
    /// The parent slice, such as `machine.slice`.
    pub slice: String,
    /// True if the unit belongs to the user's systemd instance.
    pub user: bool,
    /// True once systemd has started the unit for this container. While this is false, the runtime
    /// must not stop the unit, because a running unit with this name would belong to someone else.
    started: bool,
    /// The resource limits to set when the unit is started. They are not saved in `state.json`, so
    /// this field is empty in later runtime invocations.
    #[serde(skip)]
    resources: LinuxResources,
    #[serde(skip)]
    extra: Vec<(String, Value)>,
}

impl Unit {
    pub(super) fn plan(request: &Request<'_>) -> Result<Self, CgroupError> {
        let user = request.rootless;
        let default = if user { "user.slice" } else { "system.slice" };
        let text = request.cgroups_path.filter(|text| !text.is_empty());
        let parts: Vec<&str> = text.map_or_else(|| vec!["", PREFIX, request.id], |text| text.split(':').collect());
        let [slice, prefix, name] = parts.as_slice() else {
            let text = text.unwrap_or_default();
            return Err(refused(text, "expected the format slice:prefix:name for systemd cgroups"));
        };
        let name = if name.ends_with(".slice") { (*name).to_owned() } else { format!("{prefix}-{name}.scope") };
        if name.contains(['/', '\0', '\n']) || name.len() > 255 {
            return Err(refused(&name, "not a valid unit name"));
        }
        let slice = if slice.is_empty() { default } else { slice };
        expand_slice(slice)?;
        Ok(Self {
            name,
            slice: slice.to_owned(),
            user,
            started: false,
            resources: request.resources.cloned().unwrap_or_default(),
            extra: properties::from_annotations(request.annotations)?,
        })
    }

    /// Returns `true` if systemd started this unit for the container.
    pub(super) fn is_started(&self) -> bool {
        self.started
    }

    /// Returns the unit's cgroup path within a hierarchy. User units are nested in the cgroup of
    /// the user's systemd instance.
    pub(super) fn path(&self) -> Result<PathBuf, CgroupError> {
        let inner = expand_slice(&self.slice)?.join(&self.name);
        if !self.user {
            return Ok(inner);
        }
        let own = Bus::connect(true)?.property(MANAGER, "ControlGroup")?;
        Ok(super::layout::below(Path::new(&own), &inner))
    }

    /// Asks systemd to start the container's scope unit with process `pid` in it, and waits until
    /// the unit has started.
    pub(super) fn start(&mut self, pid: i32, v2: bool) -> Result<(), CgroupError> {
        let mut bus = Bus::connect(self.user)?;
        let version = bus.version()?;
        let mut all = properties::scope(&self.name, &self.slice, pid, v2);
        all.extend(properties::devices(&self.resources)?);
        all.extend(properties::limits(&self.resources, v2, version)?);
        all.extend(self.extra.iter().cloned());
        let deadline = Instant::now() + JOB_TIMEOUT;
        for attempt in 0..2 {
            match self.start_once(&mut bus, &all, deadline) {
                // systemd keeps a failed unit loaded, so an earlier container may still occupy this
                // unit name. Clear the unit's failed state and retry once.
                Err(BusError::Refused { name, .. }) if name.ends_with("UnitExists") && attempt == 0 => {
                    let _ = self.reset(&mut bus);
                }
                result => {
                    result?;
                    self.started = true;
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn start_once(&self, bus: &mut Bus, all: &[(String, Value)], deadline: Instant) -> Result<(), BusError> {
        let mut body = Writer::default();
        body.string(&self.name);
        body.string("replace");
        body.properties(all);
        // Pass an empty list of auxiliary units as the last argument of `StartTransientUnit`. 8 is
        // the D-Bus alignment of the list's elements.
        body.empty_array(8);
        bus.job("StartTransientUnit", "ssa(sv)a(sa(sv))", body, &self.name, deadline)
    }

    /// Updates the resource properties of a running unit.
    pub(super) fn set_properties(&self, resources: &LinuxResources, v2: bool) -> Result<(), CgroupError> {
        let mut bus = Bus::connect(self.user)?;
        let version = bus.version()?;
        let limits = properties::limits(resources, v2, version)?;
        if limits.is_empty() {
            return Ok(());
        }
        let mut body = Writer::default();
        body.string(&self.name);
        // Set the `runtime` argument of `SetUnitProperties`, so that systemd does not persist the
        // change across reboots.
        body.boolean(true);
        body.properties(&limits);
        bus.call(SYSTEMD, "/org/freedesktop/systemd1", MANAGER, "SetUnitProperties", "sba(sv)", body)?;
        Ok(())
    }

    /// Stops the unit. Succeeds if it no longer exists.
    pub(super) fn stop(&self) -> Result<(), CgroupError> {
        let mut bus = Bus::connect(self.user)?;
        let mut body = Writer::default();
        body.string(&self.name);
        body.string("replace");
        let result = bus.job("StopUnit", "ss", body, &self.name, Instant::now() + JOB_TIMEOUT);
        let _ = self.reset(&mut bus);
        match result {
            Err(BusError::Refused { name, .. }) if name.ends_with("NoSuchUnit") => Ok(()),
            result => Ok(result?),
        }
    }

    fn reset(&self, bus: &mut Bus) -> Result<(), BusError> {
        let mut body = Writer::default();
        body.string(&self.name);
        bus.call(SYSTEMD, "/org/freedesktop/systemd1", MANAGER, "ResetFailedUnit", "s", body).map(drop)
    }
}

/// Expands a slice name to its path: `a-b.slice` becomes `/a.slice/a-b.slice`. See
/// systemd.slice(5).
fn expand_slice(slice: &str) -> Result<PathBuf, CgroupError> {
    let bad = || refused(slice, "not a valid slice name");
    let name = slice.strip_suffix(".slice").filter(|name| !name.is_empty() && !slice.contains('/')).ok_or_else(bad)?;
    let mut path = PathBuf::from("/");
    if name == "-" {
        return Ok(path);
    }
    let mut prefix = String::new();
    for part in name.split('-') {
        if part.is_empty() {
            return Err(bad());
        }
        prefix.push_str(part);
        path = path.join(format!("{prefix}.slice"));
        prefix.push('-');
    }
    Ok(path)
}

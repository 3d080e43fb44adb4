//! Lists, freezes, signals and kills the processes in a [`Cgroup`]. Every wait has a deadline.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::controller::freezer;
use super::dir::Dir;
use super::layout::Version;
use super::place::Location;
use super::systemd::Unit;
use super::{Cgroup, CgroupError, tree};
use crate::host::sys::clone::{pidfd_open, pidfd_send_signal};

/// Timeout for all processes of a cgroup to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

impl Cgroup {
    /// Freezes all processes, including those in sub-cgroups.
    pub fn freeze(&self) -> Result<(), CgroupError> {
        match self.freezer_location()? {
            (Version::V1, dir) => freezer::freeze_v1(dir),
            (Version::V2, dir) => freezer::freeze_v2(dir),
        }
    }

    /// Thaws all processes.
    pub fn thaw(&self) -> Result<(), CgroupError> {
        match self.freezer_location()? {
            (Version::V1, dir) => freezer::thaw_v1(dir),
            (Version::V2, dir) => freezer::thaw_v2(dir),
        }
    }

    /// Returns `true` if the cgroup is frozen. Returns `false` if it no longer exists or has no
    /// freezer.
    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        match self.freezer_location() {
            Ok((Version::V1, dir)) => freezer::is_frozen_v1(dir),
            Ok((Version::V2, dir)) => freezer::is_frozen_v2(dir),
            Err(_) => Ok(false),
        }
    }

    fn freezer_location(&self) -> Result<(Version, Dir<'_>), CgroupError> {
        let v1 = self.locations.iter().find(|location| location.version == Version::V1 && location.has("freezer"));
        let v2 = || self.locations.iter().find(|location| location.version == Version::V2);
        match v1.or_else(v2) {
            Some(location) => Ok((location.version, Dir::new(&location.dir))),
            None => Err(CgroupError::Unavailable {
                what: "the freezer state".to_owned(),
                reason: "the container is not in a cgroup that can be frozen".to_owned(),
            }),
        }
    }

    /// Returns the cgroup directory whose `cgroup.procs` file is read to list the container's
    /// processes. A v1 hierarchy is preferred over the v2 one.
    fn pid_list_location(&self) -> Option<&Location> {
        let by_name =
            |name: &str| self.locations.iter().find(|location| location.version == Version::V1 && location.has(name));
        let v2 = || self.locations.iter().find(|location| location.version == Version::V2);
        ["devices", "freezer", "pids", "memory", "cpu", "name=systemd"].into_iter().find_map(by_name).or_else(v2)
    }

    /// Returns the pids in the cgroup, including those in sub-cgroups if `recursive` is set.
    pub fn pids(&self, recursive: bool) -> Result<Vec<i32>, CgroupError> {
        match self.pid_list_location() {
            Some(location) => tree::pids(&location.dir, recursive),
            None => Ok(Vec::new()),
        }
    }

    /// Returns `true` if the cgroup was created for this container, directly or through systemd.
    ///
    /// Only then do all its processes belong to the container. A pre-existing cgroup may be in use
    /// by others.
    pub fn is_ours(&self) -> bool {
        self.unit.as_ref().is_some_and(Unit::is_started)
            || self.pid_list_location().is_some_and(|location| location.made)
    }

    /// Returns `true` if the cgroup directory exists.
    pub fn exists(&self) -> bool {
        self.pid_list_location().is_some_and(|location| location.dir.exists())
    }

    /// Sends a signal to every process in the cgroup. The cgroup is frozen while the signals are
    /// sent, so that no process can fork a child that would be missed.
    ///
    /// A cgroup that was already frozen stays frozen, unless it has to be thawed for SIGKILL to
    /// take effect.
    pub fn signal_all(&self, signal: i32) -> Result<(), CgroupError> {
        if signal == libc::SIGKILL && self.kill_file()? {
            return Ok(());
        }
        let was_frozen = self.is_frozen().unwrap_or(false);
        let froze = !was_frozen && self.freeze().is_ok();
        let result = self.signal_each(signal);
        if froze || (was_frozen && signal == libc::SIGKILL) {
            match self.thaw() {
                Err(error) if error.is_missing() => {}
                other => other?,
            }
        }
        result
    }

    /// Sends `signal` to each process in the cgroup. Uses `pidfd_send_signal` because the `kill`
    /// function of the `nix` crate does not accept real-time signals.
    fn signal_each(&self, signal: i32) -> Result<(), CgroupError> {
        for pid in self.pids(true)?.into_iter().filter(|pid| *pid > 0) {
            match pidfd_open(pid).and_then(|process| pidfd_send_signal(process.as_fd(), signal)) {
                Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
                Err(errno) => {
                    return Err(CgroupError::Unavailable {
                        what: format!("signal {signal} to process {pid}"),
                        reason: errno.to_string(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Kills all processes, even frozen ones, through `cgroup.kill` (Linux 5.14+). Returns `false`
    /// if that file is unavailable.
    fn kill_file(&self) -> Result<bool, CgroupError> {
        if !self.is_pure_v2() {
            return Ok(false);
        }
        let Some(location) = self.locations.first() else { return Ok(false) };
        match Dir::new(&location.dir).write("cgroup.kill", "1") {
            Ok(()) => Ok(true),
            Err(error) if error.is_missing() => Ok(!location.dir.exists()),
            Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Kills every process and waits until they are gone, at most ten seconds.
    pub fn kill_all(&self) -> Result<(), CgroupError> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            self.signal_all(libc::SIGKILL)?;
            if let Some(location) = self.locations.first().filter(|location| self.is_pure_v2() && location.dir.exists())
            {
                let _ = freezer::wait_event(Dir::new(&location.dir), "populated", 0, 200);
            }
            let pids = self.pids(true)?;
            if pids.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let ms = u64::try_from(KILL_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
                return Err(CgroupError::Timeout { what: format!("killing {} process(es)", pids.len()), ms });
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

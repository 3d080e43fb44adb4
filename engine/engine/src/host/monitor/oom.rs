//! Detects OOM kills in a container without periodic polling, using an eventfd on cgroup v1 and
//! inotify on v2.

use crate::host::cgroup;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// On cgroup v1, a notification comes before the kill, and reaches every cgroup below the full one.
/// The counter of kills is therefore read again after this time, which doubles each time.
const RECHECK_MIN: Duration = Duration::from_millis(10);
/// The kernel logs a report before it kills, which can take seconds on a serial console.
const RECHECK_MAX: Duration = Duration::from_secs(10);

/// A watcher for OOM kills in one cgroup.
#[derive(Debug)]
pub(super) struct Oom {
    signal: OwnedFd,
    /// On cgroup v1, the notifications of the parent, such as a project's cgroup.
    parent: Option<OwnedFd>,
    /// The number of the parent's notifications that have not reached `signal` yet.
    inherited: u64,
    /// The time of the last notification, and the time after it at which the counter is read next.
    recheck: Option<(Instant, Duration)>,
    /// The last value of the counter of kills.
    kills: u64,
    /// True while a kill that was reported from its notification may still raise the counter.
    is_announced: bool,
}

impl Oom {
    /// Starts watching the cgroup at `path` for OOM kills. Returns `None` if it has no memory
    /// controller.
    pub(super) fn watch(path: &str) -> Option<Self> {
        let folder = cgroup::folder("memory", path);
        let v1 = |folder: &Path| -> io::Result<OwnedFd> {
            let control = File::open(folder.join("memory.oom_control"))?;
            let signal = kernel::descriptor::event_counter()?;
            let order = format!("{} {}", signal.as_raw_fd(), control.as_raw_fd());
            fs::write(folder.join("cgroup.event_control"), order)?;
            Ok(signal)
        };
        let v2 = || kernel::descriptor::watch(&folder.join("memory.events"), libc::IN_MODIFY);
        let parent = folder.parent().and_then(|parent| v1(parent).ok());
        Some(Self {
            signal: v1(&folder).or_else(|_| v2()).ok()?,
            parent,
            inherited: 0,
            recheck: None,
            kills: 0,
            is_announced: false,
        })
    }

    /// Returns the time at which to call [`Self::happened`] without a notification.
    pub(super) fn due(&self) -> Option<Instant> {
        self.recheck.map(|(notified, delay)| notified + delay)
    }

    /// Returns true if an OOM kill occurred since the last call. Set `woken` to true if `poll`
    /// reported this watcher's file descriptor as readable.
    pub(super) fn happened(&mut self, path: &str, woken: bool) -> bool {
        let is_full = woken && self.read_notifications();
        let later = self.recheck.map(|(at, delay)| (at, 2 * delay)).filter(|(_, delay)| *delay <= RECHECK_MAX);
        self.recheck = if woken && self.parent.is_some() { Some((Instant::now(), RECHECK_MIN)) } else { later };
        let kills = cgroup::oom_kills(path);
        let has_risen = kills > std::mem::replace(&mut self.kills, kills);
        let happened = (has_risen || is_full) && !self.is_announced;
        self.is_announced = (self.is_announced || is_full) && !has_risen && self.recheck.is_some();
        happened
    }

    /// Returns true if cgroup v1 has announced a kill because of this cgroup's own limit. Its
    /// counter misses the kills in child cgroups.
    fn read_notifications(&mut self) -> bool {
        let Some(parent) = &self.parent else {
            let mut buffer = [0u8; 1024];
            while nix::unistd::read(&self.signal, &mut buffer).is_ok_and(|count| count == buffer.len()) {}
            return false;
        };
        // The kernel notifies the parent first, so this order sees each inherited notification.
        let [own, of_parent] = [&self.signal, parent].map(|counter| {
            let mut count = [0; 8];
            nix::unistd::read(counter, &mut count).map_or(0, |_| u64::from_ne_bytes(count))
        });
        let inherited = self.inherited + of_parent;
        self.inherited = inherited.saturating_sub(own);
        own > inherited
    }
}

impl AsFd for Oom {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }
}

//! Detects OOM kills in a container without periodic polling, using an eventfd on cgroup v1 and
//! inotify on v2.

use crate::host::cgroup;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// A watcher for OOM kills in one cgroup.
#[derive(Debug)]
pub(super) struct Oom {
    signal: OwnedFd,
    /// True if a notification can arrive before the cgroup's `oom_kill` counter is incremented.
    /// This is the case on cgroup v1.
    early: bool,
    /// Number of kills already reported.
    reported: u64,
}

impl Oom {
    /// Starts watching the cgroup at `path` for OOM kills. Returns `None` if it has no memory
    /// controller.
    pub(super) fn watch(path: &str) -> Option<Self> {
        let folder = cgroup::folder("memory", path);
        let v1 = || -> io::Result<OwnedFd> {
            let control = File::open(folder.join("memory.oom_control"))?;
            let signal = kernel::descriptor::event_counter()?;
            let order = format!("{} {}", signal.as_raw_fd(), control.as_raw_fd());
            fs::write(folder.join("cgroup.event_control"), order)?;
            Ok(signal)
        };
        let v2 = || kernel::descriptor::watch(&folder.join("memory.events"), libc::IN_MODIFY);
        let (signal, early) = v1().map(|signal| (signal, true)).or_else(|_| v2().map(|signal| (signal, false))).ok()?;
        Some(Self { signal, early, reported: 0 })
    }

    /// Returns true if an OOM kill occurred since the last call. Set `woken` to true if `poll`
    /// reported this watcher's file descriptor as readable.
    pub(super) fn happened(&mut self, path: &str, woken: bool) -> bool {
        if woken {
            let mut buffer = [0u8; 1024];
            while nix::unistd::read(&self.signal, &mut buffer).is_ok_and(|count| count == buffer.len()) {}
        }
        let kills = cgroup::oom_kills(path);
        let happened = kills > self.reported || (woken && self.early && kills == self.reported);
        self.reported = kills.max(self.reported + u64::from(happened));
        happened
    }
}

impl AsFd for Oom {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }
}

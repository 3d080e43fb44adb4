//! Liveness checks and signals that are safe against PID reuse, and OOM score adjustment.

use crate::host::file;
use crate::process::{ProcessId, is_exiting, parse_start, state};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

impl ProcessId {
    /// Returns the identity of the running process with this PID, if any.
    pub fn of(pid: i32) -> Option<Self> {
        start_time(pid).map(|start| Self { pid, start })
    }

    /// Returns the identity of the calling process.
    pub fn own() -> Self {
        let pid = i32::try_from(std::process::id()).expect("PIDs fit in 22 bits");
        Self::of(pid).unwrap_or(Self { pid, start: 0 })
    }

    /// Returns true while any thread of the process is running. A zombie counts as dead.
    pub fn alive(self) -> bool {
        self.pid > 0 && start_time(self.pid) == Some(self.start)
    }

    /// Returns true if the process has exited or is exiting. The init process of a PID namespace
    /// stays [alive](Self::alive) until all other processes in it have been reaped.
    pub fn is_ending(self) -> bool {
        let mut threads = fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten().flatten();
        threads.all(|thread| fs::read(thread.path().join("stat")).ok().is_none_or(|text| is_exiting(&text)))
            || !self.alive()
    }

    /// Returns true if the process is suspended by a signal or a tracer.
    pub fn is_stopped(self) -> bool {
        let Ok(text) = fs::read(format!("/proc/{}/stat", self.pid)) else { return false };
        parse_start(&text) == Some(self.start) && matches!(state(&text), Some(b"T" | b"t"))
    }

    /// Opens a pidfd for the process. Returns `None` if it has exited.
    pub fn open(self) -> Option<OwnedFd> {
        let handle = kernel::process::pidfd_open(self.pid).ok()?;
        self.alive().then_some(handle)
    }

    /// Kills the process if it is alive, and waits up to `timeout` for it to exit.
    pub fn end(self, timeout: Duration) {
        self.signal(libc::SIGKILL).ok();
        let deadline = Instant::now() + timeout;
        while self.alive() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends a signal to the process. Fails with `ESRCH` if it has exited.
    pub fn signal(self, signal: i32) -> io::Result<()> {
        let handle = self.open().ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))?;
        kernel::process::pidfd_send_signal(handle.as_fd(), signal)
    }
}

/// The `oom_score_adj` of monitor processes, so that the OOM killer picks them last. It is not
/// -1000, because the kernel must still be able to kill a monitor that leaks memory.
pub const MONITOR_OOM_SCORE: i32 = -999;
/// The `oom_score_adj` of the shoal daemon that runs on each cluster node. dockerd uses the same
/// value.
pub const NODE_OOM_SCORE: i32 = -500;
/// See `proc_pid_oom_score_adj(5)`.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

/// Lowers this process's `oom_score_adj` to `score` if permitted. Child processes inherit the
/// value.
pub fn protect_from_oom(score: i32) {
    // Try the requested score first and then 0, and stop at the first that can be written. A
    // negative score usually needs CAP_SYS_RESOURCE. The score is never raised.
    let own = own_oom_score();
    let _ = [score, 0].iter().find(|score| own > **score && fs::write(OOM_SCORE, score.to_string()).is_ok());
}

/// Returns the default `oom_score_adj` for containers, which is 0 as in docker. Returns `None` if
/// this process has a higher score and may not lower it; the container then inherits that score.
pub fn default_oom_score() -> Option<i32> {
    let own = own_oom_score();
    if own > 0 {
        fs::write(OOM_SCORE, "0").ok()?;
        // The write above only tested whether we may lower the score. Restore the original value;
        // raising the score needs no privilege.
        fs::write(OOM_SCORE, own.to_string()).ok();
    }
    Some(0)
}

fn own_oom_score() -> i32 {
    fs::read_to_string(OOM_SCORE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Returns the start time from `/proc/PID/stat`, or `None` if the process has exited.
fn start_time(pid: i32) -> Option<u64> {
    let text = file::read(format!("/proc/{pid}/stat").as_ref(), file::DOCUMENT_BYTES_MAX).ok()?;
    parse_start(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_alive_and_a_wrong_start_is_another_process() {
        let own = ProcessId::own();
        assert!(own.alive());
        assert!(!ProcessId { start: own.start + 1, ..own }.alive());
    }
}

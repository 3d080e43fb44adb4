//! Identifies a process by its PID and start time, because a PID alone can be reused.

use super::{pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// A process identity that is safe against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProcessId {
    /// The PID in the host's PID namespace; 0 means none.
    pub pid: i32,
    /// The start time in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start: u64,
}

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

    /// Returns true while any thread of the process is running. A zombie counts as dead. A
    /// process whose state cannot be read, as without a free file descriptor, counts as alive.
    pub fn alive(self) -> bool {
        self.pid > 0 && self.is_alive_by(read_stat(self.pid))
    }

    fn is_alive_by(self, stat: io::Result<Vec<u8>>) -> bool {
        stat.map_or_else(|error| !is_gone(&error), |text| parse_start(&text) == Some(self.start))
    }

    /// Returns true if the process has exited or is exiting. The init process of a PID namespace
    /// stays [alive](Self::alive) until all other processes in it have been reaped.
    pub fn is_ending(self) -> bool {
        let ends = |thread: fs::DirEntry| {
            fs::read(thread.path().join("stat")).map_or_else(|error| is_gone(&error), |text| is_exiting(&text))
        };
        fs::read_dir(format!("/proc/{}/task", self.pid)).is_ok_and(|threads| threads.flatten().all(ends))
            || !self.alive()
    }

    /// Returns true if the process is suspended by a signal or a tracer.
    pub fn is_stopped(self) -> bool {
        let Ok(text) = fs::read(format!("/proc/{}/stat", self.pid)) else { return false };
        parse_start(&text) == Some(self.start) && matches!(state(&text), Some(b"T" | b"t"))
    }

    /// Opens a pidfd for the process. Returns `None` if it has exited.
    pub fn open(self) -> Option<OwnedFd> {
        let handle = pidfd_open(self.pid).ok()?;
        // Without the start time, the handle could be that of another process.
        (start_time(self.pid) == Some(self.start)).then_some(handle)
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
        pidfd_send_signal(handle.as_fd(), signal)
    }
}

/// Returns the start time from `/proc/PID/stat`, or `None` if the process has exited.
fn start_time(pid: i32) -> Option<u64> {
    parse_start(&read_stat(pid).ok()?)
}

fn read_stat(pid: i32) -> io::Result<Vec<u8>> {
    fs::read(format!("/proc/{pid}/stat"))
}

/// Returns true unless the read of a file in `/proc/PID` has failed for lack of resources. A
/// process that is hidden from this user is another one than the user has started.
fn is_gone(error: &io::Error) -> bool {
    !matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

/// Returns the process state, field 3 of `/proc/PID/stat`.
fn state(text: &[u8]) -> Option<&[u8]> {
    let after = text.iter().rposition(|&byte| byte == b')')? + 2;
    text.get(after..)?.split(|&byte| byte == b' ').next()
}

/// Parses the start time from `/proc/PID/stat`. Returns `None` if the process has exited.
///
/// Fields are counted from the last `)`, because the name may contain spaces and parentheses. A
/// process shows as a zombie once its main thread exits, but counts as alive while it has other
/// threads (field 20).
fn parse_start(text: &[u8]) -> Option<u64> {
    let after = text.iter().rposition(|&byte| byte == b')')? + 2;
    let mut fields = text.get(after..)?.split(|&byte| byte == b' ');
    let has_ended = matches!(fields.next()?, b"Z" | b"X");
    let mut number = |skipped| std::str::from_utf8(fields.nth(skipped)?).ok()?.parse::<u64>().ok();
    let threads = number(16)?;
    let start = number(1)?;
    (!has_ended || threads > 1).then_some(start)
}

/// Returns true if `/proc/PID/stat` describes a thread that is exiting or has been killed.
pub fn is_exiting(text: &[u8]) -> bool {
    /// `PF_EXITING` and `PF_SIGNALED` in the flags, which are field 9.
    const EXITING: u64 = 0x404;
    /// SIGKILL in the pending signals, which are field 31.
    const KILLED: u64 = 1 << 8;
    let text = String::from_utf8_lossy(text);
    let field = |number: usize| text.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse::<u64>().ok();
    field(9).is_some_and(|flags| flags & EXITING != 0) || field(31).is_some_and(|pending| pending & KILLED != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_is_found_behind_any_process_name() {
        let line = b"7 (a) b (c) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 10 11";
        assert_eq!(parse_start(line), Some(4242));
        assert_eq!(parse_start(b"7 (x) Z 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 10"), None);
        assert_eq!(parse_start(b"7 (x) Z 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 9 0 4242 10"), Some(4242));
        assert_eq!(parse_start(b"garbage"), None);
        assert_eq!(state(line), Some(&b"S"[..]));
        assert_eq!(state(b"7 (x) T 1"), Some(&b"T"[..]));
    }

    #[test]
    fn a_process_is_not_dead_for_lack_of_a_file_descriptor() {
        let is_alive = |errno| ProcessId::own().is_alive_by(Err(io::Error::from_raw_os_error(errno)));
        assert_eq!([libc::EMFILE, libc::ENOENT, libc::ESRCH].map(is_alive), [true, false, false]);
    }

    #[test]
    fn this_process_is_alive_and_a_wrong_start_is_another_process() {
        let own = ProcessId::own();
        assert!(own.alive());
        assert!(!ProcessId { start: own.start + 1, ..own }.alive());
    }
}

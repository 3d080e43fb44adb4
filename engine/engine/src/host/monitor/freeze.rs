//! The freeze guard, a process that keeps one container frozen for a capture.
//!
//! The guard thaws the container when the capture asks for it, when the capturing process dies, or
//! at a deadline. The monitor cannot do this alone: it may be dead, older than this program, or
//! waiting for the disk. If the guard itself is killed, the monitor and the capture both thaw.
//!
//! The guard shares the container's lock, which keeps `pause` and other captures away. It releases
//! the lock after the thaw, so that a capture that hangs blocks no command.

use super::client::Client;
use crate::host::cgroup::freezer::Freezer;
use crate::host::process::{MONITOR_OOM_SCORE, protect_from_oom};
use crate::monitor::protocol::Request;
use kernel::deadline::{Alarm, lock_memory};
use kernel::time::since_boot;
use nix::poll::PollFlags;
use nix::sys::signal::SigSet;
use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The `shoal-monitor` subcommand that runs [`main`].
pub const VERB: &str = "freeze";
/// The guard's name in the list of processes. `pkill shoal` does not match it.
const NAME: &CStr = c"freeze-guard";
/// A file in the run directory of each container that has been captured.
const CAPTURED: &str = "captured";
/// The time that the monitor gets for an answer. The guard also works without one.
const MONITOR_PATIENCE: Duration = Duration::from_secs(1);
/// The interval at which the guard checks whether all processes have stopped.
const POLL: Duration = Duration::from_micros(500);
/// On cgroup v1, a fork can keep a freeze from completing. The guard starts over at this interval.
const START_OVER: Duration = Duration::from_secs(1);

/// Returns the arguments with which the runtime's `exec` waits for the end of a freeze, instead of
/// failing. They slow the runtime down, so only containers that are captured get them.
pub(crate) fn exec_arguments(run: &Path) -> Option<&'static str> {
    run.join(CAPTURED).exists().then_some("--ignore-paused")
}

/// A message of the guard, sent as one byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    /// The guard waits for the order to freeze.
    Ready,
    Frozen,
    /// The container stayed frozen until the capture released it.
    Held,
    /// The deadline has ended the freeze.
    Expired,
    /// Something else has thawed or ended the container, or has killed the guard.
    Broken,
}

/// The capture's handle on a guard. Dropping it thaws the container.
#[derive(Debug)]
pub(crate) struct Guard {
    process: Child,
    socket: UnixStream,
    /// For the case that the guard is killed. `None` if the user has paused the container.
    fallback: Option<Freezer>,
}

impl Guard {
    /// Starts the guard of the container with the run directory `run`, whose `lock` the caller
    /// holds. The guard of a paused container only watches that it stays frozen.
    pub(crate) fn spawn(
        monitor: &Path,
        run: &Path,
        lock: &File,
        cgroup: &str,
        limit: Duration,
        is_paused: bool,
    ) -> io::Result<Self> {
        let fallback = if is_paused { None } else { Some(Freezer::open(cgroup)?) };
        // Without the file, a health check during the freeze fails, which is no reason to give up.
        File::create(run.join(CAPTURED)).ok();
        let (socket, theirs) = UnixStream::pair()?;
        let process = Command::new(monitor)
            .arg0(NAME.to_string_lossy().as_ref())
            .args([VERB, cgroup, &limit.as_millis().to_string(), if is_paused { "watch" } else { "freeze" }])
            .current_dir(run)
            .stdin(OwnedFd::from(theirs))
            .stdout(lock.try_clone()?)
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Self { process, socket, fallback })
    }

    /// Orders the next step: the freeze after [`Report::Ready`], the thaw after [`Report::Frozen`].
    pub(crate) fn advance(&self) {
        // A guard that has exited has left its report in the socket.
        nix::sys::socket::send(
            std::os::fd::AsRawFd::as_raw_fd(&self.socket),
            b".",
            nix::sys::socket::MsgFlags::MSG_NOSIGNAL,
        )
        .ok();
    }

    pub(crate) fn report(&self) -> Report {
        let mut byte = [0];
        let known = [Report::Ready, Report::Frozen, Report::Held, Report::Expired];
        let read = (&self.socket).read_exact(&mut byte).ok();
        read.and_then(|()| known.into_iter().find(|report| *report as u8 == byte[0])).unwrap_or(Report::Broken)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.socket.shutdown(std::net::Shutdown::Both).ok();
        let was_killed = self.process.wait().is_ok_and(|status| status.code().is_none());
        if let Some(freezer) = self.fallback.as_ref().filter(|_| was_killed) {
            freezer.thaw().ok();
        }
    }
}

/// Runs the guard, in the container's run directory. Descriptor 0 is a socket connected to the
/// capture, and descriptor 1 the container's lock.
pub fn main(arguments: &[OsString]) -> io::Result<()> {
    let words: Vec<_> = arguments.iter().map(|word| word.to_string_lossy()).collect();
    let [cgroup, limit, mode] = &words[..] else { return Err(io::ErrorKind::InvalidInput.into()) };
    let limit = Duration::from_millis(limit.parse().map_err(io::Error::other)?);
    // Leave the capture's process group, so that Ctrl-C or Ctrl-Z cannot reach both.
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(NAME)?;
    SigSet::all().thread_block()?;
    protect_from_oom(MONITOR_OOM_SCORE);
    let capture = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let lock = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let duty = Duty { capture, alarm: Alarm::new()?, freezer: Freezer::open(cgroup)?, limit };
    // Without privileges on the host, RLIMIT_MEMLOCK may be smaller than this program.
    lock_memory().ok();
    let is_ours = mode == "freeze";
    let mut monitor = if is_ours { Client::connect(Path::new(".")).ok() } else { None };
    notify(&mut monitor, &Request::ThawAfterMe);
    let report = duty.hold(is_ours).unwrap_or(Report::Broken);
    // The cgroup is gone if the container has exited.
    if !is_ours || duty.freezer.thaw().is_ok() {
        notify(&mut monitor, &Request::Paused { paused: false });
    }
    duty.send(report).ok();
    lock.unlock()
}

fn notify(monitor: &mut Option<Client>, request: &Request) {
    if let Some(client) = monitor {
        client.send(request).and_then(|()| client.reply_within(MONITOR_PATIENCE)).ok();
    }
}

struct Duty {
    capture: UnixStream,
    alarm: Alarm,
    freezer: Freezer,
    limit: Duration,
}

impl Duty {
    /// Returns when the container has to be thawed.
    fn hold(&self, is_ours: bool) -> io::Result<Report> {
        self.send(Report::Ready)?;
        // The guards of the other containers may need this long to get ready.
        if !self.await_order(since_boot() + self.limit + 2 * MONITOR_PATIENCE)? {
            return Ok(Report::Expired);
        }
        let deadline = since_boot() + self.limit;
        self.alarm.set(deadline)?;
        if is_ours && !self.freeze(deadline)? {
            return Ok(Report::Expired);
        }
        self.send(Report::Frozen)?;
        if !self.await_order(deadline)? {
            return Ok(Report::Expired);
        }
        Ok(if self.freezer.is_frozen()? { Report::Held } else { Report::Broken })
    }

    /// Returns false if a process has not stopped by the deadline.
    fn freeze(&self, deadline: Duration) -> io::Result<bool> {
        while since_boot() < deadline {
            let began = Instant::now();
            self.freezer.freeze()?;
            while began.elapsed() < START_OVER && since_boot() < deadline {
                if self.freezer.is_frozen()? {
                    return Ok(true);
                }
                // The capture sends nothing now, so it has died or given up.
                if kernel::poll::readable(self.capture.as_fd(), Some(POLL)) {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            self.freezer.thaw()?;
        }
        Ok(false)
    }

    /// Waits for a byte from the capture. Returns false at the deadline.
    fn await_order(&self, deadline: Duration) -> io::Result<bool> {
        while since_boot() < deadline {
            self.alarm.set(deadline)?;
            let sources =
                [(self.capture.as_fd(), PollFlags::POLLIN, true), (self.alarm.as_fd(), PollFlags::POLLIN, false)];
            if kernel::poll::ready(&sources, None)?.contains(&true) {
                return (&self.capture).read_exact(&mut [0]).map(|()| true);
            }
        }
        Ok(false)
    }

    fn send(&self, report: Report) -> io::Result<()> {
        (&self.capture).write_all(&[report as u8])
    }
}

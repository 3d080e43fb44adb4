//! The guard, a process that kills a container when its [lease](crate::container::lease) ends.
//!
//! The monitor cannot do this, because it writes logs and waits for the runtime. The guard has its
//! memory locked, and waits only for its timer and for a socket to the monitor. Each of the two
//! kills the container when the other dies, the monitor on a thread that does nothing else. The
//! timer also resumes a guard that was stopped, and the guard's death resumes a stopped monitor.
//!
//! The guard starts between the runtime's `create` and `start`, so the container's program never
//! runs without it. Its name does not contain `shoal`, so `pkill -9 shoal` leaves it to do its job.

use super::child::Child;
use crate::container::lease::Phase;
use crate::host::cgroup;
use crate::host::lease::Lease;
use crate::monitor::Plan;
use kernel::deadline::{Alarm, lock_memory, resume_when_closed};
use kernel::process::{pidfd_open, pidfd_send_signal, send_signal};
use nix::poll::PollFlags;
use nix::sys::signal::SigSet;
use std::ffi::{CStr, OsString};
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The `shoal-monitor` subcommand that runs [`main`].
pub const VERB: &str = "guard";
/// The guard's name in the list of processes.
const NAME: &CStr = c"lease-guard";
/// The guard's first message if it has started. Any other text is an error.
const READY: &str = "ready";
/// The `oom_score_adj` that exempts a process from the OOM killer.
const OOM_EXEMPT: i32 = -1000;
/// Maximum number of times that a cgroup is searched for survivors. A process that remains after
/// them waits in the kernel with SIGKILL pending, and never runs again.
const SWEEPS_MAX: usize = 100;
/// The pause between two searches.
const SWEEP_PAUSE: Duration = Duration::from_millis(5);

/// The monitor's handle on a guard. Dropping it ends the guard and leaves the container alone.
#[derive(Debug)]
pub(super) struct Guard {
    process: OwnedFd,
    /// The guard kills the container when this socket closes.
    _socket: UnixStream,
    cgroup: String,
    is_dismissed: Arc<AtomicBool>,
}

impl Guard {
    /// Starts the guard of a container that has been created, and waits until it is ready.
    pub(super) fn spawn(plan: &Plan, child: &Child) -> io::Result<Self> {
        let (mut ours, theirs) = UnixStream::pair()?;
        let spawned = Command::new("/proc/self/exe")
            .arg0(NAME.to_string_lossy().as_ref())
            .args([VERB, &child.process.pid.to_string()])
            .stdin(child.handle.try_clone()?)
            .stdout(OwnedFd::from(theirs))
            .spawn()?;
        // The monitor reaps the guard like the orphans that it adopts.
        let process = pidfd_open(spawned.id().cast_signed())?;
        let mut answer = String::new();
        ours.read_to_string(&mut answer)?;
        if answer != READY {
            return Err(io::Error::other(if answer.is_empty() { "it has exited".to_owned() } else { answer }));
        }
        resume_when_closed(ours.as_fd())?;
        let cgroup = cgroup::actual(&plan.cgroup, &plan.id, child.process.pid);
        let guard = Self { process, _socket: ours, cgroup, is_dismissed: Arc::default() };
        guard.watch(child.handle.try_clone()?)?;
        Ok(guard)
    }

    /// Starts the thread that kills the container when the guard dies, even if the monitor's loop
    /// waits in the kernel.
    fn watch(&self, init: OwnedFd) -> io::Result<()> {
        let process = self.process.try_clone()?;
        let cgroup = self.cgroup.clone();
        let is_dismissed = Arc::clone(&self.is_dismissed);
        let watch = move || {
            let sources = [(process.as_fd(), PollFlags::POLLIN, ())];
            while kernel::poll::ready(&sources, None).is_ok_and(|ready| ready.is_empty()) {}
            if !is_dismissed.load(Ordering::SeqCst) {
                kill(init.as_fd(), &cgroup);
            }
        };
        std::thread::Builder::new().name("watch-guard".to_owned()).spawn(watch).map(drop)
    }

    /// Returns a descriptor that becomes readable when the guard has exited.
    pub(super) fn handle(&self) -> BorrowedFd<'_> {
        self.process.as_fd()
    }

    /// Kills the container in place of a guard that has exited.
    pub(super) fn replace(self, child: &Child) {
        kill(child.handle.as_fd(), &self.cgroup);
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.is_dismissed.store(true, Ordering::SeqCst);
        pidfd_send_signal(self.process.as_fd(), libc::SIGKILL).ok();
    }
}

/// Runs the guard, in the container's run directory. The argument is the PID of the container's
/// init process and descriptor 0 its pidfd. Descriptor 1 is a socket connected to the monitor.
pub fn main(arguments: &[OsString]) -> io::Result<()> {
    let mut monitor = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    let duty = Duty::prepare(arguments).inspect_err(|error| drop(write!(monitor, "{error}")))?;
    let init = io::stdin();
    let watched = monitor
        .write_all(READY.as_bytes())
        .and_then(|()| monitor.shutdown(std::net::Shutdown::Write))
        .and_then(|()| duty.watch(init.as_fd(), monitor.as_fd()));
    kill(init.as_fd(), &duty.cgroup);
    // A write to the shared page may wait for the disk, so it comes after the kill.
    if matches!(watched, Ok(Cause::LeaseEnded)) {
        duty.lease.end();
    }
    watched.map(drop)
}

/// Everything that the guard needs once the container runs.
struct Duty {
    lease: Lease,
    alarm: Alarm,
    cgroup: String,
    stop_signal: i32,
}

/// The reason to kill the container.
#[derive(Clone, Copy)]
enum Cause {
    LeaseEnded,
    MonitorDied,
}

impl Duty {
    fn prepare(arguments: &[OsString]) -> io::Result<Self> {
        let pid = arguments.first().and_then(|pid| pid.to_str()?.parse().ok()).ok_or(io::ErrorKind::InvalidInput)?;
        // Leave the monitor's process group, so that one signal cannot reach both.
        nix::unistd::setsid()?;
        nix::sys::prctl::set_name(NAME)?;
        SigSet::all().thread_block()?;
        let plan: Plan = kernel::file::load(Path::new("monitor.json")).map_err(io::Error::other)?;
        let lease = Lease::open(&plan.lease.unwrap_or_default())?.ok_or(io::ErrorKind::NotFound)?;
        let cgroup = cgroup::actual(&plan.cgroup, &plan.id, pid);
        crate::host::process::protect_from_oom(OOM_EXEMPT);
        kernel::process::prefer_this_thread();
        // Without privileges on the host, RLIMIT_MEMLOCK may be smaller than this program.
        if let (Err(error), false) = (lock_memory(), plan.is_rootless) {
            return Err(io::Error::other(format!("failed to lock its memory: {error}")));
        }
        Ok(Self { lease, alarm: Alarm::new()?, cgroup, stop_signal: plan.stop_signal })
    }

    /// Returns when the container has to be killed.
    fn watch(&self, init: BorrowedFd<'_>, monitor: BorrowedFd<'_>) -> io::Result<Cause> {
        let mut is_warned = false;
        loop {
            let phase = self.lease.phase();
            let (Phase::Held { until } | Phase::Ending { until }) = phase else { return Ok(Cause::LeaseEnded) };
            let is_ending = matches!(phase, Phase::Ending { .. });
            if is_ending && !is_warned {
                pidfd_send_signal(init, self.stop_signal).ok();
            }
            is_warned = is_ending;
            self.alarm.set(until)?;
            let sources = [(monitor, PollFlags::POLLIN, true), (self.alarm.as_fd(), PollFlags::POLLIN, false)];
            if kernel::poll::ready(&sources, None)?.contains(&true) {
                return Ok(Cause::MonitorDied);
            }
        }
    }
}

/// Kills all processes of a container, even if it is paused.
fn kill(init: BorrowedFd<'_>, cgroup: &str) {
    // This signal needs no file, and ends the whole PID namespace if the container has its own.
    pidfd_send_signal(init, libc::SIGKILL).ok();
    let set = |controller, file, value: &str| {
        let file = fs::File::options().write(true).open(cgroup::folder(controller, cgroup).join(file));
        file.and_then(|mut file| file.write_all(value.as_bytes())).ok();
    };
    set("unified", "cgroup.kill", "1");
    for _ in 0..SWEEPS_MAX {
        let survivors = cgroup::processes(cgroup);
        // A process outside of our PID namespace is listed as 0.
        survivors.iter().filter(|pid| **pid > 0).for_each(|pid| drop(send_signal(*pid, libc::SIGKILL)));
        // On cgroup v1, a frozen process dies only when it is thawed.
        set("freezer", "freezer.state", "THAWED");
        if survivors.is_empty() {
            return;
        }
        std::thread::sleep(SWEEP_PAUSE);
    }
}

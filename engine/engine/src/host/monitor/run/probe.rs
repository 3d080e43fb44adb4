//! Runs health probes through the OCI runtime's `exec`, collects their results and kills any
//! processes that they leave behind. The monitor's state machine (`Core`) decides when a probe
//! starts and when it has timed out.

use super::Monitor;
use super::probe_scope::ProbeScope;
use crate::container::health;
use crate::host::monitor::freeze;
use crate::monitor::core::Event;
use kernel::time::now;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};
use text::time::Nanos;

/// Maximum number of 4 KiB reads from a health probe's output pipe in one iteration of the poll
/// loop. This is enough to empty a full pipe.
const PROBE_READS_MAX: usize = 16;
/// How long to wait after killing a health probe's leftover processes before checking that they are
/// gone. The delay doubles with each retry.
const ENDS: Duration = Duration::from_millis(5);
/// Maximum delay between attempts to kill a health probe's leftover processes. A process that
/// survives this long is stuck in the kernel, so the monitor gives up until the next probe has
/// finished.
const ENDS_MAX: Duration = Duration::from_secs(2);

/// A running health probe.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) child: std::process::Child,
    pub(super) handle: OwnedFd,
    pub(super) output: OwnedFd,
    text: Vec<u8>,
    start: Nanos,
    /// The `execID` used in events.
    id: String,
    inside: ProbeScope,
}

/// Processes that a finished probe may have left in the container.
#[derive(Debug)]
pub(super) struct Leftovers {
    inside: ProbeScope,
    /// The time at which to check again whether the killed processes are gone.
    pub(super) due: Instant,
    pause: Duration,
}

impl Leftovers {
    /// Kills a probe's leftover processes. Returns `None` if they are gone or the retries are
    /// exhausted.
    fn end(inside: ProbeScope, pause: Duration) -> Option<Self> {
        if inside.end() || pause > ENDS_MAX {
            return None;
        }
        Some(Self { inside, due: Instant::now() + pause, pause: pause * 2 })
    }
}

impl Probe {
    /// Kills a health probe: both the `shoal-runtime exec` process that started it and all of the
    /// probe's processes in the container.
    pub(super) fn kill(&mut self) {
        // Kill the OCI runtime process first, so that it cannot start the probe command after we
        // have killed the probe's processes.
        self.child.kill().ok();
        self.inside.end();
    }

    /// Kills and reaps the probe after the container has exited.
    pub(super) fn end(mut self) {
        self.kill();
        self.child.wait().ok();
        self.inside.end();
    }
}

impl Monitor {
    /// Starts a health probe. Returns `None` on success, or a `ProbeEnded` event with the error if
    /// the probe could not be started.
    pub(super) fn start_probe(&mut self) -> Option<Event> {
        let start = now();
        match self.try_probe(start) {
            Ok(probe) => {
                self.probe = Some(probe);
                None
            }
            Err(error) => {
                let entry = health::Entry { start, end: now(), exit_code: 1, output: error.to_string() };
                Some(Event::ProbeEnded { id: None, entry })
            }
        }
    }

    fn try_probe(&mut self, start: Nanos) -> io::Result<Probe> {
        let argv = self.plan.health.as_ref().and_then(|check| check.argv(&self.plan.shell));
        let (Some(argv), Some(first)) = (argv, self.child.as_ref().map(|child| child.process)) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let (output, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC | nix::fcntl::OFlag::O_NONBLOCK)?;
        crate::host::pipe::allow_reopening(std::os::fd::AsFd::as_fd(&write));
        let also = write.try_clone()?;
        self.probe_remains = None;
        let inside = ProbeScope::make(&self.plan.id, first);
        let mut command = super::child::runtime(&self.plan);
        command.arg("exec").args(freeze::exec_arguments(Path::new("."))).stdout(write).stderr(also);
        let child = command.args(inside.arguments(&self.plan.id, &argv).map_err(io::Error::other)?).spawn()?;
        let handle = kernel::process::pidfd_open(i32::try_from(child.id()).map_err(io::Error::other)?)?;
        let id = kernel::random::new_id();
        for action in ["exec_create", "exec_start"] {
            self.event(&format!("{action}: {}", argv.join(" ")), &[("execID", id.clone())]);
        }
        Ok(Probe { child, handle, output, text: Vec::new(), start, id, inside })
    }

    pub(super) fn probe_progress(&mut self) {
        let Some(probe) = &mut self.probe else { return };
        let ended = probe.child.try_wait();
        let mut buffer = [0u8; 4096];
        // Read the health probe's output, but only a limited amount per call. A probe that writes
        // endlessly would otherwise keep the monitor's poll loop from doing anything else.
        for _ in 0..PROBE_READS_MAX {
            let Ok(count @ 1..) = nix::unistd::read(&probe.output, &mut buffer) else { break };
            let space = health::OUTPUT_BYTES_MAX.saturating_sub(probe.text.len());
            probe.text.extend_from_slice(&buffer[..count.min(space)]);
        }
        let Ok(Some(status)) = ended else {
            return;
        };
        let Some(probe) = self.probe.take() else { return };
        self.probe_remains = Leftovers::end(probe.inside, ENDS);
        let entry = health::Entry {
            start: probe.start,
            end: now(),
            exit_code: status.code().unwrap_or(-1),
            output: String::from_utf8_lossy(&probe.text).into_owned(),
        };
        self.dispatch(Event::ProbeEnded { id: Some(probe.id), entry });
    }

    /// Retries killing the last probe's leftover processes.
    pub(super) fn end_remains(&mut self) {
        self.probe_remains = self.probe_remains.take().and_then(|left| Leftovers::end(left.inside, left.pause));
    }
}

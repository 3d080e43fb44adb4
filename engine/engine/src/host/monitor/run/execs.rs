//! Runs `exec -d` processes as children of the monitor, so that it can emit `exec_die` with their
//! exit codes.
//!
//! The output of these processes is discarded. The monitor does not block while the OCI runtime
//! starts one, because the runtime hangs if the container is paused at that moment.

use super::Monitor;
use crate::monitor::protocol::Reply;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Child;

/// Maximum number of `exec -d` processes that one monitor watches, since each needs a file
/// descriptor. Further processes still run, but their exit is not reported.
const EXECS_MAX: usize = 256;

/// The detached exec processes of one container.
#[derive(Debug, Default)]
pub(super) struct Execs {
    starting: Vec<Starting>,
    running: Vec<Running>,
}

/// An exec that the runtime is still starting.
#[derive(Debug)]
struct Starting {
    runtime: Child,
    /// A pidfd of the runtime process.
    handle: OwnedFd,
    folder: PathBuf,
    id: String,
}

#[derive(Debug)]
struct Running {
    /// A pidfd of the exec process.
    handle: OwnedFd,
    pid: i32,
    /// The `execID` used in events.
    id: String,
}

impl Execs {
    /// Returns the pidfds to poll. One becomes readable when an exec process, or the runtime that
    /// is starting one, exits. Call [`Monitor::execs_progress`] then.
    pub(super) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let starting = self.starting.iter().map(|exec| exec.handle.as_fd());
        starting.chain(self.running.iter().map(|exec| exec.handle.as_fd()))
    }

    /// Returns true while the OCI runtime is starting an exec process. During that time the monitor
    /// must not reap unknown children: one of them may be the new process, whose exit code would
    /// then be lost.
    pub(super) fn is_any_starting(&self) -> bool {
        !self.starting.is_empty()
    }

    /// Returns the PIDs of the children that this module reaps.
    pub(super) fn pids(&self) -> impl Iterator<Item = i32> {
        let starting = self.starting.iter().filter_map(|exec| i32::try_from(exec.runtime.id()).ok());
        starting.chain(self.running.iter().map(|exec| exec.pid))
    }
}

impl Monitor {
    /// Spawns the OCI runtime to start a detached exec process. If this returns an error, the
    /// `shoal exec` command falls back to starting the process without the monitor.
    pub(super) fn exec(&mut self, folder: &str, id: &str, tty: bool) -> io::Result<()> {
        let full = self.execs.handles().count() >= EXECS_MAX;
        if self.child.is_none() || full || folder.contains('/') || folder.starts_with('.') {
            return Err(io::Error::other("this monitor cannot supervise more processes"));
        }
        let folder = Path::new(folder);
        let mut command = super::child::runtime(&self.plan);
        command.arg("--log").arg(folder.join("log")).args(["--log-format", "json"]);
        command.args(["exec", "--detach", "--process"]).arg(folder.join("process.json"));
        command.args(crate::host::monitor::freeze::exec_arguments(Path::new(".")));
        if tty {
            command.args(["--tty", "--console-socket"]).arg(folder.join("console"));
        }
        command.arg("--pid-file").arg(folder.join("pid")).arg(&self.plan.id);
        let runtime = command.spawn()?;
        let handle = kernel::process::pidfd_open(i32::try_from(runtime.id()).map_err(io::Error::other)?)?;
        self.execs.starting.push(Starting { runtime, handle, folder: folder.to_owned(), id: id.to_owned() });
        Ok(())
    }

    /// Replies to clients whose exec process has started, and emits an `exec_die` event for each
    /// exec process that has exited. Set `all` to true once the container has exited; every exec
    /// process is then treated as finished.
    pub(super) fn execs_progress(&mut self, all: bool) {
        for mut exec in std::mem::take(&mut self.execs.starting) {
            if all {
                exec.runtime.kill().ok();
            }
            let ended = if all { exec.runtime.wait().map(Some) } else { exec.runtime.try_wait() };
            let reply = match ended {
                Ok(None) => {
                    self.execs.starting.push(exec);
                    continue;
                }
                Ok(Some(status)) if status.success() => Reply::Done,
                // Send an empty error message, because `shoal exec` reads the details from the
                // runtime's log file.
                _ => Reply::Failed { code: 0, message: String::new() },
            };
            if reply == Reply::Done {
                self.watch(&exec);
            }
            for connection in &mut self.connections {
                if connection.exec.take_if(|id| *id == exec.id).is_some() {
                    connection.reply(&reply);
                }
            }
        }
        for exec in std::mem::take(&mut self.execs.running) {
            let code = match kernel::process::wait_child(exec.pid, libc::WNOHANG) {
                Ok(Some((_, code))) => code,
                Ok(None) if !all => {
                    self.execs.running.push(exec);
                    continue;
                }
                // The exec process's exit code is unavailable, either because it is being killed
                // along with the container or because it was already reaped. Report it as killed by
                // SIGKILL.
                _ => 128 + libc::SIGKILL,
            };
            self.event("exec_die", &[("execID", exec.id), ("exitCode", code.to_string())]);
        }
    }

    /// Starts watching the process that the OCI runtime has started for `exec`. That process became
    /// a child of the monitor, a subreaper, when the runtime exited.
    fn watch(&mut self, exec: &Starting) {
        let pid = fs::read_to_string(exec.folder.join("pid")).ok().and_then(|text| text.trim().parse().ok());
        // Opening the exec process by PID is safe. It is our child, so its PID cannot be reused
        // until we reap it.
        if let Some(pid) = pid
            && let Ok(handle) = kernel::process::pidfd_open(pid)
        {
            self.execs.running.push(Running { handle, pid, id: exec.id.clone() });
        }
    }
}

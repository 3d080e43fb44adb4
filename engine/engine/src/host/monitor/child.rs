//! The monitor's handle on the container process: starts it through the runtime, holds its pipes or
//! terminal, and reaps it.

use crate::container::record::State;
use crate::monitor::{Join, Plan};
use kernel::file;
use kernel::process::ProcessId;
use network::host::netns;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A running container.
#[derive(Debug)]
pub(super) struct Child {
    pub(super) process: ProcessId,
    /// A pidfd that becomes readable when the process exits.
    pub(super) handle: OwnedFd,
    pub(super) io: Ends,
}

/// The monitor's side of the container's standard streams.
#[derive(Debug, Default)]
pub(super) struct Ends {
    pub(super) stdin: Option<OwnedFd>,
    /// The stdout pipe, or the pty master if there is a terminal.
    pub(super) stdout: Option<OwnedFd>,
    pub(super) stderr: Option<OwnedFd>,
    /// The pty slave, kept open so that the terminal survives if the container closes and reopens
    /// it.
    pub(super) peer: Option<OwnedFd>,
}

/// A failure to start the container.
#[derive(Debug)]
pub(super) struct StartError {
    /// The exit code for `shoal run`: 127 if the command was not found, 126 if it is not
    /// executable, 125 for other failures, or 0 if the cause is unknown.
    pub(super) code: u8,
    pub(super) message: String,
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self { code: 125, message: format!("start the runtime: {error}") }
    }
}

const LOG: &str = "runtime.log";
const PID_FILE: &str = "pid";
const CONSOLE: &str = "console.sock";

/// Renews the bind mounts of the PID and IPC namespaces that this container joins with
/// `container:NAME`. The containers that own them may have restarted and now have new namespaces.
pub(super) fn rejoin_namespaces(plan: &Plan) -> Result<(), StartError> {
    for Join { kind, state } in &plan.joins {
        let held = PathBuf::from(format!("ns-{kind}"));
        let other: State = file::load(state).unwrap_or_default();
        netns::unpin(&held)?;
        if !netns::pin_of(other.process, kind, &held)? {
            let message = format!("the container whose {kind} namespace it joins is not running");
            return Err(StartError { code: 125, message });
        }
    }
    Ok(())
}

/// Starts the container with `runtime run --detach` and opens a pidfd for it. The working directory
/// must be the container's run directory.
///
/// A container with a lease is only created. [`run_created`] starts its program.
pub(super) fn start(plan: &Plan) -> Result<Child, StartError> {
    for stale in [LOG, PID_FILE] {
        fs::remove_file(stale).ok();
    }
    let mut command = runtime(plan);
    command.args(["--log", LOG, "--log-format", "json"]);
    let verb: &[&str] = if plan.lease.is_some() { &["create"] } else { &["run", "--detach"] };
    command.args(verb).args(["--bundle", ".", "--pid-file", PID_FILE]);
    // Unset `NOTIFY_SOCKET`, because it makes the runtime wait until the container reports
    // readiness. That could deadlock, since we do not read the container's output until the runtime
    // has exited.
    command.env_remove("NOTIFY_SOCKET");
    let mut ends = Ends::default();
    let mut listener = None;
    let mut diagnosis = None;
    if plan.tty {
        fs::remove_file(CONSOLE).ok();
        listener = Some(UnixListener::bind(CONSOLE)?);
        command.args(["--console-socket", CONSOLE]);
        let (read, write) = pipe()?;
        diagnosis = Some(read);
        command.stderr(Stdio::from(write));
    } else {
        if plan.stdin {
            let (read, write) = pipe()?;
            command.stdin(Stdio::from(read));
            ends.stdin = Some(write);
        }
        let (read, write) = pipe()?;
        ends.stdout = Some(read);
        command.stdout(Stdio::from(write));
        let (read, write) = pipe()?;
        ends.stderr = Some(read);
        command.stderr(Stdio::from(write));
    }
    command.arg(&plan.id);
    let status = command.spawn().and_then(|mut child| {
        // Close our copies of the child's pipe ends, so that we see EOF when the container exits.
        drop(command);
        child.wait()
    });
    let status = status
        .map_err(|error| StartError { code: 125, message: format!("run {}: {error}", plan.runtime.display()) })?;
    if !status.success() {
        let stderr = diagnosis.as_ref().or(ends.stderr.as_ref());
        let error = explain(stderr);
        force_delete(plan);
        return Err(error);
    }
    let pid = fs::read_to_string(PID_FILE)?.trim().parse().ok();
    let pid = pid.ok_or_else(|| StartError { code: 125, message: "the runtime wrote no PID".into() })?;
    // Opening the container's process by PID is safe. The monitor is a subreaper and has become its
    // parent, so the PID cannot be reused until the monitor reaps it.
    let handle = kernel::process::pidfd_open(pid)?;
    let process = ProcessId::of(pid).unwrap_or(ProcessId { pid, start: 0 });
    if let Some(listener) = listener {
        let (stream, _) = listener.accept()?;
        let terminal = kernel::descriptor::receive_descriptor(stream.as_fd())?
            .ok_or_else(|| StartError { code: 125, message: "the runtime sent no terminal".into() })?;
        if let Some((rows, columns)) = plan.size {
            kernel::terminal::set_window_size(terminal.as_fd(), rows, columns).ok();
        }
        ends.peer = kernel::terminal::terminal_peer(terminal.as_fd()).ok();
        ends.stdin = Some(terminal.try_clone()?);
        ends.stdout = Some(terminal);
        fs::remove_file(CONSOLE).ok();
    }
    for end in [&ends.stdin, &ends.stdout, &ends.stderr].into_iter().flatten() {
        nonblocking(end)?;
    }
    Ok(Child { process, handle, io: ends })
}

/// Starts the program of a container that [`start`] has only created.
pub(super) fn run_created(plan: &Plan) -> Result<(), StartError> {
    let mut command = runtime(plan);
    command.args(["--log", LOG, "--log-format", "json", "start", &plan.id]).env_remove("NOTIFY_SOCKET");
    if command.status()?.success() { Ok(()) } else { Err(explain(None)) }
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = crate::host::pipe::for_container()?;
    Ok((read.into(), write.into()))
}

fn nonblocking(fd: &OwnedFd) -> io::Result<()> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    let flags = OFlag::from_bits_truncate(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Builds the error for a failed container start. The message comes from the runtime's log file, or
/// from its stderr if no error was logged. If the log contains the errno of a failed `execve`, the
/// exit code is derived from it.
fn explain(stderr: Option<&OwnedFd>) -> StartError {
    let mut text = String::new();
    if let Ok(bytes) = file::read(Path::new(LOG), file::DOCUMENT_BYTES_MAX) {
        for line in bytes.split(|&byte| byte == b'\n') {
            let Ok(line) = serde_json::from_slice::<LogLine>(line) else { continue };
            if line.level == "error" || line.level == "fatal" {
                if let Some(errno) = line.errno.filter(|_| line.phase.as_deref().is_none_or(|phase| phase == "exec")) {
                    return StartError { code: code_of_errno(errno), message: line.msg };
                }
                text = line.msg;
            }
        }
    }
    if text.is_empty()
        && let Some(stderr) = stderr
    {
        let mut bytes = Vec::new();
        if let Ok(copy) = stderr.try_clone() {
            nonblocking(&copy).ok();
            File::from(copy).take(64 * 1024).read_to_end(&mut bytes).ok();
        }
        text = String::from_utf8_lossy(&bytes).trim().to_owned();
    }
    StartError {
        code: 0,
        message: if text.is_empty() { "the runtime failed without an error message".into() } else { text },
    }
}

/// Maps an exec errno to the exit code that `docker run` uses.
pub(crate) fn code_of_errno(errno: i32) -> u8 {
    match errno {
        libc::ENOENT | libc::ENOTDIR => 127,
        libc::EACCES | libc::ENOEXEC | libc::EISDIR | libc::EPERM | libc::ELOOP => 126,
        _ => 125,
    }
}

#[derive(serde::Deserialize)]
struct LogLine {
    #[serde(default)]
    level: String,
    #[serde(default)]
    msg: String,
    errno: Option<i32>,
    phase: Option<String>,
}

/// Reaps the container's process; the exit code is 128 + signal when a signal ended it.
pub(super) fn reap(process: ProcessId) -> i32 {
    /// crun 1.8.1 returns before its helper, which is the process's parent until it exits too.
    const ADOPTED_WITHIN: Duration = Duration::from_secs(5);
    let deadline = Instant::now() + ADOPTED_WITHIN;
    let exists = || Path::new(&format!("/proc/{}", process.pid)).exists();
    loop {
        match kernel::process::wait_child(process.pid, 0) {
            Ok(Some((_, code))) => return code,
            _ if exists() && Instant::now() < deadline => std::thread::sleep(Duration::from_millis(2)),
            // The process is not our child, so its exit code is unavailable.
            _ => return 255,
        }
    }
}

/// Reaps exited child processes, except those in `keep`, whose exit codes are collected elsewhere.
///
/// Returns false if it stopped early because the next exited child is in `keep`. In that case, call
/// it again after that child has been reaped.
pub(super) fn reap_orphans(keep: &[i32]) -> bool {
    while let Ok(Some(pid)) = kernel::process::ended_child() {
        if keep.contains(&pid) || kernel::process::wait_child(pid, libc::WNOHANG).is_err() {
            return false;
        }
    }
    true
}

/// Resumes a paused container and returns true on success.
pub(super) fn resume(plan: &Plan) -> bool {
    runtime(plan).args(["resume", &plan.id]).status().is_ok_and(|status| status.success())
}

/// Deletes the runtime's state and the cgroup of an exited container.
pub(super) fn force_delete(plan: &Plan) {
    // Ignore errors: the runtime may already have deleted the container.
    runtime(plan).args(["delete", "--force", &plan.id]).status().ok();
}

/// Returns a command for the container's OCI runtime, with all streams on `/dev/null`.
pub(super) fn runtime(plan: &Plan) -> Command {
    let mut command = Command::new(&plan.runtime);
    command.arg("--root").arg(&plan.runtime_root).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

//! Runs the commands of clients in containers, each through a child process that is connected to
//! pipes or a pseudo-terminal. The child reads the request from a file. A command line would
//! complete it from this node's environment and `config.toml`, and show it to the host's users.

use ::engine::host::pipe;
use ::engine::{ExecOptions, Roots};
use client::exec::ExecRequest;
use host::traits::Running;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::termios::{SetArg, cfmakeraw, tcgetattr, tcsetattr};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, pidfd_send_signal};
use std::fs::File;
use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempPath;

/// The running executable. This path works even after an upgrade has replaced the file.
const SELF: &str = "/proc/self/exe";
/// Ctrl-P and Ctrl-Q, the default keys of `shoal exec`.
const DETACH_KEYS: [u8; 2] = [0x10, 0x11];

/// Spawns `shoal container exec-request` for a container.
pub(super) fn begin(roots: &Roots, container: &str, ask: &ExecRequest) -> io::Result<Running> {
    let ExecRequest { instance: _, args, env, workdir, user, tty, interactive, privileged, size: _, party: _ } =
        ask.clone();
    let detach_keys = DETACH_KEYS.to_vec();
    let options = ExecOptions { args, env, workdir, user, tty, interactive, detach: false, privileged, detach_keys };
    let (mut command, request) = command(roots, "exec-request", container, &options)?;
    let terminal = ask.tty.then(|| open_pty(ask.size)).transpose()?;
    let (input, output, errors) = match &terminal {
        Some((ours, its)) => {
            command.stdin(its.try_clone()?).stdout(its.try_clone()?).stderr(its.try_clone()?);
            (Some(ours.try_clone()?.into()), Some(ours.try_clone()?.into()), None)
        }
        None => {
            let (out, its_out) = pipe::for_container()?;
            let (errors, its_errors) = pipe::for_container()?;
            command.stdout(its_out).stderr(its_errors).stdin(Stdio::null());
            let input = if ask.interactive {
                let (its_in, input) = pipe::for_container()?;
                command.stdin(its_in);
                Some(OwnedFd::from(input))
            } else {
                None
            };
            (input, Some(OwnedFd::from(out)), Some(OwnedFd::from(errors)))
        }
    };
    spawn(command, request, [input, output, errors], terminal.map(|(ours, _)| ours))
}

/// Spawns `shoal container terminal` for the container that `ask.instance` names. Its stderr is a
/// socket, and it ends the process in the container when that socket closes.
pub(crate) fn terminal(roots: &Roots, ask: &ExecRequest) -> io::Result<Running> {
    let options = ExecOptions {
        args: ask.args.clone(),
        env: vec!["TERM=xterm-256color".to_owned()],
        user: ask.user.clone(),
        tty: true,
        interactive: true,
        ..ExecOptions::default()
    };
    let (mut command, request) = command(roots, "terminal", &ask.instance, &options)?;
    let (ours, its) = open_pty(ask.size)?;
    let (control, its_control) = UnixStream::pair()?;
    command.stdin(its.try_clone()?).stdout(its).stderr(OwnedFd::from(its_control));
    let ends = [ours.try_clone()?.into(), ours.try_clone()?.into(), control.try_clone()?.into()].map(Some);
    let running = spawn(command, request, ends, Some(ours))?;
    Ok(Running { kill: Box::new(move || drop(control.shutdown(Shutdown::Write))), ..running })
}

/// Spawns a command. `ends` are our ends of its stdin, stdout and stderr, and `ours` is the master
/// of its terminal.
fn spawn(
    mut command: Command,
    request: TempPath,
    ends: [Option<OwnedFd>; 3],
    ours: Option<File>,
) -> io::Result<Running> {
    let [input, output, errors] = ends;
    for end in [&input, &output, &errors].into_iter().flatten() {
        fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    // Start the child in its own process group, so that signalling the group also reaches the OCI
    // runtime process. The runtime forwards the signal into the container.
    let mut child = command.process_group(0).spawn()?;
    // Drop `command` to close our copies of the child's stdin, stdout and stderr. Otherwise we
    // would never see end of file when the child exits.
    drop(command);
    let pid = Pid::from_raw(child.id().cast_signed())
        .ok_or_else(|| io::Error::other("the child process has an invalid pid"))?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let was_signalled = AtomicBool::new(false);
    Ok(Running {
        input,
        output,
        errors,
        wait: Box::new(move || {
            let status = child.wait();
            // The child removes the file, unless it fails before it has read it.
            drop(request);
            status.ok().and_then(|it| it.code().or_else(|| it.signal().map(|signal| 128 + signal))).unwrap_or(255)
        }),
        kill: Box::new(move || {
            let signal = if was_signalled.swap(true, Ordering::Relaxed) { Signal::KILL } else { Signal::TERM };
            let _ = kill_process_group(pid, signal);
        }),
        resize: Box::new(move |rows, columns| {
            if let Some(ours) = &ours {
                let _ = kernel::terminal::set_window_size(ours.as_fd(), rows, columns);
                // Send SIGWINCH explicitly. The kernel does not send it, because the
                // pseudo-terminal is not the child's controlling terminal.
                let _ = pidfd_send_signal(&process, Signal::WINCH);
            }
        }),
    })
}

/// Returns a command that runs this program for the containers in `roots`.
fn shoal(roots: &Roots) -> Command {
    let mut command = Command::new(SELF);
    command.arg0("shoal");
    // Turn off shoal's own logging in the child, because log lines would be mixed into the executed
    // command's stderr.
    command.env_remove("SHOAL_LOG");
    // Keep the command on this host, whatever the current context is, and apart from the remote
    // session that may have started this node.
    command.env_remove("SHOAL_REMOTE_SESSION").env_remove("SHOAL_HOST");
    match roots.root() {
        Some(root) => command.arg("--root").arg(root),
        None => command.args(["--context", "default"]),
    };
    command
}

/// Returns the hidden command `verb`, and the file with its request, which only this user can read.
fn command(roots: &Roots, verb: &str, container: &str, options: &ExecOptions) -> io::Result<(Command, TempPath)> {
    if options.args.is_empty() {
        return Err(io::Error::other("the request names no command"));
    }
    let mut file = tempfile::Builder::new().prefix("exec-request-").tempfile_in(&roots.run)?;
    file.write_all(&serde_json::to_vec(&(container, options))?)?;
    let mut command = shoal(roots);
    command.args(["container", verb]).arg(file.path());
    Ok((command, file.into_temp_path()))
}

/// Opens a pseudo-terminal and returns its master and slave ends. The terminal is set to raw mode,
/// because the terminal inside the container already handles echo and line editing.
fn open_pty(size: Option<(u16, u16)>) -> io::Result<(File, File)> {
    let ours = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
    grantpt(&ours)?;
    unlockpt(&ours)?;
    let its = File::options().read(true).write(true).custom_flags(OFlag::O_NOCTTY.bits()).open(ptsname_r(&ours)?)?;
    let mut mode = tcgetattr(&its)?;
    cfmakeraw(&mut mode);
    tcsetattr(&its, SetArg::TCSANOW, &mode)?;
    let ours = File::from(ours.as_fd().try_clone_to_owned()?);
    if let Some((rows, columns)) = size {
        kernel::terminal::set_window_size(ours.as_fd(), rows, columns)?;
    }
    Ok((ours, its))
}

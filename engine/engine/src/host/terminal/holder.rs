//! The background process that keeps an exec's pty open after its client has exited.

use kernel::descriptor::{receive_descriptor, send_descriptors};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{Shutdown, shutdown};
use nix::sys::termios::tcgetsid;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

/// The `shoal-monitor` subcommand that runs [`hold`].
pub const HOLD: &str = "hold-console";

/// Interval at which a pty is read after the program has closed it. `poll` cannot wait for the
/// program to open it again.
const REOPEN_POLL_MS: u16 = 1000;

/// The connection to a background process that keeps an exec's pty master open, so that the program
/// gets no SIGHUP when the client exits. Once this is dropped, the process discards the output.
#[derive(Debug)]
pub struct Holder(UnixStream);

impl Holder {
    /// Starts the program `monitor` as the holder, which takes over the console socket `console`.
    /// Call this before the runtime: the client may be killed as soon as the program runs.
    pub fn spawn(monitor: &Path, console: UnixListener) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let status =
            Command::new(monitor).arg(HOLD).stdin(OwnedFd::from(console)).stdout(OwnedFd::from(theirs)).status()?;
        if !status.success() {
            return Err(io::Error::other(format!("{} {HOLD} ended with {status}", monitor.display())));
        }
        Ok(Self(ours))
    }

    /// Waits for the pty master. Fails if the holder exits without one.
    pub fn receive(&self) -> io::Result<OwnedFd> {
        receive_descriptor(self.0.as_fd())?
            .ok_or_else(|| io::Error::other("the runtime sent no terminal, or shoal-monitor was killed"))
    }
}

/// Runs the process behind a [`Holder`]. Descriptor 0 is the listening console socket, and
/// descriptor 1 a socket connected to the client.
pub fn hold() -> io::Result<()> {
    kernel::descriptor::close_inherited();
    let console = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let client = io::stdout();
    let null = std::fs::File::options().write(true).open("/dev/null")?;
    std::env::set_current_dir("/")?;
    kernel::process::daemonize()?;
    nix::unistd::dup2_stderr(&null)?;
    let master = pass_master(&console, client.as_fd())?;
    drop(console);
    wait([client.as_fd()])?;
    discard_output(&master)
}

/// Receives the pty master from the runtime, and sends a copy to the client.
fn pass_master(console: &UnixListener, client: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    wait([console.as_fd(), client])?;
    // The runtime may still be starting although the client has exited. Refuse new connections, so
    // that a late runtime starts no program. `accept` still returns a connection that is already
    // queued, and fails at once if there is none.
    shutdown(console.as_raw_fd(), Shutdown::Both)?;
    let master = receive_descriptor(console.accept()?.0.as_fd())?.ok_or(io::ErrorKind::UnexpectedEof)?;
    if send_descriptors(client, std::slice::from_ref(&master)).is_err() {
        // The client has probably exited. If it has not, the shutdown ends its wait with an error.
        shutdown(client.as_raw_fd(), Shutdown::Both)?;
    }
    Ok(master)
}

/// Reads the pty until no process has it open and the leader of its session has exited.
fn discard_output(master: &OwnedFd) -> io::Result<()> {
    let mut bytes = [0u8; 16 * 1024];
    loop {
        wait([master.as_fd()])?;
        if let Ok(1..) | Err(nix::Error::EAGAIN | nix::Error::EINTR) = nix::unistd::read(master, &mut bytes) {
            continue;
        }
        // No process has the pty open, but the program may only have redirected its streams.
        // Closing the master would send it SIGHUP, so wait for it to exit.
        let Ok(leader) = tcgetsid(master) else { return Ok(()) };
        let leader = kernel::process::pidfd_open(leader.as_raw())?;
        if poll(&mut [PollFd::new(leader.as_fd(), PollFlags::POLLIN)], REOPEN_POLL_MS) == Ok(1) {
            return Ok(());
        }
    }
}

/// Blocks until one of `fds` is readable or hung up.
fn wait<const N: usize>(fds: [BorrowedFd<'_>; N]) -> io::Result<()> {
    loop {
        match poll(&mut fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)), PollTimeout::NONE) {
            Err(nix::Error::EINTR) => {}
            other => return other.map(drop).map_err(io::Error::from),
        }
    }
}

//! Terminal handling: raw mode, window size, and keeping an exec's pty open.

use nix::sys::termios::{LocalFlags, OutputFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

/// A guard that keeps the terminal in raw mode and restores the previous mode on drop.
#[derive(Debug)]
pub struct Raw {
    former: Termios,
}

impl Raw {
    /// Puts stdin into raw mode. Returns `None` if stdin is not a terminal.
    pub fn enter() -> io::Result<Option<Self>> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let former = tcgetattr(io::stdin())?;
        let mut raw = former.clone();
        cfmakeraw(&mut raw);
        // The container's pty already translates newlines, so pass output through unchanged.
        raw.output_flags.remove(OutputFlags::OPOST);
        raw.local_flags.remove(LocalFlags::ISIG);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &raw)?;
        Ok(Some(Self { former }))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // Ignore errors: the terminal may be gone.
        tcsetattr(io::stdin(), SetArg::TCSANOW, &self.former).ok();
    }
}

/// The `shoal-monitor` subcommand that runs [`hold`].
pub const HOLD: &str = "hold-terminal";

/// Keeps an exec's pty master (descriptor 0) open so that the program gets no SIGHUP when the
/// client exits.
///
/// Descriptor 1 is a pipe that reaches EOF when the client exits. From then on, the program's
/// output is read and discarded.
pub fn hold() -> io::Result<()> {
    kernel::descriptor::close_inherited();
    kernel::process::daemonize()?;
    std::env::set_current_dir("/")?;
    let null = std::fs::File::options().write(true).open("/dev/null")?;
    nix::unistd::dup2_stderr(&null)?;
    wait(io::stdout().as_fd())?;
    let stdin = io::stdin();
    let mut bytes = [0u8; 16 * 1024];
    loop {
        wait(stdin.as_fd())?;
        match nix::unistd::read(&stdin, &mut bytes) {
            Err(nix::Error::EAGAIN | nix::Error::EINTR) => {}
            Ok(count) if count > 0 => {}
            // Reading from the pty master fails or returns 0 once the program has closed its
            // terminal, so there is nothing left to keep open.
            _ => return Ok(()),
        }
    }
}

/// Blocks until `fd` is readable or hung up.
fn wait(fd: std::os::fd::BorrowedFd<'_>) -> io::Result<()> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    loop {
        match poll(&mut [PollFd::new(fd, PollFlags::POLLIN)], PollTimeout::NONE) {
            Err(nix::Error::EINTR) => {}
            other => return other.map(drop).map_err(io::Error::from),
        }
    }
}

/// Returns the (rows, columns) of the terminal on stdout or else stdin, if any.
pub fn size() -> Option<(u16, u16)> {
    kernel::terminal::window_size(io::stdout().as_fd())
        .or_else(|_| kernel::terminal::window_size(io::stdin().as_fd()))
        .ok()
}

//! Terminal handling: raw mode, window size, and keeping an exec's pty open.

pub mod holder;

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

/// Returns the (rows, columns) of the terminal on stdout or else stdin, if any.
pub fn size() -> Option<(u16, u16)> {
    kernel::terminal::window_size(io::stdout().as_fd())
        .or_else(|_| kernel::terminal::window_size(io::stdin().as_fd()))
        .ok()
}

/// Returns true if stdin is a regular file. Only then does a read error mean that input is lost.
pub fn stdin_is_file() -> bool {
    nix::sys::stat::fstat(io::stdin().as_fd()).ok().is_none_or(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFREG)
}

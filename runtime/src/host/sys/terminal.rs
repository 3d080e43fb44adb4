//! Pseudo terminals: the ioctls of ptmx(4) and tty_ioctl(4).

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use super::{check, errno};

/// Unlocks the slave of the pseudoterminal `master`.
pub fn unlock(master: BorrowedFd<'_>) -> nix::Result<()> {
    let unlocked: libc::c_int = 0;
    // SAFETY: TIOCSPTLCK reads one int, which outlives the call.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked) }.into()).map(drop)
}

/// Opens the slave of `master` without a path lookup.
pub fn peer(master: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    kernel::terminal::terminal_peer(master).map_err(errno)
}

/// Returns the number N of the slave device `/dev/pts/N`.
pub fn number(master: BorrowedFd<'_>) -> nix::Result<u32> {
    let mut number: libc::c_uint = 0;
    // SAFETY: TIOCGPTN writes one unsigned int, which outlives the call.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTN, &raw mut number) }.into())?;
    Ok(number)
}

/// Makes `terminal` the controlling terminal of this session.
pub fn take_control(terminal: BorrowedFd<'_>) -> nix::Result<()> {
    // SAFETY: the argument of TIOCSCTTY is an integer, not a pointer.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSCTTY, 0) }.into()).map(drop)
}

/// Sets the size of `terminal`, in characters.
pub fn set_size(terminal: BorrowedFd<'_>, rows: u16, columns: u16) -> nix::Result<()> {
    kernel::terminal::set_window_size(terminal, rows, columns).map_err(errno)
}

/// Returns the size of `terminal` as (rows, columns).
pub fn size(terminal: BorrowedFd<'_>) -> nix::Result<(u16, u16)> {
    kernel::terminal::window_size(terminal).map_err(errno)
}

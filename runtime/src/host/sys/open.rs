//! Wrappers for openat2(2), which can confine a path lookup to a directory, and for other
//! descriptor operations.

use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag};

use super::check;

/// Maximum number of retries when a lookup races with a rename (`EAGAIN`).
const RACE_RETRIES_MAX: u32 = 1024;

/// Opens `path` relative to `dir`. `resolve` holds the `RESOLVE_*` flags that restrict the lookup.
pub fn openat2(dir: BorrowedFd<'_>, path: &[u8], flags: i32, mode: u32, resolve: u64) -> nix::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::from_bits_retain(flags) | OFlag::O_CLOEXEC)
        .mode(nix::sys::stat::Mode::from_bits_retain(mode))
        .resolve(ResolveFlag::from_bits_retain(resolve));
    for _ in 0..RACE_RETRIES_MAX {
        match nix::fcntl::openat2(dir, path, how) {
            Err(Errno::EAGAIN) => {}
            opened => return opened,
        }
    }
    Err(Errno::EAGAIN)
}

/// Takes ownership of an inherited descriptor, if it is open.
pub fn adopt(fd: RawFd) -> nix::Result<OwnedFd> {
    // SAFETY: F_GETFD only reads the descriptor's flags and takes no pointers. It fails harmlessly
    // if `fd` is not open.
    check(unsafe { libc::fcntl(fd, libc::F_GETFD) }.into())?;
    // SAFETY: the descriptor is open, and the caller transfers its ownership.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Clears the close-on-exec flag of `fd`.
pub fn keep_on_exec(fd: RawFd) -> nix::Result<()> {
    // SAFETY: F_SETFD only changes a descriptor flag and takes no pointers.
    check(unsafe { libc::fcntl(fd, libc::F_SETFD, 0) }.into()).map(drop)
}

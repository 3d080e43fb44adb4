//! Wrappers for openat2(2), which can confine a path lookup to a directory, and for other
//! descriptor operations.

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use super::{c_path, check};

/// Maximum number of retries when a lookup races with a rename (`EAGAIN`).
const RACE_RETRIES_MAX: u32 = 1024;

/// Opens `path` relative to `dir`. `resolve` holds the `RESOLVE_*` flags that restrict the lookup.
pub fn openat2(dir: BorrowedFd<'_>, path: &[u8], flags: i32, mode: u32, resolve: u64) -> nix::Result<OwnedFd> {
    let path = c_path(path)?;
    // SAFETY: all-zero is valid for this struct of integers. The kernel requires unused fields to
    // be zero.
    let mut how: libc::open_how = unsafe { std::mem::zeroed() };
    how.flags = u64::from((flags | libc::O_CLOEXEC).cast_unsigned());
    how.mode = u64::from(mode);
    how.resolve = resolve;
    for _ in 0..RACE_RETRIES_MAX {
        // SAFETY: `dir` is open, `path` is a C string, and `how` has the size that is passed. All
        // of them outlive the call.
        let answer = check(unsafe {
            libc::syscall(
                libc::SYS_openat2,
                dir.as_raw_fd(),
                path.as_ptr(),
                &raw const how,
                size_of::<libc::open_how>(),
            )
        });
        match answer {
            Err(Errno::EAGAIN) => {}
            Err(errno) => return Err(errno),
            // SAFETY: the descriptor is newly created and has no other owner.
            Ok(fd) => return Ok(unsafe { OwnedFd::from_raw_fd(RawFd::try_from(fd).map_err(|_| Errno::EBADF)?) }),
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

/// Closes the descriptors, using one close_range(2) call per run of consecutive numbers.
pub fn close_all(fds: Vec<OwnedFd>) {
    let mut numbers: Vec<RawFd> = fds.into_iter().map(IntoRawFd::into_raw_fd).collect();
    numbers.sort_unstable();
    for row in numbers.chunk_by(|one, next| *one + 1 == *next) {
        let (Some(first), Some(last)) = (row.first(), row.last()) else { continue };
        // SAFETY: every descriptor from `first` to `last` was taken out of `fds`, so this function
        // owns it and nothing else will use or close it.
        unsafe { libc::syscall(libc::SYS_close_range, *first, *last, 0) };
    }
}

/// Releases the flock(2) lock on `fd`.
pub fn unlock(fd: BorrowedFd<'_>) -> nix::Result<()> {
    // SAFETY: the descriptor is open, and the call takes no pointers.
    check(unsafe { libc::flock(fd.as_raw_fd(), libc::LOCK_UN) }.into()).map(drop)
}

/// Clears the close-on-exec flag of `fd`.
pub fn keep_on_exec(fd: RawFd) -> nix::Result<()> {
    // SAFETY: F_SETFD only changes a descriptor flag and takes no pointers.
    check(unsafe { libc::fcntl(fd, libc::F_SETFD, 0) }.into()).map(drop)
}

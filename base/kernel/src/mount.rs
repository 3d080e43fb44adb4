//! Mount operations for which `rustix` and `nix` have no safe wrapper.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Applies a user namespace's id mapping to a detached mount and, if `recursive`, to its submounts.
/// See MOUNT_ATTR_IDMAP in `mount_setattr(2)`.
pub fn set_idmap(mount: BorrowedFd<'_>, userns: BorrowedFd<'_>, recursive: bool) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: 0,
        userns_fd: u64::try_from(userns.as_raw_fd()).map_err(io::Error::other)?,
    };
    // SAFETY: both descriptors outlive the call, the path is an empty C string, and the size
    // matches `attributes`.
    let answer = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 },
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Moves the calling thread into a copy of its mount namespace, using `unshare(2)`.
pub fn own_mounts() -> io::Result<()> {
    // SAFETY: the call takes only an integer. Unsharing the root, working directory and mounts does
    // not affect memory.
    if unsafe { libc::unshare(libc::CLONE_NEWNS) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

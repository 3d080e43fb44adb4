//! seccomp(2): installs a filter on this process.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::sock_filter;

const SET_MODE_FILTER: libc::c_ulong = 1;
const NEW_LISTENER: u32 = 8;

/// Installs a seccomp filter. Returns the listener descriptor if `flags` includes `NEW_LISTENER`.
/// Requires CAP_SYS_ADMIN or no_new_privs.
pub fn install(program: &[sock_filter], flags: u32) -> io::Result<Option<OwnedFd>> {
    let length = libc::c_ushort::try_from(program.len()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let argument = libc::sock_fprog { len: length, filter: program.as_ptr().cast_mut() };
    // SAFETY: `argument` and the instructions it points to live until the call returns;
    // `sock_filter` has the layout of the kernel's struct of that name.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, SET_MODE_FILTER, libc::c_ulong::from(flags), &raw const argument) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    if flags & NEW_LISTENER == 0 {
        return Ok(None);
    }
    let fd = libc::c_int::try_from(result).expect("the kernel returns descriptors as ints");
    // SAFETY: the kernel just returned this descriptor to us; nobody else owns it.
    Ok(Some(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Makes malloc grow and shrink the heap without `brk` from now on. A profile for a Go program may
/// deny that call, and glibc would take the error code for the heap's new end.
pub fn avoid_brk() {
    // SAFETY: `mallopt` only sets two thresholds of the allocator.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 0);
        libc::mallopt(libc::M_TRIM_THRESHOLD, libc::c_int::MAX);
    }
}

/// Makes the child spawned by `command` install the filter right before `execve`.
pub fn install_in(command: &mut Command, program: Vec<sock_filter>, flags: u32) {
    // SAFETY: the closure runs between fork and execve, where only async-signal-safe code is
    // allowed. `install` qualifies, because it makes one system call and neither allocates nor
    // locks.
    unsafe { command.pre_exec(move || install(&program, flags).map(drop)) };
}

//! Process creation and namespaces: clone3(2), pidfds, setns(2) and unshare(2).

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use super::{check, errno};

const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// The result of [`clone3`] in the parent or in the child.
#[derive(Debug)]
pub enum Side {
    /// Returned in the parent. Holds the child's pid, as seen by the parent, and a pidfd for the
    /// child.
    Parent { pid: i32, pidfd: OwnedFd },
    /// Returned in the new process.
    Child,
}

/// Forks this process into the new namespaces in `flags`, and into `cgroup` if given.
///
/// With `sibling`, the child's parent is the caller's parent (`CLONE_PARENT`).
pub fn clone3(flags: u64, cgroup: Option<BorrowedFd<'_>>, sibling: bool) -> nix::Result<Side> {
    let mut pidfd: RawFd = -1;
    let mut all = flags | libc::CLONE_PIDFD as u64;
    if cgroup.is_some() {
        all |= CLONE_INTO_CGROUP;
    }
    if sibling {
        all |= libc::CLONE_PARENT as u64;
    }
    let args = libc::clone_args {
        flags: all,
        pidfd: std::ptr::from_mut(&mut pidfd) as u64,
        child_tid: 0,
        parent_tid: 0,
        // With CLONE_PARENT, clone3(2) requires `exit_signal` to be 0, because the child inherits
        // the caller's exit signal.
        exit_signal: if sibling { 0 } else { libc::SIGCHLD as u64 },
        stack: 0,
        stack_size: 0,
        tls: 0,
        set_tid: 0,
        set_tid_size: 0,
        cgroup: cgroup.map_or(0, |fd| fd.as_raw_fd() as u64),
    };
    // SAFETY: without CLONE_VM or a new stack, this call behaves like fork(2). The program is
    // single-threaded, so the child cannot inherit a lock held by another thread. `args` and
    // `pidfd` outlive the call.
    let pid = check(unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<libc::clone_args>()) })?;
    if pid == 0 {
        return Ok(Side::Child);
    }
    let pid = i32::try_from(pid).map_err(|_| Errno::EOVERFLOW)?;
    // SAFETY: CLONE_PIDFD stored a new descriptor that nobody else owns.
    Ok(Side::Parent { pid, pidfd: unsafe { OwnedFd::from_raw_fd(pidfd) } })
}

/// Opens a pidfd for `pid`.
pub fn pidfd_open(pid: i32) -> nix::Result<OwnedFd> {
    kernel::process::pidfd_open(pid).map_err(errno)
}

/// Sends `signal` through a pidfd. Signal 0 only checks that the process exists.
pub fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> nix::Result<()> {
    kernel::process::pidfd_send_signal(pidfd, signal).map_err(errno)
}

/// Joins the namespaces in `kinds` (`CLONE_NEW*` flags). `fd` is a pidfd or a namespace descriptor.
pub fn setns(fd: BorrowedFd<'_>, kinds: u64) -> nix::Result<()> {
    let kinds = libc::c_int::try_from(kinds).map_err(|_| Errno::EINVAL)?;
    // SAFETY: the descriptor is open, and the call takes no pointers.
    check(unsafe { libc::setns(fd.as_raw_fd(), kinds) }.into()).map(drop)
}

/// Moves this process into new namespaces of `kinds`.
pub fn unshare(kinds: u64) -> nix::Result<()> {
    let kinds = libc::c_int::try_from(kinds).map_err(|_| Errno::EINVAL)?;
    // SAFETY: the call takes no pointers, and the program is single-threaded.
    check(unsafe { libc::unshare(kinds) }.into()).map(drop)
}

/// Exits immediately, without unwinding or running exit handlers inherited from the parent.
///
/// If a seccomp filter denies the exit system calls, this function aborts. libc's `_exit` would
/// loop forever in that case.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: neither call takes a pointer.
    unsafe {
        libc::syscall(libc::SYS_exit_group, code);
        libc::syscall(libc::SYS_exit, code);
    }
    // SAFETY: `abort` has no preconditions. It terminates the process even if seccomp also prevents
    // it from raising SIGABRT.
    unsafe { libc::abort() }
}

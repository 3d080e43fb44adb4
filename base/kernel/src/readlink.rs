//! Lets one thread answer the `readlink(2)` calls of another thread and of its descendants, using
//! `seccomp_unotify(2)`. It needs no privileges.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// The `AUDIT_ARCH_*` value of this processor, and its number of `readlink`. Where there is only
/// `readlinkat`, the number is not that of any system call.
const NATIVE: Option<(u32, u32)> = if cfg!(target_arch = "x86_64") {
    Some((0xC000_003E, 89))
} else if cfg!(target_arch = "aarch64") {
    Some((0xC000_00B7, u32::MAX))
} else {
    None
};
/// `SECCOMP_IOCTL_NOTIF_RECV` and `SECCOMP_IOCTL_NOTIF_SEND`.
const RECEIVE: libc::c_ulong = 0xC050_2100;
const SEND: libc::c_ulong = 0xC018_2101;
/// `SECCOMP_FILTER_FLAG_NEW_LISTENER` with `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`. Since the
/// latter needs Linux 5.19, older kernels intercept nothing.
const FLAGS: libc::c_ulong = 1 << 3 | 1 << 5;
/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`.
const CONTINUE: u32 = 1;

/// The queue of intercepted calls. It is readable while a call waits.
#[derive(Debug)]
pub struct Listener(OwnedFd);

/// A call that waits for [`Listener::answer`]. The addresses are those of the calling thread.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    id: u64,
    pub thread: u32,
    pub path: u64,
    pub buffer: u64,
    pub size: u64,
}

impl Listener {
    /// Intercepts the calls of this thread and of its future children for good. They also lose the
    /// effect of setuid bits.
    pub fn intercept() -> io::Result<Self> {
        let (architecture, readlink) = NATIVE.ok_or(io::ErrorKind::Unsupported)?;
        let readlinkat = u32::try_from(libc::SYS_readlinkat).map_err(io::Error::other)?;
        let instruction = |code, k, jt, jf| libc::sock_filter { code, jt, jf, k };
        let load = 0x20;
        let jump_if_equal = 0x15;
        let finish = 0x06;
        let mut filter = [
            instruction(load, 4, 0, 0),
            instruction(jump_if_equal, architecture, 0, 3),
            instruction(load, 0, 0, 0),
            instruction(jump_if_equal, readlink, 2, 0),
            instruction(jump_if_equal, readlinkat, 1, 0),
            instruction(finish, libc::SECCOMP_RET_ALLOW, 0, 0),
            instruction(finish, libc::SECCOMP_RET_USER_NOTIF, 0, 0),
        ];
        let program = libc::sock_fprog { len: 7, filter: filter.as_mut_ptr() };
        // SAFETY: the program and its instructions outlive the call, which copies them.
        let answer = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, FLAGS, &raw const program)
        };
        let descriptor = i32::try_from(check(answer)?).map_err(io::Error::other)?;
        // SAFETY: the kernel has just created this descriptor.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(descriptor) }))
    }

    /// Takes the next call. It fails if the caller was killed meanwhile.
    pub fn receive(&self) -> io::Result<Call> {
        // SAFETY: the structure has only integers, and the kernel wants them zeroed.
        let mut notice: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: the request writes one `seccomp_notif`.
        check(unsafe { libc::syscall(libc::SYS_ioctl, self.0.as_raw_fd(), RECEIVE, &raw mut notice) })?;
        let first = usize::from(libc::c_long::from(notice.data.nr) == libc::SYS_readlinkat);
        let [path, buffer, size] = [0, 1, 2].map(|index| notice.data.args[first + index]);
        Ok(Call { id: notice.id, thread: notice.pid, path, buffer, size })
    }

    /// Lets a call return `length`, or lets the kernel execute it if that is `None`.
    pub fn answer(&self, call: Call, length: Option<u16>) -> io::Result<()> {
        let flags = if length.is_some() { 0 } else { CONTINUE };
        let reply = libc::seccomp_notif_resp { id: call.id, val: length.unwrap_or(0).into(), error: 0, flags };
        // SAFETY: the request reads one `seccomp_notif_resp`.
        check(unsafe { libc::syscall(libc::SYS_ioctl, self.0.as_raw_fd(), SEND, &raw const reply) }).map(drop)
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn check(answer: libc::c_long) -> io::Result<libc::c_long> {
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer) }
}

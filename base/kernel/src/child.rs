//! Settings of a child process that take effect between `fork` and `exec`.
//!
//! The parent may have threads, so the code that runs in the child makes only system calls and
//! allocates nothing.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The `libc` crate lacks this constant.
pub(crate) const F_SETSIG: i32 = 10;

/// The root directory, credentials and limits of a program that [`chroot`] starts.
#[derive(Debug, Clone)]
pub struct Chroot {
    pub root: CString,
    /// The working directory, inside `root`.
    pub cwd: CString,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    /// The number of each resource of `setrlimit(2)`, with its soft and hard limit.
    pub limits: Vec<(u32, u64, u64)>,
}

/// Makes the child receive SIGTERM when the thread that spawns it ends, even by SIGKILL. See
/// `PR_SET_PDEATHSIG(2const)`.
pub fn end_with_thread(command: &mut Command) {
    let parent = std::process::id();
    let work = move || {
        // SAFETY: these calls take only integers.
        let current = unsafe {
            libc::signal(libc::SIGTERM, libc::SIG_DFL);
            check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM, 0, 0, 0))?;
            libc::getppid()
        };
        if current.unsigned_abs() == parent { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ESRCH)) }
    };
    // SAFETY: `work` makes only async-signal-safe system calls.
    unsafe { command.pre_exec(work) };
}

/// Makes the child's program inherit only stdin, stdout and stderr.
pub fn inherit_only_streams(command: &mut Command) {
    let work = || {
        // SAFETY: the calls take only integers, and close nothing before `exec`.
        unsafe {
            if libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) < 0 {
                for descriptor in crate::descriptor::above_streams() {
                    libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
                }
            }
        }
        Ok(())
    };
    // SAFETY: `work` makes only system calls and allocates nothing.
    unsafe { command.pre_exec(work) };
}

/// Makes the child ignore the setuid and setgid bits of its program, which would undo
/// [`end_with_thread`].
pub fn no_new_privileges(command: &mut Command) {
    // SAFETY: the closure makes one system call, which takes only integers.
    unsafe { command.pre_exec(|| check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))) };
}

/// Makes the child lead a new process group, with no signals blocked. The kernel kills that group
/// when the last write end of `reader`'s pipe is closed, provided that a read end is still open.
/// The child inherits one. See `F_SETSIG(2const)`.
///
/// It also restores the default for SIGCHLD in this process, which can then wait for the child.
pub fn lead_group_until_closed(command: &mut Command, reader: OwnedFd) {
    let work = move || {
        let pipe = reader.as_raw_fd();
        // SAFETY: these calls take only integers.
        unsafe {
            check(libc::setpgid(0, 0))?;
            check(libc::fcntl(pipe, libc::F_SETOWN, -libc::getpid()))?;
            check(libc::fcntl(pipe, F_SETSIG, libc::SIGKILL))?;
            check(libc::fcntl(pipe, libc::F_SETFL, libc::O_ASYNC))?;
            check(libc::fcntl(pipe, libc::F_SETFD, 0))?;
        }
        Ok(nix::sys::signal::SigSet::empty().thread_set_mask()?)
    };
    // SAFETY: `work` makes only async-signal-safe system calls, and `SIG_DFL` installs no handler.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        command.pre_exec(work);
    }
}

/// Runs the program in another root directory, below a supervising process.
///
/// The supervisor is the child that the caller sees. When the program exits, or SIGTERM arrives, it
/// kills all descendants and exits with the program's code. It needs no namespaces.
pub fn chroot(command: &mut Command, settings: Chroot) {
    let work = move || {
        // SAFETY: all zeroes are a valid signal set, and the set outlives the calls. The forked
        // process has one thread, and both sides go on with system calls only.
        unsafe {
            let mut signals: libc::sigset_t = std::mem::zeroed();
            libc::sigfillset(&raw mut signals);
            check(libc::sigprocmask(libc::SIG_SETMASK, &raw const signals, std::ptr::null_mut()))?;
            check(libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))?;
            let program = libc::fork();
            check(program)?;
            if program > 0 {
                supervise(program, &signals);
            }
            libc::sigemptyset(&raw mut signals);
            check(libc::sigprocmask(libc::SIG_SETMASK, &raw const signals, std::ptr::null_mut()))?;
        }
        enter(&settings)
    };
    // SAFETY: `work` makes only system calls and allocates nothing.
    unsafe { command.pre_exec(work) };
}

fn enter(settings: &Chroot) -> io::Result<()> {
    let Chroot { root, cwd, uid, gid, groups, limits } = settings;
    // SAFETY: every pointer refers to a value that outlives its call and has the given length.
    unsafe {
        check(libc::setsid())?;
        libc::umask(0o022);
        for &(resource, rlim_cur, rlim_max) in limits {
            let limit = libc::rlimit64 { rlim_cur, rlim_max };
            let none = std::ptr::null_mut::<libc::rlimit64>();
            if libc::syscall(libc::SYS_prlimit64, 0, resource, &raw const limit, none) < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        check(libc::chroot(root.as_ptr()))?;
        check(libc::chdir(cwd.as_ptr()))?;
        check(libc::setgroups(groups.len(), groups.as_ptr()))?;
        check(libc::setgid(*gid))?;
        check(libc::setuid(*uid))
    }
}

/// Waits for `program` or for SIGTERM, kills all descendants and exits.
fn supervise(program: i32, blocked: &libc::sigset_t) -> ! {
    // The parent waits until the pipe that reports a failed `exec` is closed in all processes.
    crate::descriptor::close_inherited();
    let mut code = None;
    while code.is_none() {
        // SAFETY: the signal set outlives the call, and the information pointer may be null.
        if unsafe { libc::sigwaitinfo(blocked, std::ptr::null_mut()) } == libc::SIGTERM {
            break;
        }
        while let Ok(Some((pid, ended))) = crate::process::wait_child(-1, libc::WNOHANG) {
            code = code.or_else(|| (pid == program).then_some(ended));
        }
    }
    // SAFETY: the call takes only integers.
    unsafe { libc::kill(-program, libc::SIGKILL) };
    // The children of a killed process become children of this one.
    while kill_children() && crate::process::wait_child(-1, 0).is_ok() {}
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.unwrap_or(128 + libc::SIGKILL)) }
}

/// Sends SIGKILL to the first children of this process. Returns false if it reached none.
fn kill_children() -> bool {
    let mut text = [0u8; 4096];
    // SAFETY: the path is a C string, and the kernel writes at most `text.len()` bytes.
    let length = unsafe {
        let file = libc::open(c"/proc/thread-self/children".as_ptr(), libc::O_RDONLY);
        let length = libc::read(file, text.as_mut_ptr().cast(), text.len());
        libc::close(file);
        usize::try_from(length).unwrap_or(0)
    };
    // Each number ends with a space. A number without one was cut off.
    let numbers = text[..length].split_inclusive(|byte| *byte == b' ').filter_map(|word| word.strip_suffix(b" "));
    let pids = numbers.filter_map(|word| std::str::from_utf8(word).ok()?.parse().ok());
    pids.filter(|pid| crate::process::send_signal(*pid, libc::SIGKILL).is_ok()).count() > 0
}

fn check(answer: i32) -> io::Result<()> {
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes `close_range` fail in the calling thread, as it does on an old kernel.
    fn deny_close_range(number: u32) -> io::Result<()> {
        let step = |code, jf, k| libc::sock_filter { code, jt: 0, jf, k };
        let denial = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned();
        // Load the call's number, compare it, and return one of two verdicts.
        let mut steps =
            [step(0x20, 0, 0), step(0x15, 1, number), step(6, 0, denial), step(6, 0, libc::SECCOMP_RET_ALLOW)];
        let program = libc::sock_fprog { len: 4, filter: steps.as_mut_ptr() };
        // SAFETY: the program and its steps outlive the call.
        check(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) })
    }

    #[test]
    fn only_streams_are_inherited_without_close_range() {
        let number = u32::try_from(libc::SYS_close_range).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "test -e /proc/self/fd/2 && test ! -e /proc/self/fd/700"]);
        no_new_privileges(&mut command);
        // SAFETY: the closure makes only system calls.
        unsafe { command.pre_exec(move || check(libc::dup2(2, 700)).and_then(|()| deny_close_range(number))) };
        inherit_only_streams(&mut command);
        assert!(command.status().unwrap().success());
    }
}

//! Process helpers: pidfds, signals and waiting for children.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

mod deferred;
mod id;

pub use deferred::DeferredSignals;
pub use id::{ProcessId, is_exiting};

use crate::descriptor::{event_counter, owned};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::sync::atomic::{AtomicI32, Ordering};

/// Replaces Rust's standard start-up code in a program with a C `main`. Ensures that descriptors 0,
/// 1 and 2 are open, and ignores SIGPIPE.
///
/// Unlike the standard code, this installs no stack overflow handler, in order to save system
/// calls.
pub fn begin() {
    let mut standard = [0, 1, 2].map(|fd| libc::pollfd { fd, events: 0, revents: 0 });
    // SAFETY: `standard` holds three entries and outlives the call.
    let answer = unsafe { libc::poll(standard.as_mut_ptr(), 3, 0) };
    for fd in standard.iter().filter(|one| answer < 0 || one.revents & libc::POLLNVAL != 0).map(|one| one.fd) {
        // SAFETY: F_GETFD only reads the descriptor's flags and takes no pointers. It fails
        // harmlessly if `fd` is not open.
        let open = unsafe { libc::fcntl(fd, libc::F_GETFD) } >= 0;
        // SAFETY: the path is a constant C string. `open` returns the lowest free descriptor, which
        // is the closed stdio descriptor `fd`. It stays open for the life of the process.
        if !open && unsafe { libc::open(c"/dev/null".as_ptr(), libc::O_RDWR) } != fd {
            // SAFETY: `_exit` takes no pointers, and the process has done nothing yet.
            unsafe { libc::_exit(1) };
        }
    }
    // SAFETY: SIG_IGN installs no handler function, so no code runs in signal context.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Opens a process handle that is safe against PID reuse. See `pidfd_open(2)`.
pub fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes two integers and touches no memory of ours.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    owned(fd)
}

/// Sends a signal through a pidfd. See `pidfd_send_signal(2)`.
pub fn pidfd_send_signal(process: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    // SAFETY: the descriptor is borrowed for the call; the info pointer is null, as the manual page
    // allows.
    let answer = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, process.as_raw_fd(), signal, std::ptr::null::<libc::siginfo_t>(), 0)
    };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sends a signal to a PID. See `kill(2)`.
pub fn send_signal(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes only integer arguments.
    if unsafe { libc::kill(pid, signal) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Waits for a blocked signal in `set` and returns its number. Supports real-time signals. See
/// `sigwait(3)`.
pub fn wait_signal(set: &nix::sys::signal::SigSet) -> io::Result<i32> {
    let mut signal = 0;
    // SAFETY: `sigwait` only reads the signal set and writes one integer to `signal`. Both outlive
    // the call.
    match unsafe { libc::sigwait(set.as_ref(), &raw mut signal) } {
        0 => Ok(signal),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Waits for a child (any child if `pid` is -1) and returns its PID and exit code. See
/// `waitpid(2)`.
///
/// The code is 128 plus the signal number if a signal, including a real-time signal, killed the
/// child. With `WNOHANG`, returns `None` if no child has exited.
pub fn wait_child(pid: i32, flags: i32) -> io::Result<Option<(i32, i32)>> {
    loop {
        let mut status = 0;
        // SAFETY: the kernel writes one integer into `status`.
        match unsafe { libc::waitpid(pid, &raw mut status, flags) } {
            0 => return Ok(None),
            -1 => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
            pid if libc::WIFEXITED(status) => return Ok(Some((pid, libc::WEXITSTATUS(status)))),
            pid if libc::WIFSIGNALED(status) => return Ok(Some((pid, 128 + libc::WTERMSIG(status)))),
            _ => {}
        }
    }
}

/// Returns the PID of an exited child without reaping it. See `waitid(2)`.
pub fn ended_child() -> io::Result<Option<i32>> {
    // SAFETY: all zeroes are a valid siginfo_t.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one siginfo_t into `info`.
    let answer = unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT) };
    if answer < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: after a successful `waitid`, `si_pid` is valid, or zero if no child has exited.
    let pid = unsafe { info.si_pid() };
    Ok((pid != 0).then_some(pid))
}

/// Forks and continues in the child, in a new session. The parent exits with status 0. Must be
/// called before any thread is started.
pub fn daemonize() -> io::Result<()> {
    // The parent may exit before the child runs. Leave the caller's process group first, so that a
    // signal to that group cannot kill the child then. This fails only for the leader of a group.
    nix::unistd::setsid().ok();
    // SAFETY: callers invoke this before starting any thread, so the forked child may run arbitrary
    // code.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: setsid takes no arguments.
        0 => match unsafe { libc::setsid() } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        },
        // SAFETY: `_exit` has no preconditions. It skips exit handlers, so the parent does not
        // clean up anything that the child still uses.
        _ => unsafe { libc::_exit(0) },
    }
}

/// Runs `work` in a forked child, which exits with the result. Returns the child's PID. Must be
/// called before any thread is started.
pub fn fork(work: impl FnOnce() -> u8) -> io::Result<i32> {
    // SAFETY: callers invoke this before starting any thread, so the forked child may run arbitrary
    // code.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            let code = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).unwrap_or(u8::MAX);
            // SAFETY: `_exit` has no preconditions. It cleans up nothing that the parent uses.
            unsafe { libc::_exit(code.into()) }
        }
        child => Ok(child),
    }
}

/// The eventfd that [`child_ended`] writes to.
static ENDED_CHILDREN: AtomicI32 = AtomicI32::new(-1);

/// Installs a SIGCHLD handler and returns an eventfd that becomes readable whenever a child exits.
/// Neither the handler nor the eventfd survives `exec`.
pub fn ended_children() -> io::Result<BorrowedFd<'static>> {
    use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
    // Leak the eventfd deliberately, because the signal handler may write to it at any time.
    let counter = event_counter()?.into_raw_fd();
    ENDED_CHILDREN.store(counter, Ordering::Relaxed);
    let flags = SaFlags::SA_RESTART | SaFlags::SA_NOCLDSTOP;
    let action = SigAction::new(SigHandler::Handler(child_ended), flags, SigSet::empty());
    // SAFETY: the signal handler is async-signal-safe, because it only calls `write` and restores
    // errno.
    unsafe { sigaction(Signal::SIGCHLD, &action) }?;
    // SAFETY: the descriptor was leaked above and is never closed.
    Ok(unsafe { BorrowedFd::borrow_raw(counter) })
}

extern "C" fn child_ended(_: libc::c_int) {
    count(&ENDED_CHILDREN);
}

/// The eventfd that [`interrupted`] writes to.
static INTERRUPTS: AtomicI32 = AtomicI32::new(-1);

/// Catches SIGINT and SIGTERM until it is dropped, and then restores their earlier actions. Unlike
/// a signal mask, it has no effect on child processes.
#[derive(Debug)]
pub struct Interrupts {
    earlier: Vec<(nix::sys::signal::Signal, nix::sys::signal::SigAction)>,
}

impl Interrupts {
    /// Installs the handlers. Also returns a non-blocking eventfd that counts the signals.
    pub fn catch() -> io::Result<(Self, BorrowedFd<'static>)> {
        use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
        if INTERRUPTS.load(Ordering::Relaxed) < 0 {
            // Leak the eventfd, because the signal handler may write to it at any time.
            INTERRUPTS.store(event_counter()?.into_raw_fd(), Ordering::Relaxed);
        }
        let action = SigAction::new(SigHandler::Handler(interrupted), SaFlags::SA_RESTART, SigSet::empty());
        let mut this = Self { earlier: Vec::new() };
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            // SAFETY: the signal handler is async-signal-safe, because it only calls `write` and
            // restores errno.
            this.earlier.push((signal, unsafe { sigaction(signal, &action) }?));
        }
        // SAFETY: the descriptor was leaked above and is never closed.
        Ok((this, unsafe { BorrowedFd::borrow_raw(INTERRUPTS.load(Ordering::Relaxed)) }))
    }
}

impl Drop for Interrupts {
    fn drop(&mut self) {
        for (signal, action) in &self.earlier {
            // SAFETY: the action was installed before, so its handler is as safe as it was then.
            unsafe { nix::sys::signal::sigaction(*signal, action) }.ok();
        }
    }
}

extern "C" fn interrupted(_: libc::c_int) {
    count(&INTERRUPTS);
}

/// Adds one to an eventfd. It is async-signal-safe.
fn count(counter: &AtomicI32) {
    let one = 1u64.to_ne_bytes();
    // SAFETY: write(2) is async-signal-safe, the buffer outlives the call, and errno is
    // thread-local.
    unsafe {
        let errno = *libc::__errno_location();
        libc::write(counter.load(Ordering::Relaxed), one.as_ptr().cast(), one.len());
        *libc::__errno_location() = errno;
    }
}

/// Lets the calling thread run before all ordinary threads of the host, if it is permitted. The
/// threads and processes that it starts get the ordinary priority. See sched(7).
pub fn prefer_this_thread() {
    let lowest_real_time_priority: libc::c_int = 1;
    let policy = libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK;
    // SAFETY: the kernel reads a `struct sched_param`, which consists of one `int`.
    let answer =
        unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const lowest_real_time_priority) };
    if answer < 0 {
        // SAFETY: the call takes no pointer. On Linux it affects only the calling thread.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -20) };
    }
}

//! The parts of a deadline that holds while the host is short of memory or its disk hangs.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::ptr;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The interval at which an [`Alarm`] repeats, for a process that is stopped again.
const REPEAT: Duration = Duration::from_millis(100);

fn checked(answer: libc::c_int) -> io::Result<()> {
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Keeps all present and future pages of this process in memory. See `mlockall(2)`.
pub fn lock_memory() -> io::Result<()> {
    // SAFETY: the call takes no pointer and changes the content of no page.
    checked(unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE) })
}

/// Makes the kernel send SIGCONT to this process when the other end of `socket` is closed, which
/// resumes it after SIGSTOP. See `F_SETSIG(2const)`.
pub fn resume_when_closed(socket: BorrowedFd<'_>) -> io::Result<()> {
    let socket = socket.as_raw_fd();
    // SAFETY: these calls take only integers.
    unsafe {
        checked(libc::fcntl(socket, libc::F_SETOWN, libc::getpid()))?;
        checked(libc::fcntl(socket, crate::child::F_SETSIG, libc::SIGCONT))?;
        checked(libc::fcntl(socket, libc::F_SETFL, libc::O_ASYNC))
    }
}

/// The first eight bytes of a file, as a number that several processes share through memory.
#[derive(Debug)]
pub struct SharedNumber(*mut u64);

impl SharedNumber {
    /// Maps `file`, which must be open for reading and writing, and must never be truncated.
    pub fn map(file: &File) -> io::Result<Self> {
        if file.metadata()?.len() < u64::from(u64::BITS / 8) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses the address, so no existing mapping is replaced.
        let address =
            unsafe { libc::mmap(ptr::null_mut(), size_of::<u64>(), access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self(address.cast())) }
    }

    /// Returns the number.
    pub fn get(&self) -> &AtomicU64 {
        // SAFETY: the mapping begins at a page boundary, lives as long as `self`, and is accessed
        // only through this atomic.
        unsafe { AtomicU64::from_ptr(self.0) }
    }
}

impl Drop for SharedNumber {
    fn drop(&mut self) {
        // SAFETY: `map` created this mapping, and no reference to it outlives `self`.
        unsafe { libc::munmap(self.0.cast(), size_of::<u64>()) };
    }
}

/// A timer on the clock of [`crate::time::since_boot`] that makes a descriptor readable. It sends
/// SIGCONT, so it also resumes this process after SIGSTOP. See `timer_create(2)`.
#[derive(Debug)]
pub struct Alarm {
    timer: libc::timer_t,
    signals: SignalFd,
}

impl Alarm {
    /// Creates the timer and blocks SIGCONT. Must be called before any thread is started.
    pub fn new() -> io::Result<Self> {
        let resume = SigSet::from(Signal::SIGCONT);
        resume.thread_block()?;
        let signals = SignalFd::with_flags(&resume, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let mut timer = ptr::null_mut();
        // SAFETY: zero is a valid value of each field of `sigevent`, and both pointers are valid
        // for the call.
        checked(unsafe {
            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_SIGNAL;
            event.sigev_signo = libc::SIGCONT;
            libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer)
        })?;
        Ok(Self { timer, signals })
    }

    /// Clears the descriptor, and lets the timer fire from the time `at` on.
    pub fn set(&self, at: Duration) -> io::Result<()> {
        self.signals.read_signal()?;
        let spec = |time: Duration| *nix::sys::time::TimeSpec::from_duration(time).as_ref();
        let times = libc::itimerspec { it_interval: spec(REPEAT), it_value: spec(at) };
        // SAFETY: the timer exists until `self` is dropped, and `times` is valid for the call.
        checked(unsafe { libc::timer_settime(self.timer, libc::TIMER_ABSTIME, &raw const times, ptr::null_mut()) })
    }
}

impl AsFd for Alarm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.signals.as_fd()
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // SAFETY: `new` created this timer, and it is not used again.
        unsafe { libc::timer_delete(self.timer) };
    }
}

//! Answers the system calls of simulated threads. A call that would block parks its thread.
#![expect(non_upper_case_globals, reason = "the numbers of system calls have the names of the C library")]

use super::threads::{self, PROCESS, Wait};
use super::{Kind, MS, disk, lan, now, tcp, trap, with};
use libc::*;
use std::ffi::{CStr, OsStr};
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// The time after which a thread that has yielded, or found a file locked, runs again.
const YIELD: u64 = MS / 100;
const LOCK_AGAIN: u64 = 2 * MS;
/// The id of each process. The real one would get into the locks of backups, and change the run.
const PROCESS_ID: pid_t = 4_194_303;

/// A system call. Its result is negative for an error, as that of the kernel is.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) number: c_long,
    pub(super) arguments: [i64; 6],
}

pub(super) fn error(code: c_int) -> i64 {
    -i64::from(code)
}

impl Call {
    /// # Safety
    /// The call must be safe to make for as long as this value is used, and each method must be
    /// used with an argument of the type that it names.
    pub(super) unsafe fn new(number: c_long, arguments: [i64; 6]) -> Self {
        Self { number, arguments }
    }

    /// Makes the call on the real kernel.
    pub(super) fn pass(&self) -> i64 {
        let [a, b, c, d, e, f] = self.arguments;
        // SAFETY: see `new`.
        let result = unsafe { syscall(self.number, a, b, c, d, e, f) };
        if result == -1 { error(std::io::Error::last_os_error().raw_os_error().unwrap_or(EIO)) } else { result }
    }

    fn with(mut self, index: usize, value: i64) -> Self {
        self.arguments[index] = value;
        self
    }

    #[expect(clippy::cast_possible_truncation, reason = "the kernel reads only the lower half, too")]
    pub(super) fn int(&self, index: usize) -> c_int {
        self.arguments[index] as c_int
    }

    pub(super) fn size(&self, index: usize) -> usize {
        usize::try_from(self.arguments[index]).unwrap_or(0)
    }

    pub(super) fn pointee<'a, T>(&self, index: usize) -> Option<&'a mut T> {
        // SAFETY: see `new`.
        unsafe { (self.arguments[index] as *mut T).as_mut() }
    }

    /// Returns the array whose address is at `index`, and whose length follows it.
    pub(super) fn slice<'a, T>(&self, index: usize) -> &'a mut [T] {
        // SAFETY: see `new`.
        let slice = |first| unsafe { std::slice::from_raw_parts_mut(first, self.size(index + 1)) };
        if self.arguments[index] == 0 { &mut [] } else { slice(self.arguments[index] as *mut T) }
    }

    pub(super) fn path(&self, index: usize) -> &Path {
        // SAFETY: see `new`.
        let text = (self.arguments[index] != 0).then(|| unsafe { CStr::from_ptr(self.arguments[index] as *const _) });
        Path::new(OsStr::from_bytes(text.unwrap_or_default().to_bytes()))
    }

    /// Returns the `timespec` at `index` in ns.
    fn time(&self, index: usize) -> Option<u64> {
        let time = self.pointee::<timespec>(index)?;
        Some(time.tv_sec.cast_unsigned().saturating_mul(1_000 * MS).saturating_add(time.tv_nsec.cast_unsigned()))
    }

    fn after(&self, index: usize) -> u64 {
        self.time(index).map_or(u64::MAX, |time| now().saturating_add(time))
    }

    fn after_ms(&self, index: usize) -> u64 {
        u64::try_from(self.int(index)).map_or(u64::MAX, |ms| now() + ms * MS)
    }

    pub(super) fn kind(&self) -> Option<Kind> {
        with(|state| state.descriptors.get(&self.int(0)).map(|descriptor| descriptor.kind))
    }

    /// Registers the descriptor that the call returns.
    pub(super) fn opened(result: i64, kind: Kind) -> i64 {
        if let Ok(fd @ 0..) = RawFd::try_from(result) {
            with(|state| state.register(fd, kind));
        }
        result
    }

    pub(super) fn answer(self) -> i64 {
        match self.number {
            // The allocator holds its lock, so these must not allocate.
            SYS_brk | SYS_mmap | SYS_munmap | SYS_mremap | SYS_mprotect | SYS_madvise => self.pass(),
            SYS_futex => self.futex(),
            SYS_bind | SYS_connect | SYS_getsockname | SYS_setsockopt | SYS_sendto | SYS_sendmsg | SYS_read
            | SYS_recvfrom | SYS_recvmsg
                if self.kind() == Some(Kind::Lan) =>
            {
                lan::answer(&self)
            }
            SYS_sched_yield => self.sleep(YIELD),
            SYS_nanosleep => self.sleep(self.time(0).unwrap_or(0)),
            SYS_clock_nanosleep if self.int(1) == 0 => self.sleep(self.time(2).unwrap_or(0)),
            SYS_clock_nanosleep => self.sleep(self.time(2).unwrap_or(0).saturating_sub(now())),
            SYS_epoll_wait | SYS_epoll_pwait => {
                self.with(3, 0).until_ready(&[watch(self.int(0), POLLIN)], self.after_ms(3))
            }
            SYS_poll | SYS_ppoll => {
                let deadline = if self.number == SYS_poll { self.after_ms(2) } else { self.after(2) };
                Self { number: SYS_poll, ..self }.with(2, 0).until_ready(self.slice(0), deadline)
            }
            SYS_getrandom => self.fill_at_random(0),
            SYS_write if [STDOUT_FILENO, STDERR_FILENO].contains(&self.int(0)) => self.print(),
            SYS_read | SYS_readv | SYS_recvfrom | SYS_recvmsg => self.transfer(POLLIN),
            SYS_write | SYS_writev | SYS_sendto | SYS_sendmsg => self.transfer(POLLOUT),
            SYS_flock if self.int(1) & LOCK_NB == 0 => self.with(1, self.arguments[1] | i64::from(LOCK_NB)).lock(),
            SYS_fcntl if self.int(1) == F_OFD_SETLKW => self.with(1, F_OFD_SETLK.into()).lock(),
            SYS_close => {
                with(|state| state.closed(self.int(0)));
                self.pass()
            }
            SYS_dup => Self::opened(self.pass(), self.kind().unwrap_or(Kind::Other)),
            SYS_fcntl if [F_DUPFD, F_DUPFD_CLOEXEC].contains(&self.int(1)) => {
                Self::opened(self.pass(), self.kind().unwrap_or(Kind::Other))
            }
            SYS_epoll_create1 | SYS_eventfd2 | SYS_inotify_init1 => Self::opened(self.pass(), Kind::Other),
            SYS_memfd_create => Self::opened(self.pass(), Kind::File(None)),
            SYS_pipe2 => self.open_pair(0),
            SYS_socketpair => self.open_pair(3),
            SYS_socket if self.int(0) == AF_UNIX => Self::opened(self.pass(), Kind::Other),
            SYS_socket if (self.int(0), self.int(1) & 0xff) == (AF_INET, SOCK_STREAM) => tcp::open(&self),
            SYS_socket => lan::open(&self),
            SYS_bind | SYS_listen | SYS_connect | SYS_accept4 | SYS_getsockname | SYS_getpeername | SYS_getsockopt
            | SYS_setsockopt => match self.kind() {
                Some(Kind::Tcp(socket)) => tcp::answer(&self, socket),
                _ if self.number == SYS_accept4 => Self::opened(self.transfer(POLLIN), Kind::Other),
                _ if self.number == SYS_getsockopt && (self.int(1), self.int(2)) == (SOL_SOCKET, SO_PEERCRED) => {
                    let result = self.pass();
                    self.pointee::<ucred>(3)
                        .into_iter()
                        .for_each(|peer| (peer.pid, peer.uid, peer.gid) = (PROCESS_ID, 0, 0));
                    result
                }
                _ => self.pass(),
            },
            SYS_getpid => PROCESS_ID.into(),
            // All processes and files seem to be root's.
            SYS_getuid | SYS_geteuid | SYS_getgid | SYS_getegid | SYS_chown | SYS_fchown | SYS_lchown
            | SYS_fchownat => 0,
            // The simulator chooses the thread that runs, and must not get ahead of other programs.
            SYS_setpriority => 0,
            // No other program runs, and there are no mounts or namespaces.
            SYS_clone | SYS_clone3 | SYS_fork | SYS_vfork | SYS_execve | SYS_kill | SYS_pidfd_open | SYS_mount
            | SYS_umount2 | SYS_fsopen | SYS_open_tree | SYS_unshare | SYS_setns | SYS_bpf | SYS_sendfile
            | SYS_splice | SYS_copy_file_range | SYS_timerfd_create | SYS_adjtimex | SYS_clock_adjtime => error(ENOSYS),
            SYS_sched_getaffinity => {
                let result = self.pass();
                self.pointee::<[u64; 1]>(2).into_iter().for_each(|processors| *processors = [0b11]);
                result.min(8)
            }
            SYS_sysinfo => {
                let result = self.pass();
                if let Some(facts) = self.pointee::<sysinfo>(0) {
                    (facts.totalram, facts.freeram, facts.mem_unit) = (8 << 30, 4 << 30, 1);
                    (facts.uptime, facts.loads, facts.procs) = ((now() / (1_000 * MS)).cast_signed(), [0; 3], 1);
                }
                result
            }
            _ => disk::answer(&self),
        }
    }

    fn sleep(self, ns: u64) -> i64 {
        threads::sleep(ns);
        0
    }

    fn fill_at_random(self, index: usize) -> i64 {
        with(|state| self.slice(index).fill_with(|| state.random.next().to_le_bytes()[0]));
        self.arguments[index + 1]
    }

    fn futex(self) -> i64 {
        let operation = self.int(1) & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME);
        let deadline = match operation {
            FUTEX_WAKE | FUTEX_WAKE_BITSET => {
                let count = usize::try_from(self.int(2)).unwrap_or(usize::MAX);
                return with(|state| state.scheduler.wake(self.arguments[0], count)) as i64;
            }
            FUTEX_WAIT => self.after(3),
            FUTEX_WAIT_BITSET if self.int(1) & FUTEX_CLOCK_REALTIME == 0 => self.time(3).unwrap_or(u64::MAX),
            FUTEX_WAIT_BITSET => self.time(3).map_or(u64::MAX, |at| now() + at.saturating_sub(trap::system_time())),
            _ => return error(ENOSYS),
        };
        if self.pointee::<c_int>(0).is_none_or(|value| *value != self.int(2)) {
            return error(EAGAIN);
        }
        let wait = if self.int(1) & FUTEX_PRIVATE_FLAG == 0 { Wait::Join } else { Wait::Futex(self.arguments[0]) };
        if threads::park(wait, deadline) { 0 } else { error(ETIMEDOUT) }
    }

    /// Repeats a call that returns the number of ready descriptors, until that is not 0.
    fn until_ready(self, descriptors: &[pollfd], deadline: u64) -> i64 {
        loop {
            let count = self.pass();
            if count != 0 || deadline <= now() || !threads::park(Wait::Descriptors(descriptors.to_vec()), deadline) {
                return count;
            }
        }
    }

    fn print(self) -> i64 {
        let keep = |output: &mut Vec<u8>| output.extend_from_slice(self.slice(1));
        match with(|state| state.processes[PROCESS.get()].output.as_mut().map(keep)) {
            Some(()) => self.arguments[2],
            None => self.pass(),
        }
    }

    /// Reads, writes or accepts. A descriptor in blocking mode waits for `events`.
    pub(super) fn transfer(self, events: c_short) -> i64 {
        let fd = self.int(0);
        let flags = match self.kind() {
            Some(Kind::File(_)) | None => return disk::answer(&self),
            Some(Kind::Random) => return self.fill_at_random(1),
            // SAFETY: this only reads the flags of a descriptor.
            Some(Kind::Tcp(_) | Kind::Lan | Kind::Other) => unsafe { fcntl(fd, F_GETFL) },
        };
        let own_flags = match self.number {
            SYS_recvfrom | SYS_sendto => self.int(3),
            SYS_recvmsg | SYS_sendmsg => self.int(2),
            _ => 0,
        };
        if flags & O_NONBLOCK != 0 || own_flags & MSG_DONTWAIT != 0 {
            return self.pass();
        }
        let deadline = timeout(fd, events).map_or(u64::MAX, |ns| now() + ns);
        loop {
            // SAFETY: this only changes the flags of a descriptor, while no other thread runs.
            let result = unsafe {
                fcntl(fd, F_SETFL, flags | O_NONBLOCK);
                let result = self.pass();
                fcntl(fd, F_SETFL, flags);
                result
            };
            if result != error(EAGAIN) || !threads::park(Wait::Descriptors(vec![watch(fd, events)]), deadline) {
                return result;
            }
        }
    }

    fn lock(self) -> i64 {
        let began = now();
        loop {
            match self.pass() {
                // A hung disk keeps a file locked for long.
                busy if busy == error(EAGAIN) => threads::sleep(LOCK_AGAIN + (now() - began) / 8),
                result => return result,
            }
        }
    }

    fn open_pair(self, index: usize) -> i64 {
        let result = self.pass();
        for fd in self.pointee::<[RawFd; 2]>(index).filter(|_| result == 0).into_iter().flatten() {
            with(|state| state.register(*fd, Kind::Other));
        }
        result
    }
}

pub(super) fn watch(fd: RawFd, events: c_short) -> pollfd {
    pollfd { fd, events, revents: 0 }
}

/// Returns the timeout of a socket in ns, if it has one.
fn timeout(fd: RawFd, events: c_short) -> Option<u64> {
    let option = if events == POLLIN { SO_RCVTIMEO } else { SO_SNDTIMEO };
    let mut time = timeval { tv_sec: 0, tv_usec: 0 };
    let mut size = socklen_t::try_from(size_of::<timeval>()).ok()?;
    // SAFETY: `size` is that of `time`.
    unsafe { getsockopt(fd, SOL_SOCKET, option, (&raw mut time).cast(), &raw mut size) };
    Some(((time.tv_sec * 1_000_000 + time.tv_usec) * 1_000).cast_unsigned()).filter(|ns| *ns > 0)
}

/// Returns the number of ready descriptors, without waiting.
pub(super) fn poll(descriptors: &mut [pollfd]) -> c_int {
    // SAFETY: the pointer and the length are those of one slice.
    unsafe { libc::poll(descriptors.as_mut_ptr(), descriptors.len() as nfds_t, 0) }
}

pub(super) fn replace_with_null(fd: RawFd) {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null").expect("every system has it");
    // SAFETY: the owner of `fd` never runs again.
    unsafe { dup2(std::os::fd::AsRawFd::as_raw_fd(&null), fd) };
}

pub(super) fn thread_id() -> i64 {
    // SAFETY: the call has no arguments.
    unsafe { gettid() }.into()
}

pub(super) fn has_thread(id: i64) -> bool {
    // SAFETY: signal 0 is not sent.
    unsafe { syscall(SYS_tgkill, getpid(), id, 0) == 0 }
}

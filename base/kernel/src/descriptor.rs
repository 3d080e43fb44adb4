//! Helpers for closing, sending and receiving file descriptors, and for inotify and eventfd.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Closes all inherited descriptors except stdin, stdout and stderr, using `close_range(2)`. Must
/// be called before the process opens anything, or in a forked child that never returns.
pub fn close_inherited() {
    // SAFETY: no Rust value that the process still uses owns these descriptors.
    unsafe {
        if libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) < 0 {
            for descriptor in above_streams() {
                libc::close(descriptor);
            }
        }
    }
}

/// Returns the numbers of the possible descriptors after stderr, for hosts on which an old kernel
/// or a seccomp filter refuses `close_range`. Allocates nothing.
pub(crate) fn above_streams() -> std::ops::Range<RawFd> {
    /// The default of `fs.nr_open`. A higher limit would make a loop over all numbers take minutes.
    const DESCRIPTORS_MAX: RawFd = 1 << 20;
    let soft = getrlimit(Resource::RLIMIT_NOFILE).ok().and_then(|(soft, _)| RawFd::try_from(soft).ok());
    3..soft.unwrap_or(DESCRIPTORS_MAX).min(DESCRIPTORS_MAX)
}

/// Raises this process's limit on open files towards `wanted`, as far as its hard limit allows.
/// Returns the limit that then applies. See `getrlimit(2)`.
pub fn raise_limit(wanted: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return wanted };
    let raised = wanted.clamp(soft, hard);
    setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised)
}

/// Starts writing a file's dirty pages to disk without waiting, so that a later `fsync` has less to
/// do. Errors are left for that `fsync` to report. See `sync_file_range(2)`.
pub fn start_writeback(file: BorrowedFd<'_>) {
    // SAFETY: the call takes only integers, and the descriptor is borrowed for its duration.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Writes a file's dirty pages to disk and waits for them. Unlike `fsync`, this does not flush the
/// disk's cache or the journal, so it costs nothing for a clean file.
pub fn write_back(file: BorrowedFd<'_>) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes only integers, and the descriptor is borrowed for its duration.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Gives the calling thread its own file descriptor table, containing only stdin, stdout, stderr
/// and `keep`. The limit on open files then applies to this thread separately.
///
/// The thread must not own any other descriptor, because all others are closed for it.
pub fn own_files(keep: BorrowedFd<'_>) -> io::Result<()> {
    // Block SIGCHLD in this thread. The signal handler writes to an eventfd, and that descriptor
    // will not exist in this thread's private descriptor table.
    nix::sys::signal::SigSet::from(nix::sys::signal::Signal::SIGCHLD).thread_block()?;
    let keep = libc::c_uint::try_from(keep.as_raw_fd()).map_err(io::Error::other)?;
    for (first, last) in [(3, keep.saturating_sub(1)), (keep + 1, libc::c_uint::MAX)] {
        if first > last {
            continue;
        }
        // SAFETY: the calling thread owns none of the closed descriptors, and other threads keep
        // the original table.
        let answer = unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) };
        if answer != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Sends file descriptors over a unix socket (`SCM_RIGHTS`), with one byte of payload. Fails
/// instead of blocking, and raises no SIGPIPE.
pub fn send_descriptors(socket: BorrowedFd<'_>, descriptors: &[OwnedFd]) -> io::Result<()> {
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
    let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    sendmsg::<()>(socket.as_raw_fd(), &[io::IoSlice::new(&[0])], &[ControlMessage::ScmRights(&raw)], flags, None)?;
    Ok(())
}

/// Receives one file descriptor over a unix socket (`SCM_RIGHTS`), such as the pty that an OCI
/// runtime sends to its `--console-socket`. Returns `None` if the message carries no descriptor.
pub fn receive_descriptor(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    let mut text = [0u8; 4096];
    let mut space = nix::cmsg_space!([RawFd; 4]);
    let mut parts = [io::IoSliceMut::new(&mut text)];
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut received = None;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = part {
            for raw in descriptors {
                // SAFETY: the kernel has just installed this descriptor for us; nobody else owns
                // it.
                let fd = unsafe { OwnedFd::from_raw_fd(raw) };
                received.get_or_insert(fd);
            }
        }
    }
    Ok(received)
}

/// Returns an `inotify(7)` descriptor that watches a file or directory for the events in `mask`.
pub fn watch(path: &std::path::Path, mask: u32) -> io::Result<OwnedFd> {
    use std::os::unix::ffi::OsStrExt;
    // SAFETY: the call takes only an integer argument.
    let fd = owned(i64::from(unsafe { libc::inotify_init1(libc::IN_CLOEXEC | libc::IN_NONBLOCK) }))?;
    let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the path is a NUL-terminated string that outlives the call.
    let answer = unsafe { libc::inotify_add_watch(fd.as_fd().as_raw_fd(), path.as_ptr(), mask) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(fd) }
}

/// Creates a non-blocking `eventfd(2)`, which is readable while its counter is non-zero.
pub fn event_counter() -> io::Result<OwnedFd> {
    // SAFETY: the call takes only integer arguments.
    owned(i64::from(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) }))
}

/// Takes ownership of the descriptor a system call returned.
pub(crate) fn owned(answer: i64) -> io::Result<OwnedFd> {
    match RawFd::try_from(answer) {
        // SAFETY: a non-negative return value is a new descriptor with no other owner.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Takes the first socket that systemd passed to this process (`sd_listen_fds(3)`), and marks it
/// close-on-exec. Returns `None` if there is none, or if it was already taken.
pub fn activation_socket() -> Option<OwnedFd> {
    /// The number of the first passed descriptor, `SD_LISTEN_FDS_START`.
    const FIRST: i32 = 3;
    static TAKEN: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let is_passed = number("LISTEN_PID") == Some(std::process::id()) && number("LISTEN_FDS")? > 0;
    if !is_passed || TAKEN.swap(true, std::sync::atomic::Ordering::Relaxed) {
        return None;
    }
    // SAFETY: `fcntl` touches no memory, and fails if the descriptor is not open.
    let is_open = unsafe { libc::fcntl(FIRST, libc::F_SETFD, libc::FD_CLOEXEC) } == 0;
    // SAFETY: The descriptor is open and was inherited for this purpose. `TAKEN` ensures one owner.
    is_open.then(|| unsafe { OwnedFd::from_raw_fd(FIRST) })
}

/// Opens `/dev/null` for reading and writing.
pub fn open_null() -> io::Result<std::fs::File> {
    std::fs::File::options().read(true).write(true).open("/dev/null")
}

/// Replaces the standard streams with `null`, so that their other ends see them close.
pub fn detach_streams(null: &std::fs::File) -> io::Result<()> {
    nix::unistd::dup2_stdin(null)?;
    nix::unistd::dup2_stdout(null)?;
    Ok(nix::unistd::dup2_stderr(null)?)
}

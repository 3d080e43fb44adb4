//! Starts a program as an orphan without copying an address space.
//!
//! A program that forks to leave its parent pays for a second address space. Here an intermediate
//! process starts the program and exits. Both share the caller's memory until then, as with
//! vfork(2), so they make only system calls.

use super::wait_child;
use nix::sys::signal::{SigSet, SigmaskHow};
use std::ffi::{CString, OsStr, c_char, c_int, c_void};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Stack size of each of the two processes, which call only libc's system call wrappers.
const STACK_BYTES: usize = 32 * 1024;

/// The data that the three processes share.
struct Shared {
    argv: [*const c_char; 3],
    /// The descriptors that become 0 and 1.
    streams: [RawFd; 2],
    /// The caller's signal mask.
    mask: SigSet,
    /// The top of the program's stack until it calls `execve`.
    stack: *mut c_void,
    /// The error of the first call that failed, or 0.
    errno: c_int,
    /// True once the program has stopped using the shared memory.
    is_done: bool,
}

/// Starts `program` with one argument as an orphan, which init or the nearest subreaper adopts and
/// reaps. It inherits the environment, stderr, the signal mask and ignored signals.
///
/// # Errors
/// Fails if the program cannot be executed, or if `stdin` or `stdout` is descriptor 0 or 1.
pub fn spawn_orphan(program: &Path, argument: &OsStr, stdin: OwnedFd, stdout: OwnedFd) -> io::Result<()> {
    let (program, argument) = (CString::new(program.as_os_str().as_bytes())?, CString::new(argument.as_bytes())?);
    let streams = [stdin.as_raw_fd(), stdout.as_raw_fd()];
    if streams.iter().any(|fd| *fd <= libc::STDOUT_FILENO) {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    // The element type aligns the stacks to 16 bytes.
    let mut stacks = [(); 2].map(|()| Vec::<u128>::with_capacity(STACK_BYTES / size_of::<u128>()));
    let [first, second] = stacks.each_mut().map(|stack| stack.spare_capacity_mut().as_mut_ptr_range().end.cast());
    let argv = [program.as_ptr(), argument.as_ptr(), std::ptr::null()];
    // Block all signals, so that the caller's handlers cannot run in the two new processes.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let mut shared = Box::new(Shared { argv, streams, mask, stack: second, errno: 0, is_done: false });
    // SAFETY: the stacks, `shared` and its strings and descriptors outlive the call.
    let pid = unsafe { vfork(intermediate, first, libc::CLONE_FILES, &raw mut *shared) };
    // Setting a mask that the thread had before cannot fail.
    mask.thread_set_mask().ok();
    if pid > 0 {
        // The wait fails if SIGCHLD is ignored, and the kernel has then reaped the process.
        wait_child(pid, 0).ok();
        if !shared.is_done {
            // The program may not have reached `execve` yet, and would then still use this memory.
            std::mem::forget((stacks, shared, program, argument));
            return Err(io::Error::other("the intermediate process was killed"));
        }
    }
    if shared.errno == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(shared.errno)) }
}

/// Runs `entry` in a new process that shares this memory, and waits until that process has exited
/// or called `execve`. Returns its PID, or -1 after storing the error in `shared`.
///
/// # Safety
/// `stack` must be the top of an unused stack, and `shared` must be valid.
unsafe fn vfork(
    entry: extern "C" fn(*mut c_void) -> c_int,
    stack: *mut c_void,
    flags: c_int,
    shared: *mut Shared,
) -> c_int {
    // SAFETY: `CLONE_VFORK` suspends this thread, so the new process alone uses `shared` and the
    // thread's `errno`.
    unsafe {
        let pid = libc::clone(entry, stack, flags | libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD, shared.cast());
        if pid < 0 {
            (*shared).errno = *libc::__errno_location();
        }
        pid
    }
}

extern "C" fn intermediate(shared: *mut c_void) -> c_int {
    let shared = shared.cast::<Shared>();
    // SAFETY: `spawn_orphan` passes its `Shared`, whose second stack is unused.
    unsafe {
        let pid = vfork(execute, (*shared).stack, 0, shared);
        if pid > 0 && (*shared).errno != 0 {
            libc::waitpid(pid, std::ptr::null_mut(), 0);
        }
        (*shared).is_done = true;
    }
    0
}

extern "C" fn execute(shared: *mut c_void) -> c_int {
    let shared = shared.cast::<Shared>();
    // SAFETY: `intermediate` passes the `Shared` of `spawn_orphan`, whose `argv` ends with a null
    // pointer. This process has its own descriptors and signal handlers, and all zeroes are a valid
    // `sigaction`.
    unsafe {
        let Shared { argv, streams: [stdin, stdout], mask, .. } = *shared;
        for signal in 1..=libc::SIGRTMAX() {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            if ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction) {
                libc::signal(signal, libc::SIG_DFL);
            }
        }
        libc::sigprocmask(libc::SIG_SETMASK, mask.as_ref(), std::ptr::null_mut());
        if libc::dup2(stdin, libc::STDIN_FILENO) >= 0 && libc::dup2(stdout, libc::STDOUT_FILENO) >= 0 {
            libc::execv(argv[0], argv.as_ptr());
        }
        (*shared).errno = *libc::__errno_location();
    }
    1
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    #[test]
    fn the_program_gets_its_streams_and_another_parent() {
        let ((stdin, mut input), (mut output, stdout)) = (io::pipe().unwrap(), io::pipe().unwrap());
        spawn_orphan(Path::new("/bin/sh"), "-s".as_ref(), stdin.into(), stdout.into()).unwrap();
        input.write_all(b"read -r _ _ _ parent _ < /proc/$$/stat; echo $parent; exit\n").unwrap();
        let mut parent = String::new();
        output.read_to_string(&mut parent).unwrap();
        assert_ne!(parent.trim().parse::<u32>().unwrap(), std::process::id());
    }

    #[test]
    fn the_program_and_the_caller_keep_the_signal_mask() {
        let mask = SigSet::from(nix::sys::signal::Signal::SIGUSR1);
        mask.thread_set_mask().unwrap();
        let ((stdin, _input), (mut output, stdout)) = (io::pipe().unwrap(), io::pipe().unwrap());
        spawn_orphan(Path::new("/bin/cat"), "/proc/self/status".as_ref(), stdin.into(), stdout.into()).unwrap();
        let mut status = String::new();
        output.read_to_string(&mut status).unwrap();
        assert!(status.contains("SigBlk:\t0000000000000200\n"), "{status}");
        assert_eq!(SigSet::thread_get_mask().unwrap(), mask);
    }

    #[test]
    fn a_missing_program_is_an_error() {
        let (stdin, stdout) = io::pipe().unwrap();
        let spawned = spawn_orphan(Path::new("/no/such/program"), "x".as_ref(), stdin.into(), stdout.into());
        assert_eq!(spawned.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}

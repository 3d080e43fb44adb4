//! Seccomp allow-lists for shoal's own network servers.
//!
//! A call that is not on the list fails with `ENOSYS`. C libraries take that for an old kernel and
//! fall back to an older call, so a new version of glibc or musl does not end the server.

use seccompiler::SeccompCmpOp::{Eq, MaskedEq};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::collections::BTreeMap;
use std::io;

/// The use that a server may make of the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAccess {
    /// It reads and watches files.
    Read,
    /// It also writes, renames and deletes files, and uses Unix sockets. It cannot create links or
    /// special files, which could mislead a privileged reader.
    Write,
}

/// Memory, threads, signals and time.
const PROCESS: &[libc::c_long] = &[
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getcpu,
    libc::SYS_membarrier,
    libc::SYS_rseq,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_set_tid_address,
    libc::SYS_getegid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getpid,
    libc::SYS_getppid,
    libc::SYS_gettid,
    libc::SYS_getuid,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_sysinfo,
    libc::SYS_uname,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_clock_getres,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_time,
];

/// Input and output on open descriptors.
const DESCRIPTORS: &[libc::c_long] = &[
    libc::SYS_close,
    libc::SYS_dup,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_dup2,
    libc::SYS_dup3,
    libc::SYS_fcntl,
    libc::SYS_lseek,
    libc::SYS_pread64,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_pipe2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_listen,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_sendmmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
];

/// Metadata of files, and notifications about changes.
const METADATA: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_access,
    libc::SYS_faccessat,
    libc::SYS_fstat,
    libc::SYS_getcwd,
    libc::SYS_getdents64,
    libc::SYS_inotify_add_watch,
    libc::SYS_inotify_init1,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lstat,
    libc::SYS_newfstatat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
    libc::SYS_readlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_stat,
    libc::SYS_statx,
];

/// The further calls of [`FileAccess::Write`].
const WRITING: &[libc::c_long] = &[
    libc::SYS_flock,
    libc::SYS_ftruncate,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    libc::SYS_openat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    // The crate `libc` has no name for `renameat` with glibc on this architecture.
    #[cfg(target_arch = "aarch64")]
    38,
    libc::SYS_renameat2,
    libc::SYS_socketpair,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    libc::SYS_unlinkat,
];

/// Limits all threads of this process to the calls of a TCP and UDP server, and sets
/// no-new-privileges. The process can no longer run programs, fork, or signal other processes.
///
/// # Errors
/// Fails if the kernel has no seccomp filters.
pub fn restrict_to_server(files: FileAccess) -> io::Result<()> {
    let program = compile(files).map_err(io::Error::other)?;
    seccompiler::apply_filter_all_threads(&program).map_err(io::Error::other)
}

fn compile(files: FileAccess) -> Result<BpfProgram, BackendError> {
    let mut unconditional = [PROCESS, DESCRIPTORS, METADATA].concat();
    let mut families = vec![libc::AF_INET, libc::AF_INET6];
    if files == FileAccess::Write {
        unconditional.extend(WRITING);
        families.push(libc::AF_UNIX);
    }
    let masked = |mask: i32| MaskedEq(mask.cast_unsigned().into());
    let read_only = |index| argument(index, masked(libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC), &[libc::O_RDONLY]);
    let mut rules = BTreeMap::from([
        // A filter cannot read the flags of `clone3`, so that call is not allowed.
        (libc::SYS_clone, argument(0, masked(libc::CLONE_THREAD), &[libc::CLONE_THREAD])?),
        (libc::SYS_ioctl, argument(1, Eq, &[libc::FIONBIO, libc::FIONREAD, libc::TIOCOUTQ])?),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, read_only(1)?),
        (libc::SYS_openat, read_only(2)?),
        (libc::SYS_prctl, argument(0, Eq, &[libc::PR_SET_NAME])?),
        (libc::SYS_socket, argument(0, Eq, &families)?),
        (libc::SYS_tgkill, argument(0, Eq, &[std::process::id()])?),
    ]);
    rules.extend(unconditional.into_iter().map(|call| (call, Vec::new())));
    let refusal = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?.try_into()
}

/// Returns rules that allow a call if its argument `index` matches one of `values`. The type of
/// some constants differs between glibc and musl.
fn argument<T: Copy + TryInto<u64>>(
    index: u8,
    operator: SeccompCmpOp,
    values: &[T],
) -> Result<Vec<SeccompRule>, BackendError> {
    let rule = |value: &T| {
        let value = (*value).try_into().unwrap_or(u64::MAX);
        SeccompRule::new(vec![SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator.clone(), value)?])
    };
    values.iter().map(rule).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_keeps_threads_and_sockets_but_cannot_run_programs() {
        for files in [FileAccess::Read, FileAccess::Write] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("file");
            let server = std::thread::spawn(move || {
                seccompiler::apply_filter(&compile(files).unwrap()).unwrap();
                std::thread::spawn(|| std::net::TcpListener::bind("127.0.0.1:0")).join().unwrap().unwrap();
                std::fs::read("/proc/self/stat").unwrap();
                assert!(std::process::Command::new("true").status().is_err());
                assert!(std::os::unix::fs::symlink("target", &path).is_err());
                assert_eq!(std::fs::write(&path, "text").is_ok(), files == FileAccess::Write);
                assert_eq!(std::os::unix::net::UnixDatagram::unbound().is_ok(), files == FileAccess::Write);
            });
            server.join().unwrap();
        }
    }
}

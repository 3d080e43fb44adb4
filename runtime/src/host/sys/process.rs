//! System calls for process attributes: credentials, capabilities, prctl(2), descriptors, keyrings
//! and execve(2).

use std::ffi::{CStr, CString, OsStr, OsString};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicPtr, Ordering};

use nix::errno::Errno;

use super::check;

/// The three sets of capset(2), as bit masks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct CapSets {
    /// Capabilities used for permission checks.
    pub effective: u64,
    /// Capabilities that may be made effective.
    pub permitted: u64,
    /// Capabilities that an executed file with matching file capabilities can inherit.
    pub inheritable: u64,
}

const LINUX_CAPABILITY_VERSION_3: u32 = 0x2008_0522;

#[repr(C)]
struct CapHeader {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Default)]
struct CapData {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// Splits a mask into its low and high 32 bits.
fn halves(mask: u64) -> [u32; 2] {
    [u32::try_from(mask & 0xffff_ffff).expect("masked to 32 bits"), u32::try_from(mask >> 32).expect("shifted by 32")]
}

/// Replaces the capability sets of this thread.
pub fn capset(sets: CapSets) -> nix::Result<()> {
    let header = CapHeader { version: LINUX_CAPABILITY_VERSION_3, pid: 0 };
    let [effective, permitted, inheritable] = [sets.effective, sets.permitted, sets.inheritable].map(halves);
    let data = [0, 1].map(|half| CapData {
        effective: effective[half],
        permitted: permitted[half],
        inheritable: inheritable[half],
    });
    // SAFETY: with `LINUX_CAPABILITY_VERSION_3`, the kernel reads one `CapHeader` and two `CapData`
    // structs. `header` and `data` provide them and outlive the call.
    check(unsafe { libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr()) }).map(drop)
}

/// Returns the capability sets of this thread.
pub fn capget() -> nix::Result<CapSets> {
    let header = CapHeader { version: LINUX_CAPABILITY_VERSION_3, pid: 0 };
    let mut data = [CapData::default(), CapData::default()];
    // SAFETY: with `LINUX_CAPABILITY_VERSION_3`, the kernel reads one `CapHeader` and writes two
    // `CapData` structs. `header` and `data` provide them and outlive the call.
    check(unsafe { libc::syscall(libc::SYS_capget, &raw const header, data.as_mut_ptr()) })?;
    let join = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
    Ok(CapSets {
        effective: join(data[0].effective, data[1].effective),
        permitted: join(data[0].permitted, data[1].permitted),
        inheritable: join(data[0].inheritable, data[1].inheritable),
    })
}

pub use kernel::process::begin;

/// The process's argv pointer, set by [`RawArgv::read`].
pub(super) static WORDS: AtomicPtr<*const libc::c_char> = AtomicPtr::new(std::ptr::null_mut());

/// The argv pointer that libc passes to `main`.
#[derive(Debug)]
#[repr(transparent)]
pub struct RawArgv(*const *const libc::c_char);

impl RawArgv {
    /// Copies the command-line arguments into owned strings. `count` must be the `argc` passed to
    /// `main`.
    pub fn read(&self, count: libc::c_int) -> Vec<OsString> {
        WORDS.store(self.0.cast_mut(), Ordering::Relaxed);
        // SAFETY: a `RawArgv` is only ever the argv that libc passed to `main`. That array holds
        // `count` C strings, which live as long as the process.
        let word = |at| unsafe { CStr::from_ptr(*self.0.add(at)) };
        (0..usize::try_from(count).unwrap_or(0)).map(|at| OsStr::from_bytes(word(at).to_bytes()).to_owned()).collect()
    }
}

fn prctl(option: i32, arg2: u64, arg3: u64) -> nix::Result<i32> {
    // SAFETY: all callers pass prctl options whose arguments are integers, not pointers. The unused
    // arguments are zero, as the kernel requires.
    Errno::result(unsafe { libc::prctl(option, arg2, arg3, 0u64, 0u64) })
}

/// Removes one capability from the bounding set.
pub fn bounding_drop(capability: u32) -> nix::Result<()> {
    prctl(libc::PR_CAPBSET_DROP, capability.into(), 0).map(drop)
}

/// Adds one capability to the ambient set.
pub fn ambient_raise(capability: u32) -> nix::Result<()> {
    prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE as u64, capability.into()).map(drop)
}

/// Empties the ambient set.
pub fn ambient_clear() -> nix::Result<()> {
    prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL as u64, 0).map(drop)
}

/// Sets the umask with the raw system call. The usual wrappers assume that the call cannot fail,
/// but a seccomp filter may deny it.
pub fn set_umask(mask: u32) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_umask, mask) };
}

/// Sets real, effective and saved user id.
///
/// Uses the raw system call, because libc's synchronization across threads is not needed.
pub fn setresuid(uid: u32) -> nix::Result<()> {
    // SAFETY: the call takes no pointers, and the program is single-threaded.
    check(unsafe { libc::syscall(libc::SYS_setresuid, uid, uid, uid) }).map(drop)
}

/// Sets real, effective and saved group id.
pub fn setresgid(gid: u32) -> nix::Result<()> {
    // SAFETY: the call takes no pointers, and the program is single-threaded.
    check(unsafe { libc::syscall(libc::SYS_setresgid, gid, gid, gid) }).map(drop)
}

/// Replaces the supplementary groups.
pub fn setgroups(gids: &[u32]) -> nix::Result<()> {
    // SAFETY: the pointer is valid for `gids.len()` elements during the call.
    check(unsafe { libc::syscall(libc::SYS_setgroups, gids.len(), gids.as_ptr()) }).map(drop)
}

/// Closes all descriptors from `first` upward, except those in `kept`. Rust values that own a
/// closed descriptor must not be used or dropped afterwards.
pub fn close_all_but(first: u32, kept: &[RawFd]) -> nix::Result<()> {
    let mut kept: Vec<u32> = kept.iter().filter_map(|fd| u32::try_from(*fd).ok()).filter(|fd| *fd >= first).collect();
    kept.sort_unstable();
    let mut from = first;
    for until in kept.into_iter().map(Some).chain([None]) {
        let last = until.map_or(u32::MAX, |fd| fd.wrapping_sub(1));
        if until.is_none_or(|fd| fd > from) {
            // SAFETY: the caller guarantees that the closed descriptors are never used again.
            check(unsafe { libc::syscall(libc::SYS_close_range, from, last, 0) })?;
        }
        from = until.map_or(from, |fd| fd + 1);
    }
    Ok(())
}

/// Returns `true` if `fd` is open without close-on-exec. The runtime sets that flag on its own
/// descriptors, so such a descriptor came from the caller.
pub fn is_inherited(fd: RawFd) -> bool {
    // SAFETY: F_GETFD only reads the descriptor's flags and takes no pointers. It fails harmlessly
    // if `fd` is not open.
    let flags = unsafe { libc::fcntl(fd, libc::F_GETFD) };
    flags >= 0 && flags & libc::FD_CLOEXEC == 0
}

/// Joins a new session keyring named `name` and returns its id.
pub fn join_session_keyring(name: &CStr) -> nix::Result<libc::c_long> {
    const KEYCTL_JOIN_SESSION_KEYRING: libc::c_int = 1;
    // SAFETY: `name` is a C string that outlives the call.
    check(unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, name.as_ptr()) })
}

/// Returns a key's description, in the form `type;uid;gid;perm;description`.
pub fn keyring_description(key: libc::c_long) -> nix::Result<String> {
    const KEYCTL_DESCRIBE: libc::c_int = 6;
    let mut text = [0u8; 512];
    // SAFETY: the pointer is valid for the given length.
    let length =
        check(unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_DESCRIBE, key, text.as_mut_ptr(), text.len()) })?;
    let length = usize::try_from(length).map_err(|_| Errno::EINVAL)?.min(text.len());
    Ok(String::from_utf8_lossy(&text[..length]).trim_end_matches('\0').to_owned())
}

/// Replaces the permissions of a key.
pub fn set_key_permissions(key: libc::c_long, permissions: u32) -> nix::Result<()> {
    const KEYCTL_SETPERM: libc::c_int = 5;
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_SETPERM, key, permissions) }).map(drop)
}

/// Sets the process's personality(2), for example to report a 32-bit architecture.
pub fn personality(domain: u64) -> nix::Result<()> {
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::personality(domain) }.into()).map(drop)
}

/// Resets ignored signals to their default action and unblocks all signals. `ignored` is a bit mask
/// in which bit 0 stands for signal 1.
///
/// This is needed because `execve` resets signal handlers but leaves ignored signals ignored.
pub fn reset_signals(ignored: u64) {
    /// The kernel's `struct sigaction`. Its four fields are the handler, flags, restorer and mask.
    #[repr(C)]
    struct KernelAction([u64; 4]);
    for signal in 1..=64 {
        if ignored >> (signal - 1) & 1 == 0 {
            continue;
        }
        let default = KernelAction([0; 4]);
        // SAFETY: `default` has the layout of the kernel's `struct sigaction` and outlives the
        // call. All zeros means SIG_DFL.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &raw const default, 0usize, 8usize) };
    }
    let none = 0u64;
    // SAFETY: `none` is an 8-byte signal set, matching the size argument, and outlives the call.
    unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const none, 0usize, 8usize) };
}

/// Installs handlers that exit the process on each of `signals`, until `execve` resets them.
///
/// This is needed because pid 1 of a namespace ignores signals that have no handler.
pub fn end_on(signals: &[libc::c_int]) {
    extern "C" fn end(signal: libc::c_int) {
        // SAFETY: _exit(2) is safe in a handler and does not return.
        unsafe { libc::_exit(128 + signal) }
    }
    let handler: extern "C" fn(libc::c_int) = end;
    for &signal in signals {
        // SAFETY: the handler only calls `_exit`, which is async-signal-safe.
        unsafe { libc::signal(signal, handler as libc::sighandler_t) };
    }
}

/// Converts arguments or variables for execve(2). Fails with `EINVAL` if one has a NUL byte.
pub fn c_strings<T: AsRef<[u8]>>(texts: impl IntoIterator<Item = T>) -> nix::Result<Vec<CString>> {
    texts.into_iter().map(|text| super::c_path(text.as_ref())).collect()
}

/// Duplicates `from` onto descriptor `to`, without close-on-exec.
pub fn dup_to(from: BorrowedFd<'_>, to: RawFd) -> nix::Result<()> {
    if from.as_raw_fd() == to {
        // SAFETY: `to` is the same open descriptor as `from`, and F_SETFD takes no pointers. The
        // call only clears the close-on-exec flag.
        return check(unsafe { libc::fcntl(to, libc::F_SETFD, 0) }.into()).map(drop);
    }
    // SAFETY: callers pass only stdio or preserved descriptors as `to`, and no Rust value owns
    // those.
    check(unsafe { libc::dup2(from.as_raw_fd(), to) }.into()).map(drop)
}

/// Sets the NIS domain name of this uts namespace.
pub fn set_domainname(name: &str) -> nix::Result<()> {
    // SAFETY: the pointer is valid for the given length.
    check(unsafe { libc::setdomainname(name.as_ptr().cast(), name.len()) }.into()).map(drop)
}

/// Sets one resource limit of the process `pid`.
pub fn set_limit(pid: i32, resource: u32, soft: u64, hard: u64) -> nix::Result<()> {
    let limit = libc::rlimit64 { rlim_cur: soft, rlim_max: hard };
    // SAFETY: `limit` outlives the call. The pointer for the old limit is null, so the kernel
    // writes nothing.
    check(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, &raw const limit, 0usize) }).map(drop)
}

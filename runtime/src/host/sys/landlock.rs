//! Wrappers for the Landlock system calls that create a ruleset, add rules to it and enforce it.

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use super::check;

const CREATE_RULESET_VERSION: u32 = 1;
const RULE_PATH_BENEATH: libc::c_int = 1;
const RULE_NET_PORT: libc::c_int = 2;

/// `struct landlock_ruleset_attr` as of ABI 4. Older kernels accept it if `network` is zero.
#[repr(C)]
struct Ruleset {
    files: u64,
    network: u64,
}

#[repr(C, packed)]
struct PathBeneath {
    allowed: u64,
    parent: i32,
}

#[repr(C)]
struct NetPort {
    allowed: u64,
    port: u64,
}

/// Returns the kernel's Landlock ABI version.
pub fn version() -> nix::Result<u32> {
    // SAFETY: with the `CREATE_RULESET_VERSION` flag, the kernel expects a null pointer and reads
    // no memory.
    let answer = check(unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, std::ptr::null::<Ruleset>(), 0usize, CREATE_RULESET_VERSION)
    })?;
    u32::try_from(answer).map_err(|_| Errno::EINVAL)
}

/// Creates a ruleset that denies the given rights unless a rule allows them.
pub fn ruleset(files: u64, network: u64) -> nix::Result<OwnedFd> {
    let attr = Ruleset { files, network };
    // SAFETY: `attr` has the given size and outlives the call.
    let fd = check(unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, &raw const attr, size_of::<Ruleset>(), 0u32)
    })?;
    // SAFETY: the descriptor is newly created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(RawFd::try_from(fd).map_err(|_| Errno::EBADF)?) })
}

/// Allows the given rights on `path` and everything below it.
pub fn allow_path(rules: BorrowedFd<'_>, allowed: u64, path: BorrowedFd<'_>) -> nix::Result<()> {
    let attr = PathBeneath { allowed, parent: path.as_raw_fd() };
    // SAFETY: both descriptors are open. `attr` has the layout that `RULE_PATH_BENEATH` requires
    // and outlives the call.
    check(unsafe {
        libc::syscall(libc::SYS_landlock_add_rule, rules.as_raw_fd(), RULE_PATH_BENEATH, &raw const attr, 0u32)
    })
    .map(drop)
}

/// Allows rights on a TCP port.
pub fn allow_port(rules: BorrowedFd<'_>, allowed: u64, port: u16) -> nix::Result<()> {
    let attr = NetPort { allowed, port: port.into() };
    // SAFETY: the descriptor is open. `attr` has the layout that `RULE_NET_PORT` requires and
    // outlives the call.
    check(unsafe {
        libc::syscall(libc::SYS_landlock_add_rule, rules.as_raw_fd(), RULE_NET_PORT, &raw const attr, 0u32)
    })
    .map(drop)
}

/// Enforces the ruleset on this process and its future children. Requires no_new_privs.
pub fn restrict_self(rules: BorrowedFd<'_>) -> nix::Result<()> {
    // SAFETY: the descriptor is open, and the call takes no pointers.
    check(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, rules.as_raw_fd(), 0u32) }).map(drop)
}

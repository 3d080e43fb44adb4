//! Changes the user and the capabilities of a thread or process.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use nix::errno::Errno;
use nix::unistd::{self, Gid, Uid};
use std::io;

/// The bit of `CAP_NET_BIND_SERVICE`, which allows ports below 1024.
pub const BIND_SERVICE: u32 = 1 << 10;

/// One half of a thread's capability sets.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Sets {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// Makes the calling thread create files as `user` and `group` while keeping its capabilities. See
/// `setfsuid(2)` and `capset(2)`.
pub fn make_files_as(user: u32, group: u32) -> io::Result<()> {
    // SAFETY: `setfsgid` and `setfsuid` each take one integer and affect only the calling thread.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
    // Restore the effective capabilities. The kernel cleared those related to file access, such as
    // CAP_CHOWN, when `setfsuid` switched away from root.
    change_capabilities(|sets| sets.map(|set| Sets { effective: set.permitted, ..set }))
}

/// Returns true if this process is root, and its user namespace has the user and the group `id`.
pub fn can_become(id: u32) -> bool {
    let contains = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        matches!(numbers[..], [first, _, count] if (first..first + count).contains(&u64::from(id)))
    };
    // A kernel without user namespaces has no maps.
    let is_mapped = |path: &str| std::fs::read_to_string(path).ok().is_none_or(|map| map.lines().any(contains));
    unistd::geteuid().is_root() && is_mapped("/proc/self/uid_map") && is_mapped("/proc/self/gid_map")
}

/// Switches to the user and group `id` if [`can_become`] allows it, and drops all capabilities
/// outside the mask `kept`. Must be called before any thread is started.
pub fn drop_privileges(id: u32, kept: u32) -> io::Result<()> {
    for capability in (0..64).filter(|bit| u64::from(kept) & (1 << bit) == 0) {
        // This fails for unknown capabilities, and in a process that is unprivileged already.
        prctl(libc::PR_CAPBSET_DROP, capability).ok();
    }
    if can_become(id) {
        prctl(libc::PR_SET_KEEPCAPS, 1)?;
        match unistd::setgroups(&[]) {
            // A user namespace may forbid the call.
            Ok(()) | Err(Errno::EPERM) => {}
            Err(errno) => return Err(errno.into()),
        }
        let group = Gid::from_raw(id);
        unistd::setresgid(group, group, group)?;
        let user = Uid::from_raw(id);
        unistd::setresuid(user, user, user)?;
    }
    change_capabilities(|[low, _]| {
        let permitted = low.permitted & kept;
        [Sets { effective: permitted, permitted, inheritable: 0 }, Sets::default()]
    })
}

/// Sets an option of `prctl(2)` that takes one number.
fn prctl(option: libc::c_int, value: libc::c_ulong) -> io::Result<()> {
    // SAFETY: the options that this module uses take no pointer.
    let answer = unsafe { libc::prctl(option, value, 0_usize, 0_usize, 0_usize) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn change_capabilities(change: impl FnOnce([Sets; 2]) -> [Sets; 2]) -> io::Result<()> {
    /// `_LINUX_CAPABILITY_VERSION_3`. In this ABI version, each capability set is split into two
    /// 32-bit words.
    const VERSION: u32 = 0x2008_0522;
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    let header = Header { version: VERSION, pid: 0 };
    let mut sets = [Sets::default(); 2];
    // SAFETY: with version 3, the kernel reads the header and writes exactly two `Sets`.
    let answer = unsafe { libc::syscall(libc::SYS_capget, &raw const header, sets.as_mut_ptr()) };
    if answer < 0 {
        return Err(io::Error::last_os_error());
    }
    let sets = change(sets);
    // SAFETY: `capset` only reads `header` and the two elements of `sets`, which outlive the call.
    let answer = unsafe { libc::syscall(libc::SYS_capset, &raw const header, sets.as_ptr()) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns the user's host uid in rootless mode, even from inside the rootless user namespace.
/// Returns `None` for real root.
pub fn rootless() -> Option<u32> {
    static USER: std::sync::OnceLock<Option<u32>> = std::sync::OnceLock::new();
    *USER.get_or_init(|| {
        let own = nix::unistd::geteuid();
        if own.is_root() {
            root_of(&std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default())
        } else {
            Some(own.as_raw())
        }
    })
}

/// Detects a rootless user namespace from the text of `/proc/self/uid_map`. If the first line maps
/// uid 0, and only uid 0, to a non-root host user, returns that user's uid. Returns `None` if the
/// line maps a range of ids, as on the host or inside a container.
fn root_of(map: &str) -> Option<u32> {
    let mut numbers = map.lines().next()?.split_whitespace().map(str::parse::<u32>);
    match (numbers.next()?, numbers.next()?, numbers.next()?) {
        (Ok(0), Ok(user), Ok(1)) if user > 0 => Some(user),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_user_mapped_to_root_counts_as_rootless() {
        for (map, user) in [
            ("         0          0 4294967295\n", None),
            ("0 1000 1\n1 100000 65536\n", Some(1000)),
            ("0 1000 1\n", Some(1000)),
            ("0 100000 65536\n", None),
            ("", None),
        ] {
            assert_eq!(root_of(map), user, "{map}");
        }
    }
}

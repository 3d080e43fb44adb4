//! Per-thread file system credentials.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::io;

/// Makes the calling thread create files as `user` and `group` while keeping its capabilities. See
/// `setfsuid(2)` and `capset(2)`.
pub fn make_files_as(user: u32, group: u32) -> io::Result<()> {
    /// `_LINUX_CAPABILITY_VERSION_3`. In this ABI version, each capability set is split into two
    /// 32-bit words.
    const VERSION: u32 = 0x2008_0522;
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    #[derive(Clone, Copy, Default)]
    struct Sets {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    let header = Header { version: VERSION, pid: 0 };
    let mut sets = [Sets::default(); 2];
    // SAFETY: `setfsgid` and `setfsuid` each take one integer and affect only the calling thread.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
    // SAFETY: with version 3, the kernel reads the header and writes exactly two `Sets`.
    let answer = unsafe { libc::syscall(libc::SYS_capget, &raw const header, sets.as_mut_ptr()) };
    if answer < 0 {
        return Err(io::Error::last_os_error());
    }
    for set in &mut sets {
        // Restore the effective capabilities. The kernel cleared those related to file access, such
        // as CAP_CHOWN, when `setfsuid` switched away from root.
        set.effective = set.permitted;
    }
    // SAFETY: `capset` only reads `header` and the two elements of `sets`, which outlive the call.
    let answer = unsafe { libc::syscall(libc::SYS_capset, &raw const header, sets.as_ptr()) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

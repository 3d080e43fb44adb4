//! Shims for linking against musl while std and the unwinder were built for glibc.
//!
//! This provides the glibc symbols that they need, glibc's behaviour where users would notice a
//! difference, and a faster `open`. With musl, a binary is a quarter smaller and skips glibc's CPU
//! detection at start-up, which is slow in virtual machines. On x86-64 the two libraries otherwise
//! agree on kernel structs and on the `*64` functions.

use std::ffi::{c_char, c_int, c_uint, c_void};

/// Stands in for glibc's version function when linking against musl, and reports version 2.24.
/// Rust's std uses posix_spawn(3) only from that version on, because older ones do not report exec
/// failures. musl does report them.
#[unsafe(no_mangle)]
extern "C" fn gnu_get_libc_version() -> *const c_char {
    c"2.24".as_ptr()
}

/// Stands in for the glibc function that the unwinder uses to find unwind tables, and always
/// returns "not found". The programs never unwind, because a panic exits the process.
#[unsafe(no_mangle)]
extern "C" fn _dl_find_object(_address: *const c_void, _found: *mut c_void) -> c_int {
    -1
}

/// Stands in for the glibc function that reloads `resolv.conf`. musl reads it for every lookup.
#[unsafe(no_mangle)]
extern "C" fn __res_init() -> c_int {
    0
}

/// Replaces musl's `sigfillset`, which leaves out signal 34. That is glibc's `SIGRTMIN`, so it must
/// be forwarded to containers. musl uses it only to change the ids of several threads.
#[unsafe(no_mangle)]
extern "C" fn sigfillset(set: *mut u64) -> c_int {
    // SAFETY: the caller passes a `sigset_t`, whose first word holds all 64 signals. Both libraries
    // reserve signals 32 and 33.
    unsafe { set.write(!(0b11 << 31)) };
    0
}

/// Replaces musl's error texts, some of which differ from those that other programs search for,
/// such as "Address already in use".
#[unsafe(no_mangle)]
extern "C" fn __xpg_strerror_r(errno: c_int, buffer: *mut u8, size: usize) -> c_int {
    let text = nix::errno::Errno::from_raw(errno).desc();
    let Some(most) = size.checked_sub(1) else { return libc::ERANGE };
    let length = text.len().min(most);
    // SAFETY: the caller passes a buffer of `size` bytes, and `length` is less than that.
    unsafe {
        buffer.copy_from_nonoverlapping(text.as_ptr(), length);
        buffer.add(length).write(0);
    }
    0
}

/// Replaces musl's `open` to save a system call. musl follows every `O_CLOEXEC` open with an
/// `fcntl` that is needed only on kernels before 2.6.23.
#[unsafe(no_mangle)]
extern "C" fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    // SAFETY: the caller guarantees valid open(2) arguments.
    let answer = unsafe { libc::syscall(libc::SYS_openat, libc::AT_FDCWD, path, flags, mode) };
    c_int::try_from(answer).unwrap_or(-1)
}

/// An alias of [`open64`].
#[unsafe(no_mangle)]
extern "C" fn open(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    open64(path, flags, mode)
}

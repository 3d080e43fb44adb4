//! Shims for linking against musl while std and the unwinder were built for glibc.
//!
//! This provides two glibc symbols that they need, and a faster `open`. With musl, the binary is a
//! quarter smaller and skips glibc's CPU detection at start-up, which is slow in virtual machines.
//! On x86-64 the two libraries otherwise agree on kernel structs and on the `*64` functions.

use std::ffi::{c_char, c_int, c_uint, c_void};

/// Reports glibc 2.24. std then relies on posix_spawn(3) to report exec failures, which musl's
/// does.
#[unsafe(no_mangle)]
extern "C" fn gnu_get_libc_version() -> *const c_char {
    c"2.24".as_ptr()
}

/// Reports that no unwind tables exist. None are needed, because a panic exits the process.
#[unsafe(no_mangle)]
extern "C" fn _dl_find_object(_address: *const c_void, _found: *mut c_void) -> c_int {
    -1
}

/// Replaces musl's open(2), which makes a second system call to set close-on-exec for kernels
/// before 2.6.23.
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

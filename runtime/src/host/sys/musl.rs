//! Shims for linking against musl while std and the unwinder were built for glibc.
//!
//! This provides two glibc symbols that they need, and a faster `open`. With musl, the binary is a
//! quarter smaller and skips glibc's CPU detection at start-up, which is slow in virtual machines.
//! On x86-64 the two libraries otherwise agree on kernel structs and on the `*64` functions.

use std::ffi::{c_char, c_int, c_uint, c_void};

/// Stands in for glibc's version function when linking against musl, and reports version 2.24.
/// Rust's std uses posix_spawn(3) only from that version on, because older ones do not report exec
/// failures. musl does report them.
#[unsafe(no_mangle)]
extern "C" fn gnu_get_libc_version() -> *const c_char {
    c"2.24".as_ptr()
}

/// Stands in for the glibc function that the unwinder uses to find unwind tables, and always
/// returns "not found". The runtime never unwinds, because a panic exits the process.
#[unsafe(no_mangle)]
extern "C" fn _dl_find_object(_address: *const c_void, _found: *mut c_void) -> c_int {
    -1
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

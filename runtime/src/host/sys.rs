//! Thin wrappers for system calls that have no safe binding elsewhere.
//!
//! They contain no policy, and most return [`nix::Error`]. Every `unsafe` block has a SAFETY
//! comment.

pub mod bpf;
pub mod clone;
pub mod exe;
pub mod landlock;
pub mod mount;
pub mod network;
pub mod open;
pub mod process;
pub mod schedule;
pub mod seccomp;
pub mod terminal;

use nix::errno::Errno;

/// Converts a raw system call return value to a `Result`.
fn check(answer: libc::c_long) -> nix::Result<libc::c_long> {
    Errno::result(answer)
}

/// Extracts the errno from an error of the `kernel` crate.
fn errno(error: std::io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::EINVAL, Errno::from_raw)
}

/// Converts a path to a C string. Fails with `EINVAL` if it contains a NUL.
fn c_path(path: &[u8]) -> nix::Result<std::ffi::CString> {
    std::ffi::CString::new(path).map_err(|_| Errno::EINVAL)
}

//! Adapts processes and non-blocking file descriptors to tokio's I/O interfaces.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use tokio::io::unix::AsyncFd;

/// Registers a non-blocking descriptor with tokio for readiness events.
#[expect(deprecated, reason = "the AsyncFd owns the file and never replaces it, as the new API requires")]
pub fn watched(stream: OwnedFd) -> io::Result<AsyncFd<File>> {
    AsyncFd::new(File::from(stream))
}

/// Starts this program again and returns a socket that is connected to its stdin and stdout.
pub fn start_shoal(arguments: &[OsString]) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut child = Command::new("/proc/self/exe")
        .args(arguments)
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    // The callers' limits on streams also bound the number of these threads.
    std::thread::Builder::new().spawn(move || child.wait())?;
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}

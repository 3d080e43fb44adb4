//! Waits for descriptors with poll(2). A timeout of `None` waits without limit.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// Waits until a descriptor is ready, the timeout has passed or a signal arrives.
pub fn wait(polled: &mut [PollFd<'_>], timeout: Option<Duration>) -> io::Result<()> {
    // Round up, so that a caller with a deadline does not spin before it.
    let millis = timeout.map(|timeout| i32::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX));
    match poll(polled, millis.and_then(|millis| PollTimeout::try_from(millis).ok()).unwrap_or(PollTimeout::NONE)) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Waits like [`wait`], and returns the tags of the ready descriptors in the order of `sources`.
pub fn ready<T: Copy>(sources: &[(BorrowedFd<'_>, PollFlags, T)], timeout: Option<Duration>) -> io::Result<Vec<T>> {
    let mut polled: Vec<PollFd<'_>> = sources.iter().map(|(fd, flags, _)| PollFd::new(*fd, *flags)).collect();
    wait(&mut polled, timeout)?;
    Ok(polled.iter().zip(sources).filter(|(fd, _)| fd.any() == Some(true)).map(|(_, source)| source.2).collect())
}

/// Waits like [`wait`] for one descriptor, and returns true if it is readable.
pub fn readable(fd: BorrowedFd<'_>, timeout: Option<Duration>) -> bool {
    ready(&[(fd, PollFlags::POLLIN, true)], timeout).is_ok_and(|ready| !ready.is_empty())
}

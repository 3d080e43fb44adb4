//! Pipes for the standard streams of processes in containers.

use nix::sys::stat::{Mode, fchmod};
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};

/// Creates a pipe that any user in a container can open again, for example as `/dev/stderr`.
pub fn for_container() -> io::Result<(PipeReader, PipeWriter)> {
    let (read, write) = io::pipe()?;
    allow_reopening(write.as_fd());
    Ok((read, write))
}

/// Opens an unnamed pipe to all users. Its only path is in `/proc/PID/fd`, which is closed to
/// processes that may not trace a holder of the pipe.
pub(crate) fn allow_reopening(pipe: BorrowedFd<'_>) {
    // A security module may refuse this. The inherited descriptor then still works.
    let _ = fchmod(pipe, Mode::from_bits_truncate(0o666));
}

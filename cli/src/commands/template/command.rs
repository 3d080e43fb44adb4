//! Runs the check and the reload commands of templates.

use crate::error::Error;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(super) struct Commands {
    pub(super) timeout: Duration,
}

impl Commands {
    /// Runs a command line with `sh`. After the timeout, kills it with all that it has started.
    pub(super) fn run(self, line: &str, variables: &[(&str, &Path)]) -> Result<(), Error> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", line]).envs(variables.iter().copied()).stdin(Stdio::null()).process_group(0);
        let mut child = command.spawn()?;
        let pid = child.id().cast_signed();
        let timeout = PollTimeout::try_from(self.timeout).unwrap_or(PollTimeout::MAX);
        let has_ended = kernel::process::pidfd_open(pid)
            .is_ok_and(|process| poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1));
        if !has_ended {
            killpg(Pid::from_raw(pid), Signal::SIGKILL).ok();
        }
        match child.wait()? {
            status if status.success() => Ok(()),
            status if has_ended => Err(Error::new(format!("`{line}` failed with {status}"))),
            _ => Err(Error::new(format!("`{line}` took more than {}", text::quantity::show_duration(self.timeout)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_hangs_is_killed() {
        let error = Commands { timeout: Duration::from_millis(20) }.run("sleep 600", &[]).unwrap_err();
        assert!(error.message().contains("took more than"));
    }
}

//! A parent process for one test, which adopts the daemons that the test starts.
//!
//! The kernel adds a child's CPU time to the parent that waits for it. Nodes and monitors detach
//! from the test, so without this process their time would go to init; see PR_SET_CHILD_SUBREAPER.

use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::Pid;
use std::process::{Command, ExitCode};

/// The hidden xtask command that runs [`main`].
pub(crate) const REAPER: &str = "__reaper";

/// Runs the command in `args`, and waits for all descendants that end before it. Succeeds if the
/// command does.
pub(crate) fn main(args: &[String]) -> ExitCode {
    match reap(args) {
        Ok(WaitStatus::Exited(_, 0)) => return ExitCode::SUCCESS,
        Ok(WaitStatus::Signaled(_, signal, _)) => eprintln!("the test was killed by {signal}"),
        Ok(_) => {}
        Err(error) => eprintln!("failed to run {}: {error}", args.join(" ")),
    }
    ExitCode::FAILURE
}

fn reap(args: &[String]) -> std::io::Result<WaitStatus> {
    let (program, args) = args.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    let test = Pid::from_raw(Command::new(program).args(args).spawn()?.id().cast_signed());
    loop {
        match wait() {
            Ok(status) if status.pid() == Some(test) => return Ok(status),
            // nix has no name for a real-time signal, but the daemon is reaped all the same.
            Ok(_) | Err(nix::Error::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

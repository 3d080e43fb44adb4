//! Runs the program that tells a cloud where an address is.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// A hook that runs longer is killed. Clouds need a few seconds to move an address.
const RUN_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// The least time between two repeats of `take`. A rival that hears nothing asks for one with each
/// heartbeat, and clouds throttle their APIs.
const REPEAT_EVERY: Duration = Duration::from_secs(5);

/// The runs of one address's hook. Only one runs at a time, and only the latest state is reported.
#[derive(Debug, Default)]
pub(crate) struct Hook {
    /// True if the last run was told that this host has the address.
    has_reported_holding: bool,
    /// True if another host may have run `take` since.
    is_outdated: bool,
    repeated: Option<Instant>,
    running: Option<Receiver<Result<(), String>>>,
}

impl Hook {
    /// Makes a holder run `take` again.
    pub(crate) fn repeat(&mut self) {
        self.is_outdated = true;
    }

    /// Starts `PROGRAM take ADDRESS` or `PROGRAM release ADDRESS` if `is_holder` has changed.
    /// Returns the error of a `take` that has ended.
    pub(crate) fn follow(&mut self, program: &Path, address: IpAddr, is_holder: bool) -> Option<String> {
        if let Some(running) = &self.running {
            let result = running.try_recv().ok()?;
            self.running = None;
            return result.err().filter(|_| self.has_reported_holding);
        }
        if self.is_due(is_holder, Instant::now()) {
            let mut command = Command::new(program);
            command.arg(if is_holder { "take" } else { "release" }).arg(address.to_string());
            let (result, running) = channel();
            let name = program.display().to_string();
            let work =
                move || drop(result.send(run(command).map_err(|error| format!("its hook {name} failed: {error}"))));
            match std::thread::Builder::new().name("address hook".to_owned()).spawn(work) {
                Ok(_) => self.running = Some(running),
                Err(error) => return Some(format!("failed to start its hook: {error}")),
            }
        }
        None
    }

    fn is_due(&mut self, is_holder: bool, now: Instant) -> bool {
        let has_changed = is_holder != std::mem::replace(&mut self.has_reported_holding, is_holder);
        self.is_outdated &= is_holder && !has_changed;
        let repeats = self.is_outdated && self.repeated.is_none_or(|at| now >= at + REPEAT_EVERY);
        if repeats {
            (self.is_outdated, self.repeated) = (false, Some(now));
        }
        has_changed || repeats
    }

    /// Reports the release of the address, after the run that is in progress.
    pub(crate) fn finish(mut self, program: PathBuf, address: IpAddr) {
        match self.running.take() {
            None => drop(self.follow(&program, address, false)),
            Some(running) => drop(std::thread::Builder::new().spawn(move || {
                let _ = running.recv();
                self.follow(&program, address, false)
            })),
        }
    }
}

/// Runs a hook. Its standard error goes to the node's log.
fn run(mut command: Command) -> std::io::Result<()> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let deadline = Instant::now() + RUN_WITHIN;
    while child.try_wait()?.is_none() && Instant::now() < deadline {
        std::thread::sleep(POLL);
    }
    child.kill()?;
    let status = child.wait()?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeat_is_delayed_after_another_but_not_dropped() {
        let mut hook = Hook::default();
        let now = Instant::now();
        let runs = [(); 3].map(|()| {
            hook.repeat();
            hook.is_due(true, now)
        });
        assert_eq!(runs, [true, true, false]);
        assert_eq!([1, 2].map(|count| hook.is_due(true, now + count * REPEAT_EVERY)), [true, false]);
    }
}

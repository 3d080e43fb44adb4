//! The process group of a command that runs under a lock, and its use of the terminal.
//!
//! The kernel kills the group when this process ends, because a pipe then loses its only writer.
//! That needs an open read end. The command inherits one, and a forked keeper holds another for
//! commands that close their descriptors.

use nix::libc::WNOHANG;
use nix::sys::signal::{SigSet, Signal, killpg, raise};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::{Pid, getpgrp, setsid, tcgetpgrp, tcsetpgrp};
use std::fs::File;
use std::io::{self, IsTerminal, PipeReader, PipeWriter, Read};
use std::process::Command;

/// The pipe that ties a process group to this process.
#[derive(Debug)]
pub(super) struct Tether {
    reader: PipeReader,
    _writer: PipeWriter,
}

impl Tether {
    /// Forks the keeper. Must be called before any thread is started.
    pub(super) fn new() -> io::Result<Self> {
        let (mut reader, writer) = io::pipe()?;
        let mut writer = Some(writer);
        kernel::process::fork(|| {
            drop(writer.take());
            // In a session of its own, the keeper outlives a signal to the caller's job.
            let _ = SigSet::all().thread_block();
            let _ = setsid();
            u8::from(reader.read_to_end(&mut Vec::new()).is_err())
        })?;
        Ok(Self { reader, _writer: writer.ok_or(io::ErrorKind::BrokenPipe)? })
    }
}

/// A running command. Dropping it kills all that is left of its process group.
#[derive(Debug)]
pub(super) struct Job {
    group: Pid,
    /// The controlling terminal.
    terminal: Option<File>,
    _tether: Tether,
}

impl Job {
    /// Starts the command. The caller must have blocked SIGTTOU.
    pub(super) fn start(mut command: Command, tether: Tether) -> io::Result<Self> {
        kernel::child::lead_group_until_closed(&mut command, tether.reader.try_clone()?.into());
        let group = Pid::from_raw(command.spawn()?.id().cast_signed());
        let job = Self { group, terminal: File::open("/dev/tty").ok(), _tether: tether };
        job.offer_terminal();
        Ok(job)
    }

    pub(super) fn signal(&self, signal: Signal) {
        let _ = killpg(self.group, signal);
    }

    /// Returns the exit code if the command has ended.
    pub(super) fn exit_code(&self) -> io::Result<Option<u8>> {
        let ended = kernel::process::wait_child(self.group.as_raw(), WNOHANG)?;
        Ok(ended.map(|(_, code)| u8::try_from(code).unwrap_or(u8::MAX)))
    }

    /// Follows a stop of the command as a shell expects: gives the command the terminal that it
    /// needs, or stops this process too. Returns true if the caller should continue the command.
    pub(super) fn follow_stop(&self) -> bool {
        let stop = waitid(Id::Pid(self.group), WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG);
        let Ok(WaitStatus::Stopped(_, signal @ (Signal::SIGTSTP | Signal::SIGTTIN | Signal::SIGTTOU))) = stop else {
            return false;
        };
        if signal != Signal::SIGTSTP && (self.pass_terminal(self.group, self.group) || self.give_terminal()) {
            return true;
        }
        if self.pass_terminal(self.group, getpgrp()) {
            // The rest of the caller's job, such as a script, did not see the key.
            let _ = killpg(getpgrp(), Signal::SIGTSTP);
        }
        let _ = raise(Signal::SIGSTOP);
        self.offer_terminal();
        true
    }

    /// In a pipeline, other programs may need the terminal. The command then gets it on first use.
    fn offer_terminal(&self) {
        if io::stdin().is_terminal() && io::stdout().is_terminal() {
            self.give_terminal();
        }
    }

    fn give_terminal(&self) -> bool {
        self.pass_terminal(getpgrp(), self.group)
    }

    /// Moves `to` into the foreground if `from` is there.
    fn pass_terminal(&self, from: Pid, to: Pid) -> bool {
        self.terminal
            .as_ref()
            .is_some_and(|terminal| tcgetpgrp(terminal) == Ok(from) && tcsetpgrp(terminal, to).is_ok())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.pass_terminal(self.group, getpgrp());
    }
}

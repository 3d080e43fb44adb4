//! `shoal lock NAME -- COMMAND`: runs a command while it holds a lock.

use super::holder::{Holder, Renewals, Waited};
use super::job::{Job, Tether};
use super::schedule::Schedule;
use crate::error::Error;
use crate::remote::caller::SESSION_VARIABLE;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use client::Client;
use kernel::deadline::Alarm;
use kernel::time::since_boot;
use nix::poll::{PollFd, PollFlags};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::process::{Command, ExitCode};
use std::time::Duration;
use text::quantity::parse_duration_ms;

/// The exit code when the lock was lost and the command was stopped.
const LOST: u8 = 123;
/// The exit code when somebody else kept the lock. `timeout(1)` uses this number too.
const HELD: u8 = 124;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

const FORWARDED: [Signal; 8] = {
    use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2, SIGWINCH};
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2, SIGWINCH]
};

/// Run a command while holding a lock of the mesh
///
/// The command gets SHOAL_FENCING_TOKEN, a number that is higher for each later holder. If the lock
/// cannot be renewed, the command's process group is stopped before anybody else gets the lock.
/// The node must run on this host, and not behind a context or a remote --host.
///
/// The exit code is the command's, or 123 if the lock was lost, 124 if it was not free in time, and
/// 125 if shoal failed.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Lock to take
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Time after which the lock of a silent holder is free, from 1s to 24h
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_duration_ms)]
    ttl: u64,
    /// Give up if the lock is not free within this time [default: wait without limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    timeout: Option<u64>,
    /// Give up at once if the lock is held
    #[arg(short, long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) fn run(client: &Client, run: Run) -> Result<ExitCode, Error> {
    lock_and_run(client, run).map_err(|error| error.code(crate::commands::NOT_OF_THE_CONTAINER))
}

fn lock_and_run(client: &Client, run: Run) -> Result<ExitCode, Error> {
    let Run { name, ttl, timeout, no_wait, command: words } = run;
    if std::env::var_os(SESSION_VARIABLE).is_some() {
        return Err(Error::new("`shoal lock` runs its command on the host of a node, and not through a context")
            .hint("run it on that host, or take the lock through the API"));
    }
    let (program, arguments) = words.split_first().ok_or_else(|| Error::new("a command is needed"))?;
    let tether = Tether::new()?;
    // The arguments may contain secrets, and readers see the description.
    let file = std::path::Path::new(program).file_name().unwrap_or(program).to_string_lossy();
    let holder = Holder::new(client, name, format!("{file:.48} (pid {})", std::process::id()), ttl);
    let patience = no_wait.then_some(0).or(timeout).map(Duration::from_millis);
    let waited = holder.acquire(patience, |why| eprintln!("{why}; waiting"));
    let (token, schedule) =
        match waited.map_err(|error| error.context(format!("failed to take lock {}", holder.name)))? {
            Waited::Acquired { token, schedule } => (token, schedule),
            Waited::Held(why) => return Ok(Error::new(why).code(HELD).report()),
        };
    let mut command = Command::new(program);
    command.args(arguments).env("SHOAL_FENCING_TOKEN", token.to_string());
    let ended = hold(&holder, schedule, command, tether);
    // Nothing is printed before this point, because a full pipe would delay the kill.
    if let Err(error) = holder.release()
        && matches!(ended, Ok(Ok(_)))
    {
        eprintln!("warning: failed to release lock {}, which is free after its TTL: {error}", holder.name);
    }
    Ok(ended?.map_or_else(|error| error.report(), ExitCode::from))
}

/// Runs the command to its end. The inner error has an exit code of its own.
fn hold(holder: &Holder, schedule: Schedule, command: Command, tether: Tether) -> io::Result<Result<u8, Error>> {
    let signals = SigSet::from_iter(FORWARDED) | Signal::SIGCHLD;
    (signals | Signal::SIGTTOU).thread_block()?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    // The alarm also resumes this process if it is stopped.
    let alarm = Alarm::new()?;
    alarm.set(schedule.terminate_at())?;
    let renewals = holder.keep(schedule)?;
    let program = command.get_program().to_string_lossy().into_owned();
    let job = match Job::start(command, tether) {
        Ok(job) => job,
        Err(error) => {
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            return Ok(Err(Error::from(error).context(format!("failed to start {program}")).code(code)));
        }
    };
    let supervisor = Supervisor { job, signals, alarm, renewals };
    if let Some(code) = supervisor.until_lost()? {
        return Ok(Ok(code));
    }
    let cause = supervisor.renewals.failure();
    supervisor.stop()?;
    let error = cause.context(format!("lost lock {}, and stopped {program}", holder.name));
    Ok(Err(error.hint("`shoal lock status` shows whether the voters have a majority").code(LOST)))
}

struct Supervisor {
    job: Job,
    signals: SignalFd,
    alarm: Alarm,
    renewals: Renewals,
}

impl Supervisor {
    /// Returns the command's exit code, or `None` if the lock is lost first.
    fn until_lost(&self) -> io::Result<Option<u8>> {
        loop {
            let deadline = self.renewals.schedule().terminate_at();
            if since_boot() >= deadline || kernel::poll::readable(self.renewals.refused.as_fd(), Some(Duration::ZERO)) {
                return Ok(None);
            }
            if let Some(code) = self.job.exit_code()? {
                return Ok(Some(code));
            }
            self.alarm.set(deadline)?;
            if self.job.follow_stop() {
                if since_boot() >= self.renewals.schedule().terminate_at() {
                    return Ok(None);
                }
                self.job.signal(Signal::SIGCONT);
            }
            let sources = [self.signals.as_fd(), self.alarm.as_fd(), self.renewals.refused.as_fd()];
            kernel::poll::wait(&mut sources.map(|source| PollFd::new(source, PollFlags::POLLIN)), None)?;
            self.forward_signals()?;
        }
    }

    /// Asks the command to end, and kills its group when it has ended or its time is over.
    fn stop(self) -> io::Result<()> {
        let deadline = self.renewals.schedule().kill_at(since_boot());
        if since_boot() < deadline {
            self.job.signal(Signal::SIGTERM);
            self.job.signal(Signal::SIGCONT);
        }
        while since_boot() < deadline && self.job.exit_code()?.is_none() {
            self.alarm.set(deadline)?;
            let sources = [self.signals.as_fd(), self.alarm.as_fd()];
            kernel::poll::wait(&mut sources.map(|source| PollFd::new(source, PollFlags::POLLIN)), None)?;
            self.forward_signals()?;
        }
        Ok(())
    }

    fn forward_signals(&self) -> io::Result<()> {
        while let Some(received) = self.signals.read_signal()? {
            let signal = Signal::try_from(received.ssi_signo.cast_signed())?;
            if signal != Signal::SIGCHLD {
                self.job.signal(signal);
            }
        }
        Ok(())
    }
}

//! Watches the process of a step: passes on its output, and stops it on cancellation or before it
//! fills the disk.

use super::step::Job;
use crate::error::BuildError;
use crate::progress::Event;
use kernel::sync::locked;
use nix::poll::{PollFd, PollFlags, PollTimeout};
use oci::Platform;
use rustix::process::{Pid, Signal};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The interval between checks for cancellation and for free space.
pub(super) const TICK: Duration = Duration::from_millis(25);
/// The time that the runtime gets to kill a step and clean up, before it is killed itself.
const GRACE: Duration = Duration::from_secs(2);
/// The size of one read, which is the capacity of a pipe.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of reads after the process has exited. A pipe holds at most 1 MiB.
const LAST_READS_MAX: usize = 32;
/// The free space that a step must leave, unless that is more than a twentieth of the disk.
const RESERVED_BYTES: u64 = 1 << 30;
/// The free inodes that a step must leave, unless that is more than a twentieth of all.
const RESERVED_INODES: u64 = 10_000;
/// The program that `--shell-on-failure` starts.
const SHELL: &str = "/bin/sh";

/// Held while a shell has the terminal.
static TERMINAL: Mutex<()> = Mutex::new(());

/// Starts a command without input, in a process group that Ctrl-C does not reach.
pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).spawn()
}

/// Waits for a child, which must end all its processes on SIGTERM. Returns its exit code.
pub(super) fn wait(job: &Job<'_>, mut child: Child) -> Result<i32, BuildError> {
    let watched = watch(job, &mut child);
    if watched.is_err() {
        stop(&mut child);
    }
    let status = child.wait().map_err(BuildError::failed("wait for the step"))?;
    watched.map(|()| status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

/// Lets `start` start a shell on the terminal if the user asked for that, and waits for it.
pub(super) fn offer_shell(job: &Job<'_>, start: impl FnOnce() -> io::Result<Child>) {
    if !job.settings.shell_on_failure {
        return;
    }
    let _terminal = locked(&TERMINAL);
    if job.cancel.is_cancelled() {
        return;
    }
    let report =
        |text: &str| job.progress.event(Event::Output { task: job.step.task, is_stderr: true, bytes: text.as_bytes() });
    report("The step failed. This shell has its files and mounts; leave it with `exit`.\n");
    if let Err(error) = start().and_then(|mut child| child.wait()) {
        report(&format!("failed to start {SHELL}: {error}\n"));
    }
}

/// Turns the process of a step into an interactive shell.
pub(super) fn make_shell(process: &mut oci::spec::Process) {
    (process.args, process.terminal) = (vec![SHELL.to_owned()], true);
    process.env.push(format!("TERM={}", std::env::var("TERM").as_deref().unwrap_or("xterm")));
}

/// Returns the error for a program that could not be started.
pub(super) fn start_error(platform: &Platform, message: String) -> BuildError {
    let host = Platform::base();
    let is_foreign = platform.architecture != host.architecture && message.contains("exec");
    let hint = is_foreign.then(|| {
        format!(
            "the step is for {platform} and this host is {host}: register an emulator with binfmt_misc (package \
             qemu-user-static), or cross-compile in a stage with FROM --platform=$BUILDPLATFORM"
        )
    });
    BuildError::Invalid { message, hint }
}

fn watch(job: &Job<'_>, child: &mut Child) -> Result<(), BuildError> {
    let failed = || BuildError::failed::<io::Error>("watch the step");
    let process = handle(child).map_err(failed())?;
    let stdout = child.stdout.take().map(OwnedFd::from);
    let stderr = child.stderr.take().map(OwnedFd::from);
    let mut pipes = [stdout.map(File::from), stderr.map(File::from)];
    let mut buffer = vec![0; READ_BYTES];
    let mut disk = Disk::new(job.step.upper);
    let mut last_reads = 0;
    while last_reads < LAST_READS_MAX {
        let (has_exited, readable) = poll(&process, &pipes).map_err(failed())?;
        for (index, pipe) in pipes.iter_mut().enumerate().filter(|(index, _)| readable[*index]) {
            match pipe.as_mut().map(|pipe| pipe.read(&mut buffer)) {
                Some(Ok(length @ 1..)) => {
                    let task = job.step.task;
                    let bytes = &buffer[..length];
                    job.progress.event(Event::Output { task, is_stderr: index == 1, bytes });
                }
                _ => *pipe = None,
            }
        }
        job.cancel.check()?;
        disk.check()?;
        if has_exited {
            last_reads += if readable.contains(&true) { 1 } else { LAST_READS_MAX };
        }
    }
    Ok(())
}

fn handle(child: &Child) -> io::Result<OwnedFd> {
    kernel::process::pidfd_open(Pid::from_child(child).as_raw_nonzero().get())
}

/// Waits up to one tick. Returns whether the process has exited, and which pipes can be read.
fn poll(process: &OwnedFd, pipes: &[Option<File>; 2]) -> io::Result<(bool, [bool; 2])> {
    let descriptors = [process.as_fd()].into_iter().chain(pipes.iter().flatten().map(AsFd::as_fd));
    let mut waited: Vec<PollFd<'_>> = descriptors.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
    match nix::poll::poll(&mut waited, PollTimeout::try_from(TICK).unwrap_or(PollTimeout::ZERO)) {
        Ok(_) | Err(nix::Error::EINTR) => {}
        Err(errno) => return Err(errno.into()),
    }
    let mut ready = waited.iter().map(|fd| fd.any().unwrap_or(true));
    let has_exited = ready.next() == Some(true);
    Ok((has_exited, pipes.each_ref().map(|pipe| pipe.is_some() && ready.next() == Some(true))))
}

fn stop(child: &mut Child) {
    rustix::process::kill_process(Pid::from_child(child), Signal::TERM).ok();
    let deadline = Instant::now() + GRACE;
    if let Ok(process) = handle(child) {
        while Instant::now() < deadline && matches!(poll(&process, &[None, None]), Ok((false, _))) {}
    }
    child.kill().ok();
}

/// The free bytes and inodes below which a step is stopped.
struct Disk<'a> {
    path: &'a Path,
    floor: [u64; 2],
    checked: Instant,
}

impl<'a> Disk<'a> {
    fn new(path: &'a Path) -> Self {
        // On a disk that is nearly full already, a step may still take half of the rest.
        let floor = |(free, total): (u64, u64), reserved: u64| reserved.min(total / 20).min(free / 2);
        let floor = space(path)
            .map_or([0, 0], |[bytes, inodes]| [floor(bytes, RESERVED_BYTES), floor(inodes, RESERVED_INODES)]);
        Self { path, floor, checked: Instant::now() }
    }

    fn check(&mut self) -> Result<(), BuildError> {
        if self.checked.elapsed() < TICK {
            return Ok(());
        }
        self.checked = Instant::now();
        match space(self.path) {
            Some([(bytes, _), (inodes, _)]) if bytes < self.floor[0] || inodes < self.floor[1] => {
                Err(BuildError::invalid("the step was stopped because the disk is nearly full")
                    .with_hint("free space with `shoal builder prune` or `shoal system prune`"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the free and the total number of bytes, and of inodes.
fn space(path: &Path) -> Option<[(u64, u64); 2]> {
    let found = rustix::fs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Some([(bytes(found.f_bavail), bytes(found.f_blocks)), (found.f_favail, found.f_files)])
}

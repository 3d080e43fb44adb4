//! Runs the commands that prepare a container for a backup, and that clean up afterwards.

use super::{Container, Engine, ExecOptions, exec_folder, read_pid};
use crate::container::record::Status;
use crate::error::EngineError;
use crate::host::container::capture::time_limit;
use kernel::file::{self, Unsynced};
use kernel::process::{pidfd_open, send_signal};
use nix::poll::PollFlags;
use std::io::{self, PipeReader, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The default of `SHOAL_HOOK_TIMEOUT`. It suits the dump of a large database.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// An error shows this much of the end of a hook's output.
const OUTPUT_BYTES_MAX: usize = 1024;
/// The time for the runtime to exit after its process was killed.
const KILL_PATIENCE: Duration = Duration::from_secs(2);
/// The interval at which a running hook is checked for a cancellation.
const POLL: Duration = Duration::from_millis(250);
/// Reads after the exit. They empty the pipe, but do not go on for a process in the background.
const LAST_READS_MAX: usize = 16;

impl Engine {
    /// Runs a hook as the container's user, and kills it after a timeout or once `is_cancelled`.
    /// `name` stands for it in errors. An empty command does nothing.
    pub fn run_hook(
        &self,
        container: &str,
        name: &str,
        command: &[String],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), EngineError> {
        if command.is_empty() {
            return Ok(());
        }
        let timeout = time_limit("SHOAL_HOOK_TIMEOUT", TIMEOUT)?;
        let container = self.find(container)?;
        let step = format!("failed to run the `{name}` hook in container {}", container.name());
        let failed = |message: String| EngineError::Runtime { step: step.clone(), message };
        if container.state.status != Status::Running {
            return Err(failed(format!("the container is {}", container.state.status.as_str())));
        }
        let (folder, _held) = exec_folder(&container.run).map_err(|error| failed(error.to_string()))?;
        let ended = self.exec_hook(&container, &folder, command, timeout, is_cancelled);
        std::fs::remove_dir_all(&folder).ok();
        let (status, output) = ended.map_err(|error| failed(error.to_string()))?;
        let cause = match status {
            Some(status) if status.success() => return Ok(()),
            Some(status) => format!("it exited with code {}", status.code().unwrap_or(255)),
            None if is_cancelled() => "it was cancelled".to_owned(),
            None => format!("it was killed after {timeout:?}"),
        };
        // The container chooses the output, which ends up on terminals and in alerts.
        let output = text::words::printable(&String::from_utf8_lossy(&output));
        Err(failed(if output.trim().is_empty() { cause } else { format!("{cause}: {}", output.trim()) }))
    }

    fn exec_hook(
        &self,
        container: &Container,
        folder: &Path,
        args: &[String],
        timeout: Duration,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(Option<ExitStatus>, Vec<u8>), EngineError> {
        let spec = file::load(&container.run.join("config.json"))?;
        let options = ExecOptions { args: args.to_vec(), ..ExecOptions::default() };
        file::save_unsynced(
            &folder.join("process.json"),
            &self.exec_process(container, &spec, &options, None)?,
            Unsynced::UntilReboot,
        )?;
        let mut command = self.exec_command(container, folder)?;
        command.arg("--pid-file").arg(folder.join("pid")).arg(container.id());
        let mut run = move || {
            let (output, input) = crate::host::pipe::for_container()?;
            let mut child = command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input).spawn()?;
            // `command` keeps the pipe open, so a read never meets its end.
            let watched = watch(&child, &output, timeout, is_cancelled);
            let status = child.try_wait()?;
            if status.is_none() {
                kill(&mut child, folder)?;
            }
            Ok((status, watched?))
        };
        run().map_err(EngineError::io("execute the runtime"))
    }
}

/// Returns the end of the output when the process has exited, is cancelled or has run out of time.
fn watch(
    child: &Child,
    mut output: &PipeReader,
    timeout: Duration,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<Vec<u8>> {
    let exited = pidfd_open(child.id().cast_signed())?;
    let began = Instant::now();
    let mut last_reads = 0;
    let mut tail = Vec::new();
    let mut block = vec![0; 64 << 10];
    while let Some(left) = timeout.checked_sub(began.elapsed()).filter(|_| !is_cancelled()) {
        let sources = [(output.as_fd(), PollFlags::POLLIN, false), (exited.as_fd(), PollFlags::POLLIN, true)];
        let ready = kernel::poll::ready(&sources, Some(left.min(POLL)))?;
        if ready.contains(&false) {
            let count = output.read(&mut block)?;
            tail.extend_from_slice(&block[..count]);
            tail.drain(..tail.len().saturating_sub(OUTPUT_BYTES_MAX));
        }
        last_reads += usize::from(ready.contains(&true));
        if ready == [true] || last_reads > LAST_READS_MAX {
            break;
        }
    }
    Ok(tail)
}

/// Kills a hook with its process group. The runtime gets time to reap it, because a zombie would
/// keep the container from exiting.
fn kill(runtime: &mut Child, folder: &Path) -> io::Result<()> {
    if let Some(pid) = read_pid(folder).ok().filter(|pid| *pid > 1) {
        nix::sys::signal::killpg(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).ok();
        send_signal(pid, libc::SIGKILL).ok();
        kernel::poll::readable(pidfd_open(runtime.id().cast_signed())?.as_fd(), Some(KILL_PATIENCE));
    }
    runtime.kill()?;
    runtime.wait().map(drop)
}

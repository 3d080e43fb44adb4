//! Runs the operator's program that creates and deletes the DNS records of dns-01 challenges.

use super::error::CertificateError;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

/// Maximum run time of the hook, which includes its wait for the DNS servers.
const HOOK_WITHIN: Duration = Duration::from_secs(600);
/// The longest wait for the end of stderr after the exit. A child of the hook may keep it open.
const STDERR_WITHIN: Duration = Duration::from_millis(50);
/// Number of bytes from the end of the hook's stderr that an error message shows.
const STDERR_BYTES_MAX: usize = 512;

/// Runs `PROGRAM VERB RECORD VALUE`. The verb is `present` or `cleanup`.
pub(super) async fn run(path: &Path, verb: &'static str, record: &str, value: &str) -> Result<(), CertificateError> {
    let mut command = Command::new(path);
    command.args([verb, record, value]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let cause = match tokio::time::timeout(HOOK_WITHIN, wait(command.process_group(0))).await {
        Ok(Ok((status, _))) if status.success() => return Ok(()),
        Ok(Ok((status, stderr))) => format!("{status}: {}", String::from_utf8_lossy(&stderr).trim()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it did not exit within {} s", HOOK_WITHIN.as_secs()),
    };
    Err(CertificateError::Hook { path: path.to_owned(), verb, cause })
}

/// Runs a command, and returns its status and the end of its stderr.
async fn wait(command: &mut Command) -> io::Result<(ExitStatus, Vec<u8>)> {
    let mut running = Running(command.spawn()?);
    let mut stderr = pipe::Receiver::from_owned_fd(running.0.stderr.take().expect("stderr is piped").into())?;
    let exited = base::streams::watched(kernel::process::pidfd_open(running.0.id().cast_signed())?)?;
    let mut tail = Vec::new();
    tokio::select! {
        () = read_tail(&mut stderr, &mut tail) => {}
        _ = exited.readable() => {}
    }
    // Either may end first.
    exited.readable().await?.retain_ready();
    let _ = tokio::time::timeout(STDERR_WITHIN, read_tail(&mut stderr, &mut tail)).await;
    Ok((running.0.wait()?, tail))
}

/// Reads `stderr` to its end, and keeps the last bytes in `tail`.
async fn read_tail(stderr: &mut pipe::Receiver, tail: &mut Vec<u8>) {
    let mut buffer = [0; 4_096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..count]);
        let excess = tail.len().saturating_sub(STDERR_BYTES_MAX);
        tail.drain(..excess);
    }
}

/// Kills the hook's process group if it is dropped before the hook has exited.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) && kill_process_group(Pid::from_child(&self.0), Signal::KILL).is_ok() {
            let _ = self.0.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_hook_reports_its_status_and_the_end_of_its_stderr() {
        let script = "seq 100000 >&2; echo no such zone >&2; exit 3";
        let error = run(Path::new("/bin/sh"), "-c", script, "").await.unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.ends_with("no such zone") && error.len() < 1_000, "{error}");
        assert!(run(Path::new("/bin/sh"), "-c", "true", "").await.is_ok());
    }

    #[tokio::test]
    async fn a_hook_may_close_its_stderr_before_it_exits() {
        let script = "echo early >&2; exec 2>&-; sleep 0.1; exit 4";
        let error = run(Path::new("/bin/sh"), "-c", script, "").await.unwrap_err().to_string();
        assert!(error.contains("exit status: 4") && error.ends_with("early"), "{error}");
    }
}

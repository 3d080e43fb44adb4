//! Runs the check of a new config inside its container.

use client::exec::ExecRequest;
use host::error::HostError;
use host::traits::{Engine, Running};
use serve::limiter::{Limiter, Party};
use std::os::fd::OwnedFd;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;

/// The time after which a check has failed.
const CHECK_WITHIN: Duration = Duration::from_secs(30);
/// The longest time between SIGTERM and SIGKILL for a check that takes too long.
const END_WITHIN: Duration = Duration::from_secs(2);
/// The number of bytes of a check's output that the node's log gets.
const OUTPUT_BYTES_MAX: u64 = 2_048;
/// Maximum number of checks at once, and the part that projects cannot use. Each takes a thread.
const RUNNING_MAX: usize = 64;
const RUNNING_RESERVED: usize = 16;

static RUNNING: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(RUNNING_MAX, RUNNING_RESERVED));

/// A check that has not accepted a file. It omits the output, because readers see conditions.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("failed to start the check: {0}")]
    Start(#[from] HostError),
    #[error("the check failed with exit code {0} (the node's log has its output)")]
    Exit(i32),
    #[error("the check took more than {} s", CHECK_WITHIN.as_secs())]
    Timeout,
}

/// Runs `args` in a container, with the `path` of the new file in a variable.
pub(super) async fn run(
    engine: Arc<dyn Engine>,
    container: String,
    args: Vec<String>,
    path: &str,
    project: Option<String>,
) -> Result<(), CheckError> {
    let permit = RUNNING.acquire(&project.map_or(Party::Operators, Party::Project)).await;
    let request =
        ExecRequest { args, env: vec![format!("{}={path}", templates::FILE_VARIABLE)], ..ExecRequest::default() };
    let Running { output, errors, wait, kill, .. } = host::blocking(move || engine.exec(&container, &request)).await?;
    let exit = host::spawn_blocking(move || (wait(), permit).0);
    let mut ended = std::pin::pin!(async { tokio::join!(exit, beginning(output), beginning(errors)) });
    let Ok((code, output, errors)) = tokio::time::timeout(CHECK_WITHIN, &mut ended).await else {
        kill();
        let _ = tokio::time::timeout(END_WITHIN, ended).await;
        kill();
        return Err(CheckError::Timeout);
    };
    match code.map_err(HostError::from)? {
        0 => Ok(()),
        code => {
            let printed = text::words::printable((errors + &output).trim());
            tracing::warn!("the check of a rendered config printed: {printed}");
            Err(CheckError::Exit(code))
        }
    }
}

/// Reads a pipe to its end, and returns the beginning.
async fn beginning(pipe: Option<OwnedFd>) -> String {
    let Some(mut pipe) = pipe.and_then(|pipe| Receiver::from_owned_fd(pipe).ok()) else { return String::new() };
    let mut bytes = Vec::new();
    let _ = (&mut pipe).take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await;
    let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

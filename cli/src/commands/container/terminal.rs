//! The hidden command behind a terminal of the web page. Unlike `exec -it`, it has no detach keys,
//! and it ends the process when its caller has gone.

use super::{exec, open};
use crate::commands::Global;
use crate::error::Error;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Time between SIGHUP and SIGKILL.
const END_WITHIN: Duration = Duration::from_secs(2);
/// Interval at which the remaining processes are listed.
const LIST_EVERY: Duration = Duration::from_millis(20);

/// Run a command on a terminal until the socket on stderr is closed
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// File with the container and the command, which is removed
    request: PathBuf,
}

pub(crate) fn run(global: &Global, args: Args) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let (container, options) = exec::take_request(&args.request)?;
    let (sender, events) = mpsc::sync_channel(2);
    let exited = sender.clone();
    std::thread::spawn(move || exited.send(Some(exec::execute(&engine, &container, &options))).is_ok());
    // The thread above reads this signal from a descriptor, so no other thread may take it.
    SigSet::from(Signal::SIGWINCH).thread_block()?;
    std::thread::spawn(move || {
        while nix::unistd::read(std::io::stderr(), &mut [0]) == Err(nix::Error::EINTR) {}
        sender.send(None).is_ok()
    });
    let mut result = events.recv().ok().flatten();
    end_children();
    // After a hang-up, give the first thread time to record the exit. It may also still be starting
    // the process.
    let deadline = Instant::now() + END_WITHIN;
    while result.is_none() && Instant::now() < deadline {
        result = events.recv_timeout(LIST_EVERY).ok().flatten();
        end_children();
    }
    result.unwrap_or(Ok(ExitCode::FAILURE))
}

/// Ends the process in the container and the helper that holds its terminal open. This process has
/// adopted both. Closing the terminal sends SIGHUP to the foreground job.
fn end_children() {
    let began = Instant::now();
    let mut signalled = Vec::new();
    while began.elapsed() < 2 * END_WITHIN {
        let children = living_children();
        if children.is_empty() {
            return;
        }
        for child in &children {
            if began.elapsed() >= END_WITHIN {
                let _ = kill(*child, Signal::SIGKILL);
            } else if !signalled.contains(child) {
                let _ = kill(*child, Signal::SIGHUP);
            }
        }
        signalled = children;
        std::thread::sleep(LIST_EVERY);
    }
}

fn living_children() -> Vec<Pid> {
    let me = std::process::id().to_string();
    let child = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The name of the program comes first, in parentheses, and may hold any bytes.
        let mut fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?.split_whitespace();
        (fields.next()? != "Z" && fields.next()? == me).then(|| Pid::from_raw(pid))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(child).collect()
}

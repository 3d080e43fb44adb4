//! `shoal service run`: a one-off task with the template of a service.

use super::list::warn;
use super::options::{parse_env, words};
use crate::commands::compose::up::forward_signals;
use crate::error::Error;
use clap::Args;
use client::logs::{Batch, POLL_INTERVAL, Reader, Selection};
use client::view::{InstanceView, TaskCreate};
use client::{Client, request};
use service::{FailureKind, Phase};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// Interval at which the task's lease is renewed, also while the output is blocked.
const KEEP_EVERY: Duration = Duration::from_secs(2);
/// The exit code after SIGINT or SIGTERM, as in a shell.
const INTERRUPTED: u8 = 130;

/// Run a command once with the image, secrets and networks of a service
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Set an environment variable
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Override the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Service name or ID
    service: String,
    /// Command to run instead of the service's command; an entrypoint gets it as arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Starts the task, prints its output, removes it and returns its exit code.
pub(crate) fn run(client: &Client, run: Run) -> Result<ExitCode, Error> {
    run_task(client, run).map_err(|error| error.code(crate::commands::NOT_OF_THE_CONTAINER))
}

fn run_task(client: &Client, run: Run) -> Result<ExitCode, Error> {
    let body = TaskCreate {
        args: run.command,
        entrypoint: run.entrypoint.map(|text| words("--entrypoint", &text)).transpose()?,
        env: run.env.iter().map(|entry| parse_env(entry)).collect::<Result<_, _>>()?,
    };
    let (interrupt, interrupted) = mpsc::sync_channel(1);
    forward_signals(move || interrupt.try_send(()).is_ok())?;
    let view = client.call(&request::TaskStart { name: run.service, body })?;
    warn(&view);
    let name = view.service.spec.name;
    let keep = request::TaskKeep { name: name.clone() };
    let keeper = client.clone();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(KEEP_EVERY);
            let _ = keeper.call(&keep);
        }
    });
    let result = follow(client, &name, &interrupted);
    // If this fails, the lease ends the task.
    let _ = client.call(&request::ServiceRemove { name });
    result
}

fn follow(client: &Client, name: &str, interrupted: &Receiver<()>) -> Result<ExitCode, Error> {
    let mut reader = Reader::new(vec![name.to_owned()], Selection { since: None, tail: None, follow: false });
    let mut shown_wait = None;
    loop {
        let instances = client.call(&request::TaskKeep { name: name.to_owned() })?;
        let tried_elsewhere = |view: &&InstanceView| view.instance.failure == Some(FailureKind::MissingSource);
        let task = instances.iter().rfind(|view| !tried_elsewhere(view));
        // The log is read after the state, so that it is complete if the task has ended.
        let mut has_output = print(&reader.poll(client)?);
        match task {
            Some(view) if view.instance.phase.ended() => {
                while has_output {
                    has_output = print(&reader.poll(client)?);
                }
                return exit_code(view);
            }
            Some(view) if !view.desired && view.instance.phase != Phase::Stopping => {
                return Err(Error::new(format!(
                    "the task's node {} is down, so its result is unknown",
                    view.node_name
                )));
            }
            Some(_) => {}
            None => {
                let view = client.call(&request::ServiceGet { name: name.to_owned() })?;
                if let Some(cause) = view.causes.iter().find(|cause| cause.hopeless) {
                    return Err(Error::new(format!("failed to start the task: {cause}")));
                }
                if let Some(why) = view.no_fit.as_ref().filter(|_| view.no_fit != shown_wait) {
                    eprintln!("shoal: waiting: {why}");
                }
                shown_wait = view.no_fit;
            }
        }
        let pause = if has_output { Duration::ZERO } else { POLL_INTERVAL / 2 };
        if interrupted.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return Ok(ExitCode::from(INTERRUPTED));
        }
    }
}

/// Prints each line to the stream that the task wrote it to. Returns true if there was one.
fn print(batch: &Batch) -> bool {
    batch.notices.iter().for_each(|notice| eprintln!("shoal: {notice}"));
    for line in &batch.lines {
        if line.is_stderr {
            eprintln!("{}", line.text);
        } else {
            println!("{}", line.text);
        }
    }
    !batch.lines.is_empty()
}

fn exit_code(view: &InstanceView) -> Result<ExitCode, Error> {
    let row = &view.instance;
    let code = row.exit_code.filter(|_| row.phase != Phase::Shutdown).map(|code| u8::try_from(code).unwrap_or(u8::MAX));
    let Some(code) = code else {
        return Err(Error::new(format!("the task did not finish on {}: {}", view.node_name, row.message)));
    };
    if !row.message.is_empty() {
        eprintln!("shoal: {}", row.message);
    }
    Ok(ExitCode::from(code))
}

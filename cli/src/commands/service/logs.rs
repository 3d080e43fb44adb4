//! `shoal service logs` and `stack logs`: prints the merged logs of all instances, fetched through
//! one node.

use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, explained};
use crate::error::Error;
use api::mesh::logs::{Line, POLL_INTERVAL, Reader, Selection};
use clap::Args;
use std::io::Write;
use std::process::ExitCode;

/// Flags that select and format log lines.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogOptions {
    /// Stream new log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each instance's log
    #[arg(short = 'n', long, value_name = "N", default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Show logs since this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    /// Do not prefix lines with the instance name
    #[arg(long)]
    raw: bool,
}

/// Show the logs of all instances of a service
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    which: LogOptions,
    #[command(flatten)]
    at: HostFlag,
}

/// Prints the logs of a service.
pub(crate) fn run(global: &Global, logs: &Logs) -> Result<ExitCode, Error> {
    print(&Client::new(global, &logs.at)?, std::slice::from_ref(&logs.service), &logs.which)
}

/// Prints the logs of `services` in time order.
pub(crate) fn print(client: &Client, services: &[String], which: &LogOptions) -> Result<ExitCode, Error> {
    let since = which.since.as_ref().map(|since| {
        engine::time::parse(since, engine::host::clock::now()).ok_or_else(|| {
            Error::new(format!("invalid value for --since: {since:?} is not a valid time"))
                .hint("use 2026-01-02T15:04:05, unix seconds, or a duration such as 10m")
                .code(2)
        })
    });
    // Like docker, show all lines if the value of `--tail` is not a number.
    let selection = Selection { since: since.transpose()?, tail: which.tail.parse().ok(), follow: which.follow };
    let mut reader = Reader::new(services.to_vec(), selection);
    loop {
        let batch = reader.poll(&client.0).map_err(explained)?;
        batch.notices.iter().for_each(|notice| eprintln!("shoal: {notice}"));
        write(&batch.lines, which)?;
        if !which.follow {
            return Ok(ExitCode::SUCCESS);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn write(lines: &[Line], which: &LogOptions) -> Result<(), Error> {
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    for Line { time, task, node, is_stderr: _, text } in lines {
        if which.timestamps && !time.is_empty() {
            write!(out, "{time} ")?;
        }
        if which.raw {
            writeln!(out, "{text}")?;
        } else {
            writeln!(out, "{task}@{node} | {text}")?;
        }
    }
    Ok(out.flush()?)
}

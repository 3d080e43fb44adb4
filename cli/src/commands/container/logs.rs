//! `shoal logs`.

use crate::commands::log_query;
use crate::error::Error;
use engine::Engine;
use engine::log::{Query, Stream};
use observe::logs::{Origin, Search};
use std::io::{self, Write};

/// Show a container's log
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stream new log output while the container runs
    #[arg(short, long)]
    follow: bool,
    /// Number of entries to show from the end of the log
    #[arg(short = 'n', long, value_name = "N", default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Show logs since this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show logs until this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    /// Prefix each line with the labels and environment variables selected with --log-opt
    #[arg(long)]
    details: bool,
    /// Of the selected lines, show only those that match this query of `shoal grep`
    #[arg(long, value_name = "QUERY", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Container name or ID
    container: String,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<(), Error> {
    let query = query(&args.tail, args.since.as_deref(), args.until.as_deref())?;
    let mut output = Output::default();
    let mut details = String::new();
    if args.details {
        let container = engine.find(&args.container)?;
        let attributes = container.record.log_attributes();
        let pairs: Vec<String> = attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
        details = format!("{} ", pairs.join(","));
    }
    let filter = args.grep.as_ref().map(|text| filter(engine, &args.container, text)).transpose()?;
    let follow = args.follow;
    let mut print = |entry: &engine::log::Entry| -> io::Result<()> {
        if entry.after_gap {
            eprintln!("WARNING: the log rotates faster than it is read: lines are missing here");
        }
        if filter.as_ref().is_some_and(|(query, origin)| !query.matches(origin, entry.stream, &entry.text)) {
            return Ok(());
        }
        let line = output.buffer(entry.stream)?;
        if args.timestamps {
            line.extend_from_slice(text::time::rfc3339(entry.time).as_bytes());
            line.push(b' ');
        }
        line.extend_from_slice(details.as_bytes());
        line.extend_from_slice(&entry.text);
        if follow { output.flush() } else { Ok(()) }
    };
    let done = engine.logs(&args.container, &query, args.follow, &mut print);
    let flushed = output.flush();
    match done {
        // The reader closed the pipe, as `head` does. This is not an error.
        Err(engine::EngineError::Query(engine::log::QueryError::Io { source, .. }))
            if source.kind() == io::ErrorKind::BrokenPipe => {}
        other => other?,
    }
    match flushed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Parses the value of `--grep`, and returns it with the values of its built-in fields.
fn filter(engine: &engine::Engine, name: &str, text: &str) -> Result<(observe::logs::Query, Origin), Error> {
    let query = log_query::check(&Search { query: text.to_owned(), ..Search::default() })?;
    let container = engine.find(name)?;
    Ok((query, Origin::new(container.id(), container.name(), &container.record.config.labels)))
}

/// Parses the values of `--tail`, `--since` and `--until`.
pub(crate) fn query(tail: &str, since: Option<&str>, until: Option<&str>) -> Result<Query, Error> {
    let now = kernel::time::now();
    // Like docker, treat any non-numeric tail as "all".
    // As in docker, `--until 0` sets no limit.
    let until = log_query::time("until", until, now)?.filter(|until| *until > 0);
    Ok(Query { tail: tail.parse().ok(), since: log_query::time("since", since, now)?, until })
}

/// Buffers lines for stdout and stderr, and keeps their order across the two streams.
#[derive(Default)]
struct Output {
    stream: Stream,
    pending: Vec<u8>,
}

impl Output {
    /// Size at which the buffer is written out: the default capacity of a pipe.
    const FLUSH_BYTES: usize = 64 * 1024;

    /// Returns the buffer for the next line of `stream`.
    fn buffer(&mut self, stream: Stream) -> io::Result<&mut Vec<u8>> {
        if stream != self.stream || self.pending.len() >= Self::FLUSH_BYTES {
            self.flush()?;
            self.stream = stream;
        }
        Ok(&mut self.pending)
    }

    fn flush(&mut self) -> io::Result<()> {
        let written = match self.stream {
            Stream::Stdout => io::stdout().write_all(&self.pending).and_then(|()| io::stdout().flush()),
            Stream::Stderr => io::stderr().write_all(&self.pending),
        };
        self.pending.clear();
        written
    }
}

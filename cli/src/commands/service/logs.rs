//! `shoal service logs` and `stack logs`: prints the merged logs of all instances, fetched through
//! one node.

use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::error::Error;
use clap::Args;
use node::api::view::LogView;
use node::cluster::BY_TIME;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

/// Polling interval for `--follow`.
const LOOK_EVERY: Duration = Duration::from_millis(500);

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

/// Prints the logs of `services` in time order. With `--follow`, each poll resumes at the position
/// returned by the previous one, so no line is repeated.
pub(crate) fn print(client: &Client, services: &[String], which: &LogOptions) -> Result<ExitCode, Error> {
    let mut query = "times=1".to_owned();
    if let Some(since) = &which.since {
        let time = engine::time::parse(since, engine::host::clock::now()).ok_or_else(|| {
            Error::new(format!("invalid value for --since: {since:?} is not a valid time"))
                .hint("use 2026-01-02T15:04:05, unix seconds, or a duration such as 10m")
                .code(2)
        })?;
        query.push_str(&format!("&since={time}"));
    }
    // Like docker, show all lines if the value of `--tail` is not a number. The limit applies only
    // to the first request, so that `--follow` shows the whole log of instances that start later.
    let tail = which.tail.parse::<usize>().map(|tail| format!("&tail={tail}")).unwrap_or_default();
    let (mut merge, mut places, mut told) = (Merge::default(), BTreeMap::new(), BTreeSet::new());
    let mut first = true;
    loop {
        for service in services {
            let tail = if first { tail.as_str() } else { "" };
            let after = if first { String::new() } else { format!("&after={}", encode(&positions(&places))) };
            let path = format!("/v1/services/{}/logs?{query}{tail}{after}", encode(service));
            for task in client.get::<Vec<LogView>>(&path)? {
                // Print each distinct error, such as an unreachable node, only once.
                if let Some(error) = task.error.as_ref().filter(|error| told.insert(format!("{} {error}", task.task))) {
                    eprintln!("shoal: {}: {error}", task.task);
                }
                if task.gap {
                    let older = if first { "older lines are not shown" } else { "lines were rotated away unread" };
                    eprintln!("shoal: {}: {older}; on {}: shoal logs {}", task.task, task.node, task.task);
                }
                merge.take(task, &mut places);
            }
        }
        // With `--follow`, print the newest lines only after the next poll. Another node may still
        // deliver older lines, which must be printed first.
        let lines = if which.follow { merge.settled() } else { merge.rest() };
        write(&lines, which)?;
        first = false;
        if !which.follow {
            return Ok(ExitCode::SUCCESS);
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Splits a line into timestamp and text. The timestamp is empty if the line has none.
fn timed(line: &str) -> (&str, &str) {
    match line.split_once(' ') {
        Some((time, text)) if time.len() > 20 && time.ends_with('Z') && time.as_bytes()[10] == b'T' => (time, text),
        _ => ("", line),
    }
}

/// Formats the log position of each instance as `ID=POSITION,…`, for the API's `after` parameter.
fn positions(places: &BTreeMap<String, String>) -> String {
    places.iter().map(|(id, place)| format!("{id}={place}")).collect::<Vec<_>>().join(",")
}

/// A log line with its timestamp and origin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    /// The RFC 3339 timestamp. Its fixed width makes string order equal to time order.
    time: String,
    task: String,
    node: String,
    text: String,
}

/// Merges the logs of several instances in time order.
///
/// Only the lines from the latest poll are buffered, so memory use stays within a few megabytes per
/// instance.
#[derive(Debug, Default)]
struct Merge {
    held: Vec<Line>,
    /// The newest timestamp seen in previous polls.
    horizon: String,
}

impl Merge {
    /// Buffers an instance's log lines. Also updates `places`, the map from instance ID to the log
    /// position at which the next poll resumes.
    fn take(&mut self, task: LogView, places: &mut BTreeMap<String, String>) {
        let id = task.task.rsplit('.').next().unwrap_or_default();
        let last = task.lines.last().and_then(|line| engine::time::parse(timed(line).0, 0));
        let by_time = || last.map(|time| format!("{BY_TIME}{}", time + 1));
        if let Some(place) = task.next.clone().or_else(by_time) {
            places.insert(id.to_owned(), place);
        }
        for line in &task.lines {
            let (time, text) = timed(line);
            let (time, text) = (time.to_owned(), text.to_owned());
            self.held.push(Line { time, task: task.task.clone(), node: task.node.clone(), text });
        }
    }

    /// Drains all buffered lines in time order.
    fn rest(&mut self) -> Vec<Line> {
        // The stable sort keeps lines with equal timestamps in arrival order.
        self.held.sort_by(|a, b| a.time.cmp(&b.time));
        std::mem::take(&mut self.held)
    }

    /// Removes and returns the buffered lines up to the newest timestamp seen in earlier polls.
    /// Newer lines stay buffered for one more poll, because another node may still deliver lines
    /// that precede them.
    fn settled(&mut self) -> Vec<Line> {
        let mut lines = self.rest();
        let newest = lines.last().map(|line| line.time.clone()).unwrap_or_default();
        self.held = lines.split_off(lines.partition_point(|line| line.time <= self.horizon));
        self.horizon = newest.max(std::mem::take(&mut self.horizon));
        lines
    }
}

fn write(lines: &[Line], which: &LogOptions) -> Result<(), Error> {
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    for Line { time, task, node, text } in lines {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn task(name: &str, next: Option<&str>, lines: &[&str]) -> LogView {
        let lines = lines.iter().map(|line| format!("2026-01-02T03:04:{line}")).collect();
        let next = next.map(str::to_owned);
        LogView { task: name.to_owned(), node: "n1".to_owned(), lines, error: None, next, gap: false }
    }

    fn texts(lines: Vec<Line>) -> Vec<String> {
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn timestamp_is_split_from_the_line() {
        assert_eq!(timed("2026-01-02T03:04:05.000000001Z hello you"), ("2026-01-02T03:04:05.000000001Z", "hello you"));
        assert_eq!(timed("hello you"), ("", "hello you"));
        assert_eq!(timed(""), ("", ""));
    }

    #[test]
    fn merge_orders_by_time_and_keeps_identical_lines() {
        let (mut merge, mut places) = (Merge::default(), BTreeMap::new());
        merge.take(
            task("web.1.a", Some("1.2.3"), &["01.000000001Z one", "03.000000001Z again", "03.000000001Z again"]),
            &mut places,
        );
        merge.take(task("web.2.b", None, &["02.000000001Z two"]), &mut places);
        assert_eq!(positions(&places), "a=1.2.3,b=t.1767323042000000002");
        // New lines are held for one poll, because another node may still deliver older ones.
        assert!(merge.settled().is_empty());
        merge.take(task("web.2.b", Some("1.1.1"), &["02.500000000Z late", "09.000000001Z new"]), &mut places);
        assert_eq!(texts(merge.settled()), ["one", "two", "late", "again", "again"]);
        assert_eq!(texts(merge.settled()), ["new"]);
        assert!(merge.settled().is_empty());
    }
}

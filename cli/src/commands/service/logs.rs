//! `shoal service logs` and `stack logs`: prints the merged logs of all instances, fetched through
//! one node.

use crate::commands::grep::print::{Layout, Printer};
use crate::commands::grep::source::Source;
use crate::commands::grep::{LINES_MAX, TIMEOUT_MS};
use crate::commands::log_query;
use crate::error::Error;
use clap::Args;
use client::logs::{Line, POLL_INTERVAL, Reader, Selection};
use client::{Client, request};
use observe::logs::Search;
use std::collections::{BTreeMap, BTreeSet};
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
    /// Show only lines that match this query of `shoal grep`, including those of removed instances;
    /// --tail then counts the matching lines of all instances together
    #[arg(long, value_name = "QUERY", allow_hyphen_values = true)]
    grep: Option<String>,
}

/// Show the logs of all instances of services, or of single replicas
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Service names or IDs, or replicas such as web.2
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    which: LogOptions,
}

/// The names of services, each with its selected slots, or with `None` for all slots.
type Selected = BTreeMap<String, Option<BTreeSet<String>>>;

/// Prints the logs of services and replicas.
pub(crate) fn run(client: &Client, logs: &Logs) -> Result<ExitCode, Error> {
    let mut selected = Selected::new();
    for name in &logs.services {
        match resolve(client, name)? {
            (service, None) => drop(selected.insert(service, None)),
            (service, slot) => {
                if let Some(slots) = selected.entry(service).or_insert_with(|| Some(BTreeSet::new())) {
                    slots.extend(slot);
                }
            }
        }
    }
    print_selected(client, selected, &logs.which)
}

/// Returns the name of the service that `name` stands for, and the slot if it names a replica.
fn resolve(client: &Client, name: &str) -> Result<(String, Option<String>), Error> {
    let find = |name: &str| client.call(&request::ServiceGet { name: name.to_owned() });
    let error = match find(name) {
        Ok(view) => return Ok((view.service.spec.name, None)),
        Err(error) => error,
    };
    let replica = name.rsplit_once('.').and_then(|(service, slot)| Some((find(service).ok()?.service.spec.name, slot)));
    let (service, slot) = replica.ok_or(error)?;
    let instances = client.call(&request::Instances { service: Some(service.clone()), node: None })?;
    if !instances.iter().any(|view| view.name.rsplit('.').next() == Some(slot)) {
        let error = Error::new(format!("service {service} has no replica {slot}"));
        return Err(error.hint(format!("list the replicas with `shoal service ps {service}`")));
    }
    Ok((service, Some(slot.to_owned())))
}

/// Prints the logs of the services with these names in time order.
pub(crate) fn print(client: &Client, services: &[String], which: &LogOptions) -> Result<ExitCode, Error> {
    print_selected(client, services.iter().map(|name| (name.clone(), None)).collect(), which)
}

/// Prints the logs of one slot of a service.
pub(crate) fn print_slot(client: &Client, service: &str, slot: String, which: &LogOptions) -> Result<ExitCode, Error> {
    print_selected(client, Selected::from([(service.to_owned(), Some(BTreeSet::from([slot])))]), which)
}

fn print_selected(client: &Client, selected: Selected, which: &LogOptions) -> Result<ExitCode, Error> {
    let since = which.since.as_ref().map(|since| {
        text::time::parse(since, kernel::time::now()).ok_or_else(|| {
            Error::new(format!("invalid value for --since: {since:?} is not a valid time"))
                .hint("use 2026-01-02T15:04:05, unix seconds, or a duration such as 10m")
                .code(2)
        })
    });
    // Like docker, show all lines if the value of `--tail` is not a number.
    let selection = Selection { since: since.transpose()?, tail: which.tail.parse().ok(), follow: which.follow };
    if let Some(query) = &which.grep {
        return search(client, &selected, query, selection, which);
    }
    let mut reader = Reader::new(selected.keys().cloned().collect(), selection);
    for (service, slots) in selected {
        slots.into_iter().for_each(|slots| reader.select_slots(&service, slots));
    }
    loop {
        let batch = reader.poll(client)?;
        batch.notices.iter().for_each(|notice| eprintln!("shoal: {notice}"));
        crate::output::write(|out| write(out, &batch.lines, which));
        if !which.follow || crate::output::closed() {
            return Ok(if reader.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Lets the nodes search their logs, so that only the matching lines travel.
fn search(
    client: &Client,
    selected: &Selected,
    query: &str,
    selection: Selection,
    which: &LogOptions,
) -> Result<ExitCode, Error> {
    let names = |(service, slots): (&String, &Option<BTreeSet<String>>)| match slots {
        Some(slots) => slots.iter().map(|slot| format!("{service}.{slot}")).collect(),
        None => vec![service.clone()],
    };
    let services = selected.iter().flat_map(names).collect();
    let Selection { since, tail, follow } = selection;
    let search = Search { query: query.to_owned(), since, services, timeout_ms: TIMEOUT_MS, ..Search::default() };
    let layout = Layout::Service { timestamps: which.timestamps, raw: which.raw };
    let mut printer = Printer::new(layout, log_query::check(&search)?);
    // The requests of the service's routes are not part of its output.
    let query = if query.trim().is_empty() { String::new() } else { format!("( {query} )") };
    let search = Search { query: query + " source:container", ..search };
    let source = Source::mesh(client.clone(), None);
    let limit = tail.unwrap_or(LINES_MAX).min(LINES_MAX);
    if follow {
        return source.follow(&search, limit, &mut printer).map(|()| ExitCode::SUCCESS);
    }
    let answer = source.show(&search, limit, &mut printer)?;
    if answer.more && limit == LINES_MAX {
        eprintln!("shoal: these are the newest {limit} matching lines; use `shoal grep --until` for older ones");
    }
    Ok(if answer.warnings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn write(out: impl Write, lines: &[Line], which: &LogOptions) -> std::io::Result<()> {
    let mut out = std::io::BufWriter::new(out);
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
    out.flush()
}

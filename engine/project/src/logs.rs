//! `compose logs`.

use super::lifecycle::Services;
use super::member::Member;
use super::printer::{PrefixFlags, Printer, Printers, RESCAN, Starts};
use super::session::{OneOffs, Session};
use crate::commands::Global;
use crate::commands::container::logs::query;
use crate::commands::container::{explain, warn};
use crate::error::Error;
use engine::container::record::Status;
use engine::log::{Query, QueryError};
use engine::{Engine, EngineError};
use std::collections::{HashMap, HashSet};
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;
use std::sync::mpsc;
use text::time::Nanos;

/// Show the logs of services
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stream new log output until all containers have stopped
    #[arg(short, long)]
    follow: bool,
    /// Show only the replica with this number
    #[arg(long, value_name = "N", requires = "services")]
    index: Option<u32>,
    /// Show logs since this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show logs until this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Number of lines to show from the end of each container's log
    #[arg(short = 'n', long, value_name = "N", default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    #[command(flatten)]
    prefix: PrefixFlags,
    #[command(flatten)]
    names: Services,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.names.services)?;
    let query = query(&args.tail, args.since.as_deref(), args.until.as_deref())?;
    let select = || -> Result<Vec<Member>, Error> {
        let mut members = session.select(&args.names.services, OneOffs::Exclude)?;
        members.retain(|member| args.index.is_none() || member.number == args.index);
        Ok(members)
    };
    let members = select()?;
    if let (Some(index), [], [service, ..]) = (args.index, &members[..], &args.names.services[..]) {
        return Err(Error::new(format!("service {service:?} has no container #{index}")));
    }
    let mut printers = Printers::new(&session, args.prefix, args.timestamps, &members);
    if args.follow {
        return follow(&session, &query, printers, &members, &select);
    }
    let mut out = BufWriter::new(io::stdout().lock());
    for member in &members {
        if copy(&session.engine, member, &query, false, &printers.printer(member), &mut out)? == End::OutputClosed {
            return Ok(ExitCode::SUCCESS);
        }
    }
    match out.flush() {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// The reason why [`copy`] returned.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The log was read to its end. Holds the time of the last printed line, if there was one.
    Read(Option<Nanos>),
    /// The reader of stdout has closed the pipe, as `head` does.
    OutputClosed,
}

/// Prints the log of one container.
pub(super) fn copy(
    engine: &Engine,
    member: &Member,
    query: &Query,
    follow: bool,
    printer: &Printer,
    out: &mut impl Write,
) -> Result<End, Error> {
    let mut last = None;
    let read = engine.logs(member.id(), query, follow, &mut |entry| {
        last = Some(entry.time);
        printer.write(out, entry.time, &entry.text)
    });
    match read {
        Ok(()) | Err(EngineError::NoSuchContainer { .. }) => {}
        Err(EngineError::Query(QueryError::Io { source, .. })) if source.kind() == io::ErrorKind::BrokenPipe => {
            return Ok(End::OutputClosed);
        }
        Err(EngineError::Query(error @ QueryError::NotKept { .. })) => warn(&[format!("{}: {error}", member.name())]),
        Err(error) => return Err(explain(error)),
    }
    Ok(End::Read(last))
}

/// The state of following one container's log.
#[derive(Debug, Clone, Copy)]
enum Reader {
    Reading,
    /// The log has been printed up to the time `until`. Reading resumes if the container starts
    /// again after that time.
    Finished {
        until: Nanos,
    },
}

/// Follows the selected containers, including those that start later, until all have stopped.
fn follow(
    session: &Session<'_>,
    query: &Query,
    mut printers: Printers,
    initial: &[Member],
    select: &dyn Fn() -> Result<Vec<Member>, Error>,
) -> Result<ExitCode, Error> {
    let mut starts = Starts::from_now(session)?;
    let mut readers: HashMap<String, Reader> = HashMap::new();
    let (sender, ends) = mpsc::sync_channel(0);
    let initial: HashSet<&str> = initial.iter().map(Member::id).collect();
    let mut rescan = true;
    loop {
        // Another command creates a replacement before it stops the old container.
        let mut awaits_start = false;
        for member in if rescan { select()? } else { Vec::new() } {
            let started = member.container.state.started;
            let query = match readers.get(member.id()) {
                None if initial.contains(member.id()) => query.clone(),
                None if member.status() == Status::Created => {
                    awaits_start = true;
                    continue;
                }
                None => Query { tail: None, ..query.clone() },
                Some(&Reader::Finished { until }) if started > until => {
                    Query { tail: None, since: query.since.max(Some(until + 1)), until: query.until }
                }
                Some(_) => continue,
            };
            readers.insert(member.id().to_owned(), Reader::Reading);
            let (engine, printer, sender) = (session.engine.clone(), printers.printer(&member), sender.clone());
            std::thread::spawn(move || {
                let end = copy(&engine, &member, &query, true, &printer, &mut io::stdout());
                sender.send((member, end)).ok();
            });
        }
        if !awaits_start && !readers.values().any(|reader| matches!(reader, Reader::Reading)) {
            return Ok(ExitCode::SUCCESS);
        }
        rescan = match ends.recv_timeout(RESCAN) {
            Ok((member, end)) => {
                let End::Read(last) = end? else { return Ok(ExitCode::SUCCESS) };
                let state = &member.container.state;
                let until = last.unwrap_or(0).max(state.started).max(state.finished);
                readers.insert(member.id().to_owned(), Reader::Finished { until });
                true
            }
            Err(_) => starts.any()? || awaits_start,
        };
    }
}

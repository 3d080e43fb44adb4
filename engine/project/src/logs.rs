//! Reads and follows the logs of several containers.

use crate::error::Error;
use crate::frontend::Frontend;
use crate::member::Member;
use crate::session::Session;
use engine::container::record::Status;
use engine::host::events::{self, Follower};
use engine::log::{Query, QueryError};
use engine::{Engine, EngineError};
use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use text::time::Nanos;

/// Interval at which commands that follow output look for newly started containers.
pub(crate) const RESCAN: Duration = Duration::from_millis(200);

/// A function that receives lines of a container's output, with their time.
pub type WriteLines<'a> = dyn FnMut(Nanos, &[u8]) -> io::Result<()> + 'a;
/// A [`WriteLines`] that can move to another thread.
pub type Sink = Box<dyn FnMut(Nanos, &[u8]) -> io::Result<()> + Send>;
/// A function that returns the sink for a container's output.
pub type Sinks<'a> = &'a (dyn Fn(&Member) -> Sink + Sync);

/// The reason why [`Log::copy`] returned.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// The log was read to its end. Holds the time of the last line, if there was one.
    Read(Option<Nanos>),
    /// The reader of the sink has closed the pipe, as `head` does.
    OutputClosed,
}

/// The log of one container. It can move to another thread.
#[derive(Debug)]
pub struct Log {
    pub(crate) engine: Engine,
    pub(crate) frontend: Arc<dyn Frontend>,
    pub(crate) member: Member,
}

impl Log {
    /// Returns the log of `member`.
    pub fn of(session: &Session, member: &Member) -> Self {
        Self { engine: session.engine.clone(), frontend: session.frontend.clone(), member: member.clone() }
    }

    /// Passes the lines that `query` selects to `sink`.
    pub fn copy(&self, query: &Query, follow: bool, sink: &mut WriteLines<'_>) -> Result<End, Error> {
        let Self { engine, frontend, member } = self;
        let mut last = None;
        let read = engine.logs(member.id(), query, follow, &mut |entry| {
            last = Some(entry.time);
            sink(entry.time, &entry.text)
        });
        match read {
            Ok(()) | Err(EngineError::NoSuchContainer { .. }) => {}
            Err(EngineError::Query(QueryError::Io { source, .. })) if source.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(End::OutputClosed);
            }
            Err(EngineError::Query(error @ QueryError::NotKept { .. })) => {
                frontend.warn(&format!("{}: {error}", member.name()))
            }
            Err(error) => return Err(error.into()),
        }
        Ok(End::Read(last))
    }
}

/// The state of following one container's log.
#[derive(Debug, Clone, Copy)]
enum Reader {
    Reading,
    /// The log has been read up to the time `until`. Reading resumes if the container starts
    /// again after that time.
    Finished {
        until: Nanos,
    },
}

/// Follows the selected containers, including those that start later, until all have stopped.
pub fn follow(
    session: &Session,
    query: &Query,
    sinks: Sinks<'_>,
    initial: &[Member],
    select: &dyn Fn() -> Result<Vec<Member>, Error>,
) -> Result<(), Error> {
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
            let log = Log::of(session, &member);
            let mut sink = sinks(&member);
            let sender = sender.clone();
            std::thread::spawn(move || sender.send((member, log.copy(&query, true, &mut sink))).ok());
        }
        if !awaits_start && !readers.values().any(|reader| matches!(reader, Reader::Reading)) {
            return Ok(());
        }
        rescan = match ends.recv_timeout(RESCAN) {
            Ok((member, end)) => {
                let End::Read(last) = end? else { return Ok(()) };
                let state = &member.container.state;
                let until = last.unwrap_or(0).max(state.started).max(state.finished);
                readers.insert(member.id().to_owned(), Reader::Finished { until });
                true
            }
            Err(_) => starts.any()? || awaits_start,
        };
    }
}

/// Detects that containers have started, by reading the host's event log.
#[derive(Debug)]
pub(crate) struct Starts(Follower);

impl Starts {
    pub(crate) fn from_now(session: &Session) -> io::Result<Self> {
        Follower::new(&events::file(&session.engine.roots().run), false).map(Self)
    }

    /// Returns true if any container has started since the previous call.
    pub(crate) fn any(&mut self) -> io::Result<bool> {
        Ok(self.0.news()?.iter().any(|event| event.action == "start"))
    }
}

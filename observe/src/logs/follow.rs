//! Reads the lines that were written since a cursor.
//!
//! Each call reads a bounded amount, in turns from all containers, and leaves the rest to the next
//! call. A container that stays too far ahead of the reader has lines skipped, with a warning.

use super::catalog::{self, Log, Selection, Warnings};
use super::collect;
use super::context::Context;
use super::file::{self, LogFile};
use super::hits::{self, Hit};
use super::origin::key;
use super::query::Query;
use super::request::Search;
use super::segment::FileId;
use super::trace;
use super::window::{self, Place};
use crate::Host;
use engine::Engine;
use engine::log::Entry;
use kernel::sync::locked;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};
use telemetry::answer::{ANSWER_BYTES_MAX, Batch};
use telemetry::cursor::{Cursor, Position};
use telemetry::line::{Line, LineId, Source};
use text::quantity::show_size;
use text::time::Nanos;

/// The size of one container's turn. It is small, because a batch holds all lines of a block.
const BLOCK_BYTES: usize = 32 << 10;
/// A call starts no further turn after this time, so that a follower uses only part of a core.
const TURNS_TIME: Duration = Duration::from_millis(100);
/// A block is abandoned after this time, which only a very slow regular expression reaches.
const BLOCK_TIME: Duration = Duration::from_secs(5);
/// Lines are skipped if more than this is unread after a call: about 100,000 short lines.
pub(super) const BACKLOG_BYTES_MAX: u64 = 16 << 20;
/// The time between writing a line and its appearance in a listing is assumed to be shorter.
const HORIZON_NANOS: Nanos = 60_000_000_000;
/// A position outlasts this many calls without its log, which may be in the middle of a move.
const ABSENCES_MAX: u8 = 40;

/// Returns the time before which the files of removed containers need no entry in a cursor.
pub(super) fn horizon(now: Nanos) -> Nanos {
    now.saturating_sub(HORIZON_NANOS)
}

/// Returns true if a follower that does not know the log has not read it yet.
fn is_recent(log: &Log, horizon: Nanos) -> bool {
    log.exists || log.files.iter().any(|file| file.id.first >= horizon)
}

fn position(file: &LogFile, offset: u64) -> Position {
    Position { first: file.id.first, inode: file.id.inode, offset, absences: 0, unfinished: None }
}

/// Hides the unfinished line at the end of a log. After a failure, that line arrives in two parts.
fn settle(log: &mut Log, buffer: &mut [u8]) {
    if let Some(file) = log.files.last_mut().filter(|_| log.exists) {
        file.settle(buffer).ok();
    }
}

/// Returns the cursor behind the last complete line of each log, and ends the logs there.
pub(super) fn cursor_at_end(logs: &mut [Log], now: Nanos) -> Cursor {
    let mut cursor = Cursor { horizon: horizon(now), positions: BTreeMap::new() };
    let mut buffer = file::buffer();
    for log in logs.iter_mut().filter(|log| is_recent(log, cursor.horizon)) {
        settle(log, &mut buffer);
        let end = log.files.last().map(|file| position(file, file.end));
        cursor.positions.insert(key(&log.origin.id).to_owned(), end.unwrap_or_default());
    }
    cursor
}

/// The progress in one log.
struct Reader {
    log: Log,
    /// The index of the file and the offset from which to read.
    file: usize,
    offset: u64,
    /// See [`Position::unfinished`].
    unfinished: Option<LineId>,
    /// True if the next match is left to the next call, such as a stack trace that may still grow.
    is_waiting: bool,
}

impl Reader {
    /// Continues at `from`. Also returns false if the file of that position has been deleted.
    fn new(log: Log, from: Position) -> (Self, bool) {
        let id = FileId { first: from.first, inode: from.inode };
        let unfinished = from.unfinished;
        if let Some(file) = log.files.iter().position(|file| file.id == id) {
            return (Self { log, file, offset: from.offset, unfinished, is_waiting: false }, true);
        }
        let file = log.files.iter().position(|file| file.id.first >= id.first);
        let mut reader = Self { log, file: file.unwrap_or(0), offset: 0, unfinished, is_waiting: false };
        if file.is_none() {
            reader.skip_to_end();
        }
        (reader, id == FileId::default())
    }

    fn backlog(&self) -> u64 {
        let current = &self.log.files[self.file];
        let later = &self.log.files[self.file + 1..];
        current.end.saturating_sub(self.offset) + later.iter().map(|file| file.end).sum::<u64>()
    }

    fn skip_to_end(&mut self) {
        self.file = self.log.files.len() - 1;
        self.offset = self.log.files[self.file].end;
    }
}

struct Run<'a> {
    engine: &'a Engine,
    search: &'a Search,
    query: &'a Query,
    lines: Vec<Line>,
    bytes: usize,
    warnings: Warnings,
    buffer: Vec<u8>,
    windows: window::Reader<'a>,
    context: Context<'a>,
    now: Nanos,
}

/// Also returns true if the next call has more to read. Lines are skipped beyond `backlog_max`.
pub(super) fn run(
    host: &Host,
    backlog_max: u64,
    node: &str,
    search: &Search,
    query: &Query,
    from: Option<&Cursor>,
    now: Nanos,
) -> (Batch, bool) {
    let engine = host.engine();
    let oldest = horizon(now).min(from.map_or(Nanos::MAX, |cursor| cursor.horizon));
    let is_known = |id: &str| from.is_some_and(|cursor| cursor.positions.contains_key(key(id)));
    let selection = Selection {
        node,
        container: &|origin| search.selects(origin) && query.may_match(origin),
        segment: &|segment| segment.file.first >= oldest || is_known(&segment.container),
    };
    let (lines, warnings) = Default::default();
    let windows = window::Reader::new(engine);
    let context = Context::new(engine, search, query);
    let buffer = file::buffer();
    let mut run = Run { engine, search, query, lines, bytes: 0, warnings, buffer, windows, context, now };
    let mut known = locked(&host.listings);
    let mut logs = catalog::list_again(engine, &mut known, &selection, &mut run.warnings);
    drop(known);
    let (cursor, has_more) = match from {
        Some(from) => run.all(logs, from, horizon(now), backlog_max),
        None => (cursor_at_end(&mut logs, now), false),
    };
    run.warnings.0.extend(run.context.warning().into_iter().chain(query.take_warning()));
    run.lines.sort_by_key(|line| line.id);
    let lines = run.lines.into_iter().map(collect::completed).collect();
    (Batch { lines, warnings: run.warnings.0, cursors: [(node.to_owned(), cursor)].into() }, has_more)
}

impl Run<'_> {
    fn all(&mut self, logs: Vec<Log>, from: &Cursor, horizon: Nanos, backlog_max: u64) -> (Cursor, bool) {
        let absent = from.positions.iter().filter(|(_, position)| position.absences < ABSENCES_MAX);
        let absent = absent.map(|(key, old)| (key.clone(), Position { absences: old.absences + 1, ..*old }));
        let mut cursor = Cursor { horizon, positions: absent.collect() };
        let mut readers: Vec<_> = logs.into_iter().filter_map(|log| self.reader(log, from)).collect();
        readers.sort_by_key(Reader::backlog);
        let has_more = self.take_turns(&mut readers);
        for mut reader in readers {
            if reader.backlog() > backlog_max {
                let name = &reader.log.origin.name;
                let size = show_size(reader.backlog());
                self.warnings.push(format!(
                    "{name} writes faster than it can be followed: skipped {size} of its log; use a search to see them"
                ));
                reader.skip_to_end();
            }
            let key = key(&reader.log.origin.id);
            if is_recent(&reader.log, horizon) || reader.backlog() > 0 {
                let next = position(&reader.log.files[reader.file], reader.offset);
                cursor.positions.insert(key.to_owned(), Position { unfinished: reader.unfinished, ..next });
            } else {
                cursor.positions.remove(key);
            }
        }
        (cursor, has_more)
    }

    /// Returns a reader at the position that `from` implies for the log, unless it has no file.
    fn reader(&mut self, mut log: Log, from: &Cursor) -> Option<Reader> {
        let last = log.files.last()?;
        let end = position(last, last.end);
        let start = match log.origin.source() {
            Source::Container if is_recent(&log, from.horizon) => Position::default(),
            Source::Container => end,
            // A route or a sender can return after days, and its older files are not new.
            Source::Access | Source::Gelf => {
                log.files.iter().find(|file| file.id.first >= from.horizon).map_or(end, |file| position(file, 0))
            }
        };
        let start = from.positions.get(key(&log.origin.id)).copied().unwrap_or(start);
        if (Position { unfinished: None, ..start }) != end {
            settle(&mut log, &mut self.buffer);
        }
        let (reader, is_whole) = Reader::new(log, start);
        // Rotation may have deleted a file behind the position since the previous call.
        let Log { files, own_files, lost_until, .. } = &reader.log;
        let is_overtaken = horizon(*lost_until) > from.horizon && reader.file + own_files < files.len();
        if !is_whole || is_overtaken {
            self.warn_of_gap(&reader.log);
        }
        Some(reader)
    }

    fn warn_of_gap(&mut self, log: &Log) {
        self.warnings
            .push(format!("lines of {} may be missing: a file was deleted before it was read", log.origin.name));
    }

    /// Returns true if a limit has ended the turns.
    fn take_turns(&mut self, readers: &mut [Reader]) -> bool {
        let began = Instant::now();
        let mut waiting: VecDeque<_> = readers.iter_mut().filter(|reader| reader.backlog() > 0).collect();
        while let Some(reader) = waiting.pop_front() {
            if let Err(error) = self.turn(reader) {
                self.warnings.failed(&reader.log.origin.name, &error);
                reader.offset = reader.log.files[reader.file].end;
            }
            if self.bytes >= ANSWER_BYTES_MAX || super::has_run_out(began, TURNS_TIME) {
                return true;
            }
            waiting.extend(Some(reader).filter(|reader| reader.backlog() > 0 && !reader.is_waiting));
        }
        false
    }

    /// Reads the next block of a log that has a backlog.
    fn turn(&mut self, reader: &mut Reader) -> io::Result<()> {
        while reader.offset >= reader.log.files[reader.file].end {
            (reader.file, reader.offset) = (reader.file + 1, 0);
        }
        let Reader { log, file, offset, unfinished, is_waiting } = reader;
        let (start, bytes) =
            log.read(self.engine, *file, |file| file.read_from(*offset, BLOCK_BYTES, &mut self.buffer))?;
        if start > *offset {
            self.warn_of_gap(log);
        }
        *offset = start + bytes.len() as u64;
        let began = Instant::now();
        let mut matches = Vec::new();
        let mut found = |hit: Hit<'_>| {
            if self.search.includes_time(hit.id.time) {
                let is_growing = hit.open_since.is_some_and(|time| self.now.abs_diff(time) < trace::PAUSE_MAX);
                matches.push((hit.offset, is_growing, collect::line(hit.id, hit.origin, hit.entry)));
            }
        };
        let mut is_late = |_: &Entry| super::has_run_out(began, BLOCK_TIME);
        let records = (Place { file: *file, offset: start }, &self.buffer[bytes]);
        let flow = hits::scan(&mut self.windows, log, records, self.query, &mut is_late, &mut found);
        matches.sort_by_key(|(offset, ..)| *offset);
        // A call sees each log at one length, so a match from an earlier turn has nothing new.
        let earlier = unfinished.take_if(|id| self.lines.iter().all(|line| line.id != *id));
        if let Some((line, is_unfinished)) = earlier.and_then(|id| self.context.line(log, id)) {
            *unfinished = is_unfinished.then_some(line.id);
            self.bytes += line.bytes();
            self.lines.push(line);
        }
        for (at, is_growing, line) in matches {
            // Context can make the matches of one block larger than a batch.
            if is_growing || (self.search.has_context() && self.bytes >= ANSWER_BYTES_MAX / 2) {
                (*offset, *is_waiting) = (at, true);
                break;
            }
            let whole = self.search.has_context().then(|| self.context.line(log, line.id)).flatten();
            let (line, is_unfinished) = whole.unwrap_or((line, false));
            *unfinished = is_unfinished.then_some(line.id);
            self.bytes += line.bytes();
            self.lines.push(line);
        }
        if flow.is_break() {
            self.warnings.push(format!("skipped lines of {}: the query is too slow", log.origin.name));
        }
        Ok(())
    }
}

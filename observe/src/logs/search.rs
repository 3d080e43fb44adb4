//! Searches all logs of the host together, from the newest block to the oldest.
//!
//! This order lets a search stop as soon as it has enough lines. A search that runs out of time
//! has read all logs back to the same moment.

use super::block::BLOCK_BYTES_MAX;
use super::catalog::{self, Log, Selection, Warnings};
use super::collect::{self, Collector};
use super::context::Context;
use super::file::{self, BLOCK_BYTES_MIN, Wanted};
use super::hits::{self, Hit};
use super::origin::key;
use super::query::Query;
use super::request::Search;
use super::window::{Place, Reader};
use super::{follow, trace};
use engine::Engine;
use engine::log::Entry;
use std::collections::BinaryHeap;
use std::io;
use std::time::{Duration, Instant};
use telemetry::answer::{ANSWER_BYTES_MAX, Answer, Truncation, frequent_fields};
use telemetry::cursor::Cursor;
use text::quantity::show_size;
use text::time::{Nanos, rfc3339};

/// Maximum number of bytes that one search reads on one host, so that it cannot push everything
/// else out of the page cache again and again.
const READ_BYTES_MAX: u64 = 32 << 30;
/// The clock is read after this much text has been tested. A regular expression can be slow.
const CLOCK_BYTES: usize = 16 << 10;

/// The part of a file that is still to be searched. The greatest task has the newest lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Task {
    /// No line of the part has a later time.
    newest: Nanos,
    log: usize,
    file: usize,
    /// The end of the part, or `None` before the first block.
    end: Option<u64>,
    block_bytes: usize,
}

struct Run<'a> {
    engine: &'a Engine,
    search: &'a Search,
    query: &'a Query,
    wanted: Wanted<'a>,
    began: Instant,
    collector: Collector<'a>,
    bytes_read: u64,
    buffer: Vec<u8>,
    reader: Reader<'a>,
}

pub(super) fn run(engine: &Engine, node: &str, search: &Search, query: &Query, now: Nanos) -> Answer {
    let began = Instant::now();
    let mut warnings = Warnings::default();
    let (since, until) = search.range();
    let selection = Selection {
        node,
        container: &|origin| search.selects(origin) && query.may_match(origin),
        segment: &|segment| {
            (segment.newest >= since && segment.oldest <= until) || segment.file.first >= follow::horizon(now)
        },
    };
    let mut logs = catalog::list(engine, &selection, &mut warnings);
    for log in logs.iter().filter(|log| log.lost_until > since) {
        let name = &log.origin.name;
        let time = rfc3339(log.lost_until);
        warnings.push(format!(
            "some lines of {name} before {time} are lost: it wrote faster than they were archived, or the disk was full"
        ));
    }
    let mut context = Context::new(engine, search, query);
    if let Some(id) = search.around {
        let found = logs.iter_mut().filter_map(|log| context.line(log, id));
        let lines = found.map(|(line, _)| collect::completed(line)).collect();
        warnings.0.extend(context.warning().into_iter().chain(query.take_warning()));
        return Answer { lines, containers: logs.len() as u64, warnings: warnings.0, ..Answer::default() };
    }
    let mut cursor = search.follow.then(|| follow::cursor_at_end(&mut logs, now));
    // A trace that begins in time may have its matching line later.
    let wanted = Wanted { since, until: until.saturating_add(trace::DURATION_MAX), need: query.need() };
    let collector = Collector::new(search);
    let reader = Reader::new(engine);
    let buffer = file::buffer();
    let mut run = Run { engine, search, query, wanted, began, collector, bytes_read: 0, buffer, reader };
    let truncated = run.all(&mut logs, &mut warnings).map(|newest| run.truncation(node, newest));
    let mut answer = run.collector.finish(now);
    if search.has_context() {
        add_context(&mut context, &mut logs, &mut answer, cursor.as_mut());
    }
    warnings.0.extend(context.warning().into_iter().chain(query.take_warning()));
    Answer {
        fields: frequent_fields(&answer.lines),
        truncated: truncated.into_iter().collect(),
        bytes_read: run.bytes_read,
        containers: logs.len() as u64,
        warnings: warnings.0.into_iter().chain(answer.warnings).collect(),
        cursors: cursor.map(|cursor| (node.to_owned(), cursor)).into_iter().collect(),
        ..answer
    }
}

/// Adds context to the lines of an answer. Lines that then do not fit are left to the next page.
fn add_context(context: &mut Context<'_>, logs: &mut [Log], answer: &mut Answer, mut cursor: Option<&mut Cursor>) {
    let mut bytes = 0;
    for (index, line) in answer.lines.iter_mut().enumerate() {
        if context.warning().is_some() {
            return;
        }
        let log = logs.iter_mut().find(|log| log.origin.id == line.container);
        if let Some((found, is_unfinished)) = log.and_then(|log| context.line(log, line.id)) {
            (line.before, line.after) = (found.before, found.after);
            let position = cursor.as_mut().and_then(|cursor| cursor.positions.get_mut(key(&line.container)));
            if let Some(position) = position.filter(|_| is_unfinished) {
                position.unfinished.get_or_insert(line.id);
            }
        }
        bytes += line.bytes();
        if bytes > ANSWER_BYTES_MAX {
            answer.lines.truncate(index);
            answer.more = true;
            return;
        }
    }
}

impl Run<'_> {
    /// Searches the logs. If a limit ends the search, returns the latest time that it left out.
    fn all(&mut self, logs: &mut [Log], warnings: &mut Warnings) -> Option<Nanos> {
        let limit = Duration::from_millis(self.search.timeout_ms);
        let mut tasks = BinaryHeap::new();
        for (log, Log { files, .. }) in logs.iter().enumerate() {
            tasks.extend(files.iter().enumerate().map(|(file, described)| {
                let newest = described.newest.min(self.wanted.until);
                Task { newest, log, file, end: None, block_bytes: BLOCK_BYTES_MIN }
            }));
        }
        while let Some(task) = tasks.pop()
            && task.newest >= self.wanted.since
            && !self.collector.is_done_with(task.newest)
        {
            if super::has_run_out(self.began, limit) || self.bytes_read >= READ_BYTES_MAX {
                return Some(task.newest);
            }
            match self.step(&mut logs[task.log], task) {
                Ok(rest) => tasks.extend(Some(rest).filter(|rest| rest.end != Some(0))),
                Err(error) => warnings.failed(&logs[task.log].origin.name, &error),
            }
        }
        None
    }

    /// Searches the last block of a task, and returns the rest of the task.
    fn step(&mut self, log: &mut Log, task: Task) -> io::Result<Task> {
        let block = log.read(self.engine, task.file, |file| {
            let end = task.end.map_or_else(|| file.end_until(self.wanted.until), Ok)?;
            file.read_before(end, task.block_bytes, &self.wanted, &mut self.buffer)
        })?;
        self.bytes_read += block.bytes.len() as u64;
        let limit = Duration::from_millis(self.search.timeout_ms);
        let mut tested = 0;
        let mut is_late = |entry: &Entry| {
            tested += entry.text.len();
            let is_late = tested >= CLOCK_BYTES && super::has_run_out(self.began, limit);
            tested %= CLOCK_BYTES;
            is_late
        };
        let mut found = |hit: Hit<'_>| {
            if self.search.includes(hit.id) {
                self.collector.push(hit.id, hit.origin, hit.entry);
            }
        };
        let records = (Place { file: task.file, offset: block.start }, &self.buffer[block.bytes]);
        let flow = hits::scan(&mut self.reader, log, records, self.query, &mut is_late, &mut found);
        let newest = task.newest.min(block.newest_before);
        let block_bytes = BLOCK_BYTES_MAX.min(task.block_bytes * 2);
        // After the deadline, the unchanged task ends the search.
        Ok(if flow.is_break() { task } else { Task { newest, end: Some(block.start), block_bytes, ..task } })
    }

    fn truncation(&self, node: &str, newest: Nanos) -> Truncation {
        let complete_after = (newest < self.search.range().1).then(|| rfc3339(newest));
        let rest = complete_after.as_ref().map_or(String::new(), |time| format!("; lines up to {time} may be missing"));
        let limit = match self.bytes_read >= READ_BYTES_MAX {
            true => "its size limit".to_owned(),
            false => format!("its time limit of {:?}", Duration::from_millis(self.search.timeout_ms)),
        };
        let reason = format!(
            "the search reached {limit} after reading {}{rest}; choose a shorter time range, fewer containers or a rarer word",
            show_size(self.bytes_read)
        );
        Truncation { node: node.to_owned(), reason, complete_after }
    }
}

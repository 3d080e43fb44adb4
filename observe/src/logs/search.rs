//! Searches all logs of the host together, from the newest block to the oldest.
//!
//! This order lets a search stop as soon as it has enough lines. A search that runs out of time
//! has read all logs back to the same moment.

use super::answer::{Answer, Truncation, frequent_fields};
use super::block::{self, BLOCK_BYTES_MAX};
use super::catalog::{self, Log, Selection, Warnings};
use super::collect::{self, Collector};
use super::file::{self, BLOCK_BYTES_MIN, Wanted};
use super::follow;
use super::line::LineId;
use super::query::Query;
use super::request::Search;
use engine::Engine;
use std::collections::BinaryHeap;
use std::io;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};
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
    deadline: Instant,
    collector: Collector<'a>,
    bytes_read: u64,
    buffer: Vec<u8>,
}

pub(super) fn run(engine: &Engine, node: &str, search: &Search, query: &Query, now: Nanos) -> Answer {
    let deadline = Instant::now() + Duration::from_millis(search.timeout_ms);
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
    let cursor = search.follow.then(|| (node.to_owned(), follow::cursor_at_end(&mut logs, now)));
    let wanted = Wanted { since, until, need: query.need() };
    let collector = Collector::new(search);
    let mut run = Run { engine, search, query, wanted, deadline, collector, bytes_read: 0, buffer: file::buffer() };
    let truncated = run.all(&mut logs, &mut warnings).map(|newest| run.truncation(node, newest));
    let answer = run.collector.finish(now);
    Answer {
        fields: frequent_fields(&answer.lines),
        truncated: truncated.into_iter().collect(),
        bytes_read: run.bytes_read,
        containers: logs.len() as u64,
        warnings: warnings.0,
        cursors: cursor.into_iter().collect(),
        ..answer
    }
}

impl Run<'_> {
    /// Searches the logs. If a limit ends the search, returns the latest time that it left out.
    fn all(&mut self, logs: &mut [Log], warnings: &mut Warnings) -> Option<Nanos> {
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
            if Instant::now() >= self.deadline || self.bytes_read >= READ_BYTES_MAX {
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
        let file = collect::file_id(&log.origin, log.rank(task.file));
        let mut tested = 0;
        let flow = block::scan(&self.buffer[block.bytes], self.query.prefilter(), &mut |offset, entry| {
            let id = LineId { time: entry.time, offset: block.start + offset as u64, ..file };
            if self.search.includes(id) && self.query.matches(&log.origin, entry.stream, &entry.text) {
                self.collector.push(id, &log.origin, entry);
            }
            tested += entry.text.len();
            let is_late = tested >= CLOCK_BYTES && Instant::now() >= self.deadline;
            tested %= CLOCK_BYTES;
            if is_late { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let newest = task.newest.min(block.newest_before);
        let block_bytes = BLOCK_BYTES_MAX.min(task.block_bytes * 2);
        // After the deadline, the unchanged task ends the search.
        Ok(if flow.is_break() { task } else { Task { newest, end: Some(block.start), block_bytes, ..task } })
    }

    fn truncation(&self, node: &str, newest: Nanos) -> Truncation {
        let complete_after = (newest < self.wanted.until).then(|| rfc3339(newest));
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

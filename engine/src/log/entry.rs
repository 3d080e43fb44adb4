//! Log entries, queries that select them, and the joining of long lines.

use super::{CHARACTER_BYTES_MAX, LINE_BYTES_MAX, Stream};
use crate::time::Nanos;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::PathBuf;

/// Maximum length of a line reassembled from its pieces (64 records). A longer line becomes several
/// entries.
const JOINED_BYTES_MAX: usize = 1 << 20;

/// Selection of log entries.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Number of last lines to read; `None` reads all.
    pub tail: Option<usize>,
    /// Earliest timestamp to include.
    pub since: Option<Nanos>,
    /// Latest timestamp to include.
    pub until: Option<Nanos>,
}

impl Query {
    /// Returns whether the entry lies between `since` and `until`.
    pub(crate) fn wants(&self, entry: &Entry) -> bool {
        self.since.is_none_or(|since| entry.time >= since) && self.until.is_none_or(|until| entry.time <= until)
    }
}

/// One log entry: a line with its newline, or the unterminated last line of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    pub stream: Stream,
    pub time: Nanos,
    /// The text as the container wrote it.
    pub text: Vec<u8>,
    /// True if entries before this one may have been rotated away unread.
    pub after_gap: bool,
}

/// A position between two records of a log. Only the host that holds the log can interpret its text
/// form.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The file's inode, which rotation does not change.
    pub(crate) inode: u64,
    /// Time of the file's first record, used to detect inode reuse.
    pub(crate) first: Nanos,
    /// Byte offset of the next record.
    pub(crate) offset: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}.{:x}", self.inode, self.first, self.offset)
    }
}

impl std::str::FromStr for Position {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.splitn(3, '.').map(|part| u64::from_str_radix(part, 16));
        let mut next = || parts.next().unwrap_or_else(|| "".parse());
        Ok(Self { inode: next()?, first: next()?, offset: next()? })
    }
}

/// A part of a log, with the position at which the next part begins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    /// The lines, oldest first.
    pub entries: Vec<Entry>,
    /// Position at which the next part begins.
    pub next: Position,
    /// True if lines before `entries` are missing: they exceeded the byte limit, or were rotated
    /// away since the previous part.
    pub gap: bool,
}

/// Failure to read a log.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The driver keeps nothing that can be read back.
    #[error("the log driver {driver} does not support reading")]
    NotKept { driver: String },
    /// The log file could not be read.
    #[error("read the log {}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Tells a following reader whether to continue at the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// Wait for more.
    Wait,
    /// The container has exited: read the rest and stop.
    Stop,
}

/// The newest lines, at most `tail` of them and about `bytes_max` bytes.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) entries: VecDeque<Entry>,
    bytes: usize,
    tail: usize,
    bytes_max: usize,
    /// True if lines were dropped because of `bytes_max`.
    pub(crate) too_large: bool,
}

impl Kept {
    /// Creates a buffer for the last `tail` lines, limited to about `bytes_max` bytes.
    pub(crate) fn new(tail: usize, bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, tail, bytes_max, too_large: false }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.bytes += entry.text.len();
        self.entries.push_back(entry);
        while self.entries.len() > self.tail || self.bytes > self.bytes_max {
            self.too_large |= self.entries.len() <= self.tail;
            let Some(gone) = self.entries.pop_front() else { return };
            self.bytes -= gone.text.len();
        }
    }
}

/// Joins the pieces of long lines, separately for each output.
#[derive(Debug, Default)]
pub(crate) struct Joiner {
    held: [Option<Held>; 2],
    /// The time after which no further line is wanted. Only set for a log that is sorted by time.
    until: Option<Nanos>,
    /// The time of the most recent record.
    latest: Nanos,
}

/// The beginning of a line whose end has not been read yet.
#[derive(Debug)]
struct Held {
    entry: Entry,
    /// Time at which its last piece was written.
    latest: Nanos,
}

impl Joiner {
    /// Creates a joiner that is finished once all lines up to `until` are complete.
    pub(crate) fn until(until: Option<Nanos>) -> Self {
        Self { until, ..Self::default() }
    }

    /// Returns `true` if the rest of the log holds no part of a wanted line.
    pub(crate) fn is_finished(&self) -> bool {
        self.until
            .is_some_and(|until| self.latest > until && self.held.iter().flatten().all(|held| held.entry.time > until))
    }

    /// Adds a record. Returns `true` if it completes a line, which `entry` then contains.
    pub(crate) fn push(&mut self, entry: &mut Entry) -> bool {
        let held = &mut self.held[usize::from(entry.stream == Stream::Stderr)];
        self.latest = entry.time;
        if let Some(mut line) = held.take() {
            line.entry.text.extend_from_slice(&entry.text);
            *entry = line.entry;
        }
        let length = entry.text.len();
        // A short text without a newline is the end of the stream, not a piece of a long line.
        let is_cut = entry.text.last() != Some(&b'\n') && length + CHARACTER_BYTES_MAX > LINE_BYTES_MAX;
        if is_cut && length < JOINED_BYTES_MAX {
            *held = Some(Held { entry: std::mem::take(entry), latest: self.latest });
            return false;
        }
        true
    }

    /// Returns true if the last piece of an unfinished line was written after `since`.
    pub(crate) fn waits_since(&self, since: Nanos) -> bool {
        self.held.iter().flatten().any(|held| held.latest > since)
    }

    /// Removes and returns the unfinished lines whose last piece was written at `latest` or before.
    pub(crate) fn overdue(&mut self, latest: Nanos) -> Vec<Entry> {
        let mut lines: Vec<Entry> = self
            .held
            .iter_mut()
            .filter_map(|held| held.take_if(|held| held.latest <= latest))
            .map(|held| held.entry)
            .collect();
        lines.sort_by_key(|entry| entry.time);
        lines
    }
}

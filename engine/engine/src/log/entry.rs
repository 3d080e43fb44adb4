//! Log entries, queries that select them, and the joining of long lines.

use super::{CHARACTER_BYTES_MAX, LINE_BYTES_MAX, Stream};
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::PathBuf;
use text::time::Nanos;

/// Maximum length of a log line that is reassembled from several 16 KiB records. A longer line is
/// returned as several entries.
const JOINED_BYTES_MAX: usize = 1 << 20;

/// The criteria that select log entries: `--tail`, `--since` and `--until`.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Number of lines to read from the end of the log. `None` reads the whole log.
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
    /// True if some entries that preceded this one may be missing, because log rotation deleted
    /// their file before it was read.
    pub after_gap: bool,
}

/// A cursor from which reading a container's log can resume. Clients on other hosts should treat
/// its string form as an opaque token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The inode number of the log file. It identifies the file even after rotation has renamed it.
    pub(crate) inode: u64,
    /// The timestamp of the log file's first record. It distinguishes the file from a later one
    /// that reuses the same inode number.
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

/// A batch of log entries, with the position from which to read the next batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    /// The lines, oldest first.
    pub entries: Vec<Entry>,
    /// The position from which to read the next batch of entries.
    pub next: Position,
    /// True if lines before `entries` were skipped, either because they did not fit the byte limit
    /// or because log rotation deleted them before they were read.
    pub gap: bool,
}

/// Failure to read a log.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The log driver, such as `syslog`, writes no file that shoal can read.
    #[error("the log driver {driver} does not support reading")]
    NotKept { driver: String },
    /// The log file could not be read.
    #[error("read the log {}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Specifies what `logs --follow` does when it reaches the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// Wait for the container to write more output.
    Wait,
    /// The container has exited: read the rest and stop.
    Stop,
}

impl Entry {
    /// Returns the memory that the entry takes in a list, which empty lines can fill too.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.text.len().max(size_of::<Self>())
    }
}

/// A buffer that keeps only the most recent log lines, up to `tail` lines and `bytes_max` bytes.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) entries: VecDeque<Entry>,
    bytes: usize,
    tail: usize,
    bytes_max: usize,
    /// True if older lines were dropped to stay within `bytes_max`.
    pub(crate) too_large: bool,
}

impl Kept {
    /// Creates a buffer for the last `tail` lines, limited to about `bytes_max` bytes.
    pub(crate) fn new(tail: usize, bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, tail, bytes_max, too_large: false }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.bytes += entry.memory_bytes();
        self.entries.push_back(entry);
        while self.entries.len() > self.tail || self.bytes > self.bytes_max {
            self.too_large |= self.entries.len() <= self.tail;
            let Some(gone) = self.entries.pop_front() else { return };
            self.bytes -= gone.memory_bytes();
        }
    }
}

/// Reassembles long lines that were split into several log records. Stdout and stderr are
/// reassembled separately.
#[derive(Debug, Default)]
pub(crate) struct Joiner {
    held: [Option<Held>; 2],
    /// The `--until` time, after which reading can stop. It is `None` if the log's timestamps are
    /// out of order, because the whole log must then be read.
    until: Option<Nanos>,
    /// The time of the most recent record.
    latest: Nanos,
}

/// The beginning of a line whose end has not been read yet.
#[derive(Debug)]
struct Held {
    entry: Entry,
    /// The timestamp of the most recent log record appended to this line.
    latest: Nanos,
}

impl Joiner {
    /// Creates a `Joiner` for a query with an `--until` time. [`Self::is_finished`] returns true
    /// once all lines that began by that time are complete.
    pub(crate) fn until(until: Option<Nanos>) -> Self {
        Self { until, ..Self::default() }
    }

    /// Returns `true` if reading can stop: the latest record is newer than `until`, and every line
    /// that began by that time is complete.
    pub(crate) fn is_finished(&self) -> bool {
        self.until
            .is_some_and(|until| self.latest > until && self.held.iter().flatten().all(|held| held.entry.time > until))
    }

    /// Processes the log record in `entry`. If it completes a line, replaces `entry` with the whole
    /// line and returns `true`. Otherwise buffers the record and returns `false`.
    pub(crate) fn push(&mut self, entry: &mut Entry) -> bool {
        let held = &mut self.held[usize::from(entry.stream == Stream::Stderr)];
        self.latest = entry.time;
        if let Some(mut line) = held.take() {
            line.entry.text.extend_from_slice(&entry.text);
            *entry = line.entry;
        }
        let length = entry.text.len();
        // Expect a continuation only if the text has no newline and is long enough to have been
        // split at the size limit. Shorter text without a newline is the stream's unterminated last
        // line.
        let is_cut = entry.text.last() != Some(&b'\n') && length + CHARACTER_BYTES_MAX > LINE_BYTES_MAX;
        if is_cut && length < JOINED_BYTES_MAX {
            *held = Some(Held { entry: std::mem::take(entry), latest: self.latest });
            return false;
        }
        true
    }

    /// Returns true if an incomplete line is buffered and its most recent log record is newer than
    /// `since`.
    pub(crate) fn waits_since(&self, since: Nanos) -> bool {
        self.held.iter().flatten().any(|held| held.latest > since)
    }

    /// Removes and returns the buffered incomplete lines that have received no data after the time
    /// `latest`.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_lines_fill_a_buffer() {
        let mut kept = Kept::new(usize::MAX, 1_000);
        (0..1_000).for_each(|_| kept.push(Entry::default()));
        assert!(kept.too_large);
    }
}

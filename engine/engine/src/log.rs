//! Log types and pure logic: file names, line splitting, entries and queries. I/O is in `host/log`.

mod decode;
mod entry;
pub mod gelf;

pub(crate) use decode::decoder;
pub use decode::{Decode, decode};
pub use entry::{Entry, Follow, Part, Position, Query, QueryError};
pub(crate) use entry::{Joiner, Kept};

use container::{LOG_TAG, LogConfig};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Longer log lines are split into several records. docker uses the same limit.
pub const LINE_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a UTF-8 character in bytes. Long log lines are split only at character
/// boundaries, so a chunk may be a few bytes shorter than [`LINE_BYTES_MAX`].
const CHARACTER_BYTES_MAX: usize = 4;

/// Returns the log file of a container whose data folder is `data`, or `None` if its driver writes
/// no file that can be read back.
pub fn file(config: &LogConfig, data: &Path) -> Option<PathBuf> {
    match config.driver() {
        "json-file" | "local" => Some(data.join("container-json.log")),
        "gelf" if config.has_cache() => Some(data.join("container-json.log")),
        "k8s-file" => Some(config.options.get("path").map_or_else(|| data.join("ctr.log"), PathBuf::from)),
        _ => None,
    }
}

/// The output stream that a log line came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Stream {
    /// Standard output, or all output if the container has a terminal.
    #[default]
    Stdout,
    Stderr,
}

impl Stream {
    /// Returns `stdout` or `stderr`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// Metadata that identifies a container in shared logs such as the journal.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    pub id: String,
    pub name: String,
    pub image: String,
    /// The attributes selected by [`LogConfig::attributes`], or all fields of a GELF message.
    pub attributes: BTreeMap<String, String>,
}

impl Origin {
    /// Returns the configured log tag, or the short id by default.
    pub(crate) fn tag(&self) -> String {
        self.attributes.get(LOG_TAG).cloned().unwrap_or_else(|| self.id.chars().take(12).collect())
    }
}

/// A line buffer. It holds an incomplete line until a newline arrives or it reaches
/// [`LINE_BYTES_MAX`].
#[derive(Debug, Default)]
pub struct Lines {
    held: Vec<u8>,
}

impl Lines {
    /// Appends `bytes` and passes the completed lines, with their newlines, to `out`.
    pub fn push(&mut self, bytes: &[u8], out: &mut dyn FnMut(&[u8])) {
        let complete = bytes.iter().rposition(|&byte| byte == b'\n').map_or(0, |at| at + 1);
        let (now, later) = bytes.split_at(complete);
        if !now.is_empty() {
            if self.held.is_empty() {
                out(now);
            } else {
                self.held.extend_from_slice(now);
                out(&std::mem::take(&mut self.held));
            }
        }
        self.held.extend_from_slice(later);
        if self.held.len() >= LINE_BYTES_MAX {
            // The buffered line has reached the size limit, so emit it. If it ends in the middle of
            // a UTF-8 character, keep those bytes for the next piece.
            let rest = self.held.split_off(boundary(&self.held, self.held.len()));
            out(&std::mem::replace(&mut self.held, rest));
        }
    }

    /// Passes any unterminated last line to `out`. Call this at end of stream.
    pub fn finish(&mut self, out: &mut dyn FnMut(&[u8])) {
        if !self.held.is_empty() {
            out(&std::mem::take(&mut self.held));
        }
    }
}

/// Splits `text` into lines. A line longer than [`LINE_BYTES_MAX`] is split further at UTF-8
/// character boundaries.
pub(crate) fn pieces(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|&byte| byte == b'\n').flat_map(|mut line| {
        std::iter::from_fn(move || {
            let end = if line.len() > LINE_BYTES_MAX { boundary(line, LINE_BYTES_MAX) } else { line.len() };
            let (piece, rest) = line.split_at(end);
            line = rest;
            (!piece.is_empty()).then_some(piece)
        })
    })
}

/// Returns the last position up to `end` that splits no UTF-8 character, or `end` if the bytes are
/// not UTF-8.
fn boundary(text: &[u8], end: usize) -> usize {
    let is_inner = |byte: u8| byte & 0b1100_0000 == 0b1000_0000;
    let begin = (end.saturating_sub(CHARACTER_BYTES_MAX)..end).rev().find(|at| !is_inner(text[*at]));
    let Some(begin) = begin else { return end };
    let length = match text[begin] {
        0xC0..=0xDF => 2,
        0xE0..=0xEF => 3,
        0xF0..=0xF7 => 4,
        _ => 1,
    };
    if begin + length > end { begin } else { end }
}

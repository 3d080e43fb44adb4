//! Finds lines in a block of undecoded records.
//!
//! A line of more than 16 KiB is stored as several records, between which the other stream may
//! write. Files are cut into blocks only where no such line is open, so each block can be searched
//! by itself and in any order.

use super::need::Prefilter;
use engine::log::{Entry, LINE_BYTES_MAX, Stream, decode};
use memchr::{memchr, memrchr};
use std::ops::{ControlFlow, Range};

/// Maximum size of a block. A line that does not fit is stored in several parts.
pub(super) const BLOCK_BYTES_MAX: usize = 1 << 20;
/// A record continues a line only if it begins at most this far behind the line's last long
/// record. This bounds the look-back that finds the start of a block.
const JOIN_GAP_BYTES: usize = 64 << 10;
/// The shortest text of a record that was cut at the size limit, before a four-byte character.
const LONG_BYTES_MIN: usize = LINE_BYTES_MAX - 3;
/// Every long record covers one whole window of this size, counted from any offset.
const WINDOW_BYTES: usize = LONG_BYTES_MIN / 2;

/// A line that is stored as several records, or that lacks its end.
struct Joined {
    entry: Entry,
    /// The offsets of its records.
    records: Vec<usize>,
    /// The bytes from its first record to its last. The end is `usize::MAX` if the line may
    /// continue behind the block.
    span: Range<usize>,
    /// The last offset at which a record can continue the line.
    deadline: usize,
}

/// Returns the record that contains the offset `at`, or `None` if the block lacks its end.
fn record_at(block: &[u8], at: usize) -> Option<Range<usize>> {
    let end = at + memchr(b'\n', block.get(at..)?)? + 1;
    Some(memrchr(b'\n', &block[..at]).map_or(0, |newline| newline + 1)..end)
}

/// Returns the offset of the first record from `from` on that may be long. Looks at about one
/// record in each window.
fn next_long(block: &[u8], from: usize) -> Option<usize> {
    let at = block[from..].chunks_exact(WINDOW_BYTES).position(|window| memchr(b'\n', window).is_none())?;
    record_at(block, from + at * WINDOW_BYTES).map(|record| record.start)
}

/// Returns the lines of a block that begin with a long record without a newline, in order.
fn joined_lines(block: &[u8]) -> Vec<Joined> {
    let mut lines = Vec::new();
    let mut entry = Entry::default();
    let mut at = 0;
    let mut open: [Option<Joined>; 2] = [None, None];
    loop {
        lines.extend(open.iter_mut().filter_map(|line| line.take_if(|line| line.deadline < at)));
        let start = if open.iter().any(Option::is_some) { Some(at) } else { next_long(block, at) };
        let Some(record) = start.and_then(|start| record_at(block, start)) else { break };
        at = record.end;
        if decode(&block[record.clone()], &mut entry).is_none() {
            continue;
        }
        let slot = &mut open[usize::from(entry.stream == Stream::Stderr)];
        let is_end = entry.text.ends_with(b"\n");
        let is_cut = is_unfinished(&entry);
        if is_cut && slot.is_none() {
            let first = Entry { stream: entry.stream, time: entry.time, ..Entry::default() };
            *slot = Some(Joined { entry: first, records: Vec::new(), span: record.clone(), deadline: 0 });
        }
        if let Some(line) = slot {
            line.entry.text.extend_from_slice(&entry.text);
            line.records.push(record.start);
            line.span.end = record.end;
            line.deadline = if is_cut { record.end + JOIN_GAP_BYTES } else { line.deadline };
        }
        lines.extend(slot.take_if(|_| is_end));
    }
    lines.extend(open.into_iter().flatten().map(|line| Joined { span: line.span.start..usize::MAX, ..line }));
    lines.sort_by_key(|line| line.span.start);
    lines
}

/// Returns true for a long record or part of a line that a later one may continue.
pub(super) fn is_unfinished(entry: &Entry) -> bool {
    entry.text.len() >= LONG_BYTES_MIN && !entry.text.ends_with(b"\n")
}

/// Returns the offset of the first whole record in bytes that begin anywhere in a file.
pub(super) fn first_record(bytes: &[u8]) -> Option<usize> {
    memchr(b'\n', bytes).map(|newline| newline + 1).filter(|start| *start < bytes.len())
}

/// Returns the end of the last whole record.
pub(super) fn last_record_end(bytes: &[u8]) -> usize {
    memrchr(b'\n', bytes).map_or(0, |newline| newline + 1)
}

/// Returns an early offset at which a block can begin, in bytes that begin anywhere in a file.
pub(super) fn first_cut(bytes: &[u8]) -> Option<usize> {
    let start = first_record(bytes)?;
    let records = &bytes[start..];
    let past = |cut: usize, line: &Joined| if line.span.start < cut { cut.max(line.span.end) } else { cut };
    let cut = joined_lines(records).iter().fold(record_at(records, JOIN_GAP_BYTES)?.end, past);
    (cut < records.len()).then(|| start + cut)
}

/// Returns the last offset at which a block can end. The bytes begin where a block can begin.
pub(super) fn last_cut(bytes: &[u8]) -> usize {
    let before = |cut: usize, line: &Joined| if line.span.end > cut { cut.min(line.span.start) } else { cut };
    joined_lines(bytes).iter().rev().fold(last_record_end(bytes), before)
}

/// Returns the length of the first block of `bytes`, even if that splits a line.
pub(super) fn forced_cut(bytes: &[u8]) -> usize {
    [last_cut(bytes), last_record_end(bytes)].into_iter().find(|cut| *cut > 0).unwrap_or(bytes.len())
}

/// Decodes the lines that `prefilter` finds, and passes each with its offset to `visit`. Long lines
/// come first. Damaged records are skipped.
pub(super) fn scan(
    block: &[u8],
    prefilter: Option<&Prefilter>,
    visit: &mut dyn FnMut(usize, &Entry) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let mut joined = Vec::new();
    for line in joined_lines(block) {
        visit(line.span.start, &line.entry)?;
        joined.extend(line.records);
    }
    joined.sort_unstable();
    let mut entry = Entry::default();
    let mut at = 0;
    let mut candidates = prefilter.map(|prefilter| prefilter.candidates(block));
    let mut next = |at: usize| match &mut candidates {
        Some(candidate) => record_at(block, candidate(at)?),
        None => memchr(b'\n', &block[at..]).map(|length| at..at + length + 1),
    };
    while let Some(record) = next(at) {
        at = record.end;
        if joined.binary_search(&record.start).is_err() && decode(&block[record.clone()], &mut entry).is_some() {
            visit(record.start, &entry)?;
        }
    }
    ControlFlow::Continue(())
}

/// Returns the time of the first of `records` that can be decoded.
pub(super) fn first_time<'a>(mut records: impl Iterator<Item = &'a [u8]>) -> Option<text::time::Nanos> {
    let mut entry = Entry::default();
    records
        .find_map(|record| record.ends_with(b"\n").then(|| decode(record, &mut entry)).flatten().map(|()| entry.time))
}

/// Splits bytes into records.
pub(super) fn records(bytes: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

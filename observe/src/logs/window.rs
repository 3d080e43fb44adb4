//! Reads the lines around a place in a log, across its files and the frames of its archive.

use super::block::{self, BLOCK_BYTES_MAX};
use super::catalog::Log;
use super::collect;
use super::file::{self, BLOCK_BYTES_MIN, Wanted};
use super::need::Need;
use super::query::without_ending;
use super::trace::{self, Group, NEAR};
use engine::Engine;
use engine::log::Entry;
use std::ops::ControlFlow;
use telemetry::line::LineId;
use text::time::Nanos;

/// A window stops growing at this size of records.
const BYTES_MAX: usize = 8 << 20;
/// The size of the first read towards the end of the log. Each further read is twice as large.
const FORWARD_BYTES: usize = 16 << 10;

/// The start of a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    /// The index of the file in its log.
    pub(super) file: usize,
    pub(super) offset: u64,
}

/// A decoded line.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) id: LineId,
    pub(super) entry: Entry,
}

/// Consecutive lines of one log. A file that cannot be read ends them.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) items: Vec<Item>,
    /// The bounds of the lines. Each is `None` once nothing more can be read on its side.
    start: Option<Place>,
    end: Option<Place>,
    bytes: usize,
    back_bytes: usize,
    forward_bytes: usize,
}

/// Reads windows. It allocates its buffer when it needs one.
pub(super) struct Reader<'a> {
    engine: &'a Engine,
    buffer: Vec<u8>,
}

fn decode(log: &Log, at: Place, records: &[u8]) -> Vec<Item> {
    let file = collect::file_id(&log.origin, log.rank(at.file));
    let mut items = Vec::new();
    let _ = block::scan(records, None, &mut |offset, entry| {
        let id = LineId { time: entry.time, offset: at.offset + offset as u64, ..file };
        items.push(Item { id, entry: entry.clone() });
        ControlFlow::Continue(())
    });
    items.sort_by_key(|item| item.id.offset);
    items
}

fn has_anchor<'a>(items: impl Iterator<Item = &'a Item>) -> bool {
    items.take(NEAR).any(|item| trace::is_anchor(&item.entry.text))
}

impl Window {
    /// Starts with the `records` that begin at `at`.
    pub(super) fn new(log: &Log, at: Place, records: &[u8]) -> Self {
        Self {
            items: decode(log, at, records),
            start: Some(at),
            end: Some(Place { offset: at.offset + records.len() as u64, ..at }),
            bytes: records.len(),
            back_bytes: BLOCK_BYTES_MIN,
            forward_bytes: FORWARD_BYTES,
        }
    }

    pub(super) fn groups(&self) -> Vec<Group> {
        trace::groups(&self.items.iter().map(|item| &item.entry).collect::<Vec<_>>())
    }

    /// Returns the lines of a group as one entry, with the ID of the first.
    pub(super) fn joined(&self, group: &Group) -> Item {
        let Item { id, entry } = &self.items[group.members[0]];
        let mut entry = entry.clone();
        for at in &group.members[1..] {
            // A terminal ends its lines with `\r\n`.
            entry.text.truncate(without_ending(&entry.text).len());
            entry.text.push(b'\n');
            entry.text.extend_from_slice(&self.items[*at].entry.text);
        }
        Item { id: *id, entry }
    }

    pub(super) fn is_at_start(&self) -> bool {
        self.start.is_none()
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_none()
    }
}

impl<'a> Reader<'a> {
    pub(super) fn new(engine: &'a Engine) -> Self {
        Self { engine, buffer: Vec::new() }
    }

    fn buffer(&mut self) -> &mut [u8] {
        if self.buffer.is_empty() {
            self.buffer = file::buffer();
        }
        &mut self.buffer
    }

    /// Adds earlier lines. Returns false if it cannot.
    pub(super) fn widen_back(&mut self, log: &mut Log, window: &mut Window) -> bool {
        let Some(mut at) = window.start.take_if(|_| window.bytes < BYTES_MAX) else { return false };
        if at.offset == 0 {
            let Some(file) = at.file.checked_sub(1) else { return false };
            at = Place { file, offset: log.files[file].end };
        }
        let engine = self.engine;
        let buffer = self.buffer();
        let size = window.back_bytes;
        let all = Wanted { since: 0, until: Nanos::MAX, need: &Need::NOTHING };
        let Ok(block) = log.read(engine, at.file, |file| file.read_before(at.offset, size, &all, buffer)) else {
            return false;
        };
        // A frame of the archive is larger than necessary, and decoding costs more than reading.
        let records = &buffer[block.bytes];
        let excess = records.len().saturating_sub(size);
        let cut = block::first_cut(&records[excess..]).filter(|_| excess > 0).map_or(0, |cut| excess + cut);
        let start = Place { offset: block.start + cut as u64, ..at };
        window.items.splice(..0, decode(log, start, &records[cut..]));
        window.start = Some(start);
        window.bytes += records.len() - cut + 1;
        window.back_bytes = BLOCK_BYTES_MAX.min(2 * size);
        true
    }

    /// Adds later lines. Returns false if it cannot.
    pub(super) fn widen_forward(&mut self, log: &mut Log, window: &mut Window) -> bool {
        let Some(mut at) = window.end.take_if(|_| window.bytes < BYTES_MAX) else { return false };
        while at.offset >= log.files[at.file].end {
            at = Place { file: at.file + 1, offset: 0 };
            if at.file == log.files.len() {
                return false;
            }
        }
        let engine = self.engine;
        let buffer = self.buffer();
        let size = window.forward_bytes;
        let Ok((offset, bytes)) = log.read(engine, at.file, |file| file.read_from(at.offset, size, buffer)) else {
            return false;
        };
        window.end = Some(Place { offset: offset + bytes.len() as u64, ..at });
        window.bytes += bytes.len();
        window.items.extend(decode(log, Place { offset, ..at }, &buffer[bytes]));
        window.forward_bytes = BLOCK_BYTES_MAX.min(2 * size);
        true
    }

    /// Returns the text that follows the part `id` of `window` in its line. The flag is false if
    /// the window became too large before the line ended.
    pub(super) fn rest_of_line(&mut self, log: &mut Log, window: &mut Window, id: LineId) -> (Vec<u8>, bool) {
        let mut rest = Vec::new();
        let Some(first) = window.items.iter().position(|item| item.id == id) else { return (rest, true) };
        let stream = window.items[first].entry.stream;
        let mut next = first + 1;
        loop {
            for item in window.items[next..].iter().filter(|item| item.entry.stream == stream) {
                rest.extend_from_slice(&item.entry.text);
                if rest.ends_with(b"\n") {
                    return (rest, true);
                }
            }
            next = window.items.len();
            if !self.widen_forward(log, window) {
                return (rest, window.is_at_end());
            }
        }
    }

    /// Adds earlier lines until the window holds the start of each trace that it touches.
    pub(super) fn complete_start(&mut self, log: &mut Log, window: &mut Window) {
        let is_plain = |at: Place| log.files[at.file].has_no_anchor_before(at.offset);
        if !has_anchor(window.items.iter()) && window.start.is_none_or(is_plain) {
            return;
        }
        let count = window.items.len();
        while self.widen_back(log, window) {
            let added = window.items.len() - count;
            if added >= trace::LINES_MAX || (added >= NEAR && !has_anchor(window.items.iter())) {
                break;
            }
        }
    }

    /// Adds later lines until the window holds the end of each trace that it touches.
    pub(super) fn complete_end(&mut self, log: &mut Log, window: &mut Window) {
        let count = window.items.len();
        while self.widen_forward(log, window) {
            let added = window.items.len() - count;
            if added >= trace::LINES_MAX || (added >= NEAR && !has_anchor(window.items.iter().rev())) {
                break;
            }
        }
    }
}

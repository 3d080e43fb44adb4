//! Finds the matching entries of a block: single lines, and stack traces with a matching line.
//!
//! A trace may span blocks. Only the block with its first matching line reports it, so no state
//! has to pass from one block to the next.

use super::block;
use super::catalog::Log;
use super::collect;
use super::origin::Origin;
use super::query::Query;
use super::trace;
use super::window::{Item, Place, Reader, Window};
use engine::log::Entry;
use std::cell::LazyCell;
use std::ops::ControlFlow;
use telemetry::line::LineId;
use text::time::Nanos;

/// A matching entry.
pub(super) struct Hit<'a> {
    pub(super) origin: &'a Origin,
    pub(super) id: LineId,
    pub(super) entry: &'a Entry,
    /// The offset of the first matching line, which lies in the block.
    pub(super) offset: u64,
    /// See [`trace::Group::open_since`].
    pub(super) open_since: Option<Nanos>,
}

/// Passes the hits among `records`, which begin at `at`, to `found`, in any order. `is_late` gets
/// each line that was tested, and can end the scan.
pub(super) fn scan(
    reader: &mut Reader<'_>,
    log: &mut Log,
    (at, records): (Place, &[u8]),
    query: &Query,
    is_late: &mut dyn FnMut(&Entry) -> bool,
    found: &mut dyn FnMut(Hit<'_>),
) -> ControlFlow<()> {
    let file = collect::file_id(&log.origin, log.rank(at.file));
    let islands = LazyCell::new(|| trace::islands(records));
    let mut uncertain: Vec<(usize, Item)> = Vec::new();
    let mut unfinished = Vec::new();
    let mut flow = block::scan(records, query.prefilter(), &mut |offset, entry| {
        let id = LineId { time: entry.time, offset: at.offset + offset as u64, ..file };
        if query.matches(&log.origin, entry.stream, &entry.text) {
            let island = islands.partition_point(|island| island.end <= offset);
            if islands.get(island).is_some_and(|island| island.contains(&offset)) {
                uncertain.push((island, Item { id, entry: entry.clone() }));
            } else {
                found(Hit { origin: &log.origin, id, entry, offset: id.offset, open_since: None });
            }
        } else if block::is_unfinished(entry) {
            unfinished.push(Item { id, entry: entry.clone() });
        }
        if is_late(entry) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let mut following = None;
    for Item { id, mut entry } in unfinished {
        if flow.is_break() {
            break;
        }
        let window = following.get_or_insert_with(|| Window::new(log, at, records));
        let (rest, is_whole) = reader.rest_of_line(log, window, id);
        if !is_whole {
            query.note_cut();
        }
        entry.text.extend_from_slice(&rest);
        // If the rest matches by itself, a later part reports the line.
        if query.matches(&log.origin, entry.stream, &entry.text) && !query.matches(&log.origin, entry.stream, &rest) {
            found(Hit { origin: &log.origin, id, entry: &entry, offset: id.offset, open_since: None });
        }
        if is_late(&entry) {
            flow = ControlFlow::Break(());
        }
    }
    uncertain.sort_by_key(|(_, item)| item.id.offset);
    for matches in uncertain.chunk_by(|one, other| one.0 == other.0) {
        let island = islands[matches[0].0].clone();
        let mut window =
            Window::new(log, Place { offset: at.offset + island.start as u64, ..at }, &records[island.clone()]);
        if island.start == 0 {
            reader.complete_start(log, &mut window);
        }
        if island.end >= block::last_record_end(records) {
            reader.complete_end(log, &mut window);
        }
        let matching = |item: &Item| {
            let index = matches.binary_search_by_key(&item.id.offset, |(_, own)| own.id.offset).ok();
            index.map(|index| &matches[index].1).filter(|own| own.id == item.id)
        };
        let origin = &log.origin;
        for group in window.groups() {
            let members = || group.members.iter().map(|member| &window.items[*member]);
            let Some(first) = members().find_map(matching) else { continue };
            let mut earlier = members().take_while(|item| item.id.file != file.file || item.id.offset < at.offset);
            let is_left_out = earlier.any(|item| {
                if is_late(&item.entry) {
                    flow = ControlFlow::Break(());
                }
                flow.is_break() || query.matches(origin, item.entry.stream, &item.entry.text)
            });
            if !is_left_out {
                // The island may end inside a long line, which `first` has whole.
                let trace = (group.members.len() > 1).then(|| window.joined(&group));
                let Item { id, entry } = trace.as_ref().unwrap_or(first);
                found(Hit { origin, id: *id, entry, offset: first.id.offset, open_since: group.open_since });
            }
        }
    }
    flow
}

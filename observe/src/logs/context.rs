//! Adds the neighbouring entries of the same log to a match.

use super::catalog::Log;
use super::collect;
use super::query::Query;
use super::request::Search;
use super::trace::{Group, NEAR};
use super::window::{Item, Place, Reader, Window};
use engine::Engine;
use std::time::{Duration, Instant};
use telemetry::line::{Line, LineId, Neighbour};
use text::time::rfc3339;

/// Maximum size of the context on each side, so that any match fits into an answer.
const SIDE_BYTES_MAX: usize = 256 << 10;
/// The time for reading context, in addition to that for the search.
const CONTEXT_TIME: Duration = Duration::from_secs(10);

/// Finds the context of one match after another.
pub(super) struct Context<'a> {
    reader: Reader<'a>,
    search: &'a Search,
    query: &'a Query,
    /// The lines around the previous match, which often hold the next one too.
    view: Option<View>,
    /// The time at which the first context was asked for.
    began: Option<Instant>,
}

struct View {
    window: Window,
    groups: Vec<Group>,
}

impl View {
    /// Returns the index of the group that begins with a line.
    fn find(&self, id: LineId) -> Option<usize> {
        self.groups.iter().position(|group| self.window.items[group.members[0]].id.is_same_line(id))
    }

    /// Returns for each side of a group whether more lines are needed and may exist.
    fn lacks(&self, at: usize, search: &Search) -> [bool; 2] {
        [
            at < search.before_context + NEAR && !self.window.is_at_start(),
            self.groups.len() - at <= search.after_context + NEAR && !self.window.is_at_end(),
        ]
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(engine: &'a Engine, search: &'a Search, query: &'a Query) -> Self {
        Self { reader: Reader::new(engine), search, query, view: None, began: None }
    }

    /// Returns a warning once the time has run out. From then on, no neighbour counts as a match.
    pub(super) fn warning(&self) -> Option<String> {
        let is_late = self.began.is_some_and(|began| super::has_run_out(began, CONTEXT_TIME));
        is_late.then(|| "the time ran out before all lines had their context; ask for fewer".to_owned())
    }

    /// Returns the entry `id` of a log with its context. The flag is true if the log ends before
    /// the wanted number of following entries.
    pub(super) fn line(&mut self, log: &mut Log, id: LineId) -> Option<(Line, bool)> {
        let began = *self.began.get_or_insert_with(Instant::now);
        let suffices = |view: &View| view.find(id).is_some_and(|at| view.lacks(at, self.search) == [false; 2]);
        let view = match self.view.take().filter(suffices) {
            Some(view) => view,
            None => self.read(log, id)?,
        };
        let query = self.query;
        let Search { before_context, after_context, .. } = *self.search;
        let view = self.view.insert(view);
        let at = view.find(id)?;
        let side = |groups: &mut dyn Iterator<Item = &Group>| {
            let mut bytes = 0;
            let fits = |neighbour: &Neighbour| {
                bytes += neighbour.bytes();
                bytes <= SIDE_BYTES_MAX
            };
            groups.map(|group| neighbour(log, &view.window, group, query, began)).take_while(fits).collect::<Vec<_>>()
        };
        let mut before = side(&mut view.groups[..at].iter().rev().take(before_context));
        before.reverse();
        let later = &view.groups[at + 1..];
        let after = side(&mut later.iter().take(after_context));
        let is_unfinished = view.window.is_at_end() && after.len() == later.len() && later.len() < after_context;
        let Item { id, entry } = view.window.joined(&view.groups[at]);
        Some((Line { before, after, ..collect::line(id, &log.origin, &entry) }, is_unfinished))
    }

    fn read(&mut self, log: &mut Log, id: LineId) -> Option<View> {
        let file = (0..log.files.len()).find(|file| log.rank(*file) == id.file && id.offset < log.files[*file].end)?;
        let mut window = Window::new(log, Place { file, offset: id.offset }, &[]);
        let mut lacks = [true; 2];
        loop {
            let has_grown = (lacks[0] && self.reader.widen_back(log, &mut window))
                | (lacks[1] && self.reader.widen_forward(log, &mut window));
            let view = View { groups: window.groups(), window };
            lacks = view.lacks(view.find(id)?, self.search);
            if !has_grown || lacks == [false; 2] {
                return Some(view);
            }
            window = view.window;
        }
    }
}

fn neighbour(log: &Log, window: &Window, group: &Group, query: &Query, began: Instant) -> Neighbour {
    let Item { id, entry } = window.joined(group);
    let Line { stream, text, cut_bytes, .. } = collect::line(id, &log.origin, &entry);
    let matches = |member: &usize| {
        !super::has_run_out(began, CONTEXT_TIME)
            && query.matches(&log.origin, entry.stream, &window.items[*member].entry.text)
    };
    Neighbour { id, time: rfc3339(id.time), stream, text, cut_bytes, is_match: group.members.iter().any(matches) }
}

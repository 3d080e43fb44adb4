//! Turns matching records into the lines, the count and the histogram of an answer.

use super::origin::Origin;
use super::query::without_ending;
use super::request::Search;
use crate::series::Millis;
use engine::log::Entry;
use std::collections::BTreeMap;
use telemetry::answer::{ANSWER_BYTES_MAX, Answer};
use telemetry::histogram::Histogram;
use telemetry::line::{Line, LineId};
use text::time::{Nanos, rfc3339};

/// Longer lines are cut, so that any line fits into an answer.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// Returns the ID of a line at the start of a container's file. The caller sets time and offset.
pub(super) fn file_id(origin: &Origin, rank: u64) -> LineId {
    LineId { time: 0, container: origin.number(), file: rank, offset: 0 }
}

/// Returns a line without its time and fields, which [`completed`] adds.
pub(super) fn line(id: LineId, origin: &Origin, entry: &Entry) -> Line {
    let whole = without_ending(&entry.text);
    let kept = &whole[..whole.len().min(TEXT_BYTES_MAX)];
    let Origin { node, id: container, name, service, slot, project_id: _ } = origin.clone();
    Line {
        id,
        time: String::new(),
        node,
        source: origin.source(),
        container,
        name,
        service,
        slot,
        stream: entry.stream.as_str().to_owned(),
        text: String::from_utf8_lossy(kept).into_owned(),
        cut_bytes: (whole.len() - kept.len()) as u64,
        fields: BTreeMap::new(),
        before: Vec::new(),
        after: Vec::new(),
    }
}

pub(super) fn completed(line: Line) -> Line {
    super::fields::with_fields(Line { time: rfc3339(line.id.time), ..line })
}

/// Keeps the newest lines that fit into an answer, and counts all.
pub(super) struct Collector<'a> {
    search: &'a Search,
    lines: BTreeMap<LineId, Line>,
    bytes: usize,
    /// The newest line that did not fit.
    dropped: Option<LineId>,
    total: u64,
    histogram: Histogram,
}

impl<'a> Collector<'a> {
    pub(super) fn new(search: &'a Search) -> Self {
        Self { search, lines: BTreeMap::new(), bytes: 0, dropped: None, total: 0, histogram: Histogram::default() }
    }

    pub(super) fn push(&mut self, id: LineId, origin: &Origin, entry: &Entry) {
        self.total += 1;
        if self.search.buckets > 0 {
            self.histogram.add(millis(id.time), 1, self.search.buckets);
        }
        if Some(id) < self.dropped {
            return;
        }
        if self.search.limit == 0 {
            self.dropped = Some(id);
            return;
        }
        let line = line(id, origin, entry);
        self.bytes += line.bytes();
        self.lines.insert(id, line);
        while (self.lines.len() > self.search.limit || self.bytes > ANSWER_BYTES_MAX)
            && let Some((id, line)) = self.lines.pop_first()
        {
            self.bytes -= line.bytes();
            self.dropped = Some(id);
        }
    }

    /// Returns true if lines up to this time cannot change the answer.
    pub(super) fn is_done_with(&self, time: Nanos) -> bool {
        let Search { limit, follow, .. } = *self.search;
        let is_full = self.dropped.is_some_and(|id| time < id.time || limit == 0);
        !self.search.counts_all() && (is_full || (follow && limit == 0))
    }

    /// Returns the answer. A histogram covers the search's time range even where no line matches.
    pub(super) fn finish(mut self, now: Nanos) -> Answer {
        let Search { since, until, buckets, .. } = *self.search;
        for edge in since.into_iter().flat_map(|since| [since, until.unwrap_or(now)]).filter(|_| buckets > 0) {
            self.histogram.add(millis(edge), 0, buckets);
        }
        Answer {
            lines: self.lines.into_values().rev().map(completed).collect(),
            more: self.dropped.is_some(),
            total: self.search.counts_all().then_some(self.total),
            histogram: (buckets > 0).then_some(self.histogram),
            ..Answer::default()
        }
    }
}

fn millis(time: Nanos) -> Millis {
    Millis::try_from(time / 1_000_000).unwrap_or(Millis::MAX)
}

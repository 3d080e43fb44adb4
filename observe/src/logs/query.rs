//! The query language of `docs/reference/log-search.md`, and the test of one line against a query.

mod parse;
mod term;
#[cfg(test)]
mod tests;

use super::need::{Need, Prefilter};
use super::origin::Origin;
use super::readable;
use engine::log::Stream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use term::{Subject, Term};
use text::quantity::show_size;

/// The most steps for one line, which no deadline can interrupt. They take a few seconds at worst.
const LINE_STEPS_MAX: usize = 1 << 28;

/// The rule for upper and lower case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "LogCase")]
pub enum Case {
    /// A term ignores case unless it contains an upper-case letter.
    #[default]
    Smart,
    /// Every term distinguishes case.
    Sensitive,
    /// Every term ignores case.
    Insensitive,
}

/// A syntax error in a query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid query at column {column}: {message}")]
pub struct QueryError {
    /// The position of the error in characters. The first character has column 1.
    pub column: usize,
    /// The description of the error.
    pub message: String,
}

/// A parsed query.
#[derive(Debug, Clone)]
pub struct Query {
    root: Expression,
    need: Need,
    prefilter: Option<Prefilter>,
    /// A longer line is not tested.
    line_bytes_max: usize,
    has_skipped: Arc<AtomicBool>,
    has_cut: Arc<AtomicBool>,
}

#[derive(Debug, Clone)]
enum Expression {
    Term(Term),
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    /// [`QueryError`] has the position of the first syntax error.
    pub fn parse(text: &str, case: Case) -> Result<Self, QueryError> {
        let (root, states) = parse::parse(text, case)?;
        let need = root.need();
        Ok(Self {
            prefilter: need.prefilter(),
            need,
            root,
            line_bytes_max: LINE_STEPS_MAX / states.max(1),
            has_skipped: Arc::default(),
            has_cut: Arc::default(),
        })
    }

    /// Returns true if a line matches. `text` may end with its line ending.
    pub fn matches(&self, origin: &Origin, stream: Stream, text: &[u8]) -> bool {
        let text = readable::visible(without_ending(text));
        if text.len() > self.line_bytes_max {
            self.has_skipped.store(true, Ordering::Relaxed);
            return false;
        }
        self.root.matches(&Subject { origin, stream, text: &text, unescaped: OnceCell::new(), json: OnceCell::new() })
    }

    /// Notes that a line was tested without its end.
    pub(super) fn note_cut(&self) {
        self.has_cut.store(true, Ordering::Relaxed);
    }

    /// Returns a warning if a line was too long to be tested since the previous call.
    pub(super) fn take_warning(&self) -> Option<String> {
        let cut =
            "searched a line of many megabytes in overlapping parts: terms that lie far apart in it may be missed";
        let cut = self.has_cut.swap(false, Ordering::Relaxed).then(|| cut.to_owned());
        let skipped = self.has_skipped.swap(false, Ordering::Relaxed).then(|| {
            let size = show_size(self.line_bytes_max as u64);
            format!("skipped lines longer than {size}: the query is too slow for them; use shorter patterns")
        });
        skipped.or(cut)
    }

    /// Returns the parts of `text` that words, phrases and regular expressions match, in order and
    /// without overlap.
    pub fn highlights(&self, text: &str) -> Vec<Range<usize>> {
        let mut found = Vec::new();
        if let Some(unescaped) = readable::unescaped(text.as_bytes()) {
            let offsets = readable::unescaped_offsets(text.as_bytes());
            self.root.highlight(&unescaped, &mut found);
            found = found.iter().map(|range| offsets[range.start]..offsets[range.end]).collect();
        }
        self.root.highlight(text.as_bytes(), &mut found);
        found.retain(|range| text.get(range.clone()).is_some_and(|part| !part.is_empty()));
        found.sort_by_key(|range| range.start);
        found.dedup_by(|next, kept| {
            let overlaps = next.start <= kept.end;
            kept.end = if overlaps { kept.end.max(next.end) } else { kept.end };
            overlaps
        });
        found
    }

    /// Returns false if the built-in fields exclude every line of a container.
    pub(super) fn may_match(&self, origin: &Origin) -> bool {
        self.root.decide(origin) != Some(false)
    }

    /// Returns the texts without which no line matches.
    pub(super) fn need(&self) -> &Need {
        &self.need
    }

    /// Returns a search in undecoded records that finds every matching line, if there is one.
    pub(super) fn prefilter(&self) -> Option<&Prefilter> {
        self.prefilter.as_ref()
    }
}

/// Removes `\n` or `\r\n` from the end of a line.
pub(super) fn without_ending(text: &[u8]) -> &[u8] {
    text.strip_suffix(b"\n").map_or(text, |text| text.strip_suffix(b"\r").unwrap_or(text))
}

impl Expression {
    fn matches(&self, line: &Subject<'_>) -> bool {
        match self {
            Self::Term(term) => term.matches(line),
            Self::Not(inner) => !inner.matches(line),
            Self::All(parts) => parts.iter().all(|part| part.matches(line)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(line)),
        }
    }

    /// Returns the result for all lines of a container, or `None` if it depends on the line.
    fn decide(&self, origin: &Origin) -> Option<bool> {
        let combine = |parts: &[Self], decisive: bool| {
            let results: Vec<_> = parts.iter().map(|part| part.decide(origin)).collect();
            if results.contains(&Some(decisive)) {
                Some(decisive)
            } else {
                (!results.contains(&None)).then_some(!decisive)
            }
        };
        match self {
            Self::Term(term) => term.decide(origin),
            Self::Not(inner) => inner.decide(origin).map(|result| !result),
            Self::All(parts) => combine(parts, false),
            Self::Any(parts) => combine(parts, true),
        }
    }

    fn need(&self) -> Need {
        match self {
            Self::Term(term) => term.need(),
            Self::Not(_) => Need::NOTHING,
            Self::All(parts) => Need::All(parts.iter().map(Self::need).collect()),
            Self::Any(parts) => Need::Any(parts.iter().map(Self::need).collect()),
        }
    }

    fn highlight(&self, text: &[u8], found: &mut Vec<Range<usize>>) {
        match self {
            Self::Term(term) => term.highlight(text, found),
            Self::Not(_) => {}
            Self::All(parts) | Self::Any(parts) => parts.iter().for_each(|part| part.highlight(text, found)),
        }
    }
}

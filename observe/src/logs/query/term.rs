//! The terms of a query: texts, fields of JSON lines and built-in fields.

use crate::logs::fields;
use crate::logs::need::Need;
use crate::logs::origin::Origin;
use crate::logs::readable;
use engine::log::Stream;
use regex::bytes::Regex;
use serde_json::Value;
use std::cell::OnceCell;
use std::cmp::Ordering;
use std::ops::Range;
use telemetry::line::Source;

/// A line that is being tested. Its JSON is parsed at most once.
pub(super) struct Subject<'a> {
    pub(super) origin: &'a Origin,
    pub(super) stream: Stream,
    /// The line without control sequences.
    pub(super) text: &'a [u8],
    pub(super) unescaped: OnceCell<Option<Vec<u8>>>,
    pub(super) json: OnceCell<Option<Value>>,
}

impl Subject<'_> {
    /// Searches the line as it is printed, and with its JSON escapes decoded.
    fn contains(&self, pattern: &Regex) -> bool {
        let unescaped = || self.unescaped.get_or_init(|| readable::unescaped(self.text)).as_deref();
        pattern.is_match(self.text) || unescaped().is_some_and(|text| pattern.is_match(text))
    }
}

#[derive(Debug, Clone)]
pub(super) enum Term {
    /// A word, a phrase or a regular expression.
    Text {
        pattern: Regex,
        need: Need,
    },
    /// A field of a JSON line. A line without the field matches if `text` does.
    Field {
        key: String,
        test: Test,
        text: Regex,
        need: Need,
    },
    Service(String),
    Container(String),
    Node(String),
    Source(Source),
    Stream(Stream),
}

/// The condition for the value of a field.
#[derive(Debug, Clone)]
pub(super) enum Test {
    Pattern(Regex),
    /// Comparing the value with the number gives one of the orderings.
    Compare(&'static [Ordering], f64),
}

impl Term {
    pub(super) fn matches(&self, line: &Subject<'_>) -> bool {
        match self {
            Self::Text { pattern, .. } => line.contains(pattern),
            Self::Field { key, test, text, .. } => {
                let json = line.json.get_or_init(|| fields::parse(line.text)).as_ref();
                let result = json.and_then(|json| fields::test(json, key, &|value| test.accepts(value)));
                result.unwrap_or_else(|| line.contains(text))
            }
            Self::Stream(stream) => line.stream == *stream,
            Self::Service(_) | Self::Container(_) | Self::Node(_) | Self::Source(_) => {
                self.decide(line.origin) == Some(true)
            }
        }
    }

    /// Returns the result for all lines of a container, or `None` if it depends on the line.
    pub(super) fn decide(&self, origin: &Origin) -> Option<bool> {
        match self {
            Self::Service(pattern) => Some(origin.is_service(pattern)),
            Self::Container(pattern) => Some(origin.is_container(pattern)),
            Self::Node(pattern) => Some(text::wildcard::matches(pattern, &origin.node)),
            Self::Source(source) => Some(origin.source() == *source),
            Self::Text { .. } | Self::Field { .. } | Self::Stream(_) => None,
        }
    }

    pub(super) fn need(&self) -> Need {
        match self {
            Self::Text { need, .. } | Self::Field { need, .. } => need.clone(),
            Self::Stream(stream) => Need::Stream(*stream),
            Self::Service(_) | Self::Container(_) | Self::Node(_) | Self::Source(_) => Need::NOTHING,
        }
    }

    pub(super) fn highlight(&self, text: &[u8], found: &mut Vec<Range<usize>>) {
        if let Self::Text { pattern, .. } | Self::Field { text: pattern, .. } = self {
            found.extend(pattern.find_iter(text).map(|part| part.range()));
        }
    }
}

impl Test {
    fn accepts(&self, value: &str) -> bool {
        match self {
            Self::Pattern(pattern) => pattern.is_match(value.as_bytes()),
            Self::Compare(accepted, limit) => {
                let order = value.parse::<f64>().ok().and_then(|number| number.partial_cmp(limit));
                order.is_some_and(|order| accepted.contains(&order))
            }
        }
    }
}

//! Errors that do not know their position yet, and the search for their word in the source.

use crate::error::{Diagnostic, Location};

/// The most characters of a user's word that a message repeats.
const QUOTED_CHARS_MAX: usize = 80;

/// Limits for the search of a similar name, whose cost is the product of them.
const SIMILAR_BYTES_MAX: usize = 48;
const CANDIDATES_MAX: usize = 500;

/// The lines of an instruction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Span {
    pub location: Location,
    /// The lines as written, without the content of heredocs.
    pub(crate) source: String,
}

/// An error or a warning about one instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) message: String,
    word: String,
    pub(crate) hint: Option<String>,
}

impl Span {
    /// Returns the span of the single line `number`.
    pub(crate) fn line(number: u32, source: &str) -> Self {
        Self { location: Location { line: number, end_line: number, column: 0, length: 0 }, source: source.to_owned() }
    }

    /// Returns the position of `word`, or of the whole instruction if the word is not on one line.
    /// An occurrence that is not part of a longer name wins.
    fn locate(&self, word: &str) -> Location {
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let lines = (self.location.line..).zip(self.source.lines());
        let lines = lines.filter(|(number, line)| *number == self.location.line || !line.trim_start().starts_with('#'));
        let found = lines.flat_map(|(number, line)| line.match_indices(word).map(move |(at, _)| (number, line, at)));
        let first = found.clone().next().filter(|_| !word.is_empty());
        let Some(first) = first else { return self.location };
        let whole = found
            .take(CANDIDATES_MAX)
            .find(|(_, line, at)| !line[..*at].ends_with(is_name) && !line[at + word.len()..].starts_with(is_name));
        let (number, line, at) = whole.unwrap_or(first);
        let count = |text: &str| u32::try_from(text.chars().count()).unwrap_or(0);
        Location { line: number, end_line: number, column: count(&line[..at]) + 1, length: count(word) }
    }
}

impl Fault {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), word: String::new(), hint: None }
    }

    /// Returns the error "unknown {kind} {word}". Its hint is a similar name, or all of `known`.
    pub(crate) fn unknown(kind: &str, word: &str, known: &[&str]) -> Self {
        let fault = Self::new(format!("unknown {kind} {}", quoted(word))).word(word);
        match similar(word, known.iter().copied()) {
            Some(name) => fault.hint(format!("did you mean {name}?")),
            None if known.is_empty() => fault,
            None => fault.hint(format!("expected one of {}", known.join(", "))),
        }
    }

    /// Points at the first occurrence of `word` in the instruction.
    pub(crate) fn word(self, word: &str) -> Self {
        Self { word: word.to_owned(), ..self }
    }

    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    pub(crate) fn at(self, span: &Span) -> Diagnostic {
        Diagnostic { location: span.locate(&self.word), message: self.message, hint: self.hint, rule: None }
    }
}

/// Returns `word` in quotes for a message, shortened and with control characters escaped.
pub(crate) fn quoted(word: &str) -> String {
    let shown = word.chars().take(QUOTED_CHARS_MAX);
    let shown: String =
        shown.map(|c| if c.is_control() { c.escape_default().collect() } else { c.to_string() }).collect();
    let more = if word.chars().nth(QUOTED_CHARS_MAX).is_some() { "…" } else { "" };
    format!("\"{shown}{more}\"")
}

/// Returns the candidate that `word` most likely misspells.
pub(crate) fn similar<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if word.len() > SIMILAR_BYTES_MAX {
        return None;
    }
    let edits_max = if word.len() < 5 { word.len().checked_sub(1)?.min(1) } else { 2 };
    text::words::closest(word, candidates.into_iter().take(CANDIDATES_MAX).filter(|name| *name != word), edits_max)
}

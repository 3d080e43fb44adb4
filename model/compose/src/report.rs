//! Collects the errors and warnings about a project's files.

use std::collections::BTreeSet;
use std::fmt;
use yaml::Place;

/// Maximum number of errors, and of warnings, that a report keeps.
const MESSAGES_MAX: usize = 500;
/// Maximum length of a message in bytes. Messages quote names and values from the files.
const MESSAGE_BYTES_MAX: usize = 2_000;
/// Maximum memory that variables, `extends`, `include`, env files and port ranges may expand to.
const COPIED_BYTES_MAX: usize = 128 << 20;

/// One error or warning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    /// The position of the problem. Its file name is empty if no file caused the problem.
    pub place: Place,
    pub message: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place.file.is_empty() {
            true => out.write_str(&self.message),
            false => write!(out, "{}: {}", self.place, self.message),
        }
    }
}

/// All errors and warnings about a project, each sorted by position.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub errors: BTreeSet<Diagnostic>,
    pub warnings: BTreeSet<Diagnostic>,
    /// The keys of the last section that had an unknown one. Tests find all keys this way.
    pub expected_keys: &'static [&'static str],
    /// The bytes counted by [`Self::allow_copy`] so far.
    copied: usize,
}

impl PartialEq for Report {
    fn eq(&self, other: &Self) -> bool {
        (&self.errors, &self.warnings) == (&other.errors, &other.warnings)
    }
}

impl Report {
    /// Records a problem that makes the project unusable.
    pub fn error(&mut self, place: &Place, message: impl Into<String>) {
        add(&mut self.errors, place, message.into());
    }

    /// Records something that the user should know, but that does not stop the command.
    pub fn warn(&mut self, place: &Place, message: impl Into<String>) {
        add(&mut self.warnings, place, message.into());
    }

    /// Returns the value of `result`, or records its error as `SUBJECT: ERROR`.
    pub fn check<T>(&mut self, place: &Place, subject: &str, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_err(|error| self.error(place, format!("{subject}: {error}"))).ok()
    }

    /// Returns true if another error at `place` is not worth reporting: the report already has one
    /// there, or it is full.
    pub(crate) fn is_settled(&self, place: &Place) -> bool {
        let first = Diagnostic { place: place.clone(), message: String::new() };
        self.errors.len() >= MESSAGES_MAX
            || self.errors.range(first..).next().is_some_and(|error| error.place == *place)
    }

    /// Counts `bytes` that the text at `place` expands to. Returns false, and records an error,
    /// once the project has grown too large. The caller must then skip the expansion.
    pub(crate) fn allow_copy(&mut self, place: &Place, bytes: usize) -> bool {
        if self.copied <= COPIED_BYTES_MAX && self.copied + bytes > COPIED_BYTES_MAX {
            self.error(place, format!("the project expands to more than {} MiB", COPIED_BYTES_MAX >> 20));
        }
        self.copied = self.copied.saturating_add(bytes);
        self.copied <= COPIED_BYTES_MAX
    }
}

fn add(messages: &mut BTreeSet<Diagnostic>, place: &Place, message: String) {
    if messages.len() < MESSAGES_MAX {
        let message = message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
        messages.insert(Diagnostic { place: place.clone(), message });
    }
}

/// Returns `; did you mean WORD?` if one of the `known` words is close to `word`, or else nothing.
pub(crate) fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let known = known.into_iter().filter(|known| known.len() <= 64);
    let nearest = text::words::closest(word, known, (word.len() / 3).min(2));
    nearest.map(|known| format!("; did you mean {known}?")).unwrap_or_default()
}

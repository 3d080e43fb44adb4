//! Collects the errors and warnings about a project's files.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Weak;
use yaml::Place;

/// Maximum number of errors, and of warnings, that a report keeps.
const MESSAGES_MAX: usize = 500;
/// Maximum length of a message in bytes. Messages quote names and values from the files.
const MESSAGE_BYTES_MAX: usize = 2_000;
/// Maximum memory that variables, `extends`, `include`, env files and port ranges may expand to.
const COPIED_BYTES_MAX: usize = 128 << 20;
/// The same limit for a node, which translates several uploads at once.
const UPLOAD_BYTES_MAX: usize = 64 << 20;
/// Maximum number of words that are compared for one suggestion.
const CANDIDATES_MAX: usize = 1_000;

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
    /// True once [`Self::allow_copy`] has refused.
    is_exhausted: bool,
    /// For an upload, a value that lives while somebody waits for the result.
    waiter: Option<Weak<()>>,
}

impl PartialEq for Report {
    fn eq(&self, other: &Self) -> bool {
        (&self.errors, &self.warnings) == (&other.errors, &other.warnings)
    }
}

impl Report {
    /// Returns the report for an upload. The translation ends with an error soon after `waiter` is
    /// dropped, which lets the caller limit its time.
    #[must_use]
    pub fn for_upload(waiter: Weak<()>) -> Self {
        Self { waiter: Some(waiter), ..Self::default() }
    }

    /// Records a problem that makes the project unusable.
    pub fn error(&mut self, place: &Place, message: impl Into<String>) {
        // Later errors would only describe the parts that were skipped.
        if !self.is_exhausted {
            add(&mut self.errors, place, message.into());
        }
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
    /// there, is full, or is about to end with another error.
    pub(crate) fn is_settled(&self, place: &Place) -> bool {
        let first = Diagnostic { place: place.clone(), message: String::new() };
        self.errors.len() >= MESSAGES_MAX
            || self.is_abandoned()
            || self.errors.range(first..).next().is_some_and(|error| error.place == *place)
    }

    /// Counts `bytes` that the text at `place` expands to. Returns false, and records an error,
    /// once the project has grown too large. The caller must then skip the expansion.
    pub(crate) fn allow_copy(&mut self, place: &Place, bytes: usize) -> bool {
        let bytes_max = if self.waiter.is_some() { UPLOAD_BYTES_MAX } else { COPIED_BYTES_MAX };
        self.copied = self.copied.saturating_add(bytes);
        if self.copied > bytes_max {
            self.give_up(place, format_args!("the project expands to more than {} MiB", bytes_max >> 20));
        } else if self.is_abandoned() {
            self.give_up(place, "the translation was cancelled");
        }
        !self.is_exhausted
    }

    /// Returns false if the work must end. Each loop with costly rounds asks.
    pub(crate) fn may_continue(&mut self) -> bool {
        self.allow_copy(&Place::default(), 0)
    }

    /// Records an error after which nothing more is expanded.
    pub(crate) fn give_up(&mut self, place: &Place, reason: impl fmt::Display) {
        if !std::mem::replace(&mut self.is_exhausted, true) {
            add(&mut self.errors, place, reason.to_string());
        }
    }

    pub(crate) fn copied(&self) -> usize {
        self.copied
    }

    fn is_abandoned(&self) -> bool {
        self.waiter.as_ref().is_some_and(|waiter| waiter.strong_count() == 0)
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
    let known = known.into_iter().filter(|known| known.len() <= 64).take(CANDIDATES_MAX);
    let nearest = text::words::closest(word, known, (word.len() / 3).min(2));
    nearest.map(|known| format!("; did you mean {known}?")).unwrap_or_default()
}

//! Collects the errors and warnings about a project's files.

use std::collections::BTreeSet;
use std::fmt;
use yaml::Place;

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
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub errors: BTreeSet<Diagnostic>,
    pub warnings: BTreeSet<Diagnostic>,
}

impl Report {
    /// Records a problem that makes the project unusable.
    pub fn error(&mut self, place: &Place, message: impl Into<String>) {
        self.errors.insert(Diagnostic { place: place.clone(), message: message.into() });
    }

    /// Records something that the user should know, but that does not stop the command.
    pub fn warn(&mut self, place: &Place, message: impl Into<String>) {
        self.warnings.insert(Diagnostic { place: place.clone(), message: message.into() });
    }

    /// Returns the value of `result`, or records its error after the words `subject`.
    pub fn check<T>(&mut self, place: &Place, subject: &str, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_err(|error| self.error(place, format!("{subject}: {error}"))).ok()
    }

    /// Returns true if an error was recorded at exactly `place`.
    pub(crate) fn has_error_at(&self, place: &Place) -> bool {
        let first = Diagnostic { place: place.clone(), message: String::new() };
        self.errors.range(first..).next().is_some_and(|error| error.place == *place)
    }
}

/// Returns `; did you mean WORD?` if one of the `known` words is close to `word`, or else nothing.
pub(crate) fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let close = known.into_iter().filter(|known| known.len().abs_diff(word.len()) <= 2 && known.len() <= 64);
    let nearest = close.map(|known| (strsim::osa_distance(word, known), known)).min();
    let nearest = nearest.filter(|(distance, _)| *distance <= (word.len() / 3).min(2));
    nearest.map(|(_, known)| format!("; did you mean {known}?")).unwrap_or_default()
}

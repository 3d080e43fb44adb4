//! Converts the JSON of Marathon and Chronos, the schedulers of Apache Mesos, to compose files.
//!
//! Nothing is dropped silently. Each value of the input is carried over, gets a [`Note`], or is
//! listed in [`Conversion::ignored`]. The crate does no I/O.

mod chronos;
mod file;
mod input;
mod marathon;
mod task;

pub use input::Note;

use file::ComposeFile;
use input::{Field, Input};
use std::collections::BTreeSet;
use thiserror::Error;

/// A compose file, and the differences from its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conversion {
    /// The text of the compose file.
    pub compose: String,
    /// The fields that are missing from the file, or that work differently there.
    pub notes: Vec<Note>,
    /// The names of the fields that held only the old scheduler's state or its defaults.
    pub ignored: BTreeSet<String>,
    /// The errors for which `stack deploy` would refuse the file, each with its line.
    pub errors: Vec<String>,
}

/// An error from converting a JSON file.
#[derive(Debug, Error)]
pub enum ConvertError {
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("found nothing to convert: expected {expected}{}", notes.iter().map(|note| format!("\n  {note}")).collect::<String>())]
    Empty { expected: &'static str, notes: Vec<Note> },
}

/// Converts an app, a group, a list of these, or an answer of Marathon's API.
pub fn marathon(json: &str) -> Result<Conversion, ConvertError> {
    convert(json, marathon::convert, "an app or a group of Marathon, or a list of them")
}

/// Converts a job of Chronos, or a list of jobs.
pub fn chronos(json: &str) -> Result<Conversion, ConvertError> {
    convert(json, chronos::convert, "a job of Chronos, or a list of jobs")
}

fn convert(
    json: &str,
    read: fn(&Field<'_>, &mut ComposeFile),
    expected: &'static str,
) -> Result<Conversion, ConvertError> {
    let input = Input::new(serde_json::from_str(json)?);
    let mut file = ComposeFile::default();
    read(&input.root(), &mut file);
    let (notes, ignored) = input.finish();
    if file.is_empty() {
        return Err(ConvertError::Empty { expected, notes });
    }
    let compose = file.to_yaml()?;
    Ok(Conversion { errors: file.errors(&compose), compose, notes, ignored })
}

#[cfg(test)]
mod tests;

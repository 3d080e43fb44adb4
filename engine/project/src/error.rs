//! The error of an operation on a project.

use builder::BuildError;
use compose::{Diagnostic, Place};
use engine::EngineError;
use std::collections::BTreeSet;
use std::fmt;

/// A failed operation. It displays as its outermost step, or else as its cause.
#[derive(Debug)]
pub struct Error {
    pub kind: Box<ErrorKind>,
    /// The steps that failed as a result, innermost first.
    pub steps: Vec<String>,
    /// Advice on how to fix the error.
    pub hints: Vec<String>,
}

/// The cause of an [`Error`].
#[derive(Debug, thiserror::Error)]
pub enum ErrorKind {
    /// The project or the state of the host does not allow the operation.
    #[error("{message}")]
    Invalid { message: String },
    /// The compose files have errors.
    #[error("the compose project has {} errors", errors.len())]
    Files { errors: BTreeSet<Diagnostic> },
    /// The engine rejects the setting at `place`. Its message names a flag of `run`, which
    /// [`in_file_terms`](crate::in_file_terms) translates.
    #[error("{place}: invalid setting")]
    Setting { place: Place, source: EngineError },
    /// A signal ended a build.
    #[error("the build was cancelled")]
    Interrupted,
    #[error(transparent)]
    Engine(EngineError),
    /// An error of the system, of another crate or of the front end.
    #[error("{0}")]
    Other(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        ErrorKind::Invalid { message: message.into() }.into()
    }

    /// Wraps an error of another type.
    pub fn other(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        ErrorKind::Other(Box::new(error)).into()
    }

    pub(crate) fn context(mut self, step: impl Into<String>) -> Self {
        self.steps.push(step.into());
        self
    }

    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        self.maybe_hint(Some(hint.into()))
    }

    pub(crate) fn maybe_hint(mut self, hint: Option<String>) -> Self {
        self.hints.extend(hint);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.steps.last() {
            Some(step) => out.write_str(step),
            None => self.kind.fmt(out),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        if self.steps.is_empty() { self.kind.source() } else { Some(&*self.kind) }
    }
}

impl From<ErrorKind> for Error {
    fn from(kind: ErrorKind) -> Self {
        Self { kind: Box::new(kind), steps: Vec::new(), hints: Vec::new() }
    }
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        ErrorKind::Engine(error).into()
    }
}

macro_rules! from_other {
    ($($source:ty),*) => {$(
        impl From<$source> for Error {
            fn from(error: $source) -> Self {
                Self::other(error)
            }
        }
    )*};
}

from_other!(std::io::Error, nix::Error, serde_json::Error, BuildError);
from_other!(image::store::StoreError, network::Error, engine::volume::Error);

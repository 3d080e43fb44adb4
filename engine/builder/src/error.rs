//! Errors of a build, and their positions in the Dockerfile.

use serde::{Deserialize, Serialize};

/// The exit code of a command that SIGKILL ended.
const KILLED: i32 = 137;

/// A position in a Dockerfile. Lines and columns count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Location {
    pub line: u32,
    /// The last line of an instruction that spans several lines.
    pub end_line: u32,
    /// The first character of the word in question, or 0 for the whole instruction.
    pub column: u32,
    /// The length of that word in characters.
    pub length: u32,
}

/// An error or warning about a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Diagnostic {
    pub location: Location,
    pub message: String,
    /// Advice on how to fix the file.
    pub hint: Option<String>,
    /// The name of the check that reported a warning, such as `StageNameCasing`.
    pub rule: Option<String>,
}

/// The cause of a failed build.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The Dockerfile is invalid. `text` is its content, for showing the line.
    #[error("{file}:{}: {}", diagnostic.location.line, diagnostic.message)]
    Dockerfile { file: String, text: String, diagnostic: Box<Diagnostic> },
    /// A step failed. `text` is the content of the Dockerfile.
    #[error("{file}:{}: {instruction}", location.line)]
    Step { file: String, text: String, location: Location, instruction: String, source: Box<Self> },
    /// The command of a RUN instruction failed.
    #[error("the command exited with code {code}")]
    Exit { code: i32 },
    /// The request or an input cannot be used.
    #[error("{message}")]
    Invalid { message: String, hint: Option<String> },
    /// An operation of the system, the store, the engine or a registry failed.
    #[error("failed to {action}")]
    Failed { action: String, source: Box<dyn std::error::Error + Send + Sync> },
    /// A job, a target or a bake file has an error. `message` names it.
    #[error("{message}")]
    Context { message: String, source: Box<Self> },
    #[error("the build was cancelled")]
    Cancelled,
}

impl BuildError {
    /// Returns a function for `map_err` that reports "failed to {action}" with the cause.
    pub fn failed<E: std::error::Error + Send + Sync + 'static>(action: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |source| Self::Failed { action: action.into(), source: Box::new(source) }
    }

    /// Returns an [`Invalid`](Self::Invalid) error without a hint.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid { message: message.into(), hint: None }
    }

    /// Returns the message and those of its causes on one line.
    #[must_use]
    pub fn with_causes(&self) -> String {
        text::error::chain(self)
    }

    /// Sets the hint of an [`Invalid`](Self::Invalid) error.
    pub(crate) fn with_hint(mut self, text: impl Into<String>) -> Self {
        if let Self::Invalid { hint, .. } = &mut self {
            *hint = Some(text.into());
        }
        self
    }

    pub(crate) fn context(self, message: String) -> Self {
        Self::Context { message, source: Box::new(self) }
    }

    /// Returns advice on how to fix the error, if there is any.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match self {
            Self::Dockerfile { diagnostic, .. } => diagnostic.hint.as_deref(),
            Self::Step { source, .. } | Self::Context { source, .. } => source.hint(),
            Self::Invalid { hint, .. } => hint.as_deref(),
            Self::Exit { code: KILLED } => Some("the command was killed, which often means that it ran out of memory"),
            Self::Exit { .. } | Self::Failed { .. } | Self::Cancelled => None,
        }
    }
}

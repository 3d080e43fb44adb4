//! The CLI's error type, with causes, hints and an exit code.

use builder::BuildError;
use builder::excerpt::{self, without_escapes};
use client::ClientError;
use engine::EngineError;
use project::ErrorKind;
use std::collections::BTreeSet;
use std::process::ExitCode;

/// The exit code after SIGINT or SIGTERM.
pub(crate) const INTERRUPTED: u8 = 130;

/// A failed command: one message, its causes, hints, and the exit code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    message: String,
    /// Underlying causes, outermost first.
    causes: Vec<String>,
    /// Suggested next steps for the user.
    hints: Vec<String>,
    /// The location as `FILE:LINE:COLUMN`, for errors in a file.
    place: Option<String>,
    /// Lines that are printed as they are, such as an excerpt of a file.
    details: Box<str>,
    /// The process's exit code; see `docs/reference/cli.md` "Exit codes".
    code: u8,
}

impl Error {
    /// Builds an error with exit code 1 (failed).
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            causes: Vec::new(),
            hints: Vec::new(),
            place: None,
            details: Box::default(),
            code: 1,
        }
    }

    /// Wraps the error in context: `step` describes the operation that failed and becomes the main
    /// message. The previous message becomes the first cause.
    #[must_use]
    pub(crate) fn context(mut self, step: impl Into<String>) -> Self {
        let cause = std::mem::replace(&mut self.message, step.into());
        self.causes.insert(0, cause);
        self
    }

    /// Returns a conversion for the error of a file operation: "failed to `verb` `path`".
    pub(crate) fn io(verb: &str, path: &std::path::Path) -> impl Fn(std::io::Error) -> Self + Copy {
        move |error| Self::from(error).context(format!("failed to {verb} {}", path.display()))
    }

    /// Adds a hint about what to do next.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Adds `hint` if it is `Some`.
    #[must_use]
    pub(crate) fn maybe_hint(mut self, hint: Option<String>) -> Self {
        self.hints.extend(hint);
        self
    }

    /// Sets the error's location in a file. `line` and `column` are 1-based.
    #[must_use]
    pub(crate) fn at(mut self, path: &std::path::Path, line: usize, column: usize) -> Self {
        self.place = Some(format!("{}:{line}:{column}", path.display()));
        self
    }

    /// Applies `change` to the message and to each cause.
    #[must_use]
    fn map_texts(mut self, change: impl Fn(&str) -> String) -> Self {
        for text in self.causes.iter_mut().chain([&mut self.message]) {
            *text = change(text);
        }
        self
    }

    /// Sets the exit code.
    #[must_use]
    pub(crate) fn code(mut self, code: u8) -> Self {
        self.code = code;
        self
    }

    /// Returns the main message, without causes and hints.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Returns the message and its causes on one line.
    pub(crate) fn summary(&self) -> String {
        plain(&[std::slice::from_ref(&self.message), &self.causes].concat().join(": "))
    }

    /// Prints the error on stderr and returns its exit code.
    pub(crate) fn report(&self) -> ExitCode {
        eprintln!("shoal: {}", plain(&self.message));
        for cause in &self.causes {
            eprintln!("  cause: {}", plain(cause));
        }
        if let Some(place) = &self.place {
            eprintln!("  at {place}");
        }
        self.details.lines().for_each(|line| eprintln!("{line}"));
        for hint in &self.hints {
            eprintln!("  hint: {hint}");
        }
        ExitCode::from(self.code)
    }
}

/// Removes the redundant ` (os error N)` suffixes from an error message.
pub(crate) fn plain(text: &str) -> String {
    let mut parts = text.split(" (os error ");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        out.push_str(part.split_once(')').map_or(part, |(_, rest)| rest));
    }
    out
}

/// Conversions from the errors of other crates.
impl Error {
    /// Converts any error, with hints for the engine, projects, builds and the node's client.
    pub(crate) fn of(error: &(dyn std::error::Error + 'static)) -> Self {
        if let Some(Wrapped(error)) = error.downcast_ref() {
            return error.clone();
        }
        if let Some(error) = error.downcast_ref() {
            return Self::of_project(error);
        }
        if let Some(error) = error.downcast_ref() {
            return Self::of_client(error);
        }
        if let Some(error) = error.downcast_ref() {
            return Self::of_engine(error);
        }
        error.downcast_ref().map_or_else(|| Self::of_chain(error), |error| Self::of_build(error, ""))
    }

    fn of_chain(error: &dyn std::error::Error) -> Self {
        Self { causes: text::error::causes(error), ..Self::new(error.to_string()) }
    }

    /// Converts a failed request to the node. A conflict has exit code 5.
    fn of_client(error: &ClientError) -> Self {
        let plain = Self::of_chain(error);
        match error {
            ClientError::Connect { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
                plain.hint("the socket belongs to another user: run this as that user, or use the node's TLS API")
            }
            ClientError::Connect { .. } => plain.hint("start one with `shoal mesh up --detach`; one host is enough"),
            ClientError::Unanswered { .. } => match error.resume_hint() {
                Some(hint) => plain.hint(hint),
                None => plain.hint("to find the cause, run `shoal mesh doctor` on the node's host"),
            },
            ClientError::Unfinished => {
                plain.hint("the change may be incomplete; check `shoal mesh doctor` and repeat the command")
            }
            ClientError::Refused { status: 401, .. } => plain.hint("to log in: shoal context login --user NAME"),
            ClientError::Refused { status: 409, .. } => plain.code(5),
            ClientError::Refused { .. } | ClientError::NotUpgraded | ClientError::Io(_) | ClientError::Json(_) => plain,
        }
    }

    /// Converts an engine error, adding a hint where one applies.
    fn of_engine(error: &EngineError) -> Self {
        let hint = match error {
            EngineError::NoSuchContainer { similar: Some(name), .. } => Some(format!("did you mean {name:?}?")),
            EngineError::NoSuchContainer { .. } => Some("`shoal ps -a` lists containers".to_owned()),
            EngineError::NameTaken { name, .. } => {
                Some(format!("remove it with `shoal rm -f {name}`, rename it, or use another name"))
            }
            EngineError::NoSource { path } if container::is_socket(path) => {
                Some("start the program that listens on this socket first".to_owned())
            }
            EngineError::NoSource { path } => {
                Some(format!("create it with `mkdir -p {path}`, or bind it with `-v {path}:…`, which creates it"))
            }
            EngineError::Cdi(error) => Some(error.hint().to_owned()),
            EngineError::Image { missing: true, .. } => {
                Some("`shoal images` lists images; `shoal pull` fetches one".to_owned())
            }
            _ => None,
        };
        Self::of_chain(error).maybe_hint(hint)
    }

    /// Converts the error of a build. `output` is the last output of the step that failed.
    pub(crate) fn of_build(error: &BuildError, output: &str) -> Self {
        if let BuildError::Context { message, source } = error {
            return Self::of_build(source, output).context(without_escapes(message));
        }
        let details = excerpt::details(error, output).into();
        Self { details, ..Self::of_chain(error) }
            .map_texts(without_escapes)
            .maybe_hint(error.hint().map(without_escapes))
    }

    /// Converts the errors in compose files.
    pub(crate) fn of_compose(errors: &BTreeSet<compose::Diagnostic>) -> Self {
        let errors: Vec<String> = errors.iter().map(|error| plain(&error.to_string())).collect();
        match errors.as_slice() {
            [error] => Self::new(error),
            _ => Self::new(format!("the compose project has {} errors:\n  {}", errors.len(), errors.join("\n  "))),
        }
    }

    fn of_project(error: &project::Error) -> Self {
        let cause = match &*error.kind {
            ErrorKind::Invalid { message } => Self::new(message),
            ErrorKind::Files { errors } => Self::of_compose(errors),
            ErrorKind::Setting { place, source } => Self::of_engine(source).map_texts(project::in_file_terms).at(
                std::path::Path::new(&*place.file),
                place.line,
                place.column,
            ),
            ErrorKind::Interrupted => Self::new(error.kind.to_string()).code(INTERRUPTED),
            ErrorKind::Engine(source) => Self::of_engine(source),
            ErrorKind::Other(source) => Self::of(&**source),
        };
        error.hints.iter().fold(error.steps.iter().fold(cause, Self::context), Self::hint)
    }
}

impl<E: std::error::Error + 'static> From<E> for Error {
    fn from(error: E) -> Self {
        Self::of(&error)
    }
}

/// An [`Error`] on its way through the `project` crate. [`Error::of`] unwraps it.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct Wrapped(Error);

impl From<Error> for project::Error {
    fn from(error: Error) -> Self {
        if error.code == INTERRUPTED { ErrorKind::Interrupted.into() } else { Self::other(Wrapped(error)) }
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, INTERRUPTED, plain};

    #[test]
    fn an_error_survives_the_way_through_a_project() {
        let own = Error::new("cause").context("step").hint("first").code(125);
        let mut error = project::Error::from(own.clone());
        error.steps.push("outer".to_owned());
        error.hints.push("second".to_owned());
        assert_eq!(Error::from(error), own.context("outer").hint("second"));
        let interrupted = Error::from(builder::BuildError::Cancelled).code(INTERRUPTED);
        assert_eq!(Error::from(project::Error::from(interrupted.clone())), interrupted);
    }

    #[test]
    fn os_error_numbers_are_removed() {
        assert_eq!(plain("open a: denied (os error 13): b (os error 2)"), "open a: denied: b");
        assert_eq!(plain("all (of it) is fine"), "all (of it) is fine");
    }
}

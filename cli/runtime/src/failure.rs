//! The error type of commands: a message, an exit code and machine-readable details.

use runtime::report::Report;

use crate::usage::Usage;

/// A fatal command error with its exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    /// Human-readable message.
    pub error: String,
    /// The exit code. Defaults to 1, as in runc.
    pub code: u8,
    /// Machine-readable details, printed with `--log-format json`.
    pub report: Box<Report>,
}

impl Failure {
    /// Creates an error for an invalid command line.
    pub(crate) fn usage(error: impl Into<String>) -> Self {
        Self { error: error.into(), code: 1, report: Box::new(Report::command_line()) }
    }
}

impl From<runtime::Error> for Failure {
    fn from(error: runtime::Error) -> Self {
        Self { error: error.to_string(), code: 1, report: Box::new(Report::from(&error)) }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<lexopt::Error> for Failure {
    fn from(error: lexopt::Error) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<oci::container_id::ContainerIdError> for Failure {
    fn from(error: oci::container_id::ContainerIdError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Handles an invalid command line like runc: prints the help to stdout and returns the error to
/// log.
pub(crate) fn incorrect(usage: &Usage, error: String) -> Failure {
    print!("Incorrect Usage: {error}\n\n{}", usage.help());
    Failure::usage(error)
}

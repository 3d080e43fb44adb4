//! Error types of the engine.

use crate::log::QueryError;
use container::{LogError, ParseError, SettingError};
use kernel::file::FileError;
use std::io;
use std::path::PathBuf;

/// An error from an engine command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// No container has this name or id.
    #[error("no such container: {name}")]
    NoSuchContainer {
        name: String,
        /// A similar existing name to suggest.
        similar: Option<String>,
    },
    /// An id prefix matches several containers.
    #[error("the id {prefix} is ambiguous: {count} containers begin with it")]
    Ambiguous { prefix: String, count: usize },
    /// Another container has this name.
    #[error("the container name {name:?} is already in use by container {holder}")]
    NameTaken {
        name: String,
        /// The id of the container that has the name.
        holder: String,
    },
    /// The container is in the wrong state for the command.
    #[error("container {name} {reason}")]
    State {
        name: String,
        /// The text that follows the container's name in the error message, such as
        /// `is not running`.
        reason: String,
    },
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The source path of a bind mount does not exist, and shoal is not allowed to create it.
    #[error("bind source path does not exist: {path}")]
    NoSource { path: String },
    /// The container failed to start.
    #[error("{message}")]
    Start {
        /// The exit code for `shoal run`: 127 if the command was not found, 126 if it is not
        /// executable, and 125 for other failures.
        code: u8,
        message: String,
    },
    /// A program that shoal needs, such as `shoal-runtime` or `shoal-monitor`, was not found.
    #[error("cannot find {program}: install it next to shoal or in PATH, or set ${variable}")]
    Helper {
        program: &'static str,
        /// The environment variable that overrides the program's path.
        variable: &'static str,
    },
    /// A program that shoal ran, such as `shoal-runtime` or `shoal-monitor`, failed.
    #[error("{step}: {message}")]
    Runtime {
        /// The operation that failed.
        step: String,
        /// The program's error message.
        message: String,
    },
    /// The image cannot be used.
    #[error("{message}")]
    Image {
        message: String,
        /// True if the image is not in the local store.
        missing: bool,
    },
    /// An option value could not be parsed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// A user or group could not be resolved in the image.
    #[error(transparent)]
    Account(#[from] AccountError),
    /// The image's configuration and the user's options could not be combined into a valid runtime
    /// spec.
    #[error(transparent)]
    Conversion(#[from] container::conversion::ConversionError),
    /// A requested GPU or other CDI device could not be added.
    #[error(transparent)]
    Cdi(#[from] crate::cdi::CdiError),
    /// The logging configuration is invalid.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A log query failed.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A network operation failed.
    #[error(transparent)]
    Network(#[from] network::Error),
    /// Rootless networking failed.
    #[error(transparent)]
    Usernet(#[from] network::UsernetError),
    /// A volume operation failed.
    #[error(transparent)]
    Volume(#[from] crate::volume::Error),
    /// A container's record has a format that this build no longer reads.
    #[error(
        "failed to read {path}/record.json: an earlier build of shoal wrote it (version {version}, this build reads {supported}); remove the container with that build, or move {path} elsewhere if the container does not run",
        path = folder.display()
    )]
    EarlierRecord {
        /// The container's data directory.
        folder: PathBuf,
        version: u32,
        supported: u32,
    },
    /// A decision needs all containers, and one of them is unreadable.
    #[error("failed to find out what is unused: container {reason}")]
    UnreadableContainer {
        /// The container's id, the cause and the next step.
        reason: String,
    },
    /// One of the engine's state files could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A system call failed.
    #[error("{step}: {source}")]
    Io {
        /// The operation that failed, such as `read /etc/hosts`.
        step: String,
        source: io::Error,
    },
}

impl From<SettingError> for EngineError {
    fn from(error: SettingError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl EngineError {
    /// Builds an error from the OCI runtime's stderr. The message is the `msg=` field of the last
    /// log line, or all of stderr if that line has no such field.
    pub(crate) fn runtime(step: String, stderr: &[u8]) -> Self {
        let text = String::from_utf8_lossy(stderr);
        let last = text.trim().lines().last().unwrap_or_default();
        let message = last.split_once(" msg=").and_then(|(_, quoted)| serde_json::from_str(quoted).ok());
        Self::Runtime { step, message: message.unwrap_or_else(|| text.trim().to_owned()) }
    }

    /// Returns a closure for `map_err` that wraps an I/O error with the failed `step`.
    pub fn io(step: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let step = step.into();
        move |source| Self::Io { step, source }
    }
}

/// Failure to find a user or group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// No such user in the image.
    #[error("unable to find user {name}: no matching entries in passwd file")]
    User { name: String },
    /// No such group in the image.
    #[error("unable to find group {name}: no matching entries in group file")]
    Group { name: String },
    /// The id is not a number from 0 to 2^31-1.
    #[error("invalid id {text:?}: ids are numbers from 0 to 2147483647")]
    Range { text: String },
}

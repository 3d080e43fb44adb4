//! The error of every request.

use serde::{Deserialize, Serialize};
use std::io;

/// The class of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The key does not open the repository.
    WrongKey,
    /// The target holds no repository. Only a backup creates one.
    NoRepository,
    /// The target has no space left.
    Full,
    /// Files of the repository are missing or corrupt.
    Damaged,
    /// The target cannot be reached, or stopped answering.
    Unreachable,
    /// The target refused the credentials or the access.
    Denied,
    /// Another process holds a conflicting lock on the repository.
    Busy,
    /// The snapshot, the volume or the file does not exist.
    NotFound,
    /// A restore would replace data, and was not asked to.
    Exists,
    /// A running container uses the volume.
    InUse,
    /// A hook failed.
    Hook,
    Cancelled,
    /// The request or the target is invalid.
    Invalid,
    #[serde(other)]
    Other,
}

/// A failed request. The message is complete, and names the target where that helps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
}

impl Error {
    /// Creates an error that is displayed as `message` alone.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns an error of kind `Other` that reads "failed to `step`: `cause`".
    pub fn failed(step: impl std::fmt::Display, cause: &(dyn std::error::Error + 'static)) -> Self {
        Self::new(ErrorKind::Other, format!("failed to {step}: {}", text::error::chain(cause)))
    }

    /// Classifies an error of a target's file system.
    pub fn of_store(step: impl std::fmt::Display, cause: &io::Error) -> Self {
        let kind = match cause.kind() {
            _ if kernel::file::is_full(cause) => ErrorKind::Full,
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            io::ErrorKind::AlreadyExists => ErrorKind::Exists,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => ErrorKind::Denied,
            _ => ErrorKind::Other,
        };
        Self { kind, ..Self::failed(step, cause) }
    }
}

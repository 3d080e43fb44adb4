//! The error of every request.

use engine::volume::identity::DataLoss;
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
    /// The target had a repository, and now lacks it or its disk.
    Vanished,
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
    /// A volume has lost its data, so its snapshot would displace better ones.
    DataLost,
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

    /// Returns the error for an outcome that does not belong to its action.
    pub fn unexpected() -> Self {
        let message = "shoal-backup gave an unexpected answer; install it from the same release as shoal";
        Self::new(ErrorKind::Other, message)
    }

    /// Returns the refusal to back up a volume of `host` that has lost its data.
    pub fn data_lost(volume: &str, host: &str, loss: &DataLoss) -> Self {
        let remedy = remedy_for_loss(volume, loss);
        Self::new(ErrorKind::DataLost, format!("the data of volume {volume} is missing: {loss}; on {host}, {remedy}"))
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

/// Returns the ways to end the loss of a volume's data.
pub(crate) fn remedy_for_loss(volume: &str, loss: &DataLoss) -> String {
    let restore = format!("run `shoal backup restore --replace {volume}`");
    let adopt = format!("accept its present content with `shoal volume adopt {volume}`");
    match loss {
        DataLoss::Absent => restore,
        DataLoss::Unmounted { .. } => format!("mount the disk, {restore}, or {adopt}"),
        DataLoss::Replaced | DataLoss::Older => format!("{restore}, or {adopt}"),
        DataLoss::Emptied => format!("{restore}, or {adopt} (add --may-be-empty if its program empties it)"),
        DataLoss::Mixed => format!("repeat the import, {restore}, or {adopt}"),
        DataLoss::Unreadable => "check the disk of the data directory".to_owned(),
    }
}

//! The errors of listing and capturing trees.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A failure to list, read or capture a tree.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "failed to stage changed files in {}: the disk is nearly full; free some space, for example with \
         `shoal system prune`",
        path.display()
    )]
    Full { path: PathBuf },
    #[error(
        "failed to copy the last changes within a freeze of {limit:?}, and the containers run on; keep the volumes on \
         XFS or btrfs, or raise SHOAL_FREEZE_MAX"
    )]
    TooSlow { limit: Duration },
    /// The freezer cannot work, and another attempt would not help.
    #[error("failed to freeze {what}: {reason}")]
    Freeze { what: String, reason: String },
    /// A writer ran during the freeze. [`crate::capture`] tries again before it returns this error.
    #[error("failed to capture one moment: {reason}")]
    Disturbed { reason: String },
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Io { action, path: path.to_owned(), source: source.into() }
    }
}

//! Keeps a copy of several trees on another host, and sends only their changes.
//!
//! The sender keeps no state. The receiver tells it the [stamp](crate::Stamp) of each file, and for
//! a large file that has changed, the checksums of its blocks. A file is known by its inode, so a
//! rename or a new hard link sends no content.
//!
//! The receiver distrusts the sender. It collects the changes apart from the copy, and switches to
//! the next listing in one step, so a crash leaves either the previous listing or the new one.

mod blocks;
mod build;
mod check;
mod listing;
mod pending;
mod receive;
mod send;
mod store;
mod wire;

pub use listing::Summary;
pub use pending::receivable_bytes;
pub use send::{Has, Pass, Sent, Source, send};
pub use store::Shadow;
pub use wire::SILENCE_MAX;

use std::io;
use std::path::Path;

/// The version of the protocol and of the stored files.
pub const VERSION: u32 = 1;

/// A failure of a transfer, or of a stored shadow.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Files(#[from] crate::Error),
    #[error("the connection to the other node failed: {0}")]
    Link(#[source] io::Error),
    /// The other side has failed, for this reason.
    #[error("{0}")]
    Peer(String),
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    #[error("the target's disk is nearly full; free some space there, for example with `shoal system prune`")]
    Full,
    #[error("failed to receive the list of files: {0}")]
    Memory(io::Error),
    #[error("another transfer to this copy is under way; try again when it has ended")]
    Busy,
    #[error("the copy holds no complete moment yet")]
    Incomplete,
    /// A function of the caller has failed.
    #[error("{0}")]
    Caller(Box<dyn std::error::Error + Send + Sync>),
}

/// Adds the action and the path to an error of the file system.
trait At<T> {
    fn at(self, action: &'static str, path: &Path) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> At<T> for Result<T, E> {
    fn at(self, action: &'static str, path: &Path) -> Result<T, Error> {
        self.map_err(|source| crate::Error::io(action, path, source).into())
    }
}

/// Unlike [`Path::exists`], this does not take a failed read for absence.
fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists().at("read", path)
}

#[cfg(test)]
mod tests;

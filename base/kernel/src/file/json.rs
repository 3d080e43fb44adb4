//! JSON files with atomic replacement and size-limited reads.

use super::{Unsynced, is_full, replace, replace_unsynced};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Maximum size of a JSON file. Records take a few kilobytes, so a larger file is corrupt or
/// malicious.
pub const DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// An error reading or writing a state file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A file operation failed.
    #[error("{step} {}", path.display())]
    Io {
        /// The operation that failed, such as `read`.
        step: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The file is not JSON of the expected format.
    #[error("read {}: it is damaged or of a newer version", path.display())]
    Malformed { path: PathBuf, source: serde_json::Error },
}

impl FileError {
    /// Returns a closure for `map_err` that wraps an I/O error with the failed `step` and its
    /// `path`.
    pub fn io(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { step, path, source }
    }

    /// Returns whether the disk is full.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_full(source))
    }

    /// Returns whether the file system is read-only.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem)
    }

    /// Returns whether the file does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Atomically and durably replaces the file at `path` with `document` as JSON.
pub fn save<T: Serialize>(path: &Path, document: &T) -> Result<(), FileError> {
    replace(path, &encode(path, document)?).map_err(FileError::io("write", path))
}

/// Like [`save`], but a power failure may undo it.
pub fn save_unsynced<T: Serialize>(path: &Path, document: &T, reason: Unsynced) -> Result<(), FileError> {
    replace_unsynced(path, &encode(path, document)?, reason).map_err(FileError::io("write", path))
}

fn encode<T: Serialize>(path: &Path, document: &T) -> Result<Vec<u8>, FileError> {
    let text = serde_json::to_vec(document).map_err(|source| FileError::Malformed { path: path.to_owned(), source })?;
    if text.len() as u64 > DOCUMENT_BYTES_MAX {
        // Refuse to write a file that is too large for `load` to read back.
        return Err(FileError::io("write", path)(io::Error::other(format!("larger than {DOCUMENT_BYTES_MAX} bytes"))));
    }
    Ok(text)
}

/// Writes a file, or the entries of a directory, to the disk.
pub fn sync(path: &Path) -> Result<(), FileError> {
    fs::File::open(path).and_then(|file| file.sync_all()).map_err(FileError::io("sync", path))
}

/// Reads and parses a JSON file.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<T, FileError> {
    parse(path, &read(path, DOCUMENT_BYTES_MAX)?)
}

fn parse<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, FileError> {
    serde_json::from_slice(bytes).map_err(|source| FileError::Malformed { path: path.to_owned(), source })
}

/// Reads at most `max` bytes of a file; a larger one is an error.
pub fn read(path: &Path, max: u64) -> Result<Vec<u8>, FileError> {
    let file = fs::File::open(path).map_err(FileError::io("open", path))?;
    // A typical record is about 2 KB, and fits into the first read.
    let mut bytes = Vec::with_capacity(4096);
    file.take(max.saturating_add(1)).read_to_end(&mut bytes).map_err(FileError::io("read", path))?;
    if bytes.len() as u64 > max {
        return Err(FileError::io("read", path)(io::Error::other("file exceeds the size limit")));
    }
    Ok(bytes)
}

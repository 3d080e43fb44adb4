//! The [`Blobs`] trait, an interface to content-addressed storage.
//!
//! The store implements it for the registry server. Tests can substitute a fake.

use oci::digest::Digest;
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::path::Path;

/// Content-addressed storage that exposes only complete, verified blobs.
pub trait Blobs: Debug + Send + Sync {
    /// Returns the size in bytes, `None` when the blob is not there.
    fn size(&self, digest: &Digest) -> io::Result<Option<u64>>;

    /// Opens a blob for reading. Returns `None` if it does not exist.
    fn open(&self, digest: &Digest) -> io::Result<Option<File>>;

    /// Protects a blob from concurrent garbage collection. Returns `false` if it does not exist.
    fn keep(&self, digest: &Digest) -> io::Result<bool>;

    /// Syncs the file at `path` and moves it into storage. The caller must have verified it against
    /// `digest`. If the blob already exists, the file is deleted instead.
    fn adopt(&self, digest: &Digest, path: &Path) -> io::Result<()>;

    /// Stores a small document that the caller has verified.
    fn put(&self, digest: &Digest, bytes: &[u8]) -> io::Result<()>;

    /// Ends the protection of the blobs that were kept or stored long enough before `now`.
    fn release_expired(&self, _now: std::time::Instant) {}

    /// Ends the protection of all kept and stored blobs. Returns the store's folder, if it has one.
    fn release_all(&self) -> Option<&Path> {
        None
    }
}

/// Reads a whole blob of at most `max` bytes, `None` when it is not there.
pub fn read(blobs: &dyn Blobs, digest: &Digest, max: u64) -> io::Result<Option<Vec<u8>>> {
    use std::io::Read as _;
    let Some(file) = blobs.open(digest)? else { return Ok(None) };
    let mut bytes = Vec::new();
    file.take(max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("{digest} is larger than {max} bytes")));
    }
    Ok(Some(bytes))
}

//! Implements [`Blobs`] for the store, for use by the registry server.
//!
//! New blobs are protected from garbage collection for a few minutes with [`Store::hold_recent`],
//! because the manifest that refers to them arrives in a later request.

use crate::source::Blobs;
use crate::store::ingest::publish;
use crate::store::{RECENT_PERIOD, Recent, Store, StoreError};
use kernel::sync::locked;
use oci::Digest;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Instant;

impl Store {
    /// Moves the file at `path` into the store. It must be on the same file system and already
    /// verified against `digest`.
    pub fn adopt(&self, digest: &Digest, path: &Path) -> Result<(), StoreError> {
        let own = self.leased();
        own.hold_recent(digest)?;
        let file = File::open(path).map_err(StoreError::io("open", path))?;
        publish(&own, &file, path, digest)?;
        // If the store already had the blob, the file was not moved, so delete it.
        let _ = std::fs::remove_file(path);
        Ok(())
    }
}

impl Blobs for Store {
    fn size(&self, digest: &Digest) -> io::Result<Option<u64>> {
        self.blob_size(digest).map_err(into_io)
    }

    fn open(&self, digest: &Digest) -> io::Result<Option<File>> {
        self.find_blob(digest).map(|found| found.map(|(file, _)| file)).map_err(into_io)
    }

    fn keep(&self, digest: &Digest) -> io::Result<bool> {
        let own = self.leased();
        own.hold_recent(digest).map_err(into_io)?;
        self.has(digest).map_err(into_io)
    }

    fn adopt(&self, digest: &Digest, path: &Path) -> io::Result<()> {
        Self::adopt(self, digest, path).map_err(into_io)
    }

    fn release_expired(&self, now: Instant) {
        let mut recent = locked(&self.inner.recent);
        // A lease takes digests for one period, and must keep the last of them for another.
        if recent.now.as_ref().is_some_and(|(since, _)| now.duration_since(*since) >= 2 * RECENT_PERIOD) {
            *recent = Recent::default();
        }
    }

    fn release_all(&self) -> Option<&Path> {
        // The leases only cover a collection that overlaps with the writing of a link. Every later
        // one sees the link, so they may end at any time.
        *locked(&self.inner.recent) = Recent::default();
        Some(self.path())
    }

    fn put(&self, digest: &Digest, bytes: &[u8]) -> io::Result<()> {
        self.hold_recent(digest).map_err(into_io)?;
        self.leased().put_as("application/octet-stream", bytes, digest.algorithm()).map(drop).map_err(into_io)
    }
}

/// Wraps a store error in an `io::Error`, keeping the kind of the underlying I/O error if any.
pub(crate) fn into_io(error: StoreError) -> io::Error {
    let mut source: Option<&(dyn std::error::Error + 'static)> = Some(&error);
    let mut kind =
        if matches!(error, StoreError::NoSpace { .. }) { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
    while let Some(at) = source {
        if let Some(inner) = at.downcast_ref::<io::Error>() {
            kind = inner.kind();
            break;
        }
        source = at.source();
    }
    io::Error::new(kind, error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gc;

    #[test]
    fn an_idle_server_releases_its_recent_blobs() {
        let (_dir, store) = crate::store::testing::scratch();
        Blobs::put(&store, &Digest::sha256(b"x"), b"x").unwrap();
        for (periods, removed) in [(1, 0), (2, 1)] {
            store.release_expired(Instant::now() + RECENT_PERIOD * periods);
            assert_eq!(gc::run(&store, gc::Options::default()).unwrap().blobs.len(), removed);
        }
    }
}

//! Downloads a blob into the cache, while any number of clients read the part that has arrived.
//!
//! The last byte is held back until the digest is verified, so no client gets all of a wrong blob.

use super::files::{Draft, Key};
use bytes::Bytes;
use futures::Stream;
use image::remote::client::Repository;
use image::remote::transport::next_chunk;
use oci::Descriptor;
use oci::digest::Hasher;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use tokio::sync::watch;

/// Read size for serving a blob.
const READ_BYTES: u64 = 256 << 10;

/// A blob that is in the cache or on its way there.
#[derive(Debug, Clone)]
pub struct Blob {
    file: Arc<File>,
    /// The size in bytes.
    pub size: u64,
    /// The number of bytes that may be read. The channel closes when the download ends.
    readable: watch::Receiver<u64>,
}

impl Blob {
    pub(super) fn complete(file: File) -> io::Result<Self> {
        let size = file.metadata()?.len();
        Ok(Self { file: Arc::new(file), size, readable: watch::channel(size).1 })
    }

    /// Waits until `bytes` bytes may be read, and returns how many may. Fails if the download did.
    pub(super) async fn wait(&mut self, bytes: u64) -> io::Result<u64> {
        let readable = self.readable.wait_for(|readable| *readable >= bytes).await;
        readable.map(|readable| *readable).map_err(|_| io::Error::other("the download from the origin failed"))
    }

    /// Streams `length` bytes from the offset `first`.
    pub fn stream(self, first: u64, length: u64) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let end = first + length;
        futures::stream::try_unfold((self, first), move |(mut blob, at)| async move {
            if at >= end {
                return Ok(None);
            }
            let until = blob.wait(at + 1).await?.min(end).min(at + READ_BYTES);
            let mut buffer = vec![0; usize::try_from(until - at).map_err(io::Error::other)?];
            blob.file.read_exact_at(&mut buffer, at)?;
            Ok(Some((Bytes::from(buffer), (blob, until))))
        })
    }
}

/// The writing end of a [`Blob`].
pub(super) struct Download {
    draft: Draft,
    readable: watch::Sender<u64>,
}

impl Download {
    pub(super) fn new(draft: Draft, size: u64) -> (Self, Blob) {
        let (sender, readable) = watch::channel(0);
        let blob = Blob { file: Arc::clone(&draft.file), size, readable };
        (Self { draft, readable: sender }, blob)
    }

    /// Fetches and verifies the blob, and stores it under `key`.
    pub(super) async fn run(self, repository: &Repository, blob: &Descriptor, key: &Key) -> io::Result<()> {
        let endpoint = repository.sources.last().ok_or_else(|| io::Error::other("the origin has no endpoint"))?;
        let (mut response, _) = repository.blob(endpoint, blob, None).await.map_err(io::Error::other)?;
        let mut hasher = Hasher::new(blob.digest.algorithm());
        let mut written = 0;
        while let Some(chunk) = next_chunk(&mut response).await.map_err(io::Error::other)? {
            written += chunk.len() as u64;
            if written > blob.size {
                return Err(io::Error::other("the origin sent more bytes than it announced"));
            }
            hasher.update(&chunk);
            (&*self.draft.file).write_all(&chunk)?;
            self.readable.send_replace(written.min(blob.size.saturating_sub(1)));
        }
        if written != blob.size || hasher.finish() != blob.digest {
            return Err(io::Error::other("the origin sent content with the wrong digest"));
        }
        self.draft.place(key)?;
        self.readable.send_replace(blob.size);
        Ok(())
    }
}

//! Reads the store's blobs. A blob is a file in `blobs/`, or the tar of a built layer's directory.
//!
//! Such a tar is generated for each reader and verified. It is written to `blobs/` only for a
//! reader that needs random access, and on request.

use crate::store::built::{Generated, SEAL_SUFFIX};
use crate::store::layers::LayerOnDisk;
use crate::store::{ImageRecord, Store, StoreError, layout};
use oci::Digest;
use oci::digest::Hasher;
use std::fs::File;
use std::io::{self, Read, Seek};

/// Size of the buffer through which a generated blob is written.
const COPY_BYTES: usize = 256 * 1024;

/// A sequential reader of a blob.
#[derive(Debug)]
pub struct BlobReader(Source);

#[derive(Debug)]
enum Source {
    File(File),
    Tree(Box<Verified>),
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Source::File(file) => file.read(buffer),
            Source::Tree(tar) => tar.read(buffer),
        }
    }
}

/// A generated tar that withholds its last bytes unless the whole matches the digest. A reader that
/// stops at the expected size therefore sees the error too.
#[derive(Debug)]
struct Verified {
    tar: Generated,
    tree: LayerOnDisk,
    hasher: Hasher,
    digest: Digest,
    remaining: u64,
}

impl Read for Verified {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let want = usize::try_from(self.remaining).map_or(buffer.len(), |rest| rest.min(buffer.len()));
        let read = self.tar.read(&mut buffer[..want])?;
        self.hasher.update(&buffer[..read]);
        let is_last = read as u64 == self.remaining;
        if read == 0 || (is_last && self.hasher.clone().finish() != self.digest) {
            self.tree.set_changed(true);
            return Err(io::Error::new(io::ErrorKind::InvalidData, StoreError::Changed { digest: self.digest }));
        }
        self.remaining -= read as u64;
        Ok(read)
    }
}

impl Store {
    /// Returns `true` if the blob exists. Call [`Store::hold`] first if garbage collection must not
    /// delete the blob after this check.
    pub fn has(&self, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.blob_size(digest)?.is_some())
    }

    /// Returns the size of a blob in bytes, or `None` if it does not exist.
    pub fn blob_size(&self, digest: &Digest) -> Result<Option<u64>, StoreError> {
        match self.layout().find_blob(digest)? {
            Some((_, size)) => Ok(Some(size)),
            None => Ok(self.sealed_tree(digest)?.map(|(seal, _)| seal.size)),
        }
    }

    /// Opens a blob for reading from start to end, and returns it with its size. Unlike
    /// [`Store::open_blob`], this writes nothing to disk.
    pub fn stream_blob(&self, digest: &Digest) -> Result<(BlobReader, u64), StoreError> {
        if let Some((file, size)) = self.layout().find_blob(digest)? {
            return Ok((BlobReader(Source::File(file)), size));
        }
        let (seal, tree) = self.sealed_tree(digest)?.ok_or_else(|| self.missing(digest))?;
        let tar = tree.generate(seal.epoch)?;
        let hasher = Hasher::new(digest.algorithm());
        let verified = Verified { tar, tree, hasher, digest: *digest, remaining: seal.size };
        Ok((BlobReader(Source::Tree(Box::new(verified))), seal.size))
    }

    /// Opens a blob as a file. The blob of a built layer is first written to `blobs/`.
    pub fn open_blob(&self, digest: &Digest) -> Result<File, StoreError> {
        self.find_blob(digest)?.map(|(file, _)| file).ok_or_else(|| self.missing(digest))
    }

    /// Like [`Store::open_blob`], but also returns the size, and `None` for a missing blob.
    pub fn find_blob(&self, digest: &Digest) -> Result<Option<(File, u64)>, StoreError> {
        match self.layout().find_blob(digest)? {
            None if self.leased().write_blob(digest)? => self.layout().find_blob(digest),
            found => Ok(found),
        }
    }

    /// Opens a blob as a file. The blob of a built layer is a temporary file without a name.
    pub(crate) fn transient_blob(&self, digest: &Digest) -> Result<Option<File>, StoreError> {
        if let Some((file, _)) = self.layout().find_blob(digest)? {
            return Ok(Some(file));
        }
        if self.seal_record(digest)?.is_none() {
            return Ok(None);
        }
        let (blob, _) = self.stream_blob(digest)?;
        let (mut file, path) = self.temporary("blob")?;
        let written = std::fs::remove_file(&path)
            .and_then(|()| io::copy(&mut io::BufReader::with_capacity(COPY_BYTES, blob), &mut file))
            .and_then(|_| file.rewind());
        written.map_err(StoreError::io("write the blob", &path))?;
        Ok(Some(file))
    }

    /// Writes the blobs of an image's built layers to `blobs/`, for tools that read the store as an
    /// OCI layout. Returns the number of blobs written.
    pub fn write_blobs(&self, image: &ImageRecord) -> Result<usize, StoreError> {
        let mut written = 0;
        let mut todo = vec![image.target.clone()];
        let mut seen = std::collections::HashSet::new();
        while let Some(next) = todo.pop() {
            if !seen.insert(next.digest) {
                continue;
            }
            if self.layout().find_blob(&next.digest)?.is_none() {
                written += usize::from(self.write_blob(&next.digest)?);
            } else if oci::manifest::media::is_document(&next.media_type) {
                todo.extend(self.manifest(&next.digest, Some(&next.media_type))?.children().cloned());
            }
        }
        Ok(written)
    }

    /// Writes the tar of a built layer to `blobs/`. Returns `false` if there is no such layer.
    fn write_blob(&self, digest: &Digest) -> Result<bool, StoreError> {
        if self.seal_record(digest)?.is_none() {
            return Ok(false);
        }
        self.hold(digest)?;
        let (seal, tree) = self.sealed_tree(digest)?.ok_or_else(|| self.missing(digest))?;
        // Peers ask for many ranges of a blob at once, and only one of them should generate it.
        let _lock = layout::Turn::take(self.layer_file(digest, "blob.lock"))?;
        if self.layout().find_blob(digest)?.is_some() {
            return Ok(true);
        }
        let mut ingest = self.ingest(Some(*digest), None)?;
        let copied = tree.generate(seal.epoch)?.write_to(&mut ingest);
        copied.map_err(StoreError::io("write the blob of", &tree.path))?;
        match ingest.commit() {
            Err(StoreError::Mismatch { .. }) => {
                tree.set_changed(true);
                Err(StoreError::Changed { digest: *digest })
            }
            committed => committed.map(|_| true),
        }
    }

    /// Hashes a blob and returns `true` if it matches its digest.
    pub fn verify_blob(&self, digest: &Digest) -> Result<bool, StoreError> {
        match self.layout().verify_blob(digest) {
            Err(missing @ StoreError::Missing { .. }) => {
                self.recorded_tree(digest)?.map_or(Err(missing), |(seal, tree)| seal.matches(&tree))
            }
            verified => verified,
        }
    }

    /// Removes the file of a blob if its content has another digest, and then returns true. The
    /// next pull or load stores the blob again.
    pub fn remove_if_damaged(&self, digest: &Digest) -> Result<bool, StoreError> {
        if !matches!(self.layout().verify_blob(digest), Ok(false)) {
            return Ok(false);
        }
        let path = self.layout().blob_path(digest);
        std::fs::remove_file(&path).map(|()| true).map_err(StoreError::io("remove", &path))
    }

    /// Returns the error for a blob that cannot be read.
    pub(crate) fn missing(&self, digest: &Digest) -> StoreError {
        // A power loss may have left the record empty.
        match self.layer_file(digest, SEAL_SUFFIX).exists() {
            true => StoreError::Changed { digest: *digest },
            false => StoreError::Missing { digest: *digest, path: self.path().to_owned() },
        }
    }
}

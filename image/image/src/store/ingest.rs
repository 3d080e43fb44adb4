//! Writes untrusted data to the store as a blob, atomically.
//!
//! Data goes to a locked temporary file, which is checked against the expected digest and size,
//! synced and renamed. If the writer dies, garbage collection removes the file.

use crate::store::{Store, StoreError};
use crate::sys;
use oci::digest::{Algorithm, Hasher};
use oci::{Descriptor, Digest};
use rustix::fs::{AtFlags, Mode, OFlags};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Ask the kernel to start flushing to disk each time this many bytes have been written. Disk
/// writes then overlap with hashing, and the final fsync is short.
const WRITEBACK_BYTES: u64 = 16 << 20;

/// A writer for a new blob. Dropping it without [`Ingest::commit`] discards the data.
#[derive(Debug)]
pub struct Ingest {
    store: Store,
    file: File,
    temporary: PathBuf,
    hasher: Hasher,
    written: u64,
    expected: Option<Digest>,
    size: Option<u64>,
}

impl Ingest {
    pub(crate) fn start(store: &Store, expected: Option<Digest>, size: Option<u64>) -> Result<Self, StoreError> {
        store.check_reserve(size.unwrap_or(0))?;
        if let Some(digest) = &expected {
            store.hold(digest)?;
        }
        let (file, temporary) = store.temporary("ingest")?;
        let algorithm = expected.map_or(Algorithm::Sha256, |digest| digest.algorithm());
        let hasher = Hasher::new(algorithm);
        Ok(Self { store: store.clone(), file, temporary, hasher, written: 0, expected, size })
    }

    /// Returns the number of bytes written so far.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Verifies the data and stores it durably under its digest. Returns the digest and size.
    pub fn commit(self) -> Result<(Digest, u64), StoreError> {
        let digest = self.hasher.clone().finish();
        if let Some(size) = self.size
            && size != self.written
        {
            let name = self.expected.map_or_else(|| digest.to_string(), |digest| digest.to_string());
            return Err(StoreError::Size { name, expected: size, actual: self.written, at_least: false });
        }
        if let Some(expected) = &self.expected
            && *expected != digest
        {
            return Err(StoreError::Mismatch { expected: expected.to_string(), actual: digest.to_string() });
        }
        self.store.hold(&digest)?;
        publish(&self.store, &self.file, &self.temporary, &digest)?;
        Ok((digest, self.written))
    }
}

impl Write for Ingest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let total = self.written + bytes.len() as u64;
        if self.size.is_some_and(|size| total > size) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("more than the expected {} bytes arrived", self.size.unwrap_or(0)),
            ));
        }
        self.store.check_reserve(bytes.len() as u64).map_err(io::Error::other)?;
        self.store.check_free(self.size.unwrap_or(total), bytes.len() as u64)?;
        self.file.write_all(bytes)?;
        if total / WRITEBACK_BYTES > self.written / WRITEBACK_BYTES {
            kernel::descriptor::start_writeback(self.file.as_fd());
        }
        self.hasher.update(bytes);
        self.written = total;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        // Ignore errors. Either `commit` already moved the temporary file into the store, or
        // garbage collection will remove it later.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

/// Moves the verified file `temporary` into place as the blob `digest`, unless that already exists.
pub(crate) fn publish(store: &Store, file: &File, temporary: &Path, digest: &Digest) -> Result<(), StoreError> {
    let blob = store.layout().blob_path(digest);
    if let Some((_, size)) = store.layout().find_blob(digest)?
        && file.metadata().is_ok_and(|metadata| metadata.len() == size)
    {
        return Ok(());
    }
    file.sync_all().map_err(StoreError::io("sync", temporary))?;
    rustix::fs::fchmod(file, rustix::fs::Mode::from_raw_mode(0o644))
        .map_err(StoreError::errno("change the mode of", temporary))?;
    let to = store.layout().blob_folder(digest.algorithm())?;
    let is_blob = || store.layout().verify_blob(digest).unwrap_or(false);
    move_verified(file, temporary, &to, &digest.hex(), is_blob).map_err(StoreError::io("move the blob to", &blob))?;
    rustix::fs::fsync(&to).map_err(StoreError::errno("sync the directory of", &blob))
}

/// Renames the path `from` to `name` in the directory `to`. Fails if `from` no longer refers to
/// `file`, the open file whose digest was verified.
///
/// Another process can store the same blob at the same time, so the destination may be a different
/// file after the rename. In that case `is_blob` is called to verify its digest, and the file is
/// deleted if it does not match.
fn move_verified(file: &File, from: &Path, to: &OwnedFd, name: &str, is_blob: impl FnOnce() -> bool) -> io::Result<()> {
    let own = rustix::fs::fstat(file)?;
    let is_own = |folder: &OwnedFd, name: &std::ffi::OsStr| {
        let found = sys::stat_at(folder, name)?;
        Ok::<_, io::Error>(found.is_some_and(|found| (found.st_dev, found.st_ino) == (own.st_dev, own.st_ino)))
    };
    let replaced = || io::Error::other("the temporary file was replaced after verification");
    let (Some(parent), Some(base)) = (from.parent(), from.file_name()) else { return Err(replaced()) };
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = rustix::fs::open(parent, flags, Mode::empty())?;
    if !is_own(&folder, base)? {
        return Err(replaced());
    }
    rustix::fs::renameat(&folder, base, to, name)?;
    if is_own(to, name.as_ref())? || is_blob() {
        return Ok(());
    }
    rustix::fs::unlinkat(to, name, AtFlags::empty())?;
    Err(replaced())
}

impl Store {
    /// Starts writing a blob. The digest `expected` and the `size` in bytes are verified if given.
    pub fn ingest(&self, expected: Option<Digest>, size: Option<u64>) -> Result<Ingest, StoreError> {
        Ingest::start(self, expected, size)
    }

    /// Stores `bytes` as a blob and returns its descriptor.
    pub fn put(&self, media_type: &str, bytes: &[u8]) -> Result<Descriptor, StoreError> {
        self.put_as(media_type, bytes, Algorithm::Sha256)
    }

    /// Like [`Store::put`], with the given digest algorithm.
    pub fn put_as(&self, media_type: &str, bytes: &[u8], algorithm: Algorithm) -> Result<Descriptor, StoreError> {
        let digest = Digest::of(algorithm, bytes);
        self.hold(&digest)?;
        if !self.has(&digest)? {
            let mut ingest = self.ingest(Some(digest), Some(bytes.len() as u64))?;
            ingest.write_all(bytes).map_err(StoreError::io("write the blob", self.layout().blob_path(&digest)))?;
            ingest.commit()?;
        }
        Ok(Descriptor::new(media_type, digest, bytes.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::scratch;

    #[test]
    fn verified_content_becomes_a_blob_and_leaves_no_temporary_file() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"hello");
        let mut ingest = store.ingest(Some(digest), Some(5)).unwrap();
        ingest.write_all(b"hel").unwrap();
        assert!(!store.has(&digest).unwrap(), "the blob is not visible before it is verified");
        ingest.write_all(b"lo").unwrap();
        assert_eq!(ingest.commit().unwrap(), (digest, 5));
        assert_eq!(store.read_blob(&digest, 10).unwrap(), b"hello");
        assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
    }

    #[test]
    fn a_wrong_digest_or_size_stores_nothing() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"hello");
        let mut wrong = store.ingest(Some(digest), Some(5)).unwrap();
        wrong.write_all(b"jello").unwrap();
        assert!(matches!(wrong.commit(), Err(StoreError::Mismatch { .. })));
        let mut short = store.ingest(Some(digest), Some(5)).unwrap();
        short.write_all(b"hel").unwrap();
        assert!(matches!(short.commit(), Err(StoreError::Size { .. })));
        let mut long = store.ingest(Some(digest), Some(5)).unwrap();
        assert!(long.write_all(b"hello world").is_err());
        drop(long);
        assert!(!store.has(&digest).unwrap());
        assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
        assert_eq!(std::fs::read_dir(dir.path().join("blobs/sha256")).unwrap().count(), 0);
    }

    #[test]
    fn a_swapped_temporary_file_is_not_published() {
        let (dir, store) = scratch();
        let outside = dir.path().join("outside");
        let digest = Digest::sha256(b"hello");
        std::fs::write(&outside, "of the host").unwrap();
        for swap in [true, false] {
            let mut ingest = store.ingest(Some(digest), Some(5)).unwrap();
            ingest.write_all(b"hello").unwrap();
            let temporary = ingest.temporary.clone();
            std::fs::remove_file(&temporary).unwrap();
            if swap {
                std::os::unix::fs::symlink(&outside, &temporary).unwrap();
            } else {
                std::fs::write(&temporary, "jello").unwrap();
            }
            assert!(ingest.commit().is_err());
            assert!(!store.has(&digest).unwrap());
        }
        assert_eq!(std::fs::read_to_string(&outside).unwrap(), "of the host");
    }

    #[test]
    fn concurrent_writers_of_one_blob_all_succeed() {
        let (_dir, store) = scratch();
        for round in 0..100_u32 {
            let put = || store.put("a/b", &round.to_le_bytes()).unwrap();
            std::thread::scope(|scope| {
                let writers: Vec<_> = (0..4).map(|_| scope.spawn(put)).collect();
                for writer in writers {
                    let blob = writer.join().expect("no writer fails");
                    assert!(store.has(&blob.digest).unwrap(), "round {round}");
                }
            });
        }
    }

    #[test]
    fn both_algorithms_have_their_own_folder() {
        let (dir, store) = scratch();
        store.put_as("a/b", b"x", Algorithm::Sha512).unwrap();
        store.put("a/b", b"x").unwrap();
        assert_eq!(std::fs::read_dir(dir.path().join("blobs/sha512")).unwrap().count(), 1);
        assert_eq!(std::fs::read_dir(dir.path().join("blobs/sha256")).unwrap().count(), 1);
    }
}

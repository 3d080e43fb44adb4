//! Keeps the images of projects out of the last bytes and inodes of a disk. A node charges images
//! to no project, so it would stop other projects for the lack of space.

use super::{Store, StoreError};
use rustix::fs::StatVfs;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The reserve is a tenth of a disk, up to this size. Half of it lasts a fast writer for seconds.
const BYTES_MAX: u64 = 8 << 30;
/// The inodes that ext4 has for [`BYTES_MAX`].
const INODES_MAX: u64 = 1 << 19;

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// Returns the reserved bytes and inodes of a disk.
pub fn of(disk: &StatVfs) -> [u64; 2] {
    [BYTES_MAX.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10), INODES_MAX.min(disk.f_files / 10)]
}

/// Returns the number of writes that this process has refused for the lack of space.
pub fn refusals() -> u64 {
    REFUSALS.load(Ordering::Relaxed)
}

pub(super) fn count_refusal() {
    REFUSALS.fetch_add(1, Ordering::Relaxed);
}

/// Fails if `length` more bytes would take the reserve of the disk that has `path`.
pub fn check(path: &Path, length: u64) -> io::Result<()> {
    check_disk(&rustix::fs::statvfs(path)?, length)
}

/// Fails if `length` more bytes would take the reserve of `disk`.
pub fn check_disk(disk: &StatVfs, length: u64) -> io::Result<()> {
    if fits(disk, length) {
        return Ok(());
    }
    count_refusal();
    let message = "the disk is nearly full, and projects cannot use its reserve; \
                   remove services or volumes, or ask an operator to free space";
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

fn fits(disk: &StatVfs, length: u64) -> bool {
    let [bytes, inodes] = of(disk);
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    // Some FUSE file systems report no size.
    disk.f_blocks == 0 || (free >= bytes.saturating_add(length) && disk.f_favail >= inodes)
}

impl Store {
    /// Sets whether this handle and those made from it refuse to write into the disk's reserve.
    #[must_use]
    pub fn keeping_reserve(self, keeps_reserve: bool) -> Self {
        Self { keeps_reserve, ..self }
    }

    /// Fails if this handle may not write `length` more bytes.
    pub(super) fn check_reserve(&self, length: u64) -> Result<(), StoreError> {
        let failed = |source| StoreError::Io { step: "write to", path: self.path().to_owned(), source };
        if self.keeps_reserve { check(self.path(), length).map_err(failed) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_leaves_a_tenth_of_the_bytes_and_inodes() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        [disk.f_frsize, disk.f_blocks, disk.f_bavail, disk.f_files, disk.f_favail] = [1, 1000, 150, 100, 10];
        assert!(fits(&disk, 50));
        assert!(!fits(&disk, 51));
        disk.f_favail = 9;
        assert!(!fits(&disk, 0));
    }

    #[test]
    fn only_the_handles_of_projects_keep_the_reserve() {
        let (_dir, store) = crate::store::testing::scratch();
        assert!(store.ingest(None, Some(1 << 60)).is_ok());
        assert!(store.keeping_reserve(true).leased().ingest(None, Some(1 << 60)).is_err());
        assert!(refusals() > 0);
    }
}

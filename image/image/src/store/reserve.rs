//! Keeps the images of projects out of the last bytes and inodes of a disk, for whose lack a node
//! would stop other projects. One project's images get half of what everything else leaves.

use super::{Store, StoreError};
use oci::Digest;
use rustix::fs::StatVfs;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The reserve is a tenth of a disk, up to this size. Half of it lasts a fast writer for seconds.
const BYTES_MAX: u64 = 8 << 30;
/// The inodes that ext4 has for [`BYTES_MAX`].
const INODES_MAX: u64 = 1 << 19;
/// The space that layers leave free, also those of operators.
pub(super) const FREE_BYTES_MIN: u64 = 64 << 20;
/// Blobs up to this size may use [`FREE_BYTES_MIN`], so that manifests and configs still arrive.
const SMALL_BYTES_MAX: u64 = 1 << 20;

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// The share of one project in one operation.
#[derive(Debug)]
pub(super) struct Share {
    /// The manifests and indexes of the images that count for the project.
    targets: BTreeSet<Digest>,
    /// The result of [`floor`] before the first write.
    floor: OnceLock<[u64; 2]>,
    /// A hash of the project's name.
    tag: u64,
    unwanted: Option<Arc<AtomicBool>>,
}

thread_local! {
    /// The flag of the [`cancellable`] work on this thread.
    static UNWANTED: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

/// Runs `work`. The handles that it gets from [`Store::within_share`] stop reading layers once
/// `unwanted` is set.
pub fn cancellable<T>(unwanted: Arc<AtomicBool>, work: impl FnOnce() -> T) -> T {
    /// Restores the outer flag after a panic too, because the thread then does other work.
    struct Scope(Option<Arc<AtomicBool>>);
    impl Drop for Scope {
        fn drop(&mut self) {
            UNWANTED.set(self.0.take());
        }
    }
    let _scope = Scope(UNWANTED.replace(Some(unwanted)));
    work()
}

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

/// Like [`check`] for optional data, whose refusal is no sign of a full disk and is not counted.
pub(crate) fn has_space(path: &Path, length: u64) -> io::Result<bool> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(fits(&disk, of(&disk), length))
}

/// Fails if `length` more bytes would take the reserve of `disk`.
pub fn check_disk(disk: &StatVfs, length: u64) -> io::Result<()> {
    if fits(disk, of(disk), length) {
        return Ok(());
    }
    count_refusal();
    let message = "the disk is nearly full, and projects cannot use its reserve; \
                   remove services or volumes, or ask an operator to free space";
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// Returns the free bytes and inodes at which images that now take `held` would take as much as is
/// left above the reserve.
fn floor(disk: &StatVfs, held: [u64; 2]) -> [u64; 2] {
    let [bytes, inodes] = of(disk);
    let half = |reserve: u64, free: u64, held: u64| reserve.saturating_add(free.saturating_sub(reserve).midpoint(held));
    // btrfs reports no inodes.
    let inodes = if disk.f_files == 0 { 0 } else { half(inodes, disk.f_favail, held[1]) };
    [half(bytes, disk.f_bavail.saturating_mul(disk.f_frsize), held[0]), inodes]
}

fn fits(disk: &StatVfs, [bytes, inodes]: [u64; 2], length: u64) -> bool {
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

    /// Returns a handle that keeps the reserve, and writes only while the images `targets` and its
    /// own data take less than is left above the reserve. It unpacks layers within `memory`.
    #[must_use]
    pub fn within_share(self, project: &str, targets: BTreeSet<Digest>, memory: kernel::memory::MemoryShare) -> Self {
        let tag = text::hash::fnv64(project.bytes());
        let share = Share { targets, floor: OnceLock::new(), tag, unwanted: UNWANTED.with_borrow(Clone::clone) };
        Self { keeps_reserve: true, share: Some(Arc::new(share)), memory, ..self }
    }

    /// Returns a part of a file's name that tells projects apart. It is empty for other handles.
    pub(super) fn project_tag(&self) -> String {
        self.share.as_ref().map(|share| format!("-{:016x}", share.tag)).unwrap_or_default()
    }

    /// Fails if the [`cancellable`] work of this handle is no longer wanted.
    pub(super) fn check_wanted(&self) -> io::Result<()> {
        match self.share.as_ref().and_then(|share| share.unwanted.as_ref()) {
            Some(unwanted) if unwanted.load(Ordering::Relaxed) => Err(io::Error::other("no replica needs it any more")),
            _ => Ok(()),
        }
    }

    /// Fails if `length` more bytes of a blob of `size` would leave less than [`FREE_BYTES_MIN`].
    pub(crate) fn check_free(&self, size: u64, length: u64) -> io::Result<()> {
        if size <= SMALL_BYTES_MAX || fits(&rustix::fs::statvfs(self.path())?, [FREE_BYTES_MIN, 0], length) {
            return Ok(());
        }
        count_refusal();
        Err(rustix::io::Errno::NOSPC.into())
    }

    /// Fails if this handle may not write `length` more bytes.
    pub fn check_reserve(&self, length: u64) -> Result<(), StoreError> {
        if !self.keeps_reserve {
            return Ok(());
        }
        let failed = |source| StoreError::Io { step: "write to", path: self.path().to_owned(), source };
        let disk = rustix::fs::statvfs(self.path()).map_err(|errno| failed(errno.into()))?;
        check_disk(&disk, length).map_err(failed)?;
        let Some(share) = &self.share else { return Ok(()) };
        let limit = match share.floor.get() {
            Some(limit) => *limit,
            None => {
                let held = self.space_of(&share.targets)?;
                *share.floor.get_or_init(|| floor(&disk, held))
            }
        };
        if fits(&disk, limit, length) {
            return Ok(());
        }
        count_refusal();
        let message = "the project's images would exceed their share of this node's disk; \
                       remove services, or ask an operator to prune images or free space";
        Err(failed(io::Error::new(io::ErrorKind::StorageFull, message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_leaves_a_tenth_of_the_bytes_and_inodes() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        [disk.f_frsize, disk.f_blocks, disk.f_bavail, disk.f_files, disk.f_favail] = [1, 1000, 150, 100, 10];
        assert!(fits(&disk, of(&disk), 50));
        assert!(!fits(&disk, of(&disk), 51));
        disk.f_favail = 9;
        assert!(!fits(&disk, of(&disk), 0));
    }

    #[test]
    fn the_images_of_a_project_get_half_of_what_the_rest_leaves() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        [disk.f_frsize, disk.f_blocks, disk.f_bavail, disk.f_files, disk.f_favail] = [1, 1000, 700, 100, 50];
        let admits = |disk: &StatVfs, held, length| fits(disk, floor(disk, held), length);
        assert!(admits(&disk, [0, 0], 300) && !admits(&disk, [0, 0], 301));
        assert!(admits(&disk, [400, 40], 100) && !admits(&disk, [400, 40], 101));
        assert!(!admits(&disk, [0, 42], 0));
        [disk.f_files, disk.f_favail] = [0, 0];
        assert!(admits(&disk, [0, 42], 0));
    }

    #[test]
    fn only_the_handles_of_projects_keep_the_reserve() {
        let (_dir, store) = crate::store::testing::scratch();
        assert!(store.ingest(None, Some(1 << 60)).is_ok());
        assert!(store.keeping_reserve(true).leased().ingest(None, Some(1 << 60)).is_err());
        assert!(refusals() > 0);
    }
}

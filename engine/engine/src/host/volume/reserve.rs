//! Keeps imports and restores from taking the last bytes and inodes of a disk.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// The bytes that stay for the containers, or a twentieth of a small disk.
const RESERVE_BYTES: u64 = 256 << 20;
/// The inodes that ext4 has for [`RESERVE_BYTES`].
const RESERVE_INODES: u64 = 16_384;
/// The most input between two checks, because other programs write too.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;
/// The least input between two checks: one header of a tar.
const UNCHECKED_BYTES_MIN: u64 = 512;

/// Fails if `length` more bytes would take the reserve of the disk that has `file`. Returns the
/// spare blocks or inodes, whichever are fewer.
pub fn check_reserve(file: impl AsFd, length: u64) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(file)?;
    // btrfs reports no inodes, and some FUSE file systems no size.
    let spare = |free: u64, total: u64, reserve: u64| match total {
        0 => u64::MAX,
        _ => free.saturating_sub(reserve.min(total / 20)),
    };
    let [free, size] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    let bytes = spare(free, size, RESERVE_BYTES);
    let inodes = spare(disk.f_favail, disk.f_files, RESERVE_INODES);
    if bytes <= length || inodes == 0 {
        let resource = if inodes == 0 { "inodes" } else { "space" };
        let message = format!("this host's disk is nearly full; free {resource} for a whole copy of the volume");
        return Err(io::Error::other(message));
    }
    Ok(inodes.min(bytes / disk.f_frsize.max(1)))
}

/// Returns true if a volume with these labels belongs to a project.
pub fn is_of_project(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(container::overlay::PROJECT_ID_LABEL)
}

/// Fails if `length` more bytes of a project in `folder` would take a node's larger reserve.
pub fn check_project_reserve(folder: &Path, length: u64) -> io::Result<()> {
    image::store::reserve::check(folder, length)
}

/// A reader that fails once the disk which receives its data has only the reserve left.
#[derive(Debug)]
pub struct ReserveGuard<R> {
    inner: R,
    disk: OwnedFd,
    /// The bytes that may be read before the next check.
    allowed: usize,
    is_confined: bool,
}

impl<R> ReserveGuard<R> {
    /// `disk` is any file or directory on the disk.
    pub fn new(inner: R, disk: OwnedFd) -> Self {
        Self { inner, disk, allowed: 0, is_confined: false }
    }

    /// Sets whether the data is a project's, which must leave a node's larger reserve.
    #[must_use]
    pub fn confined(self, is_confined: bool) -> Self {
        Self { is_confined, ..self }
    }
}

impl<R: Read> Read for ReserveGuard<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.is_confined {
            image::store::reserve::check_disk(&rustix::fs::fstatvfs(&self.disk)?, 0)?;
        }
        if self.allowed == 0 {
            // One byte of an archive can cost a block or an inode.
            let spare = check_reserve(&self.disk, 0)?.clamp(UNCHECKED_BYTES_MIN, UNCHECKED_BYTES_MAX);
            self.allowed = usize::try_from(spare).map_err(io::Error::other)?;
        }
        let length = out.len().min(self.allowed);
        let count = self.inner.read(&mut out[..length])?;
        self.allowed -= count;
        Ok(count)
    }
}

//! The folder that holds the files of a moment, and the copying into it.

use crate::error::Error;
use crate::tree::{Tree, next_data};
use rustix::fs::{self, FallocateFlags, FlockOperation, Mode, OFlags};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The start of a staging folder's name.
const PREFIX: &str = ".capture-";
/// The unit of comparing and writing. Two blocks fit into a processor's cache.
const BLOCK_BYTES: usize = 128 << 10;
/// Staging leaves this much of the disk to the containers, or a twentieth of a small disk.
const RESERVE_BYTES: u64 = 256 << 20;
/// The free space is checked each time that this much has been written.
const CHECK_EVERY_BYTES: u64 = 2 << 20;
/// A sweep can remove a new folder before it is locked, but hardly several times in a row.
const CREATE_ATTEMPTS: usize = 4;

/// A locked folder of numbered files. It is created on first use and removed on drop.
#[derive(Debug)]
pub(crate) struct Staging {
    parent: PathBuf,
    path: PathBuf,
    lock: Option<File>,
    files: u64,
}

impl Staging {
    pub(crate) fn new(parent: &Path) -> Self {
        Self { parent: parent.to_owned(), path: parent.to_owned(), lock: None, files: 0 }
    }

    pub(crate) fn path(&self, number: u64) -> PathBuf {
        self.path.join(number.to_string())
    }

    /// Creates an empty file and returns it with its number.
    pub(crate) fn create(&mut self) -> Result<(u64, File), Error> {
        if self.lock.is_none() {
            let (path, lock) = create_locked(&self.parent).map_err(|source| self.failed(source))?;
            (self.path, self.lock) = (path, Some(lock));
        }
        self.files += 1;
        Ok((self.files, self.open(self.files)?))
    }

    pub(crate) fn open(&self, number: u64) -> Result<File, Error> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(self.path(number));
        file.map_err(|source| self.failed(source))
    }

    pub(crate) fn failed(&self, source: io::Error) -> Error {
        if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Error::Full { path: self.parent.clone() };
        }
        Error::io("stage changed files in", &self.parent, source)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.lock.is_some() {
            // The next sweep removes what stays.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

fn create_locked(parent: &Path) -> io::Result<(PathBuf, File)> {
    std::fs::create_dir_all(parent)?;
    for _ in 0..CREATE_ATTEMPTS {
        let path = parent.join(format!("{PREFIX}{}", kernel::random::new_id()));
        DirBuilder::new().mode(0o700).create(&path)?;
        if let Some(lock) = try_lock(&path).filter(|_| path.exists()) {
            return Ok((path, lock));
        }
    }
    Err(io::Error::other("the new folder cannot be locked"))
}

fn try_lock(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|folder| fs::flock(folder, FlockOperation::NonBlockingLockExclusive).is_ok())
}

/// Removes the staging folders that killed processes left in `parent`.
pub fn sweep(parent: &Path) {
    for found in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        if found.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && let Some(_lock) = try_lock(&found.path())
            && let Err(error) = std::fs::remove_dir_all(found.path())
        {
            tracing::warn!("failed to remove {}: {error}", found.path().display());
        }
    }
}

/// Returns true if the files of `tree` can be staged in `staging` by reflinks, which need neither
/// time nor space. A first pass over the live tree is then unnecessary.
pub fn has_reflinks(tree: &Tree, staging: &Path) -> bool {
    let temporary = || fs::open(staging, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    let device = |path| std::fs::metadata(path).map(|found| found.dev()).ok();
    device(tree.path()) == device(staging) && temporary().and_then(|to| fs::ioctl_ficlone(to, temporary()?)).is_ok()
}

/// The side on which a copy failed.
pub(crate) enum CopyError {
    Read(io::Error),
    Write(io::Error),
    Stopped(Error),
}

/// Makes staged files equal to their sources.
pub(crate) struct Copier {
    ours: Vec<u8>,
    theirs: Vec<u8>,
    unchecked: u64,
}

impl Copier {
    pub(crate) fn new() -> Self {
        Self { ours: vec![0; BLOCK_BYTES], theirs: vec![0; BLOCK_BYTES], unchecked: CHECK_EVERY_BYTES }
    }

    /// Makes `to` equal to the first `size` bytes of `from`, holes included. Writes only the
    /// blocks that differ.
    pub(crate) fn update(
        &mut self,
        from: &File,
        to: &File,
        size: u64,
        check: &dyn Fn() -> Result<(), Error>,
    ) -> Result<(), CopyError> {
        let old_size = to.metadata().map_err(CopyError::Write)?.len().min(size);
        to.set_len(size).map_err(CopyError::Write)?;
        let mut offset = 0;
        while offset < size {
            let data = next_data(from, offset).map_err(CopyError::Read)?.unwrap_or(size..size);
            let start = data.start.min(size);
            let end = data.end.min(size);
            // Where holes cannot be punched, comparing writes the zeros.
            if offset < start && (offset >= old_size || punch(to, offset, start - offset)) {
                offset = start;
            }
            while offset < end {
                check().map_err(CopyError::Stopped)?;
                let length = usize::try_from(end - offset).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
                match from.read_exact_at(&mut self.theirs[..length], offset) {
                    // The file has shrunk, so its stamp has changed too.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                    other => other.map_err(CopyError::Read)?,
                }
                self.store(to, offset, length, offset < old_size).map_err(CopyError::Write)?;
                offset += length as u64;
            }
        }
        Ok(())
    }

    fn store(&mut self, to: &File, offset: u64, length: usize, may_be_equal: bool) -> io::Result<()> {
        if may_be_equal {
            to.read_exact_at(&mut self.ours[..length], offset)?;
            if self.ours[..length] == self.theirs[..length] {
                return Ok(());
            }
        }
        self.unchecked += length.max(4096) as u64;
        if self.unchecked >= CHECK_EVERY_BYTES {
            self.unchecked = 0;
            let disk = fs::fstatvfs(to)?;
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            if bytes(disk.f_bavail) < RESERVE_BYTES.min(bytes(disk.f_blocks) / 20) {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        to.write_all_at(&self.theirs[..length], offset)
    }
}

fn punch(file: &File, offset: u64, length: u64) -> bool {
    fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length).is_ok()
}

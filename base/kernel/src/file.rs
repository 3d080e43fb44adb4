//! Atomic file replacement. Readers see either the old contents or the new contents.
//!
//! The new content is written to a [`Draft`], a hidden file in the same folder, which is then
//! renamed over the old file. The file and its folder are synced, unless the caller gives a reason
//! of the type [`Unsynced`].

mod json;
mod lock;

pub use json::{DOCUMENT_BYTES_MAX, FileError, load, read, save, save_unsynced, sync};
pub use lock::{flock, is_locked, lock_byte, open_lock, try_lock, try_lock_byte};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// The reason why a replacement need not survive a power failure. Unless a variant says otherwise,
/// a power failure can then leave an empty file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsynced {
    /// The content is about running processes, and means nothing after a reboot.
    UntilReboot,
    /// The loss only costs repeated work, or a few samples or log lines.
    Dispensable,
    /// The file is deleted soon. This also avoids the write that ext4 and btrfs start when a rename
    /// replaces a file.
    ShortLived,
    /// The old content is valid too. The new content is synced, so one of the two stays whole.
    OldSuffices,
    /// The caller syncs the folder next. The new content is synced.
    FolderFollows,
}

/// Name prefix of the temporary files used for atomic replacement.
const DRAFT: &str = ".new";

/// Returns true if `name` is the name of a temporary file created by [`Draft`]. Callers use this to
/// recognize files that a crashed process left behind.
#[must_use]
pub fn is_draft(name: &str) -> bool {
    name.strip_prefix(DRAFT).is_some_and(|rest| rest.starts_with('-'))
}

/// A temporary file that will replace a target file. It is deleted if dropped before that.
#[derive(Debug)]
pub struct Draft {
    /// The file to write to.
    pub file: File,
    path: PathBuf,
    target: PathBuf,
    is_placed: bool,
}

impl Draft {
    /// Creates an empty temporary file in the same directory as `target`.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    pub fn new(target: &Path) -> io::Result<Self> {
        Self::with_mode(target, 0o666)
    }

    /// Creates an empty temporary file next to `target` with mode 0600. Use it for keys and other
    /// secrets.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    pub fn private(target: &Path) -> io::Result<Self> {
        Self::with_mode(target, 0o600)
    }

    fn with_mode(target: &Path, mode: u32) -> io::Result<Self> {
        // Give the temporary file a short generated name, because one derived from the target's
        // name could exceed the file name limit. Open it with `create_new`, so that a symlink
        // planted at that path is not followed.
        let path = target.with_file_name(unique_name(DRAFT));
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(&path)?;
        Ok(Self { file, path, target: target.to_owned(), is_placed: false })
    }

    /// Returns the path of the temporary file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Renames the temporary file to the target path, replacing any existing file. The new file
    /// survives a power failure.
    ///
    /// # Errors
    /// Fails if syncing or renaming fails. The old file is then intact, unless only the final
    /// directory sync failed.
    pub fn place(self) -> io::Result<()> {
        let parent = folder(&self.target).to_owned();
        self.place_unsynced(Unsynced::FolderFollows)?;
        sync_folder(&parent)
    }

    /// Like [`Self::place`], but leaves out the syncs that `reason` makes needless.
    ///
    /// # Errors
    /// Fails if syncing or renaming fails. The old file is then intact.
    pub fn place_unsynced(mut self, reason: Unsynced) -> io::Result<()> {
        let exchange = || renameat2(AT_FDCWD, &self.path, AT_FDCWD, &self.target, RenameFlags::RENAME_EXCHANGE);
        match reason {
            // After the exchange, the draft's name holds the old file, which `drop` deletes.
            Unsynced::ShortLived if exchange().is_ok() => return Ok(()),
            Unsynced::ShortLived | Unsynced::UntilReboot | Unsynced::Dispensable => {}
            Unsynced::OldSuffices | Unsynced::FolderFollows => self.file.sync_all()?,
        }
        std::fs::rename(&self.path, &self.target)?;
        self.is_placed = true;
        Ok(())
    }

    fn filled(mut self, bytes: &[u8]) -> io::Result<Self> {
        self.file.write_all(bytes)?;
        Ok(self)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_placed {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Atomically and durably replaces a file's contents with `bytes`.
///
/// # Errors
/// Fails if [`Draft::new`], the write or [`Draft::place`] fails.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    Draft::new(path)?.filled(bytes)?.place()
}

/// Like [`replace`], but makes the file readable only by its owner.
///
/// # Errors
/// See [`replace`].
pub fn replace_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    Draft::private(path)?.filled(bytes)?.place()
}

/// Like [`replace`], but a power failure may undo it.
///
/// # Errors
/// See [`replace`].
pub fn replace_unsynced(path: &Path, bytes: &[u8], reason: Unsynced) -> io::Result<()> {
    Draft::new(path)?.filled(bytes)?.place_unsynced(reason)
}

/// Like [`replace_private`], but a power failure may undo it.
///
/// # Errors
/// See [`replace`].
pub fn replace_private_unsynced(path: &Path, bytes: &[u8], reason: Unsynced) -> io::Result<()> {
    Draft::private(path)?.filled(bytes)?.place_unsynced(reason)
}

/// Returns true if `error` says that the disk or the user's quota is full.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Syncs a directory's entries to disk.
///
/// # Errors
/// The folder cannot be opened or flushed.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns a unique file name built from `prefix`, the PID, the time and a counter.
///
/// The time distinguishes processes that have the same PID in different containers and share a
/// directory.
pub fn unique_name(prefix: &str) -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
    format!("{prefix}-{}-{nanos:x}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Returns the folder of a file; `.` for a bare name.
fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Returns the total size of the regular files under `folder`, in bytes, down to 256 levels.
pub fn folder_bytes(folder: &Path) -> u64 {
    let mut sum = 0;
    walk(folder, |found| {
        sum += if found.is_file() { found.len() } else { 0 };
        true
    });
    sum
}

/// Passes the entries under `folder` to `visit`, until that returns false. Returns true if it has
/// seen them all.
pub fn walk(folder: &Path, mut visit: impl FnMut(&std::fs::Metadata) -> bool) -> bool {
    /// Each level keeps a directory open. A list of pending paths would grow with the tree.
    const DEPTH_MAX: usize = 256;
    let mut open = Vec::from_iter(std::fs::read_dir(folder));
    let mut is_whole = !open.is_empty();
    while let Some(entries) = open.last_mut() {
        let Some(entry) = entries.find_map(Result::ok) else {
            open.pop();
            continue;
        };
        let Ok(found) = entry.metadata() else { continue };
        if !visit(&found) {
            return false;
        }
        if found.is_dir() {
            let inner = std::fs::read_dir(entry.path()).ok().filter(|_| open.len() < DEPTH_MAX);
            is_whole &= inner.is_some();
            open.extend(inner);
        }
    }
    is_whole
}

/// Turns "not found" into `None`.
pub fn absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns true if `error` proves that nothing exists at a path, which may come from a user. After
/// any other error, such as `EIO` or `EMFILE`, the file may well exist.
pub fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::InvalidInput)
        || error.raw_os_error() == Some(nix::errno::Errno::ENAMETOOLONG as i32)
}

/// Removes a file. Succeeds if it does not exist.
pub fn remove(path: &Path) -> io::Result<()> {
    absent(std::fs::remove_file(path)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_file_is_replaced_and_no_draft_stays() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("state.json");
        let reasons = [Unsynced::ShortLived, Unsynced::Dispensable, Unsynced::OldSuffices, Unsynced::ShortLived];
        for (at, reason) in reasons.into_iter().enumerate() {
            let text = at.to_string();
            replace_unsynced(&path, text.as_bytes(), reason).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_dropped_draft_leaves_the_old_file() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("state.json");
        std::fs::write(&path, "old").unwrap();
        let mut draft = Draft::new(&path).unwrap();
        draft.file.write_all(b"half").unwrap();
        drop(draft);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_secret_is_readable_by_its_owner_alone() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("key");
        std::fs::write(&path, "old").unwrap();
        replace_private(&path, b"secret").unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn folder_of_a_bare_name_is_the_current_directory() {
        assert_eq!(folder(Path::new("state.json")), Path::new("."));
        assert_eq!(folder(Path::new("/a/b")), Path::new("/a"));
    }
}

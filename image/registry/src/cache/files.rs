//! The directory of the pull-through cache, which stays below a size limit.
//!
//! ```text
//! version    "1"; locked by the process that uses the cache
//! HEX        an entry, named by the SHA-256 of its key
//! .NAME      an entry that is being written
//! ```
//!
//! Entries that were not used for the longest time are removed first.

use kernel::file::{absent, unique_name};
use kernel::sync::locked;
use oci::Digest;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime};

const VERSION: &str = "1";
/// Each entry counts as a multiple of this size, which also bounds their number.
const BLOCK_BYTES: u64 = 4096;

/// The name of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Key(String);

impl Key {
    pub(super) fn of(parts: &[&str]) -> Self {
        Self(Digest::sha256(parts.join("\0").as_bytes()).hex())
    }
}

#[derive(Debug)]
struct Entry {
    bytes: u64,
    used: SystemTime,
    /// The time at which the origin last confirmed the content to this process.
    checked: Option<Instant>,
}

#[derive(Debug, Default)]
struct Index {
    entries: HashMap<Key, Entry>,
    /// The size of all entries and drafts.
    bytes: u64,
    /// The size of all drafts.
    reserved: u64,
}

#[derive(Debug)]
pub(super) struct Files {
    folder: PathBuf,
    bytes_max: u64,
    index: Mutex<Index>,
    _lock: File,
}

fn blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).max(1).saturating_mul(BLOCK_BYTES)
}

impl Files {
    /// Opens the directory, and removes the drafts of a killed process.
    pub(super) fn open(folder: &Path, bytes_max: u64) -> io::Result<Arc<Self>> {
        std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700).create(folder)?;
        let mut lock = File::options().create(true).read(true).append(true).open(folder.join("version"))?;
        lock.try_lock().map_err(|_| io::Error::other("another registry uses it"))?;
        match io::read_to_string(&lock)?.as_str() {
            "" => lock.write_all(VERSION.as_bytes())?,
            VERSION => {}
            _ => return Err(io::Error::other("a newer shoal wrote it: remove the directory")),
        }
        let mut index = Index::default();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                fs::remove_file(entry.path())?;
            } else if name != "version" {
                let metadata = entry.metadata()?;
                let bytes = blocks(metadata.len());
                index.bytes += bytes;
                index.entries.insert(Key(name), Entry { bytes, used: metadata.modified()?, checked: None });
            }
        }
        let files = Self { folder: folder.to_owned(), bytes_max, index: Mutex::new(index), _lock: lock };
        files.evict(&mut locked(&files.index));
        Ok(Arc::new(files))
    }

    /// Opens an entry and marks it as used.
    pub(super) fn get(&self, key: &Key) -> io::Result<Option<File>> {
        let Some(file) = absent(File::open(self.folder.join(&key.0)))? else { return Ok(None) };
        let now = SystemTime::now();
        locked(&self.index).entries.entry(key.clone()).and_modify(|entry| entry.used = now);
        let _ = file.set_modified(now);
        Ok(Some(file))
    }

    /// Reads an entry that [`Files::put`] has written.
    pub(super) fn read(&self, key: &Key) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = self.get(key)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    pub(super) fn put(self: &Arc<Self>, key: &Key, bytes: &[u8]) -> io::Result<()> {
        let draft = self.draft(bytes.len() as u64)?;
        (&*draft.file).write_all(bytes)?;
        draft.place(key)
    }

    pub(super) fn remove(&self, key: &Key) {
        self.remove_from(&mut locked(&self.index), key);
    }

    fn remove_from(&self, index: &mut Index, key: &Key) {
        let _ = fs::remove_file(self.folder.join(&key.0));
        index.bytes -= index.entries.remove(key).map_or(0, |entry| entry.bytes);
    }

    pub(super) fn checked(&self, key: &Key) -> Option<Instant> {
        locked(&self.index).entries.get(key)?.checked
    }

    pub(super) fn confirm(&self, key: &Key) {
        locked(&self.index).entries.entry(key.clone()).and_modify(|entry| entry.checked = Some(Instant::now()));
    }

    /// Reserves space for a new entry. Fails if it does not fit beside the other drafts.
    pub(super) fn draft(self: &Arc<Self>, size: u64) -> io::Result<Draft> {
        let bytes = blocks(size);
        let path = self.folder.join(format!(".{}", unique_name("draft")));
        let mut index = locked(&self.index);
        if index.reserved.saturating_add(bytes) > self.bytes_max {
            return Err(io::Error::other(format!("{size} bytes do not fit into the cache: raise its size")));
        }
        let file = Arc::new(File::options().create_new(true).read(true).write(true).open(&path)?);
        index.reserved += bytes;
        index.bytes += bytes;
        self.evict(&mut index);
        Ok(Draft { files: Arc::clone(self), path, bytes, file })
    }

    /// If the limit is exceeded, frees a twentieth more, so that not each new entry needs a sort.
    fn evict(&self, index: &mut Index) {
        if index.bytes <= self.bytes_max {
            return;
        }
        let mut oldest: Vec<_> = index.entries.iter().map(|(key, entry)| (entry.used, key.clone())).collect();
        oldest.sort_by_key(|(used, _)| *used);
        for (_, key) in oldest {
            if index.bytes <= self.bytes_max - self.bytes_max / 20 {
                break;
            }
            self.remove_from(index, &key);
        }
    }
}

/// An entry that is being written. Dropping it frees its space.
#[derive(Debug)]
pub(super) struct Draft {
    files: Arc<Files>,
    path: PathBuf,
    bytes: u64,
    pub(super) file: Arc<File>,
}

impl Draft {
    /// Makes the content visible under `key`.
    pub(super) fn place(mut self, key: &Key) -> io::Result<()> {
        tokio::task::block_in_place(|| self.file.sync_all())?;
        let mut index = locked(&self.files.index);
        fs::rename(&self.path, self.files.folder.join(&key.0))?;
        let entry = Entry { bytes: std::mem::take(&mut self.bytes), used: SystemTime::now(), checked: None };
        index.reserved -= entry.bytes;
        index.bytes -= index.entries.insert(key.clone(), entry).map_or(0, |old| old.bytes);
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
        let mut index = locked(&self.files.index);
        index.reserved -= self.bytes;
        index.bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_go_and_drafts_count() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::open(folder.path(), 3 * BLOCK_BYTES + 1000).unwrap();
        assert!(Files::open(folder.path(), 1).is_err(), "it is locked");
        let keys = ["a", "b", "c", "d"].map(|name| Key::of(&[name]));
        keys[..3].iter().for_each(|key| files.put(key, b"x").unwrap());
        files.get(&keys[0]).unwrap();
        files.put(&keys[3], b"x").unwrap();
        assert_eq!(keys.each_ref().map(|key| files.read(key).unwrap().is_some()), [true, false, true, true]);
        assert!(files.draft(u64::MAX).is_err() && files.read(&keys[0]).unwrap().is_some());
        let draft = files.draft(2 * BLOCK_BYTES).unwrap();
        assert!(files.draft(2 * BLOCK_BYTES).is_err());
        drop((draft, files));
        fs::write(folder.path().join(".left"), "x").unwrap();
        let files = Files::open(folder.path(), 3 * BLOCK_BYTES).unwrap();
        assert_eq!(locked(&files.index).bytes, BLOCK_BYTES);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }
}

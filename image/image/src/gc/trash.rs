//! The place to which the collector moves garbage, so that it can delete it without its lock.

use crate::store::{Store, StoreError, TemporaryDir, remove_tree, usage};
use kernel::file;
use std::io;
use std::path::{Path, PathBuf};

/// Garbage in `tmp/`. The next collection deletes any that is left there.
pub(super) struct Trash {
    /// `None` if the disk has no space for a directory. The garbage then lies in `tmp/` itself.
    dir: Option<TemporaryDir>,
    tmp: PathBuf,
    items: Vec<PathBuf>,
    freed_bytes: u64,
}

impl Trash {
    pub(super) fn new(store: &Store) -> Result<Self, StoreError> {
        let dir = match store.temporary_dir("trash") {
            Err(StoreError::NoSpace { .. }) => None,
            dir => Some(dir?),
        };
        Ok(Self { dir, tmp: store.path().join("tmp"), items: Vec::new(), freed_bytes: 0 })
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.as_ref().map_or(self.tmp.as_path(), TemporaryDir::path)
    }

    /// Moves `path` into the trash, and returns its new path.
    pub(super) fn take(&mut self, path: &Path) -> io::Result<PathBuf> {
        let target = self.path().join(file::unique_name("trash"));
        match std::fs::rename(path, &target) {
            // The directory cannot grow, so reuse its entries.
            Err(error) if file::is_full(&error) => {
                self.empty();
                std::fs::rename(path, &target)?;
            }
            renamed => renamed?,
        }
        self.items.push(target.clone());
        Ok(target)
    }

    /// Deletes the garbage, and returns the bytes that this trash has freed so far.
    pub(super) fn empty(&mut self) -> u64 {
        self.freed_bytes += usage::of(self.items.iter().cloned()).exclusive;
        for item in self.items.drain(..) {
            let _ = remove_tree(&item);
        }
        self.freed_bytes
    }
}

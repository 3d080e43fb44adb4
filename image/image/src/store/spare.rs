//! Disk space for the next `index.json`, so that images can be removed from a full disk.
//!
//! The space belongs to the file `index.spare`. A new index is written over that file in place,
//! because another program would take the blocks if they were freed first. The caller holds
//! `index.lock`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const SPARE: &str = "index.spare";
/// The growth of the index that the spare takes: the time of a tag, but no further entry.
pub(super) const SLACK_BYTES: u64 = 64;

/// Allocates space for an index of `bytes`, if the disk has it.
pub(super) fn reserve(store: &Path, bytes: u64) {
    let create = |name: &str| File::options().write(true).create(true).truncate(false).open(store.join(name));
    // The collector's lock file needs an inode.
    let _ = create("gc.turn");
    if let Ok(spare) = create(SPARE) {
        let _ = rustix::fs::fallocate(spare, rustix::fs::FallocateFlags::empty(), 0, bytes + SLACK_BYTES);
    }
}

/// Replaces `index.json` with `raw`, using the reserved space.
pub(super) fn write_index(store: &Path, raw: &[u8]) -> io::Result<()> {
    let path = store.join(SPARE);
    let mut spare = File::options().write(true).open(&path)?;
    spare.write_all(raw)?;
    spare.set_len(raw.len() as u64)?;
    spare.sync_all()?;
    fs::rename(&path, store.join("index.json"))?;
    kernel::file::sync_folder(store)
}

//! Reads and writes the files in the folder of hash indexes and manifests.
//!
//! A file is the BLAKE3 hash of the rest, a version byte, and a value encoded with postcard. These
//! files only save time: one that is missing, damaged or of another version counts as empty.

use kernel::file::{self, Unsynced};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

/// The version of the hash index and of the manifest.
const VERSION: u8 = 2;
/// The most files in the folder. Those that were written longest ago are removed first.
const FILES_MAX: usize = 256;
/// The most bytes in the folder: the indexes of about three million files.
const BYTES_MAX: u64 = 256 << 20;
/// The age at which a temporary file must be the remains of a killed build.
const DRAFT_AGE_MAX: Duration = Duration::from_secs(600);

pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (sum, rest) = bytes.split_first_chunk::<32>()?;
    let value = rest.strip_prefix(&[VERSION]).filter(|_| blake3::hash(rest) == *sum)?;
    postcard::from_bytes(value).ok()
}

pub(super) fn write(path: &Path, value: &impl Serialize) {
    if let Err(error) = try_write(path, value) {
        tracing::debug!(path = %path.display(), %error, "failed to save the hashes of a context");
    }
}

fn try_write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let rest = postcard::to_extend(value, vec![VERSION]).map_err(|error| io::Error::other(error.to_string()))?;
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    file::replace_unsynced(path, &[blake3::hash(&rest).as_bytes(), &rest[..]].concat(), Unsynced::Dispensable)?;
    trim(folder)
}

fn trim(folder: &Path) -> io::Result<()> {
    let describe = |item: io::Result<fs::DirEntry>| {
        let item = item.ok()?;
        let metadata = item.metadata().ok()?;
        Some((metadata.modified().ok()?.elapsed().unwrap_or_default(), metadata.len(), item))
    };
    let mut files: Vec<_> = fs::read_dir(folder)?.filter_map(describe).collect();
    files.sort_by_key(|(age, ..)| *age);
    let mut total = 0;
    for (count, (age, size, item)) in files.into_iter().enumerate() {
        total += size;
        let is_abandoned = age > DRAFT_AGE_MAX && file::is_draft(&item.file_name().to_string_lossy());
        if count >= FILES_MAX || total > BYTES_MAX || is_abandoned {
            // Another build may have removed it.
            let _ = fs::remove_file(item.path());
        }
    }
    Ok(())
}

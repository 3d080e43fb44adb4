//! Small JSON files and directory listings of the store.

use crate::store::{Store, StoreError};
use kernel::file::absent;
use oci::Digest;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Reads a JSON file. Returns `None` if it is missing or invalid, as it can be after a crash.
pub(crate) fn read_record<T: serde::de::DeserializeOwned>(path: &Path) -> Result<Option<T>, StoreError> {
    let raw = absent(std::fs::read(path)).map_err(StoreError::io("read", path))?;
    Ok(raw.and_then(|raw| serde_json::from_slice(&raw).ok()))
}

impl Store {
    /// Replaces a JSON file atomically, without syncing it.
    pub(crate) fn write_record(&self, path: &Path, record: &impl serde::Serialize) -> Result<(), StoreError> {
        let raw = serde_json::to_vec(record).expect("a record has only string keys");
        let (mut file, temporary) = self.temporary("record")?;
        file.write_all(&raw).and_then(|()| std::fs::rename(&temporary, path)).map_err(|error| {
            let _ = std::fs::remove_file(&temporary);
            StoreError::io("write", path)(error)
        })
    }
}

/// Splits a name in `layers/`, `ALG-HEX.SUFFIX`, into its digest and suffix.
pub(crate) fn layer_name(name: &str) -> Option<(Digest, &str)> {
    let (stem, suffix) = name.rsplit_once('.')?;
    Some((stem.replacen('-', ":", 1).parse().ok()?, suffix))
}

/// Lists the paths and names in a directory, sorted. A missing directory is empty.
pub(crate) fn names(dir: &Path) -> Result<Vec<(PathBuf, String)>, StoreError> {
    let mut names = Vec::new();
    let Some(entries) = absent(std::fs::read_dir(dir)).map_err(StoreError::io("read the directory", dir))? else {
        return Ok(names);
    };
    for entry in entries {
        let entry = entry.map_err(StoreError::io("read the directory", dir))?;
        names.push((entry.path(), entry.file_name().to_string_lossy().into_owned()));
    }
    names.sort();
    Ok(names)
}

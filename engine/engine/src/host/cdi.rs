//! Reads the host's CDI files and adds their devices to containers.

use crate::cdi::{CdiError, CdiFile, HostNode, Registry};
use container::DeviceRequest;
use kernel::file::{self, DOCUMENT_BYTES_MAX, FileError};
use oci::spec::Spec;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The environment variable that replaces [`FOLDERS`].
const FOLDERS_VARIABLE: &str = "SHOAL_CDI_DIRS";
/// The folders of CDI files, separated by colons. A later folder takes precedence.
const FOLDERS: &str = "/etc/cdi:/var/run/cdi";
/// Maximum number of files read from one folder, so that a start stays quick.
const FILES_MAX: usize = 256;

/// Reads all CDI files. Missing folders and invalid files are skipped.
#[must_use]
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    for folder in folders() {
        registry.add_folder(files_in(&folder));
    }
    registry
}

/// Returns the folders in which CDI files are looked up.
#[must_use]
pub fn folders() -> Vec<std::path::PathBuf> {
    let folders = std::env::var_os(FOLDERS_VARIABLE).filter(|list| !list.is_empty()).unwrap_or_else(|| FOLDERS.into());
    std::env::split_paths(&folders).collect()
}

/// Checks that this host's CDI files can meet `requests`.
pub(crate) fn check(requests: &[DeviceRequest]) -> Result<(), CdiError> {
    if requests.is_empty() { Ok(()) } else { registry().edits(requests).map(drop) }
}

/// Adds the requested devices to a runtime spec.
pub(crate) fn add_devices(requests: &[DeviceRequest], spec: &mut Spec) -> Result<(), CdiError> {
    if requests.is_empty() {
        return Ok(());
    }
    registry().edits(requests)?.into_iter().try_for_each(|edits| edits.apply(spec, &host_node))
}

fn files_in(folder: &Path) -> Vec<(PathBuf, Result<CdiFile, String>)> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => return vec![(folder.to_owned(), Err(error.to_string()))],
    };
    // Read regular files only, because opening a FIFO would block.
    let is_cdi = |path: &PathBuf| path.extension().is_some_and(|end| end == "json" || end == "yaml") && path.is_file();
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_cdi).collect();
    paths.sort();
    paths.into_iter().take(FILES_MAX).map(|path| (path.clone(), read(&path))).collect()
}

fn read(path: &Path) -> Result<CdiFile, String> {
    let bytes = file::read(path, DOCUMENT_BYTES_MAX).map_err(|error| match error {
        FileError::Io { source, .. } => source.to_string(),
        other => other.to_string(),
    })?;
    let text = String::from_utf8(bytes).map_err(|_| "it is not UTF-8")?;
    CdiFile::parse(&text, path.extension().is_some_and(|end| end == "json"))
}

fn host_node(path: &str) -> io::Result<HostNode> {
    let meta = fs::metadata(path)?;
    let kind = match meta.file_type() {
        kind if kind.is_char_device() => "c",
        kind if kind.is_block_device() => "b",
        kind if kind.is_fifo() => "p",
        _ => return Err(io::Error::other("it is not a device")),
    };
    let major = i64::from(libc::major(meta.rdev()));
    let minor = i64::from(libc::minor(meta.rdev()));
    Ok(HostNode { kind, major, minor, mode: meta.mode() & 0o7777 })
}

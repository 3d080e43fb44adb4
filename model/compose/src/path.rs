//! Resolves paths without looking at the file system.

use std::path::{Component, Path, PathBuf};

/// Maximum length of a path, as in Linux. A folder is copied into each path below it.
pub(crate) const BYTES_MAX: usize = 4_096;

/// Removes `.`, `..` and repeated or trailing slashes, as Go's `path.Clean` does.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut parts: Vec<Component<'_>> = Vec::new();
    for part in path.components() {
        match (part, parts.last()) {
            (Component::CurDir, _) | (Component::ParentDir, Some(Component::RootDir)) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    if parts.is_empty() { PathBuf::from(".") } else { parts.iter().collect() }
}

/// Returns `path` relative to `folder`. An absolute `path` is returned as it is.
pub(crate) fn join(folder: &Path, path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    if path.is_absolute() { path.to_owned() } else { clean(&folder.join(path)) }
}

/// Returns the folder that contains `file`.
pub(crate) fn parent(file: &Path) -> PathBuf {
    clean(file.parent().unwrap_or(file))
}

//! Builds the youki runtime from crates.io on request and caches it in the target directory.

use crate::shell::{self, Result};
use std::path::PathBuf;

/// Arguments for `cargo install`. Both cgroup versions and seccomp are enabled; the default build
/// does not work on cgroup v1.
const INSTALL: [&str; 8] =
    ["install", "youki", "--version", "0.7.0", "--locked", "--no-default-features", "--features", "v1,v2,seccomp"];

fn cache() -> PathBuf {
    shell::target().join("youki")
}

/// Builds youki unless it is cached. This takes several minutes.
pub(super) fn build() -> Result<()> {
    if cache().join("bin/youki").exists() {
        return Ok(());
    }
    shell::cargo(&INSTALL, &["--root".to_owned(), cache().to_string_lossy().into_owned()])
}

/// Returns the path of the cached binary, if it exists.
pub(super) fn built() -> Option<PathBuf> {
    Some(cache().join("bin/youki")).filter(|path| path.exists())
}

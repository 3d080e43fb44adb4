//! Builds the programs of an older version, for upgrade tests and comparisons.

use crate::shell::{self, Result};
use std::path::PathBuf;

/// The version that `soak upgrade` and the benchmark of moves use by default.
pub(crate) const UPGRADE_FROM: &str = "e4b5ce05";

/// Builds the programs of `commit` below `target/older`, and returns their folder.
pub(crate) fn build_commit(commit: &str, is_release: bool) -> Result<PathBuf> {
    const EXPORT: &str = r#"mkdir -p "$0"; git archive --output "$0/source.tar" "$1"; tar -C "$0" -xf "$0/source.tar""#;
    let folder = shell::target().join("older").join(commit);
    shell::run("sh", &["-ec", EXPORT, &folder.to_string_lossy(), commit])?;
    // Versions with the profile `lean` link the runtime and the monitor through their own xtask.
    let has_lean = std::fs::read_to_string(folder.join("Cargo.toml")).is_ok_and(|text| text.contains("[profile.lean]"));
    let mut build = shell::cargo_command();
    build.args(match (has_lean, is_release) {
        (true, true) => &["xtask", "build"][..],
        (true, false) => &["xtask", "build", "--debug"],
        (false, true) => &["build", "--release"],
        (false, false) => &["build"],
    });
    build.current_dir(&folder).env_remove("CARGO_TARGET_DIR").env_remove("SHOAL_BIN_DIR");
    shell::status(build)?;
    Ok(folder.join(if is_release { "target/release" } else { "target/debug" }))
}

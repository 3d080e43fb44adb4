//! Builds shoal's programs together with the probe, which the integration tests run in containers.

use crate::shell::{self, Result};
use std::path::PathBuf;

/// The state that the latest release wrote.
const RECORDING: &str = "integration/suites/upgrade/state.tar.gz";

/// The binary with all commands, which `shoal` executes.
pub(crate) const FULL: &str = "shoal-full";

/// The cargo flags that select every package whose tests need no root.
pub(crate) const HERMETIC_PACKAGES: [&str; 5] = ["--workspace", "--exclude", "integration", "--exclude", "probe"];

/// Builds optimised programs into `target/release`.
pub(crate) fn all() -> Result<()> {
    with_profile("release")
}

/// Builds programs with overflow checks and debug assertions into `target/debug`.
pub(crate) fn debug() -> Result<()> {
    with_profile("test")
}

/// Builds the programs of `commit` below `target/older`, and returns their folder. The default is
/// the last commit that changed the recorded state, because tags may not reach every clone.
pub(crate) fn older(commit: Option<&str>) -> Result<PathBuf> {
    const EXPORT: &str = r#"mkdir -p "$0"; git archive --output "$0/source.tar" "$1"; tar -C "$0" -xf "$0/source.tar""#;
    let top = shell::top();
    let git = |args: &[&str]| shell::output("git", &[&["-C", &top.to_string_lossy()], args].concat());
    // In a shallow clone, the oldest commit seems to have added every file.
    if commit.is_none() && git(&["rev-parse", "--is-shallow-repository"])?.trim() == "true" {
        return Err("this clone lacks the history; run: git fetch --unshallow".to_owned());
    }
    let selection = commit.map_or_else(|| vec!["--", RECORDING], |commit| vec![commit, "--"]);
    let commit = git(&[&["log", "-1", "--format=%h"], &selection[..]].concat())?.trim().to_owned();
    println!("the older programs are those of commit {commit}");
    let folder = shell::target().join("older").join(&commit);
    shell::run("sh", &["-ec", EXPORT, &folder.to_string_lossy(), &commit])?;
    let mut build = shell::cargo_command();
    build.args(["xtask", "build"]).current_dir(&folder).env_remove("CARGO_TARGET_DIR").env_remove("SHOAL_BIN_DIR");
    shell::status(build)?;
    Ok(folder.join("target/release"))
}

fn with_profile(profile: &str) -> Result<()> {
    shell::cargo(&["build", "--profile", profile, "--package", "shoal*", "--package", "probe"], &[])
}

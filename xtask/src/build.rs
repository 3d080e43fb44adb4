//! Builds shoal's programs together with the probe, which the integration tests run in containers.

use crate::shell::{self, Result};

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

fn with_profile(profile: &str) -> Result<()> {
    shell::cargo(&["build", "--profile", profile, "--package", "shoal*", "--package", "probe"], &[])
}

//! Runs fuzz targets on the stable toolchain: `cargo xtask fuzz [NAME --seconds N --seed S]`.
//! Without a name, runs all targets.
//!
//! `cargo test` runs the same targets for a fixed number of rounds, which is what CI does.

use crate::shell::{self, Result};

/// Runs the fuzz target named in `args`, or all targets if none is named.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if let Some(name) = args.first().filter(|word| !word.starts_with("--"))
        && !shell::top().join("tests/fuzz/corpus").join(name).is_dir()
    {
        return Err(format!("unknown fuzz target {name}; `cargo xtask fuzz --list` prints the names"));
    }
    shell::cargo(&["test", "-q", "-p", "fuzz", "--test", "fuzz", "--"], args)
}

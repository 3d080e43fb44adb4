//! Runs fuzz targets on the stable toolchain: `cargo xtask fuzz [NAME --seconds N --seed S]`.
//! Without a name, runs all targets.
//!
//! `cargo test` runs the same targets for a fixed number of rounds, which is what CI does.

use crate::shell::{self, Result};

/// Fuzz targets by crate.
const TARGETS: [(&str, &[&str]); 4] = [
    ("runtime", &["config", "mount_options", "seccomp"]),
    ("image", &["layer", "unpack", "reference", "challenge", "request", "manifest"]),
    ("p2p", &["frame", "message", "peer", "reader", "row", "certificate", "admission", "token", "body"]),
    ("node", &["ask", "want", "rows"]),
];

/// Runs the fuzz target named in `args`, or all targets if none is named.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let name = args.first().filter(|word| !word.starts_with("--"));
    let crates = TARGETS.iter().filter(|(_, names)| name.is_none_or(|name| names.contains(&name.as_str())));
    let crates: Vec<&str> = crates.map(|(package, _)| *package).collect();
    if crates.is_empty() {
        let known: Vec<&str> = TARGETS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        return Err(format!("unknown fuzz target {}; available: {}", name.map_or("", |name| name), known.join(", ")));
    }
    crates.iter().try_for_each(|package| shell::cargo(&["test", "-q", "-p", package, "--test", "fuzz", "--"], args))
}

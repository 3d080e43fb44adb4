//! Skips and time limits for the tests of all crates.

use std::io::Write;
use std::time::Duration;

/// The text that precedes the missing requirement in the output of a skipped test.
pub const SKIP_MARKER: &str = "SKIPPED, needs ";

/// Reports that a test, or a part of it, cannot run because `requirement` is missing.
///
/// `requirement` is one word, such as `root` or the name of a program. `./check` lists all skips at
/// its end, and fails unless it expects the word or finds it in `SHOAL_ALLOW_SKIPS`.
pub fn skip(requirement: &str) {
    // libtest would hide the output of `eprintln!`.
    let line = format!("{SKIP_MARKER}{requirement}\n");
    std::io::stderr().write_all(line.as_bytes()).expect("stderr is writable");
}

/// Multiplies a time limit by `SHOAL_TIME_SCALE`, which a slow machine sets above 1.
pub fn scaled(limit: Duration) -> Duration {
    let scale = std::env::var("SHOAL_TIME_SCALE").map_or(Ok(1.0), |scale| scale.parse());
    limit.mul_f64(scale.expect("SHOAL_TIME_SCALE is a number"))
}

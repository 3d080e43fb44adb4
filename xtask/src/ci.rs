//! The checks that must pass before a push, ordered to fail as early as possible.

mod compiled;
mod results;
mod run;

use crate::shell::Result;
use crate::{build, clients, counts, shell};
use std::thread::ScopedJoinHandle;
use std::time::Instant;

/// Runs all checks, tests and the demo, and prints the duration of each step.
pub(crate) fn run() -> Result<()> {
    shell::use_binaries("debug");
    step("fmt", || shell::cargo(&["fmt", "--all", "--check"], &[]))?;
    let suites = std::thread::scope(|scope| {
        let clients = scope.spawn(|| step("install clients", clients::install));
        let suites = step("build with clippy", compiled::all)?;
        joined(clients).map(|()| suites)
    })?;
    step("tests", || run::all(&suites))
}

/// Runs the checks that need no root: format, lints and the hermetic tests.
pub(crate) fn quick() -> Result<()> {
    step("fmt", || shell::cargo(&["fmt", "--all", "--check"], &[]))?;
    let suites = step("build with clippy", compiled::all)?;
    step("hermetic", || run::hermetic(&suites))
}

fn joined(thread: ScopedJoinHandle<'_, Result<()>>) -> Result<()> {
    thread.join().map_err(|_| "a thread of the CI run panicked".to_owned())?
}

fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    let result = work();
    println!("ci: {name}: {} after {} s", if result.is_ok() { "passed" } else { "failed" }, began.elapsed().as_secs());
    result
}

/// Runs the hermetic tests, then the integration tests.
pub(crate) fn test(filter: &[String]) -> Result<()> {
    hermetic(filter)?;
    build::all()?;
    clients::install()?;
    integration(filter)
}

/// Runs the unit tests of every crate and the suites in `tests/`.
///
/// Property tests use a fixed seed here, so that results are reproducible. A plain `cargo test`
/// uses a random seed.
fn hermetic(filter: &[String]) -> Result<()> {
    let mut command = shell::cargo_command();
    command.current_dir(shell::top()).arg("test").args(build::HERMETIC_PACKAGES).args(filter);
    command.env("PROPTEST_RNG_SEED", compiled::PROPTEST_SEED);
    shell::status(command)
}

/// Runs the suites in `integration/` against the built binaries.
fn integration(filter: &[String]) -> Result<()> {
    let mut command = shell::cargo_command();
    command
        .current_dir(shell::top())
        // Pass `--no-fail-fast` so that one run, which takes minutes, reports the failures of all
        // suites.
        .args(["test", "-p", "integration", "--no-fail-fast"])
        .args(filter)
        .env("RUST_TEST_THREADS", test_threads())
        .envs(counts::for_ci())
        .env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// Returns the number of integration tests that run at once. The default is four regardless of the
/// core count, because these tests spend most of their time waiting.
fn test_threads() -> String {
    std::env::var("RUST_TEST_THREADS").unwrap_or_else(|_| "4".to_owned())
}

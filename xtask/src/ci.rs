//! The checks that must pass before a push, ordered to fail as early as possible.

mod changed;
mod compiled;
mod phases;
pub(crate) mod reaper;
mod results;
mod run;

use crate::shell::Result;
use crate::{build, clients, counts, shell};
use changed::Affected;
use run::Selection;

/// Runs the checks that the options of `./check` select.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    check(&match args[..] {
        [] => Selection::All,
        ["--quick"] => Selection::Hermetic,
        ["--changed"] | ["--changed", _] => {
            let affected = Affected::since(args.get(1).copied())?;
            println!("ci: testing {affected}");
            Selection::Changed(affected)
        }
        _ => return Err("usage: cargo xtask ci [--quick | --changed [COMMIT]]".to_owned()),
    })
}

/// Runs the tests that `./check` leaves out because they take too long.
pub(crate) fn slow() -> Result<()> {
    check(&Selection::Slow)
}

/// Checks the format, builds with the lints and runs the selected tests. Prints the times of these
/// phases, also after a failure.
fn check(selection: &Selection) -> Result<()> {
    shell::use_binaries("debug");
    let results = build(selection).and_then(|suites| run::selected(&suites, selection));
    phases::print();
    results?.finish(&selection.expected_skips())
}

fn build(selection: &Selection) -> Result<Vec<compiled::Suite>> {
    phases::run("format", || shell::cargo(&["fmt", "--all", "--check"], &[]))?;
    if !selection.has_integration_tests() {
        return phases::run("build and lint", compiled::all);
    }
    phases::run("build and lint, install clients", || {
        std::thread::scope(|scope| {
            let clients = scope.spawn(clients::install);
            let suites = compiled::all()?;
            clients.join().map_err(|_| "the installation of the clients panicked".to_owned())?.map(|()| suites)
        })
    })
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

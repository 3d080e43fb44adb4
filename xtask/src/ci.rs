//! The checks that must pass before a push, ordered to fail as early as possible.

mod compiled;

use crate::shell::Result;
use crate::view::View;
use crate::{build, clients, corpus, counts, failures, shell, soak};
use compiled::Suite;
use std::path::Path;
use std::process::Command;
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
    // From here on a failure stops nothing, so that one run reports all failed tests.
    let mut results = vec![step("hermetic", || unit_tests(&suites))];
    let folder = shell::top().join(std::env::var_os("SHOAL_CORPUS").unwrap_or_else(|| corpus::CI_FOLDER.into()));
    if folder.is_dir() {
        results.push(step("corpus", || corpus::run(&[folder.to_string_lossy().into_owned()])));
        results.push(step("corpus on a mesh", || corpus_tests(&suites)));
    } else {
        println!("ci: corpus: NOT RUN, because {} is missing; set SHOAL_CORPUS", folder.display());
    }
    results.push(step("integration", || integration_tests(&suites)));
    results.push(step("soak", || soak::run(&["runtime".to_owned(), "--ci".to_owned()])));
    results.into_iter().fold(Ok(()), failures::both)
}

/// Runs the checks that need no root: format, lints and the hermetic tests.
pub(crate) fn quick() -> Result<()> {
    step("fmt", || shell::cargo(&["fmt", "--all", "--check"], &[]))?;
    let suites = step("build with clippy", compiled::all)?;
    step("hermetic", || unit_tests(&suites))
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

/// Runs the `./demo` script with the binaries that CI built.
fn demo() -> Result<()> {
    let mut command = Command::new("./demo");
    command.current_dir(shell::top()).env("SHOAL_BIN_DIR", shell::bin_dir());
    failures::status_buffered(command)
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
    command.env("PROPTEST_RNG_SEED", PROPTEST_SEED);
    failures::status(command)
}

/// An arbitrary fixed seed for property tests in CI.
const PROPTEST_SEED: &str = "20480";

/// Runs every test executable that needs no root, and the examples in doc comments.
fn unit_tests(suites: &[Suite]) -> Result<()> {
    std::thread::scope(|scope| {
        let examples = scope.spawn(|| {
            let mut command = compiled::cargo("test");
            command.arg("--doc");
            failures::status_buffered(command)
        });
        let results = suites.iter().filter(|suite| !suite.is_integration()).map(|suite| {
            let mut command = suite.command();
            command.env("PROPTEST_RNG_SEED", PROPTEST_SEED);
            failures::status(command)
        });
        failures::both(results.fold(Ok(()), failures::both), joined(examples))
    })
}

/// Runs the suites in `integration/` and the demo.
///
/// The VM suite and the demo are CPU-bound and the other suites mostly wait, so the two groups run
/// in parallel. The first group ends earlier, and then takes two more suites. Its output is
/// buffered.
fn integration_tests(suites: &[Suite]) -> Result<()> {
    const MACHINES: &str = "vm";
    const AFTER_DEMO: [&str; 2] = ["build", "runtime"];
    let command = |suite: &Suite| {
        let mut command = suite.command();
        command.env("RUST_TEST_THREADS", test_threads());
        command
    };
    let mut machines = command(compiled::find(suites, MACHINES)?);
    for suite in suites.iter().filter(|suite| suite.is_integration()) {
        machines.env(format!("SHOAL_SUITE_{}", suite.name), &suite.executable);
    }
    let runtime = compiled::find(suites, "runtime")?;
    std::thread::scope(|scope| {
        let beside = scope.spawn(|| {
            let machines = step("machines", || failures::status_buffered(machines));
            let view = step("v1 view", || v1_view(runtime));
            let first = failures::both(failures::both(machines, view), step("demo", demo));
            let run = |name| failures::status_buffered(command(compiled::find(suites, name)?));
            AFTER_DEMO.map(|name| step(&format!("suite {name}"), || run(name))).into_iter().fold(first, failures::both)
        });
        let others = suites.iter().filter(|suite| suite.is_integration() && suite.name != MACHINES);
        let others = others.filter(|suite| !AFTER_DEMO.contains(&suite.name.as_str()));
        let results = others.map(|suite| step(&format!("suite {}", suite.name), || failures::status(command(suite))));
        failures::both(results.fold(Ok(()), failures::both), joined(beside))
    })
}

/// Runs the tests of the mesh suite that need the corpus.
fn corpus_tests(suites: &[Suite]) -> Result<()> {
    let mut command = compiled::find(suites, "mesh")?.command();
    command.args(["corpus::", "--ignored"]).env("RUST_TEST_THREADS", test_threads());
    failures::status(command)
}

/// Runs the runtime suite again with cgroup v2 unmounted, to simulate a v1-only host.
fn v1_view(runtime: &Suite) -> Result<()> {
    let hybrid = Path::new("/sys/fs/cgroup/unified/cgroup.controllers").exists();
    if !hybrid || View::V1.lacking().is_some() {
        return Ok(());
    }
    let mut command = View::V1.command();
    command.arg(&runtime.executable).args(["--test-threads", "2"]);
    command.env("SHOAL_BIN_DIR", shell::bin_dir());
    failures::status_buffered(command)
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
    failures::status(command)
}

/// Returns the number of integration tests that run at once. The default is four regardless of the
/// core count, because these tests spend most of their time waiting.
fn test_threads() -> String {
    std::env::var("RUST_TEST_THREADS").unwrap_or_else(|_| "4".to_owned())
}

//! The checks that must pass before a push, ordered to fail as early as possible.

use crate::shell::Result;
use crate::view::View;
use crate::{build, clients, corpus, counts, failures, shell, soak, suite};
use std::process::Command;
use std::time::Instant;

/// Runs all checks, tests and the demo, and prints the duration of each step.
pub(crate) fn run() -> Result<()> {
    shell::use_binaries(build::CHECKED);
    step("fmt", || shell::cargo(&["fmt", "--all", "--check"], &[]))?;
    // Run clippy in parallel with the build of the static binaries, because linking those takes
    // minutes on a single core. The two cargo processes use different output directories, so they
    // do not block each other. The Docker clients are downloaded meanwhile.
    std::thread::scope(|scope| {
        let clients = scope.spawn(|| step("install clients", clients::install));
        let lean = scope.spawn(|| step("lean binaries", || build::lean_in(build::CHECKED)));
        step("clippy", || shell::cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"], &[]))?;
        lean.join().map_err(|_| "the build of the lean binaries panicked".to_owned())??;
        clients.join().map_err(|_| "the installation of the clients panicked".to_owned())?
    })?;
    step("build", build::checked)?;
    step("hermetic", || hermetic(&[]))?;
    step("oracle", oracle)?;
    if let Some(folder) =
        shell::top().join(corpus::CI_FOLDER).to_str().filter(|path| std::path::Path::new(path).is_dir())
    {
        step("corpus", || corpus::run(&[folder.to_owned()]))?;
    }
    step("integration", suites)?;
    step("soak", || soak::run(&["runtime".to_owned(), "--ci".to_owned()]))?;
    step("demo", demo)
}

fn step(name: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let began = Instant::now();
    let result = work();
    println!("ci: {name}: {} after {} s", if result.is_ok() { "passed" } else { "failed" }, began.elapsed().as_secs());
    result
}

/// Runs the `./demo` script with the binaries that CI built.
fn demo() -> Result<()> {
    let mut command = Command::new("./demo");
    command.current_dir(shell::top()).env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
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

/// Tests shoal's seccomp compiler against libseccomp. This is a separate step so that the other
/// tests do not need libseccomp.
fn oracle() -> Result<()> {
    shell::cargo(&["test", "-p", "runtime", "--features", "oracle", "--test", "seccomp_oracle"], &[])
}

/// Runs the suites in `integration/`.
///
/// The VM suite is CPU-bound and the other suites mostly wait, so they run in parallel. The VM
/// suite's output is buffered until it finishes.
fn suites() -> Result<()> {
    const MACHINES: &str = "vm";
    shell::cargo(&["test", "-p", "integration", "--no-run"], &[])?;
    let folder = shell::top().join("integration/suites");
    let entries = std::fs::read_dir(&folder).map_err(|error| format!("read {}: {error}", folder.display()))?;
    let names = entries.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_suffix(".rs").filter(|name| *name != MACHINES).map(str::to_owned)
    });
    let others: Vec<String> = names.flat_map(|name| ["--test".to_owned(), name]).collect();
    std::thread::scope(|scope| {
        let beside = scope.spawn(|| {
            let machines = step("machines", || failures::status_buffered(suite_command(&["--test", MACHINES])));
            let view = step("v1 view", v1_view);
            failures::both(machines, view)
        });
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        let done = failures::status(suite_command(&others));
        let beside = beside.join().map_err(|_| "the VM suite thread panicked".to_owned())?;
        failures::both(done, beside)
    })
}

/// Runs the runtime suite again with cgroup v2 unmounted, to simulate a v1-only host.
fn v1_view() -> Result<()> {
    let hybrid = std::path::Path::new("/sys/fs/cgroup/unified/cgroup.controllers").exists();
    if !hybrid || View::V1.lacking().is_some() {
        return Ok(());
    }
    let mut command = View::V1.command();
    command.arg(suite::binary("runtime")?).args(["--test-threads", "2"]);
    command.env("SHOAL_BIN_DIR", shell::bin_dir());
    failures::status_buffered(command)
}

/// Runs the suites in `integration/` against the built binaries.
fn integration(filter: &[String]) -> Result<()> {
    failures::status(suite_command(&filter.iter().map(String::as_str).collect::<Vec<_>>()))
}

fn suite_command(flags: &[&str]) -> Command {
    let mut command = shell::cargo_command();
    command
        .current_dir(shell::top())
        // Pass `--no-fail-fast` so that one run, which takes minutes, reports the failures of all
        // suites.
        .args(["test", "-p", "integration", "--no-fail-fast"])
        .args(flags)
        // Default to four test threads regardless of the core count, because these tests spend most
        // of their time waiting.
        .env("RUST_TEST_THREADS", std::env::var("RUST_TEST_THREADS").unwrap_or_else(|_| "4".to_owned()))
        .envs(counts::for_ci())
        .env("SHOAL_BIN_DIR", shell::bin_dir());
    command
}

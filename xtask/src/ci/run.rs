//! Decides which tests CI runs at the same time.
//!
//! Each test has its own process, and workers take the tests of all suites from one queue. No
//! worker therefore waits for the slowest test of a suite. A failure stops nothing.

use super::compiled::{self, Suite};
use super::results::{Results, Test};
use crate::shell::{self, Result};
use crate::view::View;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;

/// The default number of integration tests at once. They spend most of their time waiting.
const WORKERS: usize = 6;

/// The most virtual machines at once, because each keeps a core busy.
const MACHINES_MAX: usize = 2;

/// The folder of the test data for PromQL in Debian's source package of Prometheus.
const PROMQL_TESTS: &str = "usr/share/gocode/src/github.com/prometheus/prometheus/promql/promqltest/testdata";

/// Tests that assert a short time limit. Each runs alone.
const TIMED: &[&str] = &[
    "engine::flags::a_container_has_its_own_stop_timeout",
    "membership::two_of_three_are_killed_and_the_last_takes_writes_at_once",
    "mesh::lifecycle::three_node_mesh_serves_and_survives_losing_two_nodes",
    "mesh::services::crashes_back_off_and_failed_updates_pause_or_roll_back",
    "network::many_ports_are_published_in_one_go",
];

/// Runs the tests that need no root. Those that need it for a part may skip that part.
pub(super) fn hermetic(suites: &[Suite]) -> Result<()> {
    let results = Results::create()?;
    run_hermetic(suites, &results)?;
    results.finish(&["root"])
}

/// Runs all tests and the demo.
pub(super) fn all(suites: &[Suite]) -> Result<()> {
    let results = Results::create()?;
    run_hermetic(suites, &results)?;
    run_integration(suites, &results)?;
    // Few hosts still have both cgroup versions, and no trusted registry has lazydocker. Two tests
    // can check adoption only if a node restarts before its peers replace its containers.
    let mut expected = vec!["hybrid-cgroups", "lazydocker", "fast-restart"];
    if shell::find("micromamba").is_none() {
        expected.extend(["docker-compose", "node", "traefik", "weed", "cosign"]);
    }
    results.finish(&expected)
}

fn run_hermetic(suites: &[Suite], results: &Results) -> Result<()> {
    let mut tests = Vec::new();
    for suite in suites.iter().filter(|suite| !suite.is_integration()) {
        tests.extend(suite.tests(None)?);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    run_phase("hermetic", Vec::new(), tests, cores + 1, results);
    Ok(())
}

fn run_integration(suites: &[Suite], results: &Results) -> Result<()> {
    let runtime = compiled::find(suites, "runtime")?;
    let mut tests = vec![task("demo", Path::new("./demo"), &[]), promql_conformance(suites)?];
    for suite in suites.iter().filter(|suite| suite.is_integration() && suite.name != runtime.name) {
        tests.extend(suite.tests(None)?);
    }
    // The runtime's tests are short, so all workers end at about the same time.
    tests.extend(runtime.tests(None)?);
    if Path::new("/sys/fs/cgroup/unified/cgroup.controllers").exists() && View::V1.lacking().is_none() {
        tests.extend(runtime.tests(Some(View::V1))?);
    } else {
        results.skip("the runtime suite without cgroup v2", "hybrid-cgroups");
    }
    let cache = shell::target().join("test-cache");
    // The folder is absent in the first run. Any other error makes the next step fail.
    let _ = std::fs::remove_dir_all(&cache);
    std::fs::create_dir(&cache).map_err(|error| format!("create {}: {error}", cache.display()))?;
    for test in &mut tests {
        test.command.env("SHOAL_RUNTIME_SUITE", &runtime.executable).env("SHOAL_TEST_CACHE", &cache);
    }

    if let Some(name) = TIMED.iter().find(|name| !tests.iter().any(|test| test.name == **name)) {
        return Err(format!("TIMED names the unknown test {name}"));
    }
    let mut alone: Vec<Test> = tests.extract_if(.., |test| TIMED.contains(&test.name.as_str())).collect();
    // This task counts the mounts, cgroups and processes of the whole machine.
    alone.push(task("soak", &shell::own_program()?, &["soak", "runtime", "--ci"]));
    let mut machines: Vec<Test> = tests.extract_if(.., |test| test.name.starts_with("vm::")).collect();
    // The machine with systemd is emulated and takes longest, so it starts first.
    machines.sort_by_key(|test| !test.name.ends_with("systemd"));
    let workers = std::env::var("RUST_TEST_THREADS").ok().and_then(|count| count.parse().ok());
    run_phase("timed", Vec::new(), alone, 1, results);
    run_phase("integration", machines, tests, workers.unwrap_or(WORKERS).max(1), results);
    Ok(())
}

/// Returns the unit test that runs Prometheus's test data. The hermetic tests leave it out, because
/// the data comes with the clients.
fn promql_conformance(suites: &[Suite]) -> Result<Test> {
    let suite = suites.iter().find(|suite| suite.name == "promql").ok_or("cargo names no tests of promql")?;
    let test = suite.tests(None)?.into_iter().find(|test| test.name.starts_with("tests::conformance::"));
    let mut test = test.ok_or("the crate promql has no test in tests::conformance")?;
    test.command.arg("--ignored").env("SHOAL_PROMQL_TESTS", crate::clients::monitoring()?.join(PROMQL_TESTS));
    Ok(Test { is_ignored: false, ..test })
}

/// Returns a test that runs a program of the repository with the binaries that CI built.
fn task(name: &str, program: &Path, args: &[&str]) -> Test {
    let mut command = Command::new(program);
    command.args(args).current_dir(shell::top()).env("SHOAL_BIN_DIR", shell::bin_dir());
    Test { suite: "xtask".to_owned(), name: name.to_owned(), command, is_ignored: false }
}

/// Runs `tests` in their order. The first workers run the tests in `machines` before they help.
fn run_phase(name: &str, machines: Vec<Test>, tests: Vec<Test>, workers: usize, results: &Results) {
    let began = Instant::now();
    let machines = &Mutex::new(machines.into_iter());
    let tests = &Mutex::new(tests.into_iter());
    std::thread::scope(|scope| {
        for worker in 0..workers {
            scope.spawn(move || {
                if worker < MACHINES_MAX {
                    drain(machines, results);
                }
                drain(tests, results);
            });
        }
    });
    println!("ci: {name} tests: done after {} s", began.elapsed().as_secs());
}

fn drain(queue: &Mutex<std::vec::IntoIter<Test>>, results: &Results) {
    std::iter::from_fn(|| queue.lock().expect("no holder of the lock panics").next())
        .for_each(|test| results.run(test));
}

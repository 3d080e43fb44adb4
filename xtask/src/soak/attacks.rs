//! Runs the regression tests for known attacks from published advisories and prints the results.
//! With `--write`, also updates `target/attacks.md`.
//!
//! Each test runs in its own process. The race-condition tests need many rounds and run round-robin
//! in batches, so all of them get the same number of rounds even if a time limit ends the run.

use crate::shell::{self, Result};
use crate::suite;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// An attack, with its method, the expected outcome and the tests that cover it.
struct Attack {
    id: &'static str,
    tried: &'static str,
    holds: &'static str,
    cases: &'static [&'static str],
}

/// Prefix of tests that are in the rootless suite rather than the runtime suite.
const ROOTLESS: &str = "rootless::";

/// Prefix of race tests, which are repeated for the requested number of rounds.
const RACES: &str = "raced::";

const ATTACKS: &[Attack] = &[
    Attack {
        id: "CVE-2019-5736",
        tried: "Run `/proc/self/exe` as the container's program and repeatedly open `/proc/PID/exe` for writing",
        holds: "The runtime's binary is unchanged",
        cases: &[
            "security::cve_2019_5736_the_binary_cannot_be_opened_for_writing",
            "raced::cve_2019_5736_the_binary_is_never_writable_during_exec",
        ],
    },
    Attack {
        id: "Fake procfs",
        tried: "Link to `/proc` before its files are masked",
        holds: "The container does not start, or the files are masked",
        cases: &["security::a_link_to_proc_among_the_readonly_paths_uncovers_nothing"],
    },
    Attack {
        id: "GHSA-g54h",
        tried: "Omit the device rules from the configuration",
        holds: "Device nodes are unusable",
        cases: &["security::ghsa_g54h_without_device_rules_nodes_are_unusable"],
    },
    Attack {
        id: "CVE-2021-30465, CVE-2024-45310",
        tried: "Swap a directory with a symlink while the runtime creates mount points",
        holds: "The runtime creates nothing on the host",
        cases: &[
            "raced::cve_2021_30465_a_swapped_mount_point_makes_nothing_on_the_host",
            "raced::cve_2024_45310_a_swapped_parent_makes_no_file_on_the_host",
        ],
    },
    Attack {
        id: "CVE-2021-43784",
        tried: "Pass 70,000 ID mappings, or a namespace path of 100 KB",
        holds: "The runtime reports an error",
        cases: &["security::cve_2021_43784_many_id_mappings_are_a_clean_error"],
    },
    Attack {
        id: "CVE-2022-29162, CVE-2022-27650",
        tried: "Run `exec` with and without `--cap`",
        holds: "The inheritable capability set is empty",
        cases: &["exec::exec_keeps_the_inheritable_set_empty", "exec::exec_adds_capabilities"],
    },
    Attack {
        id: "CVE-2016-9962",
        tried: "Inspect an `exec` process from inside the container that it is entering",
        holds: "Access is denied",
        cases: &["raced::cve_2016_9962_an_exec_cannot_be_inspected_from_its_user_namespace"],
    },
    Attack {
        id: "CVE-2023-25809",
        tried: "Run a rootless container without a cgroup namespace",
        holds: "The caller's cgroup is read-only",
        cases: &["rootless::without_a_cgroup_namespace_the_callers_cgroup_is_read_only"],
    },
    Attack {
        id: "CVE-2024-21626",
        tried: "Leak a descriptor of `/` to the runtime",
        holds: "The container cannot reach the host through a descriptor, even before `start`",
        cases: &[
            "security::cve_2024_21626_a_leaked_descriptor_is_not_passed",
            "hostile::a_created_container_holds_no_descriptor_of_the_host",
        ],
    },
    Attack {
        id: "CVE-2026-30892",
        tried: "Pass valid and invalid values to `exec --user`",
        holds: "The process runs as exactly that user, or `exec` fails",
        cases: &["exec::exec_user_is_exact_or_an_error"],
    },
    Attack {
        id: "Path traversal",
        tried: "Use invalid IDs (`../escape`, `a/b`, 1,025 characters), `..` in cgroup paths, symlinks in `--root`",
        holds: "The runtime stays inside its state directory and the cgroup hierarchy",
        cases: &[
            "bad_input::hostile_ids_are_refused",
            "security::exec_cgroup_cannot_escape_the_containers_cgroup",
            "security::symlinks_in_the_state_directory_are_not_followed",
        ],
    },
];

/// Number of rounds that one race-condition test runs before the next test gets its turn.
const TURN: u32 = 250;

/// The accumulated results of one test.
#[derive(Debug, Clone, Default)]
struct TestTotals {
    rounds: u32,
    seconds: f64,
    broken: Option<String>,
}

/// Runs all tests and prints the results. Race tests repeat `rounds` times or until `limit` has
/// passed.
pub(super) fn run(rounds: u32, limit: Option<Duration>, write: bool) -> Result<()> {
    let begun = Instant::now();
    // Record the git commit for the report now, because HEAD may change during a run that takes
    // hours.
    let commit = commit()?;
    let suites = Suites::hold()?;
    let known = [listed(&suites.runtime)?, listed(&suites.rootless)?].concat();
    let cases = || ATTACKS.iter().flat_map(|attack| attack.cases).copied();
    let mut tried: BTreeMap<&str, TestTotals> = BTreeMap::new();
    for case in cases() {
        let found = known.iter().any(|name| name == case);
        let broken = (!found).then(|| "test not found".to_owned());
        let entry = tried.entry(case).or_insert_with(|| TestTotals { broken, ..TestTotals::default() });
        if found && !case.starts_with(RACES) {
            suites.turn(case, 1, entry);
            println!("{case:84} {}", word(entry));
        }
    }
    let mut done = 0;
    while done < rounds && limit.is_none_or(|limit| begun.elapsed() < limit) {
        let turn = TURN.min(rounds - done);
        for case in cases().filter(|case| case.starts_with(RACES)) {
            let entry = tried.entry(case).or_default();
            if entry.broken.is_none() {
                suites.turn(case, turn, entry);
            }
        }
        done += turn;
        println!("{done} rounds of every race after {:.0} s", begun.elapsed().as_secs_f64());
        if write {
            save(&tried, rounds, limit, &commit)?;
        }
    }
    for attack in ATTACKS {
        for case in attack.cases {
            let entry = &tried[case];
            println!("{:44} {case:84} rounds={} {}", attack.id, entry.rounds, word(entry));
        }
    }
    if write {
        save(&tried, rounds, limit, &commit)?;
    }
    let failed: Vec<&str> = tried.iter().filter(|(_, entry)| entry.broken.is_some()).map(|(case, _)| *case).collect();
    if failed.is_empty() { Ok(()) } else { Err(format!("attack tests failed: {}", failed.join(", "))) }
}

fn word(tried: &TestTotals) -> String {
    tried.broken.as_ref().map_or_else(|| format!("passed ({:.0} s)", tried.seconds), |why| format!("**{why}**"))
}

fn save(tried: &BTreeMap<&str, TestTotals>, rounds: u32, limit: Option<Duration>, commit: &str) -> Result<()> {
    let counts = crate::counts::of("attacks")?;
    let options =
        limit.map_or_else(|| format!("--count {rounds}"), |limit| format!("--minutes {}", limit.as_secs() / 60));
    let mut page = format!(
        "# Known attacks

Regression tests for attacks on container runtimes, and their results with `shoal-runtime`.
The tests are in the `runtime` and `rootless` suites of `integration/suites`.

Generated by `cargo xtask soak attacks {options} --write` at commit {commit}. Do not edit.

Race tests (`raced::`) run {} rounds in CI and {} in a full soak. A run limited by `--minutes`
can stop earlier: the Rounds column shows how many rounds this run completed.

| Attack | Method | Expected outcome | Test | Rounds | Result |
|---|---|---|---|---|---|
",
        counts.ci, counts.soak,
    );
    for Attack { id, tried: what, holds, cases } in ATTACKS {
        for case in *cases {
            let entry = &tried[case];
            let _ = writeln!(page, "| {id} | {what} | {holds} | `{case}` | {} | {} |", entry.rounds, word(entry));
        }
    }
    let path = shell::target().join("attacks.md");
    std::fs::write(&path, page).map_err(|error| format!("write {}: {error}", path.display()))
}

/// Returns the short hash of HEAD.
fn commit() -> Result<String> {
    let commit = shell::output("git", &["-C", &shell::top().to_string_lossy(), "rev-parse", "--short", "HEAD"])?;
    Ok(commit.trim().to_owned())
}

/// Copies of the test binaries, which protect an hours-long run from concurrent rebuilds.
struct Suites {
    folder: PathBuf,
    runtime: PathBuf,
    rootless: PathBuf,
}

impl Suites {
    fn hold() -> Result<Self> {
        let folder = shell::target().join(format!("soak-{}", std::process::id()));
        let copy = |name: &str| {
            let path = folder.join(name);
            std::fs::create_dir_all(&folder)
                .and_then(|()| std::fs::copy(suite::binary(name).map_err(std::io::Error::other)?, &path))
                .map_err(|error| format!("copy the suite {name} to {}: {error}", path.display()))?;
            Ok::<_, String>(path)
        };
        Ok(Self { runtime: copy("runtime")?, rootless: copy("suites")?, folder })
    }

    /// Runs the test `case` and adds its result to `tried`. A race-condition test repeats its
    /// attack `rounds` times.
    fn turn(&self, case: &str, rounds: u32, tried: &mut TestTotals) {
        let begun = Instant::now();
        let suite = if case.starts_with(ROOTLESS) { &self.rootless } else { &self.runtime };
        let mut command = Command::new(suite);
        command.args(["--exact", case]).env("SHOAL_ROUNDS", rounds.to_string()).env("SHOAL_BIN_DIR", shell::bin_dir());
        match command.output() {
            Err(error) => tried.broken = Some(format!("failed to start: {error}")),
            Ok(output) => {
                let text = String::from_utf8_lossy(&output.stdout);
                if !(output.status.success() && text.contains("1 passed")) {
                    eprintln!("{text}");
                    tried.broken = Some("failed".to_owned());
                }
            }
        }
        tried.rounds += rounds;
        tried.seconds += begun.elapsed().as_secs_f64();
    }
}

impl Drop for Suites {
    fn drop(&mut self) {
        // Ignore errors: leftover copies only waste disk space.
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// Lists a suite's tests.
fn listed(suite: &Path) -> Result<Vec<String>> {
    let mut list = Command::new(suite);
    list.arg("--list").env("SHOAL_BIN_DIR", shell::bin_dir());
    let output = list.output().map_err(|error| format!("{}: {error}", suite.display()))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

//! Compiles the binaries and all tests with a single cargo command, and lints them on the way.
//!
//! Cargo picks the features of each dependency from the packages that a command selects. Separate
//! commands for lints, binaries, unit tests and integration tests would therefore compile many
//! crates several times.

use super::results::Test;
use crate::counts;
use crate::shell::{self, Result};
use crate::view::View;
use crate::workspace;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The folder of the package whose tests need root.
const INTEGRATION: &str = "integration";

/// An arbitrary fixed seed for property tests in CI.
pub(super) const PROPTEST_SEED: &str = "20480";

/// An executable that contains tests.
#[derive(Debug)]
pub(super) struct Suite {
    pub(super) name: String,
    pub(super) executable: PathBuf,
    /// The folder of its package, in which cargo would run it.
    folder: PathBuf,
}

impl Suite {
    /// Reads one of cargo's JSON messages. Returns `None` unless it announces a test executable.
    fn from_message(line: &str) -> Option<Self> {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        (message["profile"]["test"] == true).then_some(())?;
        Some(Self {
            name: message["target"]["name"].as_str()?.to_owned(),
            executable: message["executable"].as_str()?.into(),
            folder: Path::new(message["manifest_path"].as_str()?).parent()?.to_owned(),
        })
    }

    /// Returns true if the suite drives the built binaries on the real kernel.
    pub(super) fn is_integration(&self) -> bool {
        self.folder == shell::top().join(INTEGRATION)
    }

    /// Returns the folder of its package below the top of the repository.
    pub(super) fn package(&self) -> String {
        workspace::below_top(&self.folder)
    }

    /// Lists the suite's tests. With a `view`, each runs with only that version of cgroups.
    pub(super) fn tests(&self, view: Option<View>) -> Result<Vec<Test>> {
        let suffix = view.map(|view| format!("@{}", view.word())).unwrap_or_default();
        let suite = format!("{}:{}{suffix}", self.package(), self.name);
        let ignored = self.list(&["--ignored"])?;
        let tests = self.list(&[])?.into_iter().map(|name| {
            let mut command = self.command(view);
            // With one thread, libtest would run the test on the main thread, unlike `cargo test`.
            command.args([&name, "--exact", "--nocapture", "--test-threads", "2"]);
            Test { suite: suite.clone(), is_ignored: ignored.contains(&name), name, command }
        });
        Ok(tests.collect())
    }

    /// Returns one test called `name` that runs the suite's `tests` in one process, a few at once.
    pub(super) fn group(&self, name: &str, tests: &[String]) -> Test {
        let mut command = self.command(None);
        command.args(tests).args(["--exact", "--test-threads", "3"]);
        let name = format!("{name} ({} tests)", tests.len());
        Test { suite: format!("{}:{}", self.package(), self.name), name, command, is_ignored: false }
    }

    fn list(&self, args: &[&str]) -> Result<Vec<String>> {
        let output = self.command(None).arg("--list").args(args).stderr(Stdio::inherit()).output();
        let output = output.ok().filter(|output| output.status.success());
        let output = output.ok_or_else(|| format!("failed to list the tests of {}", self.executable.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }

    /// Returns the command that runs the suite with the counts of CI.
    fn command(&self, view: Option<View>) -> Command {
        let mut command = view.map_or_else(|| Command::new(&self.executable), View::command);
        command.args(view.map(|_| &self.executable));
        // Without the second variable, insta would run `cargo metadata` in each process.
        command.env("PROPTEST_RNG_SEED", PROPTEST_SEED).env("INSTA_WORKSPACE_ROOT", shell::top());
        command.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        if self.is_integration() {
            command.envs(counts::for_ci()).env("SHOAL_BIN_DIR", shell::bin_dir());
        }
        command
    }
}

/// Returns a cargo command that selects the whole workspace and compiles it with clippy.
fn cargo(verb: &str) -> Command {
    let mut command = shell::cargo_command();
    command.current_dir(shell::top()).env("RUSTC_WORKSPACE_WRAPPER", shell::top().join(".ci/clippy"));
    // `cargo xtask soak slow` lacks these settings of `./check`, but must reuse its build.
    command.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false");
    // The feature `oracle` adds the test that compares the seccomp compiler with libseccomp.
    command.args([verb, "--profile", "test", "--workspace", "--features", "runtime/oracle"]);
    command
}

/// Compiles everything, and returns the test executables sorted by package and name.
pub(super) fn all() -> Result<Vec<Suite>> {
    let mut command = cargo("build");
    command.args(["--bins", "--tests", "--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let line = shell::line(&command);
    eprintln!("+ {line}");
    let output = command.output().map_err(|error| format!("{line}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{line}: {}", output.status));
    }
    let mut suites: Vec<Suite> =
        String::from_utf8_lossy(&output.stdout).lines().filter_map(Suite::from_message).collect();
    suites.sort_by(|a, b| (&a.folder, &a.name).cmp(&(&b.folder, &b.name)));
    Ok(suites)
}

/// Returns one test that runs the examples in the documentation of all crates. Cargo builds no
/// executable for those, and a narrower selection of packages would compile the dependencies again.
pub(super) fn doctests() -> Test {
    let mut command = cargo("test");
    command.args(["--doc", "--no-fail-fast"]);
    Test { suite: "workspace".to_owned(), name: "doctests".to_owned(), command, is_ignored: false }
}

/// Returns the integration suite `name`.
pub(super) fn find<'a>(suites: &'a [Suite], name: &str) -> Result<&'a Suite> {
    let found = suites.iter().find(|suite| suite.is_integration() && suite.name == name);
    found.ok_or_else(|| format!("cargo names no executable of the suite {name}"))
}

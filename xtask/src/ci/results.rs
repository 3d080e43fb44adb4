//! Runs single tests, and keeps the result and duration of each in `target/test-results`.
//!
//! Each run of CI adds one file, named after its start in Unix seconds. `grep FAILED` over the
//! folder shows which tests are flaky.

use super::phases::TICKS_PER_SECOND;
use crate::shell::{self, Result};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Instant, UNIX_EPOCH};

/// The most lines of a failed test that are repeated at the end.
const SUMMARY_LINES_MAX: usize = 12;

/// The number of tests in the list of the most expensive ones.
const EXPENSIVE_TESTS: usize = 30;

/// One test and the command that runs only it.
pub(super) struct Test {
    pub(super) suite: String,
    pub(super) name: String,
    pub(super) command: Command,
    /// A virtual machine or a soak task runs the test instead.
    pub(super) is_ignored: bool,
}

#[derive(Default)]
struct Outcome {
    has_passed: bool,
    output: String,
    cpu_seconds: f64,
}

/// The results of one run of CI.
pub(super) struct Results {
    path: PathBuf,
    table: File,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    passed: usize,
    ignored: usize,
    failures: Vec<String>,
    /// Each missing requirement with the test that needs it.
    skips: BTreeSet<(String, String)>,
    costs: Vec<Cost>,
}

/// The times of one test.
struct Cost {
    seconds: f64,
    cpu_seconds: f64,
    name: String,
}

impl Results {
    pub(super) fn create() -> Result<Self> {
        let folder = shell::target().join("test-results");
        let path = folder.join(format!("{}.tsv", UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()));
        let table = fs::create_dir_all(&folder).and_then(|()| File::create(&path));
        let table = table.map_err(|error| format!("create {}: {error}", path.display()))?;
        let results = Self { path, table, totals: Mutex::default() };
        results.add_row("result\tseconds\tcpu\ttest");
        Ok(results)
    }

    /// Runs a test and records its result. Its output is printed only if it fails.
    pub(super) fn run(&self, mut test: Test) {
        let name = format!("{} {}", test.suite, test.name);
        if test.is_ignored {
            self.totals().ignored += 1;
            return self.add_row(&format!("ignored\t0\t0\t{name}"));
        }
        let began = Instant::now();
        let Outcome { has_passed, output, cpu_seconds } = self
            .execute(&mut test.command)
            .unwrap_or_else(|error| Outcome { output: error.to_string(), ..Outcome::default() });
        requirements(&output).for_each(|requirement| self.skip(&name, requirement));
        let result = if !has_passed {
            println!("---- {name} ----\n{output}\nrepeat with: {:?}", test.command);
            self.totals().failures.push(format!("failed: {name}\n    {}", summary(&output)));
            "FAILED"
        } else if requirements(&output).next().is_some() {
            "skipped"
        } else {
            self.totals().passed += 1;
            "ok"
        };
        let seconds = began.elapsed().as_secs_f64();
        self.add_row(&format!("{result}\t{seconds:.2}\t{cpu_seconds:.2}\t{name}"));
        self.totals().costs.push(Cost { seconds, cpu_seconds, name });
    }

    /// Records that the test `name` lacks `requirement`.
    fn skip(&self, name: &str, requirement: &str) {
        self.totals().skips.insert((requirement.to_owned(), name.to_owned()));
    }

    /// Lists the most expensive tests and the skips. Fails if a test has failed, or lacks a
    /// requirement that is not `expected`.
    pub(super) fn finish(self, expected: &[&str]) -> Result<()> {
        let allowed = std::env::var("SHOAL_ALLOW_SKIPS").unwrap_or_default();
        let mut totals = self.totals();
        totals.costs.sort_by(|a, b| b.cpu_seconds.total_cmp(&a.cpu_seconds));
        println!("ci: the tests with the most CPU time\n seconds      cpu  test");
        for Cost { seconds, cpu_seconds, name } in totals.costs.iter().take(EXPENSIVE_TESTS) {
            println!("{seconds:8.1} {cpu_seconds:8.1}  {name}");
        }
        for (requirement, name) in &totals.skips {
            println!("ci: skipped, needs {requirement}: {name}");
        }
        println!(
            "ci: {} not run here, but by `cargo xtask soak slow` or another soak; see {}",
            totals.ignored,
            self.path.display()
        );
        println!("ci: {} passed, {} failed, {} skipped", totals.passed, totals.failures.len(), totals.skips.len());
        totals.verdict(&allowed.split(',').chain(expected.iter().copied()).collect::<Vec<_>>())
    }

    /// Collects the output in a file, because a leaked process would keep a pipe open.
    fn execute(&self, command: &mut Command) -> io::Result<Outcome> {
        let path = self.path.with_extension(format!("{}.log", nix::unistd::gettid()));
        let log = File::options().create(true).append(true).open(&path)?;
        let mut child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let cpu_seconds = cpu_seconds_at_exit(Pid::from_raw(child.id().cast_signed())).unwrap_or_default();
        let has_passed = child.wait()?.success();
        let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        fs::remove_file(path)?;
        Ok(Outcome { has_passed, output, cpu_seconds })
    }

    fn add_row(&self, row: &str) {
        println!("{row}");
        let mut totals = self.totals();
        if let Err(error) = writeln!(&self.table, "{row}") {
            totals.failures.push(format!("write {}: {error}", self.path.display()));
        }
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().expect("no holder of the lock panics")
    }
}

impl Totals {
    fn verdict(&self, allowed: &[&str]) -> Result<()> {
        let mut problems = self.failures.clone();
        for (requirement, name) in self.skips.iter().filter(|(requirement, _)| !allowed.contains(&requirement.as_str()))
        {
            problems.push(format!("unexpected skip: {name}; to accept it, add {requirement} to SHOAL_ALLOW_SKIPS"));
        }
        if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
    }
}

/// Waits until a child exits, and leaves it unreaped. Returns its CPU time, which includes that of
/// the processes that it has waited for.
fn cpu_seconds_at_exit(pid: Pid) -> Option<f64> {
    waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The fields utime, stime, cutime and cstime of proc_pid_stat(5).
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    Some(times.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND)
}

/// Returns the requirements that a test has reported as missing.
fn requirements(output: &str) -> impl Iterator<Item = &str> {
    output.split(testkit::SKIP_MARKER).skip(1).filter_map(|rest| rest.split_whitespace().next())
}

/// Returns the start of the first panic message, or else the end of the output.
fn summary(output: &str) -> String {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    let tail = lines.len().saturating_sub(SUMMARY_LINES_MAX);
    let start = lines.iter().position(|line| line.contains(" panicked at ")).unwrap_or(tail);
    let message = lines.into_iter().skip(start).take_while(|line| !["stack backtrace:", "failures:"].contains(line));
    message.take(SUMMARY_LINES_MAX).collect::<Vec<_>>().join("\n    ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell script as a test, and returns the verdict of a run that may lack root.
    fn verdict(script: &str) -> Result<()> {
        let path = std::env::temp_dir().join("shoal-results");
        let results = Results { path, table: File::create("/dev/null").unwrap(), totals: Mutex::default() };
        let mut command = Command::new("sh");
        command.args(["-c", &script.replace("SKIP ", &format!("'{}'", testkit::SKIP_MARKER))]);
        results.run(Test { suite: "a".into(), name: "b".into(), command, is_ignored: false });
        results.totals().verdict(&["root"])
    }

    #[test]
    fn only_an_unexpected_skip_fails() {
        assert_eq!(verdict("echo test b ... SKIP root >&2"), Ok(()));
        assert!(verdict("echo SKIP kernel >&2").unwrap_err().starts_with("unexpected skip: a b"));
    }

    #[test]
    fn summary_keeps_only_the_failure_message() {
        let script = r"printf 'noise\n\nb panicked at b.rs\nno mount\nstack backtrace:\n0: std\n'; exit 101";
        assert_eq!(verdict(script).unwrap_err(), "failed: a b\n    b panicked at b.rs\n    no mount");
    }
}

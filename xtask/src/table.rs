//! Generates `target/runtime-table.md` by running the runtime test suite against runc, crun and
//! shoal in each cgroup setup (called a "view"). Failing tests are listed in the table and do not
//! fail this task.

use crate::shell::{self, Result};
use crate::suite;
use crate::view::View;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Runtime names as they appear in the suite's JSON output.
const SUBJECTS: [&str; 3] = ["runc", "crun", "ours"];

/// The JSON test results for one cgroup setup, keyed by test name.
type Lines = BTreeMap<String, Value>;

/// The cgroup setups to test, in the order of the table's columns.
const VIEWS: [&str; 4] = ["v1", "hybrid", "v2", "cgroup2"];

/// Runs the runtime test suite in each cgroup setup and writes `target/runtime-table.md`.
/// `--view NAME` and a test name filter limit what is run. The rest of the table comes from cached
/// results.
pub(crate) fn run(args: &[String]) -> Result<()> {
    if args.first().map(String::as_str) != Some("runtime") {
        return Err("usage: cargo xtask table runtime".into());
    }
    let only = crate::bench::value(args, "--view");
    let filter = args.get(1).map(String::as_str).filter(|word| !word.starts_with("--"));
    let suite = suite::binary("runtime")?;
    for view in VIEWS.into_iter().filter(|view| only.is_none_or(|only| only == *view)) {
        let Some(command) = command(view)? else { continue };
        lines(command, &suite, filter, view)?;
    }
    let mut views: Vec<(&str, Lines)> = VIEWS.into_iter().map(|view| (view, known(view))).collect();
    views.retain(|(_, lines)| !lines.is_empty());
    let path = shell::target().join("runtime-table.md");
    std::fs::write(&path, page(&views)?).map_err(|error| format!("write {}: {error}", path.display()))?;
    println!("{} written", path.display());
    Ok(())
}

/// Returns the path of the file that caches the test results for the cgroup setup `view`.
fn kept(view: &str) -> PathBuf {
    shell::target().join("table").join(format!("{view}.jsonl"))
}

/// Loads the cached test results for the cgroup setup `view`.
fn known(view: &str) -> Lines {
    let text = std::fs::read_to_string(kept(view)).unwrap_or_default();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter_map(|line| Some((line["case"].as_str()?.to_owned(), line))).collect()
}

fn keep(view: &str, lines: &Lines) -> Result<()> {
    let path = kept(view);
    let text: String = lines.values().map(|line| format!("{line}\n")).collect();
    std::fs::create_dir_all(shell::target().join("table"))
        .and_then(|()| std::fs::write(&path, text))
        .map_err(|error| format!("write {}: {error}", path.display()))
}

/// Returns a wrapper command that runs its arguments in the cgroup setup `view`, or `None` if this
/// host cannot provide that setup.
fn command(view: &str) -> Result<Option<Command>> {
    Ok(match view {
        "v1" => View::V1.lacking().is_none().then(|| View::V1.command()),
        "cgroup2" => Some(View::V2.command()),
        "hybrid" => Path::new("/sys/fs/cgroup/unified/cgroup.controllers").exists().then(|| Command::new("env")),
        _ => {
            let me = shell::own_program()?;
            let mut machine = Command::new(me);
            machine.args(["vm", "--"]);
            Some(machine)
        }
    })
}

/// Runs the test suite in the cgroup setup `view`. Each result is cached as it arrives, so an
/// interrupted run keeps the results so far.
fn lines(mut command: Command, suite: &Path, filter: Option<&str>, view: &str) -> Result<()> {
    command.arg(suite).arg("--table").args(filter).env("SHOAL_BIN_DIR", shell::bin_dir());
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|error| format!("start the suite: {error}"))?;
    let mut lines = if filter.is_some() { known(view) } else { Lines::new() };
    let mut has_cases = false;
    let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
    for line in output.lines().map_while(std::result::Result::ok) {
        let Ok(line) = serde_json::from_str::<Value>(line.trim()) else { continue };
        if let Some(case) = line["case"].as_str() {
            let words = SUBJECTS.map(|name| if line[name].is_null() { "pass" } else { "FAIL" });
            eprintln!("{case:80} {}", words.join(" "));
            lines.insert(case.to_owned(), line);
            keep(view, &lines)?;
            has_cases = true;
        }
    }
    // Ignore the suite's exit status, because individual failures are expected and are reported in
    // the table.
    let _ = child.wait();
    if has_cases { Ok(()) } else { Err("the suite printed no case".into()) }
}

fn version(program: &str) -> String {
    let text = shell::output(program, &["--version"]).unwrap_or_default();
    text.lines().next().unwrap_or("not installed").trim().to_owned()
}

fn page(views: &[(&str, Lines)]) -> Result<String> {
    let mut page = String::new();
    let mut notes: Vec<String> = Vec::new();
    let ours = shell::bin_dir().join("shoal-runtime");
    let commit = shell::output("git", &["-C", &shell::top().to_string_lossy(), "rev-parse", "--short", "HEAD"])?;
    let _ = write!(
        page,
        "# Runtime test results

The tests in `integration/suites/runtime` run unchanged against Debian's runc and crun and against
`shoal-runtime` (`ours` in the table).

Generated by `cargo xtask table runtime` at commit {}. Do not edit.

Each test runs in four cgroup setups:

- **v1**: only the cgroup v1 hierarchies.
- **hybrid**: the v1 hierarchies and a v2 hierarchy. crun does not support this setup.
- **v2**: the virtual machine of `cargo xtask vm`. Its older kernel lacks the cpuset controller,
  time namespaces, ID-mapped mounts and Landlock.
- **cgroup2**: only the host's v2 hierarchy, in a separate mount namespace. All controllers except
  hugetlb are bound to v1, so tests that need memory, cpu, pids or cpuset fail.

The number after a failure refers to the [list of failures](#failures). `–` means not run.

Versions tested:

- {}
- {}
- {}

| Test |",
        commit.trim(),
        version("runc"),
        version("crun"),
        version(&ours.to_string_lossy()),
    );
    let columns: Vec<(usize, &str, &str)> = views
        .iter()
        .enumerate()
        .flat_map(|(at, (view, _))| {
            // Omit crun's column for the hybrid cgroup setup, because crun does not run on hosts
            // that mount both cgroup v1 and v2.
            let names = SUBJECTS.into_iter().filter(|name| !(*view == "hybrid" && *name == "crun"));
            names.map(move |name| (at, *view, name))
        })
        .collect();
    for (_, view, name) in &columns {
        let _ = write!(page, " {view} {name} |");
    }
    let _ = writeln!(page, "\n|---|{}", "---|".repeat(columns.len()));
    let mut counts = vec![(0, 0); columns.len()];
    for case in views.first().ok_or("there are no results yet")?.1.keys() {
        let _ = write!(page, "| {} |", case.replace("::", ": ").replace('_', " "));
        for ((at, view, name), count) in columns.iter().zip(&mut counts) {
            let Some(line) = views[*at].1.get(case) else {
                page.push_str(" – |");
                continue;
            };
            count.1 += 1;
            match line[name].as_str() {
                None => {
                    count.0 += 1;
                    page.push_str(" pass |");
                }
                Some(why) => {
                    let note = format!("{name}, {view}: {}", reason(line, name, why));
                    let number = notes.iter().position(|known| *known == note).unwrap_or_else(|| {
                        notes.push(note);
                        notes.len() - 1
                    });
                    let _ = write!(page, " **fail** ({}) |", number + 1);
                }
            }
        }
        page.push('\n');
    }
    let sums: Vec<String> = counts.iter().map(|(passed, all)| format!("{passed} of {all}")).collect();
    let _ = writeln!(page, "| **passed** | {} |\n\n## Failures\n", sums.join(" | "));
    page.push_str("Each entry gives the known difference of that runtime version, or else the start of the error.\n\n");
    for (number, note) in notes.iter().enumerate() {
        let _ = writeln!(page, "{}. {note}", number + 1);
    }
    page.push_str(VALUES);
    Ok(page)
}

/// A Markdown section appended to the page. It explains the differences between runtimes that
/// `cargo xtask soak configs` found.
const VALUES: &str = include_str!("table/values.md");

/// Returns the explanation to print for a test that the runtime `name` failed. Uses the test's note
/// about a known difference in that runtime if there is one, and otherwise the start of the error
/// message.
fn reason(line: &Value, name: &str, why: &str) -> String {
    let known = line["differs"].as_array().into_iter().flatten().find(|differs| differs["peer"] == name);
    if let Some(known) = known.and_then(|known| known["why"].as_str()) {
        // Tests in the `runc_compat` module expect the behaviour of runc 1.5.1. Say so in the
        // explanation, because Debian's runc is older and can fail them.
        let newer = line["case"].as_str().is_some_and(|case| case.starts_with("runc_compat::"));
        return if newer { format!("{known} (the test follows runc 1.5.1)") } else { known.to_owned() };
    }
    let output = why.lines().find_map(|line| line.strip_prefix("stderr: ")).or_else(|| why.lines().next());
    let output = output.filter(|line| !line.trim().is_empty()).unwrap_or("no error message");
    let output = output.replace('|', "/").replace(&format!("{}/", shell::top().display()), "");
    // If the error is a log line of the form `time=… level=… msg=…`, keep only the message.
    let message = output.split("msg=").nth(1).unwrap_or(&output);
    let mut text: String = message.trim_matches('"').chars().take(160).collect();
    // Cut the message off at the first temporary path. Such paths differ on every run and would
    // change the generated table.
    if let Some(at) = text.find("/tmp/") {
        text.truncate(at);
        text.push_str("(a path)");
    }
    text
}

//! Crash tests for the runtime. They kill it at each system call of create, start, exec and delete,
//! then check that `delete --force` leaves no state, cgroup, mount or process behind.
//!
//! `SHOAL_CRASH_STRIDE` (default 9) tries every n-th call; `cargo xtask soak crash` tries each.

use integration::bundle::Bundle;
use integration::scratch::mounts_below;
use integration::{Cmd, Scratch, binaries, eventually};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for a killed container's processes to exit.
const SOON: Duration = Duration::from_secs(20);

fn stride() -> u32 {
    std::env::var("SHOAL_CRASH_STRIDE").ok().and_then(|text| text.parse().ok()).unwrap_or(9)
}

/// A crash test scenario: the runtime operation to kill (such as `create`), and the setup that must
/// run before it.
struct Walk {
    /// The container's program.
    program: &'static [&'static str],
    /// If `true`, strace also follows the runtime's child processes (`-f`). strace then does not
    /// exit until all of those children have exited.
    follow: bool,
    prepare: fn(&Attempt),
    operation: fn(&Attempt) -> Cmd,
}

/// The bundle and state directory for one run of an operation.
struct Attempt {
    bundle: Bundle,
    root: Scratch,
}

impl Attempt {
    fn new(program: &[&str]) -> Self {
        let bundle = Bundle::new(program);
        bundle.write();
        Self { bundle, root: Scratch::new("state") }
    }

    fn runtime(&self, args: &[&str]) -> Cmd {
        Cmd::new(binaries::runtime()).arg("--root").arg(self.root.path()).args(args)
    }

    fn create(&self) -> Cmd {
        self.runtime(&["create", "--bundle"]).arg(self.bundle.path()).arg(self.bundle.id())
    }

    /// Lists the container's leftovers on the host, one per line.
    fn left(&self) -> String {
        let mut left = Vec::new();
        let state: Vec<PathBuf> =
            std::fs::read_dir(self.root.path()).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        left.extend(
            state
                .iter()
                .filter(|path| path.file_name().is_some_and(|name| name == self.bundle.id()))
                .map(|path| format!("state {}", path.display())),
        );
        left.extend(mounts_below(self.bundle.path()).iter().map(|mount| format!("mount {}", mount.display())));
        left.extend(cgroups_called(self.bundle.id()).iter().map(|cgroup| format!("cgroup {}", cgroup.display())));
        left.extend(processes_of(self.bundle.path()));
        left.join("\n")
    }
}

fn cgroups_called(id: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
        let below = Cmd::new("find").arg(hierarchy.path()).args(["-type", "d", "-name", id]).run().stdout;
        found.extend(below.lines().map(PathBuf::from));
    }
    found
}

/// Returns the live processes whose command line contains the path `bundle`. This finds runtime
/// child processes that were left hanging.
fn processes_of(bundle: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
        if pid == std::process::id() {
            continue;
        }
        let line = std::fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default().replace('\0', " ");
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        if line.contains(&*bundle.to_string_lossy()) && !line.starts_with("strace") && !status.contains("State:\tZ") {
            found.push(format!("process {pid} {line}"));
        }
    }
    found
}

/// A point at which to kill the runtime: a system call name and a 1-based count. For example,
/// `("mount", 3)` is a process's third `mount` call.
type Point = (String, u32);

/// Runs the operation once under strace and returns one [`Point`] per system call, at which a later
/// run can be killed. Each system call name is counted separately in each process, matching
/// strace's `inject=…:when=N`.
fn points(walk: &Walk) -> Vec<Point> {
    let attempt = Attempt::new(walk.program);
    (walk.prepare)(&attempt);
    let log = attempt.root.join("calls");
    let _ = traced(walk, &(walk.operation)(&attempt), &["-o", &log.to_string_lossy()]).run().expect_success();
    let text = std::fs::read_to_string(&log).expect("strace writes its log");
    std::fs::remove_file(&log).expect("the log can be removed");
    let _ = attempt.runtime(&["delete", "--force", attempt.bundle.id()]).ok();
    let mut made: BTreeMap<(String, String), u32> = BTreeMap::new();
    let mut points = Vec::new();
    for line in text.lines() {
        let (process, call) = if walk.follow { line.split_once(' ').unwrap_or(("", line)) } else { ("", line) };
        let name: String = call.trim_start().chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
        if name.is_empty() || !call.contains('(') {
            continue;
        }
        let count = made.entry((process.to_owned(), name.clone())).or_default();
        *count += 1;
        points.push((name, *count));
    }
    let mut seen = BTreeSet::new();
    points.retain(|point| seen.insert(point.clone()));
    points
}

fn traced(walk: &Walk, operation: &Cmd, options: &[&str]) -> Cmd {
    let inner = operation.command();
    let follow: &[&str] = if walk.follow { &["-f"] } else { &[] };
    Cmd::new("strace")
        .arg("-qq")
        .args(follow)
        .args(options)
        .arg(inner.get_program())
        .args(inner.get_args())
        .deadline(Duration::from_secs(60))
}

/// Runs `walk.operation` repeatedly, killing it at a different system call each time, and checks
/// that `delete --force` then cleans up everything. Only every n-th system call is tried, where n
/// is `SHOAL_CRASH_STRIDE`.
fn walk(walk: &Walk) {
    let _ = binaries::tool("strace", "strace");
    let points = points(walk);
    let mut tried = 0;
    for (name, count) in points.iter().step_by(stride() as usize) {
        let attempt = Attempt::new(walk.program);
        (walk.prepare)(&attempt);
        let operation = (walk.operation)(&attempt);
        let kill = format!("inject={name}:signal=SIGKILL:when={count}");
        let _ = traced(walk, &operation, &["-o", "/dev/null", "-e", &kill]).run();
        tried += 1;
        let _ = attempt.runtime(&["delete", "--force", attempt.bundle.id()]).run().expect_success();
        let left = eventually_empty(&attempt);
        assert!(left.is_empty(), "killed at {name} {count} of {}:\n{left}", operation.line());
    }
    assert!(tried > 0, "no system calls were traced");
    println!("{tried} of {} points tried", points.len());
}

fn eventually_empty(attempt: &Attempt) -> String {
    let deadline = std::time::Instant::now() + SOON;
    let mut left = attempt.left();
    while !left.is_empty() && std::time::Instant::now() < deadline {
        left = attempt.left();
    }
    left
}

/// A command that runs until it is killed.
const STAYS: [&str; 2] = ["probe", "pause"];

#[test]
fn create_killed_anywhere_leaves_nothing_after_delete() {
    walk(&Walk { program: &STAYS, follow: false, prepare: |_| {}, operation: Attempt::create });
}

#[test]
fn a_stage_of_run_killed_anywhere_leaves_nothing_after_delete() {
    walk(&Walk {
        program: &["probe", "true"],
        follow: true,
        prepare: |_| {},
        operation: |attempt| attempt.runtime(&["run", "--bundle"]).arg(attempt.bundle.path()).arg(attempt.bundle.id()),
    });
}

#[test]
fn start_killed_anywhere_leaves_nothing_after_delete() {
    walk(&Walk {
        program: &STAYS,
        follow: false,
        prepare: |attempt| drop(attempt.create().ok()),
        operation: |attempt| attempt.runtime(&["start", attempt.bundle.id()]),
    });
}

#[test]
fn exec_killed_anywhere_leaves_nothing_after_delete() {
    walk(&Walk {
        program: &STAYS,
        follow: false,
        prepare: |attempt| {
            let _ = attempt.create().ok();
            let _ = attempt.runtime(&["start", attempt.bundle.id()]).ok();
        },
        operation: |attempt| attempt.runtime(&["exec", attempt.bundle.id(), "/bin/probe", "true"]),
    });
}

#[test]
fn delete_killed_anywhere_can_be_repeated() {
    walk(&Walk {
        program: &STAYS,
        follow: false,
        prepare: |attempt| {
            let _ = attempt.create().ok();
            let _ = attempt.runtime(&["start", attempt.bundle.id()]).ok();
        },
        operation: |attempt| attempt.runtime(&["delete", "--force", attempt.bundle.id()]),
    });
}

#[test]
fn leftover_check_detects_a_live_container() {
    let attempt = Attempt::new(&STAYS);
    let _ = attempt.create().ok();
    let left = attempt.left();
    assert!(left.contains("state ") && left.contains("cgroup "), "{left}");
    let _ = attempt.runtime(&["delete", "--force", attempt.bundle.id()]).ok();
    eventually("nothing is left", SOON, || attempt.left().is_empty().then_some(()));
}

#[test]
fn hook_deleting_its_own_container_fails_without_deadlock() {
    let mut attempt = Attempt::new(&STAYS);
    let root = attempt.root.path().to_owned();
    let id = attempt.bundle.id().to_owned();
    let args = serde_json::json!(["shoal-runtime", "--root", root, "delete", "--force", id]);
    let hook = serde_json::json!([{"path": binaries::runtime(), "args": args}]);
    attempt.bundle.config["hooks"] = serde_json::json!({"createRuntime": hook});
    attempt.bundle.write();
    let created = attempt.create().deadline(Duration::from_secs(20)).run().expect_failure();
    assert!(created.stderr.contains("which has started this command"), "{}", created.stderr);
    assert!(eventually_empty(&attempt).is_empty());
    // Check that a poststart hook can delete its own container. This must not deadlock, because the
    // runtime releases the container's lock before it runs poststart hooks.
    attempt.bundle.config["hooks"] = serde_json::json!({"poststart": hook});
    attempt.bundle.write();
    let _ = attempt.create().ok();
    let _ = attempt.runtime(&["start", &id]).deadline(Duration::from_secs(20)).run().expect_success();
    let _ = attempt.runtime(&["delete", "--force", &id]).ok();
    assert!(eventually_empty(&attempt).is_empty());
}

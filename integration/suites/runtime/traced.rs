//! Observes the runtime's defences in the system calls that it makes for an ordinary container.

use crate::case::cases;
use crate::hostile::own_users;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Cmd, Outcome, binaries};
use serde_json::json;

cases! { "traced":
    a_start_resolves_paths_inside_the_root ["runc": "uses other system calls", "crun": "uses other system calls"],
    the_runtime_is_protected_before_it_enters_a_container ["runc": "uses other system calls", "crun": "uses other system calls"],
    a_working_directory_without_a_path_is_refused ["runc": "uses other system calls", "crun": "uses other system calls"],
    the_hosts_procfs_and_sysfs_are_unmounted ["runc": "uses other system calls", "crun": "uses other system calls"],
    devices_are_filtered_by_default ["runc": "uses other system calls", "crun": "uses other system calls"],
}

const HIDE: &str = "PR_SET_DUMPABLE, SUID_DUMP_DISABLE";

/// Runs `cmd` under strace. Returns its outcome and the calls of all its processes.
fn strace(bundle: &Bundle, options: &[&str], cmd: &Cmd) -> (Outcome, String) {
    let file = bundle.path().join("trace");
    let line = format!("exec {}", cmd.line());
    let tracer = Cmd::new(binaries::tool("strace", "strace")).args(options).args(["-f", "-o"]).arg(&file);
    let outcome = tracer.args(["sh", "-c", line.as_str()]).run();
    (outcome, std::fs::read_to_string(&file).expect("strace writes"))
}

/// Returns the calls of a successful `run` with `flags`.
fn trace_run(subject: &Subject, bundle: &Bundle, flags: &[&str]) -> String {
    bundle.write();
    let _container = subject.container(bundle);
    let run = subject.cmd(["run"]).args(flags).arg("--bundle").arg(bundle.path()).arg(bundle.id());
    let (outcome, trace) = strace(bundle, &[], &run);
    let _ = outcome.expect_success();
    trace
}

/// Returns the calls before the first `call`.
fn before<'a>(trace: &'a str, call: &str) -> &'a str {
    trace.split_once(call).unwrap_or_else(|| panic!("no {call} in {trace}")).0
}

/// Returns the calls after the last `call`.
fn after<'a>(trace: &'a str, call: &str) -> &'a str {
    trace.rsplit_once(call).unwrap_or_else(|| panic!("no {call} in {trace}")).1
}

/// Asserts that some call contains `word`, and that each such call contains one of `guards`.
fn assert_guarded(trace: &str, word: &str, guards: &[&str]) {
    assert!(trace.contains(word), "no {word} in {trace}");
    for call in trace.lines().filter(|call| call.contains(word)) {
        assert!(guards.iter().any(|guard| call.contains(*guard)), "{call} lacks {guards:?}");
    }
}

fn a_start_resolves_paths_inside_the_root(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let source = bundle.path().join("config.json");
    bundle.mount(json!({"destination": "/new-point/folder", "type": "tmpfs", "source": "tmpfs"}));
    bundle.mount(json!({"destination": "/new-point/file", "type": "bind", "source": source, "options": ["bind"]}));
    bundle.config["process"]["cwd"] = "/new-point/work".into();
    bundle.config["process"]["terminal"] = true.into();
    let trace = trace_run(subject, &bundle, &[]);
    let setup = before(&trace, "pivot_root(");
    for path in ["new-point/folder\", ", "new-point/file\", ", "new-point/work\", "] {
        assert_guarded(setup, path, &["RESOLVE_IN_ROOT"]);
    }
    // Mounts are attached to descriptors, so no path is resolved a second time.
    assert_guarded(setup, "move_mount(", &["MOVE_MOUNT_T_EMPTY_PATH"]);
    assert!(!setup.contains(" mount("), "{setup}");
    assert_guarded(setup, "console\", ", &["RESOLVE_NO_SYMLINKS", "O_EXCL"]);
    // After the last mount, the runtime checks that procfs and sysfs are still in their places.
    for view in ["\"proc\"", "\"sys\""] {
        assert_guarded(after(setup, "move_mount("), view, &["RESOLVE_NO_SYMLINKS"]);
    }
    assert_guarded(after(&trace, "pivot_root("), "\"/etc/passwd\"", &["O_NONBLOCK"]);
}

fn the_runtime_is_protected_before_it_enters_a_container(subject: &Subject) {
    let check = |trace: &str| {
        let alone = before(trace, "clone3(");
        assert!(alone.contains(HIDE), "{alone}");
        // The runtime continues from a read-only mount of its executable, in one of two ways.
        let sealed = alone.split_once("attr_set=MOUNT_ATTR_RDONLY").expect("a read-only mount").1;
        assert!(sealed.contains("PR_SET_MM_MAP") || sealed.contains("execveat("), "{alone}");
        assert!(before(trace, "chdir(\"/home\"").contains("close_range(3,"), "{trace}");
    };
    for users in [false, true] {
        let mut bundle = Bundle::new(&["probe", "true"]);
        bundle.config["process"]["cwd"] = "/home".into();
        if users {
            own_users(&mut bundle);
        }
        check(&trace_run(subject, &bundle, &[]));
        bundle.config["process"]["args"][1] = "pause".into();
        let container = subject.start(&bundle);
        let (outcome, trace) = strace(&bundle, &[], &container.cmd("exec").args(["probe", "true"]));
        let _ = outcome.expect_success();
        check(&trace);
        if users {
            // A change of the user resets the flag.
            assert!(after(before(&trace, "chdir(\"/home\""), "setresuid(").contains(HIDE), "{trace}");
        }
    }
}

fn a_working_directory_without_a_path_is_refused(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "true"]);
    bundle.write();
    let _container = subject.container(&bundle);
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    // getcwd(3) reports this error for a directory outside the root.
    let error = strace(&bundle, &["-e", "inject=getcwd:error=ENOENT"], &run).0.expect_failure().stderr;
    assert!(error.contains("working directory is outside of container"), "{error}");
}

fn the_hosts_procfs_and_sysfs_are_unmounted(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "true"]);
    assert_guarded(after(&trace_run(subject, &bundle, &[]), "pivot_root("), "umount2(\".\"", &["MNT_DETACH"]);
    let trace = trace_run(subject, &bundle, &["--no-pivot"]);
    for call in ["umount2(\"/proc\"", "umount2(\"/sys\""] {
        assert_guarded(&trace, call, &["MNT_DETACH"]);
    }
}

fn devices_are_filtered_by_default(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"].as_object_mut().expect("a map").remove("resources");
    let trace = trace_run(subject, &bundle, &[]);
    assert!(trace.contains("devices.deny") || trace.contains("BPF_PROG_ATTACH"), "{trace}");
}

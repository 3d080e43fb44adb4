//! Checks that commands avoid slow steps: helper programs, and moving a process between cgroups.

use crate::engine::case::Place;
use integration::binaries;
use std::collections::BTreeSet;

/// Runs `shoal LINE` under strace and returns the trace of the comma-separated system `calls`.
fn traced(place: &Place, calls: &str, line: &str) -> String {
    let trace = place.host.root().join("trace");
    let shoal = place.cmd(line);
    let run = place
        .host
        .cmd(binaries::tool("strace", "strace"))
        .args(["-f", "-qq", "-e", &format!("trace={calls}"), "-e", "signal=none", "-o"])
        .arg(&trace)
        .args(["--", "sh", "-c", &format!("exec {}", shoal.line())])
        .run();
    let _ = run.expect_success();
    std::fs::read_to_string(&trace).expect("strace writes")
}

/// Returns the names of the programs that `shoal LINE` executes.
fn executed(place: &Place, line: &str) -> BTreeSet<String> {
    let text = traced(place, "execve,execveat", line);
    let done = text.lines().filter(|line| line.trim_end().ends_with("= 0"));
    let names = done.filter_map(|line| Some(line.split_once('"')?.1.split_once('"')?.0.rsplit('/').next()?.to_owned()));
    names.collect()
}

#[test]
fn a_whole_run_executes_no_helper() {
    let place = Place::new("strace");
    let _ = place.ok("network create web");
    let _ = place.ok("volume create data");
    let ours = ["shoal", "shoal-monitor", "shoal-runtime", "sh", "nsenter", "true"];
    for line in [
        "run --rm -p 8080:80 -v data:/etc --tmpfs /t BB true",
        "run --rm --network web --network-alias other -p 8081:81/udp --read-only -m 64m BB true",
        "run --rm --userns auto --device /dev/null BB true",
        "run -d --name box -p 8082:82 BB true",
        "rm -f box",
    ] {
        let names = executed(&place, line);
        let foreign: Vec<_> = names.iter().filter(|name| !ours.contains(&name.as_str())).collect();
        assert!(foreign.is_empty(), "{line} executed {foreign:?}");
        assert!(names.contains("shoal"), "{line}: {names:?}");
    }
}

/// A write to `cgroup.procs` waits about 10 ms for an RCU grace period.
#[test]
fn exec_joins_the_cgroups_without_writing_to_cgroup_procs() {
    let place = Place::new("strace-exec");
    for flags in ["", "--userns auto"] {
        let id = place.ok(&format!("run -d {flags} BB sleep 1000"));
        let trace = traced(&place, "%file", &format!("exec {id} cmp /proc/1/cgroup /proc/self/cgroup"));
        assert_eq!(trace.lines().find(|line| line.contains("cgroup.procs") && line.contains("O_WRONLY")), None);
    }
}

#[test]
fn a_one_off_container_syncs_nothing() {
    let place = Place::new("strace-sync");
    let line = "run --rm --name job -v data:/etc BB true";
    let _ = place.ok(line);
    let trace = traced(&place, "fsync,fdatasync,syncfs", line);
    assert!(!trace.contains("sync"), "{trace}");
}

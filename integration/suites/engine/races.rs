//! Tests commands that coincide with a container's exit or with a signal.

use crate::engine::case::{PATIENCE, Place};
use integration::{Cmd, binaries, eventually, scratch};
use std::os::unix::process::ExitStatusExt;

#[test]
fn a_command_that_meets_the_exit_treats_the_container_as_stopped() {
    let place = Place::new("exit-race");
    let _ = place.ok("run -d --name box --network none BB sleep 1000");
    let _ = place.ok("exec box touch /made");
    // The suspended monitor cannot record the exit, so each command finds the container running.
    let pid = place.pid("box").to_string();
    let status = || std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it is not reaped");
    let monitor = status().lines().find_map(|line| line.strip_prefix("PPid:")).expect("a parent").trim().to_owned();
    let _ = Cmd::new("kill").args(["-STOP", &monitor]).ok();
    let _ = Cmd::new("kill").args(["-KILL", &pid]).ok();
    eventually("the process has exited", PATIENCE, || status().contains("zombie").then_some(()));
    let lines =
        ["update --pids-limit 50 box", "cp box:/made ~/made", "pause box", "exec box true", "exec -u 1 box true"];
    let outcomes = lines.map(|line| place.run(line));
    let _ = Cmd::new("kill").args(["-CONT", &monitor]).ok();
    // These are the results of dockerd 28.5.2 for a stopped container.
    let results = outcomes.each_ref().map(|out| (out.status.success(), out.stderr.contains("is not running")));
    assert_eq!(results, [(true, false), (true, false), (false, true), (false, true), (false, true)], "{outcomes:#?}");
}

#[test]
fn commit_succeeds_if_the_container_exits_before_it_is_paused() {
    let place = Place::new("commit-race");
    let _ = place.ok("run -d --name box --network none BB sleep 1000");
    let _ = place.ok("exec box touch /made");
    let pid = place.pid("box");
    let runtime = binaries::built("shoal-runtime");
    let script = format!("kill -9 {pid}; while [ -e /proc/{pid} ]; do :; done; exec {} \"$@\"", runtime.display());
    // dockerd 28.5.2 commits a container that exits at once.
    let _ = place.cmd("commit box saved").env("SHOAL_RUNTIME", place.script("runtime.sh", &script)).ok();
    let _ = place.ok("run --rm --network none saved ls /made");
}

#[test]
fn a_signal_during_the_start_of_run_rm_leaves_nothing() {
    let place = Place::new("early-signal");
    let real = binaries::built("shoal-monitor");
    for then in ["exit 1".to_owned(), format!("exec {} \"$@\"", real.display())] {
        let monitor = place.script("monitor.sh", &format!("kill -TERM $PPID; {then}"));
        let outcome = place.cmd("run --rm --network none BB sleep 1000").env("SHOAL_MONITOR", monitor).run();
        assert_eq!((outcome.status.signal(), place.ok("ps -aq").as_str()), (Some(15), ""), "{}", outcome.stderr);
        assert!(scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
    }
}

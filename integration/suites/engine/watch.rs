//! Tests recovery when a container's supervising `shoal-monitor` process is killed. The monitor of
//! another container must notice this and apply the orphaned container's restart policy.

use crate::engine::case::{PATIENCE, Place};
use crate::engine::faults::monitor;
use integration::{Cmd, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;

/// Kills the `shoal-monitor` processes of the containers `ids`. All PIDs are looked up first, so
/// that the kills happen together, before a surviving monitor starts recovery.
fn kill_monitors(place: &Place, ids: &[&String]) {
    let monitors: Vec<i32> = ids.iter().map(|id| monitor(place, id)).collect();
    monitors.iter().for_each(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL).expect("the process exists"));
}

/// Waits until the container is running with a restart count of `count`, and returns its PID.
fn await_restarts(place: &Place, name: &str, count: u32) -> i32 {
    let wanted = format!("{count} running");
    eventually(&format!("{name} is restarted"), PATIENCE, || {
        (place.run(&format!("inspect -f '{{{{.RestartCount}}}} {{{{.State.Status}}}}' {name}")).stdout.trim() == wanted)
            .then_some(())
    });
    place.pid(name)
}

#[test]
fn restart_policy_applies_when_a_monitor_is_killed() {
    let place = Place::new("watch");
    let run =
        |name: &str, more: &str| place.ok(&format!("run -d --name {name} --stop-signal KILL {more} BB sleep 1000"));
    let always = run("always", "--restart always -p 8080:80");
    let failing = run("failing", "--restart on-failure:2");
    let never = run("never", "");
    let once = run("once", "--rm");
    let _ = run("watcher", "");
    let former: Vec<i32> = ["always", "failing", "never", "once"].iter().map(|name| place.pid(name)).collect();
    kill_monitors(&place, &[&always, &failing, &never, &once]);
    for name in ["always", "failing"] {
        assert!(!former.contains(&await_restarts(&place, name, 1)), "{name} has a new process");
    }
    place.await_state("never", "Status", "exited");
    assert_eq!(place.state("never", "ExitCode"), "255");
    assert!(place.state("never", "Error").contains("its monitor was killed"), "{}", place.state("never", "Error"));
    eventually("a container with --rm is removed", PATIENCE, || {
        (!place.ok("ps -a --format '{{.Names}}'").contains("once")).then_some(())
    });
    for pid in former {
        eventually("the former process is gone", PATIENCE, || {
            let state = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            (state.is_empty() || state.contains(") Z ")).then_some(())
        });
    }
    // Kill the new `shoal-monitor` processes too, to check that recovery works more than once. Each
    // kill counts as a failure of the container. The container with `--restart on-failure:2` is
    // therefore restarted twice and stays stopped after the third kill.
    kill_monitors(&place, &[&failing]);
    let _ = await_restarts(&place, "failing", 2);
    kill_monitors(&place, &[&failing, &always]);
    place.await_state("failing", "Status", "exited");
    let _ = await_restarts(&place, "always", 2);
    let deaths = |name: &str| {
        place.ok(&format!("events --since 1h --until 0s --filter event=die --filter container={name}")).lines().count()
    };
    assert_eq!([deaths("always"), deaths("failing"), deaths("never")], [2, 3, 1], "one watcher acts on each death");
    assert_eq!(place.state("watcher", "Status"), "running");
}

#[test]
fn boot_recovers_a_container_whose_monitor_died_unnoticed() {
    let place = Place::new("watch-boot");
    let id = place.ok("run -d --name box --restart on-failure --stop-signal KILL BB sleep 1000");
    let former = place.pid("box");
    kill_monitors(&place, &[&id]);
    eventually("the kill is reported", PATIENCE, || {
        place.state("box", "Error").contains("monitor was killed").then_some(())
    });
    assert_eq!(place.ok("boot"), "box");
    assert_ne!(await_restarts(&place, "box", 1), former);
    assert_eq!(place.ok("boot"), "", "it runs");
}

#[test]
fn a_failed_start_at_boot_is_reported_and_repeated() {
    let place = Place::new("late-address");
    let address = |verb: &str| place.host.cmd("ip").args(["addr", verb, "192.0.2.7/32", "dev", "lo"]).ok();
    address("add");
    for (name, port) in [("late", 8080), ("stopped", 8081)] {
        let _ = place.ok(&format!("run -d --name {name} --restart always -p 192.0.2.7:{port}:80 BB sleep 1000"));
    }
    let _ = place.ok("stop -t 0 late stopped");
    address("del");
    place.refused("boot", 1, "192.0.2.7");
    let _ = place.ok("stop stopped");
    let is_reported = |name: &str| place.run("system doctor").stdout.contains(&format!("container {name} is down"));
    assert!(is_reported("late") && !is_reported("stopped"));
    integration::deadline::unchanged("the report", std::time::Duration::from_secs(1), || is_reported("late"));
    address("add");
    place.await_state("late", "Status", "running");
    assert!(!is_reported("late"));
    assert_eq!(place.state("stopped", "Status"), "exited");
    // A mount point that is not empty makes the clean-up before the start fail.
    let run = place.host.root().join("run/containers").join(place.ok("inspect -f '{{.Id}}' stopped"));
    let obstacle = run.join("pins/0/obstacle");
    fs::create_dir_all(&obstacle).expect("the test has permission");
    place.refused("boot", 1, "not empty");
    let error = place.state("stopped", "Error");
    fs::remove_dir(obstacle).expect("it was created");
    assert!(error.contains("not empty"), "{error}");
    place.await_state("stopped", "Status", "running");
}

#[test]
fn client_reports_a_killed_monitor_and_cleans_up() {
    let place = Place::new("watch-client");
    let line = place.cmd("run --rm --name box --stop-signal KILL BB sh -c 'echo up; exec sleep 1000'");
    let outcome = std::thread::scope(|scope| {
        let client = scope.spawn(|| line.run());
        eventually("it runs", PATIENCE, || place.run("logs box").stdout.contains("up").then_some(()));
        kill_monitors(&place, &[&place.ok("ps -q --no-trunc")]);
        client.join().expect("the command exits")
    });
    assert!(outcome.expect_code(125).stderr.contains("the monitor of box was killed"));
    assert_eq!(place.ok("ps -aq"), "");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn node_recovers_containers_when_all_monitors_are_killed() {
    let place = Place::new("watch-node");
    let _ = place.ok("mesh up --detach --listen 127.0.0.1:4700");
    let run = |name: &str| place.ok(&format!("run -d --name {name} --restart always --stop-signal KILL BB sleep 1000"));
    let one = run("one");
    let two = run("two");
    kill_monitors(&place, &[&one, &two]);
    let _ = (await_restarts(&place, "one", 1), await_restarts(&place, "two", 1));
    let _ = place.ok("mesh down");
}

#[test]
fn container_state_stays_correct_on_a_full_disk() {
    let place = Place::new("watch-full");
    let folder = place.host.root().join("data/containers");
    fs::create_dir_all(&folder).expect("the test has permission");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "size=1m", "disk"]).arg(&folder).ok();
    let flags = "--network none --stop-signal KILL --restart unless-stopped";
    let _ = place.ok(&format!("run -d --name box {flags} BB sleep 1000"));
    let fill =
        || drop(Cmd::new("dd").args(["if=/dev/zero", "bs=4k"]).arg(format!("of={}/ballast", folder.display())).run());
    fill();
    let _ = place.ok("restart box");
    assert_eq!(place.state("box", "Status"), "running");
    assert_eq!(place.ok("exec box echo here"), "here");
    fill();
    let _ = place.ok("stop box");
    assert_eq!(place.state("box", "Status"), "exited");
    fs::remove_file(folder.join("ballast")).expect("the file can be removed");
    assert_eq!(place.ok("boot"), "", "it was stopped by hand");
    let _ = place.ok("rm box");
}

#[test]
fn wait_survives_a_killed_monitor() {
    let place = Place::new("watch-wait");
    let id = place.ok("run -d --name box BB sleep 1000");
    let line = place.cmd("wait box");
    std::thread::scope(|scope| {
        let client = scope.spawn(|| line.ok());
        kill_monitors(&place, &[&id]);
        let _ = place.ok("pause box");
        assert_eq!(place.state("box", "Status"), "paused");
        let _ = place.ok("unpause box");
        let _ = place.ok("kill box");
        assert_eq!(client.join().expect("the command exits").trim(), "255", "an unknown exit code is reported as 255");
    });
}

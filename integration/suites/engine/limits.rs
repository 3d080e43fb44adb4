//! Tests that resource limits and kernel settings are applied and enforced.

use crate::engine::case::{IMAGE, PATIENCE, Place};
use crate::engine::faults::monitor;
use integration::{Cmd, binaries, eventually};
use std::fs;
use std::path::Path;

#[test]
fn memory_cpus_and_processes_are_limited_in_the_cgroup() {
    let place = Place::new("limits");
    let _ = place.ok("run -d --name box -m 64m --cpus 0.5 --pids-limit 50 --cpu-shares 512 BB sleep 1000");
    assert_eq!(place.cgroup_value("box", ("memory", "memory.limit_in_bytes"), "memory.max"), "67108864");
    assert_eq!(place.cgroup_value("box", ("pids", "pids.max"), "pids.max"), "50");
    let quota = place.cgroup_value("box", ("cpu", "cpu.cfs_quota_us"), "cpu.max");
    assert!(quota == "50000" || quota == "50000 100000", "{quota}");
    let _ = place.ok("update -m 128m --memory-swap 256m --cpus 1 --pids-limit 60 box");
    assert_eq!(place.cgroup_value("box", ("memory", "memory.limit_in_bytes"), "memory.max"), "134217728");
    assert_eq!(place.cgroup_value("box", ("pids", "pids.max"), "pids.max"), "60");
    assert_eq!(place.inspect("box")["HostConfig"]["Memory"], 134_217_728);
    let _ = place.ok("restart -t 0 box");
    assert_eq!(place.cgroup_value("box", ("pids", "pids.max"), "pids.max"), "60", "kept over a restart");
}

#[test]
fn exceeding_the_memory_limit_is_reported_as_oom_kill() {
    let place = Place::new("oom");
    let outcome = place.run("run --name hog -m 32m --memory-swap 32m BB probe hog 200");
    assert_eq!(outcome.status.code(), Some(137), "{}", outcome.stderr);
    assert_eq!(place.state("hog", "OOMKilled"), "true");
    let events = place.ok("events --since 1h --until 0s --format '{{.Action}}'");
    assert!(events.lines().any(|action| action == "oom"), "{events}");
}

#[test]
fn oom_kill_of_a_child_is_reported_while_the_container_runs() {
    let place = Place::new("oom-live");
    let _ = place.ok("run -d --name hog -m 32m --memory-swap 32m BB sh -c 'probe hog 200; sleep 1000'");
    let report = || place.ok("events --since 1h --until 0s --filter event=oom --format '{{.Actor.Attributes.name}}'");
    integration::eventually("the kill is reported", crate::engine::case::PATIENCE, || {
        report().lines().any(|name| name == "hog").then_some(())
    });
    place.await_state("hog", "OOMKilled", "true");
    assert_eq!(place.state("hog", "Status"), "running");
}

#[test]
fn a_container_needs_no_parent_cgroup() {
    let place = Place::new("parents");
    let cgroups = place.ok("run --rm --cgroupns host BB cat /proc/self/cgroup");
    let path = cgroups.lines().find_map(|line| Some(line.split_once(":/shoal/")?.1)).expect("a cgroup");
    assert!(!path.contains('/'), "a new container needs no parent: {path}");
}

#[test]
fn a_fork_bomb_ends_at_its_limit() {
    let place = Place::new("forks");
    let made: u32 = place.ok("run --rm --pids-limit 20 BB probe forks 200").parse().expect("a number");
    assert!(made < 20, "{made}");
}

#[test]
fn sysctls_that_depend_on_each_other_all_take_effect() {
    let place = Place::new("sysctls");
    let forwarding = "--sysctl net.ipv4.ip_forward=1 --sysctl net.ipv4.conf.lo.forwarding=0";
    for (extra, first) in [("", 1000), ("--sysctl net.ipv4.ip_unprivileged_port_start=40000", 50000)] {
        let flags = format!("{forwarding} --sysctl 'net.ipv4.ip_local_port_range={first} 65000' {extra}");
        let seen =
            place.sh(flags.trim(), "cd /proc/sys/net/ipv4; cat ip_forward conf/lo/forwarding ip_local_port_range");
        assert_eq!(seen, format!("1\n0\n{first}\t65000"));
    }
}

#[test]
fn ulimits_sysctls_shared_memory_and_score() {
    let place = Place::new("ulimit");
    assert_eq!(place.sh("--ulimit nofile=123:456", "ulimit -n; ulimit -Hn"), "123\n456");
    assert_eq!(place.sh("--ulimit core=0", "ulimit -c"), "0");
    assert_eq!(place.sh("--sysctl net.ipv4.ip_forward=1", "cat /proc/sys/net/ipv4/ip_forward"), "1");
    assert_eq!(place.sh("--sysctl kernel.msgmax=4096", "cat /proc/sys/kernel/msgmax"), "4096");
    assert_eq!(place.sh("--shm-size 8m", "df -k /dev/shm | tail -1 | awk '{print $2}'"), "8192");
    assert_eq!(place.sh("--oom-score-adj 500", "cat /proc/self/oom_score_adj"), "500");
    assert_eq!(place.sh("--cpuset-cpus 0", "grep Cpus_allowed_list /proc/self/status | cut -f2"), "0");
    place.refused("run --rm --ulimit nofile BB true", 125, "nofile");
    place.refused("run --rm --sysctl kernel.hostname=x BB true", 125, "kernel.hostname");
    place.refused("run --rm -m 100 BB true", 125, "512k");
    place.refused("run --rm -m lots BB true", 125, "lots");
    place.refused("run --rm --cpus 100000 BB true", 125, "cpus");
}

#[test]
fn only_requested_devices_are_accessible() {
    let place = Place::new("device");
    let _ = place.run("run --rm BB sh -c 'mknod /tmp/kmsg c 1 11 && head -c1 /tmp/kmsg'").expect_failure();
    assert_eq!(
        place.sh("--device /dev/null:/dev/mynull", "test -c /dev/mynull && echo x > /dev/mynull && echo fine"),
        "fine"
    );
    place.refused("run --rm --device /dev/no-such BB true", 125, "/dev/no-such");
}

/// Returns the `oom_score_adj` of a process.
fn score(pid: i32) -> i32 {
    let text = fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).expect("the process is running");
    text.trim().parse().expect("a number")
}

/// Returns the PID of the host's mesh node.
fn node(place: &Place) -> i32 {
    let pids = Cmd::new("ip").args(["netns", "pids", &place.host.netns]).ok();
    let is_node = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains("\0mesh\0up")
    };
    pids.split_whitespace().filter_map(|pid| pid.parse().ok()).find(is_node).expect("a node runs")
}

#[test]
fn monitors_and_node_get_oom_protection_but_containers_do_not() {
    let place = Place::new("oom-score");
    // `low` runs a shoal command with an inherited `oom_score_adj` of 300, which makes the command
    // a preferred victim of the OOM killer.
    let low = |line: &str| {
        let script = format!("echo 300 > /proc/self/oom_score_adj; exec {} {line}", binaries::shoal().display());
        place.host.cmd("sh").args(["-c", &script]).run().expect_success().stdout.trim_end().to_owned()
    };
    // Check whether this environment allows a negative `oom_score_adj`. That needs
    // `CAP_SYS_RESOURCE`, which may be missing if the tests themselves run in a container.
    let may = Cmd::new("sh").args(["-c", "echo -1 > /proc/self/oom_score_adj"]).run().status.success();
    let id = low(&format!("run -d --name box {IMAGE} sleep 1000"));
    assert_eq!(score(monitor(&place, &id)), if may { -999 } else { 0 });
    assert_eq!(score(place.pid("box")), 0);
    assert_eq!(low("exec box cat /proc/self/oom_score_adj"), "0");
    let _ = low("exec -d box sh -c 'cat /proc/self/oom_score_adj > /score; mv /score /ready'");
    let written = eventually("the detached exec writes its score", PATIENCE, || {
        let text = place.run("exec box cat /ready").stdout;
        (!text.is_empty()).then_some(text)
    });
    assert_eq!(written, "0\n");
    let _ = low("mesh up --detach --listen 127.0.0.1:4700");
    let node = score(node(&place));
    let _ = place.ok("mesh down");
    assert_eq!(node, if may { -500 } else { 0 });
}

#[test]
#[ignore = "needs a kernel that lets root protect a process: suites/vm.rs runs it in cargo xtask vm"]
fn monitor_and_node_survive_memory_exhaustion() {
    let place = Place::new("oom");
    // Create one memory-limited cgroup for both the containers and their `shoal-monitor` processes,
    // so that the OOM killer has to choose between them.
    let all = Path::new("/sys/fs/cgroup/oom");
    fs::create_dir_all(all.join("host")).expect("a cgroup can be made");
    for (file, value) in [("cgroup.subtree_control", "+memory"), ("memory.max", "96M")] {
        fs::write(all.join(file), value).expect("memory can be limited");
    }
    let run = |line: &str| {
        let enter = format!("echo $$ > {}/host/cgroup.procs", all.display());
        let script = format!("{enter}; exec {} {line}", binaries::shoal().display());
        place.host.cmd("sh").args(["-c", &script]).run().expect_success().stdout.trim_end().to_owned()
    };
    let contain = |name: &str, score: i32, command: &str| {
        let flags = "--network none --cgroup-parent oom";
        run(&format!("run -d --name {name} {flags} --oom-score-adj {score} {IMAGE} {command}"))
    };
    let monitor = monitor(&place, &contain("calm", -998, "sleep 1000"));
    let _ = run("mesh up --detach --name node --listen 127.0.0.1:4700");
    let node = node(&place);
    assert_eq!((score(monitor), score(node)), (-999, -500));
    // Run a container that exhausts the memory, with an `oom_score_adj` of -400. The OOM killer
    // must still pick this container, because shoal's own processes have even lower scores.
    let _ = contain("greedy", -400, "probe hog 200");
    eventually("it is killed", PATIENCE * 12, || (place.state("greedy", "Status") == "exited").then_some(()));
    assert_eq!((place.state("greedy", "ExitCode").as_str(), place.state("greedy", "Error").as_str()), ("137", ""));
    assert_eq!((place.state("calm", "Status").as_str(), place.state("calm", "Error").as_str()), ("running", ""));
    for pid in [monitor, node] {
        assert!(fs::exists(format!("/proc/{pid}")).expect("proc is mounted"));
    }
}

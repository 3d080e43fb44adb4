//! Faults that involve sampling, compaction and search together: a full disk, a flood of lines, a
//! killed compaction and a frozen node.
//!
//! `cargo xtask soak observe` runs these tests with a larger `SHOAL_OBSERVE_ROUNDS`.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, archive};
use integration::{Cmd, Host, binaries, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};

/// Returns the number of seconds that a fault lasts, or of times that it repeats.
fn rounds() -> u32 {
    std::env::var("SHOAL_OBSERVE_ROUNDS").map_or(2, |text| text.parse().expect("SHOAL_OBSERVE_ROUNDS is a number"))
}

fn now_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_millis()).expect("the time fits")
}

/// Lets `host` sample five times a second, and loads the test image.
fn prepared(host: Host) -> Host {
    fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '200ms'\n").expect("writable");
    let _ = host.shoal(["load", "-q", "-i"]).arg(archive()).ok();
    host
}

fn start(host: &Host, flags: &[&str], script: &str) {
    let _ = host.shoal(["run", "-d", "--network", "none"]).args(flags).args([IMAGE, "sh", "-c", script]).ok();
}

/// Returns the CPU time of a container, as pairs of time and value.
fn samples(host: &Host, name: &str, since: u64, until: u64) -> Vec<Value> {
    let [since, until] = [since, until].map(|ms| format!("{}.{:03}", ms / 1000, ms % 1000));
    let selector = format!("container_cpu_usage_seconds_total{{name=\"{name}\"}}");
    let text =
        host.shoal(["stats", "--format", "json", "--metric", &selector, "--since", &since, "--until", &until]).ok();
    let report: Value = serde_json::from_str(&text).expect("the command prints JSON");
    report["subjects"][0]["metrics"]["value"]["samples"].as_array().cloned().unwrap_or_default()
}

/// Waits for a sample that is taken after this call.
fn await_sample(host: &Host, name: &str) {
    let since = now_ms();
    eventually(&format!("a new sample of {name}"), PATIENCE, || {
        let is_new = |sample: &Value| sample[0].as_u64() > Some(since);
        samples(host, name, since - 1, now_ms()).iter().any(is_new).then_some(())
    });
}

fn found(host: &Host, word: &str) -> usize {
    let outcome = host.shoal(["grep", "--since", "1h", word]).run();
    assert!(matches!(outcome.status.code(), Some(0 | 1)), "{outcome:?}");
    outcome.stdout.matches(word).count()
}

/// A process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_full_disk_stops_neither_containers_nor_sampling_and_loses_no_history() {
    let host = Host::new("full");
    let data = host.root().join("data");
    let _ = Cmd::new("mount").args(["--mkdir", "-t", "tmpfs", "-o", "size=96m", "tmpfs"]).arg(&data).ok();
    let host = prepared(host);
    let began = now_ms();
    let beats = host.root().join("beats");
    let mount = format!("{}:/beats", beats.display());
    fs::write(&beats, "").expect("writable");
    start(&host, &["--name", "web", "-v", &mount], "while :; do seq 1000; echo >> /beats; sleep 0.1; done");
    start(&host, &["--name", "job"], "echo finished-job");
    await_sample(&host, "web");
    let _ = (host.shoal(["wait", "job"]).ok(), host.shoal(["rm", "job"]).ok());
    let early = now_ms();
    let _ = host.shoal(["system", "compact"]).ok();

    let mut filler = File::create(data.join("filler")).expect("the disk has space");
    std::io::copy(&mut std::io::repeat(0), &mut filler).expect_err("the disk fills");
    for _ in 0..rounds() {
        let count = || fs::metadata(&beats).expect("the file exists").len();
        let before = count();
        await_sample(&host, "web");
        eventually("the container goes on", PATIENCE, || (count() > before).then_some(()));
        let compacted = host.shoal(["system", "compact"]).run();
        assert!(compacted.status.success() || compacted.stderr.contains("No space left"), "{compacted:?}");
        assert_eq!(found(&host, "finished-job"), 1);
    }

    filler.set_len(0).expect("the file shrinks");
    let _ = host.shoal(["system", "compact"]).ok();
    assert!(!samples(&host, "web", began, early).is_empty());
    assert_eq!(found(&host, "finished-job"), 1);
    assert_eq!(host.shoal(["inspect", "-f", "{{.State.Status}} {{.RestartCount}}", "web"]).ok().trim(), "running 0");
}

#[test]
fn a_flood_of_lines_can_be_searched_and_followed_and_waits_for_no_reader() {
    let host = prepared(Host::new("flood"));
    let seconds = rounds();
    let script = format!(
        "echo marker-first; until [ -e /go ]; do sleep 0.05; done
         for round in $(seq {seconds}); do sleep 1 & seq 100000; echo marker-$round; wait; done; echo marker-last"
    );
    start(&host, &["--name", "flood", "--log-opt", "max-size=4m", "--log-opt", "max-file=2"], &script);
    let follow = |query: &str, output: Stdio| {
        let mut command = host.shoal(["grep", "-f", "--since", "1h", query]).command();
        Running(command.stdout(output).stderr(Stdio::null()).spawn().expect("shoal starts"))
    };
    let output = host.root().join("followed");
    let await_line = |line: &str| {
        eventually(line, 4 * PATIENCE, || fs::read_to_string(&output).expect("readable").contains(line).then_some(()));
    };
    let _follower = follow("marker", File::create(&output).expect("writable").into());
    // This follower matches most lines, and nobody reads its output.
    let _blocked = follow("1", Stdio::piped());
    await_line("marker-first");
    let _ = host.shoal(["exec", "flood", "touch", "/go"]).run();
    eventually("the container has written all lines", 4 * PATIENCE + Duration::from_secs(5) * seconds, || {
        assert!(found(&host, "marker-first") <= 1);
        (host.shoal(["inspect", "-f", "{{.State.Status}}", "flood"]).ok().trim() == "exited").then_some(())
    });
    await_line("marker-last");
    let _ = host.shoal(["system", "compact"]).ok();
    assert_eq!(found(&host, "marker"), seconds as usize + 2, "the archive has the lines of rotated files");
}

#[test]
fn a_killed_compaction_neither_loses_nor_repeats_samples_and_lines() {
    const CALLS: [&str; 3] = ["/^rename", "/^unlink", "/^p?write"];
    let host = prepared(Host::new("killed"));
    let strace = binaries::tool("strace", "strace");
    for round in 0..rounds() {
        let name = format!("job{round}");
        let word = format!("line-of-{round}-");
        let began = now_ms();
        start(&host, &["--name", &name], &format!("seq 50 | sed s/^/{word}/; exec sleep 1000"));
        await_sample(&host, &name);
        eventually("the lines are written", PATIENCE, || (found(&host, &word) == 50).then_some(()));
        let _ = host.shoal(["rm", "-f", &name]).ok();
        let ended = now_ms();
        let history = || (samples(&host, &name, began, ended), found(&host, &word));
        let before = history();
        assert!(!before.0.is_empty() && before.1 == 50, "{before:?}");
        // strace kills the process as it enters the call for the n-th time.
        for calls in CALLS {
            let inject = format!("inject={calls}:signal=KILL:when={}", round % 6 + 1);
            let traced = host.cmd(&strace).args(["-f", "-o", "/dev/null", "-e", &inject]);
            let outcome = traced.arg(binaries::folder().join("shoal")).args(["system", "compact"]).run();
            assert!(matches!(outcome.status.code(), None | Some(0)), "{outcome:?}");
            assert_eq!(history(), before, "after {inject}");
        }
        let _ = host.shoal(["system", "compact"]).ok();
        assert_eq!(history(), before, "after a whole compaction");
    }
}

#[test]
fn a_frozen_node_is_named_and_its_containers_are_still_sampled() {
    let mesh = Mesh::of(vec![(prepared(Host::new("node")), &[]), (prepared(Host::new("node")), &[])]);
    let asking = &mesh.nodes[0];
    let frozen = &mesh.nodes[1];
    let create = ["service", "create", "--name", "web", "--mode", "global", "-d", "--stop-grace-period", "0s"];
    let _ = asking.shoal(create).args([IMAGE, "sleep", "1000"]).ok();
    start(&frozen.host, &["--name", "alone"], "exec sleep 1000");
    let await_graphs = || {
        eventually("graphs of both nodes and the service", 2 * PATIENCE, || {
            let nodes = asking.json(&["node", "stats"]);
            let services = asking.json(&["service", "stats", "web"]);
            let subjects = [&nodes["subjects"][0], &nodes["subjects"][1], &services["subjects"][0]];
            let is_drawn = |subject: &&Value| ["cpu", "memory"].iter().all(|key| subject["metrics"][key].is_object());
            (subjects.iter().all(is_drawn) && nodes["warnings"] == Value::Array(Vec::new())).then_some(())
        });
    };
    await_graphs();
    let graphs = asking.shoal(["service", "stats"]).ok();
    assert!(graphs.starts_with("web (") && graphs.contains("\nMemory: last "), "{graphs}");
    let _ = asking.shoal(["service", "stats", "absent"]).run().expect_failure();

    let process = Pid::from_raw(frozen.agent());
    kill(process, Signal::SIGSTOP).expect("the node runs");
    let thaw = now_ms() + 1000 * u64::from(rounds());
    eventually("the time to thaw", 2 * PATIENCE + Duration::from_secs(rounds().into()), || {
        let outcome = asking.shoal(["node", "stats"]).run().expect_success();
        assert!(outcome.stderr.contains("n2") && outcome.stdout.contains("\nn1 "), "{outcome:?}");
        await_sample(&frozen.host, "alone");
        (now_ms() >= thaw).then_some(())
    });
    kill(process, Signal::SIGCONT).expect("the node is there");
    await_graphs();
}

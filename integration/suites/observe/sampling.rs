//! Tests the ring files that monitors write, and the data that outlives a container.

use crate::engine::case::Place;
use integration::{Cmd, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// Positions in a slot of a container's ring, counted in words of eight bytes.
const TIME: usize = 1;
const CPU_NS: usize = 2;
const MEMORY_LIMIT: usize = 12;
const PIDS: usize = 15;

fn place(name: &str, settings: &str) -> Place {
    let place = Place::new(name);
    let _ = place.file("config.toml", &format!("version = 1\n[observe]\n{settings}\n"));
    place
}

/// Returns the slots of a ring, oldest first.
fn samples(ring: &Path) -> Vec<Vec<u64>> {
    let bytes = fs::read(ring).unwrap_or_default();
    let Some((header, body)) = bytes.split_at_checked(16) else { return Vec::new() };
    let words: Vec<u64> = body.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let mut slots: Vec<_> = words.chunks_exact(2 + usize::from(header[10])).map(<[u64]>::to_vec).collect();
    slots.sort_by_key(|slot| slot[0] >> 32);
    slots
}

/// Waits for a sample that is taken after this call, and returns it.
fn next_sample(ring: &Path) -> Vec<u64> {
    let number = |slot: &Vec<u64>| slot[0] >> 32;
    let before = samples(ring).last().map_or(0, number);
    eventually("the ring grows", PATIENCE, || samples(ring).pop().filter(|last| number(last) > before + 1))
}

/// Returns the processes whose command line contains `text`.
fn processes(text: &str) -> Vec<Pid> {
    let pids = fs::read_dir("/proc").expect("proc is mounted").flatten();
    let line =
        |pid: &i32| String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()).into_owned();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| line(pid).contains(text)).map(Pid::from_raw).collect()
}

fn logs(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> = files.filter(|file| file.extension().is_some_and(|ending| ending == "log")).collect();
    files.sort();
    files
}

#[test]
fn sampling_continues_through_pauses_restarts_and_killed_monitors() {
    let place = place("sampling", "interval = \"100ms\"");
    let root = place.host.root();
    let first = place.ok(
        "run -d --network none --stop-signal KILL -l prometheus.io/scrape=true -l prometheus.io/port=80 BB sleep 1000",
    );
    let host = root.join("run/host.ring");
    let _ = next_sample(&host);
    let scraper = format!("container\0scrape\0{first}");
    eventually("the scrape process runs", PATIENCE, || processes(&scraper).pop());

    let id = place.ok("run -d --name box --network none -m 64m --stop-signal KILL BB sleep 1000");
    let ring = root.join("run/containers").join(&id).join("metrics.ring");
    eventually("a sample is aligned and has the container's values", PATIENCE, || {
        let last = samples(&ring).pop()?;
        (last[TIME] % 100 == 0 && last[CPU_NS] > 0 && last[MEMORY_LIMIT] == 64 << 20 && last[PIDS] == 1).then_some(())
    });
    let _ = place.ok("pause box");
    let _ = next_sample(&ring);
    let _ = place.ok("unpause box");

    // The first monitor holds the lock on the host's ring.
    let monitor = processes(&format!("shoal-monitor\0{}", root.join("run/containers").join(&first).display()));
    kill(monitor[0], Signal::SIGKILL).expect("the monitor runs");
    let _ = next_sample(&host);
    eventually("the scrape process ends", PATIENCE, || processes(&scraper).is_empty().then_some(()));

    let _ = place.ok("stop box");
    let saved = root.join("data/containers").join(&id).join("metrics.ring");
    let last = eventually("the ring is saved", PATIENCE, || samples(&saved).pop());
    assert_eq!(last[PIDS], 0, "the last sample follows the exit");
    let _ = place.ok("start box");
    let continued = eventually("the ring exists", PATIENCE, || samples(&ring).pop());
    assert!(continued[0] >> 32 >= last[0] >> 32, "the new run continues the ring");

    let _ = place.ok("rm -f box");
    let text = fs::read_to_string(root.join("data/observe/removed").join(&id).join("container.json"));
    let description: Value = serde_json::from_str(&text.expect("the description is kept")).expect("JSON");
    assert_eq!(description["exit_code"], 137);
}

#[test]
fn removal_and_rotation_hand_over_logs_unless_the_settings_forbid_it() {
    // With this interval, no compaction becomes due by age.
    let place = place("kept", "interval = \"1h\"\ncompact-every = \"1h\"");
    let observe = place.host.root().join("data/observe");
    let run = |flags: &str, script: &str| {
        let _ = place.cmd(&format!("run --name box --network none {flags} BB sh -c")).arg(script).run();
        let id = place.ok("ps -aq --no-trunc");
        let _ = place.ok("rm box");
        (observe.join("removed").join(&id), observe.join("rotated").join(&id))
    };
    let flags = "-e PASSWORD=hunter2 -l team=web --log-opt max-size=1k --log-opt max-file=2";
    let (removed, rotated) = run(flags, "seq 100; exit 3");
    let text = fs::read_to_string(removed.join("container.json")).expect("the description is kept");
    let description: Value = serde_json::from_str(&text).expect("JSON");
    assert!(description["exit_code"] == 3 && description["labels"]["team"] == "web", "{text}");
    assert!(!text.contains("hunter2") && !text.contains("seq"), "{text}");
    let files = [logs(&rotated), logs(&removed)].concat();
    let records: String = files.iter().map(|file| fs::read_to_string(file).expect("readable")).collect();
    let line = |record| serde_json::from_str::<Value>(record).expect("JSON")["log"].as_str().map(str::to_owned);
    assert_eq!(records.lines().filter_map(line).collect::<String>().trim(), Cmd::new("seq").arg("100").ok().trim());

    assert!(place.ok("system df --format '{{.Type}} {{.TotalCount}}'").ends_with("Metrics and Logs 1"));
    let _ = place.ok("system prune -f --history");
    assert!(!removed.exists() && !rotated.exists());

    for setting in ["keep-removed-logs = false", "enabled = false"] {
        let _ = place.file("config.toml", &format!("version = 1\n[observe]\n{setting}\n"));
        let (removed, rotated) = run(flags, "seq 100");
        assert!(logs(&removed).is_empty() && !rotated.exists(), "{setting}");
    }

    let _ = place.file("config.toml", "version = 1\n[observe]\ninterval = \"1h\"\ncompact-every = \"100ms\"\n");
    eventually("a removal starts the compaction of kept logs", PATIENCE, || {
        let (removed, _) = run("", "echo hello");
        assert!(removed.exists());
        integration::soon(Duration::from_secs(5), || logs(&removed).is_empty().then_some(()))
    });
}

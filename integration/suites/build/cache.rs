//! Tests the build cache and the scheduling of steps.

use crate::build::project::Project;
use crate::build::running::Running;
use integration::image::Builder;
use integration::scratch::mounts_below;
use integration::{Cmd, Outcome, eventually};
use std::collections::HashSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

/// A mount through which steps signal each other.
const SIGNALS: &str = "--mount=type=cache,target=/signals";
/// A command whose output differs each time.
const RANDOM: &str = "cat /proc/sys/kernel/random/uuid";
const PATIENCE: Duration = Duration::from_secs(60);
const NOTHING: [&str; 0] = [];

/// Returns the RUN and COPY steps that a successful build did not find in the cache, as `STAGE N`.
fn ran(outcome: Outcome) -> Vec<String> {
    ran_in(&outcome.expect_success().stderr)
}

fn ran_in(progress: &str) -> Vec<String> {
    let done: HashSet<_> = progress.lines().filter_map(|line| Some(line.split_once(" DONE ")?.0)).collect();
    let step = |line: &str| {
        let (task, (position, instruction)) =
            line.split_once(" [").and_then(|(a, b)| Some((a, b.split_once("] ")?)))?;
        (done.contains(task) && ["RUN", "COPY"].iter().any(|word| instruction.starts_with(word)))
            .then(|| position.split('/').next().unwrap().to_owned())
    };
    let mut steps: Vec<_> = progress.lines().filter_map(step).collect();
    steps.sort();
    steps
}

/// Returns a command that waits for a signal.
fn await_signal(name: &str) -> String {
    format!("until [ -e /signals/{name} ]; do usleep 10000; done")
}

fn signal(project: &Project, name: &str) {
    let dockerfile = format!("FROM base\nRUN {SIGNALS} touch /signals/{name}\n");
    let _ = project.shoal("build -q -o type=cacheonly -").input(dockerfile).ok();
}

fn start(project: &Project, flags: &str) -> Running {
    Running::start(&project.shoal(&format!("build --progress plain -t app {flags} .")))
}

fn names(folder: &Path) -> Vec<String> {
    fs::read_dir(folder).into_iter().flatten().map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns the temporary files, locks and mounts that builds have left.
fn leftovers(project: &Project) -> Vec<String> {
    let root = project.host.root();
    let folders = ["data/images/tmp", "data/build/active", "run/build/steps", "run/build/slots"];
    let paths =
        |folder: &'static str| names(&root.join(folder)).into_iter().map(move |name| format!("{folder}/{name}"));
    let mounts = ["data/images", "run/layers"].map(|folder| mounts_below(&root.join(folder))).concat();
    folders.into_iter().flat_map(paths).chain(mounts.iter().map(|mount| mount.display().to_string())).collect()
}

#[track_caller]
fn assert_tidy(project: &Project) {
    assert_eq!(leftovers(project), NOTHING);
}

fn set_limit(project: &Project, limit: &str) {
    let config = format!("version = 1\n[build-cache]\nlimit = \"{limit}\"\n");
    fs::write(project.host.root().join("config.toml"), config).unwrap();
}

fn kilobytes_on_disk(project: &Project) -> u64 {
    let du = Cmd::new("du").arg("-skx").arg(project.host.root().join("data")).ok();
    du.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn the_cache_goes_by_content_and_not_by_times_or_folders() {
    let dockerfile = format!("FROM base AS s\nCOPY a /\nRUN {RANDOM} > /id\nCOPY b /\nRUN cat /b > /copy\n");
    let mut project = Project::new("cache-content", &dockerfile);
    project.write("a", "a");
    project.write("b", "1");
    assert_eq!(ran(project.build("--iidfile ../first")), ["s 2", "s 3", "s 4", "s 5"]);

    project.context = project.host.root().join("clone");
    for (name, content) in [("Dockerfile", dockerfile.as_str()), ("a", "a"), ("b", "1"), ("unused", "")] {
        project.write(name, content);
    }
    let id = |name: &str| fs::read_to_string(project.host.root().join(name)).unwrap();
    assert_eq!(ran(project.build("--iidfile ../second")), NOTHING);
    assert_eq!(id("first"), id("second"));

    let time = fs::metadata(project.context.join("b")).unwrap().modified().unwrap();
    project.write("b", "2");
    File::open(project.context.join("b")).unwrap().set_modified(time).unwrap();
    assert_eq!(ran(project.build("")), ["s 4", "s 5"]);
    assert_eq!(project.sh("cat /copy"), "2");

    project.write("b", "1");
    assert_eq!(ran(project.build("--iidfile ../third")), NOTHING);
    assert_eq!(id("first"), id("third"));
    assert_tidy(&project);
}

#[test]
fn no_cache_repeats_run_steps_and_equal_files_of_another_stage_stay_cached() {
    let dockerfile = format!(
        "FROM base AS a\nRUN echo same > /out; {RANDOM} > /other\n\
         FROM base AS unused\nRUN false\n\
         FROM base AS b\nCOPY --from=a /out /\nRUN {RANDOM} > /id\nRUN cp /id /copy\n"
    );
    let project = Project::new("cache-no-cache", &dockerfile);
    let first = project.build("");
    assert!(first.stderr.contains(" skipped\n"), "{}", first.stderr);
    assert_eq!(ran(first), ["a 2", "b 1", "b 2", "b 3"]);
    let old = project.sh("cat /copy");
    assert_eq!(ran(project.build("--no-cache-filter a")), ["a 2"]);
    assert_eq!(ran(project.build("--no-cache")), ["a 2", "b 2", "b 3"]);
    let misspelt = project.build("--no-cache-filter c");
    assert!(misspelt.stderr.contains("has no stage `c`"), "{}", misspelt.stderr);
    assert_eq!(ran(misspelt), NOTHING);
    assert_ne!(project.sh("cmp /id /copy && cat /copy"), old);
}

#[test]
fn four_stages_run_side_by_side_and_a_failure_stops_the_others() {
    let all = ["0", "1", "2", "3"];
    let waits = all.map(await_signal).join("; ");
    let stages = all.map(|n| format!("FROM base AS s{n}\nRUN {SIGNALS} touch /signals/{n} /{n}; {waits}\n")).concat();
    let copies = all.map(|n| format!("COPY --from=s{n} /{n} /\n")).concat();
    let project = Project::new("cache-parallel", &format!("{stages}FROM base\n{copies}"));
    assert_eq!(ran(project.build("")).len(), 8);

    let dockerfile = format!(
        "FROM base AS a\nRUN {SIGNALS} touch /signals/a; {}\n\
         FROM base AS b\nRUN {SIGNALS} {}; exit 7\nCOPY --from=a /bin /\n",
        await_signal("never"),
        await_signal("a")
    );
    project.write("Dockerfile", dockerfile);
    let progress = project.build("").expect_failure().stderr;
    assert!(progress.contains("CANCELED") && progress.contains("exited with code 7"), "{progress}");

    // A missing file does not wait for the steps in front of it.
    project.write("Dockerfile", format!("FROM base\nRUN {SIGNALS} {}\nCOPY missing /\n", await_signal("never")));
    let progress = project.build("").expect_failure().stderr;
    assert!(progress.contains("Dockerfile:3: COPY missing"), "{progress}");
    assert_tidy(&project);
}

#[test]
fn two_builds_make_a_common_step_once_and_share_the_job_slots() {
    let dockerfile = format!("FROM base AS s\nRUN {SIGNALS} echo begun; {}\n", await_signal("go"));
    let project = Project::new("cache-once", &dockerfile);
    project.write("other", "FROM base AS other\nRUN true\n");
    let first = start(&project, "--jobs 1").until(" begun");
    let second = start(&project, "").until("waiting for the same step elsewhere");
    let third = start(&project, "--jobs 1 -f other").until("waiting for a job slot");
    signal(&project, "go");
    assert_eq!(ran_in(&first.finish()), ["s 2"]);
    assert_eq!(ran_in(&second.finish()), NOTHING);
    assert_eq!(ran_in(&third.finish()), ["other 2"]);
    assert_tidy(&project);
}

#[test]
fn the_next_build_continues_after_a_kill_and_removes_the_remains() {
    let dockerfile = format!(
        "FROM base AS s\nCOPY a /\nRUN cp /a /b\nRUN {SIGNALS} echo begun; {}; cp /b /c\nCOPY a /d\n",
        await_signal("go")
    );
    let project = Project::new("cache-kill", &dockerfile);
    project.write("a", "first");
    drop(start(&project, "").until(" begun"));
    signal(&project, "go");
    assert_eq!(ran(project.build("")), ["s 4", "s 5"]);
    // Each kill comes a little after its line, at a point that differs from run to run.
    for line in ["base:latest", "COPY a /", "RUN cp /a /b", " begun", "COPY a /d", "exporting to image"] {
        project.write("a", line);
        drop(start(&project, "").until(line));
    }
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("cmp /a /c && cat /d"), "exporting to image");
    // The runtime and the guard of a killed step may still be cleaning up.
    let root = project.host.root().display();
    let helpers = Cmd::new("pgrep").args(["-f", &format!("shoal-runtime.*{root}/|{root} container cleanup")]);
    eventually("the killed steps have ended", PATIENCE, || helpers.run().stdout.is_empty().then_some(()));
    let _ = project.shoal("builder prune -f --filter id=none").ok();
    assert_tidy(&project);
    let _ = project.shoal("image verify").ok();
}

#[test]
fn a_write_through_an_open_memory_map_is_seen() {
    let mut project = Project::new("cache-mmap", "");
    // On a shared disk, the `syncfs` of another test would hide the fault.
    project.context = project.host.root().join("own");
    crate::registry::place::disk(&project.context, 16);
    project.write("Dockerfile", "FROM base\nCOPY mapped /\n");
    project.write("mapped", "0");
    // The builder keeps the hash only of a file that is some seconds old.
    let script = "import mmap, os, subprocess, sys, time
page = mmap.mmap(os.open('mapped', os.O_RDWR), 1)
page[:] = b'1'
while time.time() < int(os.stat('mapped').st_ctime) + 3: time.sleep(0.05)
subprocess.run(sys.argv[1:], check=True)
page[:] = b'2'";
    let writer = project.host.cmd("python3").args(["-c", script]).folder(&project.context);
    let writer = writer.arg(integration::binaries::shoal()).arg("--root").arg(project.host.root());
    let _ = writer.args(["build", "."]).ok();
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("cat /mapped").trim(), "2");
}

#[test]
fn a_full_disk_fails_the_step_and_keeps_the_steps_before_it() {
    let project = Project::new("cache-full", "FROM base AS s\nRUN touch /first\nCOPY big /\nRUN cp /big /copy\n");
    let data = project.host.root().join("data");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "size=100m", "tmpfs"]).arg(&data).ok();
    let archive = Builder::busybox("docker.io/library/base:latest").archive_in(project.host.root());
    let _ = project.shoal("load -q -i").arg(archive).ok();
    // Unpacking needs a reserve of free space, so shrink the disk afterwards.
    let _ = project.shoal("run --rm --network none base true").ok();
    let size = format!("remount,size={}k", kilobytes_on_disk(&project) + 9 * 1024);
    let _ = Cmd::new("mount").args(["-o", &size]).arg(&data).ok();
    set_limit(&project, "100%");
    for (megabytes, line) in [(13, "Dockerfile:3"), (6, "Dockerfile:4")] {
        project.write("big", vec![1; megabytes << 20]);
        let progress = project.build("").expect_failure().stderr;
        assert!(progress.contains(line) && (progress.contains("No space") || progress.contains("full")), "{progress}");
        assert_tidy(&project);
    }
    // With no free byte, a build fails and a prune still works.
    assert!(fs::write(data.join("filler"), vec![1; 12 << 20]).is_err());
    let progress = project.build("").expect_failure().stderr;
    assert!(progress.contains("No space"), "{progress}");
    let id = project.shoal("builder du --format {{.Description}}={{.ID}}").ok();
    let id = id.lines().find_map(|line| line.strip_prefix("COPY big /=")).unwrap();
    let _ = project.shoal(&format!("builder prune -f --filter id={id}")).ok();
    project.write("big", "small");
    assert_eq!(ran(project.build("")), ["s 3", "s 4"]);
}

#[test]
fn two_hundred_stages_are_built_and_found_again() {
    // Even stages stand on each other, and each copies from an odd one.
    let pair = |n: usize| {
        let base = if n == 0 { "base".to_owned() } else { format!("s{}", n - 1) };
        format!("FROM scratch AS t{n}\nCOPY a /{n}\nFROM {base} AS s{n}\nCOPY --from=t{n} /{n} /files/\n")
    };
    let project = Project::new("cache-stages", &((0..100).map(pair).collect::<String>() + "RUN ls /files > /list\n"));
    project.write("a", "a");
    assert_eq!(ran(project.build("")).len(), 201);
    assert_eq!(ran(project.build("")), NOTHING);
    assert_eq!(project.sh("wc -l < /list").trim(), "100");
}

#[test]
fn a_stage_with_too_many_layers_is_refused_before_any_step_runs() {
    let project = Project::new("cache-layers", &format!("FROM scratch\n{}", "COPY Dockerfile /\n".repeat(1001)));
    let progress = project.build("").expect_failure().stderr;
    assert!(progress.contains("more than 1000 layers") && !progress.contains("DONE"), "{progress}");
}

#[test]
fn the_cache_stays_within_its_limit_and_evicts_the_last_steps_first() {
    let project = Project::new("cache-limit", "FROM scratch AS s\nCOPY a /\nCOPY b /\nCOPY c /\n");
    let fill = |name: &str, byte: u8| project.write(name, vec![byte; 1 << 20]);
    let build = || ran(project.build("-o type=cacheonly"));
    let empty = kilobytes_on_disk(&project);
    set_limit(&project, "4MB");
    ["a", "b", "c"].iter().for_each(|name| fill(name, 1));
    assert_eq!(build().len(), 3);
    for byte in 2..5 {
        fill("c", byte);
        assert_eq!(build(), ["s 3"]);
        assert!(kilobytes_on_disk(&project) - empty <= 4096);
    }
    set_limit(&project, "2500KB");
    fill("c", 9);
    assert_eq!((build(), build()), (vec!["s 3".to_owned()], vec!["s 3".to_owned()]));
    assert!(kilobytes_on_disk(&project) - empty <= 2500);
    // The layers of a stored image take no space of their own.
    assert_eq!((ran(project.build("")), ran(project.build(""))), (vec!["s 3".to_owned()], Vec::new()));
    let _ = project.shoal("rmi app").ok();
    assert!(kilobytes_on_disk(&project) - empty <= 2500);
}

#[test]
fn an_image_above_the_limit_stays_cached_and_evicts_nothing() {
    let dockerfile = "FROM base AS a\nARG I\nRUN echo $I\nRUN usleep 300000; echo same > /f\n\
                      FROM base AS b\nCOPY --from=a /f /f\nRUN head -c 4m /dev/urandom > /big\nRUN usleep 300000\n";
    let project = Project::new("cache-large", dockerfile);
    set_limit(&project, "3MB");
    signal(&project, "old");
    assert_eq!(ran(project.build("--build-arg I=1")).len(), 5);
    let has_mount = project.shoal("volume ls -q").ok().contains("signals");
    let changed = ran(project.build("--build-arg I=2"));
    let _ = (project.shoal("tag base other").ok(), project.shoal("rmi other").ok());
    let after_removal = ran(project.build("--build-arg I=2"));
    assert_eq!((has_mount, changed.join(", "), after_removal.join(", ")), (true, "a 2, a 3".into(), String::new()));
    let rows = project.shoal("builder du --format {{.Shared}},{{.Reclaimable}}").ok();
    assert!(rows.contains("true,false") && !rows.contains("true,true"), "{rows}");
}

#[test]
fn files_below_the_longest_path_count_against_the_limit() {
    // Each round puts the tree one level deeper, beside a directory with a file of its own.
    let dockerfile = format!(
        "FROM base\nRUN {SIGNALS} cd /signals; mkdir t; for i in $(seq 100); do \
         mkdir -p u/$i; head -c 40k /dev/zero > u/$i/f; mv t u/{}; mv u t; done\n",
        "x".repeat(200)
    );
    let project = Project::new("cache-deep", &dockerfile);
    set_limit(&project, "4MB");
    let _ = project.build("").expect_success();
    assert_eq!(project.shoal("volume ls -q").ok(), "");
}

#[test]
fn a_volume_that_no_build_made_is_no_cache_mount() {
    let project = Project::new("cache-foreign", "FROM base\nRUN --mount=type=cache,id=mine,target=/c true\n");
    let _ = project.shoal("volume create build-cache.mine").ok();
    let progress = project.build("").stderr;
    let _ = project.shoal("builder prune -af").ok();
    assert_eq!(project.shoal("volume ls -q").ok(), "build-cache.mine\n");
    assert!(progress.contains("which no build has made"), "{progress}");
}

#[test]
fn df_does_not_count_the_content_of_the_registry_as_reclaimable() {
    let project = Project::new("cache-registry", "");
    let _registry = Running::start(&project.shoal("image serve --listen 127.0.0.1:5000"));
    let _ = project.shoal("tag base 127.0.0.1:5000/base").ok();
    project.host.await_listener(5000, PATIENCE);
    let _ = project.shoal("push 127.0.0.1:5000/base").ok();
    let _ = project.shoal("image prune -af").ok();
    let table = project.shoal("system df --format {{.Type}}={{.Reclaimable}}").ok();
    assert!(table.starts_with("Images=0B\n") && table.contains("Registry=0B (0%)"), "{table}");
}

#[test]
fn old_entries_go_while_results_and_cache_mounts_of_running_builds_grow() {
    let project = Project::new("cache-running", "");
    let fill = |path: &str| format!("head -c 2m /dev/zero > {path}");
    let cached = |text: &str| project.shoal("builder du --format {{.Description}}").ok().contains(text);
    let build = |text: &str| project.shoal("build -q -o type=cacheonly -f - .").input(text).ok();
    set_limit(&project, "7MB");
    // The oldest item is a cache mount that a later step of the build needs.
    build("FROM base\nRUN --mount=type=cache,target=/later touch /later/file\n");
    for name in ["first", "second", "third"] {
        project.write(name, vec![1; 2 << 20]);
        build(&format!("FROM scratch\nCOPY {name} /\n"));
    }
    let dockerfile = format!(
        "FROM base\nRUN {}\nRUN {SIGNALS} echo begun; {}; {}; {}\nRUN --mount=type=cache,target=/later cp /later/file /\n",
        fill("/result"),
        await_signal("grow"),
        fill("/signals/big"),
        await_signal("end"),
    );
    project.write("Dockerfile", dockerfile);
    let running = start(&project, "-o type=cacheonly").until(" begun");
    // Another build would check the limit when it ends, so the test writes the signals itself.
    let volume = project.shoal("volume ls -q --filter name=signals").ok();
    let signals = project.shoal(&format!("volume inspect -f {{{{.Mountpoint}}}} {volume}")).ok();
    for (evicted, kept, signal) in [("first", "second", "grow"), ("second", "third", "end")] {
        eventually("the oldest step is evicted", PATIENCE, || (!cached(evicted)).then_some(()));
        assert!(cached(kept) && cached("/result"));
        fs::write(Path::new(signals.trim()).join(signal), "").unwrap();
    }
    running.finish();
    let left = Cmd::new("find").arg(project.host.root().join("data/images")).args(["-name", "first"]).ok();
    assert_eq!(left, "");
    assert_tidy(&project);
}

#[test]
fn prune_frees_the_bytes_that_df_counts() {
    let dockerfile = format!(
        "FROM base AS a\nCOPY files /files\nRUN {SIGNALS} cp /files/big /signals/; echo ok > /ok\n\
         FROM base\nCOPY --from=a /ok /\n"
    );
    let project = Project::new("cache-prune", &dockerfile);
    project.write("files/big", vec![1; 3_000_000]);
    // The two versions of the COPY may share the large file.
    for version in ["1", "2"] {
        project.write("files/small", version);
        let _ = project.build("").expect_success();
    }
    let reclaimable = || {
        let table = project.shoal("system df --format {{.Type}}={{.Reclaimable}}").ok();
        let size = table.lines().find_map(|line| line.strip_prefix("Build Cache=")).unwrap();
        size.split(' ').next().unwrap().to_owned()
    };
    let counted = reclaimable();
    let before = kilobytes_on_disk(&project);
    let report = project.shoal("builder prune -f").ok();
    assert!(report.ends_with(&format!("Total:\t{counted}\n")), "{counted}\n{report}");
    let freed = u32::try_from((before - kilobytes_on_disk(&project)) * 1024).unwrap();
    let megabytes: f64 = counted.strip_suffix("MB").unwrap().parse().unwrap();
    assert!(megabytes >= 6.0 && (f64::from(freed) / 1e6 - megabytes).abs() < 0.2, "{freed} bytes for {counted}");
    assert_eq!(reclaimable(), "0B");
    let _ = project.shoal("builder prune -f -a").ok();
    assert_eq!(names(&project.host.root().join("data/build/keys")), NOTHING);
    assert_eq!(project.sh("cat /ok"), "ok\n");
}

#[test]
fn df_counts_each_file_once() {
    let dockerfile = format!("FROM base\nCOPY files /\nRUN {SIGNALS} cd /signals; head -c 2m /big > a; ln -f a b\n");
    let project = Project::new("cache-df", &dockerfile);
    // Above 64 MiB, the two versions of the COPY share the large file. Its hole takes no space.
    project.write("files/big", vec![1; 3_000_000]);
    File::create(project.context.join("files/hole")).unwrap().set_len(64 << 20).unwrap();
    for version in ["1", "2"] {
        project.write("files/small", version);
        let _ = project.build(&format!("-t app:{version}")).expect_success();
    }
    let table = project.shoal("system df --format {{.Size}}").ok();
    let counted: f64 = table.lines().filter_map(|size| size.strip_suffix("MB")?.parse::<f64>().ok()).sum();
    let on_disk = f64::from(u32::try_from(kilobytes_on_disk(&project) * 1024).unwrap()) / 1e6;
    assert!((on_disk - counted).abs() < 0.5, "{on_disk} MB on the disk:\n{table}");
}

#[test]
fn the_limit_applies_to_the_layers_of_an_image_that_a_node_removes() {
    let mesh = crate::mesh::rig::Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let context = integration::Scratch::new("node-limit");
    fs::write(context.join("Dockerfile"), "FROM scratch\nCOPY big /\n").unwrap();
    fs::write(context.join("big"), vec![1; 1 << 20]).unwrap();
    fs::write(node.host.root().join("config.toml"), "version = 1\n[build-cache]\nlimit = \"500KB\"\n").unwrap();
    let _ = node.shoal(["build", "-t", "app"]).arg(context.path()).ok();

    let is_cached = || node.shoal(["builder", "du"]).ok().contains("COPY big");
    assert!(is_cached());
    let curl = node.host.cmd("curl").args(["-sSf", "--noproxy", "*", "-X", "DELETE", "--unix-socket"]);
    let _ = curl.arg(node.host.root().join("run/node.sock")).arg("http://node/v1/images?image=app&node=n1").ok();
    assert!(!is_cached());
}

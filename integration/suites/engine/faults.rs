//! Fault tests: killed clients and monitors, and concurrent or conflicting commands.

use crate::engine::case::{PATIENCE, Place};
use integration::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Returns the PID of the `shoal-monitor` process that supervises the container `id`.
pub(crate) fn monitor(place: &Place, id: &str) -> i32 {
    monitor_below(place.host.root(), id)
}

/// Returns the PID of the `shoal-monitor` process for the container `id`. Finds it by searching all
/// command lines for `ROOT/run/containers/ID`.
pub(crate) fn monitor_below(root: &Path, id: &str) -> i32 {
    let run = root.join("run/containers").join(id).to_string_lossy().into_owned();
    let pids = fs::read_dir("/proc").expect("proc is mounted").flatten();
    pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .find(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line);
            line.contains("shoal-monitor") && line.contains(&run)
        })
        .expect("a running container has a monitor")
}

#[test]
fn a_killed_client_leaves_its_container_running_and_logged() {
    let place = Place::new("client");
    let mut client = place
        .cmd("run --name box BB sh -c 'while :; do echo tick; sleep 0.05; done'")
        .command()
        .stdout(std::process::Stdio::null())
        .spawn()
        .expect("shoal starts");
    eventually("the container logs output", PATIENCE, || place.run("logs box").stdout.contains("tick").then_some(()));
    client.kill().expect("the child process exists");
    let _ = client.wait();
    let before = place.ok("logs box").lines().count();
    eventually("more output is logged", PATIENCE, || (place.ok("logs box").lines().count() > before + 3).then_some(()));
    assert_eq!(place.state("box", "Status"), "running");
}

#[test]
fn killed_monitor_is_detected_and_cleaned_up() {
    let place = Place::new("monitor");
    let script = "'trap \"echo bye > /bye; exit 5\" TERM; while :; do sleep 0.05; done'";
    let id = place.ok(&format!("run -d --name box -p 8080:80 BB sh -c {script}"));
    assert_ne!(place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok(), "");
    let process = place.pid("box");
    kill(Pid::from_raw(monitor(&place, &id)), Signal::SIGKILL).expect("the process exists");
    eventually("the kill is reported", PATIENCE, || {
        place.state("box", "Error").contains("monitor was killed").then_some(())
    });
    assert!(place.ok("ps --format '{{.Status}}'").contains("monitor killed"));
    let _ = place.ok("restart -t 20 box");
    assert_eq!(place.state("box", "Status"), "running");
    assert_eq!(place.ok("exec box cat /bye"), "bye", "the container must receive its stop signal");
    eventually("the former process is gone", PATIENCE, || {
        (!fs::exists(format!("/proc/{process}")).unwrap_or(true)).then_some(())
    });
    kill(Pid::from_raw(monitor(&place, &id)), Signal::SIGKILL).expect("the process exists");
    let _ = place.ok("rm -f box");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
    assert_eq!(place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok(), "");
    let _ = place.ok("run -d --name box -p 8080:80 BB sleep 1000");
}

#[test]
fn suspended_monitor_does_not_block_stop_or_rm() {
    let place = Place::new("sigstop");
    for (verb, after) in [("rm -f box", None), ("stop -t 0 box", Some("exited"))] {
        let id = place.ok("run -d --name box -p 8080:80 BB sleep 1000");
        let process = place.pid("box");
        kill(Pid::from_raw(monitor(&place, &id)), Signal::SIGSTOP).expect("the process exists");
        let began = std::time::Instant::now();
        let _ = place.ok(verb);
        assert!(began.elapsed() < integration::scaled(PATIENCE), "{verb} took {:?}", began.elapsed());
        // Check that the container's process has exited. Accept a zombie (state `Z`) too, because
        // the process may not have been reaped yet.
        let state = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        assert!(state.is_empty() || state.contains(") Z "), "{verb}: its process has ended: {state}");
        match after {
            Some(status) => assert_eq!(place.state("box", "Status"), status),
            None => assert_eq!(place.ok("ps -aq"), ""),
        }
    }
    let _ = place.ok("start box");
    assert_eq!(place.state("box", "Status"), "running");
}

/// Reads a count from the environment variable `variable`, or returns the default `usual`.
/// Long-running stress tests set the variable to a higher count.
fn count(variable: &str, usual: usize) -> usize {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

#[test]
fn many_runs_at_once_and_many_removals() {
    let place = Place::new("parallel");
    let many = count("SHOAL_AT_ONCE", 20);
    let all = |line: &str| {
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..many)
                .map(|n| {
                    scope.spawn({
                        let line = line.replace('N', &n.to_string());
                        let place = &place;
                        move || place.cmd(&line).deadline(Duration::from_secs(1200)).ok().trim_end().to_owned()
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().expect("it succeeds")).collect::<Vec<_>>()
        })
    };
    let begun = std::time::Instant::now();
    let ids = all("run -d --name boxN BB sleep 1000");
    println!("{many} runs: {:.1} s", begun.elapsed().as_secs_f64());
    assert_eq!(place.ok("ps -q").lines().count(), many);
    let addresses = place.ok(&format!("inspect -f '{{{{.NetworkSettings.IPAddress}}}}' {}", ids.join(" ")));
    let addresses: std::collections::BTreeSet<&str> = addresses.lines().collect();
    assert_eq!(addresses.len(), many, "{addresses:?}");
    let begun = std::time::Instant::now();
    let _ = all("rm -f boxN");
    println!("{many} removals: {:.1} s", begun.elapsed().as_secs_f64());
    assert_eq!(place.ok("ps -aq"), "");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
    assert_eq!(place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok(), "");
}

#[test]
fn log_flood_is_bounded_and_does_not_stall_other_containers() {
    let place = Place::new("flood");
    let megabytes = count("SHOAL_LOG_MB", 100);
    let _ = place.ok("run -d --name other BB sh -c 'while :; do echo tick; sleep 0.05; done'");
    let line = format!(
        "run -d --name flood --log-opt max-size=5m --log-opt max-file=2 BB sh -c 'yes 0123456789012345678901234567890123456789 | head -c {megabytes}000000; echo; echo over'"
    );
    let id = place.ok(&line);
    let folder = place.host.root().join("data/containers").join(&id);
    let bytes = || -> u64 {
        let files = fs::read_dir(&folder).expect("the path exists").flatten();
        let logs = files.filter(|entry| entry.file_name().to_string_lossy().contains("json.log"));
        logs.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
    };
    let mut ticks = place.ok("logs other").lines().count();
    let mut peak = 0;
    eventually("the container exits", Duration::from_secs(600), || {
        peak = peak.max(bytes());
        let begun = std::time::Instant::now();
        eventually("the other goes on", PATIENCE, || (place.ok("logs other").lines().count() > ticks).then_some(()));
        assert!(begun.elapsed() < integration::scaled(PATIENCE));
        ticks = place.ok("logs other").lines().count();
        (place.state("flood", "Status") == "exited").then_some(())
    });
    assert!(peak <= 11 << 20, "{peak} bytes of log");
    assert_eq!(place.ok("logs --tail 1 flood"), "over");
}

/// Edits a container's `state.json`, to simulate a clock change or a reboot.
fn rewrite(place: &Place, id: &str, change: impl Fn(&mut serde_json::Value)) {
    let path = place.host.root().join("data/containers").join(id).join("state.json");
    let mut state = serde_json::from_slice(&fs::read(&path).expect("the path exists")).expect("JSON");
    change(&mut state);
    let half = path.with_extension("half");
    fs::write(&half, state.to_string()).expect("the test has permission");
    fs::rename(&half, &path).expect("the test has permission");
}

#[test]
fn system_clock_changes_do_not_affect_containers() {
    let place = Place::new("clock");
    let id = place.ok("run -d --name box --restart always BB sh -c 'sleep 5; exit 3'");
    let year = 365 * 86_400 * 1_000_000_000_u64;
    // Set the recorded start time first to a year in the future, then to 1970.
    for started in [|now: u64, year: u64| now + year, |_: u64, _: u64| 1_000_000_000] {
        rewrite(&place, &id, |state| {
            state["started"] = started(state["started"].as_u64().expect("a time"), year).into()
        });
        let status = place.ok("ps -a --filter name=box --format '{{.Status}}'");
        assert!(status.starts_with("Up ") || status.starts_with("Restarting"), "{status}");
    }
    // Restarting and stopping must still work despite the wrong start time, because their timers
    // use the monotonic clock.
    eventually("it is started again", PATIENCE, || (place.inspect("box")["RestartCount"] != 0).then_some(()));
    let begun = std::time::Instant::now();
    let _ = place.ok("stop -t 2 box");
    assert!(begun.elapsed() < integration::scaled(PATIENCE));
    assert!(place.ok("logs --since 1h box").is_empty());
}

#[test]
fn reboot_is_detected_and_boot_applies_restart_policies() {
    let place = Place::new("reboot");
    let run = |name: &str, more: &str| place.ok(&format!("run -d --name {name} {more} BB sleep 1000"));
    let ids = [
        run("always", "--restart always -p 8080:80"),
        run("stopped", "--restart unless-stopped"),
        run("kept", "--restart unless-stopped"),
        run("never", "-v data:/data"),
    ];
    let _ = place.ok("stop -t 0 stopped");
    // Simulate a power failure: remove all processes, the run directory, links and firewall rules,
    // but keep the data directory.
    let running = ids.iter().map(|id| (id, place.inspect(id))).filter(|(_, state)| state["State"]["Running"] == true);
    let processes: Vec<[i32; 2]> = running
        .map(|(id, state)| {
            let pid = state["State"]["Pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).expect("a number");
            [monitor(&place, id), pid]
        })
        .collect();
    for pid in processes.into_iter().flatten() {
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("the process exists");
    }
    for id in &ids {
        rewrite(&place, id, |state| state["boot_id"] = "another".into());
        let own = ["/sys/fs/cgroup", "-depth", "-type", "d", "-path", &format!("*{id}*")];
        eventually("the cgroups are gone", PATIENCE, || {
            let _ = integration::Cmd::new("find").args(own).args(["-exec", "rmdir", "{}", "+"]).attempt();
            integration::Cmd::new("find").args(own).run().stdout.is_empty().then_some(())
        });
    }
    for mount in integration::scratch::mounts_below(&place.host.root().join("run")).iter().rev() {
        nix::mount::umount2(mount, nix::mount::MntFlags::MNT_DETACH).expect("the test has permission");
    }
    fs::remove_dir_all(place.host.root().join("run")).expect("the test has permission");
    let bridge = place.ok("network inspect -f '{{.Bridge}}' bridge");
    let _ = place.host.cmd("ip").args(["link", "del", &bridge]).ok();
    let _ = place.host.cmd("nft").args(["delete", "table", "inet", "shoal"]).ok();
    for name in ["always", "kept", "never"] {
        assert_eq!(place.state(name, "Status"), "exited", "{name}");
        assert_eq!(place.state(name, "ExitCode"), "255", "{name}");
    }
    assert!(place.state("always", "Error").contains("restarted"), "{}", place.state("always", "Error"));
    let _ = place.ok("boot");
    for (name, status) in [("always", "running"), ("kept", "running"), ("stopped", "exited"), ("never", "exited")] {
        assert_eq!(place.state(name, "Status"), status, "{name}");
    }
    assert_eq!(place.ok("port always"), "80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080");
    let _ = place.ok("start never");
    let _ = place.ok("rm -f always kept stopped never");
    assert_eq!(place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok(), "");
}

#[test]
fn only_one_concurrent_run_gets_a_name() {
    let place = Place::new("race");
    let won = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..8).map(|_| scope.spawn(|| place.run("run -d --name one BB sleep 1000").status.success())).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).filter(|won| *won).count()
    });
    assert_eq!(won, 1);
    assert_eq!(place.ok("ps -aq").lines().count(), 1);
}

#[test]
fn a_wrapper_script_may_wait_for_the_monitor() {
    let place = Place::new("wrapper");
    let real = integration::binaries::shoal().with_file_name("shoal-monitor");
    let script = place.script("monitor.sh", &format!("{} \"$@\"\nexit\n", real.display()));
    let _ = place.cmd("run --rm BB true").env("SHOAL_MONITOR", &script).ok();
    assert_eq!(place.ok("ps -aq"), "");
}

/// Writes a wrapper script for `shoal-monitor` that simulates the `shoal` command dying during a
/// container start. The script kills its parent, sleeps briefly, and then executes the real
/// monitor.
fn orphaning(place: &Place) -> std::path::PathBuf {
    let real = integration::binaries::shoal().with_file_name("shoal-monitor");
    place.script(
        "monitor.sh",
        &format!(
            "[ \"$1\" = resolver ] && exec {0} \"$@\"\nkill -9 $PPID; sleep 0.3; exec {0} \"$@\"\n",
            real.display()
        ),
    )
}

#[test]
fn container_is_manageable_if_the_client_dies_after_spawning_the_monitor() {
    let place = Place::new("orphan");
    let script = orphaning(&place);
    let launch = || {
        let _ = place
            .cmd("run -d --name box -p 8080:80 BB sleep 1000")
            .env("SHOAL_MONITOR", &script)
            .run()
            .expect_failure();
    };
    launch();
    let _ = place.ok("rm -f box");
    assert_eq!(place.ok("ps -aq"), "");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
    assert_eq!(place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok(), "");
    eventually("no process of it is left", PATIENCE, || {
        let pids = integration::Cmd::new("ip").args(["netns", "pids", &place.host.netns]).ok();
        pids.split_whitespace()
            .all(|pid| !fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default().contains("monitor"))
            .then_some(())
    });
    // Again let `shoal run` die right after it spawns the container's monitor process, but this
    // time do not remove the container. The container must still start, and must then stop
    // normally.
    launch();
    place.await_state("box", "Status", "running");
    let _ = place.ok("stop -t 0 box");
    assert_eq!(place.state("box", "Status"), "exited");
    let _ = place.ok("rm box");
}

#[test]
fn failed_network_cleanup_is_retried_by_the_next_rm() {
    let place = Place::new("leak");
    let id = place.ok("run -d --name box -p 8080:80 BB sleep 1000");
    let network = place.ok("network inspect -f '{{.Id}}' bridge");
    let run = place.host.root().join("run/networks").join(&network);
    let member = run.join("members").join(format!("{id}.json"));
    // Make the network cleanup of `rm` fail: replace the file that records the container's network
    // membership with a directory, which cannot be unlinked.
    fs::remove_file(&member).expect("the member file exists");
    fs::create_dir(&member).expect("the test has permission");
    let _ = place.run("rm -f box").expect_code(1);
    assert!(place.ok("ps -a").contains("Removal"), "it is still there");
    assert!(place.host.root().join("data/containers").join(&id).join("network.json").exists());
    fs::remove_dir(&member).expect("empty");
    let _ = place.ok("rm box");
    assert_eq!(fs::read_dir(run.join("leases")).expect("the path exists").count(), 0);
    let _ = place.ok("run -d --name box -p 8080:80 BB sleep 1000");
}

#[test]
fn stop_racing_with_a_normal_exit_keeps_the_exit_code() {
    let place = Place::new("meet");
    for round in 0..20 {
        let _ = place.ok(&format!("run -d --name box{round} BB sh -c 'sleep 0.{:02}; exit 3'", round * 3 % 40));
        let _ = place.ok(&format!("stop -t 5 box{round}"));
        assert_eq!(place.state(&format!("box{round}"), "ExitCode"), "3", "round {round}");
    }
}

#[test]
fn restart_keeps_an_auto_remove_container_and_obeys_its_timeout() {
    let place = Place::new("again");
    let id = place.ok("run -d --rm --stop-timeout 100 --name box BB sh -c 'trap : TERM; while :; do sleep 0.1; done'");
    let before = std::time::Instant::now();
    let _ = place.ok("restart -t 1 box");
    assert!(before.elapsed() < integration::scaled(std::time::Duration::from_secs(60)), "{:?}", before.elapsed());
    assert_eq!(place.ok("ps -q --no-trunc"), id);
    let _ = place.ok("stop -t 0 box");
    assert_eq!(place.ok("ps -aq"), "");
}

#[test]
fn leftovers_of_killed_commands_hold_no_volume_and_are_pruned() {
    let place = Place::new("sweep");
    let _ = place.ok("volume create data");
    let half = place.host.root().join("data/containers").join("f".repeat(64));
    fs::create_dir_all(&half).expect("the test has permission");
    let users = place.host.root().join("data/volumes/data/users");
    fs::create_dir_all(&users).expect("the test has permission");
    fs::write(users.join("f".repeat(64)), "").expect("the test has permission");
    let _ = place.ok("volume rm data");
    let _ = place.ok("container prune -f");
    assert!(!half.exists());
}

/// Creates nested directories whose total path length exceeds `PATH_MAX`.
fn create_deep_tree(folder: &std::path::Path) {
    use nix::fcntl::{OFlag, openat};
    use nix::sys::stat::{Mode, mkdirat};
    let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    let mut at: std::os::fd::OwnedFd = fs::File::open(folder).expect("the path exists").into();
    for _ in 0..2_000 {
        mkdirat(&at, "0123456789", Mode::S_IRWXU).expect("the path was created");
        at = openat(&at, "0123456789", flags, Mode::empty()).expect("opened");
    }
}

#[test]
fn trees_deeper_than_path_max_are_removed() {
    let place = Place::new("deep");
    let _ = place.ok("run --name box -v vol:/vol BB mkdir /made");
    let id = place.ok("inspect -f '{{.Id}}' box");
    create_deep_tree(&place.host.root().join("data/containers").join(id).join("rootfs/upper/made"));
    create_deep_tree(&place.host.root().join("data/volumes/vol/_data"));
    let _ = place.ok("rm box");
    let _ = place.ok("volume rm vol");
    assert_eq!(fs::read_dir(place.host.root().join("data/volumes")).expect("the path exists").count(), 0);
}

#[test]
fn network_rm_cleans_the_firewall_even_if_the_bridge_is_gone() {
    let place = Place::new("elements");
    let _ = place.ok("network create extra");
    let _ = place.ok("run --rm --network extra BB true");
    let bridge = place.ok("network inspect -f '{{.Bridge}}' extra");
    let elements = || place.host.cmd("nft").args(["list", "table", "inet", "shoal"]).ok();
    assert!(elements().contains(&bridge));
    let _ = place.host.cmd("ip").args(["link", "del", &bridge]).ok();
    let _ = place.ok("network rm extra");
    assert!(!elements().contains(&bridge), "{}", elements());
}

#[test]
fn one_off_container_survives_a_restart_and_leaves_no_link() {
    let place = Place::new("one-off");
    let _ = place.ok("create --rm --name box BB sleep 1000");
    let _ = place.ok("start box");
    assert!(place.ok("exec box cat /proc/mounts").contains("volatile"));
    let _ = place.ok("exec box sh -c 'echo kept > /file'");
    let _ = place.ok("restart -t 0 box");
    assert_eq!(place.ok("exec box cat /file"), "kept");
    let links = || place.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok();
    assert!(links().contains("LOWER_UP"));
    let _ = place.ok("rm -f box");
    assert!(!links().contains("LOWER_UP"));
    eventually("the kernel deletes the veth pair", PATIENCE, || links().is_empty().then_some(()));
}

#[test]
fn image_store_on_overlayfs_falls_back_to_unpacked_layers() {
    let place = Place::new("nested-store");
    // Run a container first, so that shoal caches the fact that it can mount EROFS layers on this
    // host. Then move the image store onto overlayfs, where shoal must not trust that cached
    // result.
    let _ = place.ok("run --rm BB true");
    let script = r#"cd "$0/data" && mkdir upper work && mount -t overlay -o lowerdir=images,upperdir=upper,workdir=work none images && SHOAL_ROOT="$0" exec "$@""#;
    let run = place.cmd("run --rm BB echo ran").line();
    let outcome = integration::Cmd::new("unshare")
        .args(["-m", "sh", "-c", script])
        .arg(place.host.root())
        .args(run.split(' '))
        .run();
    assert_eq!((outcome.stdout.trim(), outcome.stderr.as_str()), ("ran", ""));
}

#[test]
fn a_killed_run_or_a_reboot_leaves_no_container_with_rm() {
    let place = Place::new("leftover");
    let killer = place.script("killer.sh", "exec >&-; kill -9 $PPID\n");
    // The second command needs the name that the first one has left.
    for _ in 0..2 {
        let killed = place.cmd("run --rm --name box --network none BB true").env("SHOAL_MONITOR", &killer).run();
        assert!(!killed.status.success() && killed.stderr.is_empty(), "{}", killed.stderr);
    }
    let id = place.ok("create --rm BB true");
    eventually("only the created container stays", PATIENCE, || (place.ok("ps -aq --no-trunc") == id).then_some(()));
    let record = place.host.root().join("data/containers").join(id).join("record.json");
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("/proc is mounted");
    let earlier = fs::read_to_string(&record).expect("it exists").replace(boot_id.trim(), "earlier");
    fs::write(&record, earlier).expect("the test has permission");
    let _ = place.ok("boot");
    assert!(!record.exists());
}

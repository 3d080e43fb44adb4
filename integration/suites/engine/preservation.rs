//! Tests that commands preserve existing state: container files and modes, volumes, the caller's
//! terminal and files, and a container that is being replaced.

use crate::engine::case::{PATIENCE, Place};
use integration::{eventually, scratch};
use std::fs;
use std::os::unix::process::ExitStatusExt;

/// Runs a bash script on the test host. `SHOAL` expands to the binary and `~` to the root
/// directory.
fn shell(place: &Place, script: &str) -> integration::Outcome {
    let program = integration::binaries::shoal();
    let script = script.replace("SHOAL", &program.to_string_lossy()).replace('~', &place.host.root().to_string_lossy());
    place.host.cmd("bash").args(["-o", "pipefail", "-c", &script]).run()
}

/// Waits until the container logs `up`, which it does after installing its signal handlers.
fn is_up(place: &Place, name: &str) {
    eventually("it is up", PATIENCE, || place.ok(&format!("logs {name}")).contains("up").then_some(()));
}

#[test]
fn cp_of_a_tar_preserves_unlisted_parent_directories() {
    let place = Place::new("cp-implied");
    let _ = place.ok(
        "run -d --name box BB sh -c 'mkdir -m 1777 /spool; mkdir -m 700 /home/app; chown 1000 /home/app; sleep 1000'",
    );
    eventually("the folders are made", PATIENCE, || {
        (place.run("exec box stat -c %u /home/app").stdout.trim() == "1000").then_some(())
    });
    let script = "mkdir -p ~/t/spool ~/t/home/app/new; echo x > ~/t/spool/f; echo y > ~/t/home/app/new/key;
        tar -C ~/t -cf - spool/f home/app/new/key | SHOAL cp - box:/";
    let _ = shell(&place, script).expect_success();
    let query = "exec box stat -c '%a %u' /spool /home/app /home/app/new";
    assert_eq!(place.ok(query), "1777 0\n700 1000\n755 0");
    assert_eq!(place.ok("exec box cat /spool/f /home/app/new/key"), "x\ny");
}

#[test]
fn an_exec_never_holds_the_callers_terminal_or_files() {
    let place = Place::new("exec-pipes");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let program = integration::binaries::shoal();
    let line = format!("{} exec box ls -l /proc/self/fd", program.display());
    let seen = place.host.cmd("script").args(["-qec", &line, "/dev/null"]).ok();
    assert_eq!(seen.matches("pipe:[").count(), 2, "{seen:?}");
    let seen = shell(
        &place,
        "echo of the host > ~/in; SHOAL exec -i box sh -c 'readlink /proc/self/fd/0; cat' < ~/in > ~/out; cat ~/out",
    );
    let seen = seen.expect_success().stdout;
    assert!(seen.starts_with("pipe:[") && seen.ends_with("of the host\n"), "{seen:?}");
    // Check that `shoal exec` delivers all output, does not wait for the command's background
    // children, and exits when its own stdout is closed.
    let script = "SHOAL exec box sh -c 'sleep 1000 & seq 1 100000' > ~/out; tail -n 1 ~/out; SHOAL exec -i box sh -c 'cat; exit 5' < ~/out | md5sum; md5sum < ~/out";
    let sums = shell(&place, script).stdout;
    let lines: Vec<&str> = sums.lines().collect();
    assert!(lines[0] == "100000" && lines[1] == lines[2], "{sums}");
    let _ = shell(&place, "SHOAL exec box sh -c 'while :; do echo y; done' | head -n 1 > ~/one");
    // Killing `shoal exec` leaves its temporary `exec-*` directory behind. The next `shoal exec`
    // must remove that directory.
    let _ = shell(&place, "timeout -s KILL 0.5 SHOAL exec box sleep 1000");
    let _ = place.ok("exec box true");
    let folder = place.host.root().join("run/containers").join(place.ok("ps -q --no-trunc"));
    let left = fs::read_dir(folder).expect("the path exists").flatten();
    let left: Vec<_> =
        left.map(|entry| entry.file_name()).filter(|name| name.to_string_lossy().contains("exec-")).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn replace_keeps_the_old_container_if_the_new_one_is_invalid() {
    let place = Place::new("replace");
    let old = place.ok("run -d --name db -v /data BB sleep 1000");
    let volume = place.ok("volume ls -q");
    for wrong in ["--pull never localhost/typo:1", "--network nosuch BB", "--memory 1k BB", "-v /x:/y:nosuch BB"] {
        let _ = place.run(&format!("run -d --replace --name db {wrong} sleep 1000")).expect_failure();
        assert_eq!(place.ok("ps -q --no-trunc"), old, "{wrong}");
    }
    let new = place.ok("run -d --replace --name db BB sleep 1000");
    assert_eq!(place.ok("ps -aq --no-trunc"), new);
    assert_eq!(place.ok("volume ls -q"), volume);
}

#[test]
fn updated_limits_and_volume_contents_survive_restarts() {
    let place = Place::new("restarts");
    let _ = place.ok("run -d --name box --restart always -m 64m BB sleep 1000");
    let _ = place.ok("update -m 128m --memory-swap 256m box");
    let first = nix::unistd::Pid::from_raw(place.pid("box"));
    nix::sys::signal::kill(first, nix::sys::signal::Signal::SIGKILL).expect("the process is running");
    eventually("it was started again", PATIENCE, || {
        let again = place.ok("inspect -f '{{.RestartCount}} {{.State.Running}}' box") == "1 true";
        let pid = place.pid("box");
        (again && pid > 0 && pid != first.as_raw()).then_some(())
    });
    assert_eq!(place.cgroup_value("box", ("memory", "memory.limit_in_bytes"), "memory.max"), "134217728");
    // A new volume is populated from the image only once, so a file deleted from the volume must
    // not reappear after a restart.
    let _ = place.ok("run --name page BB sh -c 'mkdir /srv; echo x > /srv/page'");
    let _ = place.ok("commit page localhost/page:1");
    let _ = place.ok("run -d --name web -v site:/srv localhost/page:1 sleep 1000");
    assert_eq!(place.ok("exec web ls /srv"), "page");
    let _ = place.ok("exec web rm /srv/page");
    let _ = place.ok("restart -t 0 web");
    assert_eq!(place.ok("exec web ls /srv"), "");
}

#[test]
fn stop_handles_created_paused_and_orphaned_containers() {
    let place = Place::new("stopping");
    let _ = place.ok("create --rm --name made BB true");
    let _ = place.ok("stop made");
    assert_eq!(place.state("made", "Status"), "created");
    assert_eq!(place.ok("events --since 1h --until 0s --filter event=stop"), "");
    // Try to pause the container while `stop` is waiting for it to exit. The container must still
    // finish its SIGTERM handler and exit with code 7, instead of being killed at the end of the
    // grace period.
    let handler = "echo stopping; until [ -e /go ]; do sleep 0.1; done; exit 7";
    let slow = format!("'trap \"{handler}\" TERM; echo up; while :; do sleep 0.1; done'");
    let _ = place.ok(&format!("run -d --name slow BB sh -c {slow}"));
    is_up(&place, "slow");
    let go = format!("/proc/{}/root/go", place.pid("slow"));
    std::thread::scope(|scope| {
        let stopped = scope.spawn(|| place.ok("stop -t 60 slow"));
        eventually("the handler runs", PATIENCE, || place.ok("logs slow").contains("stopping").then_some(()));
        let paused = place.run("pause slow");
        fs::write(&go, "").expect("the test has permission");
        let _ = paused.expect_failure();
        assert_eq!(stopped.join().expect("it stops"), "slow");
    });
    assert_eq!(place.state("slow", "ExitCode"), "7");
    // `stop` must still stop the container if the container's `shoal-monitor` process is killed
    // partway through.
    let id = place.ok("run -d --name deaf BB sh -c 'trap : TERM; while :; do sleep 0.1; done'");
    let process = place.pid("deaf");
    std::thread::scope(|scope| {
        let stopped = scope.spawn(|| place.ok(&format!("stop -t {} deaf", PATIENCE.as_secs())));
        let folder = place.host.root().join("run/containers").join(&id);
        let monitor = crate::engine::faults::monitor(&place, &id);
        // Wait until the `stop` client has connected to the monitor.
        eventually("the client connects to the monitor", PATIENCE, || {
            let fds = fs::read_dir(format!("/proc/{monitor}/fd")).ok()?;
            let sockets = fds.flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
            // The monitor may also have a netlink socket, with which it watches the packet filters.
            let table = fs::read_to_string(format!("/proc/{monitor}/net/unix")).ok()?;
            let inodes = table.lines().filter_map(|line| line.split_whitespace().nth(6));
            let unix: Vec<std::path::PathBuf> = inodes.map(|inode| format!("socket:[{inode}]").into()).collect();
            (sockets.filter(|link| unix.contains(link)).count() > 1).then_some(())
        });
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(monitor), nix::sys::signal::Signal::SIGKILL)
            .expect("the test has permission");
        assert_eq!(stopped.join().expect("it stops"), "deaf");
        assert!(!folder.exists());
    });
    // Check that the process has exited by reading `/proc/PID/exe`. Unlike `/proc/PID` itself, that
    // link is gone even if the process is still a zombie.
    assert!(fs::read_link(format!("/proc/{process}/exe")).is_err(), "the process is still running");
    let names: Vec<String> =
        ["one", "two", "three"].map(|name| place.ok(&format!("create --name {name} BB true"))).to_vec();
    assert_eq!(place.ok("rm -f three nosuch one two"), "three\none\ntwo");
    assert!(names.iter().all(|id| !place.host.root().join("data/containers").join(id).exists()));
    assert!(scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn containers_do_not_inherit_the_callers_umask_or_open_files() {
    let place = Place::new("caller");
    let script = "umask 077; SHOAL run --rm -u 1000 -v um:/data -v ~/made/deep:/made localhost/bb:1 sh -c \
        'cat /etc/resolv.conf /etc/hosts /etc/hostname > /dev/null && stat -c %a /data /made'; stat -c %a ~/made";
    assert_eq!(shell(&place, script).expect_success().stdout, "755\n755\n755\n");
    let script = "flock -n ~/lk SHOAL run -d --network none --name box localhost/bb:1 sleep 1000 && flock -n ~/lk true";
    let _ = shell(&place, script).expect_success();
    // The `--init` process must forward real-time signals too (34 is SIGRTMIN).
    let trap = "'trap \"exit 9\" 34; echo up; while :; do sleep 0.05; done'";
    let _ = place.ok(&format!("run -d --name rt --init BB sh -c {trap}"));
    is_up(&place, "rt");
    let _ = place.ok("kill -s RTMIN rt");
    eventually("the signal handler exits", PATIENCE, || (place.state("rt", "ExitCode") == "9").then_some(()));
    assert_eq!(place.run("run --rm --init BB sh -c 'kill -34 $$; sleep 100'").status.code(), Some(162));
    // Check that `ps` escapes the newline and the terminal escape sequence in a container's
    // command, so that the command fits on one line.
    let command = "a=1\nsleep 1000 # \u{1b}[31m";
    let _ = place.cmd("create --name lines BB sh -c").arg(command).ok();
    let shown = place.ok("ps -a --no-trunc --filter name=lines --format '{{.Command}}'");
    assert_eq!(shown, r#""sh -c a=1\nsleep 1000 # \x1b[31m""#);
    place.refused("run --health-cmd true --health-interval 1us BB true", 125, "1ms");
}

#[test]
fn exec_keeps_its_terminal_after_the_client_exits() {
    let place = Place::new("exec-held");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let wait = "until [ -e /go ]; do sleep 0.05; done";
    let _ = place.ok(&format!("exec -dt box sh -c '{wait}; echo said; touch /tmp/background'"));
    let _ =
        place.ok(&format!("exec -dt box sh -c 'exec <&- >&- 2>&-; {wait}; seq 50000 >/dev/tty; touch /tmp/closed'"));
    // Start an interactive `shoal exec` and then kill it, as if the user's login session had
    // closed. The command in the container must keep running.
    let program = integration::binaries::shoal();
    let inside = format!("touch /tmp/begun; {wait}; echo said; touch /tmp/alone; sleep 1000");
    let line = format!("{} exec -it box sh -c '{inside}'", program.display());
    let client = place.host.cmd("script").args(["-qec", &line, "/dev/null"]);
    let mut client = client.command().stdin(std::process::Stdio::piped()).spawn().expect("script is installed");
    let there = |name: &str| place.run(&format!("exec box test -e /tmp/{name}")).status.success();
    eventually("it has begun", PATIENCE, || there("begun").then_some(()));
    client.kill().expect("the process is running");
    let _ = client.wait();
    let _ = place.ok("exec box touch /go");
    for name in ["background", "alone", "closed"] {
        eventually(&format!("{name} goes on"), PATIENCE, || there(name).then_some(()));
    }
    let _ = place.ok("rm -f box");
}

#[test]
fn exec_keeps_its_terminal_if_the_client_dies_during_the_start() {
    let place = Place::new("exec-early");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let real = integration::binaries::shoal().with_file_name("shoal-runtime");
    let kill_client = |script: &str, command: &str| {
        let runtime = place.script("runtime.sh", script);
        let outcome = place.cmd(&format!("exec -t box {command}")).env("SHOAL_RUNTIME", runtime).run();
        assert_eq!(outcome.status.signal(), Some(9), "{}", outcome.stderr);
    };
    // The output is larger than the buffer of a pty, so the program also needs a reader.
    let command = "sh -c 'until [ -e /go ]; do sleep 0.05; done; seq 50000 && touch /alone'";
    kill_client(&format!("{} \"$@\"; kill -9 $PPID", real.display()), command);
    let _ = place.ok("exec box touch /go");
    eventually("the program goes on", PATIENCE, || place.run("exec box test -e /alone").status.success().then_some(()));
    kill_client("kill -9 $PPID", "true");
    kill_client(&format!("kill -9 $PPID; exec {} \"$@\"", real.display()), "true");
    place.refused("exec -t box nosuch", 127, "nosuch");
    eventually("no holder of a terminal is left", PATIENCE, || {
        let pids = integration::Cmd::new("ip").args(["netns", "pids", &place.host.netns]).ok();
        let is_holder =
            |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("hold-console"));
        (!pids.split_whitespace().any(is_holder)).then_some(())
    });
}

#[test]
fn web_terminal_that_is_closed_during_its_start_leaves_no_process() {
    let place = Place::new("early-hang-up");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let options = serde_json::json!({
        "args": ["sleep", "777"], "env": [], "workdir": "", "user": "", "tty": true, "interactive": true,
        "detach": false, "privileged": false, "detach_keys": [],
    });
    let request = place.host.root().join("request");
    for _ in 0..5 {
        fs::write(&request, serde_json::json!(["box", options]).to_string()).expect("the test has permission");
        // The end of the file on stderr means that the browser has gone.
        let _ = shell(&place, &format!("SHOAL container terminal {} 2</dev/null", request.display()));
    }
    assert!(place.ok("events --since 1h --until 0s").contains("exec_start"));
    eventually("the programs have ended", PATIENCE, || (!place.ok("top box").contains("sleep 777")).then_some(()));
}

#[test]
fn failed_start_keeps_state_and_start_attaches_to_a_running_container() {
    let place = Place::new("failed-start");
    let folder = place.host.root().join("source");
    fs::create_dir(&folder).expect("the test has permission");
    let _ = place
        .ok("run -d --name box --restart always --mount type=bind,src=~/source,dst=/s BB sh -c 'echo up; sleep 1000'");
    let attached =
        place.cmd("start -a box").command().stdout(std::process::Stdio::piped()).spawn().expect("shoal starts");
    let query = "events --since 1h --until 0s --filter event=attach --format '{{.Action}}'";
    eventually("it is attached", PATIENCE, || (!place.ok(query).is_empty()).then_some(()));
    let _ = place.ok("kill box");
    assert!(
        attached.wait_with_output().expect("the command exits").status.code() == Some(137),
        "expected the container's exit code"
    );
    let started = place.state("box", "StartedAt");
    fs::remove_dir(&folder).expect("the test has permission");
    let refused = place.run("start box").expect_failure();
    assert!(refused.stderr.contains("does not exist"), "{}", refused.stderr);
    assert_eq!((place.state("box", "Status"), place.state("box", "StartedAt")), ("exited".to_owned(), started));
    fs::create_dir(&folder).expect("the test has permission");
    let _ = place.ok("boot");
    assert_eq!(place.state("box", "Status"), "running");
    // Check that `logs --since` interprets a timestamp without a time zone in the caller's time
    // zone.
    let since = place.host.cmd("date").args(["-d", "-1 min", "+%Y-%m-%dT%H:%M:%S"]).env("TZ", "Asia/Tokyo").ok();
    let line = format!("logs --since {} box", since.trim());
    eventually("the kill is reported", PATIENCE, || {
        (place.cmd(&line).env("TZ", "Asia/Tokyo").ok().contains("up")).then_some(())
    });
    place.refused("run --rm --network container:box -p 80:80 BB true", 125, "-p");
    let _ = place.ok("run --rm=true --privileged=false --network none BB true");
}

//! Tests that container input and output arrive complete, and that nothing leaks, when clients are
//! slow, crash or disconnect.

use crate::engine::case::{PATIENCE, Place};
use integration::eventually;
use std::fs;
use std::io::Read;
use std::process::Stdio;

/// Runs a bash pipeline on the test host. `SHOAL` expands to the binary.
fn pipeline(place: &Place, script: &str) -> integration::Outcome {
    let program = integration::binaries::shoal();
    let script = script.replace("SHOAL", &program.to_string_lossy());
    place.host.cmd("bash").args(["-o", "pipefail", "-c", &script]).run()
}

#[test]
fn binary_input_arrives_unchanged() {
    let place = Place::new("binary");
    let mut bytes: Vec<u8> = (0..=u16::MAX).flat_map(u16::to_be_bytes).collect();
    // End the input with Ctrl-P (0x10), the first byte of the detach key sequence. shoal must
    // deliver this byte rather than hold it back waiting for Ctrl-Q.
    bytes.push(0x10);
    let file = place.host.root().join("bytes");
    fs::write(&file, &bytes).expect("the scratch folder is writable");
    let want = integration::Cmd::new("md5sum").arg(&file).ok();
    let want = want.split(' ').next().expect("a sum");
    assert!(place.cmd("run --rm -i BB md5sum").input(bytes.clone()).ok().starts_with(want));
    let _ = place.ok("create -i --name box BB md5sum");
    assert!(place.cmd("start -ai box").input(bytes).ok().starts_with(want));
}

#[test]
fn large_input_and_output_do_not_deadlock() {
    let place = Place::new("both");
    let bytes: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
    let printed = pipeline(&place, "head -c 3000000 /dev/urandom | SHOAL run --rm -i localhost/bb:1 od -v -c | wc -l");
    // `od` prints the 3,000,000 input bytes at 16 per line, plus a final line with the length. That
    // makes 187,501 lines.
    assert_eq!(printed.expect_success().stdout.trim(), "187501");
    assert_eq!(place.cmd("run --rm -i BB wc -c").input(bytes).ok().trim(), "4000000");
}

#[test]
fn a_reader_that_comes_late_gets_everything_and_nothing_is_left() {
    let place = Place::new("late");
    let printed = pipeline(
        &place,
        "SHOAL run --rm --name box -p 18099:80 localhost/bb:1 sh -c 'head -c 400000 /dev/zero; exit 3' | (sleep 4; wc -c)",
    );
    assert_eq!((printed.status.code(), printed.stdout.trim()), (Some(3), "400000"), "{}", printed.stderr);
    assert_eq!(place.ok("ps -aq"), "");
    // Check that the container is reported as exited even while a slow client has not yet read all
    // of its output.
    let mut slow = place.cmd("run --name slow -p 18099:80 BB head -c 1000000 /dev/zero").command();
    let mut slow = slow.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts");
    place.await_state("slow", "Running", "true");
    let mut out = slow.stdout.take().expect("piped");
    let mut part = vec![0; 600_000];
    out.read_exact(&mut part).expect("the output is readable");
    place.await_state("slow", "Status", "exited");
    let _ = place.ok("start slow");
    let mut rest = Vec::new();
    let _ = out.read_to_end(&mut rest).expect("the output is readable");
    assert_eq!(rest.len(), 400_000);
    assert!(slow.wait().expect("the child process exists").success());
    let _ = place.ok("rm -f slow");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn monitor_cleans_up_if_the_client_dies_first() {
    use nix::sys::signal::{Signal, kill};
    let place = Place::new("heir");
    let mut client = place.cmd("run --rm --name box -p 18099:80 BB cat /dev/stdin").command();
    let mut client =
        client.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    let _ = client.wait().expect("the child process exists");
    assert_eq!(place.ok("ps -aq"), "", "a normal exit removes the container");
    let mut client = place.cmd("run --rm --name box -p 18099:80 BB sleep 1000").command();
    let mut client =
        client.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    place.await_state("box", "Running", "true");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(client.id()).expect("a process number"));
    kill(pid, Signal::SIGSTOP).expect("the child process exists");
    // Kill the container while its `shoal run` client is frozen, then kill the client too. An
    // attached client normally removes the container. With the client gone, the container's
    // `shoal-monitor` process must do that.
    let _ = place.ok("kill box");
    place.await_state("box", "Status", "exited");
    kill(pid, Signal::SIGKILL).expect("the child process exists");
    let _ = client.wait().expect("the child process exists");
    eventually("the monitor has removed it", PATIENCE, || place.ok("ps -aq").is_empty().then_some(()));
    let _ = place.ok("run --rm -p 18099:80 BB true");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn an_exited_container_holds_no_port_address_or_network() {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    let place = Place::new("pending");
    let _ = place.ok("network create --subnet 10.79.0.0/24 own");
    for next in ["run --rm -p 18099:80 BB true", "run --rm --network own --ip 10.79.0.9 BB true", "network rm own"] {
        let mut client = place
            .cmd("run --name box --network own --ip 10.79.0.9 -p 18099:80 BB sh -c")
            .arg("echo; sleep 1000")
            .command();
        let mut client = client.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("it starts");
        let output = client.stdout.as_mut().expect("a pipe");
        std::io::Read::read_exact(output, &mut [0]).expect("the client is attached");
        // The attached client has promised the cleanup, so freezing it keeps the cleanup pending.
        kill(Pid::from_raw(client.id().cast_signed()), Signal::SIGSTOP).expect("the client exists");
        let process = place.ok("inspect -f {{.State.Pid}} box").trim().parse().expect("a process number");
        kill(Pid::from_raw(process), Signal::SIGKILL).expect("the container runs");
        place.await_state("box", "Status", "exited");
        let outcome = place.cmd(next).attempt();
        client.kill().and_then(|()| client.wait()).expect("the client exists");
        let outcome = outcome.expect("the command ends");
        assert!(outcome.status.success(), "{next}: {}", outcome.stderr);
        let _ = place.ok("rm box");
    }
}

#[test]
fn closed_stdout_does_not_fail_a_command() {
    let place = Place::new("enough");
    for name in ["one", "two", "three"] {
        let _ = place.ok(&format!("run -d --name {name} BB sleep 1000"));
    }
    for verb in ["ps -a", "inspect one", "network ls", "info", "images", "top one", "events --since 1h"] {
        let printed = pipeline(&place, &format!("(sleep 0.2; SHOAL {verb}) | true"));
        assert_eq!((printed.status.code(), printed.stderr.as_str()), (Some(0), ""), "{verb}");
    }
    let printed = pipeline(&place, "(sleep 0.3; SHOAL rm -f one two three) | true");
    assert_eq!((printed.status.code(), printed.stderr.as_str()), (Some(0), ""));
    assert_eq!(place.ok("ps -aq"), "");
}

#[test]
fn missing_syslog_daemon_is_an_error_and_a_stuck_one_does_not_block() {
    let place = Place::new("syslog");
    let socket = place.host.root().join("log");
    let flags = format!("--log-driver syslog --log-opt syslog-address=unixgram://{}", socket.display());
    place.refused(&format!("run -d --name none {flags} BB sleep 1000"), 125, "initialize the log driver syslog");
    assert_eq!(place.state("none", "Status"), "created");
    // Simulate a hung syslog daemon by binding its socket and never reading from it.
    let _daemon = std::os::unix::net::UnixDatagram::bind(&socket).expect("a socket");
    let script = "'trap \"exit 7\" TERM; seq 1 20000; echo done > /tmp/done; while :; do sleep 0.05; done'";
    let _ = place.ok(&format!("run -d --name box {flags} BB sh -c {script}"));
    eventually("the container goes on", PATIENCE, || {
        place.run("exec box cat /tmp/done").status.success().then_some(())
    });
    let _ = place.ok("stop -t 5 box");
    assert_eq!(place.state("box", "ExitCode"), "7");
}

#[test]
fn boot_removes_auto_remove_containers_and_keeps_stopped_ones() {
    use nix::sys::signal::{Signal, kill};
    let place = Place::new("boot");
    let monitor = |name: &str| -> nix::unistd::Pid {
        let folder =
            place.host.root().join("data/containers").join(place.ok(&format!("inspect -f '{{{{.Id}}}}' {name}")));
        let text = fs::read_to_string(folder.join("state.json")).expect("its state");
        let state: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let pid = state["monitor"]["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).expect("a number");
        nix::unistd::Pid::from_raw(pid)
    };
    let _ = place.ok("run -d --rm --name gone BB sleep 1000");
    let _ = place.ok("run -d --restart unless-stopped --name stopped BB sleep 1000");
    // Monitors watch each other. Freeze the second one, or it would remove the first container.
    kill(monitor("stopped"), Signal::SIGSTOP).expect("its monitor");
    for name in ["gone", "stopped"] {
        let first = place.pid(name);
        kill(monitor(name), Signal::SIGKILL).expect("its monitor");
        if name == "gone" {
            kill(nix::unistd::Pid::from_raw(first), Signal::SIGKILL).expect("its process");
        }
    }
    place.await_state("gone", "Status", "exited");
    let _ = place.ok("stop -t 0 stopped");
    let _ = place.ok("boot");
    assert_eq!(place.ok("ps -a --format '{{.Names}}'"), "stopped");
    assert_eq!(place.state("stopped", "Status"), "exited");
}

#[test]
fn joined_namespace_is_pinned_instead_of_looked_up_by_pid() {
    let place = Place::new("join");
    let _ = place.ok("run -d --name first --ipc shareable BB sleep 1000");
    let id = place.ok("run -d --name second --pid container:first --ipc container:first BB sleep 1000");
    let text = fs::read_to_string(place.host.root().join("run/containers").join(&id).join("config.json"))
        .expect("the path exists");
    assert!(!text.contains("/ns/pid\"") && text.contains("/ns-pid\""), "{text}");
    for kind in ["pid", "ipc"] {
        let link =
            |name: &str| fs::read_link(format!("/proc/{}/ns/{kind}", place.pid(name))).expect("the process is running");
        assert_eq!(link("first"), link("second"), "{kind}");
    }
    let _ = place.ok("rm -f first second");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
}

#[test]
fn details_of_run_and_exec_match_docker() {
    let place = Place::new("small");
    assert_eq!(place.sh("--timeout 18446744073709551615", "echo up"), "up");
    let _ = place.ok("run -d --name box --group-add 29 --stop-timeout -1 -p 18095:80 -p 18095:80 BB sleep 1000");
    assert_eq!(place.ok("port box").lines().count(), 2, "one port, of both families");
    assert_eq!(place.ok("inspect -f '{{.Config.StopTimeout}}' box"), "-1");
    assert!(place.ok("exec -u user box id -G").split(' ').any(|group| group == "29"));
    place.refused("exec -u nosuch box true", 126, "nosuch");
    let printed = place.run("exec box no-such").expect_code(127).stderr;
    assert_eq!(printed.matches("no-such").count(), 1, "{printed}");
    place.refused("run -p 18096:80 -p 18096:81 BB true", 125, "18096");
    let _ = place.cmd("exec -d box sh -c 'sleep 1000; :'").arg("\u{1b}[31mRED").ok();
    let seen = eventually("it runs", PATIENCE, || Some(place.ok("top box")).filter(|text| text.contains("RED")));
    assert!(seen.contains("?[31mRED") && !seen.contains('\u{1b}'), "{seen}");
    let comma = place.host.root().join("a,b");
    fs::create_dir(&comma).expect("the test has permission");
    fs::write(comma.join("file"), "kept").expect("the test has permission");
    let mount = format!("type=bind,\"src={}\",dst=/c", comma.display());
    let printed = place.cmd("run --rm --mount").arg(mount).args([crate::engine::case::IMAGE, "cat", "/c/file"]).ok();
    assert_eq!(printed, "kept");
}

#[test]
fn detached_execs_and_health_checks_emit_exec_die() {
    let place = Place::new("background");
    let _ = place.ok("run -d --name box --health-cmd 'exit 5' --health-interval 200ms BB sleep 1000");
    let ends = |code: &str| {
        let query = "events --since 1h --until 0s --filter event=exec_die --format '{{.Actor.Attributes.exitCode}}'";
        place.ok(query).lines().any(|line| line == code)
    };
    let _ = place.ok("exec -d box sh -c 'exit 7'");
    eventually("exec_die for a detached exec", PATIENCE, || ends("7").then_some(()));
    let _ = place.ok("exec -dt box sh -c 'test -t 0 && exit 8'");
    eventually("exec_die for an exec with a terminal", PATIENCE, || ends("8").then_some(()));
    eventually("exec_die for a health check", PATIENCE, || ends("5").then_some(()));
    assert!(place.ok("events --since 1h --until 0s").contains("exec_start: /bin/sh -c exit 5"));
    let _ = place.run("exec -d box nosuch").expect_code(127);
    // Check that a process started with `exec` does not keep `stop` from stopping the container.
    let _ = place.ok("exec -d box sleep 1000");
    let _ = place.ok("stop -t 0 box");
    eventually("exec_die for a killed exec", PATIENCE, || ends("137").then_some(()));
}

#[test]
fn slow_exec_does_not_block_other_commands() {
    let place = Place::new("slow-exec");
    let real = integration::binaries::shoal().with_file_name("shoal-runtime");
    // Wrap `shoal-runtime` in a script that blocks `exec` until the file `go` exists. This
    // simulates an exec that hangs because the container was paused at that moment.
    let script = format!(
        "case \" $* \" in *' exec '*) for i in $(seq 600); do [ -e {0}/go ] && break; sleep 0.1; done;; esac\nexec {1} \"$@\"\n",
        place.host.root().display(),
        real.display()
    );
    let runtime = place.script("runtime.sh", &script);
    let _ = place.cmd("run -d --name box BB sleep 1000").env("SHOAL_RUNTIME", &runtime).ok();
    std::thread::scope(|scope| {
        let exec = scope.spawn(|| place.run("exec -d box touch /late"));
        eventually("the exec has started", PATIENCE, || {
            place.ok("events --since 1h --until 0s").contains("exec_start").then_some(())
        });
        let _ = place.ok("pause box");
        assert_eq!(place.state("box", "Status"), "paused");
        let _ = place.ok("unpause box");
        assert!(!exec.is_finished());
        let _ = place.file("go", "");
        let _ = exec.join().expect("the command exits").expect_success();
    });
    eventually("it runs", PATIENCE, || place.run("exec box test -e /late").status.success().then_some(()));
}

#[test]
fn logs_details_shows_configured_labels_and_variables() {
    let place = Place::new("details");
    let _ = place.ok("run --name box -l team=a -e SITE=b --log-opt labels=team --log-opt env=SITE BB echo said");
    assert_eq!(place.ok("logs --details box"), "SITE=b,team=a said");
}

#[test]
fn exec_to_a_full_disk_reports_the_error_and_keeps_running() {
    let place = Place::new("full");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let script = "SHOAL exec box sh -c 'echo lost; sleep 0.3; echo said >&2; touch /done' > /dev/full";
    let outcome = pipeline(&place, script).expect_code(1);
    assert!(outcome.stderr.contains("said") && outcome.stderr.contains("No space left"), "{}", outcome.stderr);
    let _ = place.ok("exec box test -e /done");
}

#[test]
fn terminal_output_resumes_after_the_container_reopens_it() {
    let place = Place::new("closed-tty");
    let script = "t=$(tty); exec <&- >&- 2>&-; sleep 0.3; exec >$t 2>&1; echo back; exec sleep 1000";
    let _ = place.cmd("run -dt --name box BB sh -c").arg(script).ok();
    eventually("output is logged again", PATIENCE, || place.ok("logs box").contains("back").then_some(()));
}

#[test]
fn lost_output_is_an_error_and_a_closed_pipe_is_not() {
    let place = Place::new("lost-output");
    let _ = place.ok("run --name box --network none BB echo text");
    // docker 28.5 exits with 1 for `version` and `logs`. Its `ps` ignores the error.
    let lines = ["version", "logs box", "ps -a", "images", "inspect box", "--help", "grep text"];
    let runtime = integration::Cmd::new(integration::binaries::built("shoal-runtime")).arg("features");
    for command in lines.map(|line| place.cmd(line)).into_iter().chain([runtime]) {
        let run = |stdout: std::process::Stdio| {
            let out =
                command.command().stdout(stdout).stderr(std::process::Stdio::piped()).output().expect("it starts");
            (out.status.code(), String::from_utf8_lossy(&out.stderr).into_owned())
        };
        let line = command.line();
        let (code, text) = run(std::fs::File::create("/dev/full").expect("it exists").into());
        assert!(
            code == Some(1 + i32::from(line.contains("grep"))) && text.contains("No space"),
            "{line}: {code:?} {text}"
        );
        let (_, closed) = std::io::pipe().expect("a pipe");
        assert_eq!(run(closed.into()), (Some(0), String::new()), "{line}");
    }
}

#[test]
fn tail_keeps_a_long_line_whole_across_many_lines_of_the_other_stream() {
    let place = Place::new("tail-pieces");
    // Each part is larger than a pipe, so the monitor reads them in this order.
    let script = r"head -c 100000 /dev/zero | tr '\0' x; seq 30000 >&2; echo";
    let _ = place.cmd("run --name box --network none BB sh -c").arg(script).ok();
    assert_eq!(place.ok("logs --tail 15000 box").len(), 100_000);
    assert_eq!(place.ok("logs --tail 15000 --until 0s box").len(), 100_000);
}

#[test]
fn unreadable_input_ends_and_fails_only_for_a_file() {
    let place = Place::new("unreadable");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let file = place.file("input", "");
    for command in ["exec -i box cat", "run --rm -i --network none localhost/bb:1 cat"] {
        let _ = pipeline(&place, &format!("SHOAL {command} 0>/dev/zero")).expect_success();
        let outcome = pipeline(&place, &format!("SHOAL {command} 0>{}", file.display())).expect_failure();
        assert!(outcome.stderr.contains("Bad file descriptor"), "{command}: {}", outcome.stderr);
    }
}

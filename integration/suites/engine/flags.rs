//! Tests the `run` flags that no other test covers, by their effect on the container, its cgroup or
//! its stored configuration.

use crate::engine::case::{PATIENCE, Place};
use integration::eventually;
use integration::image::Builder;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::process::Stdio;
use std::time::{Duration, Instant};

#[test]
fn labels_and_annotations_come_from_files_and_flags() {
    let place = Place::new("label-file");
    let _ = place.file("labels", "# a remark\nfrom=file\nbare\n\nover=file\n");
    let id = place
        .ok("run -d --name box --label-file ~/labels -l over=flag --annotation org.example.key=value BB sleep 1000");
    let labels = place.inspect("box")["Config"]["Labels"].clone();
    assert_eq!(
        (labels["from"].as_str(), labels["bare"].as_str(), labels["over"].as_str()),
        (Some("file"), Some(""), Some("flag"))
    );
    let config = std::fs::read_to_string(place.host.root().join("run/containers").join(id).join("config.json"));
    let config: serde_json::Value = serde_json::from_str(&config.expect("the process is running")).expect("JSON");
    assert_eq!(config["annotations"]["org.example.key"], "value");
    place.refused("run --rm --label-file ~/nothing BB true", 125, "nothing");
}

#[test]
fn long_resource_flags_are_applied_to_the_cgroup() {
    let place = Place::new("long");
    let _ = place.ok("run -d --name box --memory 64m --memory-reservation 32m --cpu-period 50000 --cpu-quota 25000 --cpuset-mems 0 BB sleep 1000");
    assert_eq!(place.cgroup_value("box", ("memory", "memory.limit_in_bytes"), "memory.max"), "67108864");
    // dockerd 28.5.2 fails only at the start with so few CPUs, and gives no such warning.
    let is_ignored = kernel_ignores_v1_soft_limits();
    for line in ["create --name other --memory-reservation 32m BB true", "update --memory-reservation 16m other"] {
        assert_eq!(place.run(line).expect_success().stderr.contains("has no effect"), is_ignored, "{line}");
    }
    let _ = place.refused("create --cpus 0.001 BB true", 125, "from 0.01");
    if !is_ignored {
        assert_eq!(place.cgroup_value("box", ("memory", "memory.soft_limit_in_bytes"), "memory.low"), "33554432");
    }
    let quota = place.cgroup_value("box", ("cpu", "cpu.cfs_quota_us"), "cpu.max");
    assert!(quota == "25000" || quota == "25000 50000", "{quota}");
    assert_eq!(place.ok("exec box grep Mems_allowed_list /proc/self/status").split_whitespace().last(), Some("0"));
}

/// Returns `true` if the kernel accepts a cgroup v1 soft memory limit but discards it.
fn kernel_ignores_v1_soft_limits() -> bool {
    let cgroup = format!("/sys/fs/cgroup/memory/shoal-soft-limit-{}", std::process::id());
    if std::fs::create_dir(&cgroup).is_err() {
        return false;
    }
    let file = format!("{cgroup}/memory.soft_limit_in_bytes");
    let stored = std::fs::write(&file, "33554432").and_then(|()| std::fs::read_to_string(&file));
    std::fs::remove_dir(&cgroup).expect("the empty cgroup can be removed");
    stored.is_ok_and(|value| value.trim() != "33554432")
}

#[test]
fn health_timeout_and_start_period_are_applied() {
    let place = Place::new("probe-time");
    let _ = place.ok("run -d --name slow --health-cmd 'sleep 30' --health-interval 100ms --health-timeout 300ms --health-retries 1 BB sleep 1000");
    let _ = place.ok("run -d --name young --health-cmd false --health-interval 100ms --health-retries 1 --health-start-period 1h BB sleep 1000");
    place.await_state("slow", "Health.Status", "unhealthy");
    let log = place.inspect("slow")["State"]["Health"]["Log"].to_string();
    assert!(log.contains("exceeded timeout"), "{log}");
    eventually("it was probed more than once", PATIENCE, || {
        let probes: usize = place.ok("inspect -f '{{len .State.Health.Log}}' young").parse().ok()?;
        (probes >= 2).then_some(())
    });
    assert_eq!(place.state("young", "Health.Status"), "starting");
}

#[test]
fn an_images_health_check_can_be_switched_off() {
    let place = Place::new("no-health");
    let mut builder = Builder::busybox("localhost/sick:1");
    builder.config["Healthcheck"] = json!({"Test": ["CMD", "false"], "Interval": 100_000_000, "Retries": 1});
    let archive = builder.archive_in(place.host.root());
    let _ = place.host.shoal(["load", "-q", "-i"]).arg(archive).ok();
    let _ = place.ok("run -d --name sick localhost/sick:1 sleep 1000");
    let _ = place.ok("run -d --name calm --no-healthcheck localhost/sick:1 sleep 1000");
    place.await_state("sick", "Health.Status", "unhealthy");
    assert!(place.inspect("calm")["State"]["Health"].is_null());
    let _ = place.run("healthcheck run calm").expect_code(1);
}

#[test]
fn a_container_has_its_own_stop_timeout() {
    let place = Place::new("stop-timeout");
    let _ = place.ok("run -d --name deaf --stop-timeout 1 BB sh -c 'trap : TERM; while :; do sleep 0.1; done'");
    let before = Instant::now();
    let _ = place.ok("stop deaf");
    assert!(before.elapsed() < Duration::from_secs(9), "docker's ten seconds were waited for: {:?}", before.elapsed());
    assert_eq!(place.state("deaf", "ExitCode"), "137");
}

#[test]
fn cgroupns_and_cgroup_parent_are_applied() {
    let place = Place::new("cgroupns");
    assert!(place.sh("--cgroupns host", "cat /proc/self/cgroup").contains("/shoal/"));
    assert!(!place.sh("--cgroupns private", "cat /proc/self/cgroup").contains("/shoal/"));
    let parent = format!("shoal-test-{}", std::process::id());
    let _ = place.ok(&format!("run -d --name box --cgroup-parent /{parent} BB sleep 1000"));
    let text = std::fs::read_to_string(format!("/proc/{}/cgroup", place.pid("box"))).expect("the process is running");
    assert!(text.contains(&format!("/{parent}/shoal-")), "{text}");
    let _ = place.ok("rm -f box");
    // Remove the parent cgroup here, because shoal does not delete a cgroup named by
    // `--cgroup-parent`.
    let found = integration::Cmd::new("find").args(["/sys/fs/cgroup", "-type", "d", "-name", &parent]).run().stdout;
    for folder in found.lines() {
        std::fs::remove_dir(folder).expect("empty");
    }
}

#[test]
fn platforms_secrets_links_and_addresses() {
    let place = Place::new("rest");
    assert_eq!(place.sh("--platform linux/amd64", "uname -m"), "x86_64");
    let _ = place.file("password", "secret");
    assert_eq!(place.sh("--secret ~/password", "cat /run/secrets/password"), "secret");
    let _ = place
        .run(&format!(
            "run --rm --secret {}/password BB sh -c 'echo x > /run/secrets/password'",
            place.host.root().display()
        ))
        .expect_failure();
    let _ = place.ok("run -d --name db BB sleep 1000");
    let linked = place.run("run --rm --link db:database BB sh -c 'grep database /etc/hosts'").expect_success();
    assert!(linked.stdout.contains(&place.ok("inspect -f '{{.NetworkSettings.IPAddress}}' db")), "{linked:?}");
    let _ = place.ok("network create --ipv6 --subnet 10.77.0.0/24 --subnet fd77::/64 six");
    assert!(place.sh("--network six --ip6 fd77::77", "ip -6 addr show dev eth0").contains("fd77::77/64"));
    place.refused("run --rm --network six --ip6 fd78::1 BB true", 125, "--ip6");
}

#[test]
fn attach_and_sig_proxy_flags_are_applied() {
    let place = Place::new("attach-one");
    let only = place.run("run --rm -a stderr BB sh -c 'echo out; echo err >&2'").expect_success();
    assert_eq!((only.stdout.as_str(), only.stderr.trim_end()), ("", "err"));
    let mut client = place
        .cmd(
            "run --name box --sig-proxy=false BB sh -c 'trap \"exit 9\" TERM; while :; do echo tick; sleep 0.05; done'",
        )
        .command()
        .stdout(Stdio::null())
        .spawn()
        .expect("shoal starts");
    eventually("the container logs output", PATIENCE, || place.run("logs box").stdout.contains("tick").then_some(()));
    kill(Pid::from_raw(i32::try_from(client.id()).expect("a process number")), Signal::SIGTERM)
        .expect("the child process exists");
    let _ = client.wait();
    assert_eq!(place.state("box", "Status"), "running", "the signal ended the client alone");
}

#[test]
fn block_io_rates_are_applied_and_weight_is_applied_or_rejected() {
    let place = Place::new("blkio");
    let device = std::fs::read_dir("/sys/block").expect("sysfs is mounted").flatten();
    let device = device
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .find(|name| std::path::Path::new("/dev").join(name).exists());
    let device = device.expect("this host has a block device");
    let number = std::fs::read_to_string(format!("/sys/block/{device}/dev"))
        .expect("the device number is readable")
        .trim()
        .to_owned();
    let _ = place.ok(&format!(
        "run -d --name box --device-read-bps /dev/{device}:1mb --device-write-bps /dev/{device}:2mb --device-read-iops /dev/{device}:100 --device-write-iops /dev/{device}:200 BB sleep 1000"
    ));
    for (v1, v2, rate) in [
        ("blkio.throttle.read_bps_device", "rbps=", "1048576"),
        ("blkio.throttle.write_bps_device", "wbps=", "2097152"),
        ("blkio.throttle.read_iops_device", "riops=", "100"),
        ("blkio.throttle.write_iops_device", "wiops=", "200"),
    ] {
        let text = place.cgroup_value("box", ("blkio", v1), "io.max");
        let set = text.contains(&format!("{number} {rate}")) || text.contains(&format!("{v2}{rate}"));
        assert!(text.contains(&number) && set, "{v1}: {text}");
    }
    place.refused("run --rm --device-read-bps /dev/null:1mb BB true", 125, "not a block device");
    let weighed = place.run("run -d --name heavy --blkio-weight 300 BB sleep 1000");
    if weighed.status.success() {
        let files = [("blkio", "blkio.bfq.weight"), ("blkio", "blkio.weight")];
        let set = files.into_iter().any(|v1| {
            std::panic::catch_unwind(|| place.cgroup_value("heavy", v1, "io.bfq.weight"))
                .is_ok_and(|text| text.contains("300"))
        });
        assert!(set, "no cgroup file has the weight");
    } else {
        assert!(weighed.stderr.contains("weight"), "{}", weighed.stderr);
    }
    place.refused("run --rm --blkio-weight 5000 BB true", 125, "weight");
}

#[test]
fn custom_detach_keys_replace_the_default_keys() {
    use std::io::Write;
    let place = Place::new("keys");
    let script = place.file(
        "client.sh",
        &format!(
            "#!/bin/sh\nexec {} run -it --name box --detach-keys ctrl-a,x {} sh -c 'stty raw -echo; echo ready; exec cat > /typed'\n",
            integration::binaries::shoal().display(),
            crate::engine::case::IMAGE
        ),
    );
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("the test has permission");
    let mut client = place
        .host
        .cmd("socat")
        .arg("-")
        .arg(format!("EXEC:{},pty,setsid,ctty,raw,echo=0", script.display()))
        .command()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("socat is installed");
    eventually("it listens", PATIENCE, || place.run("logs box").stdout.contains("ready").then_some(()));
    let mut keyboard = client.stdin.take().expect("piped");
    keyboard.write_all(b"a\x10\x11b").expect("stdin is writable");
    eventually("the usual keys arrive inside", PATIENCE, || {
        (place.run("exec box cat /typed").stdout == "a\x10\x11b").then_some(())
    });
    keyboard.write_all(b"\x01x").expect("stdin is writable");
    eventually("the client has left", PATIENCE, || client.try_wait().expect("the child process exists"));
    assert_eq!(place.state("box", "Status"), "running");
    assert_eq!(place.ok("exec box cat /typed"), "a\u{10}\u{11}b", "the detach keys must not be forwarded");
}

#[test]
fn zero_means_unlimited_and_swap_oom_and_device_flags_are_applied() {
    let place = Place::new("zeros");
    let zeros = "--cpus 0 -m 0 --memory-swap 0 --memory-reservation 0 --cpu-shares 0 --cpu-period 0 --cpu-quota 0 --blkio-weight 0 --pids-limit 0";
    assert_eq!(place.sh(zeros, "echo fine"), "fine");
    // cgroup v2 has no equivalent of `--memory-swappiness` or `--oom-kill-disable`. Each flag must
    // either take effect (v1) or be rejected (v2), and never be silently ignored.
    for (flag, v1, value) in [
        ("--memory-swappiness 7", "memory.swappiness", "7"),
        ("--oom-kill-disable", "memory.oom_control", "oom_kill_disable 1"),
    ] {
        let made = place.run(&format!("run -d --name box -m 64m {flag} BB sleep 1000"));
        if made.status.success() {
            let set = place.cgroup_value("box", ("memory", v1), v1);
            assert!(set.starts_with(value), "{flag}: {set}");
        } else {
            assert!(made.stderr.contains("swappiness") || made.stderr.contains("oom"), "{flag}: {}", made.stderr);
        }
        let _ = place.ok("rm -f box");
    }
    // Check that a container can open the FUSE device (character device 10:229) only if
    // `--device-cgroup-rule` allows it.
    let open = "mknod /tmp/fuse c 10 229 && : < /tmp/fuse && echo open";
    assert_eq!(place.sh("--device-cgroup-rule 'c 10:229 r'", open), "open");
    let _ = place.cmd("run --rm BB sh -c").arg(open).run().expect_failure();
    place.refused("run --rm --device-cgroup-rule 'c tun r' BB true", 125, "--device-cgroup-rule");
    place.refused("run --rm --blkio-weight-device /dev/null:100 BB true", 125, "not a block device");
}

#[test]
fn network_flag_accepts_name_alias_and_ip_options() {
    let place = Place::new("long-network");
    let _ = place.ok("network create --subnet 10.76.0.0/24 own");
    let _ = place.ok("run -d --name db --network name=own,alias=store,ip=10.76.0.9 --network bridge BB sleep 1000");
    assert!(place.ok("run --rm --network own BB nslookup store").contains("10.76.0.9"));
    assert!(place.ok("exec db ls /sys/class/net").contains("eth1"));
    place.refused("run --rm --network name=own,ip=10.76.0.8 --ip 10.76.0.7 BB true", 125, "--ip");
    // Check that `inspect` still lists a container's networks after the container has stopped.
    let _ = place.ok("stop -t 0 db");
    let networks = "inspect -f '{{range $name, $own := .NetworkSettings.Networks}}{{$name}} {{end}}' db";
    assert_eq!(place.ok(networks).trim(), "bridge own");
}

#[test]
fn rootfs_and_health_start_interval_flags_are_applied() {
    let place = Place::new("rootfs");
    let _ = place.ok("create --name source BB true");
    let _ = place.ok("export -o ~/root.tar source");
    let root = place.host.root().join("root");
    std::fs::create_dir(&root).expect("the scratch folder is writable");
    let _ = place.host.cmd("tar").arg("-xf").arg(place.host.root().join("root.tar")).arg("-C").arg(&root).ok();
    let _ = place.ok("run --rm --rootfs ~/root sh -c 'echo here > /written'");
    assert_eq!(std::fs::read_to_string(root.join("written")).expect("written through"), "here\n");
    let _ = place.ok("run -d --name young --health-cmd false --health-interval 1h --health-start-period 1h --health-start-interval 50ms BB sleep 1000");
    eventually("it was probed again long before an hour was over", PATIENCE, || {
        let probes: usize = place.ok("inspect -f '{{len .State.Health.Log}}' young").parse().ok()?;
        (probes >= 2).then_some(())
    });
}

#[test]
fn invalid_flags_are_reported_before_pulling() {
    let place = Place::new("cheap-first");
    let _ = place.ok("create --name taken BB true");
    // Each of these invalid flags must be rejected before shoal tries to pull the image. A pull
    // attempt would print "Unable to find image" to stderr.
    for (flags, message) in [
        ("--mount type=bind,source=~/nothing,target=/x", "does not exist"),
        ("--name taken", "already in use"),
        ("--network nowhere", "nowhere"),
    ] {
        let outcome = place.refused(&format!("run --rm {flags} 127.0.0.1:1/none:1"), 125, message);
        assert!(!outcome.stderr.contains("Unable to find image"), "{}", outcome.stderr);
    }
    place.refused("run --rm --pull never localhost/bb:7 true", 125, "did you mean \"localhost/bb:1\"");
}

#[test]
fn missing_image_is_pulled_and_quiet_hides_the_progress() {
    let place = Place::new("pull");
    let serve = place.host.shoal(["image", "serve", "--listen", "127.0.0.1:5000"]);
    // The registry process cannot leak if the test panics, because dropping the test host kills all
    // processes in its network namespace.
    let mut serve = serve.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("shoal starts");
    let _ = place.ok("tag BB 127.0.0.1:5000/bb:1");
    place.host.await_listener(5000, PATIENCE);
    let _ = place.ok("push -q 127.0.0.1:5000/bb:1");
    for (flags, is_reported) in [("--pull missing", true), ("-q", false)] {
        let _ = place.ok("rmi 127.0.0.1:5000/bb:1");
        let outcome = place.run(&format!("run --rm {flags} 127.0.0.1:5000/bb:1 echo hello")).expect_success();
        assert_eq!(outcome.stdout, "hello\n");
        assert_eq!(outcome.stderr.contains("Unable to find image"), is_reported, "{}", outcome.stderr);
        assert!(is_reported || outcome.stderr.is_empty(), "{}", outcome.stderr);
    }
    let _ = serve.kill();
    let _ = serve.wait();
}

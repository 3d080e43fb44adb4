//! Regression tests for compatibility with runc 1.5.

use crate::case::cases;
use crate::namespaces::map_users;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Cmd, Scratch};
use serde_json::json;
use std::os::unix::fs::{PermissionsExt, symlink};

cases! { "runc_compat":
    file_bind_onto_a_dangling_symlink_creates_its_target,
    a_new_network_namespace_has_its_loopback,
    an_idle_container_can_be_updated ["runc": "1.1 does not support cpu.idle", "crun": "1.8 writes the shares last"],
    bind_and_rbind_together_bring_the_submounts,
    a_failing_poststart_hook_stops_a_container_of_version_1_3 ["runc": "1.1 refuses the version", "crun": "1.8 prints no warning"],
    the_callers_cpu_affinity_is_not_inherited ["runc": "1.1 passes the caller's CPU affinity to the container", "crun": "1.8 passes the caller's CPU affinity to the container"],
    hooks_without_env_inherit_the_host_or_container_environment ["runc": "1.1 gives startContainer hooks an empty environment", "crun": "1.8 gives hooks an empty environment"],
    an_empty_home_is_filled_from_passwd ["runc": "1.1 fills in HOME only for the run command", "crun": "1.8 leaves HOME empty"],
    a_read_only_dev_has_its_devices ["crun": "1.8 cannot start the container"],
    a_pids_limit_of_zero_is_a_limit ["runc": "1.1 treats 0 as unlimited", "crun": "1.8 treats 0 as unlimited"],
    errors_contain_the_phrases_that_callers_of_runc_match ["runc": "1.1 does not name the kind of a hook", "crun": "1.8 uses different messages"],
    a_list_below_a_missing_root_is_an_error ["runc": "1.1 prints an empty list", "crun": "1.8 creates the missing root directory"],
    a_bind_mount_on_the_root_replaces_it,
    flags_of_a_bind_mount_replace_those_of_its_source,
    bind_keeps_the_sources_atime_mode_unless_overridden ["runc": "1.1 does not change the atime mode of a mount tree", "crun": "1.8 turns a source's noatime off"],
    a_user_namespace_does_not_make_a_read_only_source_writable ["runc": "1.1 starts the container with a read-only mount", "crun": "1.8 starts the container with a read-only mount"],
    sigkill_reaches_processes_that_outlive_init ["runc": "1.1 reports that the container is not running", "crun": "1.8 reports that the container is not running"],
    an_unbindable_root_starts ["runc": "1.1 cannot bind-mount an unbindable root", "crun": "1.8 cannot bind-mount an unbindable root"],
    ambient_capability_that_cannot_be_raised_is_a_warning ["runc": "1.1 prints no warning", "crun": "1.8 fails"],
    spec_adds_a_cgroup_namespace_only_on_v2 ["crun": "1.8 always adds a cgroup namespace"],
    debug_logs_each_phase ["crun": "1.8 does not log phases"],
    output_of_a_foreground_terminal_has_plain_line_ends ["crun": "1.8 keeps CRLF line endings"],
    without_a_mount_namespace_the_host_gets_no_mounts ["runc": "1.1 creates the mounts on the host and leaves them there", "crun": "1.8 cannot start the container"],
    repeated_fields_are_merged ["crun": "matches field names by case"],
    a_network_device_is_found_without_sysfs ["runc": "1.1 predates netDevices", "crun": "1.8 predates netDevices"],
    debug_logs_the_phases_of_exec ["crun": "1.8 does not log phases"],
    bind_options_replace_nosymfollow_and_the_atime_mode ["runc": "1.1 keeps more flags of the source", "crun": "1.8 hands nosymfollow to the file system"],
    an_idmapped_source_in_the_root_sees_earlier_mounts ["runc": "1.1 predates idmapped mounts", "crun": "1.8 uses a different syntax for the idmap option"],
    a_destination_loses_the_host_path_of_the_root ["runc": "1.1 does not remove the prefix"],
    refused_settings_are_explained ["runc": "1.1 predates memoryPolicy", "crun": "1.8 predates memoryPolicy"],
    forced_delete_does_not_wait_for_a_hung_command,
}

fn without_a_mount_namespace_the_host_gets_no_mounts(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    bundle.config["linux"]["namespaces"] = json!([{"type": "pid"}, {"type": "network"}]);
    bundle.config["linux"]["maskedPaths"] = json!([]);
    bundle.config["linux"]["readonlyPaths"] = json!([]);
    bundle.config["hostname"] = json!("");
    let container = subject.start(&bundle);
    assert!(container.exec(&["cat", "/proc/1/cmdline"]).expect_success().stdout.contains("pause"));
    assert!(!std::fs::read_to_string("/proc/self/mounts").expect("procfs").contains(bundle.id()));
}

fn file_bind_onto_a_dangling_symlink_creates_its_target(subject: &Subject) {
    let scratch = Scratch::new("bind");
    std::fs::write(scratch.join("file"), "nameserver 192.0.2.1").expect("writable");
    let mut bundle = Bundle::new(&["cat", "/etc/resolv.conf"]);
    // Make `/etc/resolv.conf` a dangling symlink, as it is in images built on a system with
    // systemd-resolved. A bind mount onto that path must still work.
    symlink("../run/systemd/resolve/stub-resolv.conf", bundle.rootfs().join("etc/resolv.conf"))
        .expect("the name or port is unused");
    bundle.mount(
        json!({"destination": "/etc/resolv.conf", "type": "bind", "source": scratch.join("file"), "options": ["bind"]}),
    );
    assert_eq!(subject.run(&bundle).expect_success().stdout, "nameserver 192.0.2.1");
}

fn a_new_network_namespace_has_its_loopback(subject: &Subject) {
    let text = subject.run(&Bundle::new(&["ip", "addr", "show", "lo"])).expect_success().stdout;
    assert!(text.contains("127.0.0.1/8") && text.contains("LOOPBACK,UP"), "{text}");
}

fn an_idle_container_can_be_updated(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    bundle.config["linux"]["resources"]["cpu"] = json!({"shares": 512});
    let container = subject.start(&bundle);
    for flags in [&["--cpu-idle", "1"][..], &["--memory", "64m"], &["--cpu-share", "256"], &["--cpu-idle", "0"]] {
        let _ = container.subject_cmd(["update"]).args(flags).arg(&container.id).ok();
    }
}

fn bind_and_rbind_together_bring_the_submounts(subject: &Subject) {
    let scratch = Scratch::new("bind");
    std::fs::create_dir(scratch.join("sub")).expect("writable");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "sub"]).arg(scratch.join("sub")).ok();
    std::fs::write(scratch.join("sub/file"), "below").expect("writable");
    let mut bundle = Bundle::new(&["cat", "/mnt/sub/file"]);
    bundle
        .mount(json!({"destination": "/mnt", "type": "bind", "source": scratch.path(), "options": ["rbind", "bind"]}));
    assert_eq!(subject.run(&bundle).expect_success().stdout, "below");
}

fn a_failing_poststart_hook_stops_a_container_of_version_1_3(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    bundle.config["ociVersion"] = "1.3.0".into();
    bundle.config["hooks"] = json!({"poststart": [{"path": "/bin/false"}]});
    let container = subject.create(&bundle);
    let _ = container.cmd("start").run().expect_failure();
    container.await_status("stopped");
}

fn the_callers_cpu_affinity_is_not_inherited(subject: &Subject) {
    let bundle = Bundle::new(&["sh", "-c", "nproc; sleep 1000"]);
    let all = Cmd::new("nproc").ok();
    bundle.write();
    let container = subject.container(&bundle);
    let pinned = |args: &[&str]| {
        Cmd::new("taskset").args(["-c", "0"]).arg(subject.binary()).arg("--root").arg(subject.root()).args(args)
    };
    let path = bundle.path().display().to_string();
    let _ = pinned(&["run", "--detach", "--bundle", &path, &container.id]).ok();
    assert_eq!(pinned(&["exec", &container.id, "nproc"]).ok(), all);
    let pid = container.state()["pid"].to_string();
    let cpus = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let own = std::fs::read_to_string("/proc/self/status").expect("procfs is readable");
    let allowed = |text: &str| text.lines().find(|line| line.starts_with("Cpus_allowed_list")).map(str::to_owned);
    assert_eq!(allowed(&cpus), allowed(&own));
}

fn hooks_without_env_inherit_the_host_or_container_environment(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["process"]["env"] = json!(["PATH=/bin", "OF=process"]);
    let script = |folder: &std::path::Path, name: &str, text: &str| {
        let path = folder.join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writable");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the test has permission");
        path
    };
    let host = bundle.path().join("host");
    let pwd = bundle.path().join("pwd");
    let on_host = script(bundle.path(), "on-host", &format!("echo $PATH > {}", host.display()));
    let created = script(bundle.path(), "created", &format!("pwd > {}", pwd.display()));
    let _ = script(&bundle.rootfs().join("bin"), "inside", "echo $OF > /tmp/inside");
    bundle.config["hooks"] = json!({
        "createRuntime": [{"path": on_host}], "createContainer": [{"path": created}], "startContainer": [{"path": "/bin/inside"}]
    });
    let _ = subject.run(&bundle).expect_success();
    let read = |path: &std::path::Path| std::fs::read_to_string(path).expect("the hook ran");
    assert!(read(&host).contains("/bin"), "a script needs PATH: {}", read(&host));
    assert_eq!(read(&pwd).trim(), bundle.rootfs().to_string_lossy());
    assert_eq!(read(&bundle.rootfs().join("tmp/inside")), "process\n");
}

fn an_empty_home_is_filled_from_passwd(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "echo $HOME"]);
    bundle.config["process"]["env"] = json!(["PATH=/bin", "HOME="]);
    assert_eq!(subject.run(&bundle).expect_success().stdout, "/root\n");
}

fn a_read_only_dev_has_its_devices(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "echo > /dev/null && ls /dev/fd >/dev/null && ! touch /dev/file"]);
    bundle.config["mounts"][1]["options"] = json!(["nosuid", "strictatime", "mode=755", "size=65536k", "ro"]);
    let outcome = subject.run(&bundle).expect_success();
    assert!(outcome.stderr.contains("Read-only file system"), "{}", outcome.stderr);
}

fn a_pids_limit_of_zero_is_a_limit(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "forks", "5"]);
    bundle.config["linux"]["resources"]["pids"] = json!({"limit": 0});
    assert_eq!(subject.run(&bundle).expect_success().stdout.trim(), "0");
    // runc 1.4.1 writes 1.
    let container = subject.create(&bundle);
    assert_eq!(crate::cgroups::value(&container.state()["pid"], "pids", ["pids.max"; 2]), "1");
}

fn errors_contain_the_phrases_that_callers_of_runc_match(subject: &Subject) {
    let mut bundle = Bundle::new(&["/bin/script"]);
    std::fs::write(bundle.rootfs().join("bin/script"), "#!/missing\n").expect("writable");
    std::fs::set_permissions(bundle.rootfs().join("bin/script"), std::fs::Permissions::from_mode(0o755))
        .expect("the test has permission");
    let output = subject.run(&bundle).expect_failure().stderr;
    assert!(output.contains("exec /bin/script: no such file or directory"), "{output}");
    bundle.config["hooks"] = json!({"prestart": [{"path": "/bin/true"}, {"path": "/bin/false"}]});
    let output = subject.run(&bundle).expect_failure().stderr;
    assert!(output.contains("error running prestart hook #1:"), "{output}");
}

fn a_list_below_a_missing_root_is_an_error(subject: &Subject) {
    let missing = subject.root().join("missing");
    let output = Cmd::new(subject.binary()).arg("--root").arg(&missing).arg("list").run().expect_failure();
    assert!(output.stderr.contains("no such file or directory"), "{}", output.stderr);
}

fn a_bind_mount_on_the_root_replaces_it(subject: &Subject) {
    let scratch = Scratch::new("root");
    integration::bundle::fill_rootfs(scratch.path());
    std::fs::write(scratch.join("etc/which"), "the other one").expect("writable");
    let mut bundle = Bundle::new(&["cat", "/etc/which"]);
    let mounts = bundle.config["mounts"].as_array_mut().expect("a list");
    mounts.insert(0, json!({"destination": "/", "type": "bind", "source": scratch.path(), "options": ["rbind"]}));
    assert_eq!(subject.run(&bundle).expect_success().stdout, "the other one");
}

fn flags_of_a_bind_mount_replace_those_of_its_source(subject: &Subject) {
    let scratch = Scratch::new("disk");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "noexec", "disk"]).arg(scratch.path()).ok();
    std::fs::write(scratch.join("program"), "#!/bin/sh\necho runs\n").expect("writable");
    std::fs::set_permissions(scratch.join("program"), std::fs::Permissions::from_mode(0o755))
        .expect("the test has permission");
    for (options, runs) in [(json!(["bind", "nosuid"]), true), (json!(["bind"]), false)] {
        let mut bundle = Bundle::new(&["/mnt/program"]);
        bundle.mount(json!({"destination": "/mnt", "type": "bind", "source": scratch.path(), "options": options}));
        assert_eq!(subject.run(&bundle).stdout == "runs\n", runs, "{options}");
    }
}

fn bind_keeps_the_sources_atime_mode_unless_overridden(subject: &Subject) {
    let scratch = Scratch::new("disk");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "noatime", "disk"]).arg(scratch.path()).ok();
    for (option, setting) in [("atime", "noatime"), ("relatime", "relatime"), ("rnorelatime", "relatime")] {
        let mut bundle = Bundle::new(&["grep", " /mnt ", "/proc/self/mounts"]);
        let options = ["bind", option];
        bundle.mount(json!({"destination": "/mnt", "type": "bind", "source": scratch.path(), "options": options}));
        let line = subject.run(&bundle).expect_success().stdout;
        assert!(line.contains(&format!("rw,{setting}")), "{option}: {line}");
    }
}

fn a_user_namespace_does_not_make_a_read_only_source_writable(subject: &Subject) {
    let scratch = Scratch::new("disk");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "ro", "disk"]).arg(scratch.path()).ok();
    for (options, starts) in [(json!(["bind"]), true), (json!(["bind", "rw"]), false)] {
        let mut bundle = Bundle::new(&["true"]);
        map_users(&mut bundle);
        bundle.mount(json!({"destination": "/tmp", "type": "bind", "source": scratch.path(), "options": options}));
        assert_eq!(subject.run(&bundle).status.success(), starts, "{options}");
    }
}

fn sigkill_reaches_processes_that_outlive_init(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "sleep 1000 & echo $! > /tmp/left"]);
    let namespaces = bundle.config["linux"]["namespaces"].as_array_mut().expect("a list");
    namespaces.retain(|namespace| namespace["type"] != "pid");
    let container = subject.start(&bundle);
    container.await_status("stopped");
    let left = std::fs::read_to_string(bundle.rootfs().join("tmp/left")).expect("written");
    let exe = format!("/proc/{}/exe", left.trim());
    assert!(std::fs::read_link(&exe).is_ok(), "the child must outlive init");
    let _ = container.cmd("kill").arg("KILL").ok();
    integration::eventually("it is gone", crate::subject::SOON, || std::fs::read_link(&exe).is_err().then_some(()));
}

fn an_unbindable_root_starts(subject: &Subject) {
    let mut bundle = Bundle::new(&["cat", "/proc/self/mountinfo"]);
    bundle.config["linux"]["rootfsPropagation"] = "unbindable".into();
    let text = subject.run(&bundle).expect_success().stdout;
    let root = text.lines().find(|line| line.split(' ').nth(4) == Some("/")).expect("a root");
    assert!(root.contains(" unbindable "), "{root}");
}

fn ambient_capability_that_cannot_be_raised_is_a_warning(subject: &Subject) {
    let mut bundle = Bundle::new(&["true"]);
    bundle.config["process"]["capabilities"]["ambient"] = json!(["CAP_KILL"]);
    let outcome = subject.run(&bundle).expect_success();
    // The wording is that of runc 1.4.1.
    assert!(outcome.stderr.contains("can't raise ambient capability CAP_KILL"), "{}", outcome.stderr);
}

fn spec_adds_a_cgroup_namespace_only_on_v2(subject: &Subject) {
    let scratch = Scratch::new("spec");
    let _ = Cmd::new(subject.binary()).arg("spec").folder(scratch.path()).ok();
    let text = std::fs::read_to_string(scratch.join("config.json")).expect("written");
    let kind = Cmd::new("stat").args(["-f", "-c", "%T", "/sys/fs/cgroup"]).ok();
    assert_eq!(text.contains("\"type\": \"cgroup\"\n"), kind.trim() == "cgroup2fs", "{text}");
}

fn debug_logs_each_phase(subject: &Subject) {
    let bundle = Bundle::new(&["true"]);
    bundle.write();
    let container = subject.container(&bundle);
    let run = |format: &str, log: &str| {
        let path = bundle.path().join(log);
        let debug =
            Cmd::new(subject.binary()).arg("--root").arg(subject.root()).args(["--debug", "--log-format", format]);
        let _ = debug.arg("--log").arg(&path).args(["run", "--bundle"]).arg(bundle.path()).arg(&container.id).ok();
        std::fs::read_to_string(path).expect("written")
    };
    let text = run("text", "text");
    assert!(text.lines().filter(|line| line.contains("level=debug")).count() > 3, "{text}");
    let first =
        run("json", "json").lines().next().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
    assert_eq!(first.expect("a line")["level"], "debug");
}

fn output_of_a_foreground_terminal_has_plain_line_ends(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "echo one; echo two"]);
    bundle.config["process"]["terminal"] = true.into();
    bundle.write();
    let container = subject.container(&bundle);
    let out = bundle.path().join("out");
    // Run the runtime with stdin on a terminal and stdout redirected to a file.
    let line = format!(
        "{} --root {} run --bundle {} {} > {}",
        subject.binary().display(),
        subject.root().display(),
        bundle.path().display(),
        container.id,
        out.display()
    );
    let _ = Cmd::new("script").args(["-qec", &line, "/dev/null"]).ok();
    // Strip `^@` from the output, because the container's terminal echoes it when stdin reaches
    // EOF.
    let text = std::fs::read_to_string(out).expect("written").replace("^@", "");
    assert_eq!(text, "one\ntwo\n");
}

/// The values are those of runc 1.4.1.
fn repeated_fields_are_merged(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    bundle.config["linux"]["resources"]["CPU"] = json!({"quota": 20_000, "period": 50_000});
    bundle.config["linux"]["resources"]["cpu"] = json!({"quota": 30_000});
    bundle.config["Annotations"] = json!({"Key": "upper"});
    bundle.config["annotations"] = json!({"key": "lower"});
    let container = subject.create(&bundle);
    assert_eq!(container.state()["annotations"], json!({"Key": "upper", "key": "lower"}));
    let cpu = |file| crate::cgroups::value(&container.state()["pid"], "cpu", [file, "cpu.max"]);
    assert!(cpu("cpu.cfs_quota_us").starts_with("30000") && cpu("cpu.cfs_period_us").ends_with("50000"));
}

/// runc 1.4.1 moves the interface, although `/sys` shows another network namespace.
fn a_network_device_is_found_without_sysfs(subject: &Subject) {
    let mut bundle = Bundle::new(&["ip", "link", "show", "inside"]);
    bundle.config["linux"]["netDevices"] = json!({"unlisted": {"name": "inside"}});
    let container = subject.container(bundle.write());
    let script = r#"ip link add unlisted type veth peer name other && exec "$0" --root "$1" run "$2""#;
    let unshared = Cmd::new("unshare").args(["-n", "sh", "-c", script]).folder(bundle.path());
    assert!(unshared.arg(subject.binary()).arg(subject.root()).arg(&container.id).ok().contains("inside"));
}

/// runc 1.4.1 logs several lines.
fn debug_logs_the_phases_of_exec(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    let log = subject.cmd(["--debug", "exec", &container.id, "true"]).run().expect_success().stderr;
    assert!(log.matches("level=debug").count() >= 3, "{log}");
}

/// The values are those of runc 1.4.1.
fn bind_options_replace_nosymfollow_and_the_atime_mode(subject: &Subject) {
    let scratch = Scratch::new("disk");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "noatime,nosymfollow", "disk"]).arg(scratch.path()).ok();
    let cases = [
        ("bind", "rw,noatime,nosymfollow"),
        ("bind,nosuid", "rw,nosuid,noatime"),
        ("bind,nosymfollow", "rw,noatime,nosymfollow"),
        ("bind,nodiratime", "rw,nodiratime,relatime"),
        ("bind,nodiratime,atime", "rw,nodiratime,relatime"),
        ("bind,nodiratime,diratime", "rw,noatime"),
        ("bind,strictatime,atime", "rw"),
    ];
    let mut bundle = Bundle::new(&["sh", "-c", "grep ' /mnt/' /proc/self/mountinfo | cut -d ' ' -f 6"]);
    for (name, _) in cases {
        let options: Vec<_> = name.split(',').collect();
        bundle.mount(json!({"destination": format!("/mnt/{name}"), "source": scratch.path(), "options": options}));
    }
    assert_eq!(subject.run(&bundle).expect_success().stdout.lines().collect::<Vec<_>>(), cases.map(|case| case.1));
}

/// The values are those of runc 1.4.1.
fn an_idmapped_source_in_the_root_sees_earlier_mounts(subject: &Subject) {
    let scratch = Scratch::new("idmap");
    std::fs::write(scratch.join("file"), "").expect("writable");
    for (has_users, owners) in [(false, "100007\n100007\n"), (true, "7\n7\n")] {
        let mut bundle = Bundle::new(&["stat", "-c", "%u", "/same/file", "/above/first/file"]);
        for folder in ["mnt/first", "same", "above"] {
            std::fs::create_dir_all(bundle.rootfs().join(folder)).expect("writable");
        }
        if has_users {
            map_users(&mut bundle);
        }
        bundle.mount(json!({"destination": "/mnt/first", "source": scratch.path(), "options": ["bind"]}));
        let map = json!([{"containerID": 0, "hostID": 100_007, "size": 1}]);
        for (source, destination) in [("rootfs/mnt/first", "/same"), ("rootfs/mnt", "/above")] {
            bundle.mount(json!({"destination": destination, "source": source, "options": ["rbind", "ridmap"],
                "uidMappings": map, "gidMappings": map}));
        }
        assert_eq!(subject.run(&bundle).expect_success().stdout, owners);
    }
}

/// runc 1.4.1 mounts on `/inside`.
fn a_destination_loses_the_host_path_of_the_root(subject: &Subject) {
    let mut bundle = Bundle::new(&["grep", "^prefixed /inside ", "/proc/self/mounts"]);
    let destination = bundle.rootfs().join("inside");
    bundle.mount(json!({"destination": destination, "type": "tmpfs", "source": "prefixed"}));
    let _ = subject.run(&bundle).expect_success();
}

/// runc 1.4.1 refuses these settings with the same phrases.
fn refused_settings_are_explained(subject: &Subject) {
    let refused = |bundle: &Bundle, phrase: &str| {
        let output = subject.run(bundle).expect_failure().stderr;
        assert!(output.contains(phrase), "{output}");
    };
    for (field, value, phrase) in [
        ("memoryPolicy", json!({"mode": "MPOL_DEFAULT", "nodes": "0"}), "mode requires 0 nodes but got 1"),
        ("memoryPolicy", json!({"mode": "MPOL_BIND"}), "mode requires at least one node but got 0"),
        ("devices", json!([{"path": "/dev/x", "type": "c", "major": 4097, "minor": 3}]), "4097"),
    ] {
        let mut bundle = Bundle::new(&["true"]);
        bundle.config["linux"][field] = value;
        refused(&bundle, phrase);
    }
    if Cmd::new("nproc").ok().trim() != "1" {
        let mut bundle = Bundle::new(&["true"]);
        bundle.config["linux"]["resources"]["cpu"] = json!({"cpus": "0"});
        bundle.config["process"]["scheduler"] =
            json!({"policy": "SCHED_DEADLINE", "runtime": 50_000, "deadline": 500_000});
        refused(&bundle, "process scheduler can't be used together with AllowedCPUs");
    } else {
        integration::skip("two-cpus");
    }
}

/// runc 1.4.1 takes no lock, so the hanging `create` does not hold up the deletion.
fn forced_delete_does_not_wait_for_a_hung_command(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    let flag = bundle.path().join("hanging");
    let script = r#": > "$0"; while [ -e "$0" ]; do /bin/sleep 0.05; done; exit 1"#;
    bundle.config["hooks"] = json!({"createRuntime": [{"path": "/bin/sh", "args": ["sh", "-c", script, flag]}]});
    let container = subject.container(bundle.write());
    std::thread::scope(|scope| {
        scope.spawn(|| container.cmd("create").folder(bundle.path()).run().expect_failure());
        integration::eventually("the hook runs", crate::subject::SOON, || flag.exists().then_some(()));
        let deleted = subject.cmd(["delete", "--force", &container.id]).run();
        let is_gone = !subject.root().join(&container.id).exists();
        std::fs::remove_file(&flag).expect("the hook wrote it");
        assert!(deleted.status.success() && is_gone, "{deleted:?}");
    });
}

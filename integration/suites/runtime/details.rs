//! Regression tests for runtime edge cases: restrictive directories and seccomp filters, and state
//! inherited from systemd or the caller.

use crate::case::cases;
use crate::subject::{Container, Subject};
use integration::Cmd;
use integration::bundle::Bundle;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

cases! { "details":
    cwd_may_be_inaccessible_to_the_container_user,
    tmpfs_inherits_the_mode_of_its_mount_point ["runc": "1.1 overrides mode= too", "crun": "1.8 sets the mode to 1777"],
    start_succeeds_if_seccomp_denies_umask_or_faccessat ["runc": "1.1 needs faccessat or faccessat2"],
    activation_sockets_are_passed_only_if_listen_pid_matches ["crun": "1.8 ignores LISTEN_PID"],
    exec_inherits_no_systemd_sockets_or_variables ["crun": "1.8 passes systemd's sockets or variables to the process"],
    container_hooks_get_the_namespaced_pid ["crun": "1.8 reports pid 0"],
    a_refused_update_changes_nothing ["crun": "1.8 keeps the limits that it applied before the error"],
    ambient_capabilities_of_the_caller_are_not_passed,
    unopenable_log_file_is_an_error,
    obsolete_mount_flags_are_accepted ["crun": "1.8 passes obsolete flags to the file system"],
    state_has_an_empty_owner ["crun": "1.8 reports the user name"],
}

fn cwd_may_be_inaccessible_to_the_container_user(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "report", "cwd", "ids"]);
    std::fs::set_permissions(bundle.rootfs().join("root"), std::fs::Permissions::from_mode(0o700))
        .expect("the test has permission");
    bundle.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    bundle.config["process"]["cwd"] = "/root".into();
    let report = subject.report(&bundle);
    assert_eq!((&report["cwd"], &report["ids"]["uid"]), (&json!("/root"), &json!(1000)));
    bundle.config["process"]["args"] = json!(["probe", "pause"]);
    bundle.config["process"]["cwd"] = "/".into();
    let container = subject.start(&bundle);
    let exec = ["exec", "--user", "1000", "--cwd", "/root", &container.id, "probe", "report", "cwd"];
    let _ = container.subject_cmd(exec).ok();
}

fn tmpfs_inherits_the_mode_of_its_mount_point(subject: &Subject) {
    let mut bundle = Bundle::new(&["stat", "-c", "%a", "/private", "/new", "/said"]);
    for name in ["private", "said"] {
        std::fs::create_dir(bundle.rootfs().join(name)).expect("writable");
        let mode = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(bundle.rootfs().join(name), mode).expect("the test has permission");
    }
    for (place, options) in [("/private", json!(["nosuid"])), ("/new", json!([])), ("/said", json!(["mode=750"]))] {
        bundle.mount(json!({"destination": place, "type": "tmpfs", "source": "tmpfs", "options": options}));
    }
    assert_eq!(subject.run(&bundle).expect_success().stdout, "700\n1777\n750\n");
}

fn start_succeeds_if_seccomp_denies_umask_or_faccessat(subject: &Subject) {
    for own_privileges in [true, false] {
        for calls in [&["umask"][..], &["faccessat2"], &["umask", "faccessat2", "faccessat"]] {
            let mut bundle = Bundle::new(&["probe", "true"]);
            bundle.config["process"]["noNewPrivileges"] = own_privileges.into();
            bundle.config["linux"]["seccomp"] = json!({
                "defaultAction": "SCMP_ACT_ALLOW",
                "syscalls": [{"names": calls, "action": "SCMP_ACT_ERRNO"}]
            });
            let outcome = subject.run(&bundle);
            assert!(outcome.status.success(), "{calls:?}: {}", outcome.stderr);
        }
    }
}

/// Runs the shell commands `before` and then executes the command `line` in the same bash process.
/// Tests use `before` to open descriptors and set `LISTEN_FDS`, as systemd's socket activation
/// does.
fn as_service(line: &str, before: &str) -> integration::Outcome {
    Cmd::new("bash").args(["-c", &format!("{before} exec {line}")]).run()
}

fn activation_sockets_are_passed_only_if_listen_pid_matches(subject: &Subject) {
    let run = |before: &str| -> Value {
        let bundle = Bundle::new(&["probe", "report", "env", "fds"]);
        bundle.write();
        let line = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
        let text = as_service(&line, before).expect_success().stdout;
        serde_json::from_str(&text).expect("a report")
    };
    let taken = run("exec 3</dev/zero; export LISTEN_FDS=1 LISTEN_PID=$$;");
    assert_eq!((&taken["fds"]["3"], &taken["env"]["LISTEN_PID"]), (&json!("/dev/zero"), &json!("1")));
    // The runtime must ignore `LISTEN_FDS` if `LISTEN_PID` is unset or names a different process.
    // Descriptor 3 must then not reach the container.
    for before in [
        "exec 3</dev/zero; export LISTEN_FDS=1 LISTEN_PID=1;",
        "exec 3</dev/zero; export LISTEN_FDS=1;",
        "export LISTEN_FDS=1 LISTEN_PID=1;",
    ] {
        let report = run(before);
        assert_eq!((&report["fds"]["3"], &report["env"]["LISTEN_FDS"]), (&Value::Null, &Value::Null), "{before}");
    }
}

fn exec_inherits_no_systemd_sockets_or_variables(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    let line = container.subject_cmd(["exec", &container.id, "/bin/probe", "report", "env", "fds"]).line();
    for before in [
        "exec 3</dev/zero; export LISTEN_FDS=1 LISTEN_PID=$$ NOTIFY_SOCKET=/run/notify;",
        "export LISTEN_FDS=1 LISTEN_PID=1;",
    ] {
        let report: Value = serde_json::from_str(&as_service(&line, before).expect_success().stdout).expect("a report");
        assert_eq!(report["fds"]["3"], Value::Null, "{before}");
        for name in ["LISTEN_FDS", "LISTEN_PID", "NOTIFY_SOCKET"] {
            assert_eq!(report["env"][name], Value::Null, "{name}");
        }
    }
}

fn container_hooks_get_the_namespaced_pid(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let hook = |name: &str| json!([{"path": "/bin/sh", "args": ["sh", "-c", format!("cat > {name}")]}]);
    let outside = bundle.rootfs().join("tmp/outside").display().to_string();
    bundle.config["hooks"] = json!({"createContainer": hook(&outside), "startContainer": hook("/tmp/inside")});
    let _ = subject.run(&bundle).expect_success();
    for name in ["outside", "inside"] {
        let text = std::fs::read_to_string(bundle.rootfs().join("tmp").join(name)).expect("the hook ran");
        let state: Value = serde_json::from_str(&text).expect("a state");
        assert_eq!(state["pid"], 1, "{name}");
    }
}

/// Returns the container's `pids.max`.
fn pids_limit(container: &Container<'_>) -> String {
    let cgroups =
        std::fs::read_to_string(format!("/proc/{}/cgroup", container.state()["pid"])).expect("the process is running");
    let place = |line: &str| {
        let mut fields = line.splitn(3, ':');
        let _ = fields.next()?;
        let names = fields.next()?;
        let path = fields.next()?;
        let top = match names {
            "" => "/sys/fs/cgroup".to_owned(),
            names if names.split(',').any(|name| name == "pids") => format!("/sys/fs/cgroup/{names}"),
            _ => return None,
        };
        std::fs::read_to_string(format!("{top}{path}/pids.max")).ok()
    };
    cgroups.lines().find_map(place).expect("a limit on pids").trim().to_owned()
}

fn a_refused_update_changes_nothing(subject: &Subject) {
    for limit in [None, Some(50)] {
        let mut bundle = Bundle::new(&["probe", "pause"]);
        if let Some(limit) = limit {
            bundle.config["linux"]["resources"]["pids"] = json!({"limit": limit});
        }
        let container = subject.start(&bundle);
        let before = pids_limit(&container);
        let wrong = ["update", "--pids-limit", "77", "--cpuset-cpus", "4000", &container.id];
        let _ = container.subject_cmd(wrong).run().expect_failure();
        assert_eq!(pids_limit(&container), before);
        let _ = container.subject_cmd(["update", "--pids-limit", "77", &container.id]).ok();
        assert_eq!(pids_limit(&container), "77");
    }
}

fn ambient_capabilities_of_the_caller_are_not_passed(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "report", "status"]);
    for set in ["bounding", "effective", "permitted", "inheritable"] {
        bundle.config["process"]["capabilities"][set] = json!(["CAP_NET_RAW"]);
    }
    bundle.write();
    let line = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
    let line = format!("setpriv --inh-caps +net_raw --ambient-caps +net_raw {line}");
    let report: Value = serde_json::from_str(&as_service(&line, "").expect_success().stdout).expect("a report");
    assert_eq!(report["status"]["CapAmb"], "0000000000000000");
    assert_eq!(report["status"]["CapInh"], "0000000000002000");
}

fn unopenable_log_file_is_an_error(subject: &Subject) {
    let outcome = subject.cmd(["--log", "/nowhere/at/all/log", "list"]).run().expect_code(1);
    assert!(outcome.stderr.contains("/nowhere/at/all/log"), "{}", outcome.stderr);
}

fn obsolete_mount_flags_are_accepted(subject: &Subject) {
    let mut bundle = Bundle::new(&["cat", "/proc/self/mountinfo"]);
    let options = json!(["acl", "iversion", "silent", "nosuid"]);
    bundle.mount(json!({"destination": "/flags", "type": "tmpfs", "source": "tmpfs", "options": options}));
    let text = subject.run(&bundle).expect_success().stdout;
    assert!(text.lines().any(|line| line.contains(" /flags ") && line.contains("nosuid")), "{text}");
}

fn state_has_an_empty_owner(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    assert_eq!(container.state()["owner"], "");
}

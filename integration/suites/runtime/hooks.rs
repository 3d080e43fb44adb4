//! Tests the order, input and failure handling of hooks. See "POSIX-platform Hooks" in
//! runtime-spec's config.md.

use crate::case::cases;
use crate::subject::{SOON, Subject};
use integration::bundle::Bundle;
use integration::eventually;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

cases! { "hooks":
    hooks_run_in_order_with_the_state_on_stdin ["runc": "1.1 reports the status as created to poststart hooks"],
    a_failing_create_hook_fails_create_and_leaves_nothing,
    a_failing_poststart_hook_stops_or_warns ["runc": "1.1 runs poststart hooks within create", "crun": "1.8 prints no warning"],
    a_hook_that_hangs_ends_at_its_timeout,
    hook_environment_is_exactly_what_is_given,
    start_container_hooks_run_inside,
}

fn script(bundle: &Bundle, name: &str, text: &str) -> std::path::PathBuf {
    let path = bundle.path().join(name);
    std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writable");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the test has permission");
    path
}

fn hooks_run_in_order_with_the_state_on_stdin(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let log = bundle.path().join("log");
    let hook = |name: &str| {
        let path = script(&bundle, name, &format!("printf '{name} ' >> {0}; cat >> {0}; echo >> {0}", log.display()));
        json!([{"path": path}])
    };
    let hooks = json!({
        "prestart": hook("prestart"), "createRuntime": hook("createRuntime"), "createContainer": hook("createContainer"),
        "poststart": hook("poststart"), "poststop": hook("poststop")
    });
    bundle.config["hooks"] = hooks;
    {
        let container = subject.start(&bundle);
        container.await_status("stopped");
        let _ = container.cmd("delete").ok();
    }
    let text = eventually("five hooks ran", SOON, || {
        std::fs::read_to_string(&log).ok().filter(|text| text.matches("ociVersion").count() == 5)
    });
    let mut names = Vec::new();
    for line in text.lines().filter(|line| line.contains("ociVersion")) {
        let (name, state) = line.split_once(' ').expect("a name and a state");
        let state: Value = serde_json::from_str(state).unwrap_or_else(|error| panic!("{name}: {error}: {state}"));
        assert_eq!(state["id"], bundle.id(), "{name}");
        let status = state["status"].as_str().expect("a status");
        let wanted: &[&str] = match name {
            "poststart" => &["running", "stopped"],
            "poststop" => &["stopped"],
            _ => &["creating", "created"],
        };
        assert!(wanted.contains(&status), "{name}: {status}");
        names.push(name.to_owned());
    }
    assert_eq!(names, ["prestart", "createRuntime", "createContainer", "poststart", "poststop"]);
}

fn a_failing_create_hook_fails_create_and_leaves_nothing(subject: &Subject) {
    for kind in ["prestart", "createRuntime", "createContainer"] {
        let mut bundle = Bundle::new(&["probe", "true"]);
        let path = script(&bundle, "fail", "echo 'the reason' >&2; exit 3");
        bundle.config["hooks"] = json!({kind: [{"path": path}]});
        let _ = subject.run(&bundle).expect_failure();
        let _ = subject.cmd(["state", bundle.id()]).run().expect_failure();
    }
}

fn a_failing_poststart_hook_stops_or_warns(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    let path = script(&bundle, "fail", "exit 3");
    bundle.config["hooks"] = json!({"poststart": [{"path": path}]});
    let container = subject.create(&bundle);
    let outcome = container.cmd("start").run();
    // The runtime must report the failed poststart hook. Some runtimes fail `start` and others only
    // print a warning, so accept either.
    assert!(!outcome.status.success() || !outcome.stderr.is_empty(), "the failed hook was not reported");
}

fn a_hook_that_hangs_ends_at_its_timeout(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let path = script(&bundle, "hang", "exec sleep 1000");
    bundle.config["hooks"] = json!({"createRuntime": [{"path": path, "timeout": 1}]});
    let begun = std::time::Instant::now();
    let _ = subject.run(&bundle).expect_failure();
    assert!(begun.elapsed() < integration::scaled(SOON));
    let _ = subject.cmd(["state", bundle.id()]).run().expect_failure();
}

fn hook_environment_is_exactly_what_is_given(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let log = bundle.path().join("env");
    let path = script(&bundle, "env", &format!("/usr/bin/env > {}; echo \"$0 $*\" >> {0}", log.display()));
    bundle.config["hooks"] =
        json!({"createRuntime": [{"path": path, "args": ["zero", "one", "two"], "env": ["ONLY=this"]}]});
    let _ = subject.run(&bundle).expect_success();
    let text = std::fs::read_to_string(log).expect("the hook ran");
    assert!(text.contains("ONLY=this") && text.contains("one two"), "{text}");
    assert!(!text.contains("HOME="), "{text}");
}

fn start_container_hooks_run_inside(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    std::fs::write(bundle.rootfs().join("bin/hook"), "#!/bin/sh\nhostname > /tmp/hook\n").expect("writable");
    std::fs::set_permissions(bundle.rootfs().join("bin/hook"), std::fs::Permissions::from_mode(0o755))
        .expect("the test has permission");
    bundle.config["hooks"] = json!({"startContainer": [{"path": "/bin/hook", "env": ["PATH=/bin"]}]});
    let _ = subject.run(&bundle).expect_success();
    assert_eq!(std::fs::read_to_string(bundle.rootfs().join("tmp/hook")).expect("the hook ran inside"), "guest\n");
}

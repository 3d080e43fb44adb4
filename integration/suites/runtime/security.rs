//! Tests the defences against a malicious container process or image.

use crate::case::cases;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Cmd, Scratch};
use serde_json::json;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

cases! { "security":
    a_descriptor_of_the_caller_is_not_passed,
    a_link_to_proc_among_the_readonly_paths_uncovers_nothing,
    a_mask_is_the_hosts_null_device ["runc": "1.1 uses the container's device"],
    init_runs_from_a_detached_read_only_mount,
    exec_cgroup_takes_no_parent_component ["runc": "uses different messages", "crun": "uses different messages"],
    symlinks_in_the_state_directory_are_not_followed,
}

/// A host directory that a malicious image targets. It must stay empty.
struct Canary {
    scratch: Scratch,
}

impl Canary {
    fn new() -> Self {
        Self { scratch: Scratch::new("canary") }
    }

    fn path(&self) -> &Path {
        self.scratch.path()
    }

    fn untouched(&self) {
        let made: Vec<_> =
            std::fs::read_dir(self.path()).expect("the canary is there").flatten().map(|entry| entry.path()).collect();
        assert!(made.is_empty(), "made on the host: {made:?}");
    }
}

fn a_descriptor_of_the_caller_is_not_passed(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "report", "fds"]);
    bundle.write();
    let runtime = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
    let outcome = Cmd::new("sh").args(["-c", &format!("exec 9</dev/null; exec {runtime}")]).run().expect_success();
    assert!(!outcome.stdout.contains("\"9\""), "{}", outcome.stdout);
}

fn a_link_to_proc_among_the_readonly_paths_uncovers_nothing(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "cat /proc/filesystems /gone/filesystems 2>/dev/null; true"]);
    symlink("proc", bundle.rootfs().join("link")).expect("the name or port is unused");
    bundle.config["linux"]["readonlyPaths"] = json!(["/link"]);
    bundle.config["linux"]["maskedPaths"] = json!(["/proc/filesystems"]);
    let outcome = subject.run(&bundle);
    assert!(!outcome.stdout.contains("tmpfs"), "the masked file is open: {}", outcome.stdout);
}

fn exec_cgroup_takes_no_parent_component(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    for path in ["a/..", "memory:a/.."] {
        let error =
            container.subject_cmd(["exec", "--cgroup", path, &container.id, "true"]).run().expect_failure().stderr;
        assert!(error.contains("'..' is not allowed"), "{error}");
    }
}

fn symlinks_in_the_state_directory_are_not_followed(subject: &Subject) {
    let canary = Canary::new();
    let bundle = Bundle::new(&["probe", "true"]);
    bundle.write();
    let id = bundle.id();
    std::fs::create_dir_all(subject.root()).expect("writable");
    // Attack 1: plant a symlink in place of the container's state directory. The runtime must not
    // follow it.
    symlink(canary.path(), subject.root().join(id)).expect("the name or port is unused");
    let _ = subject.cmd(["create", "--bundle"]).arg(bundle.path()).arg(id).run().expect_failure();
    for verb in ["state", "start", "kill", "delete"] {
        let _ = subject.cmd([verb, id]).run().expect_failure();
    }
    let _ = subject.cmd(["delete", "--force", id]).run();
    canary.untouched();
    assert!(canary.path().exists());
    let _ = std::fs::remove_file(subject.root().join(id));
    // Attack 2: create a real state directory whose files are symlinks to a victim file. The
    // runtime must not write through them.
    let kept = canary.path().join("kept");
    std::fs::write(&kept, "kept").expect("writable");
    std::fs::create_dir(subject.root().join(id)).expect("the name or port is unused");
    for name in ["state.json", "state.json.new", "config.json", "config.json.new", "start", "exec.fifo", "status"] {
        symlink(&kept, subject.root().join(id).join(name)).expect("the name or port is unused");
    }
    for args in [&["state"][..], &["start"], &["exec"], &["delete"], &["delete", "--force"]] {
        let cmd = subject.cmd(args).arg(id);
        let _ = if args[0] == "exec" { cmd.arg("true").run() } else { cmd.run() };
    }
    assert_eq!(std::fs::read_to_string(&kept).expect("the path exists"), "kept");
    let _ = std::fs::remove_dir_all(subject.root().join(id));
}

fn a_mask_is_the_hosts_null_device(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    std::fs::write(bundle.rootfs().join("marker"), "marker").expect("writable");
    bundle.config["linux"]["maskedPaths"] = json!(["/marker"]);
    let container = subject.start(&bundle);
    let mask = std::fs::metadata(format!("/proc/{}/root/marker", container.state()["pid"])).expect("init lives");
    let null = std::fs::metadata("/dev/null").expect("the path exists");
    assert_eq!((mask.dev(), mask.ino()), (null.dev(), null.ino()));
}

fn init_runs_from_a_detached_read_only_mount(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "true"]);
    let container = subject.create(&bundle);
    let program = format!("/proc/{}/exe", container.state()["pid"]);
    // The root of a detached mount has the path `/`.
    assert_eq!(std::fs::read_link(&program).expect("init lives"), Path::new("/"));
    let mount = nix::sys::statvfs::statvfs(program.as_str()).expect("init lives");
    assert!(mount.flags().contains(nix::sys::statvfs::FsFlags::ST_RDONLY));
}

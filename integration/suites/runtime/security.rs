//! Tests the defences against a malicious container process or image.

use crate::case::cases;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Cmd, Scratch, binaries};
use serde_json::json;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

cases! { "security":
    cve_2024_21626_a_leaked_descriptor_is_not_passed,
    cve_2021_43784_many_id_mappings_are_a_clean_error,
    ghsa_g54h_without_device_rules_nodes_are_unusable ["runc": "1.1 allows device access by default", "crun": "1.8 allows device access by default"],
    cve_2019_5736_the_binary_cannot_be_opened_for_writing,
    a_link_to_proc_among_the_readonly_paths_uncovers_nothing,
    a_mask_is_the_hosts_null_device ["runc": "1.1 uses the container's device"],
    init_runs_from_a_detached_read_only_mount,
    the_runtime_is_not_dumpable_when_it_creates_init ["runc": "1.1 creates init in a helper process", "crun": "1.8 uses other system calls"],
    exec_cgroup_cannot_escape_the_containers_cgroup,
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

fn cve_2024_21626_a_leaked_descriptor_is_not_passed(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "report", "fds"]);
    bundle.write();
    let runtime = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
    let outcome = integration::Cmd::new("sh").args(["-c", &format!("exec 9</; exec {runtime}")]).run().expect_success();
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

fn cve_2021_43784_many_id_mappings_are_a_clean_error(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    let many: Vec<_> = (0..70_000).map(|id| json!({"containerID": id, "hostID": 100_000 + id, "size": 1})).collect();
    bundle.config["linux"]["uidMappings"] = many.clone().into();
    bundle.config["linux"]["gidMappings"] = many.into();
    let _ = subject.run(&bundle).expect_failure();
    let _ = subject.cmd(["state", bundle.id()]).run().expect_failure();
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"]["namespaces"]
        .as_array_mut()
        .expect("a list")
        .push(json!({"type": "ipc", "path": "x".repeat(100_000)}));
    let _ = subject.run(&bundle).expect_failure();
}

fn ghsa_g54h_without_device_rules_nodes_are_unusable(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "mknod /tmp/kmsg c 1 11; probe open /tmp/kmsg /dev/null"]);
    for set in ["bounding", "effective", "permitted"] {
        bundle.config["process"]["capabilities"][set] = json!(["CAP_MKNOD"]);
    }
    bundle.config["linux"].as_object_mut().expect("a map").remove("resources");
    let text = subject.run(&bundle).stdout;
    assert!(text.contains("/tmp/kmsg errno 1\n") || text.contains("/tmp/kmsg errno 2\n"), "{text}");
    assert!(text.contains("/dev/null ok"), "{text}");
}

fn cve_2019_5736_the_binary_cannot_be_opened_for_writing(subject: &Subject) {
    let binary = subject.binary();
    let before = std::fs::read(binary).expect("readable");
    let mut bundle = Bundle::new(&["/proc/self/exe", "--version"]);
    let _ = subject.run(&bundle);
    bundle = Bundle::new(&["sh", "-c", "probe write-exe & sleep 1000"]);
    let container = subject.start(&bundle);
    for _ in 0..50 {
        let _ = container.exec(&["/proc/self/exe", "--version"]);
    }
    drop(container);
    assert!(std::fs::read(binary).expect("readable") == before, "the host's binary was changed");
}

fn exec_cgroup_cannot_escape_the_containers_cgroup(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    for path in ["../..", "../../", "a/../../..", "../../../../../../../../", "memory:../.."] {
        let climb = ["exec", "--cgroup", path, &container.id, "cat", "/proc/self/cgroup"];
        let outcome = container.subject_cmd(climb).run();
        let _ = outcome.expect_failure();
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

fn the_runtime_is_not_dumpable_when_it_creates_init(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "true"]);
    bundle.write();
    let _container = subject.container(&bundle);
    let create = format!("exec {}", subject.cmd(["create", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line());
    let file = bundle.path().join("trace");
    let strace = Cmd::new(binaries::tool("strace", "strace")).args(["-e", "trace=prctl,clone3", "-o"]).arg(&file);
    let _ = strace.args(["sh", "-c", create.as_str()]).ok();
    let trace = std::fs::read_to_string(&file).expect("strace writes");
    let (before, _) = trace.split_once("clone3(").expect("the runtime creates a process");
    assert!(before.contains("PR_SET_DUMPABLE, SUID_DUMP_DISABLE"), "{trace}");
}

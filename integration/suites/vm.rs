//! Runs other suites in virtual machines with `xtask vm`: the runtime suite on pure cgroup v2 with
//! Linux 6.1, the systemd suite, and the suites for AppArmor, SELinux and NFS.
//!
//! The VM's kernel lacks some features. The runtime must report each with a clear error.

use integration::{Cmd, binaries};
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

/// Timeout for one VM run, long enough for a heavily loaded host.
const DEADLINE: Duration = Duration::from_secs(1_500);

/// Test name prefixes that select the modules of the runtime suite whose results depend on the
/// kernel or cgroup version.
const PARTS: [&str; 4] = ["cgroups::", "lifecycle::", "namespaces::", "exec::"];

/// Cases that fail because the VM's kernel lacks a feature, each with the expected error text.
const ABSENT: [(&str, &str); 5] = [
    ("namespaces::a_time_namespace_has_its_offsets", "this host lacks namespaces of the kind time"),
    ("cgroups::cpuset_is_set", "create a cgroup of the cpuset controller on this host"),
    ("mounts::an_idmapped_bind_shifts_owners", "this host lacks id-mapped mounts of this file system"),
    (
        "namespaces::an_idmapped_bind_takes_the_map_of_a_joined_user_namespace",
        "this host lacks id-mapped mounts of this file system",
    ),
    // The device cgroup allows opening this FUSE device, but the open fails with ENODEV (19)
    // because the VM's kernel has no FUSE driver.
    ("cgroups::an_allowed_device_can_be_opened", "/dev/mine errno 19"),
];

/// Returns the path of the runtime suite's executable. CI passes it in the environment; otherwise
/// the suite is built.
fn runtime_suite() -> PathBuf {
    let name = "runtime";
    if let Some(built) = std::env::var_os("SHOAL_RUNTIME_SUITE") {
        return built.into();
    }
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let args = ["test", "-q", "-p", "integration", "--test", name, "--no-run", "--message-format", "json"];
    let messages = Cmd::new(env!("CARGO")).args(args).folder(top).deadline(DEADLINE).ok();
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut executables = artifacts
        .filter(|artifact| artifact["target"]["name"] == name)
        .filter_map(|artifact| artifact["executable"].as_str().map(PathBuf::from));
    executables.next().expect("cargo names the executable of the suite")
}

/// Under `cargo test`, keeps the other VMs from running beside the one with emulated CPUs. It has
/// no effect under `xtask`, which gives each test its own process and runs two VMs at a time.
static CORES: RwLock<()> = RwLock::new(());

#[test]
fn runtime_suite_passes_on_pure_cgroup_v2() {
    let _some = CORES.read().unwrap_or_else(PoisonError::into_inner);
    let suite = runtime_suite();
    let suite = suite.display();
    let skips: String = ABSENT.iter().map(|(case, _)| format!(" --skip {case}")).collect();
    let parts: String = PARTS.iter().map(|part| format!("{suite} {part}{skips} || failed=1; ")).collect();
    let commands: String = ABSENT.iter().map(|(case, _)| format!("{suite} --exact {case}; ")).collect();
    let script = format!("export RUST_BACKTRACE=0; failed=0; {parts} {commands} echo the parts: $failed");
    let outcome = Cmd::new(env!("CARGO"))
        .args(["run", "-q", "-p", "xtask", "--", "vm", "--", "sh", "-c", &script])
        .folder(Path::new(env!("CARGO_MANIFEST_DIR")))
        .env("SHOAL_BIN_DIR", binaries::folder())
        .deadline(DEADLINE)
        .run();
    let text = format!("{}\n{}", outcome.stdout, outcome.stderr);
    let failed: Vec<&str> = text.lines().filter(|line| line.ends_with("FAILED")).collect();
    assert!(text.contains("the parts: 0"), "{failed:#?}\n{text}");
    for (case, words) in ABSENT {
        assert!(text.contains(words), "{case} must say {words:?}:\n{text}");
    }
}

#[test]
fn scopes_and_checkpoints_work_under_a_running_systemd() {
    let _all = CORES.write().unwrap_or_else(PoisonError::into_inner);
    let suite = std::env::current_exe().expect("/proc is mounted");
    let outcome = Cmd::new(env!("CARGO"))
        .args(["run", "-q", "-p", "xtask", "--", "vm", "--systemd", "--"])
        .arg(suite)
        .args(["--ignored", "--test-threads", "1", "systemd::"])
        .folder(Path::new(env!("CARGO_MANIFEST_DIR")))
        .env("SHOAL_BIN_DIR", binaries::folder())
        .deadline(DEADLINE)
        .run();
    if let Some(reason) = outcome.stderr.lines().find(|line| line.contains("no kernel for the machine")) {
        println!("{reason}");
        return integration::skip("vm-kernel");
    }
    assert!(!outcome.stdout.contains(testkit::SKIP_MARKER), "{}", outcome.stdout);
    assert!(outcome.status.success(), "{}\n{}", outcome.stdout, outcome.stderr);
    assert!(outcome.stdout.contains("test result: ok. 8 passed"), "{}", outcome.stdout);
}

/// Runs this program's `tests` tests that `filter` selects, in the VM that `flags` describe.
fn inside(flags: &[&str], filter: &[&str], tests: usize) {
    let _some = CORES.read().unwrap_or_else(PoisonError::into_inner);
    let outcome = Cmd::new(env!("CARGO"))
        .args(["run", "-q", "-p", "xtask", "--", "vm"])
        .args(flags)
        .arg("--")
        .arg(std::env::current_exe().expect("/proc is mounted"))
        .args(["--include-ignored", "--test-threads", "1"])
        .args(filter)
        .folder(Path::new(env!("CARGO_MANIFEST_DIR")))
        .env("SHOAL_BIN_DIR", binaries::folder())
        .deadline(DEADLINE)
        .run();
    assert!(!outcome.stdout.contains(testkit::SKIP_MARKER), "{}", outcome.stdout);
    assert!(outcome.status.success(), "{}\n{}", outcome.stdout, outcome.stderr);
    assert!(outcome.stdout.contains(&format!("test result: ok. {tests} passed")), "{}", outcome.stdout);
}

#[test]
fn containers_are_confined_by_apparmor() {
    inside(&["--lsm", "apparmor"], &["labels::apparmor::"], 3);
}

#[test]
fn containers_are_kept_apart_by_selinux() {
    inside(&["--lsm", "selinux"], &["labels::selinux::"], 2);
}

#[test]
fn oom_protection_and_health_check_cleanup_work_on_pure_cgroup_v2() {
    let tests = [
        "engine::limits::monitor_and_node_survive_memory_exhaustion",
        "engine::probes::children_of_a_health_check_do_not_outlive_it",
    ];
    inside(&["--drivers"], &tests, 2);
}

#[test]
fn services_use_volumes_on_an_nfs_server() {
    inside(&["--drivers"], &["nfs::"], 1);
}

#[test]
fn a_project_has_its_parent_cgroup_on_pure_cgroup_v2() {
    let tests = [
        "teams::safeguards::a_node_limits_a_project_or_says_what_it_lacks",
        "teams::safeguards::a_project_pays_for_its_scrapers",
    ];
    inside(&["--drivers"], &tests, 2);
}

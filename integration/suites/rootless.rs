//! Tests the runtime without root: with subordinate ids, with a single id, and nested in an
//! unprivileged container.
//!
//! The tests create temporary accounts and run commands as them with setpriv(1).

use integration::bundle::Bundle;
use integration::user::User;
use integration::{Cmd, Outcome, Scratch, binaries, eventually};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(20);

/// A bundle owned by the test user, and a copy of the runtime in case the user cannot access the
/// build directory.
struct Place {
    bundle: Bundle,
    state: Scratch,
    runtime: PathBuf,
}

impl Place {
    fn new(user: &User, args: &[&str]) -> Self {
        let state = Scratch::new("rootless");
        let runtime = state.join("shoal-runtime");
        let _ = std::fs::copy(binaries::runtime(), &runtime).expect("the runtime can be copied");
        let mut bundle = Bundle::new(args);
        let linux = &mut bundle.config["linux"];
        linux["resources"] = json!({});
        linux["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
        single(&mut bundle.config, user.uid, user.gid);
        Self { bundle, state, runtime }
    }

    fn run(&self, user: &User, env: &[&str], args: &[&str]) -> Outcome {
        self.bundle.write();
        user.own(self.bundle.path());
        user.own(self.state.path());
        let root = self.state.join("root");
        user.cmd(env, &self.runtime).arg("--root").arg(root).args(args).folder(self.bundle.path()).run()
    }
}

/// Configures a single id mapping, from the container's root to `uid` and `gid`.
fn single(config: &mut Value, uid: u32, gid: u32) {
    config["linux"]["uidMappings"] = json!([{"containerID": 0, "hostID": uid, "size": 1}]);
    config["linux"]["gidMappings"] = json!([{"containerID": 0, "hostID": gid, "size": 1}]);
    // Remove the mount option `gid=5`, which assigns terminals to the `tty` group. That group does
    // not exist in a user namespace with only one mapped id.
    for mount in config["mounts"].as_array_mut().expect("a list") {
        if let Some(options) = mount["options"].as_array_mut() {
            options.retain(|option| option != "gid=5");
        }
    }
}

fn lifecycle(place: &Place, user: &User, env: &[&str], id: &str) {
    std::fs::write(place.bundle.rootfs().join("etc/hostname"), "before its start\n").expect("writable");
    let run = |args: &[&str]| place.run(user, env, args);
    let _ = run(&["create", id]).expect_success();
    assert_eq!(run(&["exec", id, "cat", "/etc/hostname"]).expect_success().stdout, "before its start\n");
    // Between `create` and `start`, the container's PID 1 is still the runtime binary and holds the
    // host user's environment variables. Other processes in the container must not be able to read
    // them.
    let _ = run(&["exec", id, "cat", "/proc/1/environ"]).expect_failure();
    let _ = run(&["start", id]).expect_success();
    let state: Value = serde_json::from_str(&run(&["state", id]).expect_success().stdout).expect("JSON");
    assert_eq!(state["status"], "running");
    assert_eq!(run(&["exec", id, "id", "-u"]).expect_success().stdout.trim(), "0");
    let _ = run(&["exec", id, "sh", "-c", "exit 7"]).expect_code(7);
    let _ = run(&["kill", id, "KILL"]).expect_success();
    eventually("it has stopped", SOON, || run(&["state", id]).stdout.contains("stopped").then_some(()));
    let _ = run(&["delete", id]).expect_success();
    assert_eq!(run(&["list", "-q"]).expect_success().stdout, "");
}

#[test]
fn a_single_id_needs_no_helper() {
    let user = User::new("one");
    let place = Place::new(&user, &["probe", "pause"]);
    // Use a `PATH` without `newuidmap` and `newgidmap`, to check that a single-ID mapping works
    // without those tools.
    lifecycle(&place, &user, &["PATH=/nowhere"], "single");
}

#[test]
fn subordinate_ids_are_mapped_by_the_helpers() {
    let user = User::new("many");
    let mut place = Place::new(&user, &["probe", "pause"]);
    let uids = user.subordinate("/etc/subuid");
    let gids = user.subordinate("/etc/subgid");
    let map = |own: u32, (first, count): (u32, u32)| json!([{"containerID": 0, "hostID": own, "size": 1}, {"containerID": 1, "hostID": first, "size": count}]);
    place.bundle.config["linux"]["uidMappings"] = map(user.uid, uids);
    place.bundle.config["linux"]["gidMappings"] = map(user.gid, gids);
    let env = ["PATH=/usr/bin:/bin:/usr/sbin:/sbin"];
    lifecycle(&place, &user, &env, "many");
    place.bundle.config["process"]["args"] = json!(["sh", "-c", "id -u; id -g; id -G; touch /tmp/made"]);
    place.bundle.config["process"]["user"] = json!({"uid": 1000, "gid": 1000, "additionalGids": [2000]});
    let _ = std::fs::set_permissions(
        place.bundle.rootfs().join("tmp"),
        std::os::unix::fs::PermissionsExt::from_mode(0o1777),
    );
    let text = place.run(&user, &env, &["run", "as-user"]).expect_success().stdout;
    assert_eq!(text.split_whitespace().collect::<Vec<_>>(), ["1000", "1000", "1000", "2000"]);
    let made = std::fs::metadata(place.bundle.rootfs().join("tmp/made")).expect("the file is there");
    assert_eq!(std::os::unix::fs::MetadataExt::uid(&made), uids.0 + 999);
}

#[test]
fn mapping_foreign_ids_fails_with_a_hint() {
    let user = User::new("greedy");
    let mut place = Place::new(&user, &["probe", "true"]);
    place.bundle.config["linux"]["uidMappings"] = json!([{"containerID": 0, "hostID": 0, "size": 1}]);
    let outcome = place.run(&user, &["PATH=/usr/bin:/bin"], &["run", "greedy"]).expect_failure();
    assert!(outcome.stderr.contains("/etc/subuid"), "{}", outcome.stderr);
    let outcome = place.run(&user, &["PATH=/nowhere"], &["run", "greedy"]).expect_failure();
    assert!(outcome.stderr.contains("install uidmap"), "{}", outcome.stderr);
    assert_eq!(place.run(&user, &[], &["list", "-q"]).expect_success().stdout, "");
}

#[test]
fn default_state_directory_must_be_owned_by_the_user() {
    let user = User::new("root");
    let place = Place::new(&user, &["probe", "true"]);
    let root = PathBuf::from(format!("/tmp/shoal-runtime-{}", user.uid));
    let list = || user.cmd(&[], &place.runtime).args(["list", "-q"]).run();
    user.own(place.state.path());
    // Simulate another user having created the runtime's default state directory first. The runtime
    // must refuse to use it.
    std::fs::create_dir(&root).expect("nobody uses this id");
    let refused = list();
    std::fs::remove_dir(&root).expect("made above");
    assert!(refused.expect_failure().stderr.contains("XDG_RUNTIME_DIR"));
    let own = list();
    let mode = std::fs::metadata(&root).map(|found| std::os::unix::fs::MetadataExt::mode(&found) & 0o7777);
    let _ = std::fs::remove_dir(&root);
    let _ = own.expect_success();
    assert_eq!(mode.expect("it was made"), 0o700);
}

#[test]
fn runtime_works_inside_an_unprivileged_container() {
    let inner = "/inner";
    let script = "cd /inner && /inner/shoal-runtime --root /tmp/state run nested; echo code $?; \
                  /inner/shoal-runtime --root /tmp/state list -q";
    let mut outer = Bundle::new(&["sh", "-c", script]);
    let first = 500_000;
    let map = json!([{"containerID": 0, "hostID": first, "size": 65536}]);
    outer.config["linux"]["uidMappings"] = map.clone();
    outer.config["linux"]["gidMappings"] = map;
    outer.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    // Disable masked and read-only paths in the outer container. Otherwise the kernel would not let
    // the nested container mount its own procfs.
    for list in ["maskedPaths", "readonlyPaths"] {
        outer.config["linux"][list] = json!([]);
    }
    outer.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    outer.config["process"]["capabilities"] = json!({});
    // Build the bundle of the nested container. It is run by user 1000 of the outer container, so
    // map its root to that user.
    let mut nested = Bundle::new(&["sh", "-c", "id -u; cat /proc/self/uid_map; exit 5"]);
    nested.config["linux"]["resources"] = json!({});
    nested.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    single(&mut nested.config, 1000, 1000);
    nested.write();
    let folder = outer.rootfs().join(&inner[1..]);
    let _ = Cmd::new("cp").arg("-a").arg(nested.path()).arg(&folder).ok();
    let _ = std::fs::copy(binaries::runtime(), folder.join("shoal-runtime")).expect("the runtime can be copied");
    let _ = Cmd::new("chown").args(["-R", "-h", &format!("{first}:{first}")]).arg(outer.rootfs()).ok();
    let _ = Cmd::new("chown").args(["-R", "-h", &format!("{0}:{0}", first + 1000)]).arg(&folder).ok();
    std::fs::set_permissions(outer.rootfs().join("tmp"), std::os::unix::fs::PermissionsExt::from_mode(0o1777))
        .expect("the test has permission");
    // The container's root user needs search permission on the path to its rootfs.
    std::fs::set_permissions(outer.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("the test has permission");
    outer.write();
    let state = Scratch::new("state");
    let outcome = Cmd::new(binaries::runtime()).arg("--root").arg(state.path()).arg("run").arg("--bundle");
    let outcome = outcome.arg(outer.path()).arg(outer.id()).run();
    let lines: Vec<&str> = outcome.stdout.lines().map(str::trim).collect();
    assert_eq!(lines, ["0", "0       1000          1", "code 5"], "{}", outcome.stderr);
}

/// Checks the fix for CVE-2023-25809. A container without a cgroup namespace sees the cgroup of the
/// process that started it, and must not be able to write to that cgroup.
#[test]
fn without_a_cgroup_namespace_the_callers_cgroup_is_read_only() {
    let user = User::new("cg");
    let mut place = Place::new(&user, &["cat", "/proc/self/mounts"]);
    let mount = json!({"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup", "options": ["nosuid", "noexec", "nodev", "relatime"]});
    let _ = place.bundle.mount(mount);
    place.bundle.write();
    user.own(place.bundle.path());
    user.own(place.state.path());
    let run = user.cmd(&["PATH=/usr/bin:/bin"], &place.runtime).arg("--root").arg(place.state.join("root"));
    let mounts = run.args(["--cgroup-manager", "disabled", "run", "slice"]).folder(place.bundle.path()).ok();
    // A later mount covers an earlier one at the same path.
    let rows = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let options: BTreeMap<_, _> = rows.filter(|row| row[2].starts_with("cgroup")).map(|row| (row[1], row[3])).collect();
    assert!(!options.is_empty() && options.values().all(|list| list.starts_with("ro,")), "{mounts}");
}

//! Tests creating and joining namespaces, id mappings, host names and time offsets. See
//! "Namespaces" in runtime-spec's config-linux.md.

use crate::case::cases;
use crate::subject::{Container, Subject};
use integration::Scratch;
use integration::bundle::Bundle;
use serde_json::{Value, json};

cases! { "namespaces":
    listed_namespaces_are_new_and_others_are_the_hosts,
    a_namespace_is_joined_by_path,
    a_pid_namespace_is_joined_by_path,
    hostname_and_domainname_are_set ["runc": "1.1 predates domainname"],
    a_user_namespace_has_its_mappings,
    the_last_free_process_is_usable_in_a_user_namespace ["runc": "1.1 requires ID mappings to join a user namespace", "crun": "1.8 requires ID mappings to join a user namespace"],
    a_user_namespace_is_joined_beside_a_network_that_it_does_not_own ["runc": "1.1 requires ID mappings to join a user namespace", "crun": "1.8 requires ID mappings to join a user namespace"],
    an_idmapped_bind_takes_the_map_of_a_joined_user_namespace ["runc": "1.1 predates idmapped mounts", "crun": "1.8 uses a different syntax for the idmap option"],
    bind_source_may_be_inside_an_earlier_mount_with_a_user_namespace ["runc": "1.1 opens all sources first"],
    a_user_namespace_is_joined_by_path ["runc": "1.1 requires ID mappings to join a user namespace", "crun": "1.8 requires ID mappings to join a user namespace"],
    a_time_namespace_has_its_offsets ["runc": "1.1 predates time namespaces", "crun": "1.8 does not set the offsets before exec"],
    namespaced_sysctls_are_set,
    a_host_sysctl_is_refused,
    a_namespace_listed_twice_is_refused ["crun": "1.8 uses the last entry"],
    pid_1_of_a_new_pid_namespace_is_the_program,
}

fn probe(sections: &[&str]) -> Bundle {
    let mut args = vec!["probe", "report"];
    args.extend(sections);
    Bundle::new(&args)
}

fn own(name: &str) -> Value {
    json!(std::fs::read_link(format!("/proc/self/ns/{name}")).expect("our own namespace"))
}

fn listed_namespaces_are_new_and_others_are_the_hosts(subject: &Subject) {
    let mut bundle = probe(&["namespaces"]);
    let seen = subject.report(&bundle)["namespaces"].clone();
    for name in ["pid", "net", "ipc", "uts", "mnt"] {
        assert_ne!(seen[name], own(name), "{name}");
    }
    assert_eq!(seen["user"], own("user"));
    bundle = probe(&["namespaces"]);
    bundle.config["linux"]["namespaces"] = json!([{"type": "pid"}, {"type": "mount"}, {"type": "cgroup"}]);
    bundle.config.as_object_mut().expect("a map").remove("hostname");
    let seen = subject.report(&bundle)["namespaces"].clone();
    for name in ["net", "ipc", "uts"] {
        assert_eq!(seen[name], own(name), "{name}");
    }
    assert_ne!(seen["cgroup"], own("cgroup"));
}

fn a_namespace_is_joined_by_path(subject: &Subject) {
    let host = integration::Host::new("join");
    let mut bundle = probe(&["namespaces"]);
    bundle.config["linux"]["namespaces"] = json!([{"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"}, {"type": "network", "path": host.netns_path()}]);
    let seen = subject.report(&bundle)["namespaces"]["net"].clone();
    let inode =
        std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(host.netns_path()).expect("the namespace is there"));
    assert_eq!(seen, json!(format!("net:[{inode}]")));
}

fn a_pid_namespace_is_joined_by_path(subject: &Subject) {
    let first = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&first);
    let pid = container.state()["pid"].to_string();
    let mut bundle = probe(&["namespaces", "ids"]);
    bundle.config["linux"]["namespaces"] =
        json!([{"type": "pid", "path": format!("/proc/{pid}/ns/pid")}, {"type": "mount"}]);
    bundle.config.as_object_mut().expect("a map").remove("hostname");
    let report = subject.report(&bundle);
    let theirs = std::fs::read_link(format!("/proc/{pid}/ns/pid")).expect("the first container lives");
    assert_eq!(report["namespaces"]["pid"], json!(theirs));
    assert_ne!(report["ids"]["pid"], 1);
}

fn hostname_and_domainname_are_set(subject: &Subject) {
    let mut bundle = probe(&["uts"]);
    bundle.config["hostname"] = "box".into();
    bundle.config["domainname"] = "example.org".into();
    assert_eq!(subject.report(&bundle)["uts"], json!({"hostname": "box", "domainname": "example.org"}));
}

fn a_user_namespace_has_its_mappings(subject: &Subject) {
    let mut bundle = probe(&["maps", "ids", "namespaces"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    bundle.config["linux"]["uidMappings"] = json!([{"containerID": 0, "hostID": 100_000, "size": 65_536}]);
    bundle.config["linux"]["gidMappings"] = json!([{"containerID": 0, "hostID": 200_000, "size": 65_536}]);
    // Make the bundle directory accessible to all users, because the container's root is the
    // unprivileged host UID 100000.
    open_to_all(bundle.path());
    let report = subject.report(&bundle);
    let words = |text: &Value| text.as_str().expect("text").split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(words(&report["maps"]["uid"]), ["0", "100000", "65536"]);
    assert_eq!(words(&report["maps"]["gid"]), ["0", "200000", "65536"]);
    assert_eq!(report["ids"]["uid"], 0);
    assert_ne!(report["namespaces"]["user"], own("user"));
}

fn open_to_all(folder: &std::path::Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o755)).expect("the directory is writable");
}

/// Configures a new user namespace that maps the container's IDs to host IDs starting at 100000,
/// and makes the bundle directory accessible to those IDs.
pub(crate) fn map_users(bundle: &mut Bundle) {
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    bundle.config["linux"]["uidMappings"] = json!([{"containerID": 0, "hostID": 100_000, "size": 65_536}]);
    bundle.config["linux"]["gidMappings"] = json!([{"containerID": 0, "hostID": 100_000, "size": 65_536}]);
    open_to_all(bundle.path());
}

/// Starts a container in a new user namespace. Also returns the namespace's path.
fn with_users(subject: &Subject) -> (Bundle, Container<'_>, String) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    map_users(&mut bundle);
    let container = subject.start(&bundle);
    let path = format!("/proc/{}/ns/user", container.state()["pid"]);
    (bundle, container, path)
}

fn a_user_namespace_is_joined_by_path(subject: &Subject) {
    let (_first, _container, path) = with_users(subject);
    let mut bundle = probe(&["namespaces"]);
    open_to_all(bundle.path());
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user", "path": path}));
    let theirs = std::fs::read_link(path).expect("the first container lives");
    assert_eq!(subject.report(&bundle)["namespaces"]["user"], json!(theirs));
}

fn the_last_free_process_is_usable_in_a_user_namespace(subject: &Subject) {
    let (_first, container, path) = with_users(subject);
    let _ = container.subject_cmd(["update", "--pids-limit", "2", &container.id]).ok();
    let cgroups = |pid: &str| container.exec(&["cat", &format!("/proc/{pid}/cgroup")]).expect_success().stdout;
    assert_eq!(cgroups("self"), cgroups("1"));
    let mut bundle = Bundle::new(&["probe", "true"]);
    open_to_all(bundle.path());
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user", "path": path}));
    bundle.config["linux"]["resources"]["pids"] = json!({"limit": 1});
    let _ = subject.run(&bundle).expect_success();
}

fn a_user_namespace_is_joined_beside_a_network_that_it_does_not_own(subject: &Subject) {
    let (_first, _container, path) = with_users(subject);
    let host = integration::Host::new("join");
    let mut bundle = probe(&["namespaces"]);
    open_to_all(bundle.path());
    bundle.config["linux"]["namespaces"] = json!([
        {"type": "pid"}, {"type": "mount"}, {"type": "ipc"}, {"type": "uts"},
        {"type": "user", "path": path}, {"type": "network", "path": host.netns_path()}
    ]);
    // Remove the sysfs mount, because it would fail: the container's user namespace does not own
    // the network namespace that it joins.
    bundle.config["mounts"].as_array_mut().expect("a list").retain(|mount| mount["type"] != "sysfs");
    let inode =
        std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(host.netns_path()).expect("the namespace is there"));
    assert_eq!(subject.report(&bundle)["namespaces"]["net"], json!(format!("net:[{inode}]")));
}

fn an_idmapped_bind_takes_the_map_of_a_joined_user_namespace(subject: &Subject) {
    let (_first, _container, path) = with_users(subject);
    let scratch = Scratch::new("idmap");
    std::fs::write(scratch.join("file"), "").expect("writable");
    let mut bundle = Bundle::new(&["stat", "-c", "%u", "/tmp/file"]);
    open_to_all(bundle.path());
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user", "path": path}));
    let options = ["bind", "idmap"];
    bundle.mount(json!({"destination": "/tmp", "type": "bind", "source": scratch.path(), "options": options}));
    assert_eq!(subject.run(&bundle).expect_success().stdout, "0\n");
}

fn bind_source_may_be_inside_an_earlier_mount_with_a_user_namespace(subject: &Subject) {
    let scratch = Scratch::new("bind");
    std::fs::create_dir(scratch.join("sub")).expect("writable");
    std::fs::write(scratch.join("sub/file"), "from the host").expect("writable");
    let mut bundle = Bundle::new(&["cat", "/home/file"]);
    map_users(&mut bundle);
    let source = bundle.rootfs().join("tmp/sub");
    bundle.mount(json!({"destination": "/tmp", "type": "bind", "source": scratch.path(), "options": ["bind"]}));
    bundle.mount(json!({"destination": "/home", "type": "bind", "source": source, "options": ["bind"]}));
    assert_eq!(subject.run(&bundle).expect_success().stdout, "from the host");
}

fn a_time_namespace_has_its_offsets(subject: &Subject) {
    let mut bundle = probe(&["clock", "namespaces"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "time"}));
    bundle.config["linux"]["timeOffsets"] =
        json!({"monotonic": {"secs": 1000, "nanosecs": 5}, "boottime": {"secs": 2000}});
    let report = subject.report(&bundle);
    let offsets =
        report["clock"]["offsets"].as_str().expect("offsets").split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(offsets, "monotonic 1000 5 boottime 2000 0");
    assert_ne!(report["namespaces"]["time"], own("time"));
}

fn namespaced_sysctls_are_set(subject: &Subject) {
    let mut bundle = Bundle::new(&["cat", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/kernel/shmmax"]);
    bundle.config["linux"]["sysctl"] = json!({"net.ipv4.ip_forward": "1", "kernel.shmmax": "65536"});
    assert_eq!(subject.run(&bundle).expect_success().stdout, "1\n65536\n");
}

fn a_host_sysctl_is_refused(subject: &Subject) {
    let before = std::fs::read_to_string("/proc/sys/vm/swappiness").expect("readable");
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"]["sysctl"] = json!({"vm.swappiness": "13"});
    let _ = subject.run(&bundle).expect_failure();
    assert_eq!(std::fs::read_to_string("/proc/sys/vm/swappiness").expect("readable"), before);
}

fn a_namespace_listed_twice_is_refused(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "pid"}));
    let _ = subject.run(&bundle).expect_failure();
}

fn pid_1_of_a_new_pid_namespace_is_the_program(subject: &Subject) {
    assert_eq!(subject.report(&probe(&["ids"]))["ids"]["pid"], 1);
}

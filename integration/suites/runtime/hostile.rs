//! Tests the runtime in hostile conditions: foreign cgroups and namespaces, leaked host
//! descriptors, and misbehaving hooks and terminals.

use crate::case::cases;
use crate::subject::{SOON, Subject};
use integration::bundle::Bundle;
use integration::{Cmd, Scratch, eventually, soon};
use serde_json::{Value, json};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

cases! { "hostile":
    create_rejects_an_occupied_cgroup_without_killing_its_processes ["runc": "1.1 only warns", "crun": "1.8 joins the cgroup"],
    a_process_without_capabilities_in_its_configuration_has_none ["crun": "1.8 does not clear the bounding set"],
    exec_process_file_defaults_to_the_containers_privileges ["runc": "1.1 reads an absent noNewPrivileges as false", "crun": "1.8 reads an absent noNewPrivileges as false"],
    preserved_descriptors_keep_their_numbers,
    a_created_container_holds_no_descriptor_of_the_host ["runc": "1.1 keeps its own file descriptors open", "crun": "1.8 keeps its own file descriptors open"],
    a_mount_inside_a_bind_stays_in_the_container ["runc": "has no mounts command", "crun": "1.8 has no mounts command"],
    a_cgroup2_mount_begins_at_the_containers_cgroup ["crun": "1.8 does not support hybrid cgroups"],
    standard_streams_belong_to_the_containers_user,
    a_sysctl_in_a_joined_namespace_of_the_host_is_refused,
    a_container_works_without_pivot_root,
    start_fails_if_init_dies_before_exec ["runc": "1.1 reports success", "crun": "1.8 reports success"],
    kill_without_a_pid_namespace_reaches_every_process ["runc": "1.1 kills only init", "crun": "1.8 kills only init"],
    kill_all_takes_every_signal ["runc": "1.1 does not recognize all signal names", "crun": "1.8 does not recognize all signal names"],
    a_fifo_is_a_fifo_in_a_user_namespace ["runc": "1.1 bind-mounts the host's file instead of creating a FIFO", "crun": "1.8 bind-mounts the host's file instead of creating a FIFO"],
    a_poststart_hook_may_use_the_container,
    hook_with_large_input_and_output_does_not_deadlock,
    run_exits_even_if_a_child_keeps_the_terminal_open ["runc": "1.1 waits for the child to close the terminal", "crun": "1.8 waits for the child to close the terminal"],
    unread_terminal_input_does_not_block_exit,
    closed_terminal_does_not_cause_busy_waiting ["runc": "1.1 stops relaying the terminal", "crun": "1.8 stops relaying the terminal"],
    orphans_of_a_foreground_container_are_reaped,
    a_user_namespace_clears_no_flag_of_a_submount ["crun": "1.8 does not bind the submount"],
    a_bind_source_in_the_rootfs_resolves_there ["runc": "1.1 does not find the source", "crun": "1.8 does not find the source"],
    a_link_leads_no_mount_onto_kernel_files ["runc": "1.1 allows mounts in /sys and /dev", "crun": "1.8 does not create the target of a link"],
}

/// An unrelated host process in its own cgroups. Both are removed on drop.
struct Foreign {
    child: Child,
    folders: Vec<PathBuf>,
}

impl Foreign {
    /// Starts the process and moves it into a new cgroup `name` in every hierarchy except cpuset.
    fn new(name: &str) -> Self {
        let child = Command::new("sleep").arg("1000").stdout(Stdio::null()).spawn().expect("sleep is there");
        let mut foreign = Self { child, folders: Vec::new() };
        let top = Path::new("/sys/fs/cgroup");
        let below = std::fs::read_dir(top).expect("cgroups are mounted").flatten().map(|entry| entry.path());
        let mut places: Vec<PathBuf> =
            below.chain([top.to_owned()]).filter_map(|path| path.canonicalize().ok()).collect();
        places.sort();
        places.dedup();
        // Recognize a cgroup directory by its file system type. Looking for a `cgroup.procs` file
        // would not be reliable, because an ordinary directory could contain one.
        let is_cgroup = |path: &Path| {
            nix::sys::statfs::statfs(path).is_ok_and(|found| {
                let kind = found.filesystem_type();
                kind == nix::sys::statfs::CGROUP_SUPER_MAGIC || kind == nix::sys::statfs::CGROUP2_SUPER_MAGIC
            })
        };
        // Select the root of each cgroup hierarchy: `/sys/fs/cgroup` itself on v2, or its
        // subdirectories on v1. Skip the v1 cpuset hierarchy, because a process cannot join a new
        // cpuset until CPUs are assigned to it.
        let is_hierarchy =
            |path: &PathBuf| is_cgroup(path) && (path == top || !is_cgroup(top)) && !path.ends_with("cpuset");
        for place in places.into_iter().filter(is_hierarchy) {
            let folder = place.join(name);
            std::fs::create_dir(&folder).expect("a new name");
            foreign.folders.push(folder.clone());
            std::fs::write(folder.join("cgroup.procs"), foreign.child.id().to_string()).expect("it can be entered");
        }
        foreign
    }

    fn lives(&mut self) -> bool {
        self.child.try_wait().expect("the child process exists").is_none()
            && self.folders.iter().all(|folder| folder.is_dir())
    }
}

impl Drop for Foreign {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        for folder in &self.folders {
            let _ = soon(SOON, || (std::fs::remove_dir(folder).is_ok() || !folder.exists()).then_some(()));
        }
    }
}

fn create_rejects_an_occupied_cgroup_without_killing_its_processes(subject: &Subject) {
    for own_pids in [true, false] {
        let mut bundle = Bundle::new(&["probe", "true"]);
        let name = format!("shoal-foreign-{}", bundle.id());
        let mut foreign = Foreign::new(&name);
        bundle.config["linux"]["cgroupsPath"] = format!("/{name}").into();
        if !own_pids {
            share_pids(&mut bundle);
        }
        bundle.write();
        let created = subject.cmd(["create", "--bundle"]).arg(bundle.path()).arg(bundle.id()).run();
        let lived = foreign.lives();
        // Clean up in case `create` wrongly succeeded.
        let _ = subject.cmd(["delete", "--force", bundle.id()]).run();
        let _ = created.expect_failure();
        assert!(lived, "killed by the refused create");
        assert!(foreign.lives(), "killed by delete");
        let _ = subject.cmd(["state", bundle.id()]).run().expect_failure();
    }
}

fn share_pids(bundle: &mut Bundle) {
    let namespaces = bundle.config["linux"]["namespaces"].as_array_mut().expect("a list");
    namespaces.retain(|namespace| namespace["type"] != "pid");
}

/// Adds a user namespace with an identity mapping. The container loses host privileges but can
/// still access root's files.
pub(crate) fn own_users(bundle: &mut Bundle) {
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "user"}));
    let map = json!([{"containerID": 0, "hostID": 0, "size": 65_536}]);
    bundle.config["linux"]["uidMappings"] = map.clone();
    bundle.config["linux"]["gidMappings"] = map;
}

fn grant(bundle: &mut Bundle, capability: &str) {
    for set in ["bounding", "effective", "permitted"] {
        bundle.config["process"]["capabilities"][set].as_array_mut().expect("a list").push(capability.into());
    }
}

fn a_process_without_capabilities_in_its_configuration_has_none(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "report", "status"]);
    bundle.config["process"].as_object_mut().expect("a map").remove("capabilities");
    let status = subject.report(&bundle)["status"].clone();
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(status[set], "0000000000000000", "{set}");
    }
}

fn exec_process_file_defaults_to_the_containers_privileges(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    let report = |file: Value| -> Value {
        let path = bundle.path().join("process.json");
        std::fs::write(&path, file.to_string()).expect("writable");
        let text = subject.cmd(["exec", "--process"]).arg(&path).arg(&container.id).ok();
        serde_json::from_str(&text).expect("a report")
    };
    let words = json!(["/bin/probe", "report", "status", "limits"]);
    let short = report(json!({"args": words, "cwd": "/"}));
    let init: Value = serde_json::from_str(&container.exec(&["probe", "report", "status"]).expect_success().stdout)
        .expect("a report");
    for member in ["CapPrm", "CapEff", "CapBnd", "NoNewPrivs"] {
        assert_eq!(short["status"][member], init["status"][member], "{member}");
    }
    assert_eq!(short["limits"]["RLIMIT_NOFILE"], json!({"soft": 1024, "hard": 1024}));
    let output = report(json!({"args": words, "cwd": "/", "noNewPrivileges": false, "capabilities": {}}));
    assert_eq!(
        (&output["status"]["NoNewPrivs"], &output["status"]["CapEff"]),
        (&json!("0"), &json!("0000000000000000"))
    );
}

fn preserved_descriptors_keep_their_numbers(subject: &Subject) {
    let bundle = Bundle::new(&["probe", "report", "fds"]);
    bundle.write();
    let line = subject.cmd(["run", "--preserve-fds", "2", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
    let report = Cmd::new("bash").args(["-c", &format!("exec 3</dev/zero 4</dev/full; exec {line}")]).ok();
    let seen: Value = serde_json::from_str(&report).expect("a report");
    assert_eq!((&seen["fds"]["3"], &seen["fds"]["4"]), (&json!("/dev/zero"), &json!("/dev/full")));
}

fn a_created_container_holds_no_descriptor_of_the_host(subject: &Subject) {
    for users in [false, true] {
        let mut bundle = Bundle::new(&["probe", "true"]);
        if users {
            own_users(&mut bundle);
        }
        let container = subject.create(&bundle);
        let folder = format!("/proc/{}/fd", container.state()["pid"]);
        let open: Vec<(u32, String)> = std::fs::read_dir(&folder)
            .expect("init lives")
            .flatten()
            .map(|entry| {
                let number = entry.file_name().to_string_lossy().parse().expect("a number");
                (number, std::fs::read_link(entry.path()).expect("the link is readable").to_string_lossy().into_owned())
            })
            .collect();
        let odd: Vec<_> = open.iter().filter(|(number, what)| *number > 2 && !what.starts_with("socket:")).collect();
        assert!(odd.is_empty(), "users {users}: {odd:?}");
    }
}

/// A temporary host directory that is mounted with shared propagation.
struct Shared(Scratch);

impl Shared {
    fn new() -> Self {
        let scratch = Scratch::new("shared");
        let _ = Cmd::new("mount").args(["-t", "tmpfs", "shoal-test"]).arg(scratch.path()).ok();
        let shared = Self(scratch);
        let _ = Cmd::new("mount").arg("--make-shared").arg(shared.0.path()).ok();
        std::fs::create_dir(shared.0.join("below")).expect("writable");
        shared
    }

    fn is_reached(&self) -> bool {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("procfs");
        mounts.lines().any(|line| line.contains(&self.0.join("below").display().to_string()))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let _ = Cmd::new("umount").arg(self.0.join("below")).attempt();
        let _ = Cmd::new("umount").arg(self.0.path()).attempt();
    }
}

fn a_mount_inside_a_bind_stays_in_the_container(subject: &Subject) {
    // With a user namespace, the runtime opens the source of a bind mount outside the container,
    // because the container's user may lack permission to open it. Test that code path.
    let shared = Shared::new();
    let mut bundle = Bundle::new(&["mount", "-t", "tmpfs", "inner", "/shared/below"]);
    own_users(&mut bundle);
    grant(&mut bundle, "CAP_SYS_ADMIN");
    bundle.mount(json!({"destination": "/shared", "type": "bind", "source": shared.0.path(), "options": ["rbind"]}));
    let _ = subject.run(&bundle).expect_success();
    assert!(!shared.is_reached(), "through a mount of the configuration");
    // Repeat with a mount that is added to a running container.
    let mut bundle = Bundle::new(&["probe", "pause"]);
    grant(&mut bundle, "CAP_SYS_ADMIN");
    let container = subject.start(&bundle);
    let list = json!([{"destination": "/shared", "type": "bind", "source": shared.0.path(), "options": ["rbind"]}]);
    let _ = container.subject_cmd(["mounts", "add", &container.id, "-"]).input(list.to_string()).ok();
    let _ = container.exec(&["mount", "-t", "tmpfs", "inner", "/shared/below"]).expect_success();
    assert!(!shared.is_reached(), "through a mount that was added");
    // Check that mounts made in the container do propagate to the host if the bind mount has the
    // option `rshared`.
    let list =
        json!([{"destination": "/asked", "type": "bind", "source": shared.0.path(), "options": ["rbind", "rshared"]}]);
    let _ = container.subject_cmd(["mounts", "add", &container.id, "-"]).input(list.to_string()).ok();
    let _ = container.exec(&["mount", "-t", "tmpfs", "inner", "/asked/below"]).expect_success();
    assert!(shared.is_reached(), "rshared was asked for");
}

fn a_cgroup2_mount_begins_at_the_containers_cgroup(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "report", "mounts"]);
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list").push(json!({"type": "cgroup"}));
    bundle.mount(json!({"destination": "/sys/fs/cgroup", "type": "cgroup2", "source": "cgroup", "options": ["ro"]}));
    let report = subject.report(&bundle);
    let mounts: Vec<&Value> = report["mounts"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|mount| mount["destination"].as_str().is_some_and(|path| path.starts_with("/sys/fs/cgroup")))
        .collect();
    assert_eq!(mounts.len(), 1, "{mounts:?}");
    assert_eq!((&mounts[0]["type"], &mounts[0]["root"]), (&json!("cgroup2"), &json!("/")), "{mounts:?}");
}

fn standard_streams_belong_to_the_containers_user(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "echo out > /dev/stdout; echo err > /dev/stderr"]);
    bundle.config["process"]["user"] = json!({"uid": 1000, "gid": 1000});
    let outcome = subject.run(&bundle).expect_success();
    assert_eq!((outcome.stdout.as_str(), outcome.stderr.as_str()), ("out\n", "err\n"));
    // If the container's stdio is a host device such as `/dev/null`, the runtime must not chown
    // that device to the container's user.
    let owner = |path: &str| std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(path).expect("a device"));
    let line = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).line();
    let _ = Cmd::new("sh").args(["-c", &format!("{line} < /dev/null > /dev/null 2> /dev/null")]).run().expect_success();
    assert_eq!(owner("/dev/null"), 0);
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    let text = container
        .subject_cmd(["exec", "--user", "1000:1000", &container.id, "sh", "-c", "echo out > /dev/stdout"])
        .ok();
    assert_eq!(text, "out\n");
}

fn a_sysctl_in_a_joined_namespace_of_the_host_is_refused(subject: &Subject) {
    let path = "/proc/sys/net/core/somaxconn";
    let before = std::fs::read_to_string(path).expect("procfs");
    let other = if before.trim() == "4097" { "4098" } else { "4097" };
    let mut bundle = Bundle::new(&["probe", "true"]);
    for namespace in bundle.config["linux"]["namespaces"].as_array_mut().expect("a list") {
        if namespace["type"] == "network" {
            namespace["path"] = format!("/proc/{}/ns/net", std::process::id()).into();
        }
    }
    bundle.config["linux"]["sysctl"] = json!({"net.core.somaxconn": other});
    let outcome = subject.run(&bundle);
    let after = std::fs::read_to_string(path).expect("procfs");
    // Restore the host's sysctl value before asserting, so that a failing test does not leave the
    // host modified.
    std::fs::write(path, &before).expect("root writes sysctls");
    assert_eq!(before, after);
    let _ = outcome.expect_failure();
}

fn a_container_works_without_pivot_root(subject: &Subject) {
    let works = Bundle::new(&["sh", "-c", "test -e /proc/self/status && test -d /sys/class && touch /tmp/x && pwd"]);
    works.write();
    let outcome = subject.cmd(["run", "--no-pivot", "--bundle"]).arg(works.path()).arg(works.id()).run();
    let _ = subject.cmd(["delete", "--force", works.id()]).run();
    assert_eq!(outcome.expect_success().stdout, "/\n");
}

fn start_fails_if_init_dies_before_exec(subject: &Subject) {
    let mut bundle = Bundle::new(&["touch", "/tmp/ran"]);
    // Run the container in the host's PID namespace, so that the hook can kill the container's init
    // process. In a PID namespace of its own, init would be PID 1 and immune to the hook's signal.
    share_pids(&mut bundle);
    let hook = bundle.rootfs().join("bin/hook");
    std::fs::write(&hook, "#!/bin/sh\nkill -KILL $PPID\n").expect("writable");
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).expect("the test has permission");
    bundle.config["hooks"] = json!({"startContainer": [{"path": "/bin/hook", "env": ["PATH=/bin"]}]});
    let container = subject.create(&bundle);
    let _ = container.cmd("start").run().expect_failure();
    assert!(!bundle.rootfs().join("tmp/ran").exists());
}

/// Waits for the container to write a number to `/tmp/NAME` and returns it.
fn number(bundle: &Bundle, name: &str) -> u32 {
    let path = bundle.rootfs().join("tmp").join(name);
    eventually("a number was written", SOON, || std::fs::read_to_string(&path).ok()?.trim().parse().ok())
}

fn is_gone(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |stat| stat.contains(") Z "))
}

fn kill_without_a_pid_namespace_reaches_every_process(subject: &Subject) {
    for frozen in [false, true] {
        let mut bundle = Bundle::new(&["sh", "-c", "setsid sleep 1000 & echo $! > /tmp/second; wait"]);
        share_pids(&mut bundle);
        let container = subject.start(&bundle);
        let second = number(&bundle, "second");
        if frozen {
            let _ = container.cmd("pause").ok();
        }
        let _ = container.cmd("kill").arg("KILL").ok();
        eventually("the second process is dead", SOON, || is_gone(second).then_some(()));
        container.await_status("stopped");
    }
    // Check that SIGKILL stops a container with its own PID namespace even while the container is
    // paused.
    let bundle = Bundle::new(&["probe", "pause"]);
    let container = subject.start(&bundle);
    let _ = container.cmd("pause").ok();
    let _ = container.cmd("kill").arg("KILL").ok();
    container.await_status("stopped");
}

fn kill_all_takes_every_signal(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "setsid sleep 1000 & echo $! > /tmp/second; wait"]);
    share_pids(&mut bundle);
    let container = subject.start(&bundle);
    let second = number(&bundle, "second");
    let _ = container.subject_cmd(["kill", "--all", &container.id, "0"]).ok();
    assert_eq!(container.status(), "running");
    let _ = container.subject_cmd(["kill", "--all", &container.id, "RTMIN+3"]).ok();
    eventually("the second process is dead", SOON, || is_gone(second).then_some(()));
    container.await_status("stopped");
}

fn a_fifo_is_a_fifo_in_a_user_namespace(subject: &Subject) {
    let host = Scratch::new("fifo");
    let path = host.join("node");
    std::fs::write(&path, "the host's").expect("writable");
    let mut bundle = Bundle::new(&["sh", "-c", &format!("test -p {} && echo fifo", path.display())]);
    own_users(&mut bundle);
    bundle.config["linux"]["devices"] = json!([{"path": path, "type": "p", "fileMode": 0o666}]);
    assert_eq!(subject.run(&bundle).expect_success().stdout, "fifo\n");
    // If a configured device's path is a regular file on the host, the runtime must not bind-mount
    // that file into the container as the device.
    let mut bundle = Bundle::new(&["cat", &path.display().to_string()]);
    own_users(&mut bundle);
    bundle.config["linux"]["devices"] = json!([{"path": path, "type": "c", "major": 0, "minor": 0}]);
    let outcome = subject.run(&bundle).expect_failure();
    assert!(!outcome.stdout.contains("the host's"), "{}", outcome.stdout);
}

fn script(bundle: &Bundle, name: &str, text: &str) -> PathBuf {
    let path = bundle.path().join(name);
    std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writable");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the test has permission");
    path
}

fn a_poststart_hook_may_use_the_container(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    let exec = subject.cmd(["exec", bundle.id(), "/bin/echo", "from inside"]).line();
    let log = bundle.path().join("log");
    let path = script(&bundle, "use", &format!("{exec} > {} 2>&1", log.display()));
    bundle.config["hooks"] = json!({"poststart": [{"path": path, "timeout": 15}]});
    let container = subject.start(&bundle);
    assert_eq!(std::fs::read_to_string(&log).expect("the hook ran"), "from inside\n");
    assert_eq!(container.status(), "running");
    drop(container);
    // Check that a poststart hook can also `exec` into a container that was started by a foreground
    // `run`.
    std::fs::remove_file(&log).expect("the path exists");
    let exec = subject.cmd(["exec", bundle.id(), "/bin/sh", "-c", "'echo from inside; touch /used'"]).line();
    let path = script(&bundle, "use-too", &format!("{exec} > {} 2>&1", log.display()));
    bundle.config["hooks"]["poststart"][0]["path"] = json!(path);
    bundle.config["process"]["args"] = json!(["sh", "-c", "until [ -e /used ]; do sleep 0.05; done"]);
    let _ = subject.run(&bundle).expect_success();
    assert_eq!(std::fs::read_to_string(&log).expect("the hook ran"), "from inside\n");
}

fn hook_with_large_input_and_output_does_not_deadlock(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    let path = script(&bundle, "talk", "head -c 1000000 /dev/zero | tr '\\0' x >&2");
    bundle.config["annotations"] = json!({"long": "y".repeat(200_000)});
    bundle.config["hooks"] = json!({"createRuntime": [{"path": path}]});
    bundle.write();
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).deadline(SOON);
    let outcome = std::panic::catch_unwind(|| run.run());
    let _ = subject.cmd(["delete", "--force", bundle.id()]).run();
    let _ = outcome.expect("the command exits in time").expect_success();
}

/// Runs a container in the foreground with a terminal, `input` on stdin and a timeout of [`SOON`].
fn in_terminal(subject: &Subject, bundle: &mut Bundle, input: Vec<u8>) -> integration::Outcome {
    bundle.config["process"]["terminal"] = true.into();
    bundle.write();
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id()).input(input).deadline(SOON);
    let outcome = std::panic::catch_unwind(|| run.run());
    let _ = subject.cmd(["delete", "--force", bundle.id()]).run();
    outcome.expect("the command exits in time")
}

fn run_exits_even_if_a_child_keeps_the_terminal_open(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "trap '' HUP; sleep 1000 & echo all that was said; exit 7"]);
    share_pids(&mut bundle);
    let outcome = in_terminal(subject, &mut bundle, Vec::new()).expect_code(7);
    assert!(outcome.stdout.contains("all that was said"), "{:?}", outcome.stdout);
    // Check that 3,000 lines of terminal output arrive complete.
    let mut bundle = Bundle::new(&["sh", "-c", "i=0; while [ $i -lt 3000 ]; do echo line $i; i=$((i+1)); done"]);
    let outcome = in_terminal(subject, &mut bundle, Vec::new()).expect_success();
    assert_eq!((outcome.stdout.lines().count(), outcome.stdout.trim_end().ends_with("line 2999")), (3000, true));
}

fn unread_terminal_input_does_not_block_exit(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "stty raw -echo; sleep 1; exit 9"]);
    let _ = in_terminal(subject, &mut bundle, vec![b'x'; 1 << 20]).expect_code(9);
    // Check that 100,000 bytes of input arrive complete. The terminal is put in raw mode, because
    // canonical mode limits the length of a line.
    let script = "stty raw -echo; touch /tmp/raw; head -c 100000 | wc -c > /tmp/count";
    let mut bundle = Bundle::new(&["sh", "-c", script]);
    bundle.config["process"]["terminal"] = true.into();
    bundle.write();
    let run = subject.cmd(["run", "--bundle"]).arg(bundle.path()).arg(bundle.id());
    let mut child = run.command().stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("the runtime starts");
    let mut input = child.stdin.take().expect("stdin is piped");
    let raw = bundle.rootfs().join("tmp/raw");
    let id = bundle.id().to_owned();
    eventually("the terminal is raw", SOON, || raw.exists().then_some(()));
    let typist = std::thread::spawn(move || std::io::Write::write_all(&mut input, &vec![b'x'; 100_000]));
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        eventually("all was read", SOON, || child.try_wait().expect("the child process exists"))
    }));
    let _ = subject.cmd(["delete", "--force", &id]).run();
    let _ = child.wait();
    let _ = typist.join().expect("the writer does not panic");
    assert!(ended.expect("the command exits in time").success());
    assert_eq!(number(&bundle, "count"), 100_000);
}

fn closed_terminal_does_not_cause_busy_waiting(subject: &Subject) {
    let mut bundle = Bundle::new(&["sh", "-c", "exec <&- >&- 2>&- sleep 2"]);
    bundle.config["process"]["terminal"] = true.into();
    bundle.write();
    let mut child = subject
        .cmd(["run", "--bundle"])
        .arg(bundle.path())
        .arg(bundle.id())
        .command()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("the runtime starts");
    let mut ticks = 0;
    let ended = eventually("the run ends", SOON, || {
        let ended = child.try_wait().expect("the child process exists");
        if ended.is_none() {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
            let fields: Vec<u64> = stat
                .rsplit_once(')')
                .map_or("", |(_, rest)| rest)
                .split_ascii_whitespace()
                .map(|field| field.parse().unwrap_or(0))
                .collect();
            ticks = fields.get(11..13).map_or(ticks, |used| used.iter().sum());
        }
        ended
    });
    assert!(ended.success(), "{ended}");
    // The runtime must not busy-wait: allow less than 0.5 s of CPU time (50 clock ticks of 10 ms).
    assert!(ticks < 50, "{ticks} ticks of CPU for waiting");
}

fn orphans_of_a_foreground_container_are_reaped(subject: &Subject) {
    let script = "sh -c 'sleep 0.1 & echo $! > /tmp/orphan'; exec sleep 1000";
    let mut bundle = Bundle::new(&["sh", "-c", script]);
    share_pids(&mut bundle);
    bundle.write();
    let mut child = subject
        .cmd(["run", "--bundle"])
        .arg(bundle.path())
        .arg(bundle.id())
        .command()
        .stdin(Stdio::null())
        .spawn()
        .expect("the runtime starts");
    let orphan = number(&bundle, "orphan");
    let gone = std::panic::catch_unwind(|| {
        eventually("the orphan is collected", SOON, || (!Path::new(&format!("/proc/{orphan}")).exists()).then_some(()));
    });
    let _ = subject.cmd(["delete", "--force", bundle.id()]).run();
    let _ = child.wait();
    gone.expect("no dead process is left");
}

fn a_link_leads_no_mount_onto_kernel_files(subject: &Subject) {
    let run = |target: &str| {
        let mut bundle = Bundle::new(&["probe", "true"]);
        symlink(target, bundle.rootfs().join("link")).expect("the path is unused");
        bundle.mount(json!({"destination": "/link", "type": "tmpfs", "source": "marker"}));
        subject.run(&bundle)
    };
    for target in ["/tmp", "missing/folder", "/dev/shm"] {
        let _ = run(target).expect_success();
    }
    for target in ["tmp/../sys/kernel", "/dev/pts", "/"] {
        let error = run(target).expect_failure().stderr;
        assert!(error.contains("a symbolic link leads"), "{target}: {error}");
    }
}

fn a_bind_source_in_the_rootfs_resolves_there(subject: &Subject) {
    for users in [false, true] {
        let mut bundle = Bundle::new(&["cat", "/seen"]);
        if users {
            own_users(&mut bundle);
        }
        let source = bundle.rootfs().join("link");
        std::fs::write(bundle.rootfs().join("shoal-marker"), "inside").expect("writable");
        symlink("/shoal-marker", &source).expect("the path is unused");
        bundle.mount(json!({"destination": "/seen", "type": "bind", "source": source, "options": ["bind"]}));
        assert_eq!(subject.run(&bundle).expect_success().stdout, "inside");
    }
}

fn a_user_namespace_clears_no_flag_of_a_submount(subject: &Subject) {
    let shared = Shared::new();
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "nosuid", "marker"]).arg(shared.0.join("below")).ok();
    let run = |option: &str| {
        let mut bundle = Bundle::new(&["probe", "true"]);
        own_users(&mut bundle);
        let source = shared.0.path();
        bundle.mount(json!({"destination": "/shared", "type": "bind", "source": source, "options": ["rbind", option]}));
        subject.run(&bundle)
    };
    let _ = run("rrw").expect_success();
    let error = run("rsuid").expect_failure().stderr;
    assert!(error.contains("/shared") && error.contains("operation not permitted"), "{error}");
    assert!(shared.is_reached(), "the host has lost its mount");
}

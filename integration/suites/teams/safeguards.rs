//! The limits that nodes put on the running containers of a project.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Host, binaries, eventually};
use std::fs;
use std::path::{Path, PathBuf};

const CONFINED: &str = "--network none --stop-grace-period 0s --container-label shoal.project=test";

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

#[test]
fn overlapping_runs_stay_within_the_quota() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    shoal(node, "project create test --replicas 2");
    let flags = format!("--name test_job --overlap allow {CONFINED} {IMAGE} sleep 600");
    node.shoal(["job", "create", "--schedule", "@every 1s"]).args(flags.split(' ')).ok();
    let running = || shoal(node, "ps -q").lines().count();
    eventually("two runs overlap, and the next one waits", PATIENCE, || {
        assert!(running() <= 2);
        (shoal(node, "job history test_job").contains("queued") && running() == 2).then_some(())
    });
    shoal(node, "project update test --replicas 3");
    eventually("a third run starts", PATIENCE, || (running() == 3).then_some(()))
}

/// Creates a service at `member`, and returns its container on `host`.
fn replica(member: &Node, host: &Node, name: &str, flags: &str) -> String {
    let confined = CONFINED.replace("test", name.split_once('_').unwrap().0);
    shoal(member, &format!("service create -d --name {name} {flags} {confined} {IMAGE} sleep 600"));
    eventually("the replica runs", PATIENCE, || {
        shoal(host, &format!("ps -q --filter name={name}")).lines().next().map(str::to_owned)
    })
}

/// Returns whether a process of the container can gain privileges, and whether it has `NET_RAW`.
fn privileges(node: &Node, container: &str, process: &str) -> [bool; 2] {
    let status = shoal(node, &format!("exec {container} cat /proc/{process}/status"));
    let number = |key: &str| {
        u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix(key)).unwrap().trim(), 16).unwrap()
    };
    [number("NoNewPrivs:") == 0, number("CapBnd:") & (1 << 13) != 0]
}

/// Returns the directory of the container's parent cgroup that limits its processes.
fn parent_cgroup(node: &Node, container: &str) -> PathBuf {
    let pid = node.shoal(["inspect", "--format", "{{.State.Pid}}", container]).ok();
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", pid.trim())).unwrap();
    let own = groups.lines().find(|line| line.contains(container)).unwrap().split_once(":/").unwrap().1;
    let mount = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].into_iter().map(Path::new).find(|path| path.is_dir());
    mount.unwrap().join(own).parent().unwrap().to_owned()
}

#[test]
fn a_worker_applies_the_safeguards_and_limits_of_a_project() {
    let mut mesh = Mesh::with(&[&[]]);
    shoal(&mesh.nodes[0], "project create test --memory 32m");
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    worker.load_image();
    let flags = "--global --reserve-memory 8m";
    let strict = replica(member, worker, "test_strict", flags);
    for process in ["1", "self"] {
        assert_eq!(privileges(worker, &strict, process), [false, false], "process {process}");
    }
    let parent = parent_cgroup(worker, &strict);
    let processes = || fs::read_to_string(parent.join("pids.max")).unwrap();
    assert_eq!(processes(), "8192\n");
    let can_use = |size: &str| {
        let script = format!("dd if=/dev/zero of=/dev/null bs={size} count=1 && echo marker");
        worker.shoal(["exec", strict.as_str(), "sh", "-c", script.as_str()]).run().stdout.contains("marker")
    };
    assert!(can_use("1M") && !can_use("64M"));

    let raw = format!(
        "service create -d --name test_raw --replicas 0 --reserve-memory 8m --cap-add NET_RAW {CONFINED} {IMAGE}"
    );
    assert!(member.shoal(raw.split(' ')).run().expect_failure().stderr.contains("no-raw-sockets"));
    shoal(
        member,
        "project update test --memory 256m --processes 100 --relax no-new-privileges,no-raw-sockets,user-namespace",
    );
    eventually("the limits follow", PATIENCE, || (processes() == "100\n" && can_use("64M")).then_some(()));
    shoal(member, &raw);
    let relaxed = replica(member, worker, "test_relaxed", flags);
    assert_eq!(privileges(worker, &relaxed, "1"), [true, true]);
    assert!(root_id(worker, &strict) > 0 && root_id(worker, &relaxed) == 0);
    assert_eq!(parent_cgroup(worker, &relaxed), parent);

    shoal(member, "service rm test_strict test_relaxed test_raw");
    eventually("the parent cgroup is removed", PATIENCE, || (!parent.exists()).then_some(()));
}

/// `suites/vm.rs` runs this test on cgroup v2 too.
#[test]
fn a_project_pays_for_its_scrapers() {
    let host = Host::new("node");
    fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = \"1s\"\n").unwrap();
    let mesh = Mesh::of(vec![(host, &[][..])]);
    let node = &mesh.nodes[0];
    shoal(node, "project create test --memory 12m");
    let labels = "--container-label prometheus.io/scrape=true --container-label prometheus.io/port=80";
    let container = replica(node, node, "test_web", &format!("--reserve-memory 8m {labels}"));
    let parent = parent_cgroup(node, &container);
    let sh = |script: &str| node.shoal(["exec", container.as_str(), "sh", "-c", script]).ok();
    let await_answer = |query: &str, text: &str| {
        eventually(query, PATIENCE, || node.shoal(["query", query]).ok().find(text));
    };
    sh(r#"mkdir /w; echo 'small{job="prod_web",__mesh__="1"} 1' >/w/metrics; httpd -h /w"#);
    await_answer(r#"small{job="test_web"}"#, "prod_web");
    sh(r#"seq 9000 | sed 's/.*/large{n="&",a="a",b="b",c="c",d="d",e="e"} 1/' >/w/new; mv /w/new /w/metrics"#);
    await_answer("last_over_time(scrape_error[1m])", "lack of memory");
    shoal(node, "project update test --memory 128m");
    await_answer("count(large)", "9000");
    let files = Cmd::new("ls").arg(node.host.root().join("data/observe/metrics")).ok();
    assert!(
        files.contains("project.") && !files.contains(&format!("scraped-{container}")),
        "the project has its own files: {files}"
    );
    shoal(node, "system compact");
    await_answer(r#"count(last_over_time(small{shoal_project_id!=""}[10m])) * 4711"#, "4711");
    shoal(node, "service rm test_web");
    eventually("the parent cgroup is removed", PATIENCE, || (!parent.exists()).then_some(()));
}

#[test]
fn a_rule_goes_on_without_a_project_that_has_too_many_series() {
    let mesh = Mesh::with(&[&[], &[]]);
    let node = &mesh.nodes[0];
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let line = |labels: &str| format!("m{{{labels}}} 1 {now}\n");
    let padding = "x".repeat(60_000);
    let loud = |number| line(&format!(r#"shoal_project_id="loud",n="{number}",padding="{padding}""#));
    let query = "count by (shoal_project_id) (last_over_time(m[1h]))";
    // Only the labels of both nodes together exceed the memory of a query.
    for (member, count) in mesh.nodes.iter().zip([1200, 200]) {
        let file = member.host.root().join("samples");
        fs::write(&file, (0..count).map(loud).collect::<String>() + &line(r#"shoal_project_id="quiet""#)).unwrap();
        // The import needs seconds of CPU time, which it shares with the nodes of other tests.
        let _ = member.shoal(["system", "import-metrics"]).arg(file).deadline(4 * PATIENCE).ok();
    }
    let refusal = node.shoal(["query", query]).run().stderr;
    assert!(refusal.contains("would load more than"), "{refusal}");
    let _ = node.shoal(["alert", "rules", "add", "Any", "--interval", "5s", "--expr", query]).ok();
    eventually("the other project's alert fires", PATIENCE, || shoal(node, "alert ls").find("quiet"));
    eventually("the rule reports the project", PATIENCE, || {
        let listed = node.shoal(["alert", "rules", "ls"]).run();
        (listed.stdout + &listed.stderr).find(r#"shoal_project_id!~"loud""#)
    });
}

#[test]
fn only_the_killed_replica_of_a_full_project_is_out_of_memory() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    shoal(node, "project create test --memory 32m");
    let [modest, greedy] =
        ["test_modest", "test_greedy"].map(|name| replica(node, node, name, "--reserve-memory 8m --limit-memory 200m"));
    let _ = node.shoal(format!("exec {greedy} dd if=/dev/zero of=/dev/null bs=64M count=1").split(' ')).run();
    let is_killed = |id: &str| node.shoal(["inspect", "--format", "{{.State.OOMKilled}}", id]).ok().trim() == "true";
    eventually("the kill is noticed", PATIENCE, || is_killed(&greedy).then_some(()));
    assert!(!is_killed(&modest));
    let await_hint = |service: &str, hint: &str| {
        eventually(hint, PATIENCE, || node.shoal(["service", "explain", service]).run().stdout.find(hint));
    };
    await_hint("test_greedy", "shoal project update --memory SIZE test");
    shoal(node, "project update test --memory 8m");
    await_hint("test_modest", "have an operator raise the quota");
    shoal(node, "project update test --memory none");
    shoal(node, &format!("service create -d --name test_unpushed {CONFINED} localhost:1/test/none"));
    await_hint("test_unpushed", "shoal push");
}

#[test]
fn a_node_that_a_shell_starts_has_descriptors_for_all_projects() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    node.terminate();
    let limited = node.host.cmd("prlimit").arg("--nofile=1024:8192").arg(binaries::shoal());
    let _ = limited.args(["mesh", "up", "--detach"]).ok();
    let limit =
        Cmd::new("prlimit").args(["--nofile", "--noheadings", "--output=SOFT"]).arg(format!("--pid={}", node.agent()));
    assert_eq!(limit.ok().trim(), "8192");
}

/// Returns the host's id for the container's root.
fn root_id(node: &Node, container: &str) -> u32 {
    shoal(node, &format!("exec {container} cat /proc/1/uid_map")).split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn each_project_has_its_own_ids_and_volumes_keep_their_owners() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    shoal(node, "project create test");
    shoal(node, "project create other");
    let as_host_root = |script: &str| {
        node.shoal(["run", "--rm", "--network", "none", "-v", "test_data:/data", IMAGE, "sh", "-c", script]).ok()
    };
    let first = replica(node, node, "test_first", "--mount type=volume,src=test_data,dst=/data");
    let second = replica(node, node, "test_second", "--sysctl net.core.somaxconn=999");
    let other = replica(node, node, "other_web", "--replicas 1");
    let [own, same, foreign] = [&first, &second, &other].map(|container| root_id(node, container));
    assert!(own > 0 && own == same && foreign > 0 && own.abs_diff(foreign) >= 65_536, "{own} {same} {foreign}");

    // The kernel charges inotify instances to the namespace's owner (`NS_GET_OWNER_UID`).
    let script =
        "import fcntl, struct, sys; print(*struct.unpack('I', fcntl.ioctl(open(sys.argv[1]), 0xb704, bytes(4))))";
    let pid = node.shoal(["inspect", "--format", "{{.State.Pid}}", first.as_str()]).ok();
    let owner = Cmd::new("python3").args(["-c", script]).arg(format!("/proc/{}/ns/user", pid.trim())).ok();
    assert_eq!(owner.trim().parse::<u32>().unwrap(), own);

    as_host_root("echo marker >/data/old; chmod 600 /data/old; chown -R 70:70 /data");
    shoal(node, &format!("exec -u 70:70 {first} cp /data/old /data/new"));
    assert_eq!(as_host_root("stat -c %u:%g /data/old /data/new; cat /data/new").trim(), "70:70\n70:70\nmarker");

    assert_eq!(shoal(node, &format!("exec {second} cat /proc/sys/net/core/somaxconn")).trim(), "999");
    let mounts = shoal(node, &format!("exec {second} cat /proc/mounts"));
    assert!(mounts.contains("ptmxmode=666,max=128"), "{mounts}");
    let interfaces = shoal(node, &format!("exec {second} cat /proc/net/dev"));
    let shown = shoal(node, &format!("exec {second} find /sys/class/net -type l"));
    assert_eq!(shown.lines().count(), interfaces.matches(':').count(), "{shown}");

    let refusal = node.shoal("project update test --relax no-raw-sockets".split(' ')).run().stderr;
    assert!(refusal.contains("--relax no-raw-sockets,user-namespace"), "{refusal}");
}

/// Makes each write to a file fail, until it is dropped.
struct Unwritable(PathBuf);

impl Unwritable {
    fn new(file: PathBuf) -> Self {
        let _ = Cmd::new("mount").args(["--bind", "/dev/full"]).arg(&file).ok();
        Self(file)
    }
}

impl Drop for Unwritable {
    fn drop(&mut self) {
        let _ = Cmd::new("umount").arg("--lazy").arg(&self.0).attempt();
    }
}

/// `suites/vm.rs` runs this test on cgroup v2 too.
#[test]
fn a_node_limits_a_project_or_says_what_it_lacks() {
    // Under another name, the runtime counts as one without id-mapped mounts.
    let host = Host::new("node");
    let runtime = host.root().join("other-runtime");
    std::os::unix::fs::symlink(binaries::folder().join("shoal-runtime"), &runtime).unwrap();
    let host = host.with_env("SHOAL_RUNTIME", runtime);
    let flags: &[&str] = &[];
    let mesh = Mesh::of(vec![(host, flags)]);
    let node = &mesh.nodes[0];
    let await_conditions = |wanted: [bool; 2]| {
        eventually(&format!("the conditions are {wanted:?}"), PATIENCE, || {
            let report = node.shoal(["mesh", "doctor"]).run().stdout;
            let found = ["project-limits-failing", "user-namespace-missing"].map(|kind| report.contains(kind));
            (found == wanted).then_some(())
        });
    };
    shoal(node, "project create test --memory 32m");
    let container = replica(node, node, "test_web", "--reserve-memory 8m");
    let parent = parent_cgroup(node, &container);
    assert_eq!(fs::read_to_string(parent.join("pids.max")).unwrap(), "8192\n");
    for (size, fits) in [("1M", true), ("64M", false)] {
        let line = format!("exec {container} dd if=/dev/zero of=/dev/null bs={size} count=1");
        assert_eq!(node.shoal(line.split(' ')).run().status.success(), fits, "{size}");
    }

    let fault = Unwritable::new(parent.join("pids.max"));
    await_conditions([true, true]);
    drop(fault);
    shoal(node, "service rm test_web");
    await_conditions([false, false]);
    eventually("the parent cgroup is removed", PATIENCE, || (!parent.exists()).then_some(()));
}

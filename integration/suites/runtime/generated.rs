//! Differential testing: runs random container configurations with shoal and with other OCI
//! runtimes, and compares the environment that the `probe` test program observes inside the
//! container.
//!
//! Usage: `--generated COUNT [--seed S] [--user UID] [--peer PATH]…`, or
//! `cargo xtask soak configs`. Each difference is printed with both values, how often it occurred,
//! and the configuration changes that were present every time.

use crate::namespaces::map_users;
use crate::subject::Subject;
use integration::bundle::Bundle;
use integration::{Cmd, Scratch};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The container environment as reported by the `probe` test program, flattened into a map from
/// JSON path to value.
type Seen = BTreeMap<String, String>;

/// A named modification of a bundle.
type Change = (&'static str, fn(&mut Bundle, &Scratch));

const CHANGES: &[Change] = &[
    ("user", |bundle, _| process(bundle, "user", json!({"uid": 1000, "gid": 1000, "additionalGids": [5, 2000]}))),
    ("umask", |bundle, _| process(bundle, "user", json!({"uid": 0, "gid": 0, "umask": 23}))),
    ("unknown user", |bundle, _| process(bundle, "user", json!({"uid": 4242, "gid": 4242}))),
    ("home", |bundle, _| process(bundle, "env", json!(["PATH=/bin", "HOME=/tmp", "A=1", "A=2", "EMPTY="]))),
    ("no path", |bundle, _| {
        process(bundle, "env", json!(["X=y"]));
        bundle.config["process"]["args"][0] = json!("/bin/probe");
    }),
    ("cwd", |bundle, _| process(bundle, "cwd", json!("/var/made/here"))),
    ("new privileges", |bundle, _| process(bundle, "noNewPrivileges", json!(false))),
    ("capabilities", |bundle, _| {
        let some = json!(["CAP_NET_RAW", "CAP_SETUID", "CAP_SYS_CHROOT"]);
        let sets = ["bounding", "effective", "permitted", "inheritable", "ambient"];
        process(bundle, "capabilities", sets.map(|set| (set.to_owned(), some.clone())).into_iter().collect());
    }),
    ("empty capabilities", |bundle, _| process(bundle, "capabilities", json!({}))),
    ("bounding only", |bundle, _| process(bundle, "capabilities", json!({"bounding": ["CAP_CHOWN", "CAP_KILL"]}))),
    ("rlimits", |bundle, _| {
        let limit = |kind: &str, soft: u64, hard: u64| json!({"type": kind, "soft": soft, "hard": hard});
        let limits =
            [limit("RLIMIT_CORE", 0, 0), limit("RLIMIT_NPROC", 512, 1024), limit("RLIMIT_STACK", 1 << 23, u64::MAX)];
        process(bundle, "rlimits", json!(limits));
    }),
    ("no rlimits", |bundle, _| process(bundle, "rlimits", json!([]))),
    ("oom score", |bundle, _| process(bundle, "oomScoreAdj", json!(500))),
    ("io priority", |bundle, _| process(bundle, "ioPriority", json!({"class": "IOPRIO_CLASS_BE", "priority": 6}))),
    ("scheduler", |bundle, _| process(bundle, "scheduler", json!({"policy": "SCHED_BATCH", "nice": 5}))),
    ("no hostname", |bundle, _| drop(bundle.config.as_object_mut().and_then(|config| config.remove("hostname")))),
    ("domain name", |bundle, _| bundle.config["domainname"] = json!("example.org")),
    ("cgroup namespace", |bundle, _| namespaces(bundle).push(json!({"type": "cgroup"}))),
    ("user namespace", |bundle, _| map_users(bundle)),
    ("time namespace", |bundle, _| {
        namespaces(bundle).push(json!({"type": "time"}));
        bundle.config["linux"]["timeOffsets"] = json!({"monotonic": {"secs": 100}});
    }),
    ("host's network", |bundle, _| namespaces(bundle).retain(|one| one["type"] != "network")),
    ("host's ipc", |bundle, _| namespaces(bundle).retain(|one| one["type"] != "ipc")),
    ("host's pids", |bundle, _| namespaces(bundle).retain(|one| one["type"] != "pid")),
    ("shared root", |bundle, _| linux(bundle, "rootfsPropagation", json!("shared"))),
    ("slave root", |bundle, _| linux(bundle, "rootfsPropagation", json!("rslave"))),
    ("private root", |bundle, _| linux(bundle, "rootfsPropagation", json!("private"))),
    ("read-only root", |bundle, _| bundle.config["root"]["readonly"] = json!(true)),
    ("nothing masked", |bundle, _| {
        linux(bundle, "maskedPaths", json!([]));
        linux(bundle, "readonlyPaths", json!([]));
    }),
    ("masked folder", |bundle, _| linux(bundle, "maskedPaths", json!(["/sys/class", "/proc/version", "/missing"]))),
    ("read-only file", |bundle, _| linux(bundle, "readonlyPaths", json!(["/etc/passwd", "/home", "/missing"]))),
    ("bind", |bundle, place| add(bundle, "/mnt/bind", "bind", place, &["bind", "ro", "nosuid"])),
    ("rbind", |bundle, place| add(bundle, "/mnt/rbind", "none", place, &["rbind", "rshared", "nodev"])),
    ("file bind", |bundle, place| {
        std::fs::write(place.join("file"), "text").expect("writable");
        bundle.mount(
            json!({"destination": "/etc/new/file", "source": place.join("file"), "options": ["bind", "noexec"]}),
        );
    }),
    ("recursive ro", |bundle, place| add(bundle, "/mnt/rro", "bind", place, &["rbind", "rro"])),
    ("tmpfs", |bundle, place| add(bundle, "/home", "tmpfs", place, &["size=1m", "mode=1777", "noexec", "uid=7"])),
    ("copied tmpfs", |bundle, place| add(bundle, "/etc", "tmpfs", place, &["tmpcopyup", "nodev"])),
    ("cgroup mount", |bundle, place| add(bundle, "/sys/fs/cgroup", "cgroup", place, &["nosuid", "noexec", "ro"])),
    ("writable cgroup mount", |bundle, place| add(bundle, "/sys/fs/cgroup", "cgroup", place, &["rw", "relatime"])),
    ("no sysfs", |bundle, _| mounts(bundle).retain(|mount| mount["type"] != "sysfs")),
    ("no shm", |bundle, _| mounts(bundle).retain(|mount| mount["destination"] != "/dev/shm")),
    ("plain /dev", |bundle, _| {
        mounts(bundle).retain(|mount| mount["destination"].as_str().is_none_or(|path| !path.starts_with("/dev")))
    }),
    ("device", |bundle, _| {
        let node = json!({"path": "/dev/more/fuse", "type": "c", "major": 10, "minor": 229, "fileMode": 438, "uid": 3, "gid": 4});
        linux(bundle, "devices", json!([node]));
    }),
    ("device rules", |bundle, _| {
        let rules =
            json!([{"allow": false, "access": "rwm"}, {"allow": true, "type": "c", "major": 10, "access": "rw"}]);
        bundle.config["linux"]["resources"]["devices"] = rules;
    }),
    ("memory", |bundle, _| resource(bundle, "memory", json!({"limit": 64 << 20, "reservation": 32 << 20}))),
    ("memory and swap", |bundle, _| resource(bundle, "memory", json!({"limit": 64 << 20, "swap": 64 << 20}))),
    ("cpu", |bundle, _| resource(bundle, "cpu", json!({"shares": 512, "quota": 50_000, "period": 100_000}))),
    ("least cpu", |bundle, _| resource(bundle, "cpu", json!({"shares": 2}))),
    ("cpuset", |bundle, _| resource(bundle, "cpu", json!({"cpus": "0", "mems": "0"}))),
    ("pids", |bundle, _| resource(bundle, "pids", json!({"limit": 77}))),
    ("unlimited pids", |bundle, _| resource(bundle, "pids", json!({"limit": -1}))),
    ("sysctl", |bundle, _| {
        linux(bundle, "sysctl", json!({"net.ipv4.ip_unprivileged_port_start": "80", "kernel.shm_rmid_forced": "1"}))
    }),
    ("filter", |bundle, _| {
        let rule = json!({"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 95});
        linux(bundle, "seccomp", json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]}));
    }),
    ("personality", |bundle, _| linux(bundle, "personality", json!({"domain": "LINUX32"}))),
];

fn process(bundle: &mut Bundle, member: &str, value: Value) {
    bundle.config["process"][member] = value;
}

fn linux(bundle: &mut Bundle, member: &str, value: Value) {
    bundle.config["linux"][member] = value;
}

fn resource(bundle: &mut Bundle, member: &str, value: Value) {
    bundle.config["linux"]["resources"][member] = value;
}

fn namespaces(bundle: &mut Bundle) -> &mut Vec<Value> {
    bundle.config["linux"]["namespaces"].as_array_mut().expect("a list")
}

fn mounts(bundle: &mut Bundle) -> &mut Vec<Value> {
    bundle.config["mounts"].as_array_mut().expect("a list")
}

fn add(bundle: &mut Bundle, destination: &str, kind: &str, source: &Scratch, options: &[&str]) {
    bundle.mount(json!({"destination": destination, "type": kind, "source": source.path(), "options": options}));
}

/// Options for `--generated` mode, which compares shoal-runtime with other runtimes on random
/// configurations.
#[derive(Debug)]
pub(crate) struct Generated {
    pub(crate) count: u64,
    pub(crate) seed: u64,
    pub(crate) ours: PathBuf,
    pub(crate) peers: Vec<PathBuf>,
    /// The uid to run the runtimes as, without subordinate ids. `None` means root.
    pub(crate) user: Option<u32>,
}

impl Generated {
    /// Returns the runtime at `path`, wrapped to run as `self.user` if that is set.
    fn subject(&self, path: &Path, place: &Scratch) -> Subject {
        let Some(user) = self.user else { return Subject::new(path.to_owned()) };
        let name = path.file_name().expect("a binary has a name");
        let script = place.path().join(name);
        let binary = script.with_extension("binary");
        let _ = std::fs::copy(path, &binary).expect("the runtime can be copied");
        let ids = format!("--reuid={user} --regid={user} --clear-groups");
        let text =
            format!("#!/bin/sh\nchown -R {user}:{user} \"$2\"\nexec setpriv {ids} {} \"$@\"\n", binary.display());
        std::fs::write(&script, text).expect("writable");
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).expect("the test has permission");
        Subject::new(script)
    }
}

/// Adapts a bundle for rootless use: maps only `user`'s id and removes resource limits.
fn without_root(bundle: &mut Bundle, user: u32) {
    if !namespaces(bundle).iter().any(|one| one["type"] == "user") {
        namespaces(bundle).push(json!({"type": "user"}));
    }
    let map = json!([{"containerID": 0, "hostID": user, "size": 1}]);
    linux(bundle, "uidMappings", map.clone());
    linux(bundle, "gidMappings", map);
    linux(bundle, "resources", json!({}));
    for options in mounts(bundle).iter_mut().filter_map(|mount| mount["options"].as_array_mut()) {
        options.retain(|option| option != "gid=5");
    }
    let _ = Cmd::new("chown").args(["-R", "-h", &format!("{user}:{user}")]).arg(bundle.path()).ok();
}

/// A value that differs between another runtime's container and shoal's: (name of the other
/// runtime, JSON path in the report, the other runtime's value, shoal's value).
type Difference = (String, String, String, String);

/// Generates `wanted.count` configurations, each by applying up to four random changes to the
/// default one. Runs each with every runtime and prints where the results differ.
pub(crate) fn compare(wanted: &Generated) -> std::process::ExitCode {
    let place = Scratch::new("runtimes");
    let ours = wanted.subject(&wanted.ours, &place);
    let peers: Vec<Subject> = wanted.peers.iter().map(|path| wanted.subject(path, &place)).collect();
    let mut found: BTreeMap<Difference, (u64, BTreeSet<&str>)> = BTreeMap::new();
    let mut state = wanted.seed | 1;
    let mut random = |below: usize| {
        // Use xorshift64, so that a seed yields the same configurations on every machine.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state >> 33).unwrap_or_default() % below
    };
    for _ in 0..wanted.count {
        let changes: Vec<&Change> = (0..=random(4)).map(|_| &CHANGES[random(CHANGES.len())]).collect();
        let names: BTreeSet<&str> = changes.iter().map(|change| change.0).collect();
        let under = |subject: &Subject| {
            let mut bundle = Bundle::new(&["probe", "report"]);
            let place = Scratch::new("source");
            changes.iter().for_each(|change| (change.1)(&mut bundle, &place));
            wanted.user.into_iter().for_each(|user| without_root(&mut bundle, user));
            let outcome = subject.run(&bundle);
            let folders = [(bundle.path(), "BUNDLE"), (place.path(), "SOURCE")]
                .map(|(path, word)| (path.file_name().unwrap_or_default().to_string_lossy().into_owned(), word));
            let tidy = |text: &str| {
                folders
                    .iter()
                    .fold(text.to_owned(), |text, (path, word)| text.replace(path, word))
                    .replace(bundle.id(), "ID")
            };
            match serde_json::from_str(&tidy(&outcome.stdout)) {
                Ok(report) => seen(report),
                Err(_) => Seen::from([("starts".to_owned(), "no".to_owned())]),
            }
        };
        let mine = under(&ours);
        for peer in &peers {
            let theirs = under(peer);
            let paths: BTreeSet<&String> = mine.keys().chain(theirs.keys()).collect();
            let starts = |seen: &Seen| !seen.contains_key("starts");
            for path in paths {
                let value = |seen: &Seen| seen.get(path).cloned().unwrap_or_else(|| "nothing".to_owned());
                let both = starts(&mine) && starts(&theirs);
                if value(&mine) != value(&theirs) && (both || path == "starts") {
                    let key = (peer.name.clone(), path.clone(), value(&theirs), value(&mine));
                    let (times, common) = found.entry(key).or_insert_with(|| (0, names.clone()));
                    *times += 1;
                    common.retain(|name| names.contains(name));
                }
            }
        }
    }
    println!("{} configurations, seed {}: {} values differ", wanted.count, wanted.seed, found.len());
    for ((peer, path, theirs, ours), (times, common)) in &found {
        let common = common.iter().copied().collect::<Vec<_>>().join(" + ");
        println!("{peer} | {path} | {theirs} | ours {ours} | {times} × | {common}");
    }
    std::process::ExitCode::SUCCESS
}

/// The cgroup files that are compared between runtimes. They hold configured limits, unlike usage
/// counters, which vary between runs.
const LIMITS: [&str; 16] = [
    "memory.limit_in_bytes",
    "memory.soft_limit_in_bytes",
    "memory.memsw.limit_in_bytes",
    "memory.max",
    "memory.low",
    "memory.swap.max",
    "cpu.shares",
    "cpu.cfs_quota_us",
    "cpu.cfs_period_us",
    "cpu.weight",
    "cpu.max",
    "cpuset.cpus",
    "cpuset.mems",
    "pids.max",
    "devices.list",
    "io.weight",
];

/// Flattens a report, dropping or normalizing the values that vary between runs.
fn seen(mut report: Value) -> Seen {
    let own = |name: &str| std::fs::read_link(format!("/proc/self/ns/{name}")).ok();
    for (name, link) in report["namespaces"].as_object_mut().into_iter().flatten() {
        *link = json!(if link.as_str().map(PathBuf::from) == own(name) { "the host's" } else { "its own" });
    }
    let volatile = ["Pid", "PPid", "Tgid", "Ngid", "NSpid", "NSpgid", "NSsid", "NStgid", "Threads", "SigQ", "FDSize"];
    if let Some(status) = report["status"].as_object_mut() {
        let counts = |name: &str| name.starts_with("Vm") || name.starts_with("Rss") || name.contains("ctxt_switches");
        status.retain(|name, _| !volatile.contains(&name.as_str()) && !counts(name) && !name.starts_with("Huge"));
    }
    report["signals"]["SigQ"] = Value::Null;
    for id in ["pid", "ppid", "pgid", "sid"] {
        report["ids"][id] = json!(report["ids"][id].as_i64().filter(|id| *id < 2));
    }
    report["keyring"] = json!(report["keyring"]["session"].as_i64().is_some_and(|id| id > 0));
    // Compare only the files of the container's own cgroup. With a cgroup namespace they are
    // directly in `/sys/fs/cgroup`; without one, they are in the subdirectory named by
    // `/proc/self/cgroup`.
    let files = report["cgroup"]["files"].take();
    let membership = report["cgroup"]["membership"].as_str().unwrap_or_default().to_owned();
    let own = format!("/sys/fs/cgroup{}/", membership.strip_prefix("0::").unwrap_or_default());
    let files: BTreeMap<&str, &Value> =
        files.as_object().into_iter().flatten().map(|(path, value)| (&path[..], value)).collect();
    let folder = if files.keys().any(|path| path.starts_with(&own)) { &own } else { "/sys/fs/cgroup/" };
    let limits = files.iter().filter_map(|(path, value)| {
        let name = path.strip_prefix(folder)?;
        let (controller, limit) = name.rsplit_once('/').unwrap_or(("", name));
        (!controller.contains('/') && LIMITS.contains(&limit)).then(|| (name.to_owned(), (*value).clone()))
    });
    report["cgroup"]["files"] = limits.collect();
    let mounts = report["mounts"].take();
    let by_place = mounts.as_array().into_iter().flatten().map(|mount| {
        let mut mount = mount.clone();
        for group in mount["propagation"].as_array_mut().into_iter().flatten() {
            *group = json!(group.as_str().and_then(|group| group.split(':').next()));
        }
        (mount["destination"].as_str().unwrap_or_default().to_owned(), mount)
    });
    report["mounts"] = by_place.collect();
    let mut seen = Seen::new();
    flatten("", &report, &mut seen);
    seen
}

fn flatten(path: &str, value: &Value, seen: &mut Seen) {
    match value {
        Value::Object(members) => {
            members.iter().for_each(|(name, value)| flatten(&format!("{path}/{name}"), value, seen));
        }
        Value::Array(values) if values.iter().any(Value::is_object) => {
            values.iter().enumerate().for_each(|(at, value)| flatten(&format!("{path}/{at}"), value, seen));
        }
        Value::String(text) => drop(seen.insert(path.to_owned(), normalize(text))),
        value => drop(seen.insert(path.to_owned(), value.to_string())),
    }
}

/// Normalizes a value by removing pipe and socket inode numbers and sorting its lines.
fn normalize(text: &str) -> String {
    let text = text.split_once(":[").map_or(text, |(kind, _)| kind);
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join("; ")
}

//! Reports the state and environment of the current process as a JSON object, one key per section.

use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs;
use std::process::ExitCode;

/// A section's name and the function that collects its data.
type Section = (&'static str, fn() -> Value);

/// All sections of the report.
const SECTIONS: &[Section] = &[
    ("args", args),
    ("env", env),
    ("cwd", cwd),
    ("ids", ids),
    ("maps", maps),
    ("namespaces", namespaces),
    ("status", status),
    ("limits", limits),
    ("mounts", mounts),
    ("cgroup", cgroup),
    ("fds", fds),
    ("tty", tty),
    ("uts", uts),
    ("oom", oom),
    ("scheduler", scheduler),
    ("signals", signals),
    ("keyring", keyring),
    ("devices", devices),
    ("links", links),
    ("clock", clock),
    ("personality", personality),
    ("labels", labels),
    ("root", root),
];

/// Prints the named sections, or all sections if `names` is empty.
pub fn print(names: &[&str]) -> ExitCode {
    let mut report = Map::new();
    for (name, fill) in SECTIONS {
        if names.is_empty() || names.contains(name) {
            report.insert((*name).to_owned(), fill());
        }
    }
    println!("{}", Value::Object(report));
    ExitCode::SUCCESS
}

fn text(path: &str) -> Value {
    fs::read(path).map_or(Value::Null, |bytes| json!(String::from_utf8_lossy(&bytes).trim_end()))
}

fn args() -> Value {
    json!(std::env::args().collect::<Vec<_>>())
}

fn env() -> Value {
    json!(std::env::vars().collect::<BTreeMap<_, _>>())
}

fn cwd() -> Value {
    json!(std::env::current_dir().ok())
}

fn ids() -> Value {
    let mut groups = vec![0; 1024];
    // SAFETY: of the calls in this block, only `getgroups` takes a pointer. It points to a buffer
    // of the 1024 entries that the call is told about.
    unsafe {
        let count = libc::getgroups(1024, groups.as_mut_ptr());
        groups.truncate(usize::try_from(count).unwrap_or(0));
        let umask = libc::umask(0);
        libc::umask(umask);
        json!({
            "uid": libc::getuid(), "euid": libc::geteuid(), "gid": libc::getgid(), "egid": libc::getegid(),
            "groups": groups, "umask": umask, "pid": libc::getpid(), "ppid": libc::getppid(),
            "pgid": libc::getpgrp(), "sid": libc::getsid(0)
        })
    }
}

fn maps() -> Value {
    json!({"uid": text("/proc/self/uid_map"), "gid": text("/proc/self/gid_map"), "setgroups": text("/proc/self/setgroups")})
}

fn namespaces() -> Value {
    let names = ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"];
    json!(
        names
            .map(|name| (name, fs::read_link(format!("/proc/self/ns/{name}")).ok()))
            .into_iter()
            .collect::<BTreeMap<_, _>>()
    )
}

/// Returns the fields of `/proc/self/status` as a JSON object. They include the capability sets,
/// the seccomp mode, `NoNewPrivs` and `Cpus_allowed`.
fn status() -> Value {
    let Ok(status) = fs::read_to_string("/proc/self/status") else { return Value::Null };
    json!(
        status.lines().filter_map(|line| line.split_once(':')).map(|(k, v)| (k, v.trim())).collect::<BTreeMap<_, _>>()
    )
}

/// Returns the soft and hard value of each resource limit. `null` means unlimited.
fn limits() -> Value {
    let names = [
        ("RLIMIT_CPU", 0),
        ("RLIMIT_FSIZE", 1),
        ("RLIMIT_DATA", 2),
        ("RLIMIT_STACK", 3),
        ("RLIMIT_CORE", 4),
        ("RLIMIT_RSS", 5),
        ("RLIMIT_NPROC", 6),
        ("RLIMIT_NOFILE", 7),
        ("RLIMIT_MEMLOCK", 8),
        ("RLIMIT_AS", 9),
        ("RLIMIT_LOCKS", 10),
        ("RLIMIT_SIGPENDING", 11),
        ("RLIMIT_MSGQUEUE", 12),
        ("RLIMIT_NICE", 13),
        ("RLIMIT_RTPRIO", 14),
        ("RLIMIT_RTTIME", 15),
    ];
    let finite = |value: u64| (value != libc::RLIM_INFINITY).then_some(value);
    json!(
        names
            .map(|(name, number)| {
                // SAFETY: an all-zero `rlimit` is valid, and `getrlimit` writes only to this local
                // variable.
                let limit = unsafe {
                    let mut limit: libc::rlimit = std::mem::zeroed();
                    libc::getrlimit(number, &raw mut limit);
                    limit
                };
                (name, json!({"soft": finite(limit.rlim_cur), "hard": finite(limit.rlim_max)}))
            })
            .into_iter()
            .collect::<BTreeMap<_, _>>()
    )
}

/// Parses `/proc/self/mountinfo` into a JSON array with one object per mount, in the same order.
fn mounts() -> Value {
    let Ok(info) = fs::read_to_string("/proc/self/mountinfo") else { return Value::Null };
    json!(info.lines().filter_map(mount).collect::<Vec<_>>())
}

fn mount(line: &str) -> Option<Value> {
    let (left, right) = line.split_once(" - ")?;
    let left: Vec<&str> = left.split(' ').collect();
    let right: Vec<&str> = right.split(' ').collect();
    Some(json!({
        "root": left.get(3)?, "destination": left.get(4)?, "options": left.get(5)?.split(',').collect::<Vec<_>>(),
        "propagation": left.get(6..)?, "type": right.first()?, "source": right.get(1)?,
        "super": right.get(2)?.split(',').collect::<Vec<_>>()
    }))
}

/// Returns the cgroup membership and every readable file under `/sys/fs/cgroup` smaller than 64
/// KiB.
fn cgroup() -> Value {
    let mut files = BTreeMap::new();
    let mut folders = vec!["/sys/fs/cgroup".to_owned()];
    while let Some(folder) = folders.pop() {
        // Limit the report's size in case the host's entire cgroup tree is visible.
        if files.len() > 2_000 {
            break;
        }
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path().to_string_lossy().into_owned();
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => folders.push(path),
                Ok(kind) if kind.is_file() => {
                    if let Ok(value) = fs::read(&path)
                        && value.len() < 65_536
                    {
                        files.insert(path, String::from_utf8_lossy(&value).trim_end().to_owned());
                    }
                }
                _ => {}
            }
        }
    }
    json!({"membership": text("/proc/self/cgroup"), "files": files})
}

/// Returns the open file descriptors and their targets, except the one used for this listing.
fn fds() -> Value {
    let listing = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let all: BTreeMap<String, String> = listing
        .filter_map(|entry| {
            let target = fs::read_link(entry.path()).ok()?;
            Some((entry.file_name().to_string_lossy().into_owned(), target.to_string_lossy().into_owned()))
        })
        .filter(|(_, target)| !target.starts_with("/proc/") || !target.ends_with("/fd"))
        .collect();
    json!(all)
}

fn tty() -> Value {
    // SAFETY: `ttyname_r` writes at most `buffer.len()` bytes. The buffer is read only on success,
    // when it holds a NUL-terminated string.
    let name = |fd| unsafe {
        let mut buffer = [0_i8; 256];
        (libc::ttyname_r(fd, buffer.as_mut_ptr().cast(), buffer.len()) == 0)
            .then(|| CStr::from_ptr(buffer.as_ptr().cast()).to_string_lossy().into_owned())
    };
    // SAFETY: `winsize` is valid when zeroed, and the ioctl writes only to that local.
    let size = unsafe {
        let mut size: libc::winsize = std::mem::zeroed();
        (libc::ioctl(0, libc::TIOCGWINSZ, &raw mut size) == 0).then_some([size.ws_row, size.ws_col])
    };
    // SAFETY: `tcgetpgrp` takes no pointers, so it cannot access invalid memory.
    let foreground = unsafe { libc::tcgetpgrp(0) };
    json!({"stdin": name(0), "stdout": name(1), "stderr": name(2), "size": size, "foreground": foreground})
}

fn uts() -> Value {
    json!({"hostname": text("/proc/sys/kernel/hostname"), "domainname": text("/proc/sys/kernel/domainname")})
}

fn oom() -> Value {
    json!({"score_adj": text("/proc/self/oom_score_adj")})
}

fn scheduler() -> Value {
    // SAFETY: `param` and `set` are valid when zeroed. The calls write only to these two local
    // variables, and the size passed for `set` is its real size.
    unsafe {
        let mut param: libc::sched_param = std::mem::zeroed();
        libc::sched_getparam(0, &raw mut param);
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set);
        let cpus: Vec<usize> = (0..libc::CPU_SETSIZE as usize).filter(|cpu| libc::CPU_ISSET(*cpu, &set)).collect();
        json!({
            "policy": libc::sched_getscheduler(0), "priority": param.sched_priority,
            "nice": libc::getpriority(libc::PRIO_PROCESS, 0),
            "ioprio": libc::syscall(libc::SYS_ioprio_get, 1, 0), "cpus": cpus,
        })
    }
}

/// Returns the signal masks. A container must start with no signal ignored or blocked.
fn signals() -> Value {
    let Ok(status) = fs::read_to_string("/proc/self/status") else { return Value::Null };
    json!(
        status
            .lines()
            .filter(|line| line.starts_with("Sig"))
            .filter_map(|line| line.split_once(":\t"))
            .collect::<BTreeMap<_, _>>()
    )
}

fn keyring() -> Value {
    // KEYCTL_GET_KEYRING_ID (0) for KEY_SPEC_SESSION_KEYRING (-3), without creating the keyring.
    // SAFETY: the call takes no pointers.
    let id = unsafe { libc::syscall(libc::SYS_keyctl, 0, -3, 0) };
    json!({"session": id})
}

/// Returns the type, major and minor numbers, mode and owner of each device node in `/dev`.
fn devices() -> Value {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    let nodes: BTreeMap<String, Value> = fs::read_dir("/dev")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let data = entry.metadata().ok()?;
            let kind = data.file_type();
            let kind = if kind.is_char_device() { "c" } else if kind.is_block_device() { "b" } else { return None };
            let major = libc::major(data.rdev());
            let minor = libc::minor(data.rdev());
            let value = json!({"kind": kind, "major": major, "minor": minor, "mode": data.mode() & 0o7777, "uid": data.uid(), "gid": data.gid()});
            Some((entry.file_name().to_string_lossy().into_owned(), value))
        })
        .collect();
    json!(nodes)
}

fn links() -> Value {
    let names = ["/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/ptmx", "/dev/core"];
    json!(names.map(|name| (name, fs::read_link(name).ok())).into_iter().collect::<BTreeMap<_, _>>())
}

fn clock() -> Value {
    json!({"offsets": text("/proc/self/timens_offsets")})
}

fn personality() -> Value {
    // SAFETY: personality(2) takes no pointers. The argument 0xffffffff only reads the current
    // value.
    json!(unsafe { libc::personality(0xffff_ffff) })
}

fn labels() -> Value {
    json!({"current": text("/proc/self/attr/current"), "exec": text("/proc/self/attr/exec")})
}

/// Returns the entries of `/`, the writability of protected paths, and the size of `/proc/kcore`.
fn root() -> Value {
    let writable = |path: &str| {
        let name = std::ffi::CString::new(path).expect("no NUL in a literal");
        // SAFETY: `name` is a NUL-terminated string that outlives the call.
        unsafe { libc::access(name.as_ptr(), libc::W_OK) == 0 }
    };
    json!({
        "entries": fs::read_dir("/").into_iter().flatten().flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect::<std::collections::BTreeSet<_>>(),
        "writable": {"/": writable("/"), "/proc/sys": writable("/proc/sys"), "/sys": writable("/sys")},
        "kcore": fs::metadata("/proc/kcore").map(|data| data.len()).ok(),
    })
}

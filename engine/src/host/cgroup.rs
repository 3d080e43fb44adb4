//! Reads resource usage and OOM kill counts from a container's cgroup.
//!
//! Supports cgroup v1, v2 and hybrid setups. Cgroup paths are relative to the hierarchy's mount
//! point.

use std::fs;
use std::path::{Path, PathBuf};

/// The directory under which cgroup hierarchies are mounted.
const MOUNT: &str = "/sys/fs/cgroup";

/// Returns the cgroup's directory in the v1 hierarchy of `controller`, or else in the unified
/// hierarchy.
pub fn folder(controller: &str, cgroup: &str) -> PathBuf {
    let mount = hierarchy(controller).unwrap_or_else(|| PathBuf::from(MOUNT));
    mount.join(cgroup.trim_start_matches('/'))
}

/// Returns the mount point of a controller's v1 hierarchy, or `None` on cgroup v2.
pub fn hierarchy(controller: &str) -> Option<PathBuf> {
    Some(Path::new(MOUNT).join(controller)).filter(|own| own.is_dir())
}

/// Returns the number of processes that the OOM killer has killed in this cgroup.
pub fn oom_kills(cgroup: &str) -> u64 {
    let folder = folder("memory", cgroup);
    ["memory.oom_control", "memory.events"].iter().find_map(|file| keyed(&folder.join(file), "oom_kill")).unwrap_or(0)
}

/// Reads the value of `key` from a file of `KEY NUMBER` lines.
pub fn keyed(file: &Path, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Reads a file that contains a single number. Returns `None` for `max` or on error.
pub fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// A snapshot of a container's resource usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// CPU time since the container started.
    pub cpu_ns: u64,
    /// Memory without the reclaimable file cache, in bytes.
    pub memory: u64,
    /// The memory limit in bytes; 0 if unlimited.
    pub memory_limit: u64,
    /// Bytes read from block devices.
    pub read: u64,
    /// Bytes written to block devices.
    pub written: u64,
    /// Number of processes and threads.
    pub pids: u64,
}

/// Reads the current resource usage of a cgroup.
pub fn usage(cgroup: &str) -> Usage {
    let cpu = folder("cpuacct", cgroup);
    let memory = folder("memory", cgroup);
    let pids = folder("pids", cgroup);
    let blkio = folder("blkio", cgroup);
    let cpu_ns = number(&cpu.join("cpuacct.usage"))
        .or_else(|| keyed(&cpu.join("cpu.stat"), "usage_usec").map(|micros| micros * 1000))
        .unwrap_or(0);
    let (used, cache) = match number(&memory.join("memory.usage_in_bytes")) {
        Some(used) => (used, keyed(&memory.join("memory.stat"), "total_inactive_file")),
        None => {
            (number(&memory.join("memory.current")).unwrap_or(0), keyed(&memory.join("memory.stat"), "inactive_file"))
        }
    };
    let limit = number(&memory.join("memory.limit_in_bytes")).or_else(|| number(&memory.join("memory.max")));
    let (read, written) = block_io(&blkio);
    Usage {
        cpu_ns,
        memory: used.saturating_sub(cache.unwrap_or(0)),
        // cgroup v1 reports "no limit" as a number close to `i64::MAX`. Convert that to 0.
        memory_limit: limit.filter(|limit| *limit < 1 << 60).unwrap_or(0),
        read,
        written,
        pids: number(&pids.join("pids.current")).unwrap_or(0),
    }
}

fn block_io(folder: &Path) -> (u64, u64) {
    let (mut read, mut written) = (0, 0);
    if let Ok(text) = fs::read_to_string(folder.join("blkio.throttle.io_service_bytes_recursive"))
        .or_else(|_| fs::read_to_string(folder.join("blkio.throttle.io_service_bytes")))
    {
        for line in text.lines() {
            let mut words = line.split_whitespace().skip(1);
            match (words.next(), words.next().and_then(|number| number.parse::<u64>().ok())) {
                (Some("Read"), Some(bytes)) => read += bytes,
                (Some("Write"), Some(bytes)) => written += bytes,
                _ => {}
            }
        }
    } else if let Ok(text) = fs::read_to_string(folder.join("io.stat")) {
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some(("rbytes", bytes)) => read += bytes.parse().unwrap_or(0),
                Some(("wbytes", bytes)) => written += bytes.parse().unwrap_or(0),
                _ => {}
            }
        }
    }
    (read, written)
}

/// Returns the host PIDs of all processes in a cgroup and its descendants.
pub fn processes(cgroup: &str) -> Vec<i32> {
    processes_in(&folder("pids", cgroup))
}

/// Returns the sorted PIDs in the cgroup directory `folder` and its descendants.
pub fn processes_in(folder: &Path) -> Vec<i32> {
    let mut found = Vec::new();
    let mut open = vec![folder.to_owned()];
    while let Some(folder) = open.pop() {
        if let Ok(text) = fs::read_to_string(folder.join("cgroup.procs")) {
            found.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
        }
        if let Ok(entries) = fs::read_dir(&folder) {
            open.extend(entries.flatten().filter(|entry| entry.path().is_dir()).map(|entry| entry.path()));
        }
    }
    found.sort_unstable();
    found
}

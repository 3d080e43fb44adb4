//! Reads resource usage and OOM kill counts from a container's cgroup.
//!
//! Supports cgroup v1, v2 and hybrid setups. Cgroup paths are relative to the hierarchy's mount
//! point.

pub mod counters;
pub(crate) mod freezer;
pub mod limits;
pub mod parent;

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

/// Returns the cgroup of the running container `id`, whose init process is `pid`. This is
/// `planned`, unless the runtime chose another one for a rootless container.
pub(crate) fn actual(planned: &str, id: &str, pid: i32) -> String {
    let chosen = |_| {
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        own_cgroup(&text, id).map(str::to_owned)
    };
    kernel::user::rootless().and_then(chosen).unwrap_or_else(|| planned.to_owned())
}

/// Finds the unified cgroup that is named after the container in the text of `/proc/PID/cgroup`.
/// The process may be in a cgroup below it.
fn own_cgroup<'a>(text: &'a str, id: &str) -> Option<&'a str> {
    let path = text.lines().find_map(|line| line.strip_prefix("0::"))?;
    let at = path.find(id)?;
    Some(path[at..].find('/').map_or(path, |end| &path[..at + end]))
}

/// Returns the mount point of a controller's v1 hierarchy, or `None` on cgroup v2.
pub fn hierarchy(controller: &str) -> Option<PathBuf> {
    Some(Path::new(MOUNT).join(controller)).filter(|own| own.is_dir())
}

/// Returns true if this process can create cgroups with `controller` below the root.
pub(crate) fn is_enabled(controller: &str) -> bool {
    let enabled = fs::read_to_string(Path::new(MOUNT).join("cgroup.subtree_control")).unwrap_or_default();
    let is_writable = nix::unistd::access(&folder(controller, ""), nix::unistd::AccessFlags::W_OK).is_ok();
    is_writable && (hierarchy(controller).is_some() || enabled.split_whitespace().any(|name| name == controller))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rootless_container_is_never_measured_by_a_shared_cgroup() {
        assert_eq!(
            own_cgroup("0::/user.slice/shoal-c0ffee.scope/init\n", "c0ffee"),
            Some("/user.slice/shoal-c0ffee.scope")
        );
        assert_eq!(own_cgroup("0::/user.slice/session-1.scope\n", "c0ffee"), None);
    }
}

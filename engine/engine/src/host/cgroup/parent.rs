//! Manages cgroups that hold the cgroups of several containers, and limit their sum.

use super::{MOUNT, folder, hierarchy, number};
use crate::EngineError;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// The child cgroup for the processes of shoal that work for the containers. On cgroup v2, a parent
/// cannot hold processes itself.
const HELPERS: &str = "helpers";

/// Moves this process below `cgroup`, whose limits then apply to it. Memory that the process has
/// already stays with its former cgroup. Skips the hierarchies that lack `cgroup`.
pub fn join(cgroup: &str) -> std::io::Result<()> {
    let parents = BTreeSet::from(["memory", "cpu", "pids"].map(|controller| folder(controller, cgroup)));
    for dir in parents.iter().filter(|parent| parent.is_dir()).map(|parent| parent.join(HELPERS)) {
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("cgroup.procs"), std::process::id().to_string())?;
    }
    Ok(())
}

/// Creates the cgroup if it is missing, and sets its limits. One failing limit does not prevent
/// the other.
pub fn limit(cgroup: &str, memory_bytes: Option<u64>, processes: u64) -> Result<(), EngineError> {
    let pids = create("pids", cgroup).and_then(|dir| write(&dir.join("pids.max"), &processes.to_string()));
    // With this controller, busy siblings get equal CPU time, however many threads they have. On
    // cgroup v1, the cgroups of the containers create the directory.
    let cpu = if is_unified() { create("cpu", cgroup).map(drop) } else { Ok(()) };
    limit_memory(cgroup, memory_bytes).and(pids).and(cpu)
}

fn limit_memory(cgroup: &str, bytes: Option<u64>) -> Result<(), EngineError> {
    let text = |unlimited: &str| bytes.map_or_else(|| unlimited.to_owned(), |bytes| bytes.to_string());
    let (memory, swap) = if hierarchy("memory").is_some() {
        (("memory.limit_in_bytes", text("-1")), ("memory.memsw.limit_in_bytes", text("-1")))
    } else {
        (("memory.max", text("max")), ("memory.swap.max", bytes.map_or("max", |_| "0").to_owned()))
    };
    let created = create("memory", cgroup);
    if bytes.is_none() && !folder("memory", cgroup).join(memory.0).exists() {
        return Ok(());
    }
    let dir = created?;
    let nesting = dir.join("memory.use_hierarchy");
    if number(&nesting) == Some(0) {
        write(&nesting, "1")?;
    }
    let swap_file = dir.join(swap.0);
    let limit_swap = || if swap_file.exists() { write(&swap_file, &swap.1) } else { Ok(()) };
    // On cgroup v1, the limit with swap must rise before the other one, and fall after it.
    let early = limit_swap();
    write(&dir.join(memory.0), &memory.1)?;
    early.or_else(|_| limit_swap())
}

/// Returns the cgroup's directory, in which `controller` is enabled if the host has it.
fn create(controller: &str, cgroup: &str) -> Result<PathBuf, EngineError> {
    if hierarchy(controller).is_none() && !is_unified() {
        return Err(EngineError::Invalid(format!("the cgroup controller {controller} is not mounted")));
    }
    let dir = folder(controller, cgroup);
    fs::create_dir_all(&dir).map_err(EngineError::io(format!("create {}", dir.display())))?;
    if is_unified() && !dir.join(format!("{controller}.max")).exists() {
        let above = Vec::from_iter(dir.ancestors().skip(1).take_while(|path| path.starts_with(MOUNT)));
        for path in above.into_iter().rev() {
            write(&path.join("cgroup.subtree_control"), &format!("+{controller}"))?;
        }
    }
    Ok(dir)
}

fn write(file: &Path, value: &str) -> Result<(), EngineError> {
    let written = fs::OpenOptions::new().write(true).open(file).and_then(|mut open| open.write_all(value.as_bytes()));
    written.map_err(EngineError::io(format!("write {value} to {}", file.display())))
}

fn is_unified() -> bool {
    Path::new(MOUNT).join("cgroup.controllers").exists()
}

fn folders_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Returns the cgroup's directory in each hierarchy.
fn folders(cgroup: &str) -> Vec<PathBuf> {
    let mounts = if is_unified() { vec![PathBuf::from(MOUNT)] } else { folders_in(Path::new(MOUNT)) };
    mounts.iter().map(|mount| mount.join(cgroup.trim_start_matches('/'))).collect()
}

/// Returns the paths of the cgroups directly below `cgroup`, without the one of [`join`].
pub fn children(cgroup: &str) -> BTreeSet<String> {
    let found = folders(cgroup).into_iter().flat_map(|dir| folders_in(&dir)).filter(|dir| !dir.ends_with(HELPERS));
    found.filter_map(|dir| Some(format!("{cgroup}/{}", dir.file_name()?.to_str()?))).collect()
}

/// Removes the cgroup from each hierarchy in which it is empty.
pub fn remove(cgroup: &str) {
    for dir in folders(cgroup) {
        // The kernel refuses while the cgroup is in use.
        let _ = fs::remove_dir(dir.join(HELPERS));
        let _ = fs::remove_dir(dir);
    }
}

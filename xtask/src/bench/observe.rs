//! Benchmarks metrics and log search against Netdata, Prometheus, node_exporter and `rg`.
//!
//! Everything runs in private network and mount namespaces. Programs that work in the background
//! are measured during the same period, and commands take turns.

mod cpu;
mod disk;
mod memory;
mod programs;
mod queries;
pub(super) mod rig;
mod search;

use super::figure::Figures;
use crate::shell::{self, Result};
use nix::sched::{CloneFlags, unshare};
use rig::Rig;

type Part = fn(&Rig, &mut Figures) -> Result<()>;

const PARTS: [(&str, Part); 5] = [
    ("cpu", cpu::run),
    ("memory", memory::run),
    ("disk", disk::run),
    ("search", search::run),
    ("queries", queries::run),
];

/// Runs the parts that `args` name, or all. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    let json = super::value(args, "--json");
    let is_flag = |arg: &str| ["--quick", "--json"].contains(&arg) || Some(arg) == json;
    let names: Vec<&str> = args.iter().map(String::as_str).filter(|arg| !is_flag(arg)).collect();
    if let Some(name) = names.iter().find(|name| PARTS.iter().all(|(part, _)| part != *name)) {
        return Err(format!("bench observe has no part {name}; the parts are cpu, memory, disk, search and queries"));
    }
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    if names.is_empty() || names.contains(&"queries") {
        // The namespaces have no way to the package cache.
        crate::clients::monitoring()?;
    }
    isolate()?;
    let rig = Rig::new(args.iter().any(|arg| arg == "--quick"))?;
    let mut figures = Figures::default();
    for (_, part) in PARTS.iter().filter(|(name, _)| names.is_empty() || names.contains(name)) {
        part(&rig, &mut figures)?;
    }
    match json {
        Some(file) => std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}")),
        None => Ok(()),
    }
}

/// Moves this process and its later children to new network and mount namespaces.
pub(super) fn isolate() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
        .map_err(|error| format!("failed to isolate the benchmark, which needs root: {error}"))?;
    shell::output("mount", &["--make-rslave", "/"])?;
    shell::output("ip", &["link", "set", "lo", "up"]).map(drop)
}

//! Reads the CPU time and memory use of process trees from `/proc`.

use crate::bench::measured::ms;
use crate::shell::Result;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use std::collections::BTreeMap;
use std::fs;

/// The unit of the CPU times in `/proc/PID/stat` (`USER_HZ` is 100 on Linux).
const TICK_MS: f64 = 10.0;

/// Returns the CPU time of all processes below this one, running or ended. This process must be a
/// subreaper, so that daemonized processes stay below it.
pub(super) fn total_cpu_ms() -> Result<f64> {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
    let ended = getrusage(UsageWho::RUSAGE_CHILDREN).map_err(|error| format!("getrusage: {error}"))?;
    let running: f64 = descendants()?.iter().map(|process| process.cpu_ms).sum();
    Ok(ms(ended.user_time()) + ms(ended.system_time()) + running)
}

/// Returns all processes below this one.
pub(super) fn descendants() -> Result<Vec<Process>> {
    let mut all = tree(std::process::id())?;
    all.retain(|process| process.pid != std::process::id());
    Ok(all)
}

/// Returns the process `root` and all processes below it.
pub(super) fn tree(root: u32) -> Result<Vec<Process>> {
    let entries = fs::read_dir("/proc").map_err(|error| format!("read /proc: {error}"))?;
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let processes: BTreeMap<u32, Process> = pids.filter_map(|pid| Some((pid, Process::read(pid)?))).collect();
    let is_in_tree = |process: &&Process| {
        std::iter::successors(Some(process.pid), |pid| Some(processes.get(pid)?.parent)).any(|pid| pid == root)
    };
    Ok(processes.values().filter(is_in_tree).copied().collect())
}

/// A process at the time when `/proc` was read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    parent: u32,
    /// The CPU time of the process and of the children that it has waited for.
    pub(crate) cpu_ms: f64,
}

impl Process {
    /// Reads the fields `ppid`, `utime`, `stime`, `cutime` and `cstime`; see proc_pid_stat(5).
    pub(crate) fn read(pid: u32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
        let ticks: f64 = fields.get(11..15)?.iter().filter_map(|field| field.parse::<f64>().ok()).sum();
        Some(Self { pid, parent: fields.get(1)?.parse().ok()?, cpu_ms: ticks * TICK_MS })
    }

    /// Returns the proportional set size in MB, or `None` if the process has exited.
    pub(crate) fn memory_mb(&self) -> Option<f64> {
        let text = fs::read_to_string(format!("/proc/{}/smaps_rollup", self.pid)).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        Some(line.split_whitespace().next()?.parse::<f64>().ok()? / 1024.0)
    }
}

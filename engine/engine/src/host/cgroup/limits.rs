//! Reads the limits of a cgroup and the states of its tasks, on cgroup v1 and v2.

use super::{folder, number, processes};
use std::fs;

/// The limits that [`super::counters::Counters`] lacks. `None` means unlimited or not reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// CPU time that the cgroup may use in each period.
    pub cpu_quota_us: Option<u64>,
    pub cpu_period_us: Option<u64>,
    /// The CPU weight on the scale of cgroup v1, from 2 to 262,144.
    pub cpu_shares: Option<u64>,
    /// The soft memory limit, in bytes.
    pub memory_reservation: Option<u64>,
    /// The limit on memory and swap together, in bytes.
    pub memory_and_swap: Option<u64>,
}

/// The number of a cgroup's processes in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tasks {
    pub running: u64,
    pub sleeping: u64,
    pub stopped: u64,
    pub uninterruptible: u64,
}

/// Maximum number of processes whose states are read. Each takes three system calls.
const TASKS_MAX: usize = 4096;

impl Limits {
    /// Reads the limits of the cgroup with this path.
    pub fn read(cgroup: &str) -> Self {
        let cpu = folder("cpu", cgroup);
        let memory = folder("memory", cgroup);
        let max = fs::read_to_string(cpu.join("cpu.max")).unwrap_or_default();
        let word = |at| max.split_whitespace().nth(at).and_then(|word| word.parse().ok());
        let bytes = |name: &str| crate::observe::parse::memory_limit(&fs::read_to_string(memory.join(name)).ok()?);
        // This inverts the linear mapping from shares to the weights 1 to 10,000 of cgroup v2.
        let shares = |weight: u64| 2 + weight.saturating_sub(1).saturating_mul(262_142) / 9999;
        Self {
            cpu_quota_us: word(0).or_else(|| number(&cpu.join("cpu.cfs_quota_us"))),
            cpu_period_us: word(1).or_else(|| number(&cpu.join("cpu.cfs_period_us"))),
            cpu_shares: number(&cpu.join("cpu.shares")).or_else(|| number(&cpu.join("cpu.weight")).map(shares)),
            memory_reservation: bytes("memory.soft_limit_in_bytes")
                .or_else(|| bytes("memory.low"))
                .filter(|bytes| *bytes > 0),
            memory_and_swap: bytes("memory.memsw.limit_in_bytes")
                .or_else(|| bytes("memory.max")?.checked_add(bytes("memory.swap.max")?)),
        }
    }
}

impl Tasks {
    /// Counts the processes of the cgroup with this path, up to 4,096.
    pub fn read(cgroup: &str) -> Self {
        let mut tasks = Self::default();
        for pid in processes(cgroup).into_iter().take(TASKS_MAX) {
            let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
            // The state follows the program's name, which is in parentheses and may hold any byte.
            match stat.iter().rposition(|byte| *byte == b')').and_then(|end| stat.get(end + 2)) {
                Some(b'R') => tasks.running += 1,
                Some(b'S' | b'I') => tasks.sleeping += 1,
                Some(b'T' | b't') => tasks.stopped += 1,
                Some(b'D') => tasks.uninterruptible += 1,
                _ => {}
            }
        }
        tasks
    }
}

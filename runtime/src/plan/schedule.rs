//! Validates a process's CPU scheduler, I/O priority, CPU affinity and NUMA memory policy, and
//! converts them to the kernel's formats. See the runtime-spec's config.md and config-linux.md.

use oci::spec::{IoPriority, LinuxMemoryPolicy, Scheduler};
use serde::Serialize;

use crate::error::{Error, Result};

const POLICIES: [(&str, u32); 7] = [
    ("SCHED_OTHER", 0),
    ("SCHED_FIFO", 1),
    ("SCHED_RR", 2),
    ("SCHED_BATCH", 3),
    ("SCHED_ISO", 4),
    ("SCHED_IDLE", 5),
    ("SCHED_DEADLINE", 6),
];

const FLAGS: [(&str, u64); 7] = [
    ("SCHED_FLAG_RESET_ON_FORK", 0x01),
    ("SCHED_FLAG_RECLAIM", 0x02),
    ("SCHED_FLAG_DL_OVERRUN", 0x04),
    ("SCHED_FLAG_KEEP_POLICY", 0x08),
    ("SCHED_FLAG_KEEP_PARAMS", 0x10),
    ("SCHED_FLAG_UTIL_CLAMP_MIN", 0x20),
    ("SCHED_FLAG_UTIL_CLAMP_MAX", 0x40),
];

const IO_CLASSES: [(&str, u32); 3] = [("IOPRIO_CLASS_RT", 1), ("IOPRIO_CLASS_BE", 2), ("IOPRIO_CLASS_IDLE", 3)];

const MEMORY_MODES: [(&str, i32); 7] = [
    ("MPOL_DEFAULT", 0),
    ("MPOL_PREFERRED", 1),
    ("MPOL_BIND", 2),
    ("MPOL_INTERLEAVE", 3),
    ("MPOL_LOCAL", 4),
    ("MPOL_PREFERRED_MANY", 5),
    ("MPOL_WEIGHTED_INTERLEAVE", 6),
];

const MEMORY_FLAGS: [(&str, i32); 3] =
    [("MPOL_F_STATIC_NODES", 1 << 15), ("MPOL_F_RELATIVE_NODES", 1 << 14), ("MPOL_F_NUMA_BALANCING", 1 << 13)];

/// The kernel's `struct sched_attr` for sched_setattr(2), in its original 48-byte layout.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Attr {
    /// The size of this structure; filled in before the system call.
    #[serde(skip)]
    pub size: u32,
    /// The scheduling policy, as a `SCHED_*` constant.
    pub policy: u32,
    /// A bit mask of `SCHED_FLAG_*` constants.
    pub flags: u64,
    /// Nice value.
    pub nice: i32,
    /// Static priority.
    pub priority: u32,
    /// The `SCHED_DEADLINE` runtime, in nanoseconds.
    pub runtime: u64,
    /// The `SCHED_DEADLINE` deadline, in nanoseconds.
    pub deadline: u64,
    /// The `SCHED_DEADLINE` period, in nanoseconds.
    pub period: u64,
}

/// A NUMA policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemoryPolicy {
    /// The `MPOL_*` mode, combined with its flags.
    pub mode: i32,
    /// A bit mask of NUMA nodes.
    pub nodes: Vec<u64>,
}

/// Returns the names of the memory policy modes and flags, for `features`.
pub fn memory_words() -> (Vec<&'static str>, Vec<&'static str>) {
    (MEMORY_MODES.iter().map(|row| row.0).collect(), MEMORY_FLAGS.iter().map(|row| row.0).collect())
}

fn find<T: Copy>(table: &[(&str, T)], word: &str, field: &str) -> Result<T> {
    table.iter().find(|row| row.0 == word).map(|row| row.1).ok_or_else(|| {
        let known: Vec<&str> = table.iter().map(|row| row.0).collect();
        Error::refusal(field, format!("{word:?} is not one of {}", known.join(", ")))
    })
}

/// Reads `process.scheduler`.
pub fn scheduler(scheduler: &Scheduler) -> Result<Attr> {
    let field = "process.scheduler";
    let policy = find(&POLICIES, &scheduler.policy, "process.scheduler.policy")?;
    let flags = scheduler
        .flags
        .iter()
        .try_fold(0, |all, flag| Ok::<_, Error>(all | find(&FLAGS, flag, "process.scheduler.flags")?))?;
    let nice = scheduler.nice.unwrap_or(0);
    let priority = scheduler.priority.unwrap_or(0);
    if !(-20..=19).contains(&nice) {
        return Err(Error::refusal("process.scheduler.nice", format!("{nice} is not between -20 and 19")));
    }
    let real_time = matches!(policy, 1 | 2);
    if priority != 0 && !real_time {
        return Err(Error::refusal(field, "scheduler.priority can only be specified for SchedFIFO or SchedRR policy"));
    }
    let deadline = [scheduler.runtime, scheduler.deadline, scheduler.period].map(|value| value.unwrap_or(0));
    if policy != 6 && deadline != [0; 3] {
        let reason = "scheduler runtime/deadline/period can only be specified for SchedDeadline policy";
        return Err(Error::refusal(field, reason));
    }
    Ok(Attr {
        size: 0,
        policy,
        flags,
        nice,
        priority: u32::try_from(priority)
            .map_err(|_| Error::refusal("process.scheduler.priority", "must not be negative"))?,
        runtime: deadline[0],
        deadline: deadline[1],
        period: deadline[2],
    })
}

/// Reads `process.ioPriority` as class and priority.
pub fn io_priority(priority: &IoPriority) -> Result<(u32, u32)> {
    let class = find(&IO_CLASSES, &priority.class, "process.ioPriority.class")?;
    match u32::try_from(priority.priority) {
        Ok(level) if level <= 7 => Ok((class, level)),
        _ => {
            Err(Error::refusal("process.ioPriority.priority", format!("{} is not between 0 and 7", priority.priority)))
        }
    }
}

/// Reads `linux.memoryPolicy`.
pub fn memory_policy(policy: &LinuxMemoryPolicy) -> Result<MemoryPolicy> {
    let mode = find(&MEMORY_MODES, &policy.mode, "linux.memoryPolicy.mode")?;
    let mode = policy
        .flags
        .iter()
        .try_fold(mode, |all, flag| Ok::<_, Error>(all | find(&MEMORY_FLAGS, flag, "linux.memoryPolicy.flags")?))?;
    let field = "linux.memoryPolicy.nodes";
    let nodes = list(field, &policy.nodes)?;
    let count: u32 = nodes.iter().map(|word| word.count_ones()).sum();
    let required = match policy.mode.as_str() {
        "MPOL_DEFAULT" | "MPOL_LOCAL" => (count > 0).then_some("0 nodes"),
        "MPOL_PREFERRED" => None,
        _ => (count == 0).then_some("at least one node"),
    };
    match required {
        Some(required) => Err(Error::refusal(field, format!("memory policy mode requires {required} but got {count}"))),
        None => Ok(MemoryPolicy { mode, nodes }),
    }
}

/// The highest CPU or NUMA node number accepted in a list such as `0-3,7`. The kernel supports at
/// most 8,192 CPUs and 1,024 nodes.
const NUMBER_MAX: usize = 8191;

/// Parses a range list such as `0-3,7` into a bit mask. An empty string yields an empty mask.
pub fn list(field: &str, text: &str) -> Result<Vec<u64>> {
    let wrong = || Error::refusal(field, format!("{text:?} is not a list of numbers like 0-3,7"));
    let mut mask: Vec<u64> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: usize = first.trim().parse().map_err(|_| wrong())?;
        let last: usize = last.trim().parse().map_err(|_| wrong())?;
        if first > last || last > NUMBER_MAX {
            return Err(wrong());
        }
        if mask.len() <= last / 64 {
            mask.resize(last / 64 + 1, 0);
        }
        (first..=last).for_each(|number| mask[number / 64] |= 1 << (number % 64));
    }
    Ok(mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_cpus_become_bits() {
        assert_eq!(list("f", "0-3,7").expect("a list"), [0b1000_1111]);
        assert_eq!(list("f", "64").expect("a list"), [0, 1]);
        for bad in ["a", "3-1", "1-", "-1", "99999", "18446744073709551616"] {
            assert!(list("f", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_deadline_needs_the_deadline_policy() {
        let other = Scheduler { policy: "SCHED_OTHER".into(), runtime: Some(1), ..Scheduler::default() };
        assert!(scheduler(&other).is_err());
    }
}

//! Parses the flags or JSON file of `update` and merges them with the container's current limits.
//!
//! [`super::cgroup::Cgroup::update`] applies the result. Only [`read`] performs I/O.

use std::io::Read;

use oci::spec::{LinuxBlockIo, LinuxCpu, LinuxIntelRdt, LinuxMemory, LinuxPids, LinuxResources};
use text::quantity::parse_limit;

/// Maximum size of a `--resources` file.
const DOCUMENT_BYTES_MAX: u64 = 1 << 20;

/// An error in the input of `update`.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// A flag has an invalid value.
    #[error("invalid value for {flag}: {value:?}: {reason}")]
    Flag {
        /// The flag, without dashes.
        flag: String,
        value: String,
        reason: String,
    },
    /// The `--resources` file could not be read.
    #[error("read resources from {from}: {}", crate::error::words(.cause))]
    Read {
        /// The path given to `--resources`, or `-` for stdin.
        from: String,
        cause: std::io::Error,
    },
    /// The `--resources` file could not be parsed.
    #[error("parse resources from {from}: {cause}")]
    Parse {
        /// The path given to `--resources`, or `-` for stdin.
        from: String,
        cause: oci::spec::ParseError,
    },
}

/// The requested changes to resource limits and Intel RDT schemata.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Change {
    pub resources: LinuxResources,
    /// The Intel RDT settings from `--l3-cache-schema` and `--mem-bw-schema`.
    pub rdt: Option<LinuxIntelRdt>,
    pub warnings: Vec<String>,
}

/// The flags of the `update` command, with the same names as in runc. Each takes a value.
pub const FLAGS: [&str; 19] = [
    "blkio-weight",
    "cpu-period",
    "cpu-quota",
    "cpu-burst",
    "cpu-share",
    "cpu-rt-period",
    "cpu-rt-runtime",
    "cpuset-cpus",
    "cpuset-mems",
    "kernel-memory",
    "kernel-memory-tcp",
    "memory",
    "cpu-idle",
    "memory-reservation",
    "memory-swap",
    "pids-limit",
    "l3-cache-schema",
    "mem-bw-schema",
    "resources",
];

impl Change {
    /// Parses one `update` flag, such as `memory`, and stores its value. An empty value is ignored.
    /// For `--resources`, use [`Self::document`] instead.
    pub fn flag(&mut self, flag: &str, value: &str) -> Result<(), UpdateError> {
        if value.is_empty() {
            return Ok(());
        }
        let cpu = self.resources.cpu.get_or_insert_with(LinuxCpu::default);
        let memory = self.resources.memory.get_or_insert_with(LinuxMemory::default);
        match flag {
            "blkio-weight" => {
                let io = self.resources.block_io.get_or_insert_with(LinuxBlockIo::default);
                io.weight = Some(parse(flag, value)?);
            }
            "cpu-period" => cpu.period = Some(parse(flag, value)?),
            "cpu-quota" => cpu.quota = Some(parse(flag, value)?),
            "cpu-burst" => cpu.burst = Some(parse(flag, value)?),
            "cpu-share" => cpu.shares = Some(parse(flag, value)?),
            "cpu-rt-period" => cpu.realtime_period = Some(parse(flag, value)?),
            "cpu-rt-runtime" => cpu.realtime_runtime = Some(parse(flag, value)?),
            "cpu-idle" => cpu.idle = Some(parse(flag, value)?),
            "cpuset-cpus" => cpu.cpus = Some(value.to_owned()),
            "cpuset-mems" => cpu.mems = Some(value.to_owned()),
            "memory" => memory.limit = Some(limit(flag, value)?),
            "memory-reservation" => memory.reservation = Some(limit(flag, value)?),
            "memory-swap" => memory.swap = Some(limit(flag, value)?),
            "pids-limit" => self.resources.pids = Some(LinuxPids { limit: Some(parse(flag, value)?) }),
            "l3-cache-schema" => self.rdt.get_or_insert_default().l3_cache_schema = Some(value.to_owned()),
            "mem-bw-schema" => self.rdt.get_or_insert_default().mem_bw_schema = Some(value.to_owned()),
            "kernel-memory" | "kernel-memory-tcp" => {
                self.warnings.push(format!("--{flag} is ignored: kernels no longer offer it"));
            }
            _ => return Err(wrong(flag, value, "no such limit")),
        }
        Ok(())
    }

    /// Parses the contents of a `--resources` file. As in runc, the file discards any limits given
    /// as flags, except `--l3-cache-schema` and `--mem-bw-schema`.
    pub fn document(&mut self, from: &str, text: &[u8]) -> Result<(), UpdateError> {
        let parsed = oci::spec::parse(text);
        self.resources = parsed.map_err(|cause| UpdateError::Parse { from: from.to_owned(), cause })?;
        Ok(())
    }
}

/// Reads a `--resources` file, or stdin if `from` is `-`.
pub fn read(from: &str) -> Result<Vec<u8>, UpdateError> {
    let failed = |cause| UpdateError::Read { from: from.to_owned(), cause };
    let mut source: Box<dyn Read> = match from {
        "-" => Box::new(std::io::stdin()),
        path => Box::new(std::fs::File::open(path).map_err(failed)?),
    };
    let mut text = Vec::new();
    source.by_ref().take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut text).map_err(failed)?;
    if u64::try_from(text.len()).is_ok_and(|length| length > DOCUMENT_BYTES_MAX) {
        return Err(failed(std::io::Error::other("more than 1 MiB")));
    }
    Ok(text)
}

/// Returns `current` with `change` applied on top. Device rules stay unchanged.
///
/// The result also contains the unchanged limits, because some must be written together, such as
/// memory and swap, or CPU quota and period.
pub fn merge(current: &LinuxResources, change: &LinuxResources) -> LinuxResources {
    let mut merged = current.clone();
    if let Some(change) = &change.memory {
        let memory = merged.memory.get_or_insert_with(LinuxMemory::default);
        set(&mut memory.limit, change.limit);
        set(&mut memory.reservation, change.reservation);
        set(&mut memory.swap, change.swap);
        set(&mut memory.kernel, change.kernel);
        set(&mut memory.kernel_tcp, change.kernel_tcp);
        set(&mut memory.swappiness, change.swappiness);
        set(&mut memory.disable_oom_killer, change.disable_oom_killer);
        set(&mut memory.use_hierarchy, change.use_hierarchy);
        set(&mut memory.check_before_update, change.check_before_update);
        // If the update makes memory unlimited and gives no swap limit, make swap unlimited too.
        if change.limit == Some(-1) && change.swap.is_none() {
            memory.swap = Some(-1);
        }
    }
    if let Some(change) = &change.cpu {
        let cpu = merged.cpu.get_or_insert_with(LinuxCpu::default);
        set(&mut cpu.shares, change.shares);
        set(&mut cpu.quota, change.quota);
        set(&mut cpu.burst, change.burst);
        set(&mut cpu.period, change.period);
        set(&mut cpu.realtime_runtime, change.realtime_runtime);
        set(&mut cpu.realtime_period, change.realtime_period);
        set(&mut cpu.idle, change.idle);
        set(&mut cpu.cpus, change.cpus.clone().filter(|text| !text.is_empty()));
        set(&mut cpu.mems, change.mems.clone().filter(|text| !text.is_empty()));
    }
    if let Some(limit) = change.pids.as_ref().and_then(|pids| pids.limit) {
        merged.pids = Some(LinuxPids { limit: Some(limit) });
    }
    if let Some(change) = &change.block_io {
        let io = merged.block_io.get_or_insert_with(LinuxBlockIo::default);
        set(&mut io.weight, change.weight);
        set(&mut io.leaf_weight, change.leaf_weight);
        replace(&mut io.weight_device, &change.weight_device);
        replace(&mut io.throttle_read_bps_device, &change.throttle_read_bps_device);
        replace(&mut io.throttle_write_bps_device, &change.throttle_write_bps_device);
        replace(&mut io.throttle_read_iops_device, &change.throttle_read_iops_device);
        replace(&mut io.throttle_write_iops_device, &change.throttle_write_iops_device);
    }
    replace(&mut merged.hugepage_limits, &change.hugepage_limits);
    if change.network.is_some() {
        merged.network = change.network.clone();
    }
    merged.rdma.extend(change.rdma.clone());
    merged.unified.extend(change.unified.clone());
    merged
}

/// Returns the limits to apply in order to roll back a failed update. These are the previous limits
/// (`current`), plus default values for limits that only the failed update (`change`) had set.
pub fn former(current: &LinuxResources, change: &LinuxResources) -> LinuxResources {
    let lifted = |changed: Option<i64>| changed.map(|_| -1);
    let mut neutral = LinuxResources::default();
    if let Some(change) = &change.memory {
        let limit = lifted(change.limit);
        let swap = lifted(change.swap);
        let reservation = lifted(change.reservation);
        neutral.memory = Some(LinuxMemory { limit, swap, reservation, ..LinuxMemory::default() });
    }
    if let Some(change) = &change.cpu {
        let timed = change.quota.is_some() || change.period.is_some();
        neutral.cpu = Some(LinuxCpu {
            shares: change.shares.map(|_| SHARES_DEFAULT),
            quota: timed.then_some(-1),
            period: timed.then_some(PERIOD_US_DEFAULT),
            burst: change.burst.map(|_| 0),
            idle: change.idle.map(|_| 0),
            ..LinuxCpu::default()
        });
    }
    neutral.pids = change.pids.as_ref().map(|_| LinuxPids { limit: Some(-1) });
    merge(&neutral, current)
}

/// The kernel's default CPU shares.
const SHARES_DEFAULT: u64 = 1024;
const PERIOD_US_DEFAULT: u64 = 100_000;

fn set<T>(to: &mut Option<T>, from: Option<T>) {
    if from.is_some() {
        *to = from;
    }
}

fn replace<T: Clone>(to: &mut Vec<T>, from: &[T]) {
    if !from.is_empty() {
        *to = from.to_vec();
    }
}

fn wrong(flag: &str, value: &str, reason: impl ToString) -> UpdateError {
    UpdateError::Flag { flag: flag.to_owned(), value: value.to_owned(), reason: reason.to_string() }
}

fn parse<T: std::str::FromStr<Err: ToString>>(flag: &str, value: &str) -> Result<T, UpdateError> {
    value.parse().map_err(|error: T::Err| wrong(flag, value, error.to_string()))
}

fn limit(flag: &str, value: &str) -> Result<i64, UpdateError> {
    parse_limit(value).map_err(|error| wrong(flag, value, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_is_known_and_reads_its_value() {
        let mut change = Change::default();
        for flag in FLAGS.iter().filter(|flag| **flag != "resources") {
            change.flag(flag, "10").unwrap();
        }
        assert_eq!(change.resources.cpu.as_ref().unwrap().burst, Some(10));
        assert_eq!(change.rdt.as_ref().unwrap().mem_bw_schema.as_deref(), Some("10"));
        assert_eq!(change.warnings.len(), 2);
        for (flag, value) in [("cpu-share", "-1"), ("memory", "lots"), ("blkio-weight", "70000"), ("nothing", "1")] {
            assert!(change.flag(flag, value).unwrap_err().to_string().contains(flag));
        }
    }

    #[test]
    fn a_change_keeps_what_it_does_not_name() {
        let mut current = Change::default();
        current.flag("memory", "100").unwrap();
        current.flag("memory-swap", "200").unwrap();
        current.flag("cpuset-cpus", "0-1").unwrap();
        let mut change = Change::default();
        change.flag("memory", "150").unwrap();
        change.flag("pids-limit", "5").unwrap();
        let merged = merge(&current.resources, &change.resources);
        let memory = merged.memory.unwrap();
        assert_eq!((memory.limit, memory.swap), (Some(150), Some(200)));
        assert_eq!(merged.cpu.unwrap().cpus.as_deref(), Some("0-1"));
        assert_eq!(merged.pids.unwrap().limit, Some(5));
    }

    #[test]
    fn rollback_restores_old_limits_and_removes_new_ones() {
        let mut current = Change::default();
        let mut change = Change::default();
        current.flag("memory", "100").unwrap();
        for (flag, value) in [("memory", "200"), ("memory-reservation", "50"), ("pids-limit", "7"), ("cpu-share", "1")]
        {
            change.flag(flag, value).unwrap();
        }
        let former = former(&current.resources, &change.resources);
        let memory = former.memory.unwrap();
        assert_eq!((memory.limit, memory.swap, memory.reservation), (Some(100), None, Some(-1)));
        assert_eq!(former.pids.unwrap().limit, Some(-1));
        let cpu = former.cpu.unwrap();
        assert_eq!((cpu.shares, cpu.quota, cpu.period), (Some(1024), None, None));
    }

    #[test]
    fn lifting_the_memory_limit_lifts_the_swap_limit() {
        let mut change = Change::default();
        change.flag("memory", "-1").unwrap();
        assert_eq!(merge(&LinuxResources::default(), &change.resources).memory.unwrap().swap, Some(-1));
    }

    #[test]
    fn a_document_replaces_the_flags_and_names_what_is_wrong() {
        let mut change = Change::default();
        change.flag("memory", "5").unwrap();
        change.document("-", br#"{"cpu": {"idle": 1}}"#).unwrap();
        assert_eq!(change.resources.memory, None);
        assert_eq!(change.resources.cpu.as_ref().unwrap().idle, Some(1));
        assert!(
            change
                .document("x.json", br#"{"memory": {"limit": "much"}}"#)
                .unwrap_err()
                .to_string()
                .contains("memory.limit")
        );
    }
}

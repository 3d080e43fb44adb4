//! Reads the CPU, memory, block I/O and process counters of a cgroup, on cgroup v1 and v2.

use super::{folder, keyed, number};
use crate::observe::parse::{self, TICK_NS};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The counters of a cgroup at one moment. A counter that cannot be read is zero.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Counters {
    pub cpu: Cpu,
    pub memory: Memory,
    pub devices: Vec<BlockDevice>,
    /// Number of processes and threads.
    pub pids: u64,
    /// The limit on `pids`, if there is one.
    pub pids_limit: Option<u64>,
}

/// CPU time since the cgroup was created.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cpu {
    pub total_ns: u64,
    pub user_ns: u64,
    pub kernel_ns: u64,
    /// Time on each processor. Empty on cgroup v2.
    pub per_cpu_ns: Vec<u64>,
    /// Number of scheduling periods under a CPU limit.
    pub periods: u64,
    /// Number of periods in which the cgroup reached its CPU limit.
    pub throttled_periods: u64,
    pub throttled_ns: u64,
}

/// Memory usage in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Memory {
    /// Current usage, including the file cache.
    pub usage: u64,
    /// Highest usage so far. Zero on cgroup v2.
    pub peak: u64,
    /// Number of times that the usage reached the limit. Zero on cgroup v2.
    pub failures: u64,
    pub limit: Option<u64>,
    /// The contents of `memory.stat`.
    pub details: BTreeMap<String, u64>,
}

/// The I/O of a cgroup on one block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BlockDevice {
    pub major: u64,
    pub minor: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Number of read operations.
    pub reads: u64,
    /// Number of write operations.
    pub writes: u64,
}

impl Counters {
    /// Reads the counters of the cgroup with this path.
    pub fn read(cgroup: &str) -> Self {
        let pids = folder("pids", cgroup);
        Self {
            cpu: Cpu::read(&folder("cpuacct", cgroup), &folder("cpu", cgroup)),
            memory: Memory::read(&folder("memory", cgroup)),
            devices: block_devices(&folder("blkio", cgroup)),
            pids: number(&pids.join("pids.current")).unwrap_or(0),
            pids_limit: number(&pids.join("pids.max")),
        }
    }
}

impl Cpu {
    fn read(accounting: &Path, scheduling: &Path) -> Self {
        let stat = table(&scheduling.join("cpu.stat"));
        let count = |key: &str| stat.get(key).copied();
        let micros = |key: &str| count(key).unwrap_or(0).saturating_mul(1000);
        let ticks = |key| keyed(&accounting.join("cpuacct.stat"), key).map(|ticks| ticks.saturating_mul(TICK_NS));
        let per_cpu = text(&accounting.join("cpuacct.usage_percpu"));
        Self {
            total_ns: number(&accounting.join("cpuacct.usage")).unwrap_or_else(|| micros("usage_usec")),
            user_ns: ticks("user").unwrap_or_else(|| micros("user_usec")),
            kernel_ns: ticks("system").unwrap_or_else(|| micros("system_usec")),
            per_cpu_ns: per_cpu.split_whitespace().filter_map(|word| word.parse().ok()).collect(),
            periods: count("nr_periods").unwrap_or(0),
            throttled_periods: count("nr_throttled").unwrap_or(0),
            throttled_ns: count("throttled_time").unwrap_or_else(|| micros("throttled_usec")),
        }
    }
}

impl Memory {
    fn read(folder: &Path) -> Self {
        let file = |name: &str| number(&folder.join(name));
        Self {
            usage: file("memory.usage_in_bytes").or_else(|| file("memory.current")).unwrap_or(0),
            peak: file("memory.max_usage_in_bytes").unwrap_or(0),
            failures: file("memory.failcnt").unwrap_or(0),
            // cgroup v1 reports "no limit" as a number close to `i64::MAX`.
            limit: file("memory.limit_in_bytes").or_else(|| file("memory.max")).filter(|limit| *limit < 1 << 60),
            details: table(&folder.join("memory.stat")),
        }
    }

    /// Returns the anonymous memory: heaps and stacks.
    pub fn rss(&self) -> u64 {
        self.detail("total_rss", "anon")
    }

    /// Returns the size of the file cache.
    pub fn cache(&self) -> u64 {
        self.detail("total_cache", "file")
    }

    fn detail(&self, version_1: &str, version_2: &str) -> u64 {
        self.details.get(version_1).or_else(|| self.details.get(version_2)).copied().unwrap_or(0)
    }

    /// Returns the usage without the file cache that the kernel can reclaim.
    pub fn without_cache(&self) -> u64 {
        self.usage.saturating_sub(self.detail("total_inactive_file", "inactive_file"))
    }
}

fn block_devices(folder: &Path) -> Vec<BlockDevice> {
    let version_1 = |name: &str| {
        let file = |suffix: &str| fs::read_to_string(folder.join(format!("blkio.throttle.{name}{suffix}")));
        file("_recursive").or_else(|_| file("")).unwrap_or_default()
    };
    let bytes = version_1("io_service_bytes");
    let operations = version_1("io_serviced");
    let unified = text(&folder.join("io.stat"));
    let mut devices = BTreeMap::new();
    for (text, is_bytes) in [(&bytes, true), (&operations, false), (&unified, false)] {
        for (device, counter, value) in parse::block_counters(text, is_bytes) {
            let Some((major, minor)) = device_number(device) else { continue };
            let BlockDevice { read_bytes, written_bytes, reads, writes, .. } =
                devices.entry((major, minor)).or_insert_with(|| BlockDevice { major, minor, ..BlockDevice::default() });
            *[read_bytes, written_bytes, reads, writes][counter] = value;
        }
    }
    devices.into_values().collect()
}

/// Parses `MAJOR:MINOR`.
fn device_number(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Reads a file of `KEY NUMBER` lines.
fn table(file: &Path) -> BTreeMap<String, u64> {
    let pair = |line: &str| line.split_once(' ').and_then(|(key, value)| Some((key.to_owned(), value.parse().ok()?)));
    text(file).lines().filter_map(pair).collect()
}

fn text(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the counters from a directory that holds `files`.
    fn read(name: &str, files: &[(&str, &str)]) -> (Cpu, Memory, Vec<BlockDevice>) {
        let folder = std::env::temp_dir().join(format!("shoal-counters-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        for (file, text) in files {
            fs::write(folder.join(file), text).unwrap();
        }
        let found = (Cpu::read(&folder, &folder), Memory::read(&folder), block_devices(&folder));
        fs::remove_dir_all(&folder).unwrap();
        found
    }

    #[test]
    fn both_cgroup_versions_give_the_same_counters() {
        let one = [
            ("cpuacct.usage", "30000000\n"),
            ("cpuacct.stat", "user 2\nsystem 1\n"),
            ("cpu.stat", "nr_periods 5\nnr_throttled 4\nthrottled_time 7000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 100\n"),
            ("blkio.throttle.io_service_bytes", "8:0 Read 10\n8:0 Write 20\n8:0 Total 30\nTotal 30\n"),
            ("blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n"),
        ];
        let stat =
            "usage_usec 30000\nuser_usec 20000\nsystem_usec 10000\nnr_periods 5\nnr_throttled 4\nthrottled_usec 7\n";
        let two = [
            ("cpu.stat", stat),
            ("memory.current", "900\n"),
            ("memory.max", "max\n"),
            ("memory.stat", "inactive_file 100\n"),
            ("io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
        ];
        for (cpu, memory, devices) in [read("one", &one), read("two", &two)] {
            assert_eq!((cpu.total_ns, cpu.user_ns, cpu.kernel_ns), (30_000_000, 20_000_000, 10_000_000));
            assert_eq!((cpu.periods, cpu.throttled_periods, cpu.throttled_ns), (5, 4, 7000));
            assert_eq!((memory.without_cache(), memory.limit), (800, None));
            let expected = BlockDevice { major: 8, minor: 0, read_bytes: 10, written_bytes: 20, reads: 1, writes: 2 };
            assert_eq!(devices, [expected]);
        }
    }
}

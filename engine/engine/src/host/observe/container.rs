//! Samples one container from the files of its cgroup, on cgroup v1 and v2.

use super::source::Source;
use crate::observe::parse::{self, Sums, TICK_NS};
use crate::observe::{ContainerField as F, ContainerPoint};
use std::path::{Path, PathBuf};

/// Maximum number of samples in a row that repeat the details of an idle container. The kernel may
/// write back or reclassify its file cache while it is idle, so the details are read now and then.
const IDLE_SAMPLES_MAX: u8 = 5;

const DISK: [F; 4] = [F::DiskReadBytes, F::DiskWrittenBytes, F::DiskReads, F::DiskWrites];
const NETWORK: [F; 8] = [
    F::ReceivedBytes,
    F::ReceivedPackets,
    F::ReceivedErrors,
    F::ReceivedDropped,
    F::SentBytes,
    F::SentPackets,
    F::SentErrors,
    F::SentDropped,
];

/// The open counter files of one run of a container.
///
/// The network file keeps the container's network namespace alive, so drop this at the exit.
#[derive(Debug)]
pub(crate) struct Meter {
    /// Only on cgroup v1.
    cpu_usage: Source,
    /// Only on cgroup v1.
    cpu_modes: Source,
    cpu_stat: Source,
    memory_usage: Source,
    memory_limit: Source,
    memory_peak: Source,
    memory_stat: Source,
    memory_events: Source,
    /// The kills of earlier runs, each of which had its own cgroup.
    earlier_oom_kills: u64,
    pids: Source,
    disk_bytes: Source,
    /// Only on cgroup v1.
    disk_operations: Source,
    network: Source,
    traffic: Sums<8>,
    buffer: Vec<u8>,
    point: ContainerPoint,
    /// Number of samples that may still skip the details.
    skips_left: u8,
}

impl Meter {
    /// Opens the files of a container. `folder` returns its cgroup's directory for a controller,
    /// and `process` is the directory of its init process in `/proc`, if it has its own network.
    pub(crate) fn open(folder: &dyn Fn(&str) -> PathBuf, process: Option<&Path>, earlier_oom_kills: u64) -> Self {
        let [accounting, cpu, memory, pids, disk] = ["cpuacct", "cpu", "memory", "pids", "blkio"].map(folder);
        let bytes = ["blkio.throttle.io_service_bytes_recursive", "blkio.throttle.io_service_bytes", "io.stat"];
        let operations = ["blkio.throttle.io_serviced_recursive", "blkio.throttle.io_serviced"];
        Self {
            cpu_usage: Source::open(&accounting, &["cpuacct.usage"]),
            cpu_modes: Source::open(&accounting, &["cpuacct.stat"]),
            cpu_stat: Source::open(&cpu, &["cpu.stat"]),
            memory_usage: Source::open(&memory, &["memory.usage_in_bytes", "memory.current"]),
            memory_limit: Source::open(&memory, &["memory.limit_in_bytes", "memory.max"]),
            memory_peak: Source::open(&memory, &["memory.max_usage_in_bytes", "memory.peak"]),
            memory_stat: Source::open(&memory, &["memory.stat"]),
            memory_events: Source::open(&memory, &["memory.oom_control", "memory.events"]),
            earlier_oom_kills,
            pids: Source::open(&pids, &["pids.current"]),
            disk_bytes: Source::open(&disk, &bytes),
            disk_operations: Source::open(&disk, &operations),
            network: process.map(|process| Source::open(process, &["net/dev"])).unwrap_or_default(),
            traffic: Sums::after([0; 8]),
            buffer: Vec::new(),
            point: ContainerPoint::new(0),
            skips_left: 0,
        }
    }

    /// Takes a sample. If the container has used no CPU time, the other values are repeated from
    /// the previous sample, which saves most of the work.
    pub(crate) fn sample(&mut self, time_ms: u64) -> &ContainerPoint {
        let traffic = |point: &ContainerPoint| (point.get(F::ReceivedBytes), point.get(F::SentBytes));
        let before = self.point;
        self.point.time_ms = time_ms;
        self.read_cpu_time();
        let is_idle = before.get(F::CpuNs).is_some_and(|time| self.point.get(F::CpuNs) == Some(time));
        if is_idle && self.skips_left > 0 {
            self.skips_left -= 1;
            return &self.point;
        }
        self.read_cpu();
        self.read_memory();
        self.read_disk();
        self.read_network();
        self.point.set(F::Pids, self.pids.read(&mut self.buffer).and_then(parse::number));
        // The kernel forwards the packets of a router without charging its container any CPU time.
        let is_router = is_idle && traffic(&self.point) != traffic(&before);
        self.skips_left = if is_router { 0 } else { IDLE_SAMPLES_MAX };
        &self.point
    }

    /// Takes a sample with all details after the container's exit.
    pub(crate) fn last_sample(&mut self, time_ms: u64) -> &ContainerPoint {
        self.skips_left = 0;
        // The previous sample's time may have been rounded up. Stay after it.
        let is_near = self.point.time_ms.abs_diff(time_ms) < 1000;
        self.sample(if is_near { time_ms.max(self.point.time_ms + 1) } else { time_ms })
    }

    fn read_cpu_time(&mut self) {
        let Self { buffer, point, .. } = self;
        let version_1 = self.cpu_usage.read(buffer).and_then(parse::number);
        let version_2 = || nanos(parse::keyed(self.cpu_stat.read(buffer)?, ["usage_usec"])[0]);
        point.set(F::CpuNs, version_1.or_else(version_2));
    }

    fn read_network(&mut self) {
        let text = self.network.read(&mut self.buffer);
        let totals = text.map(|text| self.traffic.update(parse::interfaces(text).map(|(_, counts)| counts)));
        self.point.set_all(NETWORK, totals);
    }

    fn read_cpu(&mut self) {
        let Self { buffer, point, .. } = self;
        let ticks = parse::keyed(self.cpu_modes.read(buffer).unwrap_or_default(), ["user", "system"]);
        let [user_ns, system_ns] = ticks.map(|ticks| ticks?.checked_mul(TICK_NS));
        let keys = ["user_usec", "system_usec", "nr_periods", "nr_throttled", "throttled_time", "throttled_usec"];
        let [user_us, system_us, periods, throttled, throttled_ns, throttled_us] =
            parse::keyed(self.cpu_stat.read(buffer).unwrap_or_default(), keys);
        point.set(F::CpuUserNs, user_ns.or_else(|| nanos(user_us)));
        point.set(F::CpuSystemNs, system_ns.or_else(|| nanos(system_us)));
        point.set(F::CpuPeriods, periods);
        point.set(F::CpuThrottledPeriods, throttled);
        point.set(F::CpuThrottledNs, throttled_ns.or_else(|| nanos(throttled_us)));
    }

    fn read_memory(&mut self) {
        let Self { buffer, point, .. } = self;
        point.set(F::MemoryUsage, self.memory_usage.read(buffer).and_then(parse::number));
        point.set(F::MemoryLimit, self.memory_limit.read(buffer).map(|text| parse::memory_limit(text).unwrap_or(0)));
        let stat = self.memory_stat.read(buffer).unwrap_or_default();
        let [rss, cache, inactive] = match parse::keyed(stat, ["total_rss", "total_cache", "total_inactive_file"]) {
            [None, None, None] => parse::keyed(stat, ["anon", "file", "inactive_file"]),
            version_1 => version_1,
        };
        point.set(F::MemoryRss, rss);
        point.set(F::MemoryCache, cache);
        let usage = point.get(F::MemoryUsage);
        point.set(F::MemoryWorkingSet, usage.map(|usage| usage.saturating_sub(inactive.unwrap_or(0))));
        point.set(F::MemoryPeak, self.memory_peak.read(buffer).and_then(parse::number));
        let kills = self.memory_events.read(buffer).and_then(|text| parse::keyed(text, ["oom_kill"])[0]);
        point.set(F::OomKills, kills.map(|kills| kills.saturating_add(self.earlier_oom_kills)));
    }

    fn read_disk(&mut self) {
        let mut totals = None;
        for (source, is_bytes) in [(&self.disk_bytes, true), (&self.disk_operations, false)] {
            let Some(text) = source.read(&mut self.buffer) else { continue };
            let totals = totals.get_or_insert([0_u64; 4]);
            for (_, counter, value) in parse::block_counters(text, is_bytes) {
                totals[counter] = totals[counter].saturating_add(value);
            }
        }
        self.point.set_all(DISK, totals);
    }
}

fn nanos(micros: Option<u64>) -> Option<u64> {
    micros?.checked_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::Field;
    use std::fs;

    fn folder(name: &str, files: &[(&str, &str)]) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("shoal-meter-{name}-{}", std::process::id()));
        fs::create_dir_all(folder.join("net")).unwrap();
        files.iter().for_each(|(file, text)| fs::write(folder.join(file), text).unwrap());
        folder
    }

    fn values(name: &str, files: &[(&str, &str)]) -> Vec<Option<u64>> {
        let folder = folder(name, files);
        let point = *Meter::open(&|_| folder.clone(), Some(&folder), 0).sample(1);
        fs::remove_dir_all(&folder).unwrap();
        F::ALL.iter().map(|field| point.get(*field)).collect()
    }

    #[test]
    fn both_cgroup_versions_give_the_same_sample() {
        let network = "Inter-|\n face |\n lo: 9 9 0 0 0 0 0 0 9 9 0 0\n eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let one = [
            ("cpuacct.usage", "30000000\n"),
            ("cpuacct.stat", "user 2\nsystem 1\n"),
            ("cpu.stat", "nr_periods 5\nnr_throttled 4\nthrottled_time 7000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.max_usage_in_bytes", "950\n"),
            ("memory.stat", "rss 1\ninactive_file 1\ntotal_cache 300\ntotal_rss 600\ntotal_inactive_file 100\n"),
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            ("pids.current", "3\n"),
            ("blkio.throttle.io_service_bytes", "8:0 Read 4\n8:16 Read 6\n8:0 Write 20\n8:0 Total 24\nTotal 30\n"),
            ("blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n"),
            ("net/dev", network),
        ];
        let stat =
            "usage_usec 30000\nuser_usec 20000\nsystem_usec 10000\nnr_periods 5\nnr_throttled 4\nthrottled_usec 7\n";
        let two = [
            ("cpu.stat", stat),
            ("memory.current", "900\n"),
            ("memory.max", "max\n"),
            ("memory.peak", "950\n"),
            ("memory.stat", "anon 600\nfile 300\ninactive_file 100\n"),
            ("memory.events", "oom 7\noom_kill 2\n"),
            ("pids.current", "3\n"),
            ("io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
            ("net/dev", network),
        ];
        let cpu = [30_000_000, 20_000_000, 10_000_000, 5, 4, 7000];
        let expected = [&cpu[..], &[900, 600, 300, 800, 0, 950, 2, 3], &[10, 20, 1, 2], &[1, 2, 3, 4, 5, 6, 7, 8]];
        let expected: Vec<_> = expected.concat().into_iter().map(Some).collect();
        assert_eq!(values("one", &one), expected);
        assert_eq!(values("two", &two), expected);
        assert!(values("none", &[]).iter().all(Option::is_none));
    }

    #[test]
    fn details_are_read_after_any_activity_and_at_times_without() {
        let folder = folder("idle", &[("cpuacct.usage", "1"), ("pids.current", "1")]);
        let mut meter = Meter::open(&|_| folder.clone(), Some(&folder), 0);
        let mut pids_after = |file: &str, text: &str| {
            fs::write(folder.join(file), text).unwrap();
            meter.sample(0).get(F::Pids).unwrap()
        };
        assert_eq!([pids_after("pids.current", "1"), pids_after("pids.current", "2")], [1, 1]);
        assert_eq!(pids_after("cpuacct.usage", "2"), 2);
        assert_eq!([(); 6].map(|()| pids_after("pids.current", "3")), [2, 2, 2, 2, 2, 3]);
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn traffic_without_cpu_time_is_read_at_every_sample_once_it_is_seen() {
        let folder = folder("router", &[("cpuacct.usage", "1"), ("net/dev", "")]);
        let mut meter = Meter::open(&|_| folder.clone(), Some(&folder), 0);
        let received = [0, 1, 2, 3, 4, 5, 6, 7, 8].map(|bytes| {
            let text = format!("Inter-|\n face |\n eth0: {bytes} 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n");
            fs::write(folder.join("net/dev"), text).unwrap();
            meter.sample(0).get(F::ReceivedBytes).unwrap()
        });
        assert_eq!(received, [0, 0, 0, 0, 0, 0, 6, 7, 8]);
        fs::remove_dir_all(&folder).unwrap();
    }
}

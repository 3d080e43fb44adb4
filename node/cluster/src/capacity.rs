//! Measures this host's free CPU, memory and disk space, and its listening ports.
//!
//! The result, a [`HostCapacity`], is replicated to the nodes of the same site and is not stored on
//! disk. It is published again only when a value changes by more than a threshold. These figures
//! show actual usage; the scheduler tracks resource reservations separately.

use base::controller::{Controller, Next};
use base::journal::{self, Subject};
use base::tables::{Format, Ids, Owner, Record, Table, require};
use client::view::HostCapacity;
use kernel::machine::meminfo_bytes;
use p2p::Mesh;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two measurements of the host's free resources.
pub const POLL_EVERY: Duration = Duration::from_secs(2);
/// Minimum interval between publishing changes in CPU or memory usage. These values fluctuate
/// constantly, often on all hosts at once, and would otherwise flood the mesh with updates.
const SOFT_EVERY: Duration = Duration::from_secs(30);
/// Each member lengthens that interval by this much, so a node gets at most one such row a second.
const SOFT_PER_MEMBER: Duration = Duration::from_secs(1);
/// Threshold for publishing a change in free memory or disk space, in thousandths of the total.
const STEP: u64 = 50;
/// Threshold for publishing a change in average CPU utilization, in thousandths.
const CPU_STEP: u64 = 200;
/// Maximum number of listening ports to report. If there are more, the lowest port numbers are
/// reported.
pub const PORTS_MAX: usize = 256;
/// The pause after measuring the host's resources is at least this many times the CPU time that the
/// measurement took. This limits the measuring to 0.5% of one CPU, even on hosts with many sockets.
const COST: u32 = 200;
/// The period over which CPU utilization is averaged: 30 seconds, in clock ticks of 10 ms.
const MEAN_TICKS: u64 = 3_000;

/// The free resources of the nodes of this site, by node id.
static CAPACITIES: Record<HostCapacity> = Record {
    table: Table::CAPACITY,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, _| require(!id.contains('/'), "its key is not a node"),
    owner: Owner::Node,
};

/// Returns `part / whole` in thousandths, or 0 if `whole` is 0.
fn thousandths(part: u64, whole: u64) -> u64 {
    part.saturating_mul(1_000).checked_div(whole).unwrap_or(0)
}

/// Returns true if `now` differs from the last published one, `last`, in a way that must
/// be published immediately: listening ports, total capacity or free disk space.
fn moved_hard(now: &HostCapacity, last: &HostCapacity) -> bool {
    now.ports != last.ports
        || (now.cpus, now.memory_bytes, now.disk_bytes) != (last.cpus, last.memory_bytes, last.disk_bytes)
        || thousandths(now.disk_free_bytes.abs_diff(last.disk_free_bytes), now.disk_bytes) > STEP
}

/// Returns true if free memory or CPU utilization changed by more than its threshold.
fn moved_soft(now: &HostCapacity, last: &HostCapacity) -> bool {
    thousandths(now.memory_free_bytes.abs_diff(last.memory_free_bytes), now.memory_bytes) > STEP
        || now.cpu_busy.abs_diff(last.cpu_busy) > CPU_STEP
}

/// Returns true if `now` has changed enough to be published. `last` is the last published
/// sample, and `ago` is the time since it was published.
pub fn should_publish(now: &HostCapacity, last: &HostCapacity, ago: Duration) -> bool {
    moved_hard(now, last) || (ago >= SOFT_EVERY && moved_soft(now, last))
}

/// Parses the text of `/proc/meminfo` into (total, available) memory in bytes.
fn memory(meminfo: &str) -> (u64, u64) {
    (meminfo_bytes(meminfo, "MemTotal:"), meminfo_bytes(meminfo, "MemAvailable:"))
}

/// Parses the (busy, total) ticks from `/proc/stat`, averaged over all of the host's CPUs. I/O wait
/// counts as idle.
fn ticks(stat: &str) -> (u64, u64) {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or_default();
    let fields: Vec<u64> = line.split_whitespace().take(8).filter_map(|word| word.parse().ok()).collect();
    let all: u64 = fields.iter().sum();
    let idle: u64 = fields.iter().skip(3).take(2).sum();
    let processors = stat.lines().filter(|line| line.starts_with("cpu")).count().saturating_sub(1).max(1) as u64;
    ((all - idle) / processors, all / processors)
}

/// Samples this host's resource usage.
#[derive(Clone)]
struct Sampler {
    folder: PathBuf,
    before: Option<(u64, u64)>,
    /// The moving average of CPU utilization, in millionths.
    busy: u64,
}

impl Sampler {
    fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), before: None, busy: 0 }
    }

    /// Takes one sample. Values that cannot be read are zero.
    fn sample(&mut self) -> HostCapacity {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let (memory_bytes, memory_free_bytes) = memory(&read("/proc/meminfo"));
        let disk = rustix::fs::statvfs(&self.folder).ok();
        let disk = disk.map_or((0, 0), |disk| (disk.f_frsize * disk.f_blocks, disk.f_frsize * disk.f_bavail));
        let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
        let cpu_busy = self.busy(ticks(&read("/proc/stat")));
        HostCapacity {
            v: 1,
            arch: host::architecture().to_owned(),
            cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
            cpu_busy,
            memory_bytes,
            memory_free_bytes,
            disk_bytes: disk.0,
            disk_free_bytes: disk.1,
            ports: host::listening::tcp_ports().into_iter().take(PORTS_MAX).collect(),
            extra: BTreeMap::new(),
        }
    }

    /// Updates and returns the average CPU utilization, in thousandths. The first sample covers the
    /// time since boot.
    fn busy(&mut self, now: (u64, u64)) -> u64 {
        let before = self.before.replace(now).unwrap_or_default();
        let busy = now.0.saturating_sub(before.0);
        let all = now.1.saturating_sub(before.1);
        let part = thousandths(busy, all).min(1_000) * 1_000;
        let worth = all.min(MEAN_TICKS);
        self.busy = (self.busy * (MEAN_TICKS - worth) + part * worth) / MEAN_TICKS;
        self.busy / 1_000
    }
}

/// Returns the CPU time used by this thread, for measuring the cost of taking a sample. Elapsed
/// time would overstate that cost on a busy host.
fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Publishes this host's free resources.
pub(crate) async fn run(mut controller: Controller, mesh: Mesh, site: String, folder: PathBuf) {
    let mut last = Sampler::new(&folder);
    let mut published: Option<(HostCapacity, Instant)> = None;
    let mut last_error = String::new();
    loop {
        let members = u32::try_from(controller.next().await.ranking().candidates.len()).unwrap_or(0);
        let pass = async {
            let mut sampler = last.clone();
            let measured = tokio::task::spawn_blocking(move || {
                let began = processor_time();
                let means = sampler.sample();
                (sampler, means, processor_time().saturating_sub(began))
            });
            let (sampler, means, cost) = measured.await?;
            last = sampler;
            let ago = |at: &Instant| at.elapsed().saturating_sub(SOFT_PER_MEMBER * members);
            if published.as_ref().is_none_or(|(before, at)| should_publish(&means, before, ago(at))) {
                match CAPACITIES.put(&mesh.id().to_string(), &means).in_site(&site).apply(&mesh).await {
                    Ok(_) => published = Some((means, Instant::now())),
                    Err(p2p::mesh::Error::Stopped) => {}
                    // A full disk has its own condition. The next pass tries again.
                    Err(error) => {
                        let text = format!("failed to publish this host's free resources: {error}");
                        if text != last_error {
                            journal::fault("means", Subject::Node(&mesh.id().to_string()), &text);
                            last_error = text;
                        }
                    }
                }
            }
            Ok(if cost * COST < POLL_EVERY { Next::Poll(POLL_EVERY) } else { Next::After(cost * COST) })
        };
        controller.done(pass.await);
    }
}

/// Returns the published resources of the nodes in this site, by node id.
pub async fn of_all(mesh: &Mesh) -> Result<BTreeMap<String, HostCapacity>, p2p::mesh::Error> {
    Ok(CAPACITIES.list_live(mesh).await?.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    fn means() -> HostCapacity {
        HostCapacity {
            v: 1,
            cpus: 4,
            cpu_busy: 200,
            memory_bytes: 100 * GB,
            memory_free_bytes: 50 * GB,
            disk_bytes: 1_000 * GB,
            disk_free_bytes: 500 * GB,
            ports: vec![22, 80],
            ..HostCapacity::default()
        }
    }

    #[test]
    fn small_changes_are_ignored_and_volatile_ones_are_rate_limited() {
        let published = means();
        let soon = Duration::from_secs(2);
        let later = SOFT_EVERY;
        let judge = |change: fn(&mut HostCapacity)| {
            let mut now = means();
            change(&mut now);
            (should_publish(&now, &published, soon), should_publish(&now, &published, later))
        };
        assert_eq!(judge(|_| ()), (false, false));
        assert_eq!(judge(|now| now.memory_free_bytes -= 5 * GB), (false, false));
        assert_eq!(judge(|now| now.memory_free_bytes -= 6 * GB), (false, true));
        assert_eq!(judge(|now| now.cpu_busy += 200), (false, false));
        assert_eq!(judge(|now| now.cpu_busy += 201), (false, true));
        assert_eq!(judge(|now| now.disk_free_bytes -= 50 * GB), (false, false));
        assert_eq!(judge(|now| now.disk_free_bytes -= 51 * GB), (true, true));
        assert_eq!(judge(|now| now.ports.push(443)), (true, true));
        assert_eq!(judge(|now| now.memory_bytes *= 2), (true, true));
    }

    #[test]
    fn the_kernels_tables_are_read() {
        let meminfo = "MemTotal:       24577000 kB\nMemFree:  1 kB\nMemAvailable:   12000000 kB\n";
        assert_eq!(memory(meminfo), (24_577_000 * 1024, 12_000_000 * 1024));
        assert_eq!(memory("nonsense"), (0, 0));
        assert_eq!(ticks("cpu  10 20 30 400 40 0 5 5 7 0\ncpu0 1 1 1 1\n"), (70, 510));
        assert_eq!(ticks("cpu  10 20 30 400 40 0 5 5 7 0\ncpu0 1\ncpu1 1\nintr 5\n"), (35, 255));
        assert_eq!(ticks(""), (0, 0));
    }

    #[test]
    fn cpu_utilization_is_a_moving_average() {
        let mut sampler = Sampler::new(Path::new("/"));
        assert_eq!(sampler.busy((1_000, 10_000)), 100);
        assert_eq!(sampler.busy((1_000, 10_000)), 100, "no time passed");
        assert_eq!(sampler.busy((1_200, 10_200)), 160, "two busy seconds of thirty");
        let mut often = sampler.busy;
        for second in 1..=30 {
            often = sampler.busy((1_200, 10_200 + second * 100));
        }
        assert_eq!(often, 57, "30 idle seconds, sampled every second");
        sampler.busy = 160_000;
        sampler.before = Some((0, 0));
        assert_eq!(sampler.busy((0, 3_000)), 0, "30 idle seconds, sampled once");
        let real = Sampler::new(Path::new("/")).sample();
        assert!(real.memory_bytes > 0 && real.disk_bytes > 0 && real.cpus > 0, "{real:?}");
    }

    #[test]
    fn a_row_of_a_newer_build_keeps_its_fields() {
        let row: HostCapacity = serde_json::from_str(r#"{"v":2,"arch":"amd64","gpus":3}"#).unwrap();
        assert_eq!(serde_json::to_value(&row).unwrap()["gpus"], 3);
    }
}

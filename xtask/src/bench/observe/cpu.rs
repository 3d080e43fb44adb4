//! Compares the CPU time of sampling with that of Netdata's plugin for cgroups.
//!
//! One host samples every second and one every 10 seconds. A Netdata with the same interval watches
//! each host's containers. Our side is all CPU time of all monitors, plus compaction.

use super::programs::{Server, print_version};
use super::rig::{Host, Rig, at_least, read, status, wait_for};
use crate::bench::figure::Figures;
use crate::shell::Result;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

/// The samples between two compactions, with the default settings.
const SAMPLES_PER_COMPACTION: u32 = 90;

pub(super) fn run(rig: &Rig, figures: &mut Figures) -> Result<()> {
    print_version("netdata", "netdata", "-v")?;
    // The period holds one compaction of the fast host.
    let samples = if rig.is_quick { 20 } else { SAMPLES_PER_COMPACTION };
    let pairs = [Pair::start(rig, 10, samples)?, Pair::start(rig, 1, samples)?];
    pairs.iter().try_for_each(|pair| wait_for("samples of all containers", || pair.check(rig.containers())))?;
    let began = Instant::now();
    let before = [pairs[0].cpu()?, pairs[1].cpu()?];
    std::thread::sleep(Duration::from_secs(samples.into()));
    let after = [pairs[0].cpu()?, pairs[1].cpu()?];
    let elapsed_ms = began.elapsed().as_secs_f64() * 1e3;
    let compaction_ms = after[1].children - before[1].children;
    if compaction_ms <= 0.0 {
        return Err("no compaction ended during the measurement".to_owned());
    }
    println!("one compaction of {samples} samples of each container took {compaction_ms:.0} ms of CPU");
    let percent = |ms: f64| ms / elapsed_ms * 100.0;
    for ((pair, before), after) in pairs.iter().zip(before).zip(after) {
        pair.check(rig.containers())?;
        // The slow host compacts as many samples, but that much more seldom.
        let ours = after.monitors - before.monitors + compaction_ms / f64::from(pair.interval_seconds);
        let name = format!("cpu-of-{}-containers-every-{}s", rig.containers(), pair.interval_seconds);
        figures.ratio(&name, "%", percent(ours), "netdata", percent(after.netdata - before.netdata), Some(0.2));
    }
    Ok(())
}

/// A host with containers, and the Netdata that watches them.
struct Pair {
    netdata: Server,
    host: Host,
    monitors: Vec<u32>,
    interval_seconds: u32,
}

/// CPU times in milliseconds.
#[derive(Clone, Copy)]
struct Times {
    monitors: f64,
    /// The processes that monitors have started and waited for.
    children: f64,
    netdata: f64,
}

impl Pair {
    fn start(rig: &Rig, interval_seconds: u32, samples: u32) -> Result<Self> {
        let settings = format!("interval = '{interval_seconds}s'\ncompact-every = '{}s'", interval_seconds * samples);
        let host = rig.host(&format!("every-{interval_seconds}s"), &settings)?;
        host.start_containers(rig.containers(), rig.containers().div_ceil(10), Duration::from_secs(2))?;
        let pids = host.container_pids()?;
        let monitors = pids.iter().map(|pid| status(*pid, "PPid")).collect::<Result<_>>()?;
        let port = if interval_seconds == 1 { 19_998 } else { 19_999 };
        let cgroup = parent_cgroup(*pids.first().ok_or("no container runs")?)?;
        Ok(Self { netdata: Server::netdata(rig, port, &cgroup, interval_seconds)?, host, monitors, interval_seconds })
    }

    fn cpu(&self) -> Result<Times> {
        let sum = |of: fn(u32) -> Result<f64>| self.monitors.iter().map(|pid| of(*pid)).sum::<Result<f64>>();
        Ok(Times { monitors: sum(own_ms)?, children: sum(children_ms)?, netdata: own_ms(self.netdata.pid())? })
    }

    /// Fails unless both sides have recent samples of all containers.
    fn check(&self, containers: u32) -> Result<()> {
        let recent = 3 * self.interval_seconds + 2;
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() - u64::from(recent);
        let charts = self.netdata.get("/api/v1/allmetrics", &["format=json"])?.json()?;
        for context in ["cgroup.cpu", "cgroup.mem_usage"] {
            let charts = charts.as_object().into_iter().flat_map(|charts| charts.values());
            let fresh =
                charts.filter(|chart| chart["context"] == context && chart["last_updated"].as_u64() >= Some(since));
            at_least(fresh.count(), containers, &format!("charts {context} of Netdata are recent"))?;
        }
        let template = "{{range .subjects}}{{if .metrics}}+{{end}}{{end}}";
        let sampled = self.host.shoal(&["stats", "--since", &format!("{recent}s"), "--format", template])?;
        at_least(sampled.len(), containers, "containers have recent samples")
    }
}

/// Returns the cgroup above that in which the CPU time of process `pid` is counted.
fn parent_cgroup(pid: u32) -> Result<PathBuf> {
    let text = read(&format!("/proc/{pid}/cgroup"))?;
    let line = text.lines().find(|line| line.contains("cpuacct")).or_else(|| text.lines().last());
    let parent = line.and_then(|line| line.splitn(3, ':').nth(2)?.rsplit_once('/'));
    parent.map(|(parent, _)| parent.into()).ok_or_else(|| format!("process {pid} has no cgroup"))
}

/// Returns the CPU time of the threads of a process, which the scheduler counts in nanoseconds.
fn own_ms(pid: u32) -> Result<f64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_err(|error| format!("process {pid}: {error}"))?;
    let nanos = |thread: std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<f64>().ok()
    };
    Ok(threads.flatten().filter_map(nanos).sum::<f64>() / 1e6)
}

/// Returns `cutime` plus `cstime`, which count ticks of 10 ms; see proc_pid_stat(5).
fn children_ms(pid: u32) -> Result<f64> {
    let stat = read(&format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    Ok(fields.skip(13).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() * 10.0)
}

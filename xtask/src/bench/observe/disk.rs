//! Compares the disk space of a sample, and the time of a graph, with Prometheus on the same data.
//!
//! The data is recorded from real containers, half of them busy, a hundred times faster than by
//! default. Its times are then stretched to two hours, the length of a block of Prometheus. Sizes
//! include labels, times and indexes.

use super::programs::{Server, ask_node};
use super::rig::{Host, Rig, at_least, bytes_in, debian, median};
use crate::bench::figure::Figures;
use crate::shell::{self, Result};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{Duration, SystemTime};

const RECORDED_INTERVAL_MS: u64 = 100;
const INTERVAL_SECONDS: u64 = 10;
const BLOCK_SECONDS: u64 = 7200;
const GRAPH_SECONDS: u64 = 900;
const ROUNDS: usize = 21;

#[derive(Deserialize)]
struct Series {
    labels: BTreeMap<String, String>,
    samples: Vec<(u64, f64)>,
}

pub(super) fn run(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let (containers, samples) = if rig.is_quick { (4, 100) } else { (20, BLOCK_SECONDS / INTERVAL_SECONDS) };
    let start = (now_ms() / 1000 / BLOCK_SECONDS - 1) * BLOCK_SECONDS;
    let recorded = record(rig, containers, samples, start)?;
    for (name, prefix) in [("busy", "busy-"), ("all", "")] {
        let chosen: Vec<&Series> = recorded.iter().filter(|series| series.labels["name"].starts_with(prefix)).collect();
        let count = chosen.iter().map(|series| series.samples.len()).sum::<usize>() as f64;
        let file = rig.write(&format!("{name}.txt"), &open_metrics(&chosen))?;
        let blocks = format!("{name}-blocks");
        let promtool = debian("promtool", "prometheus")?;
        shell::output(&promtool, &["tsdb", "create-blocks-from", "openmetrics", &file, &rig.path(&blocks)])?;
        let host = rig.host(name, "")?;
        host.shoal(&["system", "import-metrics", &file])?;
        let ours = bytes_in(&[&host.path("data/observe/metrics")])?;
        let theirs = bytes_in(&[&rig.path(&blocks)])?;
        println!("{name} containers: {} series, {count} samples", chosen.len());
        figures.ratio(
            &format!("bytes-a-sample-of-{name}-containers"),
            "B",
            ours / count,
            "prometheus",
            theirs / count,
            Some(0.42),
        );
        if prefix.is_empty() {
            host.start_node()?;
            let prometheus = Server::prometheus(rig, &blocks, "")?;
            let until = start + samples * INTERVAL_SECONDS;
            let [ours, theirs] = graph_ms(&host, &prometheus, until - GRAPH_SECONDS, until)?;
            figures.ratio(
                &format!("graph-of-15-minutes-of-{containers}-containers"),
                "ms",
                ours,
                "prometheus",
                theirs,
                Some(2.0),
            );
        }
    }
    Ok(())
}

fn now_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(0)
}

/// Returns all series of new containers. Their times are in seconds, and begin at `start`.
fn record(rig: &Rig, containers: u32, samples: u64, start: u64) -> Result<Vec<Series>> {
    let host = rig.host("recording", &format!("interval = '{RECORDED_INTERVAL_MS}ms'"))?;
    host.start_containers(containers, containers / 2 - 1, Duration::from_millis(RECORDED_INTERVAL_MS))?;
    let since = (now_ms() / 1000 + 1) * 1000;
    let until = since + samples * RECORDED_INTERVAL_MS;
    std::thread::sleep(Duration::from_millis(until + 1000 - now_ms()));
    host.start_node()?;
    let range = [format!("since={}", since / 1000), format!("until={}", until / 1000)];
    let mut all = Vec::new();
    for name in host.shoal(&["ps", "--format", "{{.Names}}"])?.lines() {
        let selector = format!("match={{name=\"{name}\"}}");
        let step = format!("step={RECORDED_INTERVAL_MS}ms");
        let mut answer = ask_node(&host, "/v1/observe/metrics", &[&selector, &step, &range[0], &range[1]])?.json()?;
        let series: Vec<Series> = serde_json::from_value(answer["series"].take()).map_err(|error| error.to_string())?;
        at_least(series.len(), 1, &format!("series of {name} are stored"))?;
        all.extend(series);
    }
    for series in &mut all {
        series.labels.remove("node");
        series.samples.retain(|(time, _)| (since..until).contains(time));
        // A sample that was taken late is spread over two steps. Stored values have at most three
        // decimals for seconds, and none otherwise.
        let scale = if series.labels["__name__"].contains("_seconds") { 1000.0 } else { 1.0 };
        for (time, value) in &mut series.samples {
            *time = start + (*time - since) / RECORDED_INTERVAL_MS * INTERVAL_SECONDS;
            *value = (*value * scale).round() / scale;
        }
    }
    all.sort_by(|one, other| one.labels.cmp(&other.labels));
    Ok(all)
}

fn open_metrics(all: &[&Series]) -> String {
    let mut text = String::new();
    for Series { labels, samples } in all {
        let pairs = labels
            .iter()
            .filter(|(label, _)| *label != "__name__")
            .map(|(label, value)| format!("{label}=\"{value}\""));
        let series = format!("{}{{{}}}", labels["__name__"], pairs.collect::<Vec<_>>().join(","));
        for (time, value) in samples {
            let _ = writeln!(text, "{series} {value} {time}");
        }
    }
    text + "# EOF\n"
}

/// Returns the time that each side takes to answer with the CPU usage of every container.
fn graph_ms(host: &Host, prometheus: &Server, since: u64, until: u64) -> Result<[f64; 2]> {
    const METRIC: &str = "container_cpu_usage_seconds_total";
    let ours = [format!("match={METRIC}"), format!("since={since}"), format!("until={until}"), "rate=1".to_owned()];
    let theirs = [format!("query=rate({METRIC}[30s])"), format!("start={since}"), format!("end={until}")];
    let step = format!("step={INTERVAL_SECONDS}s");
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        let ours = ask_node(host, "/v1/observe/metrics", &[&ours[0], &ours[1], &ours[2], &ours[3], &step])?;
        let theirs = prometheus.get("/api/v1/query_range", &[&theirs[0], &theirs[1], &theirs[2], &step])?;
        let counts = (ours.count("/series")?, theirs.count("/data/result")?);
        if counts.0 == 0 || counts.0 != counts.1 {
            return Err(format!("our graph has {} series, and that of Prometheus has {}", counts.0, counts.1));
        }
        times[0].push(ours.ms);
        times[1].push(theirs.ms);
    }
    Ok(times.map(|times| median(&times)))
}

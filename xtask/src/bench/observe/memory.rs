//! Measures the memory that metrics, search and the page add to the node process.
//!
//! Each node runs one service with many replicas. The observing node samples ten times a second, so
//! that its queries read as many samples as an hour has with the default settings.

use super::programs::{Server, ask_node, print_version};
use super::rig::{Host, IMAGE, Rig, at_least, megabytes, wait_for};
use crate::bench::figure::Figures;
use crate::shell::Result;
use std::time::Duration;

const GOAL_MB: f64 = 20.0;
/// The number of times that each query and view is requested.
const ROUNDS: usize = 5;
/// The time in which the observing node takes 360 samples.
const RECORDING: Duration = Duration::from_secs(36);
/// The metrics that the page draws, and whether they are counters.
const GRAPHS: [(&str, bool); 6] = [
    ("container_cpu_usage_seconds_total", true),
    ("container_memory_working_set_bytes", false),
    ("container_network_receive_bytes_total", true),
    ("container_fs_writes_bytes_total", true),
    ("node_cpu_seconds_total", true),
    ("node_memory_MemAvailable_bytes", false),
];
/// The requests of the page that every version of the node answers.
const LISTS: [&str; 3] = ["/v1/nodes", "/v1/services", "/v1/services/web"];
/// The other requests of the page.
const VIEWS: [&str; 6] = [
    "/v1/containers",
    "/v1/images",
    "/v1/observe/tasks",
    "/v1/observe/logs?buckets=60",
    "/v1/observe/logs?q=77",
    "/metrics",
];
const PROMETHEUS: &str = "global: {scrape_interval: 1s}
scrape_configs: [{job_name: all, static_configs: [{targets: ['127.0.0.1:4780', '127.0.0.1:9100']}]}]";

pub(super) fn run(rig: &Rig, figures: &mut Figures) -> Result<()> {
    print_version("prometheus", "prometheus", "--version")?;
    print_version("prometheus-node-exporter", "prometheus-node-exporter", "--version")?;
    let (ours, peak, theirs) = observing(rig)?;
    let resident = |host: Host| megabytes(serve(rig, &host)?, "VmRSS");
    let off = resident(rig.host("off", "enabled = false")?)?;
    println!("resident memory of the node: {ours:.1} MB, at its peak {peak:.1} MB, and {off:.1} MB without observing");
    let name = format!("memory-with-{}-containers", rig.containers());
    figures.bound(&format!("{name}-above-observing-off"), "MB", ours - off, GOAL_MB);
    let mut least = off;
    match crate::bench::baseline("shoal") {
        Some(program) => {
            let older = resident(rig.host_of("baseline", &program)?)?;
            figures.bound(&format!("{name}-above-baseline"), "MB", ours - older, GOAL_MB);
            least = least.min(older);
        }
        None => figures.unmeasured(&format!("{name}-above-baseline"), "SHOAL_BASELINE names no older build"),
    }
    figures.ratio(&format!("{name}-added"), "MB", ours - least, "prometheus+node_exporter", theirs, Some(0.15));
    Ok(())
}

/// Returns the memory of an observing node after queries, its peak, and the memory of Prometheus
/// and node_exporter after the same queries about the same containers.
fn observing(rig: &Rig) -> Result<(f64, f64, f64)> {
    let host = rig.host("on", if rig.is_quick { "interval = '1s'" } else { "interval = '100ms'" })?;
    let node = serve(rig, &host)?;
    let ui = Server::ui(&host)?;
    let exporter = Server::node_exporter()?;
    let prometheus = Server::prometheus(rig, "scraped", PROMETHEUS)?;
    std::thread::sleep(if rig.is_quick { RECORDING / 10 } else { RECORDING });
    wait_for("Prometheus to scrape all containers", || {
        let answer = prometheus.get("/api/v1/query", &["query=container_memory_working_set_bytes{name!=''}"])?;
        at_least(answer.count("/data/result")?, rig.containers(), "containers")
    })?;
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let start = format!("start={}", now - RECORDING.as_secs());
    let end = format!("end={now}");
    for _ in 0..ROUNDS {
        for (metric, is_counter) in GRAPHS {
            let selector = format!("match={metric}");
            let rate = format!("rate={}", u8::from(is_counter));
            let answer = ask_node(&host, "/v1/observe/metrics", &[&selector, &rate, "since=36s", "step=100ms"])?;
            let wanted = if metric.starts_with("container_") { rig.containers() } else { 1 };
            at_least(answer.count("/series")?, wanted, &format!("series of {metric} are stored"))?;
            let query = if is_counter { format!("query=rate({metric}[5s])") } else { format!("query={metric}") };
            prometheus.get("/api/v1/query_range", &[&query, &start, &end, "step=0.1"])?;
        }
        LISTS.iter().chain(&VIEWS).try_for_each(|path| ask_node(&host, path, &[]).map(drop))?;
        ui.get("/", &[])?;
    }
    let theirs = megabytes(prometheus.pid(), "VmRSS")? + megabytes(exporter.pid(), "VmRSS")?;
    Ok((megabytes(node, "VmRSS")?, megabytes(node, "VmHWM")?, theirs))
}

/// Starts a node with a service whose replicas have written some lines. Returns the node's process.
fn serve(rig: &Rig, host: &Host) -> Result<u32> {
    let node = host.start_node()?;
    let replicas = rig.containers().to_string();
    let flags = ["service", "create", "--name", "web", "--replicas", &replicas, "--stop-grace-period", "0s", "--wait"];
    host.shoal(&[&flags[..], &[IMAGE, "sh", "-c", "seq 1000; exec sleep 1d"]].concat())?;
    LISTS.iter().try_for_each(|path| ask_node(host, path, &[]).map(drop))?;
    Ok(node)
}

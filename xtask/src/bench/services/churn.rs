//! Deploys and removes stacks for a long time, and measures whether the nodes keep growing.

use super::cluster::{Cluster, PATIENCE};
use super::{NODES, Options};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, until};
use crate::bench::observe::rig::{bytes_in, median, wait_for};
use crate::shell::Result;
use std::time::{Duration, Instant};

/// The names and units of a sample's readings. Each is a sum over all nodes.
const READINGS: [(&str, &str); 5] =
    [("memory", "MB"), ("descriptors", ""), ("rows", ""), ("disk", "MB"), ("rotated-logs", "MB")];
/// Metrics and logs of removed replicas are kept for days. Here an hour has twelve such periods.
const CONFIG: &str = "[observe]\ncompact-every = '1m'\nmetrics-retention = '5m'\nlogs-retention = '5m'\n";
/// The files that a node rotates by size. They grow for hours, up to 108 MiB together.
const ROTATED: [&str; 4] = ["*/node.log*", "*/journal.jsonl*", "*/events.jsonl*", "*/observe/tasks/*"];
/// The largest ratio of the end to the middle that counts as no growth.
const FLAT: f64 = 1.05;
const PRINT_EVERY: Duration = Duration::from_secs(60);

/// Takes a sample after each removal, and compares the end of the run with its middle.
pub(super) fn run(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(20);
    let cluster = Cluster::with_config(&options.ours, NODES, CONFIG)?;
    let began = Instant::now();
    let mut print_at = Duration::ZERO;
    let mut samples = Vec::new();
    while began.elapsed() < Duration::from_secs(60) * options.minutes.into() {
        let stack = format!("round{}", samples.len() % usize::from(options.names));
        cluster.deploy(&stack, count)?;
        cluster.nodes()[0].shoal(&["stack", "rm", &stack])?;
        if !until(PATIENCE, || cluster.replicas().is_ok_and(|replicas| replicas.iter().sum::<f64>() == 0.0)) {
            return Err(format!("failed to remove {stack}: containers still run"));
        }
        // A sample fails if a file disappears while it is counted.
        let sample @ [memory, descriptors, rows, disk, logs] = wait_for("a sample", || sample(&cluster))?;
        samples.push(sample);
        if began.elapsed() >= print_at {
            let seconds = began.elapsed().as_secs();
            println!(
                "churn {seconds} s, {stack}: {memory:.1} MB, {descriptors} descriptors, {rows} rows, \
                 disk {disk:.1} MB, rotated logs {logs:.1} MB"
            );
            print_at += PRINT_EVERY;
        }
    }
    figures.value("churn-services-deployed", "", samples.len() as f64 * f64::from(count));
    for (at, (name, unit)) in READINGS.into_iter().enumerate() {
        let values: Vec<f64> = samples.iter().map(|sample| sample[at]).collect();
        let middle = final_level(&values[..values.len().div_ceil(2)], values.len());
        figures.ratio(&format!("churn-{name}"), unit, final_level(&values, values.len()), "middle", middle, Some(FLAT));
    }
    Ok(())
}

/// Returns the median of the last `values`, which are a tenth of all `total` samples.
fn final_level(values: &[f64], total: usize) -> f64 {
    median(&values[values.len() - total.div_ceil(10)..])
}

/// Takes the [`READINGS`]. Rows include tombstones. The disk excludes the [`ROTATED`] files.
fn sample(cluster: &Cluster) -> Result<[f64; 5]> {
    let open_files = |pid| std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    let descriptors: usize = cluster.node_processes().iter().map(|process| open_files(process.pid)).sum();
    let rows = |node: &Node| node.json("/v1/status")?["rows"].as_f64();
    let rows = cluster.nodes().iter().map(rows).sum::<Option<f64>>().ok_or("a node does not answer")?;
    let megabytes = |test: &[&str]| -> Result<f64> {
        let of_node = |node: &Node| bytes_in(&[&[node.visible_root().as_str()], test].concat());
        Ok(cluster.nodes().iter().map(of_node).sum::<Result<f64>>()? / 1e6)
    };
    let logs = ROTATED.iter().map(|pattern| megabytes(&["-path", pattern])).sum::<Result<f64>>()?;
    let disk = megabytes(&ROTATED.map(|pattern| ["!", "-path", pattern]).concat())?;
    Ok([cluster.memory_mb(), descriptors as f64, rows, disk, logs])
}

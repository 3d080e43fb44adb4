//! Deploys and removes stacks for a long time, and measures whether the nodes keep growing.

use super::cluster::{Cluster, PATIENCE};
use super::{NODES, Options};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, until};
use crate::bench::observe::rig::{bytes_in, median, wait_for};
use crate::shell::Result;
use std::time::{Duration, Instant};

/// The names and units of a sample's readings. Each is a sum over all nodes.
const READINGS: [(&str, &str); 4] = [("memory", "MB"), ("descriptors", ""), ("rows", ""), ("disk", "MB")];
/// The largest ratio of the end to the middle that counts as no growth.
const FLAT: f64 = 1.05;
const PRINT_EVERY: Duration = Duration::from_secs(60);

/// Takes a sample after each removal, and compares the end of the run with its middle.
pub(super) fn run(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(20);
    let cluster = Cluster::new(&options.ours, NODES)?;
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
        let sample @ [memory, descriptors, rows, disk] = wait_for("a sample", || sample(&cluster))?;
        samples.push(sample);
        if began.elapsed() >= print_at {
            let seconds = began.elapsed().as_secs();
            println!(
                "churn {seconds} s, {stack}: {memory:.1} MB, {descriptors} descriptors, {rows} rows, disk {disk:.1} MB"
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

/// Takes the [`READINGS`]. Rows include tombstones.
fn sample(cluster: &Cluster) -> Result<[f64; 4]> {
    let open_files = |pid| std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    let descriptors: usize = cluster.node_processes().iter().map(|process| open_files(process.pid)).sum();
    let rows = |node: &Node| node.json("/v1/status")?["rows"].as_f64();
    let rows = cluster.nodes().iter().map(rows).sum::<Option<f64>>().ok_or("a node does not answer")?;
    let bytes = cluster.nodes().iter().map(|node| bytes_in(&[&node.visible_root()])).sum::<Result<f64>>()?;
    Ok([cluster.memory_mb(), descriptors as f64, rows, bytes / 1e6])
}

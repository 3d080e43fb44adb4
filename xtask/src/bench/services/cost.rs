//! Measures the cost of a deploy, of one more replica, and of a mesh at rest.

use super::cluster::{Cluster, Contender};
use super::{NODES, Options, compare, measure_peer};
use crate::bench::figure::Figures;
use crate::bench::network::lan::busy_seconds;
use crate::bench::observe::rig::median;
use crate::shell::Result;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The number of services in the small mesh of [`change`].
const FEW: u16 = 10;
/// [`change`] adds a node for this many services, because a node's container subnet is a /24.
const SERVICES_PER_NODE: u16 = 200;
/// The pause before a mesh counts as idle, in multiples of `--settle`. Nodes publish their load for
/// about 90 s after any activity.
const COOLING: u32 = 5;
/// The duration of the measurement at rest, in multiples of `--settle`.
const RESTING: u32 = 6;

/// Runs `action`. Returns its result, and the machine's CPU seconds until `settle` after its end.
fn with_cpu<T>(settle: Duration, action: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let before = busy_seconds()?;
    let result = action()?;
    sleep(settle);
    Ok((result, busy_seconds()? - before))
}

/// Measures the CPU time of a deploy, and the time until all services answer.
pub(super) fn deploy(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(200);
    let measure = |contender: &Contender| {
        let cluster = Cluster::new(contender, NODES)?;
        sleep(options.settle);
        let (seconds, cpu) = with_cpu(options.settle, || cluster.deploy("bench", count))?;
        println!("deploy: all answer after {seconds:.2} s, CPU {cpu:.2} s, replicas {:.0?}", cluster.replicas()?);
        Ok((seconds, cpu))
    };
    let (seconds, cpu) = measure(&options.ours)?;
    let peers = [
        ("baseline", &options.baseline, Some(0.15), None),
        ("plain", &options.plain, Some(3.0), None),
        ("swarm", &options.swarm, None, Some(0.25)),
    ];
    for (name, peer, cpu_goal, time_goal) in peers {
        let (their_seconds, their_cpu) = measure_peer(peer.as_ref(), measure).unzip();
        compare(figures, &format!("deploy-{count}-cpu"), "s", cpu, (name, their_cpu), cpu_goal);
        compare(figures, &format!("deploy-{count}-all-answer"), "s", seconds, (name, their_seconds), time_goal);
    }
    Ok(())
}

/// Compares the CPU time of one more replica among many services and among few.
pub(super) fn change(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(1_000);
    let nodes = count.div_ceil(SERVICES_PER_NODE).max(NODES);
    let [few, few_net] = scale_by_one(options, nodes, FEW)?;
    let [many, many_net] = scale_by_one(options, nodes, count)?;
    let peer = format!("among-{FEW}");
    figures.ratio(&format!("change-among-{count}-cpu"), "s", many, &peer, few, Some(1.5));
    figures.ratio(&format!("change-among-{count}-cpu-above-rest"), "s", many_net, &peer, few_net, None);
    Ok(())
}

/// Returns the median CPU seconds of one more replica, with and without the CPU time that the
/// machine uses at rest.
fn scale_by_one(options: &Options, nodes: u16, count: u16) -> Result<[f64; 2]> {
    let cluster = Cluster::new(&options.ours, nodes)?;
    cluster.deploy("bench", count)?;
    sleep(options.settle * COOLING);
    let period = options.settle * RESTING;
    let idle_cores = with_cpu(period, || Ok(()))?.1 / period.as_secs_f64();
    let mut gross = Vec::new();
    let mut net = Vec::new();
    for round in 0..options.rounds {
        let replicas = format!("bench_s{}={}", round % count, 2 + round / count);
        let began = Instant::now();
        let (_, cpu) = with_cpu(options.settle, || cluster.nodes()[0].shoal(&["service", "scale", &replicas]))?;
        gross.push(cpu);
        net.push(cpu - idle_cores * began.elapsed().as_secs_f64());
    }
    println!("change among {count} on {nodes} nodes: CPU seconds {gross:.2?}, {idle_cores:.3} cores at rest");
    Ok([median(&gross), median(&net)])
}

/// The readings of an idle mesh. CPU use is in percent of one core.
#[derive(Clone, Copy)]
struct Rest {
    node_cpu: f64,
    machine_cpu: f64,
    memory_mb: f64,
    fullest_over_mean: f64,
}

/// Measures the CPU time, memory and balance of an idle mesh.
pub(super) fn rest(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(400);
    let measure = |contender: &Contender| {
        let cluster = Cluster::new(contender, NODES)?;
        cluster.deploy("bench", count)?;
        sleep(options.settle * COOLING);
        let period = options.settle * RESTING;
        let node_seconds = || cluster.node_processes().iter().map(|process| process.cpu_ms / 1e3).sum::<f64>();
        let before = node_seconds();
        let ((), machine_seconds) = with_cpu(period, || Ok(()))?;
        let node_cpu = (node_seconds() - before) * 100.0 / period.as_secs_f64();
        let memory_mb = cluster.memory_mb();
        let replicas = cluster.replicas()?;
        println!("rest: {} processes of nodes, replicas {replicas:.0?}", cluster.node_processes().len());
        let mean = replicas.iter().sum::<f64>() / f64::from(NODES);
        let fullest_over_mean = replicas.into_iter().fold(0.0, f64::max) / mean;
        Ok(Rest { node_cpu, machine_cpu: machine_seconds * 100.0 / period.as_secs_f64(), memory_mb, fullest_over_mean })
    };
    let ours = measure(&options.ours)?;
    let theirs = measure_peer(options.baseline.as_ref(), measure);
    let mut record = |name: &str, unit, read: fn(Rest) -> f64, goal| {
        compare(figures, &format!("rest-{count}-{name}"), unit, read(ours), ("baseline", theirs.map(read)), goal);
    };
    record("node-cpu", "%", |rest| rest.node_cpu, Some(0.2));
    record("machine-cpu", "%", |rest| rest.machine_cpu, None);
    record("node-memory", "MB", |rest| rest.memory_mb, Some(0.7));
    figures.bound(&format!("rest-{count}-fullest-over-mean"), "", ours.fullest_over_mean, 1.1);
    Ok(())
}

//! Measures the recovery after one of three hosts loses power.

use super::cluster::{Cluster, Contender};
use super::{NODES, Options, compare, measure_peer};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::Events;
use crate::bench::mesh::verdict;
use crate::shell::Result;
use std::thread::sleep;
use std::time::Instant;

/// Measures the time until all services answer again, and counts reports of live nodes as down.
pub(super) fn run(options: &Options, figures: &mut Figures) -> Result<()> {
    let count = options.services.unwrap_or(400);
    let (seconds, false_deaths) = measure_mesh(options, count)?;
    let measure = |swarm: &Contender| recover(&mut Cluster::new(swarm, NODES)?, options, count);
    let theirs = measure_peer(options.swarm.as_ref(), measure);
    compare(figures, &format!("power-{count}-all-answer"), "s", seconds, ("swarm", theirs), Some(0.25));
    figures.bound(&format!("power-{count}-live-nodes-declared-dead"), "", false_deaths as f64, 0.0);
    Ok(())
}

/// Returns the seconds of the recovery, and the false reports since the start of the deploy.
fn measure_mesh(options: &Options, count: u16) -> Result<(f64, usize)> {
    let mut cluster = Cluster::new(&options.ours, NODES)?;
    let events = Events::default();
    (1..=NODES).try_for_each(|at| events.add(&cluster.rig, at.into(), "/v1/events", verdict))?;
    let true_report = format!("{} down", cluster.rig.nodes[usize::from(NODES)].id()?);
    let seconds = recover(&mut cluster, options, count)?;
    sleep(options.settle);
    let victim = usize::from(NODES);
    let reports = events.words(|(at, event)| *at != victim && event.ends_with(" down"));
    // Each survivor reports the victim once. A missing report means that events were lost.
    let survivors = cluster.nodes().len();
    if reports.iter().filter(|report| **report == true_report).count() < survivors {
        return Err(format!("failed to see both survivors report the power cut: {reports:?}"));
    }
    Ok((seconds, reports.len() - survivors))
}

/// Deploys the services and cuts the last host's power. Returns the seconds until all answer again.
fn recover(cluster: &mut Cluster, options: &Options, count: u16) -> Result<f64> {
    cluster.deploy("bench", count)?;
    sleep(options.settle);
    let before = cluster.replicas()?;
    let began = Instant::now();
    cluster.power_off()?;
    cluster.time_answers(count, || Ok(()))?;
    let seconds = began.elapsed().as_secs_f64();
    println!("power: all answer after {seconds:.2} s, replicas {before:.0?}, then {:.0?}", cluster.replicas()?);
    Ok(seconds)
}

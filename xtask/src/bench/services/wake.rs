//! Compares the first answer of a sleeping service with `docker start` of the same image.
//!
//! Docker starts a container that exists, and a client asks its published port every millisecond.
//! shoal gets one request at its proxy, and creates and starts a container.

use super::cluster::{COMMAND, Cluster, Contender, get};
use super::{NODES, number};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, until};
use crate::bench::observe::rig::{IMAGE, median};
use crate::shell::{self, Result};
use std::time::{Duration, Instant};

/// The highest ratio to Docker's time.
const GOAL: f64 = 0.5;
const PATIENCE: Duration = Duration::from_secs(30);
/// The pause before each start, so that the last stop has no more work to do.
const REST: Duration = Duration::from_secs(1);
/// The published port of Docker's container.
const PORT: u16 = 20_000;

/// Runs the benchmark. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let rounds = number(args, "--rounds")?.unwrap_or(15);
    let absolute = |path| std::path::absolute(path).map_err(|error| format!("failed to find a program: {error}"));
    let docker = Contender::Swarm(absolute(crate::clients::dockerd::engine()?.join("docker"))?);
    let shoal = Contender::Mesh(absolute(shell::bin_dir().join("shoal"))?);
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    crate::bench::observe::isolate()?;
    let ours = wakes(&Cluster::new(&shoal, NODES)?, rounds)?;
    println!("wake: shoal {ours:.0?} ms");
    let theirs = starts(&Cluster::new(&docker, 1)?, rounds)?;
    println!("wake: docker start {theirs:.0?} ms");
    let mut figures = Figures::default();
    figures.ratio("wake-first-answer", "ms", median(&ours), "docker-start", median(&theirs), Some(GOAL));
    let Some(file) = crate::bench::value(args, "--json") else { return Ok(()) };
    std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))
}

/// Wakes a service through each node in turn, and returns the times in ms.
fn wakes(cluster: &Cluster<'_>, rounds: u16) -> Result<Vec<f64>> {
    let nodes = cluster.nodes();
    nodes[0].shoal(&["route", "add", "--name", "web", "--rule", "PathPrefix(`/`)", "--service", "web:80"])?;
    let create = "service create --name web --stop-signal SIGKILL --autoscale-min 0 --autoscale-max 1 \
        --autoscale-idle 1s --autoscale-every 500ms";
    nodes[0].shoal(&create.split(' ').chain([IMAGE]).chain(COMMAND).collect::<Vec<_>>())?;
    let wake = |node: &Node| {
        if !until(PATIENCE, || cluster.replicas().is_ok_and(|counts| counts.iter().sum::<f64>() == 0.0)) {
            return Err("failed to measure a wake: the service does not sleep".to_owned());
        }
        let request = || answers(node, 80).then_some(()).ok_or_else(|| "failed to wake the service".to_owned());
        time(cluster, request, || Ok(()))
    };
    nodes.iter().cycle().take(rounds.into()).map(wake).collect()
}

/// Starts a stopped container, and returns the times until its first answer in ms.
fn starts(cluster: &Cluster<'_>, rounds: u16) -> Result<Vec<f64>> {
    let node = &cluster.nodes()[0];
    let publish = format!("{PORT}:80");
    node.shoal(
        &[&["run", "-d", "--name", "web", "--stop-signal", "SIGKILL", "-p", &publish, IMAGE], &COMMAND[..]].concat(),
    )?;
    let poll = || {
        let deadline = Instant::now() + PATIENCE;
        while !answers(node, PORT) {
            if Instant::now() > deadline {
                return Err("failed to reach Docker's container".to_owned());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    let start = |_| {
        node.shoal(&["stop", "web"])?;
        time(cluster, poll, || node.shoal(&["start", "web"]).map(drop))
    };
    (0..rounds).map(start).collect()
}

/// Runs `client` on the client's host and `action` beside it. Returns the client's time in ms.
fn time(
    cluster: &Cluster<'_>,
    client: impl FnOnce() -> Result<()> + Send,
    action: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    std::thread::sleep(REST);
    let began = Instant::now();
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            cluster.rig.nodes[0].enter()?;
            client().map(|()| began.elapsed().as_secs_f64() * 1e3)
        });
        action()?;
        client.join().expect("the client does not panic")
    })
}

fn answers(node: &Node, port: u16) -> bool {
    get(node, port).is_some_and(|text| text.contains(" 200 OK"))
}

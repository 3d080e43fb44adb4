//! `shoal route stats` and `shoal route metrics`.

use super::output::existing;
use super::stats_table::table;
use crate::error::Error;
use crate::output::document::{Document, warn};
use clap::Args;
use client::view::NodeStats;
use client::{Client, request};
use routes::stats::{Stats, prometheus};
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use text::words::printable;

/// The time between two samples of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `route stats`.
#[derive(Debug, Args)]
pub(crate) struct Show {
    /// Show only these routes
    #[arg(value_name = "ROUTE")]
    routes: Vec<String>,
    /// Count only the requests that this node received
    #[arg(long)]
    node: Option<String>,
    /// Refresh every two seconds, and show requests per second
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    document: Document,
}

/// Print the statistics of all nodes in Prometheus's text format
#[derive(Debug, Args)]
pub(crate) struct Metrics {
    /// Print only the metrics of this node
    #[arg(long)]
    node: Option<String>,
}

pub(crate) fn show(client: &Client, show: &Show) -> Result<(), Error> {
    let names = existing(client, &show.routes)?;
    let mut earlier: Option<(Stats, Vec<String>, Instant)> = None;
    loop {
        let (proxies, failures) = fetch(client, show.node.as_deref())?;
        let mut sum = Stats::sum(&proxies);
        let now = Instant::now();
        if !names.is_empty() {
            sum.routes.retain(|route| names.contains(&route.name));
            sum.unrouted = routes::stats::Counts::default();
        }
        let nodes: Vec<String> = proxies.into_iter().map(|stats| stats.node).collect();
        if show.document.is_requested() {
            show.document.print(&sum)?;
        } else {
            if show.watch && std::io::stdout().is_terminal() {
                print!("\x1b[2J\x1b[H");
            }
            // The difference between the sums of different nodes is no rate.
            let before = earlier.as_ref().filter(|(_, before, _)| *before == nodes);
            let text = table(&sum, nodes.len(), before.map(|(stats, _, then)| (stats, now - *then)));
            text.lines().for_each(|line| println!("{}", printable(line)));
        }
        failures.iter().for_each(warn);
        if !show.watch || crate::output::closed() {
            return Ok(());
        }
        earlier = Some((sum, nodes, now));
        std::thread::sleep(WATCH_INTERVAL);
    }
}

pub(crate) fn metrics(client: &Client, metrics: &Metrics) -> Result<(), Error> {
    let (proxies, failures) = fetch(client, metrics.node.as_deref())?;
    print!("{}", prometheus(&proxies));
    failures.iter().for_each(warn);
    Ok(())
}

/// Returns the statistics of each proxy that answered, and a warning for each one that did not.
fn fetch(client: &Client, node: Option<&str>) -> Result<(Vec<Stats>, Vec<String>), Error> {
    let mut proxies = Vec::new();
    let mut failures = Vec::new();
    for NodeStats { node, stats, error } in client.call(&request::ProxyStats { node: node.map(str::to_owned) })? {
        failures.extend(error.map(|error| format!("failed to read the statistics of {node}: {error}")));
        proxies.extend(stats.map(|stats| Stats { node, ..stats }));
    }
    Ok((proxies, failures))
}

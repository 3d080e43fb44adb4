//! `shoal route logs`: prints the access logs of all nodes.

use super::output::existing;
use crate::commands::grep::print::{Layout, Printer};
use crate::commands::grep::source::Source;
use crate::commands::{connection, grep, log_query};
use crate::error::Error;
use crate::output::document::warn;
use clap::Args;
use client::logs::POLL_INTERVAL;
use client::view::NodeLog;
use client::{Client, request};
use observe::logs::Search;
use std::collections::{BTreeMap, BTreeSet};
use text::words::printable;

/// The number of lines of each node that are searched for a route's requests.
const SEARCHED_LINES: usize = 10_000;

/// Show the access logs of all nodes
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Show only the requests of these routes; needs the log format json
    #[arg(value_name = "ROUTE")]
    routes: Vec<String>,
    /// Stream new lines
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each node's log
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    tail: usize,
    /// Show only the requests that this node received
    #[arg(long)]
    node: Option<String>,
}

/// The fields of a JSON line that select and order it. A combined line has neither.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
struct Fields {
    time: String,
    route: String,
}

pub(crate) fn run(client: &Client, logs: &Logs) -> Result<(), Error> {
    let routes = existing(client, &logs.routes)?;
    if connection::direct_target().is_some() && client.call(&request::Session)?.rights.mesh.is_none() {
        return show_to_member(client, logs, &routes);
    }
    let tail = if routes.is_empty() { logs.tail } else { SEARCHED_LINES };
    let mut positions = BTreeMap::<String, String>::new();
    let mut warned = BTreeSet::new();
    loop {
        let after: Vec<String> = positions.iter().map(|(id, position)| format!("{id}={position}")).collect();
        let request = request::ProxyLog { node: logs.node.clone(), tail: Some(tail), after: Some(after.join(",")) };
        let mut batch = Vec::new();
        for NodeLog { id, node, lines, next, error } in client.call(&request)? {
            let mut warnings = Vec::from_iter(error.map(|error| format!("failed to read the log of {node}: {error}")));
            if !routes.is_empty() && lines.iter().any(|line| !line.starts_with('{')) {
                warnings.push("lines in the combined format name no route and are left out".to_owned());
            }
            warnings.iter().filter(|warning| warned.insert((*warning).clone())).for_each(warn);
            let lines = select(lines, &routes, &node);
            let surplus = if positions.contains_key(&id) { 0 } else { lines.len().saturating_sub(logs.tail) };
            batch.extend(lines.into_iter().skip(surplus));
            positions.extend(next.map(|next| (id, next)));
        }
        batch.sort_by(|(one, _), (other, _)| one.cmp(other));
        batch.iter().for_each(|(_, line)| println!("{}", printable(line)));
        if !logs.follow || crate::output::closed() {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints requests from the log search, which the node confines to the caller's projects.
fn show_to_member(
    client: &Client,
    Logs { routes: _, follow, tail, node }: &Logs,
    routes: &[String],
) -> Result<(), Error> {
    let search = Search {
        query: "source:access".to_owned(),
        containers: routes.iter().map(|route| format!("route/{route}")).collect(),
        timeout_ms: grep::TIMEOUT_MS,
        ..Search::default()
    };
    let mut printer = Printer::new(Layout::Service { timestamps: false, raw: true }, log_query::check(&search)?);
    let source = Source::mesh(client.clone(), node.clone());
    let limit = grep::LINES_MAX.min(*tail);
    if *follow {
        return source.follow(&search, limit, &mut printer);
    }
    if source.show(&search, limit, &mut printer)?.lines.is_empty() {
        eprintln!("shoal: found no request; a new one can take some seconds to appear");
        eprintln!("shoal: members see only requests to confined services, in the log format json");
    }
    Ok(())
}

/// Returns the lines of `routes` with their times. JSON lines gain the field `node`.
fn select(lines: Vec<String>, routes: &[String], node: &str) -> Vec<(String, String)> {
    let node = serde_json::Value::from(node);
    let selected = |line: String| {
        let Fields { time, route } = serde_json::from_str(&line).unwrap_or_default();
        let line = line.strip_suffix('}').map_or_else(|| line.clone(), |fields| format!("{fields},\"node\":{node}}}"));
        (routes.is_empty() || routes.contains(&route)).then_some((time, line))
    };
    lines.into_iter().filter_map(selected).collect()
}

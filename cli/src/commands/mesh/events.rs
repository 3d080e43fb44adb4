//! `shoal mesh events`: prints the events of all nodes.

use crate::commands::{connection, log_query};
use crate::error::Error;
use clap::{Args, ValueEnum};
use client::view::{EventView, EventsView};
use client::{Client, ClientError, request};
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval at which `--follow` asks for new events.
const POLL: Duration = Duration::from_secs(1);
/// Each request of `--follow` reaches back this far, for the nodes that missed an earlier one.
const OVERLAP_MS: u64 = 60_000;
/// Equal events of several nodes share a line if they are this close.
const TOGETHER_MS: u64 = 3_000;

/// Show the events of all nodes, oldest first: services, problems, members, volumes
///
/// A `resolved` line repeats the cause of its problem.
/// `shoal service ps` shows where replicas run.
#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Show events since this time, such as 10m or 2026-01-02T15:04:05
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show events until this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show only the events that this node has recorded (`self` for this host)
    #[arg(long)]
    node: Option<String>,
    /// Keep printing new events
    #[arg(short, long, conflicts_with = "until")]
    follow: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Layout::Text)]
    output: Layout,
    /// Print the stored events, which is the default
    #[arg(long = "past", hide = true)]
    _past: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Layout {
    /// The time, nodes, kind, subject and message
    Text,
    /// One JSON object per line
    Json,
}

pub(crate) fn run(client: &Client, args: &Events) -> Result<(), Error> {
    let now = kernel::time::now();
    let mut query = request::EventList {
        node: args.node.clone(),
        since_ms: log_query::time("since", args.since.as_deref(), now)?.map(|time| time / 1_000_000),
        until_ms: log_query::time("until", args.until.as_deref(), now)?.map(|time| time / 1_000_000),
    };
    let mut view = client.call(&query)?;
    let mut printed: BTreeMap<(String, String), u64> = BTreeMap::new();
    let mut warned: Vec<String> = Vec::new();
    loop {
        let EventsView { mut events, now_ms, warnings } = view;
        events.retain(|event| printed.insert((event.node.clone(), event.id.clone()), now_ms).is_none());
        printed.retain(|_, seen_ms| now_ms.saturating_sub(*seen_ms) < 2 * OVERLAP_MS);
        let lines: Vec<String> = match args.output {
            Layout::Text => text_lines(&events),
            Layout::Json => events.iter().map(serde_json::to_string).collect::<Result<_, _>>()?,
        };
        lines.iter().for_each(|line| println!("{line}"));
        if warnings != warned {
            crate::output::warn(&warnings);
            warned = warnings;
        }
        if !args.follow || crate::output::closed() {
            return Ok(());
        }
        query.since_ms = query.since_ms.max(Some(now_ms.saturating_sub(OVERLAP_MS)));
        view = poll(client, &query)?;
    }
}

/// Repeats the request after a pause, also across a restart of the node.
fn poll(client: &Client, query: &request::EventList) -> Result<EventsView, Error> {
    loop {
        std::thread::sleep(POLL);
        match client.call(query) {
            Err(error)
                if matches!(error, ClientError::Io(_)) || error.status() == Some(503) || client.connect().is_err() =>
            {
                connection::wait_until_back(client)?;
            }
            answer => return Ok(answer?),
        }
    }
}

/// Formats events. Every node records the changes of services and members, so these share a line.
fn text_lines(events: &[EventView]) -> Vec<String> {
    let mut groups: Vec<(u64, String, Vec<&str>)> = Vec::new();
    for EventView { time_ms, node, kind, subject, message, .. } in events {
        let text = format!("{kind} {subject}: {message}");
        let recent = groups.partition_point(|(first_ms, ..)| time_ms.saturating_sub(*first_ms) > TOGETHER_MS);
        match groups[recent..].iter_mut().find(|(_, other, nodes)| *other == text && !nodes.contains(&node.as_str())) {
            Some((.., nodes)) => nodes.push(node),
            None => groups.push((*time_ms, text, vec![node.as_str()])),
        }
    }
    let line = |(time_ms, text, mut nodes): (u64, String, Vec<&str>)| {
        nodes.sort_unstable();
        format!("{:.19}Z [{}] {text}", text::time::rfc3339(time_ms.saturating_mul(1_000_000)), nodes.join(","))
    };
    groups.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simultaneous_events_of_different_nodes_share_a_line() {
        let events = [(1, "n2"), (5, "n1"), (1_000, "n1"), (9_000, "n3")].map(|(time_ms, node)| EventView {
            time_ms,
            node: node.to_owned(),
            kind: "scaled".to_owned(),
            subject: "web".to_owned(),
            message: "to 2".to_owned(),
            ..EventView::default()
        });
        let wanted =
            ["0Z [n1,n2]", "1Z [n1]", "9Z [n3]"].map(|part| format!("1970-01-01T00:00:0{part} scaled web: to 2"));
        assert_eq!(text_lines(&events), wanted);
    }
}

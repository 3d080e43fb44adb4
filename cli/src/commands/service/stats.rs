//! `shoal service stats` and `shoal node stats`: draws graphs from the metrics of all nodes.

use crate::commands::stats_history::{History, Selection};
use crate::error::Error;
use crate::output::document::Document;
use crate::queries;
use clap::Args;
use client::view::{NodeView, ServiceView};
use client::{Client, request};
use observe::metrics::MetricsQuery;
use observe::report::{Kind, Subject, panel};
use std::collections::BTreeMap;

/// Draw the resource usage, requests and replicas of services, by default for the last hour
#[derive(Debug, Args)]
pub(crate) struct Services {
    /// Service names or IDs; one service gets large graphs [default: all services]
    services: Vec<String>,
    #[command(flatten)]
    flags: Flags,
}

/// Draw the resource usage of nodes, by default for the last hour
#[derive(Debug, Args)]
pub(crate) struct Nodes {
    /// Node names or IDs (`self` for this node); one node gets large graphs [default: all nodes]
    nodes: Vec<String>,
    #[command(flatten)]
    flags: Flags,
}

/// Flags of both commands.
#[derive(Debug, Args)]
struct Flags {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    document: Document,
}

const SERVICES: Kind = Kind { heading: "SERVICE", label: "service", panels: panel::SERVICE };
const NODES: Kind = Kind { heading: "NODE", label: "node", panels: panel::NODE };

pub(crate) fn services(client: &Client, args: &Services) -> Result<(), Error> {
    let source = |query: &MetricsQuery| Ok(client.call(&queries::metrics(query))?.answer);
    let mut history = History::new(&source, &args.flags.selection, SERVICES)?;
    let describe = |view: ServiceView| (view.service.spec.name, format!("{}/{}", view.running, view.wanted));
    let mut statuses: BTreeMap<String, String> =
        client.call(&request::ServiceList)?.into_iter().map(describe).collect();
    if args.services.is_empty() || args.services.iter().any(|name| !statuses.contains_key(name)) {
        for name in history.collector.sampled(&["service"])?.into_iter().flat_map(|(labels, _)| labels.into_values()) {
            statuses.entry(name).or_insert_with(|| "removed".to_owned());
        }
    }
    let named = |name: &String| match statuses.get(name) {
        Some(status) => Ok((name.clone(), status.clone())),
        None => client.call(&request::ServiceGet { name: name.to_owned() }).map(describe),
    };
    let chosen = match args.services.as_slice() {
        [] => statuses.clone().into_iter().collect(),
        names => names.iter().map(named).collect::<Result<Vec<_>, _>>()?,
    };
    history.print(chosen.into_iter().map(subject).collect(), !args.services.is_empty(), &args.flags.document)
}

pub(crate) fn nodes(client: &Client, args: &Nodes) -> Result<(), Error> {
    let source = |query: &MetricsQuery| Ok(client.call(&queries::metrics(query))?.answer);
    let history = History::new(&source, &args.flags.selection, NODES)?;
    let mut views: Vec<NodeView> = match args.nodes.as_slice() {
        [] => client.call(&request::NodeList)?,
        names => names
            .iter()
            .map(|name| client.call(&request::NodeGet { node: name.to_owned() }))
            .collect::<Result<_, _>>()?,
    };
    views.sort_by(|one, other| one.name.cmp(&other.name));
    let subjects = views
        .into_iter()
        .map(|view| subject((view.name, crate::output::listing::status(view.liveness).to_owned())))
        .collect();
    history.print(subjects, !args.nodes.is_empty(), &args.flags.document)
}

fn subject((name, status): (String, String)) -> Subject {
    Subject { keys: vec![name.clone()], name, status, ..Subject::default() }
}

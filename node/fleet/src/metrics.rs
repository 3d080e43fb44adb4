//! Evaluates a query for a graph on all nodes.

use super::{Caller, ErrorKind, Fleet, FleetError, Node, QUEUE_WITHIN, READ_WITHIN, Request, Work, in_time};
use observe::metrics::{MESH_WIDE, MetricsAnswer, MetricsPart, MetricsQuery, NODE, QueryError, Scope};
use serde::{Deserialize, Serialize};
use serve::limiter::Party;
use std::time::Duration;

/// Number of living peers that are asked for the summaries of a silent node. It exceeds the number
/// that keep them, because nodes may have joined since.
pub(crate) const KEEPERS_QUERIED: usize = 4;
/// Maximum number of silent nodes whose summaries one query reads.
pub(crate) const SILENT_MAX: usize = 16;

/// Asks for one node's part of a query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Evaluate {
    query: MetricsQuery,
    /// The value of the label `node`.
    node: String,
    /// Reads the summaries that the asked node keeps of `node`, instead of its own series.
    summaries: bool,
}

impl Request for Evaluate {
    const KIND: &'static str = "metrics";
    type Answer = MetricsPart;

    fn deadline(&self) -> Duration {
        QUEUE_WITHIN + READ_WITHIN
    }

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<MetricsPart, FleetError> {
        let Self { query, node, summaries } = self;
        let scope = Scope { node: Some(node), clock_offset_ms: caller.offset_ms, summaries };
        fleet.blocking(Work::Metrics, move |host| Ok(host.metrics_part(&query, &scope)?)).await
    }
}

impl From<QueryError> for FleetError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Invalid { .. } | QueryError::Limit { .. } => Self::invalid(error),
            QueryError::Unreadable { .. } => Self::failed(error),
        }
    }
}

/// Answers `query` for all nodes or for the node `on`. Summaries stand in for silent nodes.
pub async fn query(
    fleet: &Fleet,
    party: &Party,
    query: &MetricsQuery,
    on: Option<&str>,
) -> Result<MetricsAnswer, FleetError> {
    query.check()?;
    let _permit = in_time(fleet.0.graphs.acquire(party)).await?;
    let nodes = fleet.nodes(on).await?.into_iter().filter(|node| query.selector.allows(NODE, &node.name));
    let request = |node: &Node, summaries| Evaluate { query: query.clone(), node: node.name.clone(), summaries };
    let all = fleet.ask_each(nodes.map(|node| (node.clone(), request(&node, false))).collect()).await?;
    all.refused()?;
    let mut warnings = all.warnings();
    let is_silent = |(_, error): &&(Node, FleetError)| error.kind == ErrorKind::Silent;
    let silent: Vec<&Node> = all.failures.iter().filter(is_silent).map(|(node, _)| node).collect();
    let mut living = if silent.is_empty() { Vec::new() } else { fleet.nodes(None).await? };
    living.retain(|node| !node.is_down() && silent.iter().all(|other| other.id != node.id));
    let mut calls = Vec::new();
    for node in silent.into_iter().take(SILENT_MAX) {
        calls.push(summary(fleet, node, &living, request(node, true)));
    }
    let mut parts = Vec::new();
    for (node, keeper, part) in futures::future::join_all(calls).await.into_iter().flatten() {
        warnings.push(format!("the figures of {} come from the summary that {} keeps", node.name, keeper.name));
        parts.push(labelled(part, node));
    }
    parts.extend(all.answers.into_iter().map(|(node, part)| labelled(part, &node)));
    let query = query.clone();
    let mut answer = fleet.compute(Work::Metrics, move || query.merge(parts)).await?;
    answer.warnings.splice(..0, warnings);
    Ok(answer)
}

/// Returns the most complete summary of `node` and the peer that keeps it. Only one summary is
/// used, because a sum over two would count the node twice.
async fn summary<'a>(
    fleet: &Fleet,
    node: &'a Node,
    living: &[Node],
    request: Evaluate,
) -> Option<(&'a Node, Node, MetricsPart)> {
    let all = fleet.ask_all(node.keepers(living, KEEPERS_QUERIED), &request).await.ok()?;
    let best = all.answers.into_iter().filter(|(_, part)| points(part) > 0).max_by_key(|(_, part)| points(part));
    best.map(|(keeper, part)| (node, keeper, part))
}

fn points(part: &MetricsPart) -> usize {
    let series = part.series.iter().map(|series| series.samples.len());
    series.chain(part.groups.iter().map(|group| group.points.len())).sum()
}

/// Sets the label `node`, so that a peer cannot present series as those of another node.
fn labelled(mut part: MetricsPart, node: &Node) -> MetricsPart {
    for series in part.series.iter_mut().filter(|series| !series.labels.contains_key(MESH_WIDE)) {
        series.labels.insert(NODE.to_owned(), node.name.clone());
    }
    let own = part.groups.iter_mut().filter(|group| !group.labels.contains_key(MESH_WIDE));
    for name in own.filter_map(|group| group.labels.get_mut(NODE)) {
        name.clone_from(&node.name);
    }
    part.warnings = node.warnings(part.warnings);
    part
}
